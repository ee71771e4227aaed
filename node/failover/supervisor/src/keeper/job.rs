//! The work that a keeper orders, and how it can end.

use pgraft_failover::{Epoch, Era, Position, ServerId, Timeline};

use super::persistent_state::PersistentState;
use crate::directory::{FoundDirectory, Marker, RewindResult};
use crate::wal::WalHistory;

/// Identifies a job. That of a [`Job::Start`] also identifies the process that it has started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobId(pub(super) u64);

/// How PostgreSQL runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// As a standby that gets WAL only through the gate.
    Standby,
    /// As a standby with `restore_command`. No run begins in this mode.
    Archive,
    /// As an ordinary server, without gate and fence.
    Alone,
}

/// How PostgreSQL is stopped, from the gentlest way to the hardest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopMode {
    /// Like `Fast`, for work that needs a clean shutdown, however slow the disk is.
    Patient,
    /// Like `Fast`, for a release: other readers of the WAL get time to fetch all of it.
    Last,
    /// With a checkpoint. A primary first sends all its WAL to the standbys.
    Fast,
    /// As in a crash.
    Immediate,
}

/// How the folders of a server are emptied for a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clearing {
    /// The files replace those that an earlier copy has moved aside.
    MoveAside,
    /// An interrupted `MoveAside` is completed.
    Resume,
    /// The files are the remains of a copy, and are deleted.
    Remove,
}

/// Work on PostgreSQL or its files. Each job can be canceled, and can be cut short by a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    /// Look at the data directory.
    InspectPgdata,
    /// Wait until a linearizable read shows a cluster, or that this server may found one.
    AwaitCluster,
    /// Sync a data directory that another program has written.
    SyncPgdata,
    /// Write the settings for a start, and the next marker.
    Configure(StartMode),
    /// Start the process.
    Start(StartMode),
    /// Wait until all WAL is replayed.
    ReadWal,
    /// Find out whether the server has a `restore_command`.
    FindArchive,
    /// Promote the server to this timeline.
    Promote(Timeline),
    /// Create the slots of the standbys, and make a checkpoint.
    Checkpoint,
    /// Make the coming shutdown short.
    PrepareShutdown,
    /// Pause the pools, hold new transactions back, and let the others end.
    Drain,
    /// End the process, and all other work on it. This job does not fail.
    Stop(StopMode),
    /// Write lower limits into the WAL of a stopped primary.
    LowerLimits,
    /// Create a data directory.
    InitDb,
    /// Check that a copy of this server fits.
    CheckSpace(ServerId),
    /// Send this server the WAL that its archive lacks.
    SendUnarchivedWal(ServerId),
    /// Check that this server is still the primary, and look at the own folders.
    InspectFolders(ServerId),
    /// Save the server's own files outside of the data directory.
    SaveConfig,
    /// Run `pg_rewind` from this server.
    Rewind(ServerId),
    /// Empty the folders.
    ClearFolders(Clearing),
    /// Copy this server with `pg_basebackup`.
    BaseBackup(ServerId),
    /// Run the operator's `copy_command`.
    RunCopyCommand,
    /// Put the saved files back, and write the next marker.
    RestoreConfig,
    /// Remove the remains of a copy, if the old files still exist.
    RemoveFailedCopy,
    /// Move the old files back, and write the next marker.
    RestoreOldFiles,
    /// Ask this server to flush the WAL that a rewound server needs to become consistent.
    RequestFlush(ServerId),
    /// Check the shutdown of the primary of this epoch, and make it the only voter.
    BecomeOnlyVoter(Epoch),
    /// Record the release, at this position.
    Release(Position),
    /// Remove our files from a released data directory.
    RemoveMarkers,
    /// Record that the server has left its cluster.
    Abandon,
    /// Do what this operation needs from the stopped primary, for example run `pg_upgrade`.
    FinishDatabase(Era),
    /// Tell the machine that the primary has stopped, and read the result.
    BeginEra {
        /// The operation.
        number: Era,
        /// The epoch of the primary.
        epoch: Epoch,
        /// The system identifier of the new database.
        system: u64,
    },
    /// Read the machine linearizably.
    ReadClusterState,
    /// Store the notes and the own files of the data directory, and find the programs for this era.
    SaveEraState(Era),
    /// Move the data directory to the shelf of its era.
    MoveEraOut,
    /// Fill it from the shelf of the era in the notes, if that exists.
    MoveEraIn,
}

impl Job {
    /// The name in the manual's table.
    pub fn name(self) -> String {
        format!("{self:?}").chars().take_while(char::is_ascii_alphabetic).collect()
    }

    /// The name in the status.
    pub fn description(self) -> &'static str {
        match self {
            Job::InspectPgdata => "the check of the data directory",
            Job::AwaitCluster => "the admission to the cluster",
            Job::SyncPgdata => "the sync of the data directory",
            Job::Configure(_) => "the preparation of the start",
            Job::Start(_) => "the start of PostgreSQL",
            Job::ReadWal => "the replay of the WAL",
            Job::FindArchive => "the search for restore_command",
            Job::Promote(_) => "the promotion",
            Job::Checkpoint => "the checkpoint after the promotion",
            Job::PrepareShutdown => "the checkpoint before the switchover",
            Job::Drain => "the wait for transactions",
            Job::Stop(_) => "the stop of PostgreSQL",
            Job::LowerLimits => "the lowering of the limits",
            Job::InitDb => "the creation of the data directory",
            Job::CheckSpace(_) => "the preparation of the copy",
            Job::SendUnarchivedWal(_) => "the transfer of WAL for the primary's archive",
            Job::InspectFolders(_) => "the check before the rewind or copy",
            Job::SaveConfig => "the saving of the server's own files",
            Job::Rewind(_) => "the rewind",
            Job::ClearFolders(_) => "the move of the old files",
            Job::BaseBackup(_) | Job::RunCopyCommand => "the copy",
            Job::RestoreConfig => "the return of the server's own files",
            Job::RemoveFailedCopy | Job::RestoreOldFiles => "the return of the old files",
            Job::RequestFlush(_) => "the flush on the primary",
            Job::BecomeOnlyVoter(_) | Job::Release(_) | Job::RemoveMarkers => "the release",
            Job::Abandon => "the departure from the cluster",
            Job::FinishDatabase(_) => "the work on the stopped database",
            Job::BeginEra { .. } | Job::ReadClusterState => "the change of the database",
            Job::SaveEraState(_) | Job::MoveEraOut => "the move of the former database",
            Job::MoveEraIn => "the move of a database into pgdata",
        }
    }

    /// Whether it only makes other work shorter or safer, which goes on after its failure.
    pub(super) fn is_optional(self) -> bool {
        matches!(
            self,
            Job::PrepareShutdown
                | Job::Drain
                | Job::LowerLimits
                | Job::SendUnarchivedWal(_)
                | Job::RequestFlush(_)
        )
    }
}

/// What [`Job::InspectPgdata`] finds.
#[derive(Clone, Copy, Debug)]
pub enum InspectedDirectory {
    /// No data directory.
    Empty,
    /// A data directory that becomes consistent at this position.
    Found(FoundDirectory, Position),
    /// The record of [`Job::Abandon`].
    Abandoned,
    /// The record of [`Job::Release`].
    Released(Position),
}

/// What [`Job::InspectFolders`] finds.
#[derive(Clone, Copy, Debug, Default)]
pub struct FolderContents {
    /// Whether the data directory has content.
    pub has_data: bool,
    /// Whether it, the folder of the WAL or that of a tablespace has content.
    pub has_files: bool,
    /// The marker in the data directory.
    pub marker: Option<Marker>,
    /// Whether a [`Job::SaveConfig`] has left files.
    pub is_saved: bool,
    /// Whether a [`Clearing::MoveAside`] has begun since then, and has not ended.
    pub is_moving: bool,
    /// Whether a [`Job::ClearFolders`] has ended since then, and old files lie aside.
    pub is_moved: bool,
}

/// What [`Job::ReadWal`] finds.
#[derive(Clone, Debug, Default)]
pub struct EndOfWal {
    /// The WAL up to the first record that is missing, incomplete or damaged.
    pub wal: WalHistory,
    /// The path of the segment with that record.
    pub file: String,
    /// A position up to which the files show that WAL was written; else the default.
    pub written: Position,
    /// Whether the record is only incomplete: it goes on beyond `written` and [`PersistentState::flushed`].
    pub is_cut: bool,
    /// Whether a data directory that has not caught up could be promoted with this WAL.
    pub is_consistent: bool,
}

/// The end of a job.
#[derive(Clone, Debug)]
pub enum JobOutcome {
    /// It has succeeded. A canceled job can have any outcome.
    Done,
    /// It has failed, and another attempt can succeed.
    Failed(String),
    /// Only an operator can help, so `pgraft run` ends.
    Fatal(String),
    /// For `Admit` and `ReadWal`: PostgreSQL must start again first.
    NeedsStart,
    /// For `Examine`.
    Inspected(InspectedDirectory),
    /// For `Configure`, `Adopt`, `Return` and `Convert`: the system identifier of the database.
    SystemId(u64),
    /// For `Configure`, after a failed start: this segment lacks a record of the last checkpoint.
    LacksCheckpoint(String),
    /// For `Start`: the port.
    Started(u16),
    /// For `ReadWal`.
    Replayed(EndOfWal),
    /// For `Withdraw`, which ends like `Return` if no file had left its place.
    HasOldFiles(bool),
    /// For `Promote`.
    Promoted(WalHistory),
    /// For `FindArchive`.
    HasArchive(bool),
    /// For `Promote`: PostgreSQL has begun another timeline, or at another position.
    WrongTimeline,
    /// For `Survey`.
    Folders(FolderContents),
    /// For `Rewind`: how far it came before this failure.
    NotRewound(RewindResult, String),
    /// For `Seal`: the start of the last record.
    LastRecord(Position),
    /// For `Unshelve`: the notes of the shelf.
    EraMovedIn(Option<PersistentState>),
}

//! The *jobs*: the steps of work on PostgreSQL and its files, and their outcomes. The keeper, which
//! makes a server's decisions, orders one job at a time, and the driver does the I/O.
//!
//! - The *gate* is the server's replication proxy.
//! - The *marker* is a file in the data directory that counts the starts. It reveals a data
//!   directory that was exchanged, or restored from a backup.
//! - A *copy* replaces the data directory by a base backup. The *old files* are moved aside first,
//!   and return if the copy fails.
//! - A *release* gives the data directory back to the operator, for use without pgraft.
//! - An *era* is one database of the cluster; a restore or a major upgrade begins the next. A
//!   server keeps the databases of other eras in *era folders* beside the data directory.

use pgraft_failover::{Epoch, Era, Position, ServerId, Timeline};

use super::persistent_state::PersistentState;
use crate::directory::{FoundDirectory, Marker, RewindResult};
use crate::wal::WalHistory;

/// Identifies a job. The id of a [`Job::Start`] also identifies the process that it has started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobId(pub(super) u64);

/// How PostgreSQL runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// As a standby that gets WAL only through the gate.
    Standby,
    /// As a standby with `restore_command`. The server takes no part in a failover meanwhile.
    Archive,
    /// As a standalone server, which has left its cluster.
    Standalone,
}

/// How PostgreSQL is stopped, from the gentlest way to the hardest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopMode {
    /// Like `Fast`, for work that needs a clean shutdown, however slow the disk is.
    Patient,
    /// Like `Fast`, for a release: other readers of the WAL get time to fetch all of it.
    ForRelease,
    /// With a checkpoint. A primary first sends all its WAL to the standbys.
    Fast,
    /// As in a crash.
    Immediate,
}

/// How the folders of a server are emptied for a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clearing {
    /// The files are moved aside, where they replace the old files of an earlier copy.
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
    /// Wait until a linearizable read shows a cluster, or that this server may bootstrap one.
    AwaitCluster,
    /// Sync a data directory that another program has written.
    SyncPgdata,
    /// Write the settings for a start, and the next marker.
    Configure(StartMode),
    /// Start PostgreSQL.
    Start(StartMode),
    /// Wait until all local WAL is replayed, and report where it ends.
    ReadWal,
    /// Find out whether the server has a `restore_command`.
    FindArchive,
    /// Promote the server to this timeline.
    Promote(Timeline),
    /// Create the slots of the standbys, and make a checkpoint.
    Checkpoint,
    /// Make a checkpoint, so that the coming shutdown is short.
    PrepareShutdown,
    /// Pause the connection poolers, hold new transactions back, and let the others end.
    Drain,
    /// Stop PostgreSQL, and all other work on it. This job does not fail.
    Stop(StopMode),
    /// Write lowered settings such as `max_connections` into the WAL of a stopped primary. It
    /// starts as a standby, which would otherwise refuse the lower values.
    LowerLimits,
    /// Create a data directory.
    InitDb,
    /// Prepare a copy of the given primary, and check that it fits on the disks.
    CheckSpace(ServerId),
    /// Send the given primary the WAL that its archive lacks.
    SendUnarchivedWal(ServerId),
    /// Check that the given server is still the primary, and look at the local folders.
    InspectFolders(ServerId),
    /// Save the server's own configuration files outside of the data directory.
    SaveConfig,
    /// Run `pg_rewind` from the given primary.
    Rewind(ServerId),
    /// Empty the data directory, and the folders of the WAL and the tablespaces.
    ClearFolders(Clearing),
    /// Copy the given primary with `pg_basebackup`.
    BaseBackup(ServerId),
    /// Run the operator's `copy_command`.
    RunCopyCommand,
    /// Put the saved files back, and write the next marker.
    RestoreConfig,
    /// Remove the remains of a copy, if the old files still exist.
    RemoveFailedCopy,
    /// Move the old files back, and write the next marker.
    RestoreOldFiles,
    /// Ask the given primary to flush the WAL that a rewound server needs to become consistent.
    RequestFlush(ServerId),
    /// For a release: check the shutdown of this primary, and make it the only voter, so that no
    /// standby is promoted. The epoch identifies its time as the primary.
    BecomeOnlyVoter(Epoch),
    /// Record the release, at this position.
    Release(Position),
    /// Remove pgraft's files from a released data directory.
    RemoveMarkers,
    /// Record that the server has left its cluster.
    Abandon,
    /// Do what the given era needs from the stopped primary, for example run `pg_upgrade`.
    FinishDatabase(Era),
    /// Tell the failover state machine that the primary has stopped, and read the result.
    BeginEra {
        /// The era that begins.
        number: Era,
        /// The epoch of the primary.
        epoch: Epoch,
        /// The system identifier of the new database.
        system: u64,
    },
    /// Read the failover state machine linearizably.
    ReadClusterState,
    /// Save the persistent state and the configuration files of the present database, and find
    /// PostgreSQL's programs for the given era.
    SaveEraState(Era),
    /// Move the contents of the data directory to the folder of their era.
    MoveEraOut,
    /// Fill the data directory from the folder of [`PersistentState::era`], if that exists.
    MoveEraIn,
}

impl Job {
    /// The name of the variant without its fields, as in the manual's table of transitions.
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
    pub has_saved_config: bool,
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
    /// Whether that record is only incomplete, not damaged: it goes on beyond `written` and
    /// [`PersistentState::flushed`].
    pub is_record_incomplete: bool,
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
    /// For `AwaitCluster` and `ReadWal`: PostgreSQL must start again first.
    NeedsRestart,
    /// For `InspectPgdata`.
    Inspected(InspectedDirectory),
    /// For `Configure`, `RestoreConfig`, `RestoreOldFiles` and `FinishDatabase`: the system
    /// identifier of the database.
    SystemId(u64),
    /// For `Configure`, after a failed start: this segment lacks a record of the last checkpoint.
    LacksCheckpoint(String),
    /// For `Start`: the port.
    Started(u16),
    /// For `ReadWal`.
    Replayed(EndOfWal),
    /// For `RemoveFailedCopy`: whether the old files still lie aside. If no file had left its
    /// place, that job ends with `SystemId` instead.
    HasOldFiles(bool),
    /// For `Promote`: the WAL, including the new timeline.
    Promoted(WalHistory),
    /// For `FindArchive`: whether the server has a `restore_command`.
    HasArchive(bool),
    /// For `Promote`: PostgreSQL has begun another timeline, or at another position.
    WrongTimeline,
    /// For `InspectFolders`.
    Folders(FolderContents),
    /// For `Rewind`: how far it came before this failure.
    RewindFailed(RewindResult, String),
    /// For `BecomeOnlyVoter`: the start of the last record.
    LastRecord(Position),
    /// For `MoveEraIn`: the persistent state in the era folder, if there was one.
    EraMovedIn(Option<PersistentState>),
}

//! What a keeper is told, and what it tells its driver to do.

use std::collections::BTreeSet;

use pgraft_failover::{
    Cluster, Command, Epoch, Lsn, Place, Position, ServerId, SettingsState, TaskResult, Timeline,
};

use super::flush_watermark::FlushWatermark;
use super::job::{Job, JobId, JobOutcome};
use super::persistent_state::PersistentState;
use super::progress::Activity;
use crate::health::Probe;
use crate::interface::{Effects, Input};
use crate::pool::{PoolCall, PrimaryTime};
use crate::rollout::StoredVersions;

/// The settings of one process.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// The name of the node.
    pub name: String,
    /// Where the other servers reach the gate.
    pub gate: String,
    /// The path of the data directory, for messages.
    pub pgdata: String,
    /// How long a standby waits for a silent primary.
    pub failover_after_ms: u32,
    /// Whether it becomes a copy if it has no role yet.
    pub joins_as_copy: bool,
    /// Whether it becomes a voter even at another site than the primary.
    pub joins_as_voter: bool,
    /// Its site and zone.
    pub place: Place,
    /// Whether it can do a [`Job::RunCopyCommand`].
    pub has_copy_command: bool,
    /// A random number, from which the runs are counted.
    pub first_run: u64,
}

/// Everything that can happen to a keeper.
#[derive(Clone, Debug)]
pub enum Event {
    /// Sent at least ten times in a second.
    Tick,
    /// A message of another server.
    Protocol(Input),
    /// Something about the process of this [`Job::Start`].
    Postgres(JobId, PostgresEvent),
    /// Something that outlasts that process.
    Observed(Observation),
    /// A request. [`Orders::refusal`] has the answer.
    Requested(KeeperRequest),
    /// [`Orders::store`] is done, or has failed.
    StateStored(Result<(), String>),
    /// A job has ended, and so have its threads and processes.
    JobDone(JobId, JobOutcome),
}

impl Event {
    /// Whether it can come with each commit. Work that is not urgent waits for another event.
    pub fn is_frequent(&self) -> bool {
        use PostgresEvent::{Flushed, ProbeSucceeded, Replayed};
        matches!(
            self,
            Event::Protocol(_)
                | Event::Observed(
                    Observation::Blank(..) | Observation::Progress(..) | Observation::Applied(..)
                )
                | Event::Postgres(_, ProbeSucceeded(_) | Flushed(_) | Replayed(_))
        )
    }
}

/// What the driver observes while PostgreSQL runs.
#[derive(Clone, Debug)]
pub enum PostgresEvent {
    /// A probe has succeeded.
    ProbeSucceeded(Probe),
    /// The write of this probe has not returned. This and the next three facts are repeated at
    /// least each second while they hold.
    AwaitsDisk(Probe),
    /// A working receiver gets WAL on a lasting stream, or a shutdown writes.
    Advancing,
    /// Its replay stands before a valid record, its disk is full, or its receiver is frozen.
    Blocked,
    /// Whether it has stored a whole record that it has not replayed.
    HasUnreplayedWal(bool),
    /// It has flushed its WAL up to here.
    Flushed(Position),
    /// It has replayed its WAL up to here.
    Replayed(Lsn),
    /// Every later replay of its data directory reaches this position.
    Reached(Position),
    /// Its replay stands here, has no valid record to go on with, and gets no WAL. It is not
    /// paused, and its disk is not full. This is repeated at least each second.
    LacksWal(Lsn),
    /// It has ended with an error in its replay, and no disk is full. `Ended` follows.
    ReplayFailed,
    /// An error keeps it from getting WAL.
    StreamFailed,
    /// Why it could not work as the primary, or `None` if it could.
    Obstacle(Option<String>),
    /// It has too few replication slots for a primary. Its next start has enough.
    LacksSlots,
    /// It is not in recovery.
    Promoted,
    /// In a shutdown: the standbys have all its WAL.
    SentAll,
    /// It must start again, for this reason.
    NeedsStart(&'static str),
    /// It has ended without an order, with this message.
    Exited(String),
}

/// A primary that takes new transactions.
#[derive(Clone, Copy, Debug)]
pub struct ServingPrimary {
    /// The server.
    pub primary: ServerId,
    /// Its epoch, and its time in nanoseconds.
    pub at: PrimaryTime,
    /// The port of its PostgreSQL.
    pub port: u16,
}

/// What the driver observes at any time.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "an event is handled at once, and never stored")]
pub enum Observation {
    /// The node takes part with this id.
    Joined(ServerId),
    /// Whether the node must join anew before it takes part.
    Excluded(bool),
    /// The state of the machine at this index of the log. Version 1.0 has no plan.
    ClusterState(u64, Option<Cluster>, Option<SettingsState>),
    /// From a pulse.
    PrimaryServes(ServingPrimary),
    /// From a pulse: how far a quorum has the WAL.
    CommitLsn(Lsn),
    /// How far the WAL archive is complete.
    Archived(Option<Position>),
    /// The delay in the schedule of the data directory, if it has one.
    Delayed(Option<u64>),
    /// A disk was mounted at the data directory, or at its WAL.
    DiskAppeared,
    /// The primary asks for a pause of the pool.
    PauseAsked(PrimaryTime),
    /// The command for the pool begins.
    PoolCalled,
    /// The command for the pool has ended, with success or not.
    PoolAnswered(PoolCall, bool),
    /// Without a pulse: the primary of this epoch says that it serves.
    PrimaryFound(Epoch),
    /// The program ends, so nothing will tell the pool of the next primary.
    PoolUnattended,
    /// Progress with the settings of the cluster.
    Settings(SettingsEvent),
    /// What this server or another one lacks.
    Drift(DriftEvent),
    /// On the primary: whether a standby says that it [is blank](super::Keeper::is_blank).
    Blank(ServerId, bool),
    /// From a pulse or an answer of this server.
    Progress(ServerId, Activity),
    /// On the primary: how far a standby has replayed.
    Applied(ServerId, Lsn),
    /// The node reaches neither a leader nor a majority. It is repeated.
    CutOff,
    /// The last result of the named work, which is no job.
    WorkResult(&'static str, Result<(), String>),
    /// A write or a program that should be quick has not ended for a long time. It is repeated.
    Stuck(String),
    /// The server that starts a new database says that its PostgreSQL runs.
    FounderAnswers,
    /// One of [`Keeper::voters_to_ask`](super::Keeper::voters_to_ask) has answered.
    OnTimeline {
        /// The voter.
        server: ServerId,
        /// The timeline of its flushed WAL, or 0 if it has none.
        timeline: Timeline,
    },
    /// A take-over has replaced the cluster that this process knows. Nothing is started any more.
    Replaced,
    /// Only an operator can help, so `pgraft run` ends.
    Fatal(String),
}

/// A defect is a number that is the same on all servers which lack the same thing.
#[derive(Clone, Debug)]
pub enum DriftEvent {
    /// Whether PostgreSQL has other rules for clients than the accepted ones.
    OldRules(bool),
    /// The defects of this server, and whether each database has been checked.
    Own(BTreeSet<u32>, bool),
    /// From a pulse: those of a primary that serves.
    Primary(BTreeSet<u32>),
    /// From an answer: whether this standby is intact.
    Standby(ServerId, bool),
}

/// The results of the steps of a [`Rollout`](crate::rollout::Rollout).
#[derive(Clone, Debug)]
pub enum SettingsEvent {
    /// This version has other rules for clients than the last good one.
    NewRules(u64),
    /// PostgreSQL's files get this version.
    Written(u64),
    /// A version, the result of its proof, and whether only a start can complete the proof.
    Verified(u64, TaskResult, bool),
    /// These versions are on disk.
    Stored(StoredVersions),
    /// A step for this plan has failed.
    Obstacle(SettingsState, String),
    /// The operator may have removed the cause of a failed proof.
    Reloaded,
    /// The stored versions were those of an earlier cluster, and are deleted.
    Forgotten,
}

/// What an operator or another server can ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeeperRequest {
    /// Restart PostgreSQL in its present role.
    Restart,
    /// Replace the data directory by a copy.
    Reinit,
    /// Give the data directory of this primary back. These standbys get its WAL.
    ReleasePrimary(Vec<ServerId>),
    /// The same for a standby. The last record of the released primary begins here.
    ReleaseStandby(Position),
    /// Let this standby copy the primary. It repeats the request while the copy gets on.
    CopyTurn(ServerId),
    /// Run as an ordinary server.
    Abandon,
    /// End the program. A primary first hands over to one of these standbys, the best first.
    ShutDown(Vec<ServerId>),
}

/// A message for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogLine {
    /// Something usual.
    Info(String),
    /// A failure.
    Warning(String),
}

/// What the driver must do after an event, in the order of the fields.
#[must_use]
#[derive(Debug, Default)]
pub struct Orders {
    /// Put this where the next process finds it, without a wait for a disk.
    pub watermark: Option<FlushWatermark>,
    /// The state of gate and fence, and the answers. It has no contents, task or command.
    pub effects: Effects,
    /// Write these notes, and send [`Event::StateStored`].
    pub store: Option<PersistentState>,
    /// End the running job, and send [`Event::JobDone`].
    pub cancel: Option<JobId>,
    /// Begin this job.
    pub begin: Option<(JobId, Job)>,
    /// For the state machine. They may be lost, repeated or delayed.
    pub commands: Vec<Command>,
    /// For the log.
    pub log: Vec<LogLine>,
    /// Why the goal of this event is not accepted.
    pub refusal: Option<String>,
    /// For the tests: the job that has ended, and the one that the table has chosen.
    pub transition: Option<(Job, Job)>,
}

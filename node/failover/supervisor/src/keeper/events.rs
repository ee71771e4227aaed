//! The input and the output of the *keeper*, which makes the decisions of one server without I/O.
//! The *driver* does the I/O: it reports each [`Event`], and carries out the resulting [`Orders`].
//!
//! The *gate* is the server's replication proxy. The primary's gate sends *pulses* (heartbeats),
//! which the standbys answer. The *node* is the server's member of the Raft cluster. It replicates
//! the failover state machine, which chooses one primary for each *epoch*.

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
pub struct KeeperSetup {
    /// The name of the node.
    pub name: String,
    /// Where the other servers reach the gate.
    pub gate_address: String,
    /// The path of the data directory, for messages.
    pub pgdata: String,
    /// How long a standby waits for a silent primary.
    pub failover_after_ms: u32,
    /// Whether a server without a role joins as an asynchronous standby.
    pub joins_as_async_standby: bool,
    /// Whether it joins as a synchronous standby even at another site than the primary.
    pub joins_as_voter: bool,
    /// Its site and zone.
    pub place: Place,
    /// Whether it can do a [`Job::RunCopyCommand`].
    pub has_copy_command: bool,
    /// A random number, from which the starts of PostgreSQL get their unique numbers.
    pub first_run: u64,
}

/// Everything that can happen to a keeper.
#[derive(Clone, Debug)]
pub enum Event {
    /// Sent at least ten times in a second.
    Tick,
    /// A message of another server.
    Protocol(Input),
    /// An observation about the PostgreSQL process that this [`Job::Start`] has started.
    Postgres(JobId, PostgresEvent),
    /// An observation that does not depend on one PostgreSQL process.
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
                    Observation::StandbyBlank { .. }
                        | Observation::PeerActivity(..)
                        | Observation::StandbyReplayed(..)
                )
                | Event::Postgres(_, ProbeSucceeded(_) | Flushed(_) | Replayed(_))
        )
    }
}

/// What the driver observes while PostgreSQL runs.
#[derive(Clone, Debug)]
pub enum PostgresEvent {
    /// A health check has succeeded.
    ProbeSucceeded(Probe),
    /// The write of this health check has not returned. This event and the next three are repeated
    /// at least each second while they hold.
    AwaitsDisk(Probe),
    /// The WAL receiver gets WAL on a lasting stream, or a shutdown is writing.
    Advancing,
    /// The replay waits before a valid record, a disk is full, or the WAL receiver is frozen.
    Blocked,
    /// Whether PostgreSQL has stored a whole record that it has not replayed.
    HasUnreplayedWal(bool),
    /// PostgreSQL has flushed its WAL up to here.
    Flushed(Position),
    /// PostgreSQL has replayed its WAL up to here.
    Replayed(Lsn),
    /// Every later replay of its data directory reaches this position.
    ReplayableUpTo(Position),
    /// Its replay stands here, has no valid record to go on with, and gets no WAL. It is not
    /// paused, and its disk is not full. This is repeated at least each second.
    LacksWal(Lsn),
    /// PostgreSQL has ended with an error in its replay, and no disk is full. `Exited` follows.
    ReplayFailed,
    /// An error keeps PostgreSQL from streaming WAL.
    StreamFailed,
    /// Why this server could not work as the primary, or `None` if it could.
    PromotionObstacle(Option<String>),
    /// PostgreSQL has too few replication slots for a primary. Its next start has enough.
    LacksSlots,
    /// PostgreSQL is not in recovery.
    Promoted,
    /// In a shutdown: the standbys have all its WAL.
    SentAllWal,
    /// PostgreSQL must be restarted, for this reason.
    NeedsRestart(&'static str),
    /// PostgreSQL has exited although no stop was ordered, with this message.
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
    /// The state of the failover state machine has been read.
    ClusterState {
        /// The index of the Raft log at which it was read.
        index: u64,
        /// It is `None` before the bootstrap.
        cluster: Option<Cluster>,
        /// Version 1.0 has no settings.
        settings: Option<SettingsState>,
    },
    /// A pulse says that the primary takes new transactions.
    PrimaryServes(ServingPrimary),
    /// From a pulse: how far a quorum has the WAL.
    CommitLsn(Lsn),
    /// How far the WAL archive is complete.
    Archived(Option<Position>),
    /// The replay delay in milliseconds that the data directory of a delayed standby stores.
    StoredDelay(Option<u64>),
    /// A disk was mounted at the data directory, or at its WAL.
    DiskAppeared,
    /// The primary asks to pause this server's connection pooler.
    PauseAsked(PrimaryTime),
    /// The operator's command that pauses or resumes the pooler has begun.
    PoolCalled,
    /// That command has ended.
    PoolAnswered {
        /// What it was told to do.
        call: PoolCall,
        /// Whether it has done so.
        has_succeeded: bool,
    },
    /// Without a pulse: the primary of this epoch says that it serves.
    PrimaryFound(Epoch),
    /// `pgraft run` ends, so nothing will tell the pooler of the next primary.
    PoolUnattended,
    /// Progress with the settings of the cluster.
    Settings(SettingsEvent),
    /// What this server or another one lacks.
    Drift(DriftEvent),
    /// On the primary: a standby has said whether it is blank.
    StandbyBlank {
        /// The standby.
        from: ServerId,
        /// Whether it may lack WAL that it has confirmed.
        is_blank: bool,
    },
    /// What another server says about its own progress, in a pulse or an answer.
    PeerActivity(ServerId, Activity),
    /// On the primary: how far a standby has replayed.
    StandbyReplayed(ServerId, Lsn),
    /// The node reaches neither a leader nor a majority. It is repeated.
    NodeCutOff,
    /// The last result of the named background work.
    WorkResult(&'static str, Result<(), String>),
    /// A write or a program that should be quick has not ended for a long time. It is repeated.
    WorkHangs(String),
    /// The server that starts a restored or upgraded database says that its PostgreSQL runs.
    EraPrimaryRuns,
    /// One of [`Keeper::voters_to_ask`](super::Keeper::voters_to_ask) has answered.
    OnTimeline {
        /// The voter.
        server: ServerId,
        /// The timeline of its flushed WAL, or 0 if it has none.
        timeline: Timeline,
    },
    /// Other servers have formed a new cluster by a take-over. This process starts nothing more.
    ClusterReplaced,
    /// Only an operator can help, so `pgraft run` ends.
    Fatal(String),
}

/// An observation about *defects*: things that a server lacks, such as a library. A defect has the
/// same number on all servers.
#[derive(Clone, Debug)]
pub enum DriftEvent {
    /// Whether PostgreSQL has other rules for clients (`pg_hba.conf`) than the cluster.
    OldRules(bool),
    /// This server has checked what it lacks.
    OwnDefects {
        /// The checksums of the causes.
        defects: BTreeSet<u32>,
        /// Whether each database has been checked.
        has_checked_all: bool,
    },
    /// From a pulse: the defects of the serving primary.
    PrimaryDefects(BTreeSet<u32>),
    /// A standby has answered a pulse.
    StandbyIntact {
        /// The standby.
        from: ServerId,
        /// Whether it could replace the primary without a new defect.
        is_intact: bool,
    },
}

/// The result of a step of the [`Rollout`](crate::rollout::Rollout), which applies the numbered
/// versions of the cluster's PostgreSQL settings on this server.
#[derive(Clone, Debug)]
pub enum SettingsEvent {
    /// This version has other rules for clients than the last good one.
    NewRules(u64),
    /// PostgreSQL's files get this version.
    Written(u64),
    /// A version has been verified on this server.
    Verified {
        /// The number of the version.
        version: u64,
        /// Whether it works here.
        verdict: TaskResult,
        /// Whether only a start of PostgreSQL can complete the verification.
        needs_start: bool,
    },
    /// These versions are on disk.
    Stored(StoredVersions),
    /// A step for this state of the settings has failed, for this reason.
    Obstacle(SettingsState, String),
    /// The operator may have removed the cause of a failed verification.
    Reloaded,
    /// The stored versions were those of an earlier cluster, and are deleted.
    Forgotten,
}

/// What an operator or another server can ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeeperRequest {
    /// Restart PostgreSQL in its present role.
    Restart,
    /// Replace the data directory by a new base backup.
    Reinit,
    /// Stop this primary, and give its data directory back for use without pgraft. These standbys
    /// are streaming its WAL.
    ReleasePrimary(Vec<ServerId>),
    /// Release a standby in the same way. The last record of the released primary begins here.
    ReleaseStandby(Position),
    /// Let this standby take a base backup. It repeats the request while the backup advances.
    PermitBaseBackup(ServerId),
    /// Leave the cluster, and run as a standalone server.
    Abandon,
    /// End the program. A primary first hands over to one of these standbys, the best first.
    ShutDown(Vec<ServerId>),
}

/// A message for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogLine {
    /// A message about normal operation.
    Info(String),
    /// A failure.
    Warning(String),
}

/// What the driver must do after an event, in the order of the fields.
#[must_use]
#[derive(Debug, Default)]
pub struct Orders {
    /// Save this for the next process, without waiting for a sync.
    pub watermark: Option<FlushWatermark>,
    /// What the gate lets through, whether clients are admitted, and the replies to other servers.
    /// The keeper has already handled the fields `contents`, `task` and `command`.
    pub effects: Effects,
    /// Write this state to disk, and send [`Event::StateStored`].
    pub store: Option<PersistentState>,
    /// End the running job, and send [`Event::JobDone`].
    pub cancel: Option<JobId>,
    /// Begin this job.
    pub begin: Option<(JobId, Job)>,
    /// Send these commands to the state machine. They may be lost, repeated or delayed.
    pub commands: Vec<Command>,
    /// Write these lines to the log.
    pub log: Vec<LogLine>,
    /// Why the request in [`Event::Requested`] is refused, or `None` if it is accepted.
    pub refusal: Option<String>,
    /// For the tests: the job that has ended, and the job that follows it.
    pub transition: Option<(Job, Job)>,
}

//! The inputs and effects of a *supervisor*, which decides the failover protocol for one *run* (one
//! start of PostgreSQL) of one server. The *driver* does all I/O for it.
//!
//! All replication passes through each server's *gate*, a proxy. The primary sends *pulses*
//! (heartbeats). A standby that hears none *leaves*: it closes its gate, and reports the end of its
//! WAL to the failover state machine, which Raft replicates. That machine appoints the next
//! primary, which begins an *epoch*. The *voters* are the primary and its synchronous standbys.
//!
//! There are two kinds of lease. The primary serves clients only during its own *lease*, which the
//! answers to its pulses renew. A standby with *fresh* (linearizable) reads can hold a *read
//! lease*, during which the primary acknowledges no commit that this standby has not replayed.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, Command, Epoch, Lsn, Position, ServerId, Timeline};

use crate::health::HealthProblems;
use crate::reads::{LeaseGrant, LeaseHolder, LeaseRequest};
use crate::wal::WalHistory;

/// The settings of one server. All but `id` matter only for the bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SupervisorConfig {
    /// This server.
    pub id: ServerId,
    /// The first primary, whose data the others copy.
    pub founder: ServerId,
    /// The first voters.
    pub voters: BTreeSet<ServerId>,
    /// How long a standby waits for a silent primary.
    pub failover_after_ms: u32,
}

/// What a data directory is known to contain. The driver stores this outside of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Contents {
    /// Every commit that this server has confirmed.
    Complete,
    /// A rewind or a replacement of the files has begun. In a failover, the server still counts as
    /// having the WAL up to this position, but it cannot be promoted.
    Rewound(Position),
    /// The directory is new or from an older backup, so it may lack commits. The server does not
    /// count in a failover until it has caught up.
    #[default]
    Blank,
}

/// What is known about WAL that ends before the position up to which it was flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WalDamage {
    /// The server has confirmed nothing after this position. So a candidate that has reached it has
    /// all that this server has lost, and this server can count toward that candidate's quorum.
    Before(Position),
    /// After a power cut, it may have confirmed any position. It counts as blank.
    Unbounded,
}

/// The facts at a start of PostgreSQL. It starts as a standby, with a closed gate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunStart {
    /// Differs from the number of every earlier start of this server.
    pub run: u64,
    /// The system identifier of the data directory, or `None` if there is no usable one.
    pub system_id: Option<u64>,
    /// The last stored value, or `Blank` if there is none or the data directory is older than it.
    pub contents: Contents,
    /// Whether [`Task::InitDb`] has just made the data directory.
    pub is_created: bool,
    /// The position at which a rewound or copied data directory becomes consistent.
    pub consistent_at: Position,
    /// What is left of the last [`Effects::read_lease_ms`]. A new process assumes the longest
    /// lease.
    pub read_lease_ms: u32,
    /// The state of the machine, from a linearizable read after the end of the previous run.
    pub cluster: Option<Cluster>,
}

/// What the primary sends to every other server, many times in `failover_after_ms`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pulse {
    /// The epoch of the primary.
    pub epoch: Epoch,
    /// Its flushed WAL.
    pub wal: WalHistory,
    /// Whether it has made a checkpoint since its promotion. Before that, `pg_rewind` of PostgreSQL
    /// 14 and 15 does nothing and reports success.
    pub checkpointed: bool,
    /// Whether enough voters have a record of its timeline. Before that, the WAL with which it
    /// began can still be lost.
    pub is_established: bool,
}

/// The answer to a pulse. It promises that the standby does not leave for `failover_after_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PulseReply {
    /// The epoch of the pulse.
    pub epoch: Epoch,
    /// Whether the standby has the WAL that the primary had when the gate opened, and stores more.
    pub caught_up: bool,
}

/// Everything that can happen to a supervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// This number of milliseconds has passed. The driver reports it before any other input.
    Elapsed(u32),
    /// More time has passed than the next `Elapsed` says, because the driver was suspended.
    Suspended,
    /// The state of the machine. It is never older than the previous one.
    Observed(Cluster),
    /// [`Task::ReadWal`] is done.
    WalRead(WalHistory),
    /// [`Task::ReadWal`] is done, but the server has had more WAL than it can read.
    WalDamaged(WalHistory, WalDamage),
    /// [`Task::Promote`] is done. The WAL ends after the first record of the new timeline.
    Promoted(WalHistory),
    /// [`Task::Checkpoint`] is done.
    Checkpointed,
    /// [`Task::PrepareShutdown`] is done or has failed, and the successor has nearly replayed its
    /// WAL.
    Prepared,
    /// [`Task::Drain`] is done, or its time is over.
    Drained,
    /// The operator wants this primary to restart, and to stay the primary.
    RestartAsPrimary,
    /// A server has flushed its WAL up to a position: this one, or a standby at its gate.
    Flushed(ServerId, Position),
    /// A standby with fresh reads has replayed this far: this one, or one at its gate.
    Replayed(ServerId, Lsn),
    /// This standby is about to ask for a read lease. The next `LeaseGranted` is the answer.
    RequestingLease {
        /// The time on any clock of the driver, for [`Effects::fresh_as_of`].
        at: u64,
        /// Whether it declines the lease, so that no commit waits for it. The answer then only says
        /// how far it must replay, like Raft's read index.
        declines_lease: bool,
    },
    /// A standby asks for a read lease.
    LeaseRequested(LeaseHolder, LeaseRequest),
    /// The primary has answered a request for a read lease.
    LeaseGranted {
        /// The answer.
        grant: LeaseGrant,
        /// The time since the request was sent.
        age_ms: u32,
    },
    /// This standby has no fresh reads any more.
    FreshReadsOff,
    /// A primary has sent a pulse.
    Pulse(Pulse),
    /// The primary of this epoch is being promoted, and sends no pulse yet. Without this sign of
    /// life, the standbys would leave each primary whose promotion is slow.
    Promoting(Epoch),
    /// The primary of this epoch has closed for good, so nobody need wait for the end of its lease.
    Resigned(Epoch),
    /// What [`Health`](crate::Health) says now.
    Health(HealthProblems),
    /// A standby has answered a pulse.
    PulseAnswered {
        /// The standby.
        from: ServerId,
        /// The time since the pulse was sent.
        age_ms: u32,
        /// Its answer.
        answer: PulseReply,
    },
}

/// Which replication the gate lets through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Gate {
    /// No replication passes.
    #[default]
    Closed,
    /// WAL comes in from this primary, if its gate leads in this epoch.
    Follow {
        /// The primary.
        primary: ServerId,
        /// Its epoch.
        epoch: Epoch,
    },
    /// WAL goes out to all standbys that follow in this epoch.
    Lead {
        /// The epoch.
        epoch: Epoch,
    },
}

/// Work on PostgreSQL that takes time. A new task replaces one that is not done. If a task fails,
/// and after `HandOver`, `Restart`, `InitDb`, `BaseBackup` and `Rewind`, the driver starts
/// PostgreSQL and a new supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Task {
    /// Replay all WAL, and report it.
    ReadWal,
    /// Promote the server. It fails unless PostgreSQL begins this timeline.
    Promote(Timeline),
    /// Make a checkpoint.
    Checkpoint,
    /// Make a checkpoint, so that the coming shutdown is short.
    PrepareShutdown,
    /// Pause the connection poolers, hold new transactions back, and let the running ones end.
    Drain,
    /// Shut down for a switchover to this server, and delay the next start as
    /// [`HandedOver`](crate::HandedOver) says, so that the successor is appointed first. Inputs go
    /// on until the stop. A primary that names itself only restarts: it does not resign or wait.
    HandOver(ServerId),
    /// Stop PostgreSQL.
    Restart,
    /// Create a data directory with `initdb`.
    InitDb,
    /// Replace the data directory with a base backup of the given server.
    BaseBackup(ServerId),
    /// Run `pg_rewind` from this server.
    Rewind(ServerId),
    /// Leave the data directory alone and end, because it belongs to another cluster.
    RefuseForeignDirectory,
    /// Leave the data directory alone and end, because it has commits from outside of the cluster.
    RefuseForeignWal,
}

/// What the driver must do after an input, in the order of the fields.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// The state of the gate. After it is closed, no WAL and no confirmation may pass.
    pub gate: Gate,
    /// How long after the time of the input clients may use this server as the primary.
    pub lease_ms: u32,
    /// Whether clients may read on this server as a standby. It applies before more WAL passes.
    pub is_readable: bool,
    /// How long this standby's read lease lasts, from the time of the input.
    pub fresh_ms: u32,
    /// This standby has replayed all commits that were acknowledged before this time, which is 0 or
    /// from an [`Input::RequestingLease`].
    pub fresh_as_of: u64,
    /// On the primary: how long a standby may still rely on a read lease. Until that is over, the
    /// driver sends no [`Input::Resigned`], even if the run ends. Otherwise the next primary could
    /// acknowledge commits that this standby lacks.
    pub read_lease_ms: Option<u32>,
    /// On the primary: commits up to this position may be acknowledged.
    pub confirmed: Option<Position>,
    /// A new value to store. It must be on disk before the following fields are carried out.
    pub contents: Option<Contents>,
    /// The answer to send, if the input was a pulse.
    pub pulse_reply: Option<PulseReply>,
    /// The answer to send, if the input was a request for a read lease.
    pub lease_grant: Option<LeaseGrant>,
    /// Work on PostgreSQL.
    pub task: Option<Task>,
    /// A command for the state machine. It may be lost, repeated or delayed.
    pub command: Option<Command>,
}

impl Effects {
    /// Panics if the effects contradict each other, above all the state of the gate.
    pub(crate) fn assert_consistent(&self) {
        let leads = matches!(self.gate, Gate::Lead { .. });
        assert!(leads || self.confirmed.is_none(), "only a primary confirms: {self:?}");
        assert!(self.lease_ms == 0 || self.confirmed.is_some(), "an early lease: {self:?}");
        assert!(!(leads && self.is_readable), "a primary needs a lease: {self:?}");
        let follows = matches!(self.gate, Gate::Follow { .. });
        assert!(follows || self.fresh_ms == 0, "a read lease needs a primary: {self:?}");
        // Four tasks are those of a running primary. No WAL may pass during any other.
        let fits_gate = match self.task {
            Some(Task::Checkpoint | Task::PrepareShutdown | Task::Drain | Task::HandOver(_)) => {
                leads
            }
            Some(_) => self.gate == Gate::Closed,
            None => true,
        };
        assert!(fits_gate, "the task needs another gate: {self:?}");
    }
}

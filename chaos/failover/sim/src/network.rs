//! The messages between the simulated hosts, and the store that holds them on their way. The hosts
//! are the servers, and one that stands for the Raft log with the failover state machine. A job is
//! one step of a server, such as a rewind, and an epoch is one choice of a primary.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use pgraft_failover::{Cluster, Command, Epoch, Lsn, Position, ServerId, SettingsState};
use pgraft_model_postgres::{Data, Record};
use pgraft_supervisor::keeper::{Activity, JobId};
use pgraft_supervisor::pool::PrimaryTime;
use pgraft_supervisor::reads::{LeaseGrant, LeaseRequest};
use pgraft_supervisor::{Input, Pulse, PulseReply};

use crate::limits::Limits;

/// The host of the log. The other hosts have the ids of their servers.
pub(crate) const LOG: ServerId = 9;

/// A state of the machine, and the number of commands that led to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineState {
    pub(crate) index: u64,
    pub(crate) cluster: Option<Rc<Cluster>>,
    pub(crate) settings: SettingsState,
}

/// The report of a WAL receiver.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReceiverReport {
    pub(crate) written: Lsn,
    pub(crate) flushed: Position,
    pub(crate) applied: Lsn,
}

/// The source of a rewind or a base backup.
#[derive(Debug)]
pub(crate) struct PrimaryData {
    pub(crate) data: Data,
    /// Whether the primary has made a checkpoint since its promotion, which `pg_rewind` needs.
    pub(crate) is_checkpointed: bool,
}

#[derive(Debug)]
pub(crate) enum Message {
    Command(Command),
    /// A linearizable read, for this job.
    Read(JobId),
    /// From the log. It names the job if it answers a read.
    State {
        state: MachineState,
        job: Option<JobId>,
    },
    /// The primary's heartbeat. `sent_ms` is the time on its clock, which the reply repeats.
    Pulse {
        pulse: Pulse,
        /// What the primary lacks although it serves, such as a library.
        defects: Option<BTreeSet<u32>>,
        sent_ms: u64,
        serves: bool,
        /// The primary's values of settings like `max_connections`.
        limits: Limits,
        progress: Activity,
    },
    /// Replaces the pulses while the sender is being promoted, or when it resigns.
    Announcement(Input),
    /// Asks a server to pause its connection pool.
    PausePool(PrimaryTime),
    PulseReply {
        reply: PulseReply,
        is_intact: bool,
        /// Whether the standby may have forgotten commits, as after the loss of its disk.
        is_blank: bool,
        progress: Activity,
        sent_ms: u64,
    },
    /// The records that follow the position `after`.
    Wal {
        epoch: Epoch,
        after: Position,
        records: Vec<Record>,
    },
    Flushed {
        epoch: Epoch,
        position: Position,
    },
    /// Replaces `Flushed` in runs in which replay and disks take time.
    Report(ReceiverReport),
    /// A standby asks for a read lease. The grant repeats the id `connection`.
    LeaseRequest {
        epoch: Epoch,
        connection: u64,
        request: LeaseRequest,
    },
    LeaseGrant {
        connection: u64,
        grant: LeaseGrant,
    },
    /// Asks the primary for its data directory, for this job.
    Fetch(JobId),
    /// The reply to `Fetch`.
    Fetched(JobId, PrimaryData),
}

#[derive(Debug)]
struct Envelope {
    from: ServerId,
    /// The number of times that the receiver's process had ended when this was sent.
    crashes: u64,
    message: Message,
}

/// The messages on their way. A datagram contains only the number of its message.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// All messages, by number. A delivered one is `None`.
    sent: Vec<Option<Envelope>>,
    /// The receivers and numbers of the messages of this tick.
    pub(crate) outbox: Vec<(ServerId, usize)>,
    crashes: BTreeMap<ServerId, u64>,
}

impl Mail {
    pub(crate) fn send(&mut self, from: ServerId, to: ServerId, message: Message) {
        self.outbox.push((to, self.sent.len()));
        self.sent.push(Some(Envelope { from, crashes: self.crashes(to), message }));
    }

    /// The message with this number and its sender, unless it was for an earlier process.
    pub(crate) fn receive(&mut self, id: ServerId, number: usize) -> Option<(ServerId, Message)> {
        let Envelope { from, crashes, message } = self.sent[number].take()?;
        (crashes == self.crashes(id)).then_some((from, message))
    }

    /// Drops all that is on its way to this host.
    pub(crate) fn reset_connections(&mut self, id: ServerId) {
        *self.crashes.entry(id).or_default() += 1;
    }

    fn crashes(&self, id: ServerId) -> u64 {
        self.crashes.get(&id).copied().unwrap_or(0)
    }
}

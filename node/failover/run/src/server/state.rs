//! What a server knows about itself and the cluster.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Cluster, Position, ServerId};
use pgraft_run_types::control::Role;
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::directory::Attempts;
use pgraft_supervisor::pool::Pool;
use pgraft_supervisor::{Ailments, Gate, Health, Phase, Probe, Supervisor, Task, Wal};
use pgraft_tls::Tls;

use crate::archive::backlog::Backlog;
use crate::config::kept::Kept;
use crate::postgres::process::Process;
use crate::postgres::settings::Configured;
use crate::readiness::Readiness;
use crate::trouble::{Result, Trouble};

/// The name of each slot, and the position from which it keeps the WAL, or 0.
pub(crate) type Slots = BTreeMap<String, u64>;

/// What the server was when its release was asked for.
#[derive(Clone, Copy)]
pub(crate) enum Former {
    Primary {
        epoch: u64,
    },
    /// Its WAL ends here, after the last record of the released primary.
    Standby(Position),
}

#[derive(Default)]
pub(crate) struct State {
    /// The id of the node, once it is known.
    pub(crate) id: Option<ServerId>,
    /// Whether the node must join anew before it takes part.
    pub(crate) is_excluded: bool,
    /// The state of the machine, and the index of the log at which it was read.
    pub(crate) cluster: Option<Cluster>,
    pub(crate) index: u64,
    pub(crate) tls: Option<Tls>,
    pub(crate) process: Option<Rc<Process>>,
    /// The operator's settings at its last start in the cluster, and the sizes in its WAL.
    pub(crate) configured: Option<Configured>,
    pub(crate) segment_bytes: u64,
    pub(crate) page_bytes: u64,
    /// The archive has the history files up to this timeline, and the WAL before this place.
    pub(crate) archived: Option<Position>,
    /// The role and the database with which logging in has worked.
    pub(crate) login: Option<(String, String)>,
    pub(crate) health: Health,
    pub(crate) readiness: Readiness,
    /// Whether the operator has asked for a new copy.
    pub(crate) is_copy_wanted: bool,
    /// Whether a WAL receiver is connected to the gate.
    pub(crate) has_receiver: bool,
    /// The PostgreSQL server whose WAL receiver waits at the gate.
    pub(crate) receiver_of: Option<u32>,
    pub(crate) phase: Phase,
    /// For the status: what this server waits for, or what has failed.
    pub(crate) note: String,
    /// The bytes that tools have fetched through the gate.
    pub(crate) fetched: u64,
    /// The end of the primary's WAL in its last pulse, and the time of that pulse.
    pub(crate) last_pulse: Option<(Position, u64)>,
    /// How long the oldest file of WAL has waited for the archiver.
    pub(crate) archive_delay: Duration,
    /// Whether this process has created the data directory.
    pub(crate) has_created: bool,
    /// The role for which `--on-role-change` has last been started, and whether it still runs.
    pub(crate) announced: Option<Role>,
    pub(crate) is_announcing: bool,
    pub(crate) attempts: Attempts,
    pub(crate) release: Option<(Former, tokio::sync::oneshot::Sender<Result<()>>)>,
    pub(crate) is_ending: bool,
    pub(crate) config: Kept,
    pub(crate) pool: Pool,
    pub(crate) served: Option<Served>,
    /// The epoch in which this primary has stopped in order to be appointed again.
    pub(crate) returns_in: Option<u64>,
    /// Until then, a standby may rely on a read lease of this server.
    pub(crate) lent_until_ns: u64,
    pub(crate) present: Present,
}

/// The last sign of a primary that took new transactions.
#[derive(Clone, Copy)]
pub(crate) struct Served {
    pub(crate) primary: ServerId,
    pub(crate) port: u16,
    pub(crate) epoch: u64,
    /// On the clock of this server.
    pub(crate) at_ns: u64,
}

/// What is forgotten when a run of PostgreSQL ends.
#[derive(Default)]
pub(crate) struct Present {
    pub(crate) supervisor: Option<Supervisor>,
    /// The time up to which the supervisor knows that it has passed.
    pub(super) time_ns: u64,
    pub(crate) gate: Gate,
    pub(crate) task: Option<Task>,
    /// Ends the run.
    pub(crate) trouble: Option<Trouble>,
    /// Ends it without a failure.
    pub(crate) must_restart: bool,
    /// Whether this standby's last answer said that it has caught up.
    pub(crate) caught_up: bool,
    /// The WAL when it was last read with a closed gate.
    pub(crate) wal: Wal,
    /// Whether the data directory or its WAL was missing at the start.
    pub(crate) is_missing: bool,
    /// The end of the flushed WAL. No confirmation in this run was for a later position.
    pub(crate) flushed: Position,
    pub(crate) replayed: u64,
    /// How often in a row the primary did not have the WAL that this standby needs.
    pub(crate) wal_was_missing: u32,
    /// When the promotion began.
    pub(crate) promoted_ns: u64,
    /// The primary's physical slots for the operator's programs.
    pub(crate) slots: Option<Slots>,
    pub(crate) followers: BTreeMap<ServerId, Follower>,
    /// A position that waits only for fresh standbys, and since when; the mean of such waits.
    pub(super) delayed: Option<(u64, u64)>,
    pub(crate) delay_ns: u64,
    pub(crate) backlog: Backlog,
    /// On a standby: whether the primary lacks files for the archive, which it may have.
    pub(crate) is_asked_for_wal: bool,
}

/// What the primary knows about a standby.
#[derive(Clone, Copy, Default)]
pub(crate) struct Follower {
    /// Identifies the connection of its WAL receiver.
    pub(crate) stream: Option<u64>,
    /// The process of its WAL sender.
    pub(crate) sender: i32,
    pub(crate) flushed: u64,
    pub(crate) applied: u64,
    pub(crate) has_pool: bool,
}

impl State {
    pub(crate) fn leads(&self) -> bool {
        matches!(self.present.gate, Gate::Lead { .. })
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.phase == Phase::Stopping
    }

    pub(crate) fn returns(&self) -> bool {
        self.returns_in == Some(self.epoch()) && !self.is_ending
    }

    pub(crate) fn lent(&self) -> Duration {
        Duration::from_nanos(self.lent_until_ns.saturating_sub(now_ns()))
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.present.supervisor.as_ref().is_some_and(Supervisor::is_draining)
    }

    pub(crate) fn port(&self) -> u16 {
        self.configured.as_ref().and_then(|it| it.get("port").parse().ok()).unwrap_or(0)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.epoch)
    }

    pub(crate) fn failover_after(&self) -> Duration {
        Duration::from_millis(self.failover_after_ms().into())
    }

    fn failover_after_ms(&self) -> u32 {
        self.cluster.as_ref().map_or(2_000, |cluster| cluster.failover_after_ms)
    }

    /// On the primary: whether a standby answers, and has nearly all WAL.
    pub(crate) fn is_near(&self, id: ServerId) -> bool {
        self.present.supervisor.as_ref().is_some_and(|supervisor| supervisor.is_near(id))
    }

    pub(crate) fn ailments(&self) -> Ailments {
        self.health.ailments(self.failover_after_ms(), self.readiness.obstacle().is_some())
    }

    pub(crate) fn name_of(&self, id: ServerId) -> String {
        let member = self.cluster.as_ref().and_then(|cluster| cluster.members.get(&id));
        member.map_or_else(|| format!("server {id}"), |member| member.name.clone())
    }

    /// What keeps this primary from working, if anything.
    pub(crate) fn sickness(&self) -> Option<&'static str> {
        self.health.failure(self.failover_after_ms()).map(|probe| match probe {
            Probe::Disk => "the disk of the WAL does not answer",
            Probe::Postmaster => "PostgreSQL does not answer",
            Probe::Counter => "the WAL sender that releases the commits does not answer",
        })
    }
}

//! Runs a *delayed standby*, which replays WAL only after a set time, so that an operator can
//! recover from a mistake. Such a server has no supervisor, the part that runs the failover
//! protocol. So it is no candidate in a failover, answers no heartbeat, and is never promoted,
//! rewound or copied automatically. Only `pgraft failover reinit`, or the acceptance of a restore
//! that it has made itself, replaces its data directory.
//!
//! The delay is recorded in two places. The *registered* one is in the failover state machine,
//! which Raft replicates, and serves only to begin a delay. The next start of PostgreSQL writes it
//! into a [`DelaySchedule`](crate::delay::DelaySchedule) in the data directory. From then on this
//! *stored* one decides, so neither an outdated state of the machine nor a new node id can end the
//! delay.
//!
//! A delay ends in this order, so that the registered one cannot begin it again:
//! 1. The operator sets the stored delay to 0.
//! 2. `delay_registration` removes the registered one.
//! 3. When no WAL is held back any more, the schedule is removed, and `stored_ms` becomes `None`.
//! 4. `restart_if_delay_changed` restarts PostgreSQL as an ordinary standby.

use pgraft_failover::{Command, Epoch, ServerId};

use super::job::StopMode;
use super::persistent_state::PgdataCondition;
use super::{Keeper, PrimaryWal};
use crate::wal::WalHistory;

#[derive(Debug, Default)]
pub(super) struct DelayState {
    /// The delay in the schedule of the data directory, if it has one.
    pub(super) stored_ms: Option<u64>,
    /// Whether this process has read the state machine linearizably.
    pub(super) has_read_cluster: bool,
}

/// How a server goes on when its start has ended, with or without a running PostgreSQL.
enum DelayDecision {
    Ordinary,
    /// Only a start of PostgreSQL creates the missing schedule.
    RestartForSchedule,
    Delayed,
}

impl Keeper {
    /// The stored delay, or else the registered one. The latter does not apply while the server is
    /// still a voter, that is, while it counts for commits and can be promoted.
    pub fn delay_ms(&self) -> Option<u64> {
        let has_left_cluster = self.final_phase.is_some();
        if has_left_cluster {
            return None;
        }
        // An outdated state of the machine must not begin a delay.
        let may_begin = self.delay.has_read_cluster && self.id.is_some_and(|id| !self.is_voter(id));
        let new_delay_ms = if may_begin { self.registered_delay_ms() } else { None };
        self.delay.stored_ms.or(new_delay_ms)
    }

    /// The delay that the machine has for this server.
    pub fn registered_delay_ms(&self) -> Option<u64> {
        self.cluster.as_ref()?.sites.delays.get(&self.id?).copied()
    }

    /// Whether PostgreSQL runs as a delayed standby, and gets the WAL whose delay has passed.
    pub fn runs_as_delayed_standby(&self) -> bool {
        self.run.is_delayed && self.jobs.postgres.is_some()
    }

    /// Whether this is a delayed standby whose data directory cannot be started.
    pub fn is_unstartable_delayed_standby(&self) -> bool {
        self.run.is_delayed && self.jobs.postgres.is_none()
    }

    /// The primary whose WAL a delayed standby can store now, with its epoch and its timelines.
    pub fn delayed_source(&self) -> Option<(ServerId, Epoch, &WalHistory)> {
        let cluster = self.cluster.as_ref()?;
        // This is from the last heartbeat. Its epoch (term) shows whether the present primary sent
        // it.
        let PrimaryWal { epoch, history } = &self.primary_wal;
        let has_same_database =
            cluster.system_id == self.persistent.latest.system_id && !self.is_in_other_era();
        let can_store =
            has_same_database && *epoch == cluster.epoch && self.runs_as_delayed_standby();
        can_store.then_some((cluster.primary, *epoch, history))
    }

    /// Whether this server must switch to the database that a restore or a major upgrade has given
    /// the cluster (its present *era*).
    pub fn must_switch_database(&self) -> bool {
        self.is_in_other_era() && !self.keeps_old_database()
    }

    /// A delayed standby keeps its old database until `reinit`, if it has ever run one. A voter
    /// counts for commits, and is not treated as a delayed standby here.
    fn keeps_old_database(&self) -> bool {
        let state = self.persistent.latest;
        let is_voter = self.id.is_some_and(|id| self.is_voter(id));
        let is_delayed_standby = self.delay.stored_ms.is_some() && !is_voter;
        let has_ever_started = state.marker.starts > 0;
        let has_switch_begun = state.next_era.is_some();
        let is_reinit_requested = state.pending_request.is_some();
        is_delayed_standby && has_ever_started && !has_switch_begun && !is_reinit_requested
    }

    /// Returns false if the caller must run the server as an ordinary one instead.
    pub(super) fn begin_delayed_run(&mut self) -> bool {
        match self.delay_decision() {
            DelayDecision::Ordinary => return false,
            DelayDecision::RestartForSchedule => {
                self.start_again(StopMode::Fast);
            }
            DelayDecision::Delayed => self.become_delayed_standby(),
        }
        true
    }

    fn delay_decision(&self) -> DelayDecision {
        let has_data = self.run.system_id.is_some()
            && self.persistent_state().condition == PgdataCondition::Usable;
        let has_schedule = self.delay.stored_ms.is_some();
        let needs_base_backup_first = !has_schedule && !has_data;
        let postgres_runs = self.jobs.postgres.is_some();
        if self.delay_ms().is_none() || needs_base_backup_first {
            DelayDecision::Ordinary
        } else if !has_schedule && postgres_runs {
            DelayDecision::RestartForSchedule
        } else {
            DelayDecision::Delayed
        }
    }

    fn become_delayed_standby(&mut self) {
        // The server gives up its record of the WAL that it has confirmed. So when the delay ends,
        // it must catch up before it counts in a failover.
        let state = &mut self.persistent.latest;
        state.forget_wal();
        self.run.is_delayed = true;
        // It is behind on purpose, so it counts as working, and no longer as a new base backup that
        // has yet to catch up.
        state.is_new_copy = false;
        self.run.caught_up = true;
        self.health.on_wal_stored();
        self.on_working();
    }

    /// Restarts PostgreSQL if its delay begins or has ended, or if a delayed standby must switch to
    /// another database. Each of these takes effect only at a start.
    pub(super) fn restart_if_delay_changed(&mut self) {
        let is_rewound_or_copied_now = self.resync.kind.is_some();
        if self.is_shutting_down() || self.is_leaving_cluster() || is_rewound_or_copied_now {
            return;
        }
        let runs_undelayed = self.run.supervisor.is_some() && self.jobs.postgres.is_some();
        let why = if runs_undelayed && self.delay_ms().is_some() {
            "its delay begins"
        } else if self.run.is_delayed && self.must_switch_database() {
            "it changes its database"
        } else if self.runs_as_delayed_standby() && self.delay.stored_ms.is_none() {
            "its delay has ended"
        } else {
            return;
        };
        self.log_info(format!("this server starts again, because {why}"));
        self.start_again(StopMode::Fast);
    }

    /// The command that makes the machine agree with the schedule.
    pub(super) fn delay_registration(&self) -> Option<Command> {
        let id = self.id?;
        if !self.run.is_delayed {
            return None;
        }
        let ms = self.delay.stored_ms?;
        (self.registered_delay_ms().unwrap_or(0) != ms).then_some(Command::Delay(id, ms))
    }
}

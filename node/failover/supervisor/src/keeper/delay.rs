//! A delayed standby has no supervisor. So it states no position and answers no pulse, and nothing
//! promotes, rewinds or copies it. Only `reinit` and the acceptance of its own restore replace its
//! data directory.
//!
//! The machine only begins a delay. From then on, the [`Schedule`](crate::delay::Schedule) in the
//! data directory decides, so neither an old state of the machine nor a new id can end the delay.

use pgraft_failover::{Command, Epoch, ServerId};

use super::Keeper;
use super::job::StopMode;
use super::persistent_state::PgdataCondition;
use crate::wal::WalHistory;

#[derive(Debug, Default)]
pub(super) struct DelayState {
    /// The delay in the schedule of the data directory, if it has one.
    pub(super) stored_ms: Option<u64>,
    /// Whether this process has read the machine linearizably.
    pub(super) is_admitted: bool,
}

impl Keeper {
    /// The delay of this server. A server that still counts for commits has none.
    pub fn delay_ms(&self) -> Option<u64> {
        let may_begin = self.delay.is_admitted && self.id.is_some_and(|id| !self.is_voter(id));
        let delay_ms = self.delay.stored_ms.or(self.registered_delay_ms().filter(|_| may_begin));
        delay_ms.filter(|_| self.final_phase.is_none())
    }

    /// The delay that the machine has for this server.
    pub fn registered_delay_ms(&self) -> Option<u64> {
        self.cluster.as_ref()?.sites.delays.get(&self.id?).copied()
    }

    /// Whether PostgreSQL has replayed its own WAL, and now gets the released WAL.
    pub fn replays_late(&self) -> bool {
        self.run.is_delayed && self.jobs.postgres.is_some()
    }

    /// Whether this is a delayed standby whose data directory cannot be started.
    pub fn is_stranded(&self) -> bool {
        self.run.is_delayed && self.jobs.postgres.is_none()
    }

    /// The primary whose WAL a delayed standby can store now, with its epoch and its timelines.
    pub fn delayed_source(&self) -> Option<(ServerId, Epoch, &WalHistory)> {
        let (cluster, (epoch, wal)) = (self.cluster.as_ref()?, &self.source);
        let is_same =
            cluster.system_id == self.persistent.latest.system_id && !self.is_in_other_era();
        (is_same && *epoch == cluster.epoch && self.replays_late()).then_some((
            cluster.primary,
            *epoch,
            wal,
        ))
    }

    /// Whether the data directory must make way for that of the cluster's era.
    pub fn changes_database(&self) -> bool {
        let notes = self.persistent.latest;
        let stays = self.delay.stored_ms.is_some()
            && notes.marker.starts > 0
            && (notes.next_era, notes.pending_request) == (None, None)
            && !self.id.is_some_and(|id| self.is_voter(id));
        self.is_in_other_era() && !stays
    }

    /// Begins a run without a supervisor, or prepares one. Returns false for an ordinary server.
    pub(super) fn begin_delayed_run(&mut self) -> bool {
        let has_data = self.run.system_id.is_some()
            && self.persistent_state().condition == PgdataCondition::Usable;
        let has_schedule = self.delay.stored_ms.is_some();
        if self.delay_ms().is_none() || !(has_schedule || has_data) {
            return false;
        } else if !has_schedule && self.jobs.postgres.is_some() {
            self.start_again(StopMode::Fast);
            return true;
        }
        // After its delay, it must catch up before it counts.
        let notes = &mut self.persistent.latest;
        notes.forget_wal();
        (notes.is_new_copy, self.run.is_delayed, self.run.caught_up) = (false, true, true);
        self.health.on_wal_stored();
        self.on_working();
        true
    }

    /// A delay begins and ends with a start of PostgreSQL.
    pub(super) fn restart_if_delay_changed(&mut self) {
        let why = match self.delay_ms() {
            _ if self.is_shutting_down() || self.is_leaving() || self.resync.kind.is_some() => {
                return;
            }
            Some(_) if self.run.supervisor.is_some() && self.jobs.postgres.is_some() => {
                "its delay begins"
            }
            _ if self.run.is_delayed && self.changes_database() => "it changes its database",
            _ if self.replays_late() && self.delay.stored_ms.is_none() => "its delay has ended",
            _ => return,
        };
        self.inform(format!("this server starts again, because {why}"));
        self.start_again(StopMode::Fast);
    }

    /// The command that makes the machine agree with the schedule.
    pub(super) fn delay_registration(&self) -> Option<Command> {
        let (id, ms) = (self.id?, self.delay.stored_ms.filter(|_| self.run.is_delayed)?);
        (self.registered_delay_ms().unwrap_or(0) != ms).then_some(Command::Delay(id, ms))
    }
}

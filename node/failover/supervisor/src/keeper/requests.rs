//! The commands of the operator, and the end of the program.

use pgraft_failover::{Command, Epoch, Position, ServerId};

use super::Keeper;
use super::events::KeeperRequest;
use super::job::{Job, StopMode};
use super::persistent_state::{PendingRequest, PersistentState, PgdataCondition};
use crate::interface::Input;
use crate::phase::Phase;
use crate::release::has_all;

/// How long the machine may take to show a request for a switchover.
const REQUEST_MS: u64 = 4_000;
/// How long a primary that has handed over may take to start again and to state its position. If a
/// standby is down, the appointment needs that position.
const ELECTION_MS: u64 = 10_000;
/// How long the end waits for a stop without progress, and for work that hangs.
const END_MS: u64 = 80_000;
const NOTES: &str = PersistentState::DESCRIPTION;
const SEE_STATUS: &str = "see `pgraft failover status`";

#[derive(Clone, Debug)]
pub(super) enum Shutdown {
    /// The primary of this epoch hands over first. It gives up at the time, which progress moves.
    HandingOver { epoch: Epoch, until_ms: u64 },
    /// No job begins but the stop.
    Now { result: Result<(), String>, until_ms: u64 },
}

impl Keeper {
    /// The result of the program, when nothing is left to do.
    pub fn exit_result(&self) -> Option<Result<(), String>> {
        let Some(Shutdown::Now { result, until_ms }) = &self.shutdown else { return None };
        let is_busy = self.jobs.is_busy() || self.persistent.is_writing() || self.gate_leads();
        (!is_busy || *until_ms <= self.now_ms).then(|| result.clone())
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        matches!(self.shutdown, Some(Shutdown::Now { .. }))
    }

    /// Whether it has left the cluster, or is about to.
    pub(super) fn is_leaving(&self) -> bool {
        self.final_phase.is_some()
            || self.persistent.latest.pending_request == Some(PendingRequest::Release)
            || self.jobs.current() == Some(Job::Abandon)
    }

    /// Whether this wish survives a crash.
    pub fn has_stored_request(&self, wish: PendingRequest) -> bool {
        self.persistent.latest.pending_request == Some(wish)
            && self.persistent.is_on_disk(|it| it.pending_request == Some(wish))
    }

    pub(super) fn on_request(&mut self, goal: KeeperRequest) -> Result<(), String> {
        let name = self.setup.name.clone();
        match goal {
            KeeperRequest::CopyTurn(to) => self.grant_copy(to)?,
            KeeperRequest::ShutDown(_) if self.shutdown.is_some() => {}
            KeeperRequest::ShutDown(standbys) => self.hand_over_and_end(&standbys),
            _ if self.shutdown.is_some() => {
                return Err(format!("{name} is ending; start it again"));
            }
            KeeperRequest::Abandon if self.final_phase == Some(Phase::Abandoned) => {}
            _ if self.is_leaving() => {
                return Err(format!("{name} has left its cluster, or is leaving it; {SEE_STATUS}"));
            }
            KeeperRequest::ReleasePrimary(_) | KeeperRequest::ReleaseStandby(_)
                if self.operation().is_some() || self.is_in_other_era() =>
            {
                return Err(format!("a restore or an upgrade has not ended; {SEE_STATUS}"));
            }
            KeeperRequest::Reinit if self.changes_database() => {
                return Err(format!("{name} is changing its database; {SEE_STATUS}"));
            }
            KeeperRequest::Restart => self.restart(),
            KeeperRequest::Reinit if self.cluster.as_ref().map(|it| it.primary) == self.id => {
                return Err(format!("{name} is no standby; {SEE_STATUS}"));
            }
            KeeperRequest::Reinit => {
                self.inform("the operator has asked for a new copy");
                self.persistent.latest.pending_request = Some(PendingRequest::Reinit);
                // The first look at the files may show that the server has left the cluster.
                self.resync.is_urgent = self.jobs.current() != Some(Job::InspectPgdata);
            }
            KeeperRequest::ReleasePrimary(streaming) => self.release_primary(&streaming)?,
            KeeperRequest::ReleaseStandby(last_record) => self.release_standby(last_record)?,
            KeeperRequest::Abandon => {
                let notes = self.persistent.latest;
                let is_whole =
                    notes.condition != PgdataCondition::Ruined && !self.was_pgdata_missing();
                // A server that has lost its notes can still have the last database.
                let is_known = notes.marker.starts > 0
                    || (self.cluster.is_none() && self.run.system_id.is_some());
                if !is_whole || !is_known || self.phase() == Phase::Copying {
                    return Err(format!("{name} has no usable data; run this on another server"));
                }
                self.warn("this server abandons its cluster");
                self.discard.has_all = self.takes_commits();
                self.start_again(StopMode::Fast);
                (self.persistent.latest.pending_request, self.tenure.returns) = (None, false);
                self.jobs.next = Some(Job::Abandon);
            }
        }
        Ok(())
    }

    fn restart(&mut self) {
        let is_trial = self.settings.is_trying();
        match self.phase() {
            Phase::Primary => self.step_supervisor(Input::RestartAsPrimary),
            Phase::Standby => {
                let purpose = if is_trial { " for a trial" } else { "" };
                self.inform(format!("restarting PostgreSQL{purpose}"));
                self.start_again(StopMode::Fast);
                if !is_trial {
                    self.rollout.retry();
                }
            }
            _ => {}
        }
    }

    /// The shutdown sends the last WAL only to standbys that are near, and nothing sends it later.
    /// The failover is not paused meanwhile, because a crash would leave it so.
    fn release_primary(&mut self, streaming: &[ServerId]) -> Result<(), String> {
        let Some(cluster) = self.cluster.as_ref().filter(|_| self.phase() == Phase::Primary) else {
            return Err(format!("it takes no commits now; {SEE_STATUS}"));
        };
        let standbys = cluster.members.iter().filter(|(id, _)| **id != cluster.primary);
        let far =
            standbys.filter(|(id, _)| !(self.is_nearly_caught_up(**id) && streaming.contains(id)));
        if let Some((_, member)) = far.clone().find(|it| cluster.sites.delays.contains_key(it.0)) {
            let name = &member.name;
            return Err(format!(
                "{name} would miss its last commits, because it is a delayed standby; remove it \
                 from the cluster, or end its delay with `pgraft failover role {name} copy \
                 --delay 0 --apply`"
            ));
        }
        let far = Vec::from_iter(far.map(|(_, member)| member.name.as_str())).join(" and ");
        if !far.is_empty() {
            return Err(format!(
                "{far} would miss its last commits; wait until all standbys run and have caught \
                 up, or remove them from the cluster"
            ));
        }
        self.stop_and_be_awaited(StopMode::Last);
        self.begin_release(Job::BecomeOnlyVoter(self.epoch()));
        Ok(())
    }

    fn release_standby(&mut self, last_record: Position) -> Result<(), String> {
        let end = self.run.flushed;
        if !has_all(end, last_record)
            || self.persistent.latest.pending_request.is_some()
            || self.wal_damage().is_some()
        {
            let lsn = last_record.lsn;
            return Err(format!(
                "it may lack commits, because it has not read the primary's WAL beyond \
                 {lsn}; if it is starting, try again, and otherwise replace its data \
                 directory by a copy"
            ));
        }
        self.start_again(StopMode::Last);
        self.begin_release(Job::Release(end));
        Ok(())
    }

    fn begin_release(&mut self, job: Job) {
        self.inform("PostgreSQL stops for its release");
        (self.persistent.latest.pending_request, self.jobs.next) =
            (Some(PendingRequest::Release), Some(job));
    }

    pub(super) fn on_stored(&mut self, result: Result<(), String>) {
        self.persistent.end_write(self.now_ms, result.is_ok());
        if let Err(why) = &result {
            let stored = self.persistent.stored;
            let is_accepted = stored.pending_request.is_some() || stored.keeps_damaged_files();
            let is_new =
                |wish: &mut PendingRequest| *wish == PendingRequest::Reinit && !is_accepted;
            if self.persistent.latest.pending_request.take_if(is_new).is_some() {
                self.record_failure("reinit", why);
            } else if self.jobs.next.is_some() && !self.persistent.is_settled() {
                self.on_stuck(format!("{NOTES} has failed: {why}"));
            }
        }
        self.on_work_result(NOTES, result);
    }

    fn hand_over_and_end(&mut self, standbys: &[ServerId]) {
        let wishes = self.cluster.iter().filter_map(|it| it.successor).chain(self.preferred());
        let is_able = |id: &ServerId| self.run.supervisor.iter().any(|it| it.can_succeed(*id));
        let able = wishes.chain(standbys.iter().copied()).filter(is_able);
        let to = able.min_by_key(|id| self.says_intact(*id) == Some(false));
        // A successor opens at once. After a plain stop, it would wait for the intact voter.
        let to = to.filter(|id| !self.is_second_best(*id));
        if to.is_none() || self.is_leaving() {
            return self.shut_down(Ok(()));
        }
        let epoch = self.epoch();
        self.orders.commands.push(Command::Switch { epoch, to });
        self.shutdown = Some(Shutdown::HandingOver { epoch, until_ms: self.now_ms + REQUEST_MS });
    }

    pub(super) fn shut_down(&mut self, result: Result<(), String>) {
        if !self.is_shutting_down() {
            self.stop_postgres(StopMode::Fast);
            (self.resync.kind, self.tenure.returns) = (None, false);
            self.shutdown = Some(Shutdown::Now { result, until_ms: self.now_ms + END_MS });
        }
    }

    /// The end of the program would kill a shutdown that still writes.
    pub(super) fn prolong_end(&mut self) {
        if let Some(Shutdown::Now { until_ms, .. }) = &mut self.shutdown {
            *until_ms = self.now_ms + END_MS;
        }
    }

    pub(super) fn advance_requests(&mut self) {
        let (epoch, until_ms) = match self.shutdown {
            None if !self.is_leaving() && !self.is_in_other_era() => {
                return self.begin_copy_if_due();
            }
            Some(Shutdown::HandingOver { epoch, until_ms }) => (epoch, until_ms),
            _ => return,
        };
        let successor = self.cluster.as_ref().and_then(|cluster| cluster.successor);
        let until_ms = match self.jobs.running() {
            Some((Job::Stop(_), since_ms)) if self.handed_over.is_some() => {
                self.now_ms.min(since_ms + END_MS) + ELECTION_MS
            }
            _ if successor.is_some_and(|id| self.is_nearly_caught_up(id)) => {
                self.now_ms + REQUEST_MS
            }
            _ => until_ms,
        };
        self.shutdown = Some(Shutdown::HandingOver { epoch, until_ms });
        if epoch != self.epoch() || until_ms <= self.now_ms {
            if self.gate_leads() {
                self.warn("stopping without a switchover, which needs a majority and a standby");
            }
            self.shut_down(Ok(()));
        }
    }
}

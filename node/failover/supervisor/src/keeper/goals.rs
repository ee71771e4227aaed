//! The commands of the operator, and the end of the program.

use pgraft_failover::{Command, Epoch, Position, ServerId};

use super::Keeper;
use super::events::Goal;
use super::job::{Job, Stop};
use super::notes::{Condition, Notes, Wish};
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
const NOTES: &str = Notes::DESCRIPTION;
const SEE_STATUS: &str = "see `pgraft failover status`";

#[derive(Clone, Debug)]
pub(super) enum Ending {
    /// The primary of this epoch hands over first. It gives up at the time, which progress moves.
    HandingOver { epoch: Epoch, until_ms: u64 },
    /// No job begins but the stop.
    Now { result: Result<(), String>, until_ms: u64 },
}

impl Keeper {
    /// The result of the program, when nothing is left to do.
    pub fn result(&self) -> Option<Result<(), String>> {
        let Some(Ending::Now { result, until_ms }) = &self.ending else { return None };
        let is_busy = self.agenda.is_busy() || self.notes.is_writing() || self.leads();
        (!is_busy || *until_ms <= self.now_ms).then(|| result.clone())
    }

    pub(super) fn is_ending(&self) -> bool {
        matches!(self.ending, Some(Ending::Now { .. }))
    }

    /// Whether it has left the cluster, or is about to.
    pub(super) fn is_leaving(&self) -> bool {
        self.fate.is_some()
            || self.notes.wanted.wish == Some(Wish::Release)
            || self.agenda.current() == Some(Job::Abandon)
    }

    /// Whether this wish survives a crash.
    pub fn wishes(&self, wish: Wish) -> bool {
        self.notes.wanted.wish == Some(wish) && self.notes.is_on_disk(|it| it.wish == Some(wish))
    }

    pub(super) fn on_goal(&mut self, goal: Goal) -> Result<(), String> {
        let name = self.setup.name.clone();
        match goal {
            Goal::CopyTurn(to) => self.grant_copy(to)?,
            Goal::End(_) if self.ending.is_some() => {}
            Goal::End(standbys) => self.hand_over_and_end(&standbys),
            _ if self.ending.is_some() => return Err(format!("{name} is ending; start it again")),
            Goal::Abandon if self.fate == Some(Phase::Abandoned) => {}
            _ if self.is_leaving() => {
                return Err(format!("{name} has left its cluster, or is leaving it; {SEE_STATUS}"));
            }
            Goal::ReleasePrimary(_) | Goal::ReleaseStandby(_)
                if self.operation().is_some() || self.is_outdated() =>
            {
                return Err(format!("a restore or an upgrade has not ended; {SEE_STATUS}"));
            }
            Goal::Reinit if self.changes_database() => {
                return Err(format!("{name} is changing its database; {SEE_STATUS}"));
            }
            Goal::Restart => self.restart(),
            Goal::Reinit if self.cluster.as_ref().map(|it| it.primary) == self.id => {
                return Err(format!("{name} is no standby; {SEE_STATUS}"));
            }
            Goal::Reinit => {
                self.inform("the operator has asked for a new copy");
                self.notes.wanted.wish = Some(Wish::Reinit);
                // The first look at the files may show that the server has left the cluster.
                self.refill.is_urgent = self.agenda.current() != Some(Job::Examine);
            }
            Goal::ReleasePrimary(streaming) => self.release_primary(&streaming)?,
            Goal::ReleaseStandby(last_record) => self.release_standby(last_record)?,
            Goal::Abandon => {
                let notes = self.notes.wanted;
                let is_whole = notes.condition != Condition::Ruined && !self.is_missing();
                // A server that has lost its notes can still have the last database.
                let is_known = notes.marker.starts > 0
                    || (self.cluster.is_none() && self.run.system.is_some());
                if !is_whole || !is_known || self.phase() == Phase::Copying {
                    return Err(format!("{name} has no usable data; run this on another server"));
                }
                self.warn("this server abandons its cluster");
                self.discard.has_all = self.takes_commits();
                self.start_again(Stop::Fast);
                (self.notes.wanted.wish, self.turn.returns) = (None, false);
                self.agenda.next = Some(Job::Abandon);
            }
        }
        Ok(())
    }

    fn restart(&mut self) {
        let is_trial = self.plan.is_trying();
        match self.phase() {
            Phase::Primary => self.feed(Input::Renew),
            Phase::Standby => {
                let purpose = if is_trial { " for a trial" } else { "" };
                self.inform(format!("restarting PostgreSQL{purpose}"));
                self.start_again(Stop::Fast);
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
        let far = standbys.filter(|(id, _)| !(self.is_near(**id) && streaming.contains(id)));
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
        self.stop_and_be_awaited(Stop::Last);
        self.begin_release(Job::Seal(self.epoch()));
        Ok(())
    }

    fn release_standby(&mut self, last_record: Position) -> Result<(), String> {
        let end = self.run.flushed;
        if !has_all(end, last_record) || self.notes.wanted.wish.is_some() || self.damage().is_some()
        {
            let lsn = last_record.lsn;
            return Err(format!(
                "it may lack commits, because it has not read the primary's WAL beyond \
                 {lsn}; if it is starting, try again, and otherwise replace its data \
                 directory by a copy"
            ));
        }
        self.start_again(Stop::Last);
        self.begin_release(Job::Release(end));
        Ok(())
    }

    fn begin_release(&mut self, job: Job) {
        self.inform("PostgreSQL stops for its release");
        (self.notes.wanted.wish, self.agenda.next) = (Some(Wish::Release), Some(job));
    }

    pub(super) fn on_stored(&mut self, result: Result<(), String>) {
        self.notes.end_write(self.now_ms, result.is_ok());
        if let Err(why) = &result {
            let stored = self.notes.stored;
            let is_accepted = stored.wish.is_some() || stored.keeps_damaged_files();
            let is_new = |wish: &mut Wish| *wish == Wish::Reinit && !is_accepted;
            if self.notes.wanted.wish.take_if(is_new).is_some() {
                self.record_failure("reinit", why);
            } else if self.agenda.next.is_some() && !self.notes.is_settled() {
                self.on_stuck(format!("{NOTES} has failed: {why}"));
            }
        }
        self.on_tried(NOTES, result);
    }

    fn hand_over_and_end(&mut self, standbys: &[ServerId]) {
        let wishes = self.cluster.iter().filter_map(|it| it.successor).chain(self.preferred());
        let is_able = |id: &ServerId| self.run.supervisor.iter().any(|it| it.can_succeed(*id));
        let able = wishes.chain(standbys.iter().copied()).filter(is_able);
        let to = able.min_by_key(|id| self.says_intact(*id) == Some(false));
        // A successor opens at once. After a plain stop, it would wait for the intact voter.
        let to = to.filter(|id| !self.is_second_best(*id));
        if to.is_none() || self.is_leaving() {
            return self.end(Ok(()));
        }
        let epoch = self.epoch();
        self.orders.commands.push(Command::Switch { epoch, to });
        self.ending = Some(Ending::HandingOver { epoch, until_ms: self.now_ms + REQUEST_MS });
    }

    pub(super) fn end(&mut self, result: Result<(), String>) {
        if !self.is_ending() {
            self.halt(Stop::Fast);
            (self.refill.kind, self.turn.returns) = (None, false);
            self.ending = Some(Ending::Now { result, until_ms: self.now_ms + END_MS });
        }
    }

    /// The end of the program would kill a shutdown that still writes.
    pub(super) fn prolong_end(&mut self) {
        if let Some(Ending::Now { until_ms, .. }) = &mut self.ending {
            *until_ms = self.now_ms + END_MS;
        }
    }

    pub(super) fn pursue_goals(&mut self) {
        let (epoch, until_ms) = match self.ending {
            None if !self.is_leaving() && !self.is_outdated() => return self.pursue_copy(),
            Some(Ending::HandingOver { epoch, until_ms }) => (epoch, until_ms),
            _ => return,
        };
        let successor = self.cluster.as_ref().and_then(|cluster| cluster.successor);
        let until_ms = match self.agenda.running() {
            Some((Job::Stop(_), since_ms)) if self.handed_over.is_some() => {
                self.now_ms.min(since_ms + END_MS) + ELECTION_MS
            }
            _ if successor.is_some_and(|id| self.is_near(id)) => self.now_ms + REQUEST_MS,
            _ => until_ms,
        };
        self.ending = Some(Ending::HandingOver { epoch, until_ms });
        if epoch != self.epoch() || until_ms <= self.now_ms {
            if self.leads() {
                self.warn("stopping without a switchover, which needs a majority and a standby");
            }
            self.end(Ok(()));
        }
    }
}

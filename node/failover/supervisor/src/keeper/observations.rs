//! What a server learns about the cluster, and what it tells the cluster about itself.

use pgraft_failover::{
    Cluster, Command, Member, Place, SettingsCommand, SettingsState, SiteChange, VOTERS_MAX,
};

use super::Keeper;
use super::events::{Observation, ServingPrimary, SettingsEvent};
use super::job::StopMode;
use super::progress::SEEN_MS;
use crate::interface::Input;
use crate::phase::Phase;
use crate::rollout::Rollout;
use crate::supervisor::RESEND_MS;

const NS_PER_MS: u64 = 1_000_000;

impl Keeper {
    /// The advice for a server whose node is excluded.
    pub const EXCLUDED: &str = "\
        the node is excluded; if a majority of the nodes works without it, run `pgraft member \
        rejoin` on this server";

    pub(super) fn on_observation(&mut self, news: Observation) {
        match news {
            Observation::Joined(id) => {
                if self.id.replace(id).is_some_and(|old| old != id) && !self.is_leaving() {
                    self.warn("the node has joined again, with a new id");
                    self.start_again(StopMode::Fast);
                }
            }
            Observation::Excluded(is_excluded) => {
                if !std::mem::replace(&mut self.is_excluded, is_excluded) && is_excluded {
                    self.inform(Keeper::EXCLUDED);
                }
            }
            // A node that has started again can be behind.
            Observation::ClusterState(index, ..) if index < self.index => {}
            Observation::ClusterState(index, cluster, plan) => {
                self.on_machine(index, cluster, plan)
            }
            Observation::PrimaryServes(served) => {
                if served.at.0 == self.epoch() {
                    self.persistent.latest.failed_appointments = 0;
                }
                self.note_served(served);
            }
            Observation::CommitLsn(lsn) => self.on_commit_lsn(lsn),
            Observation::Archived(position) => self.persistent.latest.archived = position,
            Observation::Delayed(ms) => self.delay.stored_ms = ms,
            Observation::DiskAppeared if self.was_pgdata_missing() => {
                self.inform("the files in the data directory have changed");
                self.start_again(StopMode::Fast);
            }
            Observation::DiskAppeared => {}
            Observation::PauseAsked(at) => self.pool.ask(at),
            Observation::PoolCalled => self.pool.begin(),
            Observation::PoolAnswered(call, has_succeeded) => self.pool.end(call, has_succeeded),
            Observation::PrimaryFound(epoch) => self.pool.on_served((epoch, 0)),
            Observation::PoolUnattended => self.pool.on_ending(),
            Observation::Settings(news) => self.on_settings(news),
            Observation::Drift(news) => self.on_drift(news),
            Observation::Blank(from, is_blank) => self.tenure.on_blank(from, is_blank),
            Observation::Progress(from, progress) => self.on_progress_of(from, progress),
            Observation::Applied(from, lsn) => drop(self.run.successor.applied.insert(from, lsn)),
            // After a gap in the whole network, the pulses get this time to arrive first.
            Observation::CutOff => self.observations.cut_off = self.now_ms + SEEN_MS,
            Observation::WorkResult(work, result) => self.on_work_result(work, result),
            Observation::FounderAnswers => self.era_switch.silent_ms = 0,
            Observation::OnTimeline { server, timeline } => self.on_timeline(server, timeline),
            Observation::Stuck(what) => self.on_stuck(what),
            Observation::Replaced => {
                // A primary must not acknowledge the commits of a clean shutdown.
                self.stop_postgres(if self.gate_leads() {
                    StopMode::Immediate
                } else {
                    StopMode::Fast
                });
                (self.is_replaced, self.tenure.returns, self.resync.kind) = (true, false, None);
            }
            Observation::Fatal(why) => self.shut_down(Err(why)),
        }
    }

    fn on_settings(&mut self, news: SettingsEvent) {
        let rollout = &mut self.rollout;
        match news {
            SettingsEvent::Written(version) => rollout.written = version,
            SettingsEvent::Verified(version, verdict, needs_start) => {
                rollout.on_verified(version, verdict, needs_start);
                rollout.judge_rules(&self.settings);
            }
            SettingsEvent::NewRules(version) => rollout.on_new_rules(version),
            SettingsEvent::Stored(stored) => rollout.stored = stored,
            SettingsEvent::Obstacle(plan, why) => rollout.on_obstacle(&plan, &why),
            SettingsEvent::Reloaded => rollout.retry(),
            SettingsEvent::Forgotten => *rollout = Rollout::default(),
        }
    }

    fn on_machine(&mut self, index: u64, cluster: Option<Cluster>, plan: Option<SettingsState>) {
        (self.index, self.is_old_machine) = (index, plan.is_none());
        self.settings = plan.unwrap_or_default();
        let Some(cluster) = cluster.filter(|new| Some(new) != self.cluster.as_ref()) else {
            return;
        };
        let Cluster { epoch, timeline, primary, .. } = cluster;
        if epoch != self.epoch() {
            let name = cluster.members.get(&primary).map_or("the founder", |it| &it.name);
            let numbers = format!("epoch={epoch} timeline={timeline}");
            self.inform(format!("{name} is appointed as the primary {numbers}"));
            self.tenure.returns = false;
        }
        let era = self.eras().map_or(self.persistent.latest.era, |eras| eras.current.number);
        self.cluster = Some(cluster.clone());
        self.notice_eras(era != cluster.eras.current.number);
        self.step_supervisor(Input::Observed(cluster));
    }

    pub(super) fn note_own_service(&mut self) {
        if let (Some(primary), Some(port)) = (self.id, self.serving_port()) {
            self.note_served(ServingPrimary {
                primary,
                at: (self.epoch(), self.now_ms * NS_PER_MS),
                port,
            });
        }
    }

    /// If this server is the new primary, the history gets the pause.
    fn note_served(&mut self, served: ServingPrimary) {
        let (epoch, _) = served.at;
        self.pool.on_served(served.at);
        self.drift.detours = 0;
        if let Some((before, at_ms)) = self.last_serving.replace((served, self.now_ms))
            && (before.at.0 != epoch && Some(served.primary) == self.id && !self.is_old_machine)
        {
            let pause_ms = self.now_ms - at_ms;
            self.orders.commands.push(Command::Order(SettingsCommand::Opened { epoch, pause_ms }));
        }
    }

    pub(super) fn register(&mut self) {
        let urgent = self.verdict_on_era().or_else(|| self.leave_during_resync());
        let urgent =
            urgent.or_else(|| self.leave_if_broken()).or_else(|| self.leave_without_replay());
        let Some(command) = urgent.or_else(|| self.registration()) else {
            return;
        };
        let is_on_its_way = |(sent, at_ms): &(Command, u64)| {
            *sent == command && self.now_ms < at_ms + u64::from(RESEND_MS)
        };
        if !self.registered.as_ref().is_some_and(is_on_its_way) {
            self.registered = Some((command.clone(), self.now_ms));
            self.orders.commands.push(command);
        }
    }

    /// The command that the machine needs from this server about itself, if any.
    fn registration(&self) -> Option<Command> {
        let (id, cluster, setup) = (self.id?, self.cluster.as_ref()?, &self.setup);
        if self.final_phase == Some(Phase::Released) {
            // The standbys then stay as they are. No other server could be appointed anyway.
            return (cluster.primary == id && !cluster.paused).then_some(Command::Pause(true));
        }
        let (name, gate) = (setup.name.clone(), setup.gate.clone());
        let own = Member { name, gate, failover_after_ms: setup.failover_after_ms };
        let place = cluster.sites.places.get(&id).cloned().unwrap_or_default();
        // The site comes first, because the role of each new server depends on that of the primary.
        let entry = if place != setup.place && !cluster.sites.is_unsupported {
            Some(Command::Site(SiteChange::Place(id, setup.place.clone())))
        } else {
            (cluster.members.get(&id) != Some(&own)).then_some(Command::Register(id, own))
        };
        if entry.is_some() {
            // A server whose data directory is refused must not appear.
            return entry.filter(|_| self.has_run());
        } else if let Some(command) = self.delay_registration() {
            return Some(command);
        }
        let is_placed = cluster.wanted_voters.contains(&id) || cluster.copies.contains(&id);
        let is_copy =
            setup.joins_as_copy || (cluster.is_at_other_site(id) && !setup.joins_as_voter);
        if is_copy && !is_placed {
            return Some(match cluster.sites.is_unsupported {
                true => Command::MakeCopy(id),
                false => Command::Site(SiteChange::JoinAsCopy(id)),
            });
        } else if setup.place != Place::default() && cluster.sites.is_unsupported {
            return None;
        }
        let has_room = cluster.wanted_voters.len() < VOTERS_MAX;
        (self.has_caught_up() && has_room && !is_placed).then_some(Command::Enlist(id))
    }
}

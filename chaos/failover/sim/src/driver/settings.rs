//! The settings of the cluster, and restarts.

use pgraft_failover::{Command, TaskResult};
use pgraft_supervisor::Gate;
use pgraft_supervisor::keeper::{Event, KeeperRequest, Observation, PostgresEvent, SettingsEvent};
use pgraft_supervisor::restart::can_spare;
use pgraft_supervisor::rollout::RolloutAction;

use super::Driver;
use crate::limits::Limits;
use crate::network::{LOG, Message};
use crate::planted_bug::PlantedBug;
use crate::restart::seen;
use crate::world::{Version, World};

impl Driver {
    /// A standby starts again if its primary has higher limits.
    pub(super) fn replay_limits(&mut self, world: &mut World, limits: Limits) {
        world.server_mut(self.id).needs = limits;
        if !world.server(self.id).limits.covers(limits) {
            self.see(world, PostgresEvent::NeedsStart("the primary has higher limits"));
        }
    }

    /// `ms` is the time since the last call.
    pub(super) fn follow_plan(&mut self, world: &mut World, ms: u32) {
        let (id, plan) = (self.id, &self.keeper.settings_state().clone());
        let leads = matches!(world.server(id).gate, Gate::Lead { .. });
        if let Some(job) = plan.task.as_ref().filter(|_| leads)
            && let Some(order) =
                self.patience.on_elapsed(plan, ms, world.server(job.server).gate != Gate::Closed)
        {
            world.mail.send(id, LOG, Message::Command(Command::Order(order)));
        }
        let needed = self.keeper.cluster().map_or(0, |it| it.rule.standbys);
        match self.keeper.settings_step().filter(|_| self.postgres.is_some()) {
            Some(RolloutAction::Verify(number)) => {
                let (version, _) = world.versions[&number];
                let verdict = match version {
                    Version::ShutsOut => TaskResult::Bad("it shuts the driver out".to_owned()),
                    _ => TaskResult::Good,
                };
                let starts =
                    version != Version::Harmless && world.bug != Some(PlantedBug::NoTrialStart);
                self.note(world, SettingsEvent::Written(number));
                self.note(world, SettingsEvent::Verified(number, verdict, starts));
            }
            Some(RolloutAction::RollBack(number)) => {
                self.note(world, SettingsEvent::Written(number))
            }
            Some(RolloutAction::Store(stored)) => {
                world.server_mut(id).stored_settings = stored;
                self.note(world, SettingsEvent::Stored(stored));
            }
            Some(RolloutAction::Restart) if !leads && !can_spare(&seen(world), id, needed) => {
                self.note(world, SettingsEvent::Obstacle(plan.clone(), "it is needed".to_owned()));
            }
            Some(RolloutAction::Restart) => {
                self.tell(world, Event::Requested(KeeperRequest::Restart))
            }
            Some(RolloutAction::Report(it)) => {
                world.mail.send(id, LOG, Message::Command(Command::Order(it)))
            }
            None => {}
        }
        world.server_mut(id).written_settings = self.keeper.rollout().written;
        world.check_settings(id);
    }

    fn note(&mut self, world: &mut World, news: SettingsEvent) {
        self.tell(world, Event::Observed(Observation::Settings(news)));
    }
}

//! Simulates how a server tries, stores or rolls back a version of the cluster's PostgreSQL
//! settings, and restarts on request. The failover state machine holds the versions and at most one
//! such task. The keeper, which makes the server's decisions, chooses the next action.

use pgraft_failover::{Command, TaskResult};
use pgraft_supervisor::Gate;
use pgraft_supervisor::keeper::{Event, KeeperRequest, Observation, PostgresEvent, SettingsEvent};
use pgraft_supervisor::restart::can_spare;
use pgraft_supervisor::rollout::RolloutAction;

use super::Driver;
use crate::limits::Limits;
use crate::network::{LOG, Message};
use crate::planted_bug::PlantedBug;
use crate::restart::restart_statuses;
use crate::world::{SettingsEffect, World};

impl Driver {
    /// A standby restarts if its primary has higher limits, such as `max_connections`.
    pub(super) fn replay_limits(&mut self, world: &mut World, limits: Limits) {
        world.server_mut(self.id).required_limits = limits;
        if !world.server(self.id).limits.covers(limits) {
            self.on_postgres_event(
                world,
                PostgresEvent::NeedsRestart("the primary has higher limits"),
            );
        }
    }

    /// Carries out the next action. The primary also gives up a task that takes too long.
    pub(super) fn advance_settings(&mut self, world: &mut World, elapsed_ms: u32) {
        let id = self.id;
        let settings = &self.keeper.settings_state().clone();
        let leads = matches!(world.server(id).gate, Gate::Lead { .. });
        // The gate (replication proxy) is open while a server works as primary or standby.
        if leads
            && let Some(task) = &settings.task
            && let Some(command) = self.task_watchdog.on_elapsed(
                settings,
                elapsed_ms,
                world.server(task.server).gate != Gate::Closed,
            )
        {
            world.mail.send(id, LOG, Message::Command(Command::Order(command)));
        }
        // A standby may restart only if so many others are left to confirm commits.
        let standbys_needed = self.keeper.cluster().map_or(0, |it| it.rule.standbys);
        let action =
            if self.postgres.is_some() { self.keeper.next_settings_action() } else { None };
        match action {
            Some(RolloutAction::Verify(number)) => {
                // A simulated version has no values, only an effect. One that prevents a start
                // passes here, and fails in the trial start.
                let (version, _) = world.settings_versions[&number];
                let result = match version {
                    SettingsEffect::ShutsOut => {
                        TaskResult::Bad("it shuts the driver out".to_owned())
                    }
                    _ => TaskResult::Good,
                };
                let needs_start = version != SettingsEffect::Harmless
                    && world.bug != Some(PlantedBug::NoTrialStart);
                self.on_settings_event(world, SettingsEvent::Written(number));
                self.on_settings_event(
                    world,
                    SettingsEvent::Verified { version: number, verdict: result, needs_start },
                );
            }
            Some(RolloutAction::RollBack(number)) => {
                self.on_settings_event(world, SettingsEvent::Written(number))
            }
            Some(RolloutAction::Store(stored)) => {
                world.server_mut(id).stored_settings = stored;
                self.on_settings_event(world, SettingsEvent::Stored(stored));
            }
            Some(RolloutAction::Restart)
                if !leads && !can_spare(&restart_statuses(world), id, standbys_needed) =>
            {
                self.on_settings_event(
                    world,
                    SettingsEvent::Obstacle(settings.clone(), "it is needed".to_owned()),
                );
            }
            Some(RolloutAction::Restart) => {
                self.handle(world, Event::Requested(KeeperRequest::Restart))
            }
            Some(RolloutAction::Report(it)) => {
                world.mail.send(id, LOG, Message::Command(Command::Order(it)))
            }
            None => {}
        }
        world.server_mut(id).written_settings = self.keeper.rollout().written;
        world.check_settings(id);
    }

    fn on_settings_event(&mut self, world: &mut World, event: SettingsEvent) {
        self.handle(world, Event::Observed(Observation::Settings(event)));
    }
}

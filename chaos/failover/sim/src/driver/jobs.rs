//! The settings of the cluster, and restarts.

use pgraft_failover::{Command, Verdict};
use pgraft_supervisor::restart::can_spare;
use pgraft_supervisor::rollout::Step;
use pgraft_supervisor::{Gate, Input};

use super::Driver;
use crate::limits::Limits;
use crate::network::{LOG, Message};
use crate::planted_bug::PlantedBug;
use crate::restart::seen;
use crate::world::{Version, World};

impl Driver {
    /// Starts PostgreSQL until it works.
    pub(super) fn start_with_settings(&self, world: &mut World) {
        world.server_mut(self.id).limits = world.limits.at_least(world.server(self.id).needs);
        let plan = &self.state.plan;
        loop {
            let number = world.server(self.id).rollout.for_start(plan, self.id);
            let (version, _) = world.versions[&number];
            let rollout = &mut world.server_mut(self.id).rollout;
            rollout.on_starting(number);
            match version {
                Version::Unstartable => rollout.on_failed_run("it does not start"),
                _ => return rollout.on_replayed(plan),
            }
        }
    }

    /// A standby starts again if its primary has higher limits.
    pub(super) fn replay_limits(&mut self, world: &mut World, limits: Limits) {
        world.server_mut(self.id).needs = limits;
        if !world.server(self.id).limits.covers(limits) {
            self.restart(world);
        }
    }

    /// `ms` is the time since the last call.
    pub(super) fn follow_plan(&mut self, world: &mut World, ms: u32) {
        let (id, plan) = (self.id, &self.state.plan);
        let leads = matches!(world.server(id).gate, Gate::Lead { .. });
        if let Some(job) = plan.job.as_ref().filter(|_| leads)
            && let Some(order) =
                self.patience.pass(plan, ms, world.server(job.server).gate != Gate::Closed)
        {
            world.mail.send(id, LOG, Message::Command(Command::Order(order)));
        }
        let step = world.server(id).rollout.next(plan, id, leads);
        let needed = self.cluster().map_or(0, |it| it.rule.standbys);
        match step.filter(|_| self.supervisor.is_some() && self.work.is_none()) {
            Some(Step::Prove(number)) => {
                let (version, _) = world.versions[&number];
                let verdict = match version {
                    Version::ShutsOut => Verdict::Bad("it shuts the driver out".to_owned()),
                    _ => Verdict::Good,
                };
                let starts =
                    version != Version::Harmless && world.bug != Some(PlantedBug::NoTrialStart);
                world.server_mut(id).rollout.written = number;
                world.server_mut(id).rollout.on_proof(number, verdict, starts);
            }
            Some(Step::Return(number)) => world.server_mut(id).rollout.written = number,
            Some(Step::Store(stored)) => world.server_mut(id).rollout.stored = stored,
            Some(Step::Restart) if leads => _ = self.step(world, Input::Renew),
            Some(Step::Restart) if !can_spare(&seen(world), id, needed) => {
                world.server_mut(id).rollout.on_obstacle(plan, "the quorum needs it")
            }
            Some(Step::Restart) => self.restart(world),
            Some(Step::Report(it)) => {
                world.mail.send(id, LOG, Message::Command(Command::Order(it)))
            }
            None => {}
        }
        world.check_settings(id);
    }
}

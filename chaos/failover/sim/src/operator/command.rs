//! Simulates how `pgraft run` carries out one command of the operator. The real code makes the
//! plan: its steps, the losses to which the operator must consent, and a goal. This file performs
//! the steps and waits for the goal. It checks that the command does no more than was shown, and
//! that a reported success is true.
//!
//! An era is one database of the cluster; a restore or a major upgrade begins the next.

use pgraft_failover::{self as machine, Epoch, Era, ServerId, SiteChange};
use pgraft_run_types::control::Request;
use pgraft_run_types::delay::DelayRequest;
use pgraft_run_types::eras::EraRequest;
use pgraft_supervisor::operator::{self, Consent, Goal, GoalWatch, Loss, NoPlan, Plan, PlanStep};

use super::facts::{answer, gather};
use crate::injection;
use crate::log;
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::world::{TakeOverRole, World};

pub(super) struct Command {
    /// The server on which the command runs.
    on: ServerId,
    pub(super) request: Request,
    /// The plan that the operator has seen. Its steps are those that are left.
    plan: Plan,
    /// While the command waits for the operator's confirmation: the consent that it asks for, and
    /// the last restore or upgrade at that time.
    question: Option<(Consent, Era)>,
    /// The goal that the command waits for, and since when.
    watch: Option<(GoalWatch, u64)>,
    /// The command does nothing before this time.
    due_ms: u64,
}

/// The name of an enum's variant. For `Request::Era`, it is that of the inner variant.
fn kind(value: &impl std::fmt::Debug) -> String {
    let text = format!("{value:?}").replace("Era(", "");
    text.chars().take_while(char::is_ascii_alphabetic).collect()
}

/// Plans a request, and answers the planner's inquiries to servers. Returns `None` for a refusal.
fn plan(
    world: &mut World,
    on: ServerId,
    request: &Request,
    consent: Option<&Consent>,
) -> Option<(Plan, Consent)> {
    let mut facts = gather(world, on);
    let is_bootstrapped = facts.cluster.epoch > Epoch(0);
    if operator::needs_majority(request) && !(facts.has_leader && is_bootstrapped) {
        return None;
    }
    loop {
        match operator::plan(request, consent, &facts) {
            Ok(plan) => {
                world.trace(format_args!("on server {on}, {request:?}: {:?}", plan.message()));
                // The outcome records which steps and losses the run has covered.
                let parts = plan
                    .steps
                    .iter()
                    .map(kind)
                    .chain(plan.losses.iter().map(|(loss, _)| kind(loss)));
                world.outcome.plans.extend(parts.map(|part| format!("{} {part}", kind(request))));
                let consent = plan.consent(&facts.cluster.eras);
                return Some((plan, consent));
            }
            Err(NoPlan::Ask(ids, it)) => {
                facts
                    .answers
                    .extend(ids.into_iter().map(|id| (id, it.clone(), answer(world, id, &it))));
            }
            Err(NoPlan::Refused(it)) => {
                world.trace(format_args!("on server {on}, {request:?} is refused: {:?}", it.text));
                world.outcome.refusals.insert((it.rule.file(), it.rule.line()));
                return None;
            }
        }
    }
}

fn last_operation(world: &World) -> Era {
    world.cluster().map_or(Era(0), |it| it.eras.last_operation)
}

impl Command {
    pub(super) fn begin(world: &mut World, on: ServerId, request: Request) -> Option<Command> {
        world.count(crate::Event::Command);
        let (plan, consent) = plan(world, on, &request, None)?;
        let asks =
            matches!(request, Request::Era(EraRequest::Accept { .. } | EraRequest::Undo { .. }));
        let question = asks.then(|| (consent, last_operation(world)));
        // A late confirmation lets other commands change the cluster after the question.
        let longest_ms = if asks && world.one_in(3) { 15_000 } else { 200 };
        let due_ms = world.now_ms + world.draw(0..=longest_ms);
        Some(Command { on, request, plan, question, watch: None, due_ms })
    }

    pub(super) fn is_asking(&self) -> bool {
        self.question.is_some()
    }

    /// Returns whether the command still runs.
    pub(super) fn advance(&mut self, world: &mut World) -> bool {
        if !world.runs(self.on) {
            return false;
        }
        if world.now_ms < self.due_ms {
            return true;
        }
        // After the confirmation, the request is planned again. The new plan must concern the
        // operation that was shown, and lose no more.
        if let Some((consent, shown)) = self.question.take() {
            let is_forgotten = world.bug == Some(PlantedBug::ConsentForgotten);
            let consent = if is_forgotten { None } else { Some(&consent) };
            let Some((plan, _)) = plan(world, self.on, &self.request, consent) else {
                return false;
            };
            let loses_more = plan.losses.iter().any(|(loss, _)| !self.plan.loses(*loss));
            if !plan.steps.is_empty() && (shown != last_operation(world) || loses_more) {
                world.violate(Property::Consent, &format!("{:?} has another plan", self.request));
            }
            self.plan = plan;
            return true;
        }
        // Each call performs one step, or checks a goal: that of an `Await`, or at last the plan's.
        let goal = match self.plan.steps.first().cloned() {
            None if world.bug == Some(PlantedBug::GoalUnwatched) => Goal::StepsDone,
            None => self.plan.goal.clone(),
            Some(PlanStep::Await(goal)) => goal,
            Some(step) => {
                self.plan.steps.remove(0);
                return self.perform_step(world, step);
            }
        };
        let (watch, since_ms) =
            self.watch.get_or_insert_with(|| (GoalWatch::new(goal), world.now_ms));
        let progress = watch.check(&gather(world, self.on), world.now_ms - *since_ms);
        if progress.failure.is_some() {
            return false;
        } else if progress.is_running {
            return true;
        } else if !self.plan.steps.is_empty() {
            // The `Await` is over.
            self.plan.steps.remove(0);
            self.watch = None;
            return true;
        }
        world.trace(format_args!("{:?} has succeeded: {:?}", self.request, progress.lines));
        world.outcome.plans.insert(format!("{} succeeds", kind(&self.request)));
        // A server without a majority reports what it has seen last.
        if world.reaches_log(self.on) && !self.goal_holds(world, &progress.lines.concat()) {
            world.violate(
                Property::GoalHolds,
                &format!("{:?} has reported a success", self.request),
            );
        }
        false
    }

    /// Returns whether the step has succeeded.
    fn perform_step(&self, world: &mut World, step: PlanStep) -> bool {
        let losses = Vec::from_iter(self.plan.losses.iter().map(|(loss, _)| *loss));
        match step {
            PlanStep::Send(_) | PlanStep::RemoveNode(_) if !world.reaches_log(self.on) => {
                return false;
            }
            PlanStep::Reinit(id)
            | PlanStep::Delay(id, _)
            | PlanStep::BootstrapTakeOver { founder: id, .. }
                if !world.reaches(self.on, id) =>
            {
                return false;
            }
            PlanStep::Send(command) => return self.send(world, command, losses),
            PlanStep::Reinit(id) => world.server_mut(id).request = Some(injection::Request::Reinit),
            PlanStep::Abandon => {
                world.server_mut(self.on).request = Some(injection::Request::Abandon)
            }
            PlanStep::Delay(id, request) => {
                match (request, &mut world.server_mut(id).files.delay) {
                    (_, None) => return false,
                    (DelayRequest::Delay { ms, .. }, Some(delay)) => delay.ms = ms,
                    (request, Some(delay)) => delay.is_held = request != DelayRequest::Resume,
                }
            }
            PlanStep::BootstrapTakeOver {
                founder: id,
                change: ref change @ SiteChange::TakeOver { ref generation, .. },
                former_era,
            } => {
                // A generation lists the take-overs, in which survivors found a new Raft cluster.
                let (take_overs, take_over_id) = generation.rank();
                let (known_take_overs, _) = world.generation(id).rank();
                if take_overs <= known_take_overs {
                    return false;
                }
                world.announce_losses(take_over_id, losses);
                world.server_mut(id).transition = Some((
                    generation.clone(),
                    TakeOverRole::Founding { change: change.clone(), former_era },
                ));
            }
            PlanStep::FetchArchivedWal(id, end) => world.catch_up(id, end),
            PlanStep::RemoveNode(id) => {
                // The node makes these checks itself.
                let rest = world.nodes_of(self.on).filter(|it| it.has_vote && it.id != id);
                let has_majority =
                    2 * rest.clone().filter(|it| it.is_reached).count() > rest.count();
                let counts_for_commits =
                    world.cluster().is_some_and(|it| it.rule.voters.contains(&id));
                if !has_majority || counts_for_commits || world.nodes.leaving.is_some() {
                    return false;
                }
                world.nodes.leaving = Some((id, world.now_ms + world.draw(0..=500)));
            }
            PlanStep::BootstrapTakeOver { .. } | PlanStep::UpgradeMachine | PlanStep::Await(_) => {
                unreachable!("{step:?}")
            }
        }
        true
    }

    /// Applies a command to the failover state machine, and tells the checks which losses the
    /// operator has accepted. Returns false if the machine refuses it.
    fn send(&self, world: &mut World, command: machine::Command, losses: Vec<Loss>) -> bool {
        let Some(before) = world.machine.cluster.clone() else { return false };
        let Ok(after) = machine::decide(Some((*before).clone()), command.clone()) else {
            return false;
        };
        match &command {
            machine::Command::Era(_, machine::EraChange::Finish) => {
                world.check_finish(&before.eras.kept, self.plan.loses(Loss::UnarchivedWal));
            }
            machine::Command::Era(..) | machine::Command::Discard(_) => {
                world.announce_losses(after.eras.last_operation.0, losses.clone())
            }
            _ => {}
        }
        world.accepted_restores.retain(|era| !after.eras.is_obsolete(*era));
        if matches!(self.request, Request::Era(EraRequest::Accept { .. })) {
            world.accepted_restores.insert(after.eras.last_operation);
        }
        log::apply(world, command.clone());
        if let machine::Command::Force(_) = command {
            // `force` has no number of an operation, so the time serves as its id.
            world.announce_losses(world.now_ms, losses);
            world.discard_as_announced(world.now_ms);
        }
        true
    }

    /// Whether the world is as an operator expects after this success.
    fn goal_holds(&self, world: &World, output: &str) -> bool {
        let Some(cluster) = world.cluster() else { return true };
        let eras = &cluster.eras;
        let primary = world.server(cluster.primary);
        let serves =
            primary.status.open && matches!(primary.gate, pgraft_supervisor::Gate::Lead { .. });
        match (&self.request, &self.plan.goal) {
            (Request::Remove(name), _) => {
                world.nodes.votes.keys().all(|id| super::facts::name(*id) != *name)
            }
            (Request::Force { name, .. }, _) => serves && primary.status.name == *name,
            (Request::TakeOver { .. }, _) => serves,
            (Request::Move(site), _) => {
                // A move may stay incomplete if its output says so.
                let are_there = cluster.rule.voters.iter().all(|id| world.server(*id).site == site);
                primary.site == site
                    && ((serves && are_there) || output.contains("the other site still has"))
            }
            (Request::Era(EraRequest::Finish { .. }), _) => {
                // Each reachable server has deleted its obsolete databases, unless it is in the
                // middle of a take-over (`transition`).
                let reached = cluster.members.keys().filter(|id| world.reaches(self.on, **id));
                let mut servers =
                    reached.map(|id| world.server(*id)).filter(|it| it.transition.is_none());
                servers.all(|it| {
                    it.era_folders
                        .iter()
                        .all(|(era, folder)| folder.database.is_none() || !eras.is_obsolete(*era))
                })
            }
            (_, Goal::Era { era, .. }) => {
                serves && eras.current.number == *era && primary.persistent.era == *era
            }
            _ => true,
        }
    }
}

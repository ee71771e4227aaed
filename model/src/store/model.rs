//! The model of the store: its transitions.

use std::sync::Arc;

use pgraft_sim_disk::{Call, Image, LossOutcome, Moment, SimDisk};
use stateright::{Model, Property};

use super::actions::{Action, CrashCause, PowerCut};
use super::node::{self, PlantedBug};
use super::run::{FailingCall, Process, RunResult, Step};
use super::spec::{Op, Spec};
use super::state::{CrashImage, Down, Faults, Origin, State, StoreModel, Up, digest};
use super::{power_loss, properties};

impl StoreModel {
    /// Returns `None` if the model tries no power loss in the state `up`. Otherwise returns whether
    /// it tries only prefixes of the un-synced writes.
    fn power_loss_mode(&self, up: &Up) -> Option<bool> {
        match self.faults {
            Faults::Power { prefixes_only } => (up.losses == 0).then_some(prefixes_only),
            Faults::Starts => (up.losses == 0).then_some(true),
            Faults::Errors { .. } => None,
            Faults::All => Some(true),
        }
    }

    fn initial(&self, steps: &[Op]) -> State {
        let sim = SimDisk::new(1);
        node::create(&sim);
        let base = Arc::new(sim.image().settled());
        let mut spec = Spec::new();
        let allowed: Arc<[Spec]> = [spec.clone()].into();
        for op in steps {
            spec = spec.after(*op);
        }
        let steps = steps.iter().map(|op| Step { op: *op, full_at: None }).collect();
        let (digest, origin, successful_steps) = (digest(&*base), Origin::Created, 0);
        State::Up(Up { base, digest, allowed, steps, spec, origin, successful_steps, losses: 0 })
    }

    fn next_ops(&self, up: &Up) -> Vec<Op> {
        let is_next = |op: &Op| match self.path {
            [] => up.spec.allows(*op, self.entries_max, self.term_max),
            path => !up.had_failure() && path.get(up.steps.len()) == Some(op),
        };
        Op::ALL.into_iter().filter(is_next).collect()
    }

    fn actions_up(&self, up: &Up, actions: &mut Vec<Action>) {
        let process = up.process(self.bug);
        let errors_only = matches!(self.faults, Faults::Errors { .. });
        if errors_only && up.had_failure() {
            // A power loss now shows whether the data found or written after the failure is
            // durable.
            if up.losses == 0 {
                let ended = process.step(Step { op: Op::Restart, full_at: None });
                for_each_power_cut(&ended.before, true, |cut| {
                    actions.push(power_loss_between(cut))
                });
            }
            return;
        }
        let mut idle = None;
        for op in self.next_ops(up) {
            let step = Step { op, full_at: None };
            let ended = Arc::new(process.step(step));
            let may_succeed = match self.faults {
                Faults::Errors { successful_steps } => up.successful_steps < successful_steps,
                _ => true,
            };
            if may_succeed || ended.outcome.is_err() {
                actions.push(Action::Do { step, ended: Some(Arc::clone(&ended)) });
            }
            if ended.outcome.is_err() {
                continue;
            }
            if let Some(prefixes_only) = self.power_loss_mode(up) {
                for_each_power_cut_before_sync(&ended.moments, prefixes_only, |before, cut| {
                    actions.push(Action::PowerLoss { during: Some(op), before, cut });
                });
            }
            if errors_only || self.faults == Faults::All {
                errors(op, &ended, actions);
            }
            if errors_only && !self.path.is_empty() {
                actions.extend(other_errors(op, &ended));
            }
            idle = Some(ended);
        }
        // `Op::Restart` is always possible, so there is always a run that began with the current
        // disk.
        if let (Some(ended), Some(prefixes_only)) = (idle, self.power_loss_mode(up)) {
            for_each_power_cut(&ended.before, prefixes_only, |cut| {
                actions.push(power_loss_between(cut))
            });
        }
    }

    fn actions_down(&self, down: &Down, actions: &mut Vec<Action>) {
        let base = down.disk.image();
        let process = Process { base: &base, allowed: &down.allowed, steps: &[], bug: self.bug };
        let ended = Arc::new(process.start());
        actions.push(Action::Start { ended: Arc::clone(&ended) });
        let prefixes_only = match self.faults {
            Faults::Starts if down.losses < 2 => true,
            Faults::All => true,
            Faults::Power { .. } | Faults::Starts | Faults::Errors { .. } => return,
        };
        if ended.outcome.is_ok() {
            for_each_power_cut_before_sync(&ended.moments, prefixes_only, |before, cut| {
                actions.push(Action::PowerLossInStart { before, cut });
            });
            for_each_power_cut(&ended.image, prefixes_only, |cut| {
                actions.push(Action::PowerLossInStart { before: None, cut });
            });
        }
    }

    fn next_up(&self, up: &Up, action: Action) -> Option<State> {
        // An interrupted operation had no effect or took effect completely.
        let both = |during: Op| -> Arc<[Spec]> {
            let after = up.spec.after(during);
            if self.bug == PlantedBug::EarlyAcknowledgement {
                return [after].into();
            }
            if during == Op::Restart {
                return [up.spec.clone()].into();
            }
            [up.spec.clone(), after].into()
        };
        match action {
            Action::Do { step, ended } => {
                let ended = ended.unwrap_or_else(|| Arc::new(up.process(self.bug).step(step)));
                Some(match &ended.outcome {
                    Ok(spec) => up.after(step, spec.clone()),
                    Err(text) => State::Wrong(text.clone()),
                })
            }
            Action::PowerLoss { during, cut, .. } => {
                let allowed = during.map_or_else(|| [up.spec.clone()].into(), both);
                Some(without_power(cut, allowed, false, up.losses + 1))
            }
            Action::Kill { during, image, .. } => {
                Some(crashed_state(image, both(during), CrashCause::Killed, up.losses))
            }
            Action::Failure { during, failing, evicted } => {
                Some(match up.process(self.bug).fail(during, failing)? {
                    Ok(dead) => {
                        let sync = matches!(failing, FailingCall::Sync(_));
                        let image = if evicted { dead.evicted } else { dead.image };
                        crashed_state(
                            image,
                            both(during),
                            CrashCause::Failed { sync, evicted },
                            up.losses,
                        )
                    }
                    Err(text) => State::Wrong(text),
                })
            }
            Action::Start { .. } | Action::PowerLossInStart { .. } => None,
        }
    }

    fn next_down(&self, down: &Down, action: Action) -> Option<State> {
        match action {
            Action::Start { ended } => Some(match &ended.outcome {
                Ok(spec) => started(down, &ended, spec),
                Err(text) => State::Wrong(text.clone()),
            }),
            Action::PowerLossInStart { cut, .. } => {
                let allowed = Arc::clone(&down.allowed);
                Some(without_power(cut, allowed, true, down.losses + 1))
            }
            _ => None,
        }
    }
}

/// All failures of `op` except power losses.
fn errors(op: Op, ended: &RunResult, actions: &mut Vec<Action>) {
    let count = |call| ended.moments.iter().filter(|moment| moment.call == call).count() as u64;
    let (writes, syncs) = (count(Call::Write), count(Call::Sync));
    for at in 0..writes {
        actions.push(Action::Failure {
            during: op,
            failing: FailingCall::Write(at),
            evicted: false,
        });
    }
    for (at, evicted) in (0..syncs).flat_map(|at| [(at, false), (at, true)]) {
        actions.push(Action::Failure { during: op, failing: FailingCall::Sync(at), evicted });
    }
    for (at, moment) in ended.moments.iter().enumerate() {
        let image = Arc::new(moment.image.clone());
        actions.push(Action::Kill { during: op, before: (at, moment.call), image });
    }
    // A node that finds the disk full during its start does not keep running.
    if op != Op::Restart {
        let full = (0..writes).map(|at| Step { op, full_at: Some(at) });
        actions.extend(full.map(|step| Action::Do { step, ended: None }));
    }
}

/// The failures of the calls that create, truncate or delete a file.
fn other_errors(during: Op, ended: &RunResult) -> impl Iterator<Item = Action> {
    let calls = (0..).zip(&ended.moments);
    calls.filter(|(_, moment)| !matches!(moment.call, Call::Write | Call::Sync)).map(
        move |(at, _)| Action::Failure { during, failing: FailingCall::Other(at), evicted: false },
    )
}

fn power_loss_between(cut: Arc<PowerCut>) -> Action {
    Action::PowerLoss { during: None, before: None, cut }
}

/// All effects of a power loss before each sync.
fn for_each_power_cut_before_sync(
    moments: &[Moment],
    prefixes_only: bool,
    mut cut: impl FnMut(Option<(usize, Call)>, Arc<PowerCut>),
) {
    for (at, moment) in moments.iter().enumerate() {
        // Deleting a file may sync its directory.
        if matches!(moment.call, Call::Sync | Call::Delete) {
            for_each_power_cut(&moment.image, prefixes_only, |found| {
                cut(Some((at, moment.call)), found)
            });
        }
    }
}

fn for_each_power_cut(image: &Image, prefixes_only: bool, mut cut: impl FnMut(Arc<PowerCut>)) {
    for outcomes in power_loss::outcomes(image, prefixes_only) {
        cut(Arc::new(PowerCut { image: image.clone(), outcomes }));
    }
}

fn without_power(cut: Arc<PowerCut>, allowed: Arc<[Spec]>, starting: bool, losses: u8) -> State {
    let disk = CrashImage::PowerCut(cut);
    let CrashImage::PowerCut(cut) = &disk else { unreachable!("made above") };
    let digest = digest(&*disk.image());
    let torn = cut.outcomes.iter().any(|fate| matches!(fate, LossOutcome::Torn(_)));
    let reordered = cut
        .outcomes
        .windows(2)
        .any(|pair| pair[0] == LossOutcome::Lost && pair[1] != LossOutcome::Lost);
    let cause = CrashCause::Power { torn, reordered };
    State::Down(Down { disk, digest, allowed, cause, starting, losses })
}

fn crashed_state(image: Arc<Image>, allowed: Arc<[Spec]>, cause: CrashCause, losses: u8) -> State {
    let digest = digest(&*image);
    let disk = CrashImage::Image(image);
    State::Down(Down { disk, digest, allowed, cause, starting: false, losses })
}

fn started(down: &Down, ended: &RunResult, spec: &Spec) -> State {
    let first = down.allowed.first().expect("at least one specification is allowed");
    let (same, least) = (spec.history == first.history, spec.applied < first.applied);
    let kept =
        down.allowed.len() > 1 && !(same && (spec.term, spec.commit) == (first.term, first.commit));
    let (base, allowed, origin): (_, Arc<[Spec]>, _) = match down.cause {
        // The computer keeps running for a while and syncs everything. The next steps begin on that
        // disk.
        CrashCause::Power { .. } => {
            let origin = Origin::Power { kept, applied_lost: least };
            (Arc::new(ended.image.settled()), [spec.clone()].into(), origin)
        }
        // The data may still be only in the page cache, and a power loss may follow.
        CrashCause::Killed | CrashCause::Failed { .. } => {
            let failed_sync = matches!(down.cause, CrashCause::Failed { sync: true, .. });
            let origin = Origin::Cache { kept, failed_sync };
            (down.disk.image(), Arc::clone(&down.allowed), origin)
        }
    };
    let digest = digest(&*base);
    let (spec, losses, steps, successful_steps) = (spec.clone(), down.losses, Vec::new(), 0);
    State::Up(Up { base, digest, allowed, steps, spec, origin, successful_steps, losses })
}

impl Model for StoreModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        use Op::*;
        if !self.path.is_empty() {
            return vec![self.initial(&[])];
        }
        vec![
            self.initial(&[]),
            // The WALs contain frames, and the applied entries are not synced.
            self.initial(&[Extend, Append, Apply]),
            // The log begins after its second entry.
            self.initial(&[Extend, Append, Apply, Checkpoint, Append]),
        ]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        match state {
            State::Up(up) => self.actions_up(up, actions),
            State::Down(down) => self.actions_down(down, actions),
            State::Wrong(_) => {}
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        match last {
            State::Up(up) => self.next_up(up, action),
            State::Down(down) => self.next_down(down, action),
            State::Wrong(_) => None,
        }
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::for_model(self)
    }
}

//! Runs a process on a disk image: repeats its earlier steps, then takes one more step, which may
//! fail.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use pgraft_sim_disk::{Failure, Image, Moment, SimDisk, seed_sqlite_randomness};

use super::node::{Node, OpError, PlantedBug};
use super::spec::{Op, Spec};

/// A step after which the process continues.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Step {
    pub(super) op: Op,
    /// The number of the write that finds the disk full. Afterwards there is space again, and the
    /// operation is repeated.
    pub(super) full_at: Option<u64>,
}

/// A process: the disk image on which it started, the specifications that allow this image, and the
/// steps since the start.
#[derive(Clone, Copy)]
pub(super) struct Process<'a> {
    pub(super) base: &'a Image,
    /// The start must find a state that one of these specifications allows.
    pub(super) allowed: &'a [Spec],
    pub(super) steps: &'a [Step],
    pub(super) bug: PlantedBug,
}

/// The result of a run that did not crash.
pub(super) struct RunResult {
    /// The specification after the run, or a description of the difference.
    pub(super) outcome: Result<Spec, String>,
    /// The disk after the run.
    pub(super) image: Image,
    /// The disk before each recorded call that changes it.
    pub(super) moments: Vec<Moment>,
    /// The disk when the recording began.
    pub(super) before: Image,
}

/// The disk after a process that ended because of a disk error.
pub(super) struct FailedDisk {
    pub(super) image: Arc<Image>,
    /// The same disk after the kernel has dropped its clean pages.
    pub(super) evicted: Arc<Image>,
}

/// The call that fails, by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailingCall {
    Write(u64),
    Sync(u64),
    /// The number counts all kinds of calls. The store may ignore this failure.
    Other(u64),
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.full_at {
            None => write!(f, "{:?}", self.op),
            Some(at) => write!(f, "{:?}, its write {at} finds the disk full, and again", self.op),
        }
    }
}

impl Process<'_> {
    fn disk(&self) -> SimDisk {
        // SQLite writes random salts into each WAL. With this seed and a single thread they are the
        // same in every run.
        seed_sqlite_randomness(1);
        let sim = SimDisk::new(1);
        sim.restore(self.base);
        if self.bug == PlantedBug::SynchronousNormal {
            sim.defer_syncs("/node/raft.db-wal", "/node/raft.db");
        }
        sim
    }

    /// Runs the start and records it.
    pub(super) fn start(&self) -> RunResult {
        let sim = self.disk();
        let before = sim.image();
        sim.record_moments();
        let outcome = catch_panic(|| {
            let (node, spec) = self.begin(&sim)?;
            node.check_files(&sim, spec.generation).map(|()| spec)
        });
        run_result(&sim, outcome, before)
    }

    /// Runs one more step and records it.
    pub(super) fn step(&self, step: Step) -> RunResult {
        let sim = self.disk();
        let mut before = Image::default();
        let outcome = catch_panic(|| {
            let (mut node, spec) = self.replay(&sim)?;
            before = sim.image();
            sim.record_moments();
            self.advance(&sim, &mut node, &spec, step)
        });
        run_result(&sim, outcome, before)
    }

    /// Runs one more step in which a write or a sync fails. `None` if the step has fewer such
    /// calls.
    pub(super) fn fail(&self, op: Op, failing: FailingCall) -> Option<Result<FailedDisk, String>> {
        let sim = self.disk();
        let outcome = catch_panic(|| {
            let (mut node, spec) = self.replay(&sim)?;
            match failing {
                FailingCall::Write(at) => sim.fail_write_in(at, Failure::Io),
                FailingCall::Sync(at) => sim.fail_sync_in(at),
                FailingCall::Other(at) => sim.fail_in(at, Failure::Io),
            }
            match self.carry_out(&sim, &mut node, &spec, op) {
                Err(OpError::Fault(_)) if !sim.has_planned_failure() => {}
                Ok(_) if sim.has_planned_failure() || matches!(failing, FailingCall::Other(_)) => {}
                Ok(_) => {
                    return Err(OpError::Wrong(format!("{failing:?} of {op:?} failed, unnoticed")));
                }
                Err(other) => return Err(other),
            }
            sim.freeze();
            Ok(spec)
        });
        match outcome {
            Err(text) => Some(Err(text)),
            Ok(_) if sim.has_planned_failure() => None,
            Ok(_) => {
                sim.process_crash();
                let image = Arc::new(sim.image());
                sim.drop_caches();
                Some(Ok(FailedDisk { image, evicted: Arc::new(sim.image()) }))
            }
        }
    }

    /// Starts the node and compares its data with the allowed specifications.
    fn begin(&self, sim: &SimDisk) -> Result<(Node, Spec), OpError> {
        let histories: Vec<Vec<u64>> =
            self.allowed.iter().map(|spec| spec.history.clone()).collect();
        let (node, found) = Node::start(sim, &histories, self.bug)?;
        let mut why = String::new();
        for spec in self.allowed {
            match self.expected(spec).check(&found) {
                Ok(spec) => return Ok((node, spec)),
                Err(text) => {
                    let or = if why.is_empty() { "" } else { "; or: " };
                    why = why + or + &text;
                }
            }
        }
        Err(OpError::Wrong(why))
    }

    /// Starts the node and repeats the steps since its start.
    fn replay(&self, sim: &SimDisk) -> Result<(Node, Spec), OpError> {
        let (mut node, mut spec) = self.begin(sim)?;
        for step in self.steps {
            spec = self.advance(sim, &mut node, &spec, *step)?;
        }
        Ok((node, spec))
    }

    fn advance(
        &self,
        sim: &SimDisk,
        node: &mut Node,
        spec: &Spec,
        step: Step,
    ) -> Result<Spec, OpError> {
        if let Some(at) = step.full_at {
            sim.fail_write_in(at, Failure::Full);
            match self.carry_out(sim, node, spec, step.op) {
                // The operation succeeded. The full disk affected only work that can be repeated
                // later.
                Ok(after) => return self.compare(node, &after),
                Err(OpError::Full(_)) if node.running() => {
                    self.compare(node, spec)?;
                }
                // The snapshot may or may not be installed. The process must restart to find out.
                Err(OpError::Full(_)) => {
                    let allowed = [spec.clone(), spec.after(step.op)];
                    return self.restart(sim, node, &allowed);
                }
                Err(other) => return Err(other),
            }
        }
        let after = self.carry_out(sim, node, spec, step.op)?;
        self.compare(node, &after)
    }

    fn carry_out(
        &self,
        sim: &SimDisk,
        node: &mut Node,
        spec: &Spec,
        op: Op,
    ) -> Result<Spec, OpError> {
        let after = spec.after(op);
        if op == Op::Restart {
            return self.restart(sim, node, std::slice::from_ref(spec));
        }
        node.carry_out(op, spec, &after)?;
        Ok(after)
    }

    fn restart(&self, sim: &SimDisk, node: &mut Node, allowed: &[Spec]) -> Result<Spec, OpError> {
        sim.process_crash();
        let (started, found) = Process { allowed, ..*self }.begin(sim)?;
        *node = started;
        Ok(found)
    }

    fn compare(&self, node: &mut Node, spec: &Spec) -> Result<Spec, OpError> {
        let found = node.observe(std::slice::from_ref(&spec.history), None)?;
        self.expected(spec).check(&found).map_err(OpError::Wrong)?;
        Ok(spec.clone())
    }

    /// The specification to compare with. One canary makes it wrong.
    fn expected(&self, spec: &Spec) -> Spec {
        let mut spec = spec.clone();
        if self.bug == PlantedBug::SpecOffByOne && spec.last() > 1 {
            spec.history.pop();
        }
        spec
    }
}

fn run_result(sim: &SimDisk, outcome: Result<Spec, String>, before: Image) -> RunResult {
    RunResult { outcome, image: sim.image(), moments: sim.take_moments(), before }
}

/// Reports a panic of the store as a difference from the specification.
fn catch_panic(run: impl FnOnce() -> Result<Spec, OpError>) -> Result<Spec, String> {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(spec)) => Ok(spec),
        Ok(Err(OpError::Wrong(text))) => Err(text),
        Ok(Err(OpError::Full(text))) => Err(format!("no space where there is some: {text}")),
        Ok(Err(OpError::Fault(text))) => Err(format!("a fault of a sound disk: {text}")),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no text");
            Err(format!("the store panicked: {text}"))
        }
    }
}

//! The simulated process of a node: whether it runs, is paused or is dead, the time that its clocks
//! show, and the points at which it can be killed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pgraft_core::Ended;
use pgraft_judge::inputs::START_MS;
use pgraft_sim_disk::{Image, SimDisk};
use pgraft_watch as watch;

use crate::plan::Point;
use crate::seed::{Rng, Seed};

/// A node that has run for this time with correct clocks knows its leader.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Simulated time since the start of the run. It must be called on a host of turmoil.
pub(super) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// The state of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProcessState {
    /// Not started, or waiting for its restart.
    Down,
    /// Running or paused.
    Up,
    /// Killed. Nothing that it still does has an effect.
    Dead,
    /// Ended by itself. `None` means that it was asked to stop.
    Ended(Option<Ended>),
}

/// The process of a node. All simulated resources ask it whether the node may still act.
pub(super) struct Process {
    /// The place of the node.
    pub(super) node: u64,
    /// The disk of the computer.
    pub(super) disk: SimDisk,
    dead: AtomicBool,
    /// Whether the checker of Raft sees the steps of the node.
    observed: AtomicBool,
    /// The node has joined anew since [`Process::take_rejoined`] was last called.
    rejoined: AtomicBool,
    /// The process is dead when its disk has counted this many misdirected writes. 0 = never.
    fatal_misdirection: AtomicU64,
    inner: Mutex<Inner>,
    /// Number of connection ends created so far. The next end gets this number.
    ends: AtomicU64,
    /// Connection ends that the process still held when it was killed.
    left_open: Mutex<BTreeMap<u64, Box<dyn Send>>>,
}

/// One end of a connection. When a process is killed, tokio drops its tasks in an order that the
/// seed does not determine, and each closed end sends a message. So the ends of a killed process
/// are not closed at once. [`CloseConnections`] closes them later, in the order of their creation.
pub(super) struct ConnectionEnd<T: Send + 'static> {
    end: Option<T>,
    number: u64,
    pub(super) process: Arc<Process>,
}

impl<T: Send + 'static> ConnectionEnd<T> {
    /// A new end that belongs to `process`.
    pub(super) fn new(end: T, process: &Arc<Process>) -> ConnectionEnd<T> {
        let number = process.ends.fetch_add(1, Ordering::Relaxed);
        ConnectionEnd { end: Some(end), number, process: Arc::clone(process) }
    }

    /// The inner connection.
    pub(super) fn get(&mut self) -> &mut T {
        self.end.as_mut().expect("only `drop` takes the value")
    }
}

impl<T: Send + 'static> Drop for ConnectionEnd<T> {
    fn drop(&mut self) {
        if let (Some(end), true) = (self.end.take(), self.process.is_dead()) {
            self.process.left_open().insert(self.number, Box::new(end));
        }
    }
}

/// Closes the remaining connections of a killed process. The first future of a host holds it,
/// because that future is dropped last.
pub(super) struct CloseConnections(pub(super) Arc<Process>);

impl Drop for CloseConnections {
    fn drop(&mut self) {
        let ends = std::mem::take(&mut *self.0.left_open());
        drop(ends);
    }
}

struct Inner {
    state: ProcessState,
    paused: bool,
    wakers: Vec<Waker>,
    planned_crash: Option<(Point, u64)>,
    clock: Clock,
    job_ms_max: u64,
    rng: Rng,
    stop: Option<watch::Sender<bool>>,
    /// Simulated time of the last start, or of the last correction of its clocks if that was later.
    correct_since: Duration,
    /// Whether the node has opened its files, so that its driver runs.
    has_driver: bool,
}

/// The clock of a node, calculated from the simulated time. Faults change its speed.
#[derive(Clone, Copy, Debug)]
struct Clock {
    /// Simulated time of the last change.
    base_at: Duration,
    /// Time that the clock showed at the last change.
    base_ns: u64,
    /// Speed, per mille of the real speed.
    speed: u64,
    /// Offset of the wall clock, in milliseconds.
    wall_offset_ms: i64,
    /// When the clock stopped, if it is stopped.
    frozen_since: Option<Duration>,
}

impl Clock {
    fn read_ns(&self, now: Duration) -> u64 {
        let until = self.frozen_since.unwrap_or(now);
        let passed = until.saturating_sub(self.base_at).as_nanos() as u64;
        self.base_ns + passed / 1000 * self.speed
    }

    fn rebase(&mut self, now: Duration) {
        self.base_ns = self.read_ns(now);
        self.base_at = now;
    }
}

impl Process {
    /// A process that has not been started, with an empty disk.
    pub(super) fn new(node: u64, seed: Seed) -> Process {
        let seed = seed.derive(&format!("process {node}"));
        let clock = Clock {
            base_at: Duration::ZERO,
            base_ns: 1_000_000_000 * node,
            speed: 1000,
            wall_offset_ms: 0,
            frozen_since: None,
        };
        Process {
            node,
            disk: SimDisk::new(seed.derive("disk").number()),
            dead: AtomicBool::new(false),
            observed: AtomicBool::new(true),
            rejoined: AtomicBool::new(false),
            fatal_misdirection: AtomicU64::new(0),
            inner: Mutex::new(Inner {
                state: ProcessState::Down,
                paused: false,
                wakers: Vec::new(),
                planned_crash: None,
                clock,
                job_ms_max: 0,
                rng: seed.stream("chance"),
                stop: None,
                correct_since: Duration::ZERO,
                has_driver: false,
            }),
            ends: AtomicU64::new(0),
            left_open: Mutex::default(),
        }
    }

    fn left_open(&self) -> MutexGuard<'_, BTreeMap<u64, Box<dyn Send>>> {
        self.left_open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From now on, nothing that the process does has an effect.
    pub(super) fn mark_dead(&self) {
        self.dead.store(true, Ordering::Relaxed);
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the process. The returned channel tells it when it must stop.
    pub(super) fn boot(&self) -> watch::Receiver<bool> {
        let (stop, stopping) = watch::channel(false);
        let mut inner = self.inner();
        inner.state = ProcessState::Up;
        inner.stop = Some(stop);
        inner.correct_since = now();
        inner.has_driver = false;
        // The administrator corrects the wall clock while the computer is down.
        inner.clock.wall_offset_ms = 0;
        self.dead.store(false, Ordering::Relaxed);
        stopping
    }

    /// Notes that the node has opened its files and starts its driver.
    pub(super) fn driver_starts(&self) {
        self.inner().has_driver = true;
    }

    /// Whether the driver of the node runs.
    pub(super) fn has_driver(&self) -> bool {
        self.inner().has_driver
    }

    /// Asks the process to stop, as a signal does.
    pub(super) fn ask_to_stop(&self) {
        if let Some(stop) = &self.inner().stop {
            stop.send_replace(true);
        }
    }

    pub(super) fn state(&self) -> ProcessState {
        self.inner().state.clone()
    }

    /// Notes that the process ended by itself.
    pub(super) fn ended(&self, how: Option<Ended>) {
        let mut inner = self.inner();
        if inner.state == ProcessState::Up {
            inner.state = ProcessState::Ended(how);
        }
    }

    /// Notes that its host has stopped. After that it can be started again.
    pub(super) fn host_stopped(&self) {
        let mut inner = self.inner();
        inner.state = ProcessState::Down;
        inner.planned_crash = None;
        inner.wakers.clear();
        inner.stop = None;
    }

    /// Kills the process now. The disk is frozen first, so that nothing more is written.
    pub(super) fn die(&self) {
        self.disk.freeze();
        self.dead.store(true, Ordering::Relaxed);
        self.inner().state = ProcessState::Dead;
    }

    pub(super) fn is_dead(&self) -> bool {
        let fatal = self.fatal_misdirection.load(Ordering::Relaxed);
        self.dead.load(Ordering::Relaxed) || fatal > 0 && self.disk.counters().misdirected >= fatal
    }

    /// Sends the `after`-th write to a wrong place. Nothing leaves the process after this write:
    /// SQLite would read the old page back, and only the check at the next start finds that.
    pub(super) fn misdirect_in(&self, after: u64) {
        self.disk.misdirect_in(after);
        self.fatal_misdirection.store(self.disk.counters().misdirected + 1, Ordering::Relaxed);
    }

    /// Cancels [`Process::misdirect_in`].
    pub(super) fn cancel_misdirection(&self) {
        self.fatal_misdirection.store(0, Ordering::Relaxed);
        self.disk.cancel_planned_faults();
    }

    /// Whether the process is alive, and the checker of Raft may see its steps.
    pub(super) fn is_observed(&self) -> bool {
        !self.is_dead() && self.observed.load(Ordering::Relaxed)
    }

    pub(super) fn set_observed(&self, observed: bool) {
        self.observed.store(observed, Ordering::Relaxed);
    }

    /// The node joins anew, and so begins with an empty disk.
    pub(super) fn rejoins(&self) {
        if !self.is_dead() {
            self.disk.restore(&Image::default());
            self.set_observed(true);
            self.rejoined.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the node has joined anew since the last call.
    pub(super) fn take_rejoined(&self) -> bool {
        self.rejoined.swap(false, Ordering::Relaxed)
    }

    /// Kills the process at the `after`-th point of this kind.
    pub(super) fn die_at(&self, point: Point, after: u64) {
        if point == Point::Disk {
            self.disk.freeze_in(after);
        } else {
            self.inner().planned_crash = Some((point, after));
        }
    }

    /// Called at each point where the process can be killed. Returns true if it is dead.
    pub(super) fn on_crash_point(&self, point: Point) -> bool {
        if self.is_dead() {
            return true;
        }
        let mut inner = self.inner();
        match &mut inner.planned_crash {
            Some((planned_crash, left)) if *planned_crash == point && *left == 0 => {}
            Some((planned_crash, left)) if *planned_crash == point => {
                *left -= 1;
                return false;
            }
            _ => return false,
        }
        drop(inner);
        self.die();
        true
    }

    /// Cancels [`Process::die_at`].
    pub(super) fn cancel_planned_faults(&self) {
        self.inner().planned_crash = None;
    }

    /// Kills the process if its disk has frozen at the requested call. Returns true if it did.
    pub(super) fn follow_disk(&self) -> bool {
        let dies = !self.is_dead() && self.state() == ProcessState::Up && self.disk.frozen();
        if dies {
            self.die();
        }
        dies
    }

    /// Pauses the process. With `clocks`, its clocks stop too.
    pub(super) fn pause(&self, now: Duration, clocks: bool) {
        let mut inner = self.inner();
        inner.paused = true;
        if clocks && inner.clock.frozen_since.is_none() {
            inner.clock.frozen_since = Some(now);
        }
    }

    /// Continues the process.
    pub(super) fn resume(&self, now: Duration) {
        let mut inner = self.inner();
        inner.paused = false;
        if inner.clock.frozen_since.is_some() {
            inner.clock.rebase(now);
            inner.clock.frozen_since = None;
            inner.correct_since = now;
        }
        inner.wakers.drain(..).for_each(Waker::wake);
    }

    /// Ready if the process may run now. If it is paused, the task is woken when it continues.
    pub(super) fn poll_running(&self, context: &Context<'_>) -> Poll<()> {
        if self.is_dead() {
            return Poll::Pending;
        }
        let mut inner = self.inner();
        if inner.paused {
            inner.wakers.push(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Changes the wall clock by `ms`.
    pub(super) fn jump(&self, ms: i64) {
        self.inner().clock.wall_offset_ms += ms;
    }

    /// Sets the speed of all its clocks, per mille.
    pub(super) fn set_speed(&self, now: Duration, speed: u64) {
        let mut inner = self.inner();
        inner.clock.rebase(now);
        inner.clock.speed = speed;
        inner.correct_since = now;
    }

    /// Whether the leader leases of this node are reliable: it has run for several election
    /// timeouts since its clocks last stopped or had a wrong speed.
    pub(super) fn has_reliable_clocks(&self, now: Duration) -> bool {
        let inner = self.inner();
        let is_correct = inner.clock.frozen_since.is_none() && inner.clock.speed == 1000;
        is_correct && now >= inner.correct_since + SETTLE_TIME
    }

    /// Speed of its clocks, per mille.
    pub(super) fn speed(&self) -> u64 {
        self.inner().clock.speed
    }

    /// Time since the computer was started, according to its own clock, in nanoseconds.
    pub(super) fn boottime_ns(&self, now: Duration) -> u64 {
        self.inner().clock.read_ns(now)
    }

    /// Unix time according to its own clock, in milliseconds.
    pub(super) fn wall_ms(&self, now: Duration) -> u64 {
        let inner = self.inner();
        let ms = START_MS + inner.clock.read_ns(now) / 1_000_000;
        ms.saturating_add_signed(inner.clock.wall_offset_ms)
    }

    /// Sets the maximum time of a disk job.
    pub(super) fn set_job_ms_max(&self, ms: u64) {
        self.inner().job_ms_max = ms;
    }

    /// Draws the time of the next disk job. Without a set maximum, most jobs take no time.
    pub(super) fn draw_job_time(&self) -> Duration {
        let mut inner = self.inner();
        let slow = inner.job_ms_max;
        let ms = if slow > 0 {
            inner.rng.below(slow + 1)
        } else if inner.rng.permille(250) {
            inner.rng.below(6)
        } else {
            0
        };
        Duration::from_millis(ms)
    }

    /// The node's random numbers, which depend only on the seed.
    pub(super) fn random(&self) -> u64 {
        self.inner().rng.number()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrected_clocks_become_reliable_again() {
        let process = Process::new(1, Seed::new(1));
        let at = Duration::from_secs;
        assert!(process.has_reliable_clocks(at(3)));
        process.pause(at(3), false);
        process.resume(at(4));
        assert!(process.has_reliable_clocks(at(4)), "its clocks went on during the pause");
        process.pause(at(10), true);
        assert!(!process.has_reliable_clocks(at(20)));
        process.resume(at(20));
        assert!(!process.has_reliable_clocks(at(22)));
        assert!(process.has_reliable_clocks(at(23)));
        process.set_speed(at(30), 1100);
        assert!(!process.has_reliable_clocks(at(40)));
        process.set_speed(at(40), 1000);
        assert!(!process.has_reliable_clocks(at(42)));
        assert!(process.has_reliable_clocks(at(43)));
    }
}

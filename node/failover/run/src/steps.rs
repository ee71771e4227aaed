//! Keeps a list of the I/O that is in progress. Each access to a file, each run of a program and
//! each SQL statement of `pgraft run` is a *step*, and belongs to a named *work*, such as a job or
//! a periodic check. So the status can name a step that hangs, and the tests can make each one
//! fail. `scripts/tidy` checks that no code goes around this module.

#[cfg(debug_assertions)]
mod faults;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::Location;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::error::Result;
use crate::scope;

/// The status names a step that has lasted for this time.
const SLOW_AFTER: Duration = Duration::from_secs(3);
/// A step that should be quick counts as stuck after this time.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// The name of the work at the start of `pgraft run`. Its failure ends the program, so the tests
/// inject no fault into it.
pub(crate) const PREPARATION: &str = "the check of the settings";
/// The verb of a step that changes nothing.
pub(crate) const READ: &str = "read";

/// How soon a step should end.
pub(crate) enum Pace {
    Quick,
    MayBeSlow,
}

struct RunningStep {
    work: &'static str,
    description: String,
    /// Whether the step should end soon. Only such a step can count as stuck.
    is_quick: bool,
    since: Instant,
}

/// The steps in progress, numbered from the oldest to the newest.
fn running() -> MutexGuard<'static, BTreeMap<u64, RunningStep>> {
    static RUNNING: Mutex<BTreeMap<u64, RunningStep>> = Mutex::new(BTreeMap::new());
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A step lasts until this is dropped. The number is its key in [`running`].
pub(crate) struct IoStep(u64);

impl IoStep {
    fn new(description: &str, is_quick: bool) -> IoStep {
        let mut all = running();
        let work = scope::current().work;
        let number = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(
            number,
            RunningStep {
                work,
                description: description.to_owned(),
                is_quick,
                since: Instant::now(),
            },
        );
        IoStep(number)
    }

    /// Begins to run a program, or to send a statement.
    pub(crate) async fn begin(description: &str, pace: Pace) -> Result<IoStep> {
        let step = IoStep::new(description, matches!(pace, Pace::Quick));
        #[cfg(debug_assertions)]
        if let Some(hang) = faults::inject(&faults::without_numbers(description))? {
            while hang.lasts() {
                tokio::time::sleep(faults::POLL).await;
            }
        }
        Ok(step)
    }
}

impl Drop for IoStep {
    fn drop(&mut self) {
        running().remove(&self.0);
    }
}

/// Reads or changes a file or a folder. The accesses within `work` belong to the same step.
#[track_caller]
pub(crate) fn file<T>(verb: &str, path: &Path, work: impl FnOnce() -> Result<T>) -> Result<T> {
    thread_local!(static IS_INSIDE: Cell<bool> = const { Cell::new(false) });
    if IS_INSIDE.get() {
        return work();
    }
    let is_quick = true;
    let _step = IoStep::new(&format!("{verb} {}", path.display()), is_quick);
    // The caller's file and line name the step for a fault. Release builds do not use them.
    let _caller = Location::caller();
    #[cfg(debug_assertions)]
    faults::record_read(verb, path);
    #[cfg(debug_assertions)]
    if let Some(hang) = faults::inject(&faults::point_at(verb, _caller))? {
        while hang.lasts() {
            std::thread::sleep(faults::POLL);
        }
    }
    IS_INSIDE.set(true);
    let result = work();
    IS_INSIDE.set(false);
    result
}

impl RunningStep {
    fn text(&self) -> String {
        let RunningStep { work, description, since, .. } = self;
        format!("{work} has spent {} s on the step `{description}`", since.elapsed().as_secs())
    }
}

/// For the status: the slowest step of each work.
pub(crate) fn slow() -> impl Iterator<Item = String> {
    let all = running();
    // The oldest step comes last, so it replaces the others of its work in the map.
    let slow = all.values().rev().filter(|it| it.since.elapsed() > SLOW_AFTER);
    BTreeMap::from_iter(slow.map(|it| (it.work, it.text()))).into_values()
}

/// The oldest step that should have ended long ago.
pub(crate) fn stuck() -> Option<String> {
    running()
        .values()
        .find(|it| it.is_quick && it.since.elapsed() > STUCK_AFTER)
        .map(RunningStep::text)
}

//! The rule by which every tool says what of a machine never ran.
//!
//! Such a *gap* is named beside the verdict, but does not change it: a request may be meant to be
//! refused, and a timer may work off a long backlog. A timer is a failure only if its wake-up
//! fails, or does nothing and leaves it due.

use std::sync::{Arc, Mutex, MutexGuard};

use pgraft_host::{Fault, Specification, State};

use crate::inputs::{View, following, is_due, timer_ms};

/// The failure that [`never_rests`] finds.
pub const NEVER_RESTS: &str = "wake changes no row and leaves the timer due, so a cluster would \
    call it without end. Delete the deadline that has passed, or set a later time";
/// The pause between idle wake-ups doubles this often from 1 ms, which takes about an hour.
const IDLE_WAKES: u32 = 22;
/// A timer that is still due after so many wake-ups in a row is a gap.
const BACKLOG_MAX: u32 = 500;
/// Further backlogs are not worked off once this has taken so many wake-ups.
const BACKLOG_WAKES_MAX: u32 = 10 * BACKLOG_MAX;

/// How far the runs got with a kind of request, or with the timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reached {
    Nothing,
    Called,
    Succeeded,
}

#[derive(Debug)]
struct Kind {
    /// `None` if it need not run.
    name: Option<String>,
    reached: Reached,
}

#[derive(Debug, Default)]
struct Seen {
    kinds: Vec<Kind>,
    /// `None` if the timer was never set.
    timer: Option<Reached>,
    backlog_wakes: u32,
    has_endless_backlog: bool,
}

/// What has run so far. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Evidence(Arc<Mutex<Seen>>);

impl Evidence {
    /// Expects these kinds of requests, which are numbered from 0. One without a name need not run.
    pub fn new(names: impl IntoIterator<Item = Option<String>>) -> Evidence {
        let kinds = names.into_iter().map(|name| Kind { name, reached: Reached::Nothing });
        Evidence(Arc::new(Mutex::new(Seen { kinds: kinds.collect(), ..Seen::default() })))
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().expect("no holder of the lock panics")
    }

    /// Notes an answer to a request.
    pub fn note_answer(&self, kind: usize, is_accepted: bool) {
        let reached = &mut self.seen().kinds[kind].reached;
        *reached = (*reached).max(if is_accepted { Reached::Succeeded } else { Reached::Called });
    }

    /// Stops expecting a kind of request.
    pub fn excuse(&self, kind: usize) {
        self.seen().kinds[kind].name = None;
    }

    /// Notes the timer after an entry. If a wake-up has left it due, tries whether more end that.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn note_timer(
        &self,
        function: &Specification,
        after: &View,
        was_woken: bool,
    ) -> Result<(), Fault> {
        let mut seen = self.seen();
        let is_set = timer_ms(&after.state).map(|_| Reached::Nothing);
        seen.timer = seen.timer.max(if was_woken { Some(Reached::Called) } else { is_set });
        if !was_woken || seen.has_endless_backlog || seen.backlog_wakes >= BACKLOG_WAKES_MAX {
            return Ok(());
        }
        let View { mut state, mut entry } = after.clone();
        for _ in 0..BACKLOG_MAX {
            if !is_due(&state, entry.time_ms) {
                return Ok(());
            }
            entry = following(&entry, entry.time_ms + 1, after.entry.entropy);
            state = function.wake(&state, &entry)?.state;
            seen.backlog_wakes += 1;
        }
        seen.has_endless_backlog = true;
        Ok(())
    }

    /// Says what never ran. Empty if no request was answered: then there is no pass to qualify.
    pub fn gaps(&self) -> Vec<String> {
        let (seen, mut gaps) = (self.seen(), Vec::new());
        if seen.kinds.iter().all(|it| it.reached == Reached::Nothing) {
            return gaps;
        }
        for (reached, verb) in [(Reached::Called, "accepted"), (Reached::Nothing, "got")] {
            let kinds = seen.kinds.iter().filter(|it| it.reached == reached);
            let names = Vec::from_iter(kinds.filter_map(|it| it.name.as_deref()));
            if !names.is_empty() {
                gaps.push(format!("the machine never {verb} {}", names.join(", ")));
            }
        }
        if seen.timer == Some(Reached::Nothing) {
            gaps.push("the timer never fired".to_owned());
        }
        if seen.has_endless_backlog {
            gaps.push(format!("the timer was still due after {BACKLOG_MAX} wake-ups in a row"));
        }
        gaps
    }
}

/// The failure of a wake-up that has returned this message. No client would see it.
pub fn failed_wake(message: &str) -> String {
    format!("the wake-up failed: {message}. A cluster would turn the timer off")
}

/// Whether a wake-up has done nothing and left the timer due, and later ones would do the same.
///
/// # Errors
/// When the engine fails.
pub fn never_rests(function: &Specification, before: &State, after: &View) -> Result<bool, Fault> {
    let View { mut state, mut entry } = after.clone();
    for doublings in 0..=IDLE_WAKES {
        // The outcome of an effect may be what the machine waits for.
        let is_idle =
            state.rows_digest() == before.rows_digest() && function.effects(&state).is_empty();
        if !(is_idle && is_due(&state, entry.time_ms)) {
            return Ok(false);
        }
        entry = following(&entry, entry.time_ms + (1 << doublings), after.entry.entropy);
        state = function.wake(&state, &entry)?.state;
    }
    Ok(true)
}

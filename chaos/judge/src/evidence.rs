//! The rule by which every tool says what of a machine never ran.
//!
//! Such a *gap* is named beside the verdict, but does not change it: a request may be meant to be
//! refused, and a timer may work off a long backlog. Only a timer that does nothing and stays due
//! is a failure.

use std::sync::{Arc, Mutex, MutexGuard};

use pgraft_host::{Fault, Specification, State};

use crate::inputs::{View, following, is_due, timer_ms};

/// The failure that [`never_rests`] finds.
pub const NEVER_RESTS: &str = "wake changes no row and leaves the timer due, so a cluster would \
    call it without end. Delete the deadline that has passed, or set a later time";
/// The pause between idle wake-ups doubles this often from 1 ms, which takes about an hour.
const IDLE_WAKES: u32 = 22;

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
}

/// What has run so far. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Evidence(Arc<Mutex<Seen>>);

impl Evidence {
    /// Expects these kinds of requests, which are numbered from 0. One without a name need not run.
    pub fn new(names: impl IntoIterator<Item = Option<String>>) -> Evidence {
        let kinds = names.into_iter().map(|name| Kind { name, reached: Reached::Nothing });
        Evidence(Arc::new(Mutex::new(Seen { kinds: kinds.collect(), timer: None })))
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

    /// Notes the timer after an entry.
    pub fn note_timer(&self, after: &View, was_woken: bool) {
        let reached = match was_woken {
            true if is_due(&after.state, after.entry.time_ms) => Some(Reached::Called),
            true => Some(Reached::Succeeded),
            false => timer_ms(&after.state).map(|_| Reached::Nothing),
        };
        let timer = &mut self.seen().timer;
        *timer = reached.max(*timer);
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
        match seen.timer {
            Some(Reached::Nothing) => gaps.push("the timer never fired".to_owned()),
            Some(Reached::Called) => gaps.push("every wake-up left the timer due".to_owned()),
            Some(Reached::Succeeded) | None => {}
        }
        gaps
    }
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

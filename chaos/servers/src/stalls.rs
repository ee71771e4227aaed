//! Tells a hang from a busy computer.
//!
//! A thread measures how long this program and all processes below it wait for a processor or a
//! disk. A time limit was missed within a *stall* if these waits add up to half of the limit. A
//! process that sleeps, waits for a lock or is suspended does not stall.
//!
//! The code that notices a missed limit appends a [`note`] to its message. Whoever gets such a
//! message [recognizes](is_noted) it, and repeats the test. Nothing appends a note to a wrong
//! answer, so that always fails.

mod threads;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use threads::Threads;

/// How often a test runs before it counts as skipped.
pub const ATTEMPTS: usize = 2;
/// Each note begins with this. `scripts/test` looks for it, too.
const MARK: &str = "(in a stall:";
/// The pause between two samples grows with the number of threads, so that the measurement takes
/// a constant small share of a processor.
const PAUSE_PER_THREAD: Duration = Duration::from_millis(4);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const INTERVALS_MAX: usize = 10_000;
/// pgraft's own time limits, such as the primary's lease, are about this long. A request that fails
/// at once can show that one of them has just been missed.
const OWN_LIMITS: Duration = Duration::from_secs(2);

static METER: OnceLock<Mutex<Meter>> = OnceLock::new();
/// While a test blocks a disk on purpose, waiting for a disk is no stall.
pub(crate) static BLOCKED_DISKS: AtomicUsize = AtomicUsize::new(0);

/// The time between two samples.
struct Interval {
    began: Instant,
    ended: Instant,
    /// The longest wait of a single thread.
    waited: Duration,
}

struct Meter {
    threads: Threads,
    sampled: Instant,
    intervals: VecDeque<Interval>,
}

impl Meter {
    fn pause(&self) -> Duration {
        PAUSE_MIN.max(PAUSE_PER_THREAD * self.threads.count() as u32)
    }

    /// Ends the current interval.
    fn sample(&mut self) {
        let ended = Instant::now();
        let length = ended - self.sampled;
        // A late sample also shows that the whole virtual machine has stood still.
        let lateness = length.saturating_sub(self.pause());
        let threads = Threads::below(std::process::id());
        let counts_disks = BLOCKED_DISKS.load(Ordering::Relaxed) == 0;
        let measured = threads.longest_wait(&self.threads, length, counts_disks);
        let waited = measured.max(lateness).min(length);
        if self.intervals.len() == INTERVALS_MAX {
            self.intervals.pop_front();
        }
        self.intervals.push_back(Interval { began: self.sampled, ended, waited });
        self.threads = threads;
        self.sampled = ended;
    }

    /// The waits within `window` before `end`.
    fn waited(&self, end: Instant, window: Duration) -> Duration {
        let earlier = self.intervals.iter().rev().skip_while(|it| it.ended > end);
        let overlapping = earlier.take_while(|it| end - it.ended < window);
        overlapping.map(|it| it.waited.min(window - (end - it.ended))).sum()
    }
}

/// `None` before [`measure`].
fn meter() -> Option<MutexGuard<'static, Meter>> {
    Some(METER.get()?.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Begins the measurement, unless it has begun.
pub(crate) fn measure() {
    METER.get_or_init(|| {
        thread::spawn(|| {
            loop {
                let left = meter().map_or(PAUSE_MIN, |mut meter| {
                    if meter.sampled.elapsed() >= meter.pause() {
                        meter.sample();
                    }
                    meter.pause().saturating_sub(meter.sampled.elapsed())
                });
                // On a busy computer, a sample can take longer than the pause.
                thread::sleep(left.max(PAUSE_MIN / 10));
            }
        });
        let threads = Threads::below(std::process::id());
        Mutex::new(Meter { threads, sampled: Instant::now(), intervals: VecDeque::new() })
    });
}

/// Runs `work` on a thread that has clients, too. These wait meanwhile, as if for a processor.
pub fn blocking_clients<T>(work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = work();
    if began.elapsed() >= PAUSE_MIN
        && let Some(mut meter) = meter()
    {
        meter.sample();
        for it in meter.intervals.iter_mut().rev().take_while(|it| it.ended > began) {
            it.waited = it.waited.max(it.ended - it.began.max(began));
        }
    }
    result
}

fn describe(waited: Duration, window: Duration, limit: Duration) -> String {
    if waited < limit / 2 {
        return String::new();
    }
    format!(" {MARK} processes waited {waited:.1?} of {window:.1?} for a processor or a disk)")
}

/// The note for a limit that has just been missed. It is empty without a stall.
pub fn note(limit: Duration) -> String {
    note_within(limit, limit)
}

/// Like [`note`], for something that has taken `window`, of which `margin` was meant for delays.
pub fn note_within(window: Duration, margin: Duration) -> String {
    let Some(mut meter) = meter() else { return String::new() };
    meter.sample();
    describe(meter.waited(meter.sampled, window), window, margin)
}

/// The note for a request that has failed because its server was unavailable or too slow. Faults
/// cause many such failures, so a quick one takes no new sample.
pub fn note_for_request(began: Instant) -> String {
    let window = began.elapsed().max(OWN_LIMITS);
    let Some(mut meter) = meter() else { return String::new() };
    if window > OWN_LIMITS || meter.sampled.elapsed() > meter.pause() {
        meter.sample();
    }
    describe(meter.waited(meter.sampled, window), window, window)
}

/// The note for a limit that a server can have missed at any time in the last `window`.
pub fn note_for_any_time(window: Duration, limit: Duration) -> String {
    let Some(meter) = meter() else { return String::new() };
    let recent = meter.intervals.iter().filter(|it| it.ended.elapsed() < window);
    let longest = recent.map(|it| meter.waited(it.ended, limit)).max();
    describe(longest.unwrap_or_default(), limit, limit)
}

/// Whether a message is about a time limit that was missed within a stall. Only its first line
/// counts, because the others can quote earlier errors.
pub fn is_noted(message: &str) -> bool {
    message.lines().next().is_some_and(|line| line.contains(MARK))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether these waits, each in milliseconds of one second, explain a missed limit of 4 s.
    fn explains(waits_ms: &[u64]) -> bool {
        let start = Instant::now();
        let at = |second: usize| start + Duration::from_secs(second as u64);
        let intervals = waits_ms.iter().enumerate().map(|(second, ms)| Interval {
            began: at(second),
            ended: at(second + 1),
            waited: Duration::from_millis(*ms),
        });
        let sampled = at(waits_ms.len());
        let meter = Meter { threads: Threads::default(), sampled, intervals: intervals.collect() };
        let limit = Duration::from_secs(4);
        is_noted(&describe(meter.waited(sampled, limit), limit, limit))
    }

    #[test]
    fn waits_for_half_of_a_limit_are_a_stall() {
        assert!(explains(&[0, 1000, 1000, 0, 0]));
        assert!(explains(&[0, 500, 500, 500, 500]));
    }

    #[test]
    fn canary_neither_short_waits_nor_an_earlier_stall_explain_a_hang() {
        assert!(!explains(&[0, 400, 400, 400, 400]));
        assert!(!explains(&[1000, 1000, 1000, 0, 0, 0, 0]));
        assert!(!is_noted(&format!("waited in vain\nthe last error: {MARK}")));
    }
}

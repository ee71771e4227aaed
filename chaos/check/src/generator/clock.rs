//! Draws the times of entries. Mistakes hide where two times are equal, and even steps of random
//! length almost never get there. So the clock aims at the timer, at the ends of durations that
//! requests, replies and the configuration mention, and at round times.

use pgraft_chaos::seed::Rng;
use pgraft_judge::inputs::{START_MS, View, timer_ms};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;
/// The longest pause, unless it ends at the timer.
const PAUSE_MS_MAX: u64 = 40 * DAY_MS;
/// The durations in a machine's code are mostly small multiples of these.
const UNITS_MS: [u64; 10] = [1, 10, 100, 250, 1_000, 1_000, 10_000, MINUTE_MS, 3_600_000, DAY_MS];
/// Number of the latest deadlines that the clock can aim at.
const DEADLINES_MAX: usize = 32;

/// The usual step between two entries.
#[derive(Clone, Copy)]
enum Pace {
    /// Any number of milliseconds up to this one.
    UpTo(u64),
    /// To one of the next multiples of this number.
    Grid(u64),
}

pub(super) struct Clock {
    pace: Pace,
    /// How often the time stands still, and how often it jumps, per mille.
    stands: u64,
    jumps: u64,
    configured: Vec<u64>,
    deadlines: Vec<u64>,
    timer: Option<Timer>,
}

#[derive(Clone, Copy)]
struct Timer {
    due_ms: u64,
    set_ms: u64,
}

impl Clock {
    pub(super) fn new(config: &[u8]) -> Clock {
        let (pace, configured) = (Pace::UpTo(MINUTE_MS), numbers(config).collect());
        Clock { pace, stands: 200, jumps: 200, configured, deadlines: Vec::new(), timer: None }
    }

    pub(super) fn vary(&mut self, rng: &mut Rng) {
        self.pace = match rng.coin() {
            true => Pace::Grid(*rng.pick(&UNITS_MS)),
            false => Pace::UpTo(*rng.pick(&[20, 1_000, MINUTE_MS])),
        };
        (self.stands, self.jumps) = (*rng.pick(&[100, 500, 850]), *rng.pick(&[50, 250, 600]));
    }

    /// Takes each number in an accepted request or its reply for a time or a duration.
    pub(super) fn observe(&mut self, now_ms: u64, text: &[u8]) {
        for number in numbers(text).chain(self.configured.iter().copied()).take(DEADLINES_MAX) {
            for ms in [number, number.saturating_mul(1_000)] {
                let deadline = if ms >= START_MS { ms } else { now_ms + ms };
                if deadline <= now_ms + PAUSE_MS_MAX && !self.deadlines.contains(&deadline) {
                    self.deadlines.insert(0, deadline);
                }
            }
        }
        // Small numbers are mostly counts, and ordinary steps reach them anyway.
        self.deadlines.retain(|it| *it >= now_ms + 10);
        self.deadlines.truncate(DEADLINES_MAX);
    }

    /// The time of the entry after `now`.
    pub(super) fn next(&mut self, now: &View, rng: &mut Rng) -> u64 {
        let now_ms = now.entry.time_ms;
        self.timer = timer_ms(&now.state).map(|due_ms| {
            self.timer.filter(|it| it.due_ms == due_ms).unwrap_or(Timer { due_ms, set_ms: now_ms })
        });
        let wanted = match self.pace {
            _ if rng.permille(self.stands) => now_ms,
            _ if rng.permille(self.jumps) => self.jump(now_ms, rng),
            Pace::UpTo(most) => now_ms + rng.scaled(1, most),
            Pace::Grid(unit) => (now_ms / unit + *rng.pick(&[1_u64, 1, 1, 2, 5])) * unit,
        };
        // A machine may catch up period by period, so a timer is late by a few periods at most.
        // The time still advances while the machine works off a backlog.
        let latest = self.timer.map_or(u64::MAX, |it| it.due_ms + it.lateness_ms().max(MINUTE_MS));
        wanted.clamp(now_ms, latest.max(now_ms + 1))
    }

    fn jump(&self, now_ms: u64, rng: &mut Rng) -> u64 {
        let target = match (rng.below(10), self.timer) {
            (0..4, Some(timer)) => timer.due_ms,
            (4, Some(timer)) => timer.due_ms + timer.lateness_ms() / 4 * rng.between(1, 4),
            (0..8, _) if !self.deadlines.is_empty() => *rng.pick(&self.deadlines),
            (0..9, _) => now_ms + *rng.pick(&UNITS_MS) * *rng.pick(&[1_u64, 1, 2, 3, 5]),
            _ => now_ms + rng.scaled(1_000, PAUSE_MS_MAX),
        };
        target.saturating_add_signed(*rng.pick(&[-1, 0, 0, 0, 0, 1]))
    }
}

impl Timer {
    /// Four times as long as the machine meant to wait.
    fn lateness_ms(self) -> u64 {
        (4 * self.due_ms.saturating_sub(self.set_ms)).min(PAUSE_MS_MAX)
    }
}

/// The decimal numbers in a text that are not part of a word.
fn numbers(text: &[u8]) -> impl Iterator<Item = u64> {
    let words = text.split(|it| !it.is_ascii_alphanumeric());
    words.filter_map(|word| str::from_utf8(word).ok()?.parse().ok())
}

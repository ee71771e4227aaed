//! Collects the history of many threads, and is their clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use pgraft_transactions::history::{Fault, History, Moment, Outcome, Step, Transaction};

/// A history that grows.
pub struct Recorder {
    start: Instant,
    positions: AtomicU64,
    numbers: AtomicU64,
    history: Mutex<History>,
}

impl Recorder {
    pub(crate) fn new() -> Recorder {
        let (positions, numbers, history) = Default::default();
        Recorder { start: Instant::now(), positions, numbers, history }
    }

    /// Microseconds since the recorder was made.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// A number that no other operation has.
    pub fn new_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The history so far. The clients wait while it is borrowed.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The history, and the moment of its next event.
    fn event(&self) -> (MutexGuard<'_, History>, Moment) {
        let history = self.history();
        let position = self.positions.fetch_add(1, Ordering::Relaxed);
        (history, Moment { position, us: self.now_us() })
    }

    /// Records a transaction before it is sent, and returns its place.
    pub(crate) fn begin(&self, transaction: Transaction) -> usize {
        let ((mut history, now), number) = (self.event(), self.new_number());
        history.transactions.push(Transaction { number, began: now, ended: now, ..transaction });
        history.transactions.len() - 1
    }

    /// Records the lists of a transaction's reads.
    pub(crate) fn read(&self, place: usize, mut read: impl Iterator<Item = Vec<i64>>) {
        let History { transactions, lists, .. } = &mut *self.history();
        for step in &mut transactions[place].steps {
            if let Step::Read(key, list) = step {
                *list = read.next().map(|values| lists.add(*key, values));
            }
        }
    }

    /// Records an outcome. Only a prepared transaction can get several; its first commit counts.
    pub(crate) fn end(&self, place: usize, outcome: Outcome, remark: Option<&str>) {
        let (mut history, now) = self.event();
        let it = &mut history.transactions[place];
        match it.is_committed() {
            true => it.is_committed_twice |= outcome == Outcome::Committed,
            false => (it.ended, it.outcome, it.remark) = (now, outcome, remark.map(Into::into)),
        }
    }

    pub(crate) fn fault(&self, heals: bool, says: &str) {
        let (mut history, at) = self.event();
        history.faults.push(Fault { at, heals, says: says.to_owned() });
    }
}

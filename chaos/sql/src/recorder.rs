//! Collects the history of many threads, and is their clock.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use pgraft_transactions::Model;
use pgraft_transactions::history::{Fault, History, Moment, Outcome, Step, Transaction};
use pgraft_transactions::jepsen::{Event, write_event};
use pgraft_transactions::notes::{Note, Plan};

/// A history that grows.
pub struct Recorder {
    start: Instant,
    positions: AtomicU64,
    numbers: AtomicU64,
    history: Mutex<History>,
    /// Gets each event when it happens, until the first error.
    file: Option<File>,
    pub(crate) error: OnceLock<io::Error>,
}

impl Recorder {
    pub(crate) fn new(model: Model) -> Recorder {
        let (positions, numbers, file, error) = Default::default();
        let history = Mutex::new(History { model, ..History::default() });
        Recorder { start: Instant::now(), positions, numbers, history, file, error }
    }

    /// Begins the file with the plan.
    pub(crate) fn save_to(&mut self, file: File, plan: Plan) {
        self.file = Some(file);
        self.note(Note::Plan(plan.into()));
    }

    /// Writes a line with one call, so that a killed program leaves whole lines.
    fn save(&self, history: &History, at: Moment, event: &Event) {
        let Some(mut file) = self.file.as_ref().filter(|_| self.error.get().is_none()) else {
            return;
        };
        let mut line = Vec::new();
        let written =
            write_event(history, at, event, &mut line).and_then(|()| file.write_all(&line));
        if let Err(error) = written {
            self.error.get_or_init(|| error);
        }
    }

    /// Notes are only for the file.
    fn save_note(&self, at: Moment, note: Note) {
        self.save(&History { notes: vec![(at, note)], ..History::default() }, at, &Event::Note(0));
    }

    pub(crate) fn note(&self, note: Note) {
        let (_lock, at) = self.event();
        self.save_note(at, note);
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
        let place = history.transactions.len() - 1;
        self.save(&history, now, &Event::Begin(place));
        place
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

    /// Records an outcome. Only a prepared transaction can get further ones, which are commits.
    pub(crate) fn end(&self, place: usize, outcome: Outcome, remark: Option<&str>) {
        let (mut history, now) = self.event();
        let it = &mut history.transactions[place];
        let (number, is_first) = (it.number, it.ended == it.began);
        it.end(now, outcome, remark);
        match is_first {
            true => self.save(&history, now, &Event::End(place)),
            false => {
                self.save_note(now, Note::Committed { number, remark: remark.map(Into::into) })
            }
        }
    }

    pub(crate) fn fault(&self, heals: bool, says: &str) {
        let (mut history, at) = self.event();
        history.faults.push(Fault { at, heals, says: says.to_owned() });
        self.save(&history, at, &Event::Fault(history.faults.len() - 1));
    }
}

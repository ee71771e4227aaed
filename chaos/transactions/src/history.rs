//! Transactions, as their clients saw them.

use std::collections::HashMap;

use crate::atoms::{Atom, Atoms};
use crate::lists::{List, Lists};
use crate::model::Model;
use crate::notes::{Note, Plan};

/// A description has at most this number of steps, and of values in a list.
const SHOWN_MAX: usize = 6;

/// One statement of a transaction. In models without lists, `Append` is any change: it writes a
/// register, adds to an account, a set or a counter, or acquires (1) or releases (0) a lock. A
/// single value is then read as a list of one, and nil as the empty list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The key and the value. No other step gives this value to this list or register.
    Append(Atom, Atom),
    /// The key, and the list if the client got it.
    Read(Atom, Option<List>),
}

/// What the client knows about the end of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// It was acknowledged.
    Committed,
    /// It has no effect.
    Aborted,
    /// It can take effect at any later time, or never.
    #[default]
    Unknown,
}

/// The time of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    /// The position among all events. Only this decides which event was first.
    pub position: u64,
    /// Microseconds since the history began.
    pub us: u64,
}

/// A transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// Its name in messages.
    pub number: u64,
    /// A session runs one transaction at a time.
    pub session: u64,
    /// The server, from 1; 0 if it is not known.
    pub server: u64,
    /// Before the first statement was sent.
    pub began: Moment,
    /// After the last answer.
    pub ended: Moment,
    /// How it ended.
    pub outcome: Outcome,
    /// Its statements.
    pub steps: Box<[Step]>,
    /// Whether it ran on a standby.
    pub is_on_standby: bool,
    /// Whether it ran after all other clients had stopped, and so must see every commit.
    pub is_final: bool,
    /// Whether `COMMIT PREPARED` succeeded more than once.
    pub is_committed_twice: bool,
    /// The number that it got from the sequence.
    pub drawn: Option<i64>,
    /// The error, or how it was committed.
    pub remark: Option<Box<str>>,
}

impl Transaction {
    /// Whether it was acknowledged.
    pub fn is_committed(&self) -> bool {
        self.outcome == Outcome::Committed
    }

    /// Whether it appends anything.
    pub fn writes(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Append(..)))
    }

    /// Records an outcome. Only a prepared transaction can get several; its first commit counts.
    pub fn end(&mut self, at: Moment, outcome: Outcome, remark: Option<&str>) {
        match self.is_committed() {
            true => self.is_committed_twice |= outcome == Outcome::Committed,
            false => {
                (self.ended, self.outcome, self.remark) = (at, outcome, remark.map(Into::into))
            }
        }
    }

    /// The keys and values that it appends.
    pub fn appends(&self) -> impl Iterator<Item = (Atom, Atom)> {
        self.steps.iter().filter_map(|step| match *step {
            Step::Append(key, value) => Some((key, value)),
            Step::Read(..) => None,
        })
    }

    /// The lists that it has read. They count only if it was acknowledged.
    pub(crate) fn reads(&self) -> impl Iterator<Item = (Atom, List)> {
        self.steps.iter().filter_map(|step| match step {
            Step::Read(key, Some(list)) if self.is_committed() => Some((*key, *list)),
            _ => None,
        })
    }
}

/// Something that was done to the servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Its time.
    pub at: Moment,
    /// Whether it ends the fault before it.
    pub heals: bool,
    /// Its description.
    pub says: String,
}

/// How a file was understood.
#[derive(Clone, Default)]
pub struct Reading {
    /// The first line of a history without invocations. All its operations count as concurrent.
    pub without_invocation: Option<u64>,
    /// What the reader has assumed or left out, for people.
    pub remarks: Vec<String>,
}

/// A whole history.
#[derive(Clone, Default)]
pub struct History {
    /// The meaning of the steps.
    pub model: Model,
    /// How its file was understood.
    pub reading: Reading,
    /// In the order of time.
    pub notes: Vec<(Moment, Note)>,
    /// In the order in which they began.
    pub transactions: Vec<Transaction>,
    /// In the order of time.
    pub faults: Vec<Fault>,
    /// The lists of the reads.
    pub lists: Lists,
    /// The keys and values that are not integers.
    pub atoms: Atoms,
}

impl History {
    /// The plan, if `pgraft-chaos sql` has recorded one.
    pub fn plan(&self) -> Option<&Plan> {
        if let (_, Note::Plan(plan)) = self.notes.first()? { Some(plan) } else { None }
    }

    /// Whether a write was acknowledged, or a read has shown a value.
    pub fn shows_a_write(&self) -> bool {
        let sees = |it: &Transaction| it.reads().any(|it| self.lists.last(it.1).is_some());
        self.transactions.iter().any(|it| (it.is_committed() && it.writes()) || sees(it))
    }

    /// Whether a transaction that has read a key ended after a write of this key began.
    pub fn reads_after_a_write(&self) -> bool {
        let mut first = HashMap::new();
        for it in self.transactions.iter().filter(|it| it.outcome != Outcome::Aborted) {
            for (key, _) in it.appends() {
                first.entry(key).or_insert(it.began);
            }
        }
        self.transactions.iter().any(|it| {
            it.reads().any(|(key, _)| first.get(&key).is_some_and(|began| *began <= it.ended))
        })
    }

    /// The transactions with their places.
    pub(crate) fn places(&self) -> impl Iterator<Item = (u32, &Transaction)> {
        (0..).zip(&self.transactions)
    }

    pub(crate) fn verb(&self) -> &'static str {
        if self.model == Model::ListAppend { "append" } else { "write" }
    }

    /// A list of at most one value, in EDN.
    pub(crate) fn show_value(&self, list: List) -> String {
        self.lists.last(list).map_or("nil".to_owned(), |it| self.atoms.show(it))
    }

    /// The accounts and balances that a transaction has read, in EDN.
    pub(crate) fn show_balances(&self, transaction: &Transaction) -> String {
        let show = |(key, list)| format!("{} {}", self.atoms.show(key), self.show_value(list));
        format!("{{{}}}", Vec::from_iter(transaction.reads().map(show)).join(", "))
    }

    /// An operation of a model without transactions, for people.
    fn show_operation(&self, it: &Transaction) -> Option<String> {
        let show = |atom| self.atoms.show(atom);
        Some(match (self.model, &*it.steps) {
            (Model::ListAppend | Model::RwRegister | Model::LongFork, _) => return None,
            (_, &[Step::Append(from, _), Step::Append(to, amount)]) => {
                format!("transfer {amount} from account {} to {}", show(from), show(to))
            }
            (Model::Mutex, [Step::Append(_, 1)]) => "acquire".to_owned(),
            (Model::Mutex, _) => "release".to_owned(),
            (_, &[Step::Append(_, value)]) => format!("add {}", show(value)),
            (Model::Bank, _) if it.is_committed() => {
                format!("read {:.500}", self.show_balances(it))
            }
            (Model::Counter, &[Step::Read(_, Some(it))]) => format!("read {}", self.show_value(it)),
            (_, &[Step::Read(_, Some(list))]) => format!("read {}", self.show_list(list)),
            _ => "read".to_owned(),
        })
    }

    /// The end of a list, for people.
    pub(crate) fn show_list(&self, list: List) -> String {
        let last = self.lists.beginnings(list).take(SHOWN_MAX);
        let mut words = Vec::from_iter(last.map(|it| self.atoms.show(self.lists.node(it).value)));
        words.extend((self.lists.node(list).length as usize > SHOWN_MAX).then(|| "...".to_owned()));
        words.reverse();
        format!("[{}]", words.join(" "))
    }

    /// The first steps of a transaction, for people.
    pub fn show_steps(&self, transaction: &Transaction) -> Vec<String> {
        if let Some(operation) = self.show_operation(transaction) {
            return vec![operation];
        }
        let (show, verb) = (|atom| self.atoms.show(atom), self.verb());
        let steps = transaction.steps.iter().take(SHOWN_MAX).map(|step| match *step {
            Step::Append(key, value) => format!("{verb} {} to key {}", show(value), show(key)),
            Step::Read(key, Some(it)) if self.model != Model::ListAppend => {
                format!("read key {}: {}", show(key), self.show_value(it))
            }
            Step::Read(key, Some(it)) => format!("read key {}: {}", show(key), self.show_list(it)),
            Step::Read(key, None) => format!("read key {}", show(key)),
        });
        let more = transaction.steps.len().saturating_sub(SHOWN_MAX);
        let drawn = transaction.drawn.map(|number| format!("nextval: {number}"));
        steps.chain((more > 0).then(|| format!("{more} more steps"))).chain(drawn).collect()
    }

    /// One line about a transaction.
    pub(crate) fn describe(&self, transaction: &Transaction) -> String {
        let Transaction { number, session, server, .. } = transaction;
        let mut facts = vec![format!("session {}", self.atoms.show(session.cast_signed()))];
        let role = if transaction.is_on_standby { "standby" } else { "server" };
        facts.extend((*server > 0).then(|| format!("{role} {server}")));
        match transaction.outcome {
            Outcome::Committed => {}
            Outcome::Aborted => facts.push("aborted".to_owned()),
            Outcome::Unknown => facts.push("outcome unknown".to_owned()),
        }
        facts.extend(transaction.remark.iter().map(|it| it.replace(char::is_control, " ")));
        format!("T{number} ({}): {}", facts.join(", "), self.show_steps(transaction).join("; "))
    }
}

//! Transactions, as their clients saw them.

use crate::atoms::{Atom, Atoms};
use crate::lists::{List, Lists};

/// A description has at most this number of steps, and of values in a list.
const SHOWN_MAX: usize = 6;

/// One statement of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The key and the value. No other step appends this value to this key.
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
    /// Whether it read after all other clients had stopped, and so must see every commit.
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

/// A whole history.
#[derive(Clone, Default)]
pub struct History {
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
        let show = |atom| self.atoms.show(atom);
        let steps = transaction.steps.iter().take(SHOWN_MAX).map(|step| match *step {
            Step::Append(key, value) => format!("append {} to key {}", show(value), show(key)),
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
        let mut facts = vec![format!("session {session}")];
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

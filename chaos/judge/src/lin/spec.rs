//! The sequential specification of an object, with which a concurrent history is compared.

use std::fmt::Debug;
use std::hash::Hash;

use crate::history::{Call, Reply};

/// A sequential object. It is deterministic and has no side effects, and it replies to every
/// operation. A refusal is also a reply.
pub trait Specification {
    /// The state of the object. A search clones it at each step and keeps it in a hash map, so it
    /// should be cheap to clone, compare and hash (persistent maps, shared pages).
    type State: Clone + Eq + Hash;
    /// A request.
    type Operation;
    /// A reply.
    type Reply: PartialEq + Debug;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// The state after `operation`, and the reply.
    ///
    /// # Panics
    /// When the specification cannot compute the step because the test environment fails.
    fn step(&self, state: &Self::State, operation: &Self::Operation) -> (Self::State, Self::Reply);

    /// Whether `operation` never changes a state. Such an operation can be left out if no client
    /// received its reply.
    fn is_read(&self, _operation: &Self::Operation) -> bool {
        false
    }

    /// Whether calls with different keys can be checked separately (P-compositionality). This
    /// requires that the parts of a reply that [`Specification::agrees`] compares depend only on
    /// the key of the call. It is not possible if replies count the changes of all keys.
    fn is_by_key(&self) -> bool {
        true
    }

    /// Whether the client received the reply that the object gives. If keys are checked separately,
    /// this must ignore the parts of a reply that depend on other keys.
    fn agrees(
        &self,
        _operation: &Self::Operation,
        expected: &Self::Reply,
        observed: &Self::Reply,
    ) -> bool {
        expected == observed
    }
}

/// A request to a machine. It is the operation of a specification that runs the machine's module.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MachineRequest {
    /// Name of the machine.
    pub machine: String,
    /// The caller's identity, as the machine sees it.
    pub principal: String,
    /// The kind of the request.
    pub purpose: Purpose,
    /// The request, encoded for the machine. Empty for a wake-up.
    pub payload: Vec<u8>,
    /// The log entry. `None`: not known, because the history does not contain the log.
    pub at: Option<Stamp>,
}

impl MachineRequest {
    /// Whether the client can have received `observed`, if a replay gives `expected`. A node
    /// repeats a refused `check` at its current time, which the history lacks. So the reasons of
    /// the two refusals can differ.
    pub fn agrees(&self, expected: &Reply, observed: &Reply) -> bool {
        match (self.purpose, expected, observed) {
            (Purpose::Check, Reply::Rejected { .. }, Reply::Rejected { .. }) => true,
            _ => expected == observed,
        }
    }
}

/// The kind of a request to a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// A command of a client.
    Command,
    /// A read, which never changes the state.
    Query,
    /// A call of the machine's function `check`, which decides whether a command may be written to
    /// the log. It never changes the state.
    Check,
    /// A wake-up at the time that the machine had requested.
    Wake,
}

impl From<Call> for Purpose {
    fn from(call: Call) -> Purpose {
        match call {
            Call::Command => Purpose::Command,
            Call::Query | Call::StaleQuery => Purpose::Query,
        }
    }
}

/// The properties of a log entry that a machine can see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Stamp {
    /// Index of the entry. For a query, the index of the last entry that was applied.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
    /// Position of the command in the entry. For a query `u32::MAX`: after all commands.
    pub position: u32,
    /// Log time of the entry, in Unix milliseconds.
    pub time_ms: u64,
    /// The random number that the leader put into the entry, or 0. The machine's random seed is
    /// derived from it.
    pub entropy: u64,
    /// The session of a command, and its number there. Random numbers depend on both.
    pub caller: (u64, u64),
}

/// A specification of a machine. Its replies are those of the history, so that they can be compared
/// byte by byte.
pub trait MachineSpecification: Specification<Operation = MachineRequest, Reply = Reply> {}

impl<S: Specification<Operation = MachineRequest, Reply = Reply>> MachineSpecification for S {}

//! Workloads decide what clients request and interpret the answers.
//!
//! All clients of a run share a workload. All its random choices use the caller's random numbers.
//! It describes requests and answers as [`Fact`]s. Some checkers use only these facts, so they find
//! errors of a state machine that its own module cannot show. `clients` sends the requests.
//!
//! [`Operation::key`] names an independent part of a state machine. Operations of `kv` with a key
//! never depend on revisions, because a revision belongs to the whole store. The answers still
//! contain revisions; `without_revisions` removes them when each key is judged separately.

mod append;
mod bank;
pub mod custom;
mod kv;
mod large;
mod leases;
mod locks;
mod members;
mod old_revisions;
mod register;
mod transactions;
mod watch;

use pgraft_judge::history::{Call, Fact, Reply};
use serde::Deserialize;

use crate::seed::Rng;
use append::Append;
use bank::Bank;
pub use custom::Custom;
pub(crate) use kv::{
    all_keys_query, is_empty, leftover_key_queries, put_of_an_unused_key, without_revisions,
};
use large::Large;
use leases::Leases;
use locks::Locks;
pub(crate) use locks::{LOCK, holders, is_lock_key, is_of_lock_service, lock_lease};
use members::Members;
use old_revisions::OldRevisions;
use register::Register;
use transactions::Transactions;
use watch::Watch;

/// Creates the requests of the clients.
pub trait Workload {
    /// The next operation of `client`, or `None` if it has nothing to request now. The client waits
    /// for the end of an operation before it requests the next one. If the outcome is unknown, the
    /// client continues under a new number.
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation>;

    /// Interprets the end of an operation; `op` is its number in the history. The result is empty
    /// if there was no answer.
    fn on_end(&mut self, client: u64, op: u64, operation: &Operation, end: &End) -> Observation;
}

/// A request to a state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The workload that created it.
    pub workload: Name,
    /// Name of the state machine.
    pub machine: String,
    /// Command, query, or query that may return old data.
    pub call: Call,
    /// The encoded request.
    pub payload: Vec<u8>,
    /// Operations with different keys are independent. `None`: it may depend on all keys.
    pub key: Option<String>,
    /// The request as text, for example `put x 7`.
    pub says: String,
    /// The request as facts, which checkers understand without a codec.
    pub facts: Vec<Fact>,
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It was carried out.
    Ok {
        /// The log index of the answer.
        index: u64,
        /// The answer of the state machine.
        reply: Reply,
    },
    /// It was not carried out and never will be. Contains the reason.
    Fail(String),
    /// It is unknown whether it was or will be carried out. Contains the reason.
    Unknown(String),
}

/// The interpretation of an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// The answer as text, for example `x = 7, revision 9`.
    pub says: String,
    /// The answer as facts, which checkers understand without a codec.
    pub facts: Vec<Fact>,
}

/// The names of the workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Name {
    /// Put, get, compare-and-set and delete. Most keys are used for a short time, and one key
    /// during the whole run.
    Register,
    /// Like `Register`, but most operations use the same key.
    HotKey,
    /// Transactions on several keys with compares on revisions, reads of older revisions, and
    /// compactions.
    Transactions,
    /// Leases: grant, attach keys, keep alive, revoke, and expire.
    Leases,
    /// Lists that only grow. A transaction appends to several lists if their revisions have not
    /// changed.
    Append,
    /// Transfers between accounts, and reads of all balances.
    Bank,
    /// Clients that read all changes since their last read.
    Watch,
    /// Reads of the member list while it changes.
    Members,
    /// Transactions that read up to a megabyte.
    Large,
    /// Clients that take turns with a lock. Only for clients of etcd's API.
    Locks,
    /// Reads of older revisions from any node.
    OldRevisions,
    /// Operations from templates ([`Custom`]). Scenario files cannot use it.
    #[serde(skip)]
    Custom,
}

impl Name {
    /// Creates the workload with this name.
    ///
    /// # Panics
    /// For [`Name::Custom`], which needs templates.
    pub fn workload(self) -> Box<dyn Workload> {
        match self {
            Name::Register => Box::new(Register::new()),
            Name::HotKey => Box::new(Register::hot()),
            Name::Transactions => Box::new(Transactions::default()),
            Name::Leases => Box::new(Leases::default()),
            Name::Append => Box::new(Append::new()),
            Name::Bank => Box::new(Bank::default()),
            Name::Watch => Box::new(Watch::default()),
            Name::Members => Box::new(Members),
            Name::Large => Box::new(Large::default()),
            Name::Locks => Box::new(Locks::default()),
            Name::OldRevisions => Box::new(OldRevisions::default()),
            Name::Custom => panic!("a custom workload is made from its templates"),
        }
    }
}

/// Several workloads, shared by all clients.
pub(crate) struct Mixed {
    parts: Vec<(Name, u64, Box<dyn Workload>)>,
}

impl Mixed {
    /// Creates the workloads with their weights.
    ///
    /// # Panics
    /// If no weight is above 0.
    pub(crate) fn new(weights: &[(Name, u64)]) -> Mixed {
        assert!(
            weights.iter().any(|(_, weight)| *weight > 0),
            "a mixture needs at least one workload"
        );
        let part = |(name, weight): &(Name, u64)| (*name, *weight, name.workload());
        Mixed { parts: weights.iter().map(part).collect() }
    }
}

impl Workload for Mixed {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        let weights: Vec<u64> = self.parts.iter().map(|(_, weight, _)| *weight).collect();
        let (_, _, workload) = &mut self.parts[rng.weighted(&weights)];
        workload.next(client, rng)
    }

    fn on_end(&mut self, client: u64, op: u64, operation: &Operation, end: &End) -> Observation {
        let part = self.parts.iter_mut().find(|(name, _, _)| *name == operation.workload);
        let (_, _, workload) = part.expect("an operation comes from one of the parts");
        workload.on_end(client, op, operation, end)
    }
}

#[cfg(test)]
mod tests;

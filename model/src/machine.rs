//! Models of the state machines: for any module, every order of a few commands from a few clients.
//!
//! A state of the model consists of a state of the machine's
//! [`Specification`](pgraft_host::Specification), which runs the module as a pure function, and the
//! number of commands that each client has completed. Every action adds one entry to the log: a
//! client's next command, the next commands of two clients together, a repetition of a client's
//! last command, the wake-up that the machine requested, or a pause until its timer is due.
//!
//! After each transition, four real hosts on SQLite apply the whole log that led to the state
//! ([`hosts`]):
//!
//! - one applies it entry by entry;
//! - one applies it in a single transaction, on a differently configured engine;
//! - one applies the first half, sends its state to another disk in a snapshot, and continues
//!   there;
//! - one crashes at some call of its disk and continues with the remaining data.
//!
//! All hosts must return the same results as the function and end with equal tables, including the
//! session table.
//!
//! Simplifications:
//!
//! - The network and Raft are not modelled, because a machine only sees an order of entries.
//! - The first entry opens the sessions of all clients. Sessions do not affect each other, except
//!   through limits that are not reached here.
//! - States with equal digests count as one state. The hosts are checked only with the first log
//!   that led to it.
//!
//! **Invariants.** The function `invariant` of a module must succeed in every state. In addition,
//! or for a module without this function, a query can serve as the invariant: [`Invariant::Query`],
//! on the command line `--invariant-query QUERY --expect ANSWER`. Without `--expect`, any answer
//! except a rejection is accepted. For example, a bank can return the sum of all accounts. `kv` has
//! a built-in invariant ([`kv`]): its revisions are in order, and each pair agrees with its
//! history.

pub mod file;
pub mod hosts;
pub mod kv;
mod module;
mod orders;
mod subject;
#[cfg(test)]
mod tests;

pub use hosts::PlantedBug;
pub use module::Module;
pub use orders::{ACCEPTED, AGREE, Action, BATCHES, INVARIANT, Orders, RESTS, State};
pub use subject::{Invariant, StateCheck, Subject};

use std::net::SocketAddr;
use std::sync::Arc;

use crate::bounds::Bounds;
use crate::report::{Expected, Report};
use crate::search::{self, ListedModel};

/// Checks any machine: every order of its clients' commands, within `bounds`. `bounds.size` is
/// ignored, because the subject defines the clients.
pub fn check(name: &str, subject: Subject, bounds: &Bounds) -> Report {
    check_commands(name, subject, bounds).0
}

/// Like [`check`]. Also names what the run has left out.
pub fn check_commands(name: &str, subject: Subject, bounds: &Bounds) -> (Report, Vec<String>) {
    let (evidence, orders) = (subject.evidence.clone(), Orders::new(subject));
    let left_out = Arc::clone(&orders.left_out);
    let report = search::run(name, orders, bounds);
    let mut gaps = evidence.gaps();
    let left_out = left_out.lock().expect("no holder of the lock panics");
    gaps.extend(left_out.iter().map(|it| format!("not checked: {it}")));
    (report, gaps)
}

/// Serves stateright's Explorer for any machine and never returns.
pub fn explore(subject: Subject, bounds: &Bounds, address: SocketAddr) {
    search::explore(Orders::new(subject), bounds, address);
}

macro_rules! model {
    ($name:literal, $about:literal, $bounds:expr, $expected:expr, $subject:expr) => {
        ListedModel {
            name: $name,
            about: $about,
            default_bounds: $bounds,
            expected: $expected,
            check: |bounds| check($name, $subject(bounds.size), bounds),
            explore: |bounds, address| explore($subject(bounds.size), bounds, address),
        }
    };
}

/// The listed models. All of them check the machine `kv`.
pub fn models() -> Vec<ListedModel> {
    vec![
        model!(
            "machine-kv",
            "kv on four hosts: every order of the commands of SIZE clients",
            Bounds::everything(2),
            Expected::Holds,
            kv::subject
        ),
        model!(
            "machine-kv-function",
            "kv as a function: every order of the commands of SIZE clients",
            Bounds::everything(3),
            Expected::Holds,
            |clients| kv::subject(clients).repeating(0).without_hosts()
        ),
        model!(
            "machine-kv-half-batch",
            "canary: of two commands in one entry, the second is left out",
            Bounds::everything(2),
            Expected::Refuted(BATCHES),
            |clients| kv::subject(clients).with_bug(PlantedBug::HalfBatch)
        ),
        model!(
            "machine-kv-lost-write",
            "canary: the function forgets a write",
            Bounds::everything(2),
            Expected::Refuted(AGREE),
            |clients| kv::subject(clients).with_bug(PlantedBug::LostWrite)
        ),
        model!(
            "machine-kv-sessions-left-out",
            "canary: a snapshot without the table of sessions",
            Bounds::everything(2),
            Expected::Refuted(AGREE),
            |clients| kv::subject(clients).with_bug(PlantedBug::SnapshotWithoutSessions)
        ),
        model!(
            "machine-kv-own-clock",
            "canary: a host tells the machine its own time",
            Bounds::everything(2),
            Expected::Refuted(AGREE),
            |clients| kv::subject(clients).with_bug(PlantedBug::OwnClock)
        ),
        model!(
            "machine-kv-no-replay",
            "canary: a host that crashed does not apply again what it lost",
            Bounds::everything(2),
            Expected::Refuted(AGREE),
            |clients| kv::subject(clients).with_bug(PlantedBug::EntryLostInCrash)
        ),
        model!(
            "machine-kv-false-invariant",
            "canary: an invariant that does not hold",
            Bounds::everything(2),
            Expected::Refuted(INVARIANT),
            |clients| kv::subject(clients).with_invariant(kv::false_invariant())
        ),
    ]
}

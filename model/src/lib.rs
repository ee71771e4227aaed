//! Checks the shipped replica, store and machine host with the model checker stateright.
//!
//! [`models`] lists the models: each has a name, default bounds, and the functions that run it.
//! [`search::run`] checks any model with stateright and returns a [`report::Report`].
//!
//! ```text
//!   the program ──▶ search::run ──▶ Report: why the run ended, violations, examples
//!                        │
//!                        │ asks a model for its states, actions and properties
//!         ┌──────────────┼────────────────────┐
//!         ▼              ▼                    ▼
//!      driver          store               machine
//!      replicas        LogStore and        a module as a function,
//!      on modelled     StateStore on a     and on four hosts with
//!      disks           simulated disk      simulated disks
//! ```
//!
//! - [`driver`] runs the shipped replica on a modelled log. A crash may lose the writes that were
//!   not confirmed.
//! - [`store`] runs the shipped store on a simulated disk and shows that the store behaves like
//!   that log: after a crash an operation is there completely or not at all, and an acknowledged
//!   operation is always there.
//! - [`machine`] runs WASM modules in the shipped host.
//! - [`failover`] runs the protocol for the failover of PostgreSQL on top of such a log.
//!
//! So a property of the replica on the modelled log also holds on the real log, within the bounds.
//! The threads, queues and sockets that connect these parts are not modelled; the crate `chaos`
//! tests them. The documentation of each module lists its simplifications and bounds.
//!
//! A breadth-first search with one thread visits every state within the bounds and finds the
//! shortest examples. The report says why a run ended. *Complete* and *complete to this depth* mean
//! that every state in that range was visited. *Time limit reached* means that the search is
//! incomplete. A run also fails if an event that must happen in some state never happened: the
//! bounds were then too small to test anything. States are compared by a 64-bit hash: in a run with
//! ten million states, the probability that one state is skipped because of a collision is 3 in a
//! million.
#![warn(missing_docs)]

pub mod bounds;
pub mod driver;
pub mod failover;
pub mod machine;
pub mod report;
pub mod search;
pub mod stack;
pub mod store;

use search::ListedModel;

/// All models.
pub fn models() -> Vec<ListedModel> {
    [store::models(), driver::models(), machine::models(), failover::models()].concat()
}

/// Finds the model called `name`.
///
/// # Errors
/// If there is none. The message lists all names.
pub fn find(name: &str) -> Result<ListedModel, String> {
    let models = models();
    let names: Vec<&str> = models.iter().map(|model| model.name).collect();
    match models.iter().find(|model| model.name == name) {
        Some(model) => Ok(model.clone()),
        None => Err(format!("no model is called {name:?}; the models are {}", names.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Expected;

    #[test]
    fn names_are_valid_and_unique() {
        let names: Vec<&str> = models().iter().map(|model| model.name).collect();
        for (place, name) in names.iter().enumerate() {
            assert!(!names[..place].contains(name), "{name} is there twice");
            let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
            assert!(name.chars().all(plain), "{name}");
        }
    }

    #[test]
    fn every_canary_must_be_refuted() {
        for model in models().iter().filter(|model| model.name.contains("canary")) {
            assert!(matches!(model.expected, Expected::Refuted(_)), "{}", model.name);
        }
    }
}

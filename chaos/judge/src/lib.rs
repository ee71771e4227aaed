//! Checks the histories of test runs: whether the replies are linearizable, whether each command
//! was applied exactly once, and more. Some checkers use the WASM module of a state machine
//! ("machine") as its specification. The others do not run any machine's code.
//!
//! ```text
//! history.jsonl ──▶ history ──▶ prepared ──▶ checkers ──▶ judge ──▶ a verdict per checker
//!                               operations      │
//!                               log             ├── lin            linearizability
//!                               log_matches     └── machine_spec   the module as specification,
//!                                                                  and replay of the whole log
//! ```
//!
//! [`history`] reads and writes the file. [`prepared`] pairs each call with its result, reads the
//! committed log, and looks up each call in it. Each module in [`checkers`] checks one property.
//! [`mod@judge`] runs the checkers and collects their [`verdict`]s.
//!
//! All tools that test a user's machine share [`inputs`], [`replies`] and [`evidence`].
//!
//! Clusters and faults are in the crate `pgraft-chaos`.
#![warn(missing_docs)]

pub mod checkers;
pub mod evidence;
pub mod history;
pub mod inputs;
pub mod judge;
pub mod lin;
pub mod machine_spec;
pub mod prepared;
pub mod replies;
pub mod verdict;

pub use checkers::linearizability::MachineChecker;
pub use history::History;
pub use judge::{Judgement, Options, grouped, judge};
pub use verdict::{Rank, Verdict};

#[cfg(test)]
mod tests;

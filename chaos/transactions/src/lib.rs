//! Judges histories that have no log: transactions on lists, and Jepsen's other workloads.
//!
//! A transaction reads lists and appends unique values to them. So each read shows which
//! transactions wrote the list, and in which order (Kingsbury and Alvaro, "Elle", VLDB 2020).
//!
//! ```text
//! clients ─────────────┐
//!                      ▼
//! file ◀──▶ jepsen ◀─▶ history ──▶ check: versions ──▶ values, freshness
//!             │                              └───────▶ dependencies ──▶ cycles
//!             ├──────▶ invariants: bank, counter, long fork, mutex, set
//!             └──────▶ register ──▶ the search of pgraft-judge
//! ```
#![warn(missing_docs)]

mod atoms;
pub mod check;
pub mod history;
pub mod invariants;
pub mod jepsen;
mod lists;
mod model;
pub mod notes;
pub mod register;

pub use atoms::{Atom, Atoms};
pub use lists::{List, Lists};
pub use model::Model;

//! Tools for authors of state machines: create a project, build its module, test it and check it.
//! `pgraft machine new|build|dev|test|check` runs this program.
//!
//! ```text
//! new      new_project ──▶ a project folder
//! build    project ──▶ NAME.wasm
//! dev      project ──▶ a node, again after each save
//! test     candidate (the module) + operations (the calls) ──▶ a log of random commands
//!            ├── test::hosts       the log on real hosts: other engine, snapshot, crash
//!            ├── test::native      the log on the machine as a native program
//!            ├── test::tables      the rows fit the description of the tables
//!            └── test::upgrade     the rows and the answers of an older version
//! check    candidate + operations
//!            ├── facts             manifest, imports, size
//!            ├── check::sequences  the invariant after each of many random commands
//!            ├── check::orders     the model checker: every order of a few commands
//!            ├── check::faults     simulated clusters with crashes and network faults
//!            └── outcomes          the machine's replies
//! ```
//!
//! [`generator`] draws every random log, and [`run`] applies and judges its entries.
//! [`verdicts`] prints the verdict of each part and the overall verdict.
#![warn(missing_docs)]

pub mod candidate;
pub mod check;
pub mod dev;
pub mod facts;
pub mod generator;
pub mod new_project;
pub mod operations;
pub mod outcomes;
pub mod project;
pub mod run;
mod story;
pub mod test;
pub mod verdicts;

//! Keeps old data from the clients of a standby with `fresh_reads`. [`pgraft_fresh_session`] has
//! the rules.
//!
//! * `login` and `arrival` get a proof before a request holds anything.
//! * `check` runs before each use of a snapshot. It also covers what `arrival` has missed.
//! * `wait` waits for a proof, and `snapshot` stores it.
//! * `plan` renews a plan after a wait. `plpgsql` covers reads without a plan.
//!
//! These modules run for each statement, so most functions have no `#[pg_guard]`, and declare
//! PostgreSQL's functions again without the wrappers of `pg_sys`. An error exits them with
//! `longjmp`, at places where they have no destructors.

pub(crate) mod arrival;
pub(crate) mod check;
mod interrupts;
pub(crate) mod login;
pub(crate) mod plan;
pub(crate) mod plpgsql;
pub(super) mod refusal;
pub(crate) mod settings;
mod snapshot;
pub(super) mod state;
mod wait;

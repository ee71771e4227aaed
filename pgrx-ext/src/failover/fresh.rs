//! Keeps old data from the clients of a standby with the setting `fresh_reads`: a statement reads
//! only with a proof. A *proof* is the knowledge that this standby has replayed all commits that
//! were acknowledged before a request began. [`pgraft_fresh_session`] decides when a session must
//! wait for one, and these modules connect it to PostgreSQL.
//!
//! * `login` and `arrival` get a proof before a request holds anything.
//! * `check` runs before each use of a snapshot. It also covers what `arrival` has missed.
//! * `wait` waits for a proof, and `snapshot` stores it.
//! * `plan` renews a plan after a wait. `plpgsql` covers reads without a plan.
//! * `interrupts` handles signals during a wait, and `refusal` has the errors after a failed one.
//! * `state` has the variables of the session, and `settings` its configuration parameters.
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

//! Tests any PostgreSQL cluster with transactions (`pgraft-chaos sql`), and judges Jepsen's files
//! (`pgraft-chaos judge --model`).
//!
//! ```text
//! trial: servers, sessions, faults ──▶ workload ──▶ recorder ──▶ history.edn
//!        (or a scenario of the failover)
//!
//! file ──▶ models: checkers, evidence ──▶ judgement, losses ──▶ page, timeline
//! ```
#![warn(missing_docs)]

mod demands;
mod evidence;
pub mod file;
mod judgement;
mod libpq;
mod losses;
mod models;
mod page;
pub mod recorder;
#[cfg(test)]
mod tests;
pub mod timeline;
pub mod trial;
pub mod workload;

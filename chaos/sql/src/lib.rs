//! Tests any PostgreSQL cluster with transactions (`pgraft-chaos sql`), and judges Jepsen's files
//! (`pgraft-chaos judge --model`).
//!
//! ```text
//! trial: servers, sessions, faults ──▶ workload ──▶ recorder ─┐
//!        (or a scenario of the failover)                      ├─▶ checker ──▶ judgement, timeline
//!                                                       file ─┘
//! ```
#![warn(missing_docs)]

mod demands;
pub mod file;
mod judgement;
mod libpq;
pub mod recorder;
pub mod timeline;
pub mod trial;
pub mod workload;

//! The types that `pgraft run`, the program that supervises one PostgreSQL server, shares with the
//! command line, the extension and the monitoring.
//!
//! * [`config`]: the settings for the whole cluster
//! * [`control`]: the socket on which it answers operators and monitoring
//! * [`delay`]: the requests for a delayed standby
//! * [`eras`]: the requests for restores and major upgrades
//! * [`fence`]: what its PostgreSQL server inherits from it
//! * [`status`]: the status of the cluster and of each server
//! * [`versions`]: whether the servers run the same pgraft
#![warn(missing_docs)]

pub mod config;
pub mod control;
pub mod delay;
pub mod eras;
pub mod fence;
mod open_enum;
pub mod status;
pub mod versions;

pub use pgraft_failover::{Epoch, Era, Lsn, Timeline};

//! What `pgraft run` shares with other programs.
//!
//! * [`config`]: the settings for the whole cluster
//! * [`control`]: the socket on which it answers operators and monitoring
//! * [`eras`]: the requests for restores and major upgrades
//! * [`fence`]: what its PostgreSQL server inherits from it
//! * [`versions`]: whether the servers run the same pgraft
#![warn(missing_docs)]

pub mod config;
pub mod control;
pub mod delay;
pub mod eras;
pub mod fence;
pub mod status;
pub mod versions;

pub use pgraft_failover::{Epoch, Era, Lsn, Timeline};

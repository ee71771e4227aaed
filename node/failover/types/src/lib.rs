//! What `pgraft run` shares with other programs.
//!
//! * [`config`]: the settings for the whole cluster
//! * [`control`]: the socket on which it answers operators and monitoring
//! * [`eras`]: the requests for restores and major upgrades
//! * [`fence`]: what its PostgreSQL server inherits from it
#![warn(missing_docs)]

pub mod config;
pub mod control;
pub mod delay;
pub mod eras;
pub mod fence;

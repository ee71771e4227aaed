//! What `pgraft run` shares with other programs.
//!
//! * [`control`]: the socket on which it answers operators and monitoring
//! * [`fence`]: what its PostgreSQL server inherits from it
#![warn(missing_docs)]

pub mod control;
pub mod fence;

//! Runs the operator's commands. No failover waits for them.
//!
//! * `announcement`: the command for a change of the role
//! * `pool`: the command that pauses a pool of connections, and points it to the primary

pub(crate) mod announcement;
pub(crate) mod pool;

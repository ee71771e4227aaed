//! What only a busy day has.

use std::collections::BTreeSet;

use pgraft_failover::Lsn;

use super::connections::Connections;
use super::disturbance::Disturbance;
use super::promise::Promise;

#[derive(Debug, Default)]
pub(crate) struct Day {
    /// The only disturbance in this run.
    pub(crate) only: Option<Disturbance>,
    /// Whether the pauses of TCP grow without a limit.
    pub(crate) has_old_kernel: bool,
    pub(crate) connections: Connections,
    /// The positions at which a switch of the WAL has begun a segment.
    pub(crate) switches: BTreeSet<Lsn>,
    pub(crate) promise: Promise,
}

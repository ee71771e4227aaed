//! The state that exists only on a busy day (a run in which replay, disks and links take time).
//! Such a run disturbs a healthy cluster, and checks how long the commits are interrupted.

use std::collections::BTreeSet;

use pgraft_failover::Lsn;

use super::connections::Connections;
use super::disturbance::Disturbance;
use super::promise::EpisodeWatch;

#[derive(Debug, Default)]
pub(crate) struct BusyDay {
    /// If a test sets this, the run has only the hardest case of this kind of disturbance.
    pub(crate) only: Option<Disturbance>,
    /// Whether the pauses of TCP grow without a limit.
    pub(crate) has_old_kernel: bool,
    pub(crate) connections: Connections,
    /// The positions at which a switch of the WAL has begun a segment.
    pub(crate) switches: BTreeSet<Lsn>,
    /// Measures the effects of the present disturbance.
    pub(crate) episode_watch: EpisodeWatch,
}

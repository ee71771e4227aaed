//! Publishes the decisions of the *keeper* (this server's logic, without I/O) after each of its
//! steps: which commits may be acknowledged, and until when PostgreSQL may serve clients.
//!
//! The times go into the *fence*, shared memory that each backend compares with the clock. The
//! primary serves while it has a lease. A standby with *fresh reads* must show every acknowledged
//! commit; while it has a read lease, commits wait for its replay.

use std::sync::atomic::Ordering;

use pgraft_failover::Lsn;
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::Effects;
use tokio::sync::watch;

use super::{Hub, NS_PER_MS};
use crate::generation::TakeOverStage;

/// A deadline in the fence that never passes.
const FOREVER: u64 = u64::MAX;
/// A deadline in the fence that has always passed.
const EXPIRED: u64 = 0;
/// The value for `Fence::hold_since` that makes no transaction wait.
const NO_HOLD: u64 = 0;

/// Measures how long commits wait for the replay of standbys with a read lease.
#[derive(Clone, Copy, Default)]
pub(super) struct ReplayDelay {
    /// An LSN that the quorum has flushed but that may not be acknowledged yet, and since when, in
    /// ns.
    waiting: Option<(Lsn, u64)>,
    /// The exponential moving average of the waits.
    mean_ns: u64,
}

impl Hub {
    /// Watches the LSN up to which commits may be acknowledged.
    pub(crate) fn released_lsn(&self) -> watch::Receiver<Lsn> {
        self.released.subscribe()
    }

    /// Watches how far the WAL is flushed: on the primary by the quorum, otherwise by this server.
    pub(crate) fn durable_lsn(&self) -> watch::Receiver<Lsn> {
        self.durable.subscribe()
    }

    /// How long commits wait on average for the replay of standbys with a read lease.
    pub(crate) fn fresh_delay_ns(&self) -> u64 {
        self.replay_delay.get().mean_ns
    }

    /// Whether fresh reads are on. This server's own option overrides the cluster's setting.
    pub(crate) fn has_fresh_reads(&self) -> bool {
        self.options.fresh_reads.or_else(|| *self.fresh_reads.borrow()) == Some(true)
    }

    /// Whether fresh reads are on, but pgraft's extension in PostgreSQL has not declared that it
    /// supports them. An older version of it would answer with old data.
    pub(crate) fn ignores_fresh_reads(&self) -> bool {
        !self.fence.knows_fresh_reads.load(Ordering::Acquire) && self.has_fresh_reads()
    }

    /// Writes the result of a step into the fence. The durations in `effects` count from the time
    /// of that step, and 0 means that there is no such lease.
    pub(super) fn set_fence(&self, effects: &Effects) {
        let time_ns = self.time_ms.get() * NS_PER_MS;
        let is_primary = self.keeper().gate_leads();
        let deadline_after =
            |ms: u32| if ms == 0 { EXPIRED } else { time_ns + u64::from(ms) * NS_PER_MS };
        // A standby has replayed all commits that were acknowledged before `fresh_as_of`.
        self.fence.covered.advance(effects.fresh_as_of);
        self.fence.is_delayed.store(self.keeper().delay_ms().is_some(), Ordering::Release);
        // The end of the read lease. With `None`, sessions do not check that their reads are fresh.
        let fresh_until = if !self.has_fresh_reads() {
            None
        } else if is_primary {
            // A primary needs no read lease. But a promoted standby can have sessions with a stale
            // snapshot from before. So if the check was on, it stays on, with an endless lease.
            self.fence.demands_fresh_reads().then_some(FOREVER)
        } else {
            Some(deadline_after(effects.fresh_ms))
        };
        self.fence.fresh_until(fresh_until);
        // A standby refuses clients if other servers have formed a new cluster without it, if it
        // cannot keep its reads fresh, or if it lacks the cluster's authentication rules.
        let is_closed_by_take_over =
            self.take_over.borrow().as_ref().is_some_and(|it| it.stage == TakeOverStage::Closed);
        let is_barred = is_closed_by_take_over
            || self.ignores_fresh_reads()
            || self.keeper().is_closed_for_outdated_rules();
        // A readable standby serves without a deadline, and a primary until its lease ends.
        self.fence.open_until(match effects.is_readable && !is_barred {
            true => FOREVER,
            false => deadline_after(effects.lease_ms),
        });
        self.fence.is_stopping.store(self.keeper().is_stopping(), Ordering::Release);
        self.fence.ends_idle_sessions.store(self.keeper().ends_idle_sessions(), Ordering::Release);
        self.fence.decided_at_ns.store(time_ns, Ordering::Release);
        // New transactions are held back only while a primary lets its clients finish before a
        // stop.
        if !self.keeper().is_draining() {
            self.fence.hold_since(NO_HOLD);
        }
        // On the primary, this is how long the read leases that it has granted still last.
        if let Some(ms) = effects.read_lease_ms {
            let has_readers = ms > 0;
            let had_readers = self.fence.has_readers.swap(has_readers, Ordering::Relaxed);
            // The measurement starts anew when the last read lease ends.
            if had_readers && !has_readers {
                self.replay_delay.take();
            }
        }
    }

    /// Lets the commits up to this position be acknowledged, and measures their wait for the
    /// replay.
    pub(super) fn release_commits(&self, lsn: Lsn) {
        self.released.send_if_modified(|released| std::mem::replace(released, lsn) != lsn);
        let keeper = self.keeper();
        let durable = if keeper.gate_leads() { keeper.commit_lsn() } else { keeper.flushed().lsn };
        let is_new = self.durable.send_if_modified(|it| std::mem::replace(it, durable) != durable);
        // One LSN at a time is measured, from its flush by the quorum until it may be acknowledged.
        // `take` resets the measurement, and only a primary stores it again.
        let ReplayDelay { mut waiting, mut mean_ns } = self.replay_delay.take();
        if keeper.gate_leads() {
            if waiting.is_none() && is_new {
                waiting = Some((durable, now_ns()));
            }
            if let Some((measured_lsn, since_ns)) = waiting
                && measured_lsn <= lsn
            {
                waiting = None;
                mean_ns = (mean_ns * 15 + now_ns() - since_ns) / 16;
            }
            self.replay_delay.set(ReplayDelay { waiting, mean_ns });
        }
    }
}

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

/// Measures how long commits wait for the replay of standbys with a read lease.
#[derive(Clone, Copy, Default)]
pub(super) struct ReplayDelay {
    /// An LSN that the quorum has flushed but that is not released yet, and since when, in ns.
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

    pub(crate) fn fresh_delay_ns(&self) -> u64 {
        self.replay_delay.get().mean_ns
    }

    pub(crate) fn has_fresh_reads(&self) -> bool {
        self.options.fresh_reads.or_else(|| *self.fresh_reads.borrow()) == Some(true)
    }

    /// Whether fresh reads are on, but the extension has not declared that it supports them. An
    /// earlier release would answer with old data.
    pub(crate) fn ignores_fresh_reads(&self) -> bool {
        !self.fence.knows_fresh_reads.load(Ordering::Acquire) && self.has_fresh_reads()
    }

    pub(super) fn set_fence(&self, effects: &Effects) {
        let time_ns = self.time_ms.get() * NS_PER_MS;
        let is_primary = self.keeper().gate_leads();
        let deadline_after =
            |ms: u32| if ms == 0 { 0 } else { time_ns + u64::from(ms) * NS_PER_MS };
        self.fence.covered.advance(effects.fresh_as_of);
        self.fence.is_delayed.store(self.keeper().delay_ms().is_some(), Ordering::Release);
        self.fence.fresh_until(match is_primary {
            _ if !self.has_fresh_reads() => None,
            // A promoted standby keeps the check, because a snapshot from before can be old.
            true => self.fence.demands_fresh_reads().then_some(FOREVER),
            false => Some(deadline_after(effects.fresh_ms)),
        });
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
        if !self.keeper().is_draining() {
            self.fence.hold_since(0);
        }
        // The measurement starts anew when the last read lease ends.
        if let Some(ms) = effects.read_lease_ms
            && self.fence.has_readers.swap(ms > 0, Ordering::Relaxed)
            && ms == 0
        {
            self.replay_delay.take();
        }
    }

    /// Lets the commits up to this position be acknowledged, and measures their wait for the
    /// replay.
    pub(super) fn release_commits(&self, lsn: Lsn) {
        self.released.send_if_modified(|flushed| std::mem::replace(flushed, lsn) != lsn);
        let keeper = self.keeper();
        let durable = if keeper.gate_leads() { keeper.commit_lsn() } else { keeper.flushed().lsn };
        let is_new = self.durable.send_if_modified(|it| std::mem::replace(it, durable) != durable);
        let ReplayDelay { mut waiting, mut mean_ns } = self.replay_delay.take();
        if keeper.gate_leads() {
            waiting = waiting.or_else(|| is_new.then(|| (durable, now_ns())));
            if let Some((_, since_ns)) = waiting.take_if(|(at, _)| *at <= lsn) {
                mean_ns = (mean_ns * 15 + now_ns() - since_ns) / 16;
            }
            self.replay_delay.set(ReplayDelay { waiting, mean_ns });
        }
    }
}

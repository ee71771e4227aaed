//! Puts the leases that the supervisor has decided into the fence.

use std::sync::atomic::Ordering;

use pgraft_failover::Lsn;
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::Effects;
use tokio::sync::watch;

use super::{Hub, NS_PER_MS};
use crate::generation::TakeOverStage;

/// How long commits wait for the replay of fresh standbys.
#[derive(Clone, Copy, Default)]
pub(super) struct ReplayDelay {
    /// A position that waits only for that, and since when.
    waiting: Option<(Lsn, u64)>,
    mean_ns: u64,
}

impl Hub {
    pub(crate) fn released(&self) -> watch::Receiver<Lsn> {
        self.released.subscribe()
    }

    pub(crate) fn durable(&self) -> watch::Receiver<Lsn> {
        self.durable.subscribe()
    }

    pub(crate) fn fresh_delay_ns(&self) -> u64 {
        self.delay.get().mean_ns
    }

    pub(crate) fn has_fresh_reads(&self) -> bool {
        self.options.fresh_reads.or_else(|| *self.fresh_reads.borrow()) == Some(true)
    }

    /// Whether an earlier release of the extension would answer with old data.
    pub(crate) fn ignores_fresh_reads(&self) -> bool {
        !self.fence.knows_fresh_reads.load(Ordering::Acquire) && self.has_fresh_reads()
    }

    pub(super) fn set_fence(&self, effects: &Effects) {
        let (time_ns, leads) = (self.time_ms.get() * NS_PER_MS, self.keeper().gate_leads());
        let after = |ms: u32| if ms == 0 { 0 } else { time_ns + u64::from(ms) * NS_PER_MS };
        self.fence.covered.advance(effects.covered);
        self.fence.is_delayed.store(self.keeper().delay_ms().is_some(), Ordering::Release);
        self.fence.fresh_until(match leads {
            _ if !self.has_fresh_reads() => None,
            // A snapshot from before the promotion can be old.
            true => self.fence.demands_fresh_reads().then_some(u64::MAX),
            false => Some(after(effects.fresh_ms)),
        });
        let is_closed =
            self.record.borrow().as_ref().is_some_and(|it| it.stage == TakeOverStage::Closed);
        let is_barred =
            is_closed || self.ignores_fresh_reads() || self.keeper().shuts_clients_out();
        self.fence.open_until(match effects.is_readable && !is_barred {
            true => u64::MAX,
            false => after(effects.lease_ms),
        });
        self.fence.is_stopping.store(self.keeper().is_stopping(), Ordering::Release);
        self.fence.ends_idle_sessions.store(self.keeper().ends_idle_sessions(), Ordering::Release);
        self.fence.decided_at_ns.store(time_ns, Ordering::Release);
        if !self.keeper().is_draining() {
            self.fence.hold_since(0);
        }
        if let Some(ms) = effects.read_lease_ms
            && self.fence.has_readers.swap(ms > 0, Ordering::Relaxed)
            && ms == 0
        {
            self.delay.take();
        }
    }

    /// Lets the commits up to this position be acknowledged, and measures their wait for the
    /// replay.
    pub(super) fn release(&self, lsn: Lsn) {
        self.released.send_if_modified(|flushed| std::mem::replace(flushed, lsn) != lsn);
        let keeper = self.keeper();
        let durable = if keeper.gate_leads() { keeper.commit_lsn() } else { keeper.flushed().lsn };
        let is_new = self.durable.send_if_modified(|it| std::mem::replace(it, durable) != durable);
        let ReplayDelay { mut waiting, mut mean_ns } = self.delay.take();
        if keeper.gate_leads() {
            waiting = waiting.or_else(|| is_new.then(|| (durable, now_ns())));
            if let Some((_, since_ns)) = waiting.take_if(|(at, _)| *at <= lsn) {
                mean_ns = (mean_ns * 15 + now_ns() - since_ns) / 16;
            }
            self.delay.set(ReplayDelay { waiting, mean_ns });
        }
    }
}

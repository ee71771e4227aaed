//! Puts the leases that the supervisor has decided into the fence.

use std::sync::atomic::Ordering;

use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::{Effects, Supervisor};

use super::{NS_PER_MS, Server, State};

impl Server {
    pub(crate) fn has_fresh_reads(&self) -> bool {
        self.options.fresh_reads.or_else(|| self.state().config.fresh_reads()) == Some(true)
    }

    /// Whether an earlier release of the extension would answer with old data.
    pub(crate) fn ignores_fresh_reads(&self) -> bool {
        !self.fence.knows_fresh_reads.load(Ordering::Acquire) && self.has_fresh_reads()
    }

    pub(super) fn set_fence(&self, effects: &Effects) {
        let (time_ns, leads) = (self.state().present.time_ns, self.state().leads());
        let after = |ms: u32| if ms == 0 { 0 } else { time_ns + u64::from(ms) * NS_PER_MS };
        self.fence.covered.advance(effects.covered);
        self.fence.fresh_until(match leads {
            _ if !self.has_fresh_reads() => None,
            // A snapshot from before the promotion can be old.
            true => self.fence.demands_fresh_reads().then_some(u64::MAX),
            false => Some(after(effects.fresh_ms)),
        });
        self.fence.open_until(match effects.is_readable && !self.ignores_fresh_reads() {
            _ if self.state().is_stopping() => 0,
            true => u64::MAX,
            false => after(effects.lease_ms),
        });
        if !self.state().is_draining() {
            self.fence.hold_since(0);
        }
        if let Some(ms) = effects.lent_ms {
            self.change_quietly(|state| state.lent_until_ns = after(ms));
            if self.fence.has_readers.swap(ms > 0, Ordering::Relaxed) && ms == 0 {
                self.change(|state| state.present.delay_ns = 0);
            }
        }
    }

    /// Lets the commits up to this position be acknowledged, and measures their wait for the
    /// replay.
    pub(super) fn release(&self, lsn: u64) {
        self.confirmed.send_if_modified(|(flushed, _)| std::mem::replace(flushed, lsn) != lsn);
        let durable = self.state().present.supervisor.as_ref().map_or(0, Supervisor::durable);
        let is_new = self.durable.send_if_modified(|it| std::mem::replace(it, durable) != durable);
        self.change_quietly(|State { present, .. }| {
            present.delayed = present.delayed.or_else(|| is_new.then(|| (durable, now_ns())));
            if let Some((_, since_ns)) = present.delayed.take_if(|(at, _)| *at <= lsn) {
                present.delay_ns = (present.delay_ns * 15 + now_ns() - since_ns) / 16;
            }
        });
    }
}

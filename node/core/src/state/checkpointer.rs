//! The worker that runs checkpoints: it copies the write-ahead log of state.db into the database
//! file, so that writes need not do it. It reports the index up to which state.db is durable,
//! because only entries up to that index may be deleted from the Raft log. When the write-ahead log
//! has become large, the worker asks the applier to restart this log from its beginning.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pgraft_monitor::Histogram;
use pgraft_replica::Index;
use pgraft_store::{Checkpointer, Disk, OpenError};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::chain;
use crate::consensus::DriverEvent;
use crate::environment::Environment;
use crate::environment::worker::{self, WorkerEnded};

/// Longest interval between two checks of the size of the write-ahead log.
const CHECK_INTERVAL_MS: u64 = 500;
/// The same while the write-ahead log is empty, so that an idle node rarely wakes up.
const IDLE_INTERVAL_MS: u64 = 2_000;
/// A write-ahead log of this size or more is checkpointed at the next check.
const WAL_BYTES: u64 = 4 << 20;

/// Handle of the worker. The worker ends when the handle is dropped.
pub(crate) struct CheckpointWorker {
    _alive: oneshot::Sender<()>,
    generation: Arc<AtomicU64>,
    /// Durations of the checkpoints.
    pub(crate) times: Arc<Histogram>,
}

impl CheckpointWorker {
    /// Starts the worker on a generation of state.db. A small write-ahead log is checkpointed every
    /// `every_ms` milliseconds, so that the changes of an idle node become durable, too.
    pub(crate) fn start(
        env: &Arc<dyn Environment>,
        disk: Disk,
        generation: u64,
        every_ms: u64,
        is_wal_large: Arc<AtomicBool>,
        events: UnboundedSender<DriverEvent>,
    ) -> std::io::Result<(CheckpointWorker, WorkerEnded)> {
        let (alive, mut over) = oneshot::channel::<()>();
        let shared = Arc::new(AtomicU64::new(generation));
        let wanted = Arc::clone(&shared);
        let driver = events.clone();
        let times = Arc::<Histogram>::default();
        let (clock, durations) = (Arc::clone(env), Arc::clone(&times));
        let work = async move {
            let interval_ms = CHECK_INTERVAL_MS.min(every_ms);
            let checks_max = every_ms / interval_ms.max(1);
            let (open, checks, reported) = (None, 0, Index::ZERO);
            let mut work = Work {
                env: clock,
                disk,
                open,
                checks,
                checks_max,
                reported,
                is_wal_large,
                times: durations,
                interval_ms,
            };
            while timeout(Duration::from_millis(work.interval_ms.min(every_ms)), &mut over)
                .await
                .is_err()
            {
                match work.check(&wanted) {
                    Ok(None) => {}
                    Ok(Some(index)) => {
                        let _ended = driver.send(DriverEvent::Durable(index));
                    }
                    Err(OpenError::Fault(fault)) if fault.is_full() => {
                        tracing::warn!(fault = chain(&fault), "the checkpoint waits for space");
                    }
                    Err(error) => return Err(chain(&error)),
                }
            }
            Ok(())
        };
        let ended = worker::start(env, "checkpoint", events, work)?;
        Ok((CheckpointWorker { _alive: alive, generation: shared, times }, ended))
    }

    /// Continues with the generation of a received snapshot.
    pub(crate) fn switch(&self, generation: u64) {
        self.generation.store(generation, Ordering::Release);
    }
}

struct Work {
    env: Arc<dyn Environment>,
    disk: Disk,
    open: Option<(u64, Checkpointer)>,
    checks: u64,
    checks_max: u64,
    reported: Index,
    is_wal_large: Arc<AtomicBool>,
    times: Arc<Histogram>,
    /// Longest time until the next check.
    interval_ms: u64,
}

impl Work {
    fn check(&mut self, wanted: &AtomicU64) -> Result<Option<Index>, OpenError> {
        let generation = wanted.load(Ordering::Acquire);
        if self.open.as_ref().is_none_or(|(open, _)| *open != generation) {
            self.open = None;
            match Checkpointer::open(&self.disk, generation) {
                Ok(checkpointer) => self.open = Some((generation, checkpointer)),
                // A snapshot was installed meanwhile, and the old file was deleted. Try again
                // later.
                Err(OpenError::Missing { .. }) if wanted.load(Ordering::Acquire) != generation => {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
        let (_, checkpointer) = self.open.as_mut().expect("opened above");
        let bytes = checkpointer.wal_bytes()?;
        self.interval_ms = if bytes == 0 { IDLE_INTERVAL_MS } else { CHECK_INTERVAL_MS };
        self.checks += 1;
        if bytes == 0 || (bytes < WAL_BYTES && self.checks < self.checks_max) {
            return Ok(None);
        }
        self.checks = 0;
        let begun_ns = self.env.boottime_ns();
        let index = checkpointer.run()?;
        self.times.record(self.env.since(begun_ns));
        // The applier resets this.
        self.is_wal_large.fetch_or(checkpointer.is_wal_large(), Ordering::Relaxed);
        let has_advanced = index > self.reported;
        self.reported = self.reported.max(index);
        Ok(has_advanced.then_some(index))
    }
}

//! The worker that writes to raft.db. It writes all waiting entries with one transaction and one
//! fsync (step ③ of a write, see docs/INTERNALS.md). If the disk is full, the write is repeated
//! for some seconds before the node ends. Every other failure ends the node at once. An fsync that
//! failed is never repeated, because the kernel may have discarded the data.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgraft_monitor::Histogram;
use pgraft_replica::{Entry, Fetch, Index, Persist};
use pgraft_store::{Ballast, Disk, Fault, FullDisk, FullDiskAction, LogStore};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::chain;
use crate::consensus::DriverEvent;
use crate::environment::Environment;
use crate::environment::worker::{self, WorkerEnded};
use crate::node::data_dir::{self, Lock};

/// Maximum number of write jobs in one transaction.
const JOBS_MAX: usize = 512;
/// No job is added to a transaction that already has this many bytes, so that a slow disk confirms
/// writes regularly.
const TRANSACTION_BYTES_MAX: usize = 4 << 20;

/// A job for the log writer. Jobs are done in order.
#[derive(Debug)]
pub(crate) enum LogJob {
    /// Make entries durable. The result is `DriverEvent::Persisted`.
    Write(Persist),
    /// Replace the log and the state with a received snapshot. The result is
    /// `DriverEvent::Installed`.
    Install { task: Persist, generation: u64 },
    /// Read old entries. The result is `DriverEvent::Fetched`.
    Fetch(Fetch),
    /// Read entries for a client.
    Show { entries: Fetch, reply: oneshot::Sender<Vec<Entry>> },
    /// Delete the entries up to this index, which are not needed any more.
    Truncate(Index),
    /// Delete the ballast file, because the disk is full.
    ReleaseBallast,
    /// Store the addresses of the other members in the data directory.
    StoreMembers(Vec<String>),
}

impl LogJob {
    /// Total data size of the entries to write.
    fn bytes(&self) -> usize {
        let LogJob::Write(task) = self else { return 0 };
        task.entries.iter().map(|entry| entry.data.len()).sum()
    }
}

#[derive(Clone)]
pub(crate) struct LogWriter {
    env: Arc<dyn Environment>,
    jobs: UnboundedSender<LogJob>,
    /// Time since which a job is waiting or in progress, milliseconds of CLOCK_BOOTTIME; 0 if there
    /// is none.
    busy_since: Arc<AtomicU64>,
    write_times: Arc<Histogram>,
}

impl LogWriter {
    /// Starts the worker. It ends when the last handle is dropped, and then releases `lock`.
    pub(crate) fn start(
        env: &Arc<dyn Environment>,
        store: LogStore,
        lock: Lock,
        disk: &Disk,
        events: UnboundedSender<DriverEvent>,
    ) -> std::io::Result<(LogWriter, WorkerEnded)> {
        let (jobs, inbox) = unbounded_channel();
        let busy_since = Arc::new(AtomicU64::new(0));
        let write_times = Arc::<Histogram>::default();
        let mut worker = Worker {
            env: Arc::clone(env),
            store,
            dir: disk.dir.clone(),
            inbox,
            events: events.clone(),
            busy_since: Arc::clone(&busy_since),
            write_times: Arc::clone(&write_times),
            ballast: create_ballast(env, disk)?,
        };
        let work = async move {
            let ended = worker.run().await.map_err(|fault| chain(&fault));
            drop(worker);
            drop(lock);
            ended
        };
        let ended = worker::start(env, "log", events, work)?;
        Ok((LogWriter { env: Arc::clone(env), jobs, busy_since, write_times }, ended))
    }

    /// Sends a job to the worker. If the worker has ended, it has already reported the reason.
    pub(crate) fn submit(&self, job: LogJob) {
        let now = self.env.boottime_ms();
        let idle = self.busy_since.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        let _busy_already = idle;
        let _ended = self.jobs.send(job);
    }

    /// Number of write transactions since the node started.
    pub(crate) fn writes(&self) -> u64 {
        self.write_times.read().count()
    }

    /// Durations of the write transactions.
    pub(crate) fn write_times(&self) -> Arc<Histogram> {
        Arc::clone(&self.write_times)
    }

    /// Subtracts a time in which this process was suspended from the duration of the current job.
    pub(crate) fn discount_pause(&self, gap_ms: u64) {
        let now = self.env.boottime_ms();
        let later = |since: u64| (since != 0).then(|| (since + gap_ms).min(now));
        let _idle = self.busy_since.fetch_update(Ordering::Relaxed, Ordering::Relaxed, later);
    }

    /// How long a job has been waiting or in progress, in milliseconds; 0 if there is none.
    pub(crate) fn busy_ms(&self) -> u64 {
        match self.busy_since.load(Ordering::Relaxed) {
            0 => 0,
            since => self.env.boottime_ms().saturating_sub(since),
        }
    }
}

struct Worker {
    env: Arc<dyn Environment>,
    store: LogStore,
    /// The data directory.
    dir: PathBuf,
    inbox: UnboundedReceiver<LogJob>,
    events: UnboundedSender<DriverEvent>,
    busy_since: Arc<AtomicU64>,
    write_times: Arc<Histogram>,
    /// `None` until the file is created. This is done in the background, so as not to delay the
    /// first write.
    ballast: Arc<Mutex<Option<Ballast>>>,
}

impl Worker {
    async fn run(&mut self) -> Result<(), Fault> {
        let mut tasks = Vec::new();
        while let Some(job) = self.inbox.recv().await {
            let (mut next, mut bytes) = (Some(job), 0);
            while let Some(job) = next.take() {
                bytes += job.bytes();
                self.do_job(job, &mut tasks).await?;
                if tasks.len() < JOBS_MAX && bytes < TRANSACTION_BYTES_MAX {
                    next = self.inbox.try_recv().ok();
                }
            }
            self.write(&mut tasks).await?;
            self.run_maintenance().await?;
        }
        Ok(())
    }

    /// Does a job. A write job is only added to `tasks`, so that several are written together. The
    /// jobs that read, and `Install`, write the collected tasks first, to keep the order.
    async fn do_job(&mut self, job: LogJob, tasks: &mut Vec<Persist>) -> Result<(), Fault> {
        match job {
            LogJob::Write(task) => tasks.push(task),
            LogJob::Truncate(index) => self.store.truncate_up_to(index),
            LogJob::ReleaseBallast => self.release_ballast()?,
            LogJob::StoreMembers(addresses) => {
                if let Err(error) = data_dir::store_members(&self.dir, &addresses) {
                    tracing::warn!(%error, "the addresses of the members could not be stored");
                }
            }
            LogJob::Fetch(fetch) => {
                self.write(tasks).await?;
                let entries = self.timed(|store| store.read(fetch))?;
                self.send(DriverEvent::Fetched { low: fetch.low, entries });
            }
            LogJob::Show { entries, reply } => {
                self.write(tasks).await?;
                let _gone = reply.send(self.timed(|store| store.read(entries))?);
            }
            LogJob::Install { task, generation } => {
                self.write(tasks).await?;
                self.retry_if_full(|store| store.install(&task, generation)).await?;
                self.send(DriverEvent::Installed { task, generation });
            }
        }
        Ok(())
    }

    async fn write(&mut self, tasks: &mut Vec<Persist>) -> Result<(), Fault> {
        let Some(number) = tasks.last().map(|task| task.number) else { return Ok(()) };
        let begun_ns = self.env.boottime_ns();
        self.retry_if_full(|store| store.write(tasks)).await?;
        self.write_times.record(self.env.since(begun_ns));
        tasks.clear();
        tracing::trace!(number, "way of a write: ③ log");
        self.send(DriverEvent::Persisted(number));
        Ok(())
    }

    /// Calls the store and records when the call started. The driver checks this time, because a
    /// node whose disk does not answer must not be the leader.
    fn timed<T>(&mut self, call: impl FnOnce(&mut LogStore) -> T) -> T {
        self.busy_since.store(self.env.boottime_ms(), Ordering::Relaxed);
        let result = call(&mut self.store);
        let since = if self.inbox.is_empty() { 0 } else { self.env.boottime_ms() };
        self.busy_since.store(since, Ordering::Relaxed);
        result
    }

    /// Repeats a call while the disk is full, until retrying is given up.
    async fn retry_if_full(
        &mut self,
        call: impl Fn(&mut LogStore) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut full = FullDisk::default();
        loop {
            match self.timed(&call) {
                Err(fault) if fault.is_full() => self.make_space(fault, &mut full).await?,
                other => return other,
            }
        }
    }

    /// Frees space or waits, and returns when the call should be repeated. Nothing is acknowledged
    /// meanwhile.
    async fn make_space(&mut self, fault: Fault, full: &mut FullDisk) -> Result<(), Fault> {
        tracing::error!(
            fault = chain(&fault),
            "disk full: no write is acknowledged until there is free space"
        );
        self.send(DriverEvent::DiskFull);
        let held = self.ballast().as_ref().is_some_and(Ballast::held);
        match full.found(self.env.boottime_ms(), held) {
            FullDiskAction::ReleaseBallast => self.release_ballast(),
            FullDiskAction::RetryAfterMs(pause) => {
                tokio::time::sleep(Duration::from_millis(pause)).await;
                Ok(())
            }
            FullDiskAction::Stop => Err(fault),
        }
    }

    /// Deletes old entries and runs checkpoints while no job is waiting, so that they do not delay
    /// writes.
    async fn run_maintenance(&mut self) -> Result<(), Fault> {
        while self.idle()? {
            match self.inbox.try_recv() {
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Ok(()),
                Ok(job) => {
                    let mut tasks = Vec::new();
                    self.do_job(job, &mut tasks).await?;
                    self.write(&mut tasks).await?;
                }
            }
        }
        Ok(())
    }

    /// Deletes some old entries or runs a checkpoint. Returns whether there is more to do now. If
    /// the disk is full, this is done later.
    fn idle(&mut self) -> Result<bool, Fault> {
        match self.timed(LogStore::idle) {
            Err(fault) if fault.is_full() => {
                tracing::warn!(
                    fault = chain(&fault),
                    "disk full: old log entries cannot be deleted and no checkpoint can run"
                );
                Ok(false)
            }
            other => other,
        }
    }

    fn release_ballast(&self) -> Result<(), Fault> {
        self.ballast().as_mut().map_or(Ok(()), Ballast::release)
    }

    fn ballast(&self) -> MutexGuard<'_, Option<Ballast>> {
        self.ballast.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, event: DriverEvent) {
        let _driver_ended = self.events.send(event);
    }
}

/// Creates the ballast file in the background. It reserves disk space that is released when the
/// disk is full.
fn create_ballast(
    env: &Arc<dyn Environment>,
    disk: &Disk,
) -> std::io::Result<Arc<Mutex<Option<Ballast>>>> {
    let ballast = Arc::new(Mutex::new(None));
    let (place, disk) = (Arc::clone(&ballast), disk.clone());
    let work = async move {
        match Ballast::open(&disk) {
            Ok(ballast) => *place.lock().unwrap_or_else(PoisonError::into_inner) = Some(ballast),
            Err(fault) => tracing::warn!(
                fault = chain(&fault),
                "could not reserve disk space for the case that the disk is full"
            ),
        }
    };
    env.start("ballast", Box::pin(work))?;
    Ok(ballast)
}

#[cfg(test)]
mod tests {
    use pgraft_replica::NodeId;
    use pgraft_store::Identity;
    use pgraft_store::limits::BALLAST_BYTES;

    use super::*;
    use crate::environment::os::OperatingSystem;
    use crate::node::data_dir::DataDir;

    #[test]
    fn ballast_is_released_for_another_worker() {
        let folder = tempfile::tempdir().unwrap();
        let dir = DataDir::open(folder.path()).unwrap();
        let disk = Disk::new(dir.path());
        let node = NodeId::new(1).unwrap();
        let identity = Identity { cluster: 1, genesis_hash: [0; 32], node, incarnation: 1 };
        LogStore::create(&disk, &identity, b"genesis").unwrap();
        let (store, _) = LogStore::open(&disk).unwrap();
        let ballast = dir.path().join("ballast");
        std::fs::File::create(&ballast).unwrap().set_len(BALLAST_BYTES).unwrap();

        let env: Arc<dyn Environment> = {
            let (socket, timeout) = (PathBuf::new(), Duration::ZERO);
            Arc::new(OperatingSystem::new(socket, None, timeout, None, Default::default()))
        };
        let (events, _inbox) = unbounded_channel();
        let (log, ended) = LogWriter::start(&env, store, dir.lock(), &disk, events).unwrap();
        // Repeat the job: the ballast file is created in the background, so the log writer may not
        // own it yet.
        let is_released = (0..6_000).any(|_| {
            log.submit(LogJob::ReleaseBallast);
            std::thread::park_timeout(Duration::from_millis(10));
            !ballast.exists()
        });
        assert!(is_released);
        drop(log);
        ended.blocking_recv().unwrap();
    }
}

//! The worker threads that answer queries. They run read-only module instances on snapshots of
//! state.db, so queries do not block writes.
//!
//! Short queries need few workers. If no query ends for [`LONG`], the workers are busy with long
//! ones, and every waiting query gets a worker of its own. The operating system then divides the
//! CPU time among the threads. A query is stopped when its client has given up.
//!
//! Waking another thread costs as much as a short query. So queries and answers are passed between
//! the threads in batches: see [`Dispatcher`].

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use pgraft_host::{
    Fault, KeptEvent, Listed, LoadedModules, Querier, QueryResult, Rejection, RowListing,
    TableSnapshot,
};
use pgraft_replica::Index;
use pgraft_store::{Disk, OpenError, SnapshotSource, StateReader};
use pgraft_watch as watch;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use crate::chain;
use crate::clients::failures::stopping;
use crate::consensus::DriverEvent;
use crate::environment::Environment;
use crate::environment::worker::{self, WorkerEnded};
use crate::rpc::{Failure, FailureKind};
use crate::state::commits::CommitWaiter;
use crate::state::key_slots::slot_of;
use crate::state::last_writes::Unchanged;
use crate::state::query_cache::QueryCache;
use crate::state::shared_cache::SharedCache;
use crate::state::snapshots::{self, Chunks};
use crate::state::timer_failures::{self, TimerFailure};

/// Workers at the same time. More queries wait until a worker is free or their client gives up.
const WORKERS_MAX: usize = 32;
/// Module instances for other purposes: the applier, trial runs of changes, and modules being
/// loaded.
const OTHER_INSTANCES: usize = 4;
const _: () = assert!(
    WORKERS_MAX + OTHER_INSTANCES <= pgraft_host::Place::PostgreSql.instances_max() as usize
);
/// A worker that gets no query for this long ends, and closes its connection to state.db.
const IDLE: Duration = Duration::from_secs(10);

/// Workers for short queries.
const SHORT_WORKERS: usize = 2;
/// A second worker starts if more queries wait than this.
const WAITING_MAX: usize = 64;
/// Queries share a snapshot for at most this long. An open snapshot lets the WAL grow.
const SNAPSHOT_MS_MAX: u64 = 10;
/// A query that takes this long must not delay others.
const LONG: Duration = Duration::from_millis(10);

/// A query, as a function that a worker calls with its `Querier`.
type Work = Box<dyn FnOnce(Result<&mut Querier, Fault>, &Dispatcher) -> Result<(), ()> + Send>;

/// A query that waits for a worker.
struct QueryJob {
    work: Work,
    /// The query must see this log entry.
    index: Index,
    dispatcher: Arc<Dispatcher>,
}

/// A task that calls workers and delivers their answers. Each thread that waits for queries has
/// one. It is woken by new queries, by a worker that has finished a batch, and after [`LONG`].
#[derive(Default)]
struct Dispatcher {
    /// Each function delivers one answer.
    answers: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
    wake: Notify,
}

impl Dispatcher {
    /// Runs until no query refers to it.
    async fn run(mut self: Arc<Dispatcher>, shared: Arc<Shared>) {
        let mut check = pin!(sleep(LONG));
        loop {
            tokio::select! {
                biased;
                () = &mut check => {
                    shared.start_more_if_stuck();
                    check.set(sleep(LONG));
                }
                () = self.wake.notified() => shared.call_worker_if_needed(),
            }
            self = match Arc::try_unwrap(self) {
                Ok(unused) => return unused.deliver(),
                Err(in_use) => in_use,
            };
            self.deliver();
        }
    }

    fn deliver(&self) {
        let answers = std::mem::take(&mut *lock(&self.answers));
        answers.into_iter().for_each(|deliver| deliver());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Handle of the readers. The workers end after [`Readers::close`].
#[derive(Clone)]
pub(crate) struct Readers {
    shared: Arc<Shared>,
    /// Shared by the queries of one thread.
    dispatcher: Arc<Mutex<Weak<Dispatcher>>>,
}

struct Shared {
    env: Arc<dyn Environment>,
    machines: Arc<LoadedModules>,
    disk: Disk,
    events: UnboundedSender<DriverEvent>,
    generation: AtomicU64,
    applied: watch::Receiver<Index>,
    committed: CommitWaiter,
    cache: Mutex<QueryCache>,
    pool: Mutex<Pool>,
}

#[derive(Default)]
struct Pool {
    is_closed: bool,
    waiting: VecDeque<QueryJob>,
    workers: Vec<WorkerEnded>,
    workers_alive: usize,
    /// Workers that wait for a call. The last one is called first, because its cache is the newest.
    workers_idle: Vec<oneshot::Sender<()>>,
    /// When a worker last looked for a query, or a worker was last called; milliseconds of
    /// CLOCK_BOOTTIME.
    progress_ms: u64,
}

impl Pool {
    fn workers_busy(&self) -> usize {
        self.workers_alive - self.workers_idle.len()
    }
}

impl Readers {
    /// Creates the readers for a generation of state.db. Workers are started when they are needed.
    pub(crate) fn new(
        env: &Arc<dyn Environment>,
        machines: &Arc<LoadedModules>,
        disk: &Disk,
        generation: u64,
        events: &UnboundedSender<DriverEvent>,
        (applied, committed): (watch::Receiver<Index>, CommitWaiter),
    ) -> Readers {
        let shared = Shared {
            env: Arc::clone(env),
            machines: Arc::clone(machines),
            disk: disk.clone(),
            events: events.clone(),
            generation: AtomicU64::new(generation),
            applied,
            committed,
            cache: Mutex::default(),
            pool: Mutex::default(),
        };
        Readers { shared: Arc::new(shared), dispatcher: Arc::default() }
    }

    /// A handle of the same workers, for the queries of another thread.
    pub(crate) fn for_other_thread(&self) -> Readers {
        Readers { shared: Arc::clone(&self.shared), dispatcher: Arc::default() }
    }

    /// Makes all following queries read this generation, after a snapshot was installed.
    pub(crate) fn switch(&self, generation: u64, index: Index) {
        // The lock keeps a query from taking the old generation for the state at `index`.
        let mut writes = self.shared.committed.last_writes();
        writes.record(index, None);
        self.shared.generation.store(generation, Ordering::Release);
    }

    /// Tells the cache about all further writes, until [`Readers::close`].
    pub(crate) fn share_writes(&self, cache: Arc<SharedCache>) {
        let mut writes = self.shared.committed.last_writes();
        writes.share(cache);
        if self.shared.pool().is_closed {
            writes.stop_sharing();
        }
    }

    /// Ends the workers. Later queries fail because the node is stopping.
    pub(crate) fn close(&self) {
        self.shared.committed.last_writes().stop_sharing();
        let mut pool = self.shared.pool();
        pool.is_closed = true;
        pool.waiting.clear();
        pool.workers_idle.clear();
    }

    /// Returns the workers, so that the caller can wait for their end after [`Readers::close`].
    pub(crate) fn take_workers(&self) -> Vec<WorkerEnded> {
        std::mem::take(&mut self.shared.pool().workers)
    }

    /// Waits until state.db contains all entries that were applied before this call. Returns its
    /// generation.
    pub(crate) async fn generation(&self) -> Result<u64, Failure> {
        self.see(self.unchanged(None).since).await?;
        Ok(self.shared.generation.load(Ordering::Acquire))
    }

    /// Announces a request that waits for the next entries, but reads nothing.
    pub(crate) fn announce_wait(&self) {
        self.shared.committed.request_entries();
    }

    /// Waits until this node has applied the entry `index`. Returns the last applied entry; `None`
    /// if the node has ended.
    pub(crate) async fn wait_until_applied(&self, index: Index) -> Option<Index> {
        let mut applied = self.shared.applied.clone();
        loop {
            let last = *applied.borrow_and_update();
            if last >= index {
                return Some(last);
            }
            self.shared.committed.request_entries();
            applied.changed().await.ok()?;
        }
    }

    /// The states that give the same result as the last applied one; see [`slot_of`].
    fn unchanged(&self, slot: Option<usize>) -> Unchanged {
        self.shared.committed.last_writes().unchanged(slot)
    }

    /// Waits until queries see the entry `index`.
    async fn see(&self, index: Index) -> Result<(), Failure> {
        self.shared.committed.contains(index).await.then_some(()).ok_or_else(stopping)
    }

    /// Runs a query of a machine on this node's state.
    pub(crate) async fn query(
        &self,
        machine: String,
        principal: String,
        request: Vec<u8>,
    ) -> Result<QueryResult, Failure> {
        let slot = slot_of(&machine, &request);
        let (query, unchanged) = ((machine, request), self.unchanged(slot));
        if let Some(result) = lock(&self.shared.cache).get(&query, unchanged.since) {
            return Ok(unchanged.update(result));
        }
        let work = move |querier: &mut Querier| {
            querier.query(&query.0, &principal, &query.1).map(|result| (query, result))
        };
        let (query, result) = self.ask_from(unchanged.since, work).await?;
        let result = unchanged.update(result);
        lock(&self.shared.cache).add(query, &result, slot.is_some());
        Ok(result)
    }

    /// Runs a command that changes nothing, on this node's state.
    pub(crate) async fn evaluate(
        &self,
        machine: String,
        principal: String,
        payload: Vec<u8>,
    ) -> Result<QueryResult, Failure> {
        self.ask(move |querier| querier.evaluate(&machine, &principal, &payload)).await
    }

    /// Asks a machine whether it would accept a command, on the newest committed state of this
    /// node.
    pub(crate) async fn check(
        &self,
        machine: String,
        principal: String,
        payload: Bytes,
        now_ms: Option<u64>,
    ) -> Result<QueryResult, Failure> {
        self.ask(move |querier| querier.check(&machine, &principal, &payload, now_ms)).await
    }

    /// Lists all machines.
    pub(crate) async fn machines(&self) -> Result<Vec<Listed>, Failure> {
        self.ask(Querier::machines).await
    }

    /// Lists all machines, each with the failure of its last wake-up.
    pub(crate) async fn machines_with_timers(
        &self,
    ) -> Result<Vec<(Listed, Option<TimerFailure>)>, Failure> {
        let dir = self.shared.disk.dir.clone();
        let with_failure = move |listed: Listed| {
            let failure = timer_failures::read(&dir, &listed.name);
            (listed, failure)
        };
        self.ask(|querier| Ok(querier.machines()?.into_iter().map(with_failure).collect())).await
    }

    /// Stored events of a machine; `None` if there is no such machine.
    pub(crate) async fn events(
        &self,
        machine: String,
        since: u64,
        limit: u32,
    ) -> Result<Option<Vec<KeptEvent>>, Failure> {
        self.ask(move |querier| querier.events(&machine, since, limit)).await
    }

    /// Opens a snapshot of the newest committed state of this node, for a client.
    pub(crate) async fn snapshot(&self) -> Result<Chunks, Failure> {
        let source = SnapshotSource::open(&self.shared.disk, self.generation().await?);
        let source = source.map_err(|error| chain(&error));
        let chunks = source.and_then(|source| {
            snapshots::read_ahead(&*self.shared.env, source).map_err(|error| error.to_string())
        });
        chunks.map_err(unreadable)
    }

    /// Opens the rows of a machine in the newest committed state of this node.
    pub(crate) async fn rows(
        &self,
        machine: &str,
        table: Option<&str>,
    ) -> Result<Result<Chunks, Rejection>, Failure> {
        let Shared { disk, machines, env, .. } = &*self.shared;
        let reader = StateReader::open(disk, self.generation().await?).map_err(Fault::from);
        let listing = reader.and_then(|reader| RowListing::open(machines, reader, machine, table));
        let mut listing = match listing.map_err(|fault| unreadable(chain(&fault)))? {
            Ok(listing) => listing,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let read = move || Ok(listing.next_part().map_err(|it| chain(&it))?.map(Bytes::from));
        snapshots::chunks_of(&**env, read).map(Ok).map_err(|error| unreadable(error.to_string()))
    }

    /// Starts a thread for `work`, with a snapshot of the newest committed state of this node.
    pub(crate) async fn with_table_snapshot<F: Future<Output = ()> + Send + 'static>(
        &self,
        work: impl FnOnce(TableSnapshot, Arc<LoadedModules>) -> F,
    ) -> Result<(), Failure> {
        let Shared { disk, machines, env, .. } = &*self.shared;
        let reader = StateReader::open(disk, self.generation().await?).map_err(Fault::from);
        let snapshot = reader.and_then(TableSnapshot::open).map_err(|it| unreadable(chain(&it)))?;
        let work = Box::pin(work(snapshot, Arc::clone(machines)));
        env.start("tables", work).map_err(|error| unreadable(error.to_string()))
    }

    /// Runs `work` on a worker. It sees all entries that were applied before this call. Dropping
    /// the returned future stops the work.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Querier) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Failure> {
        self.ask_from(self.unchanged(None).since, work).await
    }

    /// Like [`Readers::ask`], on any state that contains the entry `index`.
    async fn ask_from<T: Send + 'static>(
        &self,
        index: Index,
        work: impl FnOnce(&mut Querier) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Failure> {
        self.see(index).await?;
        let (reply, answer) = oneshot::channel();
        let given_up = GivenUp::default();
        let is_given_up = Arc::clone(&given_up.0);
        let work = Box::new(move |querier: Result<&mut Querier, Fault>, to: &Dispatcher| {
            if reply.is_closed() {
                return Ok(());
            }
            let work = |querier: &mut Querier| {
                querier.stop_when(is_given_up);
                work(querier)
            };
            let result = querier.and_then(work).map_err(|fault| {
                tracing::error!(fault = chain(&fault), "query failed");
                Failure::new(FailureKind::Internal, format!("query failed: {}", chain(&fault)))
            });
            let worked = result.as_ref().map_or(Err(()), |_| Ok(()));
            lock(&to.answers).push(Box::new(move || _ = reply.send(result)));
            worked
        });
        // If the readers are closed, the job is dropped, and `answer` fails below.
        self.shared.submit(QueryJob { work, index, dispatcher: self.dispatcher() });
        answer.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Returns the dispatcher of this thread. Starts one if none is running.
    fn dispatcher(&self) -> Arc<Dispatcher> {
        let mut running = lock(&self.dispatcher);
        running.upgrade().unwrap_or_else(|| {
            let new = Arc::<Dispatcher>::default();
            *running = Arc::downgrade(&new);
            tokio::spawn(Arc::clone(&new).run(Arc::clone(&self.shared)));
            new
        })
    }
}

pub(crate) fn unreadable(why: String) -> Failure {
    Failure::new(FailureKind::Internal, format!("the state cannot be read: {why}"))
}

/// Set to true when the client does not wait for the answer any more.
#[derive(Default)]
struct GivenUp(Arc<AtomicBool>);

impl Drop for GivenUp {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    /// Adds a job to those that wait.
    fn submit(&self, job: QueryJob) {
        let mut pool = self.pool();
        if !pool.is_closed {
            job.dispatcher.wake.notify_one();
            pool.waiting.push_back(job);
        }
    }

    /// Calls a worker if too few are busy for the waiting jobs.
    fn call_worker_if_needed(self: &Arc<Shared>) {
        let mut pool = self.pool();
        let busy = pool.workers_busy();
        if busy < SHORT_WORKERS && pool.waiting.len() > busy * WAITING_MAX {
            self.call_worker(&mut pool);
        }
    }

    /// Calls a worker for each waiting query, if no query has ended for a while. Otherwise makes
    /// sure that all workers for short queries are busy.
    fn start_more_if_stuck(self: &Arc<Shared>) {
        let (mut pool, now_ms) = (self.pool(), self.env.boottime_ms());
        if u128::from(now_ms.saturating_sub(pool.progress_ms)) < LONG.as_millis() {
            if pool.workers_busy() < SHORT_WORKERS && !pool.waiting.is_empty() {
                self.call_worker(&mut pool);
            }
            return;
        }
        for _ in 0..pool.waiting.len() {
            if !self.call_worker(&mut pool) {
                return;
            }
        }
    }

    /// Wakes an idle worker, or starts one. Returns false if no further worker is possible now.
    fn call_worker(self: &Arc<Shared>, pool: &mut Pool) -> bool {
        pool.progress_ms = self.env.boottime_ms();
        if let Some(idle) = pool.workers_idle.pop() {
            let _node_ended = idle.send(());
            return true;
        }
        if pool.workers_alive == WORKERS_MAX {
            return false;
        }
        let worker = Arc::clone(self);
        let work = async move {
            worker.run().await;
            Ok(())
        };
        match worker::start(&self.env, "read", self.events.clone(), work) {
            Ok(ended) => {
                pool.workers_alive += 1;
                pool.workers.retain_mut(|worker| worker.try_recv() == Err(TryRecvError::Empty));
                pool.workers.push(ended);
                true
            }
            // An existing worker will do the job, or `start_more_if_stuck` will try again.
            Err(error) => {
                tracing::warn!(%error, "no further thread for queries could be started");
                false
            }
        }
    }

    /// Does jobs until none arrives for a while.
    async fn run(&self) {
        let (mut open, mut opened_ms): (Option<(u64, Querier)>, u64) = (None, 0);
        let mut last_dispatcher: Option<Arc<Dispatcher>> = None;
        loop {
            let (job, now_ms) = (self.next(), self.env.boottime_ms());
            let next = job.as_ref().map(|job| &job.dispatcher);
            let has_more = |last: &_| next.is_some_and(|next| Arc::ptr_eq(next, last));
            if let Some(finished) = last_dispatcher.take_if(|last| !has_more(last)) {
                finished.wake.notify_one();
            }
            if job.is_none() || now_ms.saturating_sub(opened_ms) >= SNAPSHOT_MS_MAX {
                opened_ms = now_ms;
                open = open.and_then(|(generation, mut querier)| {
                    querier.close_snapshot().is_ok().then_some((generation, querier))
                });
            }
            if let Some(QueryJob { work, index, dispatcher }) = job {
                if work(self.querier(&mut open, index), last_dispatcher.insert(dispatcher)).is_err()
                {
                    // A connection that failed is not used again.
                    open = None;
                }
            } else if !self.wait_for_call().await {
                return;
            }
        }
    }

    fn next(&self) -> Option<QueryJob> {
        let mut pool = self.pool();
        pool.progress_ms = self.env.boottime_ms();
        pool.waiting.pop_front()
    }

    /// Waits until a job is there. Returns false if the worker must end; it is then already
    /// subtracted from `workers_alive`.
    async fn wait_for_call(&self) -> bool {
        let (call, mut called) = oneshot::channel();
        {
            let mut pool = self.pool();
            if !pool.waiting.is_empty() {
                return true;
            }
            if pool.is_closed {
                pool.workers_alive -= 1;
                return false;
            }
            pool.workers_idle.push(call);
        }
        if timeout(IDLE, &mut called).await.is_ok() {
            return true;
        }
        let mut pool = self.pool();
        // It may have been called at the last moment.
        if called.try_recv().is_ok() {
            return true;
        }
        drop(called);
        pool.workers_idle.retain(|call| !call.is_closed());
        pool.workers_alive -= 1;
        false
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        lock(&self.pool)
    }

    /// Returns the worker's querier, with a snapshot that contains the entry `index`.
    fn querier<'a>(
        &self,
        open: &'a mut Option<(u64, Querier)>,
        index: Index,
    ) -> Result<&'a mut Querier, Fault> {
        let wanted = self.generation.load(Ordering::Acquire);
        let fresh = match open.take() {
            Some((generation, querier)) if generation == wanted => (generation, querier),
            _ => match StateReader::open(&self.disk, wanted) {
                Ok(reader) => (wanted, Querier::open(Arc::clone(&self.machines), reader)?),
                // A snapshot was installed meanwhile, and the old file was deleted.
                Err(OpenError::Missing { .. })
                    if self.generation.load(Ordering::Acquire) != wanted =>
                {
                    return self.querier(open, index);
                }
                Err(error) => return Err(Fault::Open(error)),
            },
        };
        let querier = &mut open.insert(fresh).1;
        querier.reuse_snapshot(index)?;
        Ok(querier)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use pgraft_host::Place;
    use pgraft_store::StateStore;
    use pgraft_transport::AnyNet;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::environment::os::OperatingSystem;
    use crate::environment::{Compiling, Work};
    use crate::state::commits;

    /// An environment like `OperatingSystem`, except that the first attempts to start a thread
    /// fail.
    struct FewThreads {
        system: OperatingSystem,
        failures: AtomicU64,
    }

    impl Environment for FewThreads {
        fn peers(&self) -> AnyNet {
            self.system.peers()
        }

        fn clients(&self) -> (AnyNet, String) {
            self.system.clients()
        }

        fn wall_ms(&self) -> u64 {
            self.system.wall_ms()
        }

        fn boottime_ns(&self) -> u64 {
            self.system.boottime_ns()
        }

        fn random(&self) -> Result<u64, String> {
            self.system.random()
        }

        fn start(&self, name: &str, work: Work) -> io::Result<()> {
            let left = |failures: u64| failures.checked_sub(1);
            match self.failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, left) {
                Ok(_) => Err(io::ErrorKind::WouldBlock.into()),
                Err(_) => self.system.start(name, work),
            }
        }

        fn compile(&self, component: Arc<[u8]>, priority: crate::Priority) -> Compiling {
            self.system.compile(component, priority)
        }
    }

    fn with_failures(failures: u64) -> Arc<dyn Environment> {
        let (socket, time_limit) = (std::path::PathBuf::new(), Duration::ZERO);
        let system = OperatingSystem::new(socket, None, time_limit, None, Default::default());
        Arc::new(FewThreads { system, failures: AtomicU64::new(failures) })
    }

    #[tokio::test(start_paused = true)]
    async fn the_applier_is_asked_for_entries_as_long_as_somebody_waits() {
        let folder = tempfile::tempdir().unwrap();
        let (env, disk) = (with_failures(0), Disk::new(folder.path()));
        let machines = Arc::new(LoadedModules::new(Place::PostgreSql, &[]).unwrap());
        let (applied, applied_seen) = watch::channel(Index::ZERO);
        let (applier, committed) = commits::channel(Index::ZERO);
        let seen = (applied_seen, committed);
        let readers = Readers::new(&env, &machines, &disk, 0, &unbounded_channel().0, seen);
        let waiter = tokio::spawn(async move { readers.wait_until_applied(Index(2)).await });
        let mut last = Index::ZERO;
        while timeout(IDLE, applier.wait_until_needed()).await.is_ok() {
            last = last.next();
            applied.send_replace(last);
        }
        assert_eq!(last, Index(2));
        assert_eq!(waiter.await.unwrap(), Some(Index(2)));
    }

    #[tokio::test]
    async fn a_query_waits_until_a_thread_can_be_started() {
        let folder = tempfile::tempdir().unwrap();
        let (env, disk) = (with_failures(3), Disk::new(folder.path()));
        let _state = StateStore::open(&disk, 0).unwrap();
        let machines = Arc::new(LoadedModules::new(Place::PostgreSql, &[]).unwrap());
        let (events, mut inbox) = unbounded_channel();
        let (_applied, applied_seen) = watch::channel(Index::ZERO);
        let (_commits, committed) = commits::channel(Index::ZERO);
        let seen = (applied_seen, committed);
        let readers = Readers::new(&env, &machines, &disk, 0, &events, seen);
        assert!(readers.machines().await.unwrap().is_empty());
        assert!(inbox.try_recv().is_err(), "the node does not end");
        readers.close();
    }
}

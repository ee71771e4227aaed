//! The worker that writes to state.db. It applies committed entries to the machines (step ⑥ of a
//! write, see docs/INTERNALS.md).
//!
//! A commit writes every changed page, even if a transaction changed only a few bytes of it. While
//! nobody reads, a transaction therefore stays open for up to [`COMMIT_AFTER`], and clients get
//! their replies before the commit: the entries are safe in the log. A query that needs a newer
//! state waits for a commit, see `commits.rs`. After a crash, the node applies the entries again.
//!
//! On a follower, usually nobody waits for an entry. The applier then collects entries for up to
//! [`BATCH_INTERVAL`], because one large batch needs less CPU time than many small ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgraft_host::{Applied, Applier, Fault};
use pgraft_monitor::Histogram;
use pgraft_replica::{Committed, Persist};
use pgraft_store::{Disk, FullDisk, FullDiskAction, StateStore};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::chain;
use crate::consensus::DriverEvent;
use crate::environment::Environment;
use crate::environment::worker::{self, WorkerEnded};
use crate::machines::compiler::Priority;
use crate::machines::module_loader::{ModuleLoader, Readiness, short};
use crate::node::finding::Finding;
use crate::state::commits::{self, CommitNotifier};
use crate::state::{ApplierReport, Space, timer_failures};

/// When a batch has this many entries, it is applied before the next job is taken.
const ENTRIES_MAX: usize = 64;
/// A transaction of state.db is committed after this time, even if nobody reads.
const COMMIT_AFTER: Duration = Duration::from_millis(500);
/// A transaction is also committed when its entries reach this size, because they stay in memory
/// until the commit.
const UNCOMMITTED_BYTES_MAX: usize = 8 << 20;
/// While nobody waits for entries, this is the shortest time from one batch to the next.
const BATCH_INTERVAL: Duration = Duration::from_millis(25);

/// A job for the applier. Jobs are done in order.
#[derive(Debug)]
pub(crate) enum ApplyJob {
    /// Apply entries. The result is `DriverEvent::Applied`.
    Apply(Vec<Committed>),
    /// Continue with the state of a received snapshot. The result is `DriverEvent::Switched`.
    Switch { task: Persist, generation: u64 },
}

/// Handle of the worker. The worker ends when the handle is dropped.
pub(crate) struct ApplyWorker {
    jobs: UnboundedSender<ApplyJob>,
    /// How long it took to apply each batch.
    pub(crate) times: Arc<Histogram>,
    /// The disk space that the data uses.
    pub(crate) space: Arc<Space>,
    /// Lets queries wait for a commit.
    pub(crate) committed: commits::CommitWaiter,
}

impl ApplyWorker {
    pub(crate) fn start(
        env: &Arc<dyn Environment>,
        loader: Arc<ModuleLoader>,
        disk: Disk,
        applier: Applier,
        is_wal_large: Arc<AtomicBool>,
        events: UnboundedSender<DriverEvent>,
    ) -> std::io::Result<(ApplyWorker, WorkerEnded)> {
        let (jobs, inbox) = unbounded_channel();
        let times = Arc::<Histogram>::default();
        let space = Arc::<Space>::default();
        let (commits, committed) = commits::channel(applier.meta().applied);
        let worker = Worker {
            env: Arc::clone(env),
            loader,
            disk,
            events: events.clone(),
            commits,
            is_wal_large,
            times: Arc::clone(&times),
            space: Arc::clone(&space),
        };
        let work = async move {
            match worker.run(inbox, applier).await {
                Err(fault @ Fault::Diverged { .. }) => {
                    worker.send(DriverEvent::Excluded(Finding::unusable_files(&fault)));
                    Ok(())
                }
                ended => ended.map_err(|fault| chain(&fault)),
            }
        };
        let ended = worker::start(env, "apply", events, work)?;
        Ok((ApplyWorker { jobs, times, space, committed }, ended))
    }

    /// Sends a job to the worker. If the worker has ended, it has already reported the reason.
    pub(crate) fn submit(&self, job: ApplyJob) {
        let _ended = self.jobs.send(job);
    }
}

struct Worker {
    env: Arc<dyn Environment>,
    loader: Arc<ModuleLoader>,
    disk: Disk,
    events: UnboundedSender<DriverEvent>,
    commits: CommitNotifier,
    /// Set by the checkpointer.
    is_wal_large: Arc<AtomicBool>,
    times: Arc<Histogram>,
    space: Arc<Space>,
}

impl Worker {
    async fn run(
        &self,
        mut inbox: UnboundedReceiver<ApplyJob>,
        mut applier: Applier,
    ) -> Result<(), Fault> {
        let mut batch: Vec<Committed> = Vec::new();
        let (mut commit_at, mut uncommitted_bytes) = (Instant::now(), 0);
        self.space.update(&mut applier)?;
        while let Some(job) = self.next_job(&mut inbox, &mut applier, commit_at).await? {
            let begun = Instant::now();
            if applier.is_committed() {
                (commit_at, uncommitted_bytes) = (begun + COMMIT_AFTER, 0);
            }
            let mut next = Some(job);
            while let Some(job) = next.take() {
                match job {
                    ApplyJob::Apply(entries) => batch.extend(entries),
                    ApplyJob::Switch { task, generation } => {
                        assert!(batch.is_empty(), "a snapshot is installed with nothing in flight");
                        // Queries may already wait for the last entries.
                        if unless_full(applier.commit().map(|()| true))? {
                            self.commits.reached(applier.meta().applied);
                        }
                        applier = self.switch(applier, &task, generation).await?;
                        self.space.update(&mut applier)?;
                        self.commits.reached(applier.meta().applied);
                        let report = ApplierReport::of(&applier);
                        self.send(DriverEvent::Switched { task, generation, report });
                    }
                }
                if batch.len() < ENTRIES_MAX {
                    next = inbox.try_recv().ok();
                }
            }
            self.apply_all(&mut applier, &batch).await?;
            applier.prepare_instance();
            uncommitted_bytes += batch.iter().map(|one| one.entry.data.len()).sum::<usize>();
            if uncommitted_bytes >= UNCOMMITTED_BYTES_MAX {
                self.commit(&mut applier).await?;
                self.space.update(&mut applier)?;
            } else if batch.len() < ENTRIES_MAX {
                let needed = self.commits.wait_until_needed();
                let _either = timeout_at(begun + BATCH_INTERVAL, needed).await;
            }
            batch.clear();
        }
        // The next start would otherwise apply the last entries again.
        unless_full(applier.commit().map(|()| true))?;
        Ok(())
    }

    /// Waits for the next job. Meanwhile, commits the open transaction when a query waits for it or
    /// at `commit_at`, and then shortens the files of state.db.
    async fn next_job(
        &self,
        inbox: &mut UnboundedReceiver<ApplyJob>,
        applier: &mut Applier,
        commit_at: Instant,
    ) -> Result<Option<ApplyJob>, Fault> {
        if !applier.is_committed() {
            tokio::select! {
                biased;
                () = self.commits.wait_for_request() => {}
                () = sleep_until(commit_at) => {}
                job = inbox.recv() => return Ok(job),
            }
            self.commit(applier).await?;
            self.space.update(applier)?;
        }
        self.restart_large_wal(applier)?;
        // Each step is short, and a new job is done before the next step.
        while inbox.is_empty() && !inbox.is_closed() && unless_full(applier.shrink())? {
            self.restart_large_wal(applier)?;
            tokio::task::yield_now().await;
        }
        Ok(inbox.recv().await)
    }

    fn restart_large_wal(&self, applier: &mut Applier) -> Result<(), Fault> {
        if self.is_wal_large.swap(false, Ordering::Relaxed) {
            unless_full(applier.restart_wal())?;
        }
        Ok(())
    }

    /// Applies the batch. If an entry needs a module that is not loaded, the entries before it are
    /// applied first, because they may contain the module's bytes.
    async fn apply_all(&self, applier: &mut Applier, batch: &[Committed]) -> Result<(), Fault> {
        let (mut rest, mut until) = (batch, batch.len().min(ENTRIES_MAX));
        while !rest.is_empty() {
            let begun_ns = self.env.boottime_ns();
            match self.apply(applier, &rest[..until]).await {
                Ok(applied) => {
                    self.times.record(self.env.since(begun_ns));
                    // Update the used space before clients get their replies, so that their next
                    // requests are checked against the new value.
                    self.space.update(applier)?;
                    let done = applied.len();
                    tracing::trace!(entries = done, "way of a write: ⑥ apply");
                    self.send(DriverEvent::Applied { applied, report: ApplierReport::of(applier) });
                    rest = &rest[done..];
                    until = rest.len().min(ENTRIES_MAX);
                }
                Err(Fault::MissingModule { index, .. }) if rest[0].entry.index < index => {
                    until = rest.partition_point(|one| one.entry.index < index);
                }
                Err(missing) => {
                    self.provide(applier, missing).await?;
                    until = rest.len().min(ENTRIES_MAX);
                }
            }
        }
        Ok(())
    }

    /// Compiles and loads the module that `missing` names.
    async fn provide(&self, applier: &mut Applier, missing: Fault) -> Result<(), Fault> {
        let Fault::MissingModule { machine, sha256, .. } = &missing else { return Err(missing) };
        // The fault has rolled back the transaction, which may contain the module's bytes. The
        // call of `commit` applies its entries again.
        self.commit(applier).await?;
        let Some(component) = applier.component(sha256)? else { return Err(missing) };
        tracing::info!(
            machine,
            module = short(sha256),
            "compiling a module that is not loaded yet; no entry is applied until this is done"
        );
        // All voters had loaded the module before the command was proposed. So this is a problem of
        // this node, and it must stop: rejecting the command would make its state differ from other
        // replicas.
        self.loader.provide(sha256, component, Priority::Urgent).await.map_err(|error| {
            Fault::Module { name: short(sha256), why: format!("cannot be run here: {error}") }
        })
    }

    /// Applies the batch. Commits it if queries will probably read it.
    async fn apply(
        &self,
        applier: &mut Applier,
        batch: &[Committed],
    ) -> Result<Vec<Applied>, Fault> {
        let applied = self.retry_if_full(applier, |applier| applier.apply(batch)).await?;
        let writes = applier.take_key_writes(&pgraft_bundle::modules()[0].sha256)?;
        self.commits.applied(applier.meta().applied, writes);
        timer_failures::record(&self.disk.dir, applier.take_wake_ups());
        // A new member may need a snapshot, which must contain the new configuration.
        let conf_changed = applied.iter().any(|one| one.conf.is_some());
        if self.commits.is_requested() || conf_changed {
            self.commit(applier).await?;
        }
        Ok(applied)
    }

    async fn commit(&self, applier: &mut Applier) -> Result<(), Fault> {
        self.retry_if_full(applier, Applier::commit).await?;
        self.commits.reached(applier.meta().applied);
        Ok(())
    }

    /// Runs `work`, and repeats it while the disk is full. A full disk rolls back everything since
    /// the last commit; the repeated `work` applies these entries again.
    async fn retry_if_full<T>(
        &self,
        applier: &mut Applier,
        work: impl Fn(&mut Applier) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let mut full = FullDisk::default();
        loop {
            match work(applier) {
                Err(Fault::Store(fault)) if fault.is_full() => {
                    tracing::error!(fault = chain(&fault), "disk full: nothing is applied");
                    self.send(DriverEvent::DiskFull);
                    match full.found(self.env.boottime_ms(), false) {
                        FullDiskAction::RetryAfterMs(pause) => {
                            tokio::time::sleep(Duration::from_millis(pause)).await;
                        }
                        _ => return Err(Fault::Store(fault)),
                    }
                }
                other => return other,
            }
        }
    }

    async fn switch(
        &self,
        old: Applier,
        task: &Persist,
        generation: u64,
    ) -> Result<Applier, Fault> {
        drop(old.into_state());
        let state = StateStore::open(&self.disk, generation).map_err(Fault::Open)?;
        let expected = task.snapshot.as_ref().map(|meta| meta.index);
        // Acknowledging a snapshot that is not installed could lose committed entries.
        assert_eq!(Some(state.meta().applied), expected, "the installed state is another one");
        open(&self.loader, &self.disk, state).await
    }

    fn send(&self, event: DriverEvent) {
        let _driver_ended = self.events.send(event);
    }
}

/// The result of work that can also be done later. Returns false if the disk was full.
fn unless_full(outcome: Result<bool, Fault>) -> Result<bool, Fault> {
    match outcome {
        Err(Fault::Store(fault)) if fault.is_full() => {
            tracing::warn!(fault = chain(&fault), "files are not shortened");
            Ok(false)
        }
        outcome => outcome,
    }
}

/// Opens the applier on a state, and loads the modules that its machines run.
///
/// # Errors
/// When the file cannot be used, or a module cannot be loaded.
pub(crate) async fn open(
    loader: &ModuleLoader,
    disk: &Disk,
    mut state: StateStore,
) -> Result<Applier, Fault> {
    let generation = state.generation();
    loop {
        match Applier::open(Arc::clone(loader.machines()), state) {
            Err(missing @ Fault::MissingModule { .. }) => {
                let Fault::MissingModule { sha256, .. } = &missing else { unreachable!("matched") };
                match loader.prepare(sha256, generation, Priority::Urgent).await {
                    Readiness::Ready => {
                        state = StateStore::open(disk, generation).map_err(Fault::Open)?;
                    }
                    Readiness::NotHere => return Err(missing),
                    Readiness::Refused(why) | Readiness::Failed(why) => {
                        return Err(Fault::Module { name: short(sha256), why });
                    }
                }
            }
            opened => return opened,
        }
    }
}

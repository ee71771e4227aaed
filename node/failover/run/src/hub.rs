//! Holds the [`Keeper`]. Each event reaches it through [`Hub::handle`], which changes gate and fence
//! before anything else can happen. All other code can only read the keeper.

mod leases;
mod succession;

use std::cell::{Cell, Ref, RefCell};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Command, Lsn};
use pgraft_run_types::control::FOLDER;
use pgraft_run_types::fence::{Fence, now_ns};
use pgraft_supervisor::keeper::{
    Event, Job, JobId, Keeper, KeeperRequest, LogLine, Observation, Orders, PersistentState,
    PostgresEvent,
};
use pgraft_supervisor::{Effects, Input};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::spawn_local;

use self::leases::ReplayDelay;
use crate::error::{Result, retryable};
use crate::generation::TakeOverRecord;
use crate::instance::Instance;
use crate::node::NodeClient;
use crate::options::Options;
use crate::postgres::programs::Programs;
use crate::{files, scope, state_files};

pub(crate) const NS_PER_MS: u64 = 1_000_000;

/// What does not change.
pub(crate) struct Surroundings {
    pub(crate) options: Options,
    pub(crate) programs: Programs,
    /// The folder of the Unix sockets.
    pub(crate) sockets: PathBuf,
    pub(crate) fence: &'static Fence,
    pub(crate) memory: OwnedFd,
}

/// The orders that take time, apart from jobs.
enum Errand {
    Store(PersistentState),
    Submit(Command),
}

pub(crate) struct Errands(UnboundedReceiver<Errand>);

/// The right to change the two values that the hub reads, and that higher layers own.
pub(crate) struct Inputs {
    pub(crate) instance: watch::Sender<Option<Rc<Instance>>>,
    pub(crate) fresh_reads: watch::Sender<Option<bool>>,
}

/// The keeper, and what nearly all work needs: the options, the node and the running PostgreSQL.
pub(crate) struct Hub {
    /// Options, programs and `sockets` are never freed, so that other threads can use them.
    pub(crate) options: &'static Options,
    pub(crate) programs: &'static Programs,
    /// The folder of the Unix sockets.
    pub(crate) sockets: &'static Path,
    pub(crate) fence: &'static Fence,
    /// The shared memory that contains the fence.
    pub(crate) memory: OwnedFd,
    pub(crate) node: NodeClient,
    /// The name of the connection that is PostgreSQL's only synchronous standby.
    pub(crate) counter_name: String,
    keeper: RefCell<Keeper>,
    /// The time of its last step.
    time_ms: Cell<u64>,
    changed: watch::Sender<()>,
    errands: UnboundedSender<Errand>,
    /// The last job that it has ordered, and whether it has canceled that job.
    job: Cell<Option<(JobId, Job, bool)>>,
    /// The commits up to this position may be acknowledged.
    released: watch::Sender<Lsn>,
    /// How far the WAL is flushed: on the primary by the quorum, and otherwise by this server.
    durable: watch::Sender<Lsn>,
    delay: Cell<ReplayDelay>,
    record: RefCell<Option<TakeOverRecord>>,
    watermark_file: RefCell<state_files::WatermarkFile>,
    must_restart: Cell<bool>,
    instance: watch::Receiver<Option<Rc<Instance>>>,
    fresh_reads: watch::Receiver<Option<bool>>,
}

impl Hub {
    pub(crate) fn new(
        surroundings: Surroundings,
        keeper: Keeper,
        record: Option<TakeOverRecord>,
        reach: state_files::WatermarkFile,
    ) -> (Hub, Inputs, Errands) {
        let (instance, fresh_reads) = (watch::Sender::default(), watch::Sender::default());
        let (errands, receiver) = unbounded_channel();
        let Surroundings { options, programs, sockets, fence, memory } = surroundings;
        let hub = Hub {
            node: NodeClient::in_folder(&options.data_dir),
            options: Box::leak(Box::new(options)),
            programs: Box::leak(Box::new(programs)),
            sockets: Box::leak(sockets.into_boxed_path()),
            fence,
            memory,
            counter_name: format!("pgraft_{:016x}", files::random()),
            keeper: RefCell::new(keeper),
            time_ms: Cell::new(now_ns() / NS_PER_MS),
            changed: watch::Sender::default(),
            errands,
            job: Cell::default(),
            released: watch::Sender::default(),
            durable: watch::Sender::default(),
            delay: Cell::default(),
            record: RefCell::new(record),
            watermark_file: RefCell::new(reach),
            must_restart: Cell::default(),
            instance: instance.subscribe(),
            fresh_reads: fresh_reads.subscribe(),
        };
        (hub, Inputs { instance, fresh_reads }, Errands(receiver))
    }

    /// The result must be dropped before the next `await` or event.
    pub(crate) fn keeper(&self) -> Ref<'_, Keeper> {
        self.keeper.borrow()
    }

    /// The last start of PostgreSQL, also if it has ended.
    pub(crate) fn last_instance(&self) -> Option<Rc<Instance>> {
        self.instance.borrow().clone()
    }

    pub(crate) fn instance(&self) -> Option<Rc<Instance>> {
        self.last_instance().filter(|instance| !instance.has_exited())
    }

    pub(crate) fn running_instance(&self) -> Result<Rc<Instance>> {
        self.instance().map_or_else(|| retryable("PostgreSQL does not run"), Ok)
    }

    /// Repairs the file in memory. Fails if only the notes have the position of the WAL.
    pub(crate) fn check_watermark_file(&self) -> Result<()> {
        self.watermark_file.borrow_mut().renew()
    }

    pub(crate) fn ordered_job(&self) -> Option<(JobId, Job, bool)> {
        self.job.get()
    }

    pub(crate) fn failover_after(&self) -> Duration {
        Duration::from_millis(self.keeper().failover_after_ms().into())
    }

    /// Makes all that wait in [`Hub::wait_for`] check their conditions.
    pub(crate) fn wake(&self) {
        self.changed.send_replace(());
    }

    /// Waits for a result of `check`, which is called after each change and each tick.
    pub(crate) async fn wait_for<T>(&self, check: impl Fn(&Keeper) -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(result) = check(&self.keeper()) {
                return result;
            }
            let _never_closed = changed.changed().await;
        }
    }

    pub(crate) async fn wait_until(&self, check: impl Fn(&Keeper) -> bool) {
        self.wait_for(|keeper| check(keeper).then_some(())).await;
    }

    /// Whether the condition came true within the limit.
    pub(crate) async fn wait_at_most(
        &self,
        limit: Duration,
        check: impl Fn(&Keeper) -> bool,
    ) -> bool {
        tokio::time::timeout(limit, self.wait_until(check)).await.is_ok()
    }

    pub(crate) fn on_input(&self, input: Input) {
        self.notify(Event::Protocol(input));
    }

    /// For an input that gets an answer.
    pub(crate) fn answer_input(&self, input: Input) -> Effects {
        self.handle(Event::Protocol(input)).0
    }

    /// For the answer to a message that was sent at this time. `input` gets its age. The clock is
    /// read only once, because otherwise a pause of this process could make a lease longer.
    pub(crate) fn on_aged_input(&self, sent_ns: u64, input: impl FnOnce(u32) -> Input) {
        let now_ns = now_ns();
        let age_ms = now_ns.saturating_sub(sent_ns).div_ceil(NS_PER_MS);
        let _applied =
            self.handle_at(now_ns, Event::Protocol(input(age_ms.try_into().unwrap_or(u32::MAX))));
    }

    pub(crate) fn on_postgres_event(&self, instance: &Instance, fact: PostgresEvent) {
        self.notify(Event::Postgres(instance.id, fact));
    }

    pub(crate) fn observe(&self, news: Observation) {
        self.notify(Event::Observed(news));
    }

    /// Shows a failure in the log and in the status, until the same work succeeds.
    pub(crate) fn report_result(&self, work: &'static str, result: Result<()>) {
        self.observe(Observation::WorkResult(work, result.map_err(|trouble| trouble.to_string())));
    }

    pub(crate) fn request(&self, goal: KeeperRequest) -> Result<()> {
        self.handle(Event::Requested(goal)).1.map_or(Ok(()), retryable)
    }

    pub(crate) fn notify(&self, event: Event) {
        let _applied = self.handle(event);
    }

    /// Returns the effects, and why a goal is refused.
    fn handle(&self, event: Event) -> (Effects, Option<String>) {
        self.handle_at(now_ns(), event)
    }

    fn handle_at(&self, now_ns: u64, event: Event) -> (Effects, Option<String>) {
        // The others notice these at the next tick, unless they change something important.
        let is_quiet = event.is_frequent()
            || matches!(
                event,
                Event::Observed(
                    Observation::WorkResult(..)
                        | Observation::CommitLsn(_)
                        | Observation::Archived(_)
                        | Observation::PrimaryServes(_)
                        | Observation::Drift(_)
                )
            );
        let important =
            |it: &Keeper| (it.gate(), it.serving_port(), it.pool().next(), self.job.get());
        let before = important(&self.keeper());
        self.time_ms.set(now_ns / NS_PER_MS);
        let Orders {
            watermark: reach,
            effects,
            store,
            cancel,
            begin,
            commands,
            log,
            refusal,
            transition: _,
        } = self.keeper.borrow_mut().step(self.time_ms.get(), event);
        if let Some(reach) = reach {
            self.watermark_file.borrow_mut().set(reach);
        }
        self.set_fence(&effects);
        self.release(effects.confirmed.unwrap_or_default().lsn);
        let last = self.job.get().map(|(id, job, was)| (id, job, was || cancel == Some(id)));
        self.job.set(begin.map(|(id, job)| (id, job, false)).or(last));
        for errand in
            store.map(Errand::Store).into_iter().chain(commands.into_iter().map(Errand::Submit))
        {
            let _driver_has_ended = self.errands.send(errand);
        }
        for line in log {
            match line {
                LogLine::Info(text) => tracing::info!("{text}"),
                LogLine::Warning(text) => tracing::warn!("{text}"),
            }
        }
        if !is_quiet || important(&self.keeper()) != before {
            self.wake();
        }
        (effects, refusal)
    }

    /// Writes the notes, and sends the commands.
    pub(crate) async fn run_errands(&'static self, Errands(mut errands): Errands) {
        while let Some(errand) = errands.recv().await {
            match errand {
                Errand::Store(notes) => spawn_local(self.store(notes)),
                Errand::Submit(command) => spawn_local(self.submit(command)),
            };
        }
    }

    async fn store(&self, notes: PersistentState) {
        let folder = self.options.data_dir.join(FOLDER);
        let is_delayed = self.keeper().delay_ms().is_some();
        let write = scope::run_blocking(move || state_files::write_for(&folder, notes, is_delayed));
        let result = scope::named(PersistentState::DESCRIPTION, write).await;
        if result.is_ok() {
            self.watermark_file.borrow_mut().note_stored(notes);
        }
        self.notify(Event::StateStored(result.map_err(|trouble| trouble.to_string())));
    }

    /// The outcome shows in the state of the machine. It is usual that a statement is refused.
    async fn submit(&self, command: Command) {
        tracing::debug!(?command, "statement");
        let result = self.node.command(&command).await.map(drop);
        if let Command::Register(..)
        | Command::Enlist(_)
        | Command::MakeCopy(_)
        | Command::Site(_) = command
        {
            self.report_result("the registration", result);
        }
    }
}

//! The hub connects the [`Keeper`], which makes this server's decisions without I/O, with the tasks
//! that do the I/O. The tasks report events here, and wait for conditions on the keeper's state,
//! which they can only read.
//!
//! Each event passes through [`Hub::handle`]. Before any other task runs, that call changes the
//! state of the *gate* (the replication proxy), and of the *fence*: shared memory that tells
//! PostgreSQL's backends whether they may serve clients. Orders that take time are queued.

mod leases;
pub(crate) mod take_over;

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

/// The values of the hub that are fixed when `pgraft run` starts.
pub(crate) struct HubSetup {
    pub(crate) options: Options,
    pub(crate) programs: Programs,
    /// The folder of the Unix sockets.
    pub(crate) sockets: PathBuf,
    pub(crate) fence: &'static Fence,
    pub(crate) memory: OwnedFd,
}

/// An order of the keeper that runs in the background: a write of its persistent state, or a
/// command for the failover state machine in Raft.
enum QueuedOrder {
    Store(PersistentState),
    Submit(Command),
}

pub(crate) struct OrderQueue(UnboundedReceiver<QueuedOrder>);

/// The senders of two values that other modules set and the hub reads: the last start of
/// PostgreSQL, and the setting for fresh reads on standbys.
pub(crate) struct HubSenders {
    pub(crate) instance: watch::Sender<Option<Rc<Instance>>>,
    pub(crate) fresh_reads: watch::Sender<Option<bool>>,
}

/// What the keeper answers to an event.
struct EventOutcome {
    effects: Effects,
    /// Why the keeper has refused the event, if that was a request.
    refusal: Option<String>,
}

/// A job that the keeper has ordered, such as a promotion.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct OrderedJob {
    pub(crate) id: JobId,
    pub(crate) job: Job,
    pub(crate) is_canceled: bool,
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
    pub(crate) fence_memory: OwnedFd,
    pub(crate) node: NodeClient,
    /// The name of the connection that is PostgreSQL's only synchronous standby.
    pub(crate) counter_name: String,
    keeper: RefCell<Keeper>,
    /// The time of the keeper's last step.
    time_ms: Cell<u64>,
    changed: watch::Sender<()>,
    queue: UnboundedSender<QueuedOrder>,
    /// The last job that the keeper has ordered.
    job: Cell<Option<OrderedJob>>,
    /// The commits up to this position may be acknowledged.
    released: watch::Sender<Lsn>,
    /// How far the WAL is flushed: on the primary by the quorum, and otherwise by this server.
    durable: watch::Sender<Lsn>,
    replay_delay: Cell<ReplayDelay>,
    /// Exists while this server's node is outside of the cluster that a take-over has formed.
    take_over: RefCell<Option<TakeOverRecord>>,
    /// Holds the flush watermark, by which a later start notices that flushed WAL is missing.
    watermark_file: RefCell<state_files::WatermarkFile>,
    /// Whether `take_over` has a new record, for which this server's Raft node must start again.
    must_restart: Cell<bool>,
    instance: watch::Receiver<Option<Rc<Instance>>>,
    fresh_reads: watch::Receiver<Option<bool>>,
}

impl Hub {
    pub(crate) fn new(
        surroundings: HubSetup,
        keeper: Keeper,
        record: Option<TakeOverRecord>,
        watermark_file: state_files::WatermarkFile,
    ) -> (Hub, HubSenders, OrderQueue) {
        let (instance, fresh_reads) = (watch::Sender::default(), watch::Sender::default());
        let (queue, receiver) = unbounded_channel();
        let HubSetup { options, programs, sockets, fence, memory } = surroundings;
        let hub = Hub {
            node: NodeClient::in_folder(&options.data_dir),
            options: Box::leak(Box::new(options)),
            programs: Box::leak(Box::new(programs)),
            sockets: Box::leak(sockets.into_boxed_path()),
            fence,
            fence_memory: memory,
            counter_name: format!("pgraft_{:016x}", files::random()),
            keeper: RefCell::new(keeper),
            time_ms: Cell::new(now_ns() / NS_PER_MS),
            changed: watch::Sender::default(),
            queue,
            job: Cell::default(),
            released: watch::Sender::default(),
            durable: watch::Sender::default(),
            replay_delay: Cell::default(),
            take_over: RefCell::new(record),
            watermark_file: RefCell::new(watermark_file),
            must_restart: Cell::default(),
            instance: instance.subscribe(),
            fresh_reads: fresh_reads.subscribe(),
        };
        (hub, HubSenders { instance, fresh_reads }, OrderQueue(receiver))
    }

    /// The result must be dropped before the next `await` or event.
    pub(crate) fn keeper(&self) -> Ref<'_, Keeper> {
        self.keeper.borrow()
    }

    /// The last start of PostgreSQL, also if it has ended.
    pub(crate) fn last_instance(&self) -> Option<Rc<Instance>> {
        self.instance.borrow().clone()
    }

    /// The running PostgreSQL, if there is one.
    pub(crate) fn instance(&self) -> Option<Rc<Instance>> {
        self.last_instance().filter(|instance| !instance.has_exited())
    }

    pub(crate) fn running_instance(&self) -> Result<Rc<Instance>> {
        self.instance().map_or_else(|| retryable("PostgreSQL does not run"), Ok)
    }

    /// Creates the file of the flush watermark again if it is lost or damaged. After a failure,
    /// only the persistent state records how far the WAL is flushed.
    pub(crate) fn check_watermark_file(&self) -> Result<()> {
        self.watermark_file.borrow_mut().renew()
    }

    /// The last job that the keeper has ordered.
    pub(crate) fn ordered_job(&self) -> Option<OrderedJob> {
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

    /// Gives the keeper an input of the failover protocol, such as a standby's flush report.
    pub(crate) fn on_input(&self, input: Input) {
        self.notify(Event::Protocol(input));
    }

    /// Like [`Hub::on_input`], but returns the effects, which contain the reply to the sender.
    pub(crate) fn answer_input(&self, input: Input) -> Effects {
        self.handle(Event::Protocol(input)).effects
    }

    /// Gives the keeper the answer to a message that was sent at `sent_ns`. `input` gets the age of
    /// that message in milliseconds. The clock is read only once, because otherwise a pause of this
    /// process could make a lease longer.
    pub(crate) fn on_aged_input(&self, sent_ns: u64, input: impl FnOnce(u32) -> Input) {
        let now_ns = now_ns();
        let age_ms = now_ns.saturating_sub(sent_ns).div_ceil(NS_PER_MS);
        let _applied =
            self.handle_at(now_ns, Event::Protocol(input(age_ms.try_into().unwrap_or(u32::MAX))));
    }

    pub(crate) fn on_postgres_event(&self, instance: &Instance, event: PostgresEvent) {
        self.notify(Event::Postgres(instance.id, event));
    }

    pub(crate) fn observe(&self, observation: Observation) {
        self.notify(Event::Observed(observation));
    }

    /// Shows a failure in the log and in the status, until the same work succeeds.
    pub(crate) fn report_result(&self, work: &'static str, result: Result<()>) {
        self.observe(Observation::WorkResult(work, result.map_err(|error| error.to_string())));
    }

    /// Asks the keeper for an action, such as a shutdown. Fails with the reason if it refuses.
    pub(crate) fn request(&self, request: KeeperRequest) -> Result<()> {
        self.handle(Event::Requested(request)).refusal.map_or(Ok(()), retryable)
    }

    pub(crate) fn notify(&self, event: Event) {
        let _applied = self.handle(event);
    }

    /// Runs one step of the keeper, and carries out or queues its orders.
    fn handle(&self, event: Event) -> EventOutcome {
        self.handle_at(now_ns(), event)
    }

    fn handle_at(&self, now_ns: u64, event: Event) -> EventOutcome {
        // These events wake the waiting tasks only if they change something important. Otherwise
        // the tasks notice them at the next tick.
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
            |it: &Keeper| (it.gate(), it.serving_port(), it.pool().next_call(), self.job.get());
        let before = important(&self.keeper());
        self.time_ms.set(now_ns / NS_PER_MS);
        let Orders {
            watermark,
            effects,
            store,
            cancel,
            begin,
            commands,
            log,
            refusal,
            transition: _,
        } = self.keeper.borrow_mut().step(self.time_ms.get(), event);
        if let Some(watermark) = watermark {
            self.watermark_file.borrow_mut().set(watermark);
        }
        self.set_fence(&effects);
        // Only a primary confirms commits. The default is LSN 0, which releases none.
        self.release_commits(effects.confirmed.unwrap_or_default().lsn);
        if let Some((id, job)) = begin {
            self.job.set(Some(OrderedJob { id, job, is_canceled: false }));
        } else if let Some(last) = self.job.get()
            && cancel == Some(last.id)
        {
            self.job.set(Some(OrderedJob { is_canceled: true, ..last }));
        }
        if let Some(state) = store {
            let _driver_has_ended = self.queue.send(QueuedOrder::Store(state));
        }
        for command in commands {
            let _driver_has_ended = self.queue.send(QueuedOrder::Submit(command));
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
        EventOutcome { effects, refusal }
    }

    /// Writes the persistent state and submits the commands, each in a task of its own.
    pub(crate) async fn run_queued_orders(&'static self, OrderQueue(mut queue): OrderQueue) {
        while let Some(order) = queue.recv().await {
            match order {
                QueuedOrder::Store(state) => spawn_local(self.store(state)),
                QueuedOrder::Submit(command) => spawn_local(self.submit(command)),
            };
        }
    }

    async fn store(&self, state: PersistentState) {
        let folder = self.options.data_dir.join(FOLDER);
        let is_delayed = self.keeper().delay_ms().is_some();
        let write = scope::run_blocking(move || state_files::write_for(&folder, state, is_delayed));
        let result = scope::named(PersistentState::DESCRIPTION, write).await;
        if result.is_ok() {
            self.watermark_file.borrow_mut().on_state_stored(state);
        }
        self.notify(Event::StateStored(result.map_err(|error| error.to_string())));
    }

    /// Sends a command to the state machine, in whose state the keeper later sees the outcome.
    /// Refusals are normal, so only a failed registration is reported.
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

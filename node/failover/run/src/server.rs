//! The state that all tasks share. It gives the inputs to the supervisor, and applies the effects
//! before anything else can happen.

mod leases;
mod state;

use std::cell::{Cell, Ref, RefCell};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgraft_failover::{Command, Order, Position, ServerId};
use pgraft_run_types::fence::{Fence, now_ns};
use pgraft_supervisor::pool::Moment;
use pgraft_supervisor::reads::{LOAN_MS, Offer};
use pgraft_supervisor::{
    Answer, Config, Duty, Effects, Gate, Input, Phase, STEP_MS_MAX, Start, Supervisor,
};
use tokio::sync::watch;

use crate::gate::peers::Peers;
use crate::node::Node;
use crate::notes::{Condition, Notebook, Notes};
use crate::options::Options;
use crate::postgres::process::Process;
use crate::postgres::programs::Programs;
use crate::trouble::{Result, Trouble};
pub(crate) use state::{Former, Present, Served, Slots, State};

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

pub(crate) struct Server {
    surroundings: Surroundings,
    pub(crate) node: Node,
    /// The name of the connection that is PostgreSQL's only synchronous standby.
    pub(crate) counter_name: String,
    /// The positions that this connection reports as flushed and as applied.
    pub(crate) confirmed: watch::Sender<(u64, u64)>,
    /// How far the WAL is flushed: on the primary by the quorum, and otherwise by this server.
    pub(crate) durable: watch::Sender<u64>,
    /// Held while slots are created or dropped.
    pub(crate) slots: tokio::sync::Mutex<()>,
    /// Held while a standby sends files for the archive.
    pub(crate) incoming: tokio::sync::Mutex<()>,
    /// Held while the configuration files are written.
    pub(crate) configuring: tokio::sync::Mutex<()>,
    /// Remembers the addresses of the other gates.
    pub(crate) resolver: pgraft_transport::Tcp,
    /// The open connections with other gates.
    pub(crate) peers: Peers,
    pub(crate) notebook: Arc<Mutex<Notebook>>,
    /// A copy that never waits for the disk.
    notes: Cell<Notes>,
    state: RefCell<State>,
    changed: watch::Sender<()>,
}

impl std::ops::Deref for Server {
    type Target = Surroundings;

    fn deref(&self) -> &Surroundings {
        &self.surroundings
    }
}

impl Server {
    pub(crate) fn new(surroundings: Surroundings, notebook: Notebook) -> Server {
        Server {
            node: Node::in_folder(&surroundings.options.data_dir),
            surroundings,
            counter_name: format!("pgraft_{:016x}", crate::random()),
            confirmed: watch::Sender::default(),
            durable: watch::Sender::default(),
            slots: tokio::sync::Mutex::default(),
            incoming: tokio::sync::Mutex::default(),
            configuring: tokio::sync::Mutex::default(),
            resolver: pgraft_transport::Tcp::default(),
            peers: Peers::default(),
            notes: Cell::new(notebook.notes()),
            state: RefCell::new(State {
                archived: notebook.notes().archived,
                // The last process may have been the primary.
                lent_until_ns: now_ns() + u64::from(LOAN_MS) * NS_PER_MS,
                ..State::default()
            }),
            notebook: Arc::new(Mutex::new(notebook)),
            changed: watch::Sender::default(),
        }
    }

    /// The result must be dropped before the next `await`.
    pub(crate) fn state(&self) -> Ref<'_, State> {
        self.state.borrow()
    }

    /// Changes the state, and wakes all that wait in [`Server::until`].
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.changed.send_replace(());
        self.change_quietly(change)
    }

    /// For what happens at each commit. The others notice it at the next tick.
    pub(crate) fn change_quietly<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.state.borrow_mut())
    }

    /// Waits for a result of `check`, which is called after each change and each tick.
    pub(crate) async fn until<T>(&self, check: impl Fn(&State) -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(result) = check(&self.state()) {
                return result;
            }
            let _never_closed = changed.changed().await;
        }
    }

    pub(crate) async fn when(&self, check: impl Fn(&State) -> bool) {
        self.until(|state| check(state).then_some(())).await;
    }

    /// Whether the condition came true within the limit.
    pub(crate) async fn within(&self, limit: Duration, check: impl Fn(&State) -> bool) -> bool {
        tokio::time::timeout(limit, self.when(check)).await.is_ok()
    }

    pub(crate) fn process(&self) -> Option<Rc<Process>> {
        self.state().process.clone()
    }

    pub(crate) fn notes(&self) -> Notes {
        self.notes.get()
    }

    /// Waits for the disk, so this is for rare events.
    pub(crate) fn with_notebook(
        &self,
        work: impl FnOnce(&mut Notebook) -> Result<()>,
    ) -> Result<()> {
        let mut notebook = self.notebook.lock().unwrap_or_else(PoisonError::into_inner);
        let result = work(&mut notebook);
        self.notes.set(notebook.notes());
        result
    }

    pub(crate) fn change_notes(&self, change: impl FnOnce(&mut Notes)) -> Result<()> {
        self.with_notebook(|notebook| notebook.change(change))
    }

    /// Notes that the data directory must be replaced. It counts with all WAL that it has
    /// confirmed.
    pub(crate) fn note_unusable(&self, condition: Condition) -> Result<()> {
        let flushed = self.state().present.flushed;
        self.change_notes(|notes| {
            notes.condition = condition;
            notes.contents = notes.contents.given_up(flushed);
        })
    }

    /// Shows a text in the status, and logs it if it is new.
    pub(crate) fn tell(&self, note: impl Into<String>) {
        let note = note.into();
        if !note.is_empty() && self.state().note != note {
            tracing::info!("{note}");
        }
        self.change_quietly(|state| state.note = note);
    }

    /// Ends the present run of PostgreSQL.
    pub(crate) fn interrupt(&self, trouble: Trouble) {
        self.change(|state| state.present.trouble = state.present.trouble.take().or(Some(trouble)));
    }

    pub(crate) fn begin_run(&self, config: Config, start: Start) {
        let (supervisor, effects) = Supervisor::start(config, start);
        self.change(|state| {
            (state.present.supervisor, state.present.time_ns) = (Some(supervisor), now_ns());
        });
        self.apply(effects);
        self.judge_health(Duration::ZERO);
    }

    /// Closes fence and gate, and forgets the supervisor.
    pub(crate) fn end_run(&self) {
        self.fence.open_until(0);
        self.fence.fresh_until(self.has_fresh_reads().then_some(0));
        self.confirmed.send_replace((0, 0));
        self.change(|state| {
            state.present = Present::default();
            follow_gate(state);
        });
    }

    /// Gives the supervisor the time that has passed. A pause of this process is little silence, so
    /// a standby that wakes up reads its pulses before it leaves.
    pub(crate) fn pass_time(&self) {
        let (ms, limit) = self.change_quietly(|state| {
            let ms = (now_ns() - state.present.time_ns) / NS_PER_MS;
            state.present.time_ns += ms * NS_PER_MS;
            (ms, if state.leads() { u32::MAX } else { STEP_MS_MAX })
        });
        if ms > limit.into() {
            self.step_now(Input::Overslept);
        }
        if ms > 0 {
            self.step_now(Input::Elapsed(u32::try_from(ms).unwrap_or(limit).min(limit)));
        }
    }

    /// Gives the supervisor the health of this server, after a tick of this length.
    pub(crate) fn judge_health(&self, tick: Duration) {
        let ailments = self.change_quietly(|state| {
            let duty = match state.present.gate {
                Gate::Lead { .. } if state.is_stopping() => Duty::Stop,
                Gate::Lead { .. } => Duty::Lead,
                Gate::Follow { .. } => Duty::Store,
                Gate::Closed if state.phase == Phase::Promoting || state.returns() => Duty::Promote,
                Gate::Closed => Duty::Wait,
            };
            let ms = tick.as_millis().try_into().unwrap_or(u32::MAX);
            state.health.pass(ms, duty);
            state.pool.pass(ms);
            if state.last_pulse.is_some_and(|(end, _)| state.present.flushed >= end) {
                state.health.stored();
            }
            state.ailments()
        });
        self.step(Input::Ailing(ailments));
    }

    /// The port of this server, if it takes new transactions as the primary.
    pub(crate) fn serves_at(&self) -> Option<u16> {
        let state = self.state();
        (state.leads() && !state.is_draining() && self.fence.is_open()).then(|| state.port())
    }

    /// A primary takes new transactions. If it is this server, the history gets the pause.
    pub(crate) fn note_served(&self, primary: ServerId, at @ (epoch, _): Moment, port: u16) {
        let at_ns = now_ns();
        let before = self.change_quietly(|state| {
            state.pool.on_served(at);
            state.served.replace(Served { primary, port, epoch, at_ns })
        });
        if let Some(before) = before.filter(|before| before.epoch != epoch)
            && self.change(|state| state.leads() && !state.config.is_old_machine)
        {
            let pause_ms = (at_ns - before.at_ns) / NS_PER_MS;
            self.submit(Command::Order(Order::Opened { epoch, pause_ms }));
        }
    }

    /// The outcome shows in the state of the machine.
    fn submit(&self, command: Command) {
        tracing::debug!(?command, "statement");
        let node = self.node.clone();
        tokio::task::spawn_local(async move { node.command(&command).await });
    }

    pub(crate) fn enter(&self, phase: Phase) {
        self.change(|state| state.phase.enter(phase));
    }

    /// Gives the supervisor the time that has passed, and then an input.
    pub(crate) fn step(&self, input: Input) -> Option<Answer> {
        self.pass_time();
        self.step_now(input)
    }

    /// For an input that was measured after [`Server::pass_time`].
    pub(crate) fn step_now(&self, input: Input) -> Option<Answer> {
        let step = |state: &mut State| Some(state.present.supervisor.as_mut()?.step(input));
        self.apply(self.change_quietly(step)?)
    }

    /// Like [`Server::step`], for a question of a standby.
    pub(crate) fn offer(&self, asked: Input) -> Option<Offer> {
        self.pass_time();
        let effects =
            self.change_quietly(|it| Some(it.present.supervisor.as_mut()?.step(asked)))?;
        let offer = effects.offer;
        self.apply(effects);
        offer
    }

    fn apply(&self, effects: Effects) -> Option<Answer> {
        if effects.gate != self.state().present.gate {
            self.change(|state| set_gate(state, effects.gate));
        }
        self.set_fence(&effects);
        let Effects { gate, confirmed, contents, answer, task, command, .. } = effects;
        let own = self.state().id.zip(self.serves_at());
        if let (Some((id, port)), Gate::Lead { epoch }) = (own, gate) {
            self.note_served(id, (epoch, now_ns()), port);
        }
        if let Some(Position { lsn, .. }) = confirmed {
            self.release(lsn);
        }
        if let Some(Err(trouble)) = contents.map(|new| self.change_notes(|it| it.contents = new)) {
            self.change(|state| {
                (state.present.supervisor, state.present.gate) = Default::default()
            });
            self.fence.open_until(0);
            self.interrupt(trouble);
            return None;
        }
        if task.is_some() {
            self.change(|state| state.present.task = task);
        }
        if let Some(command) = command {
            if let Command::Switch { to: None, .. } = command {
                tracing::warn!("no switchover, because the successor is silent or too far behind");
            }
            self.submit(command);
        }
        answer
    }
}

fn set_gate(state: &mut State, gate: Gate) {
    state.note.clear();
    state.present.caught_up = false;
    match gate {
        Gate::Closed if state.leads() => {}
        Gate::Closed => tracing::info!("no longer following: the primary is silent or has ended"),
        Gate::Follow { primary, .. } => tracing::info!("following {}", state.name_of(primary)),
        Gate::Lead { .. } => {}
    }
    (state.present.gate, state.present.slots) = (gate, None);
    follow_gate(state);
}

fn follow_gate(state: &mut State) {
    match state.present.gate {
        Gate::Lead { .. } => state.phase.enter(Phase::Primary),
        Gate::Follow { .. } => state.phase.enter(Phase::Standby),
        Gate::Closed if state.phase.is_steady() => state.phase.enter(Phase::Waiting),
        Gate::Closed => {}
    }
}

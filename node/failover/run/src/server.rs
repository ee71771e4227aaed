//! The state that all tasks share. It gives the inputs to the supervisor, and applies the effects
//! before anything else can happen.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgraft_failover::{Cluster, Command, Position, ServerId};
use pgraft_run_types::control::Role;
use pgraft_run_types::fence::{Fence, now_ns};
use pgraft_supervisor::directory::Attempts;
use pgraft_supervisor::{
    Ailments, Answer, Config, Duty, Effects, Gate, Health, Input, Phase, Probe, STEP_MS_MAX, Start,
    Supervisor, Task, Wal,
};
use pgraft_tls::Tls;
use tokio::sync::watch;

use crate::archive::backlog::Backlog;
use crate::gate::peers::Peers;
use crate::node::Node;
use crate::notes::{Condition, Notebook, Notes};
use crate::options::Options;
use crate::postgres::process::Process;
use crate::postgres::programs::Programs;
use crate::postgres::settings::Configured;
use crate::readiness::Readiness;
use crate::trouble::{Result, Trouble};

pub(crate) const NS_PER_MS: u64 = 1_000_000;

/// The name of each slot, and the position from which it keeps the WAL, or 0.
pub(crate) type Slots = BTreeMap<String, u64>;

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
    /// Held while slots are created or dropped.
    pub(crate) slots: tokio::sync::Mutex<()>,
    /// Held while a standby sends files for the archive.
    pub(crate) incoming: tokio::sync::Mutex<()>,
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

/// What the server was when its release was asked for.
#[derive(Clone, Copy)]
pub(crate) enum Former {
    Primary {
        epoch: u64,
    },
    /// Its WAL ends here, after the last record of the released primary.
    Standby(Position),
}

#[derive(Default)]
pub(crate) struct State {
    /// The id of the node, once it is known.
    pub(crate) id: Option<ServerId>,
    /// Whether the node must join anew before it takes part.
    pub(crate) is_excluded: bool,
    /// The state of the machine, and the index of the log at which it was read.
    pub(crate) cluster: Option<Cluster>,
    pub(crate) index: u64,
    pub(crate) tls: Option<Tls>,
    pub(crate) process: Option<Rc<Process>>,
    /// The operator's settings at its last start in the cluster, and the size of its WAL segments.
    pub(crate) configured: Option<Configured>,
    pub(crate) segment_bytes: u64,
    /// The archive has the history files up to this timeline, and the WAL before this place.
    pub(crate) archived: Option<Position>,
    /// The role and the database with which logging in has worked.
    pub(crate) login: Option<(String, String)>,
    pub(crate) health: Health,
    pub(crate) readiness: Readiness,
    /// Whether the operator has asked for a new copy.
    pub(crate) is_copy_wanted: bool,
    /// Whether a WAL receiver is connected to the gate.
    pub(crate) has_receiver: bool,
    /// The PostgreSQL server whose WAL receiver waits at the gate.
    pub(crate) receiver_of: Option<u32>,
    pub(crate) phase: Phase,
    /// For the status: what this server waits for, or what has failed.
    pub(crate) note: String,
    /// The bytes that tools have fetched through the gate.
    pub(crate) fetched: u64,
    /// The end of the primary's WAL in its last pulse, and the time of that pulse.
    pub(crate) last_pulse: Option<(Position, u64)>,
    /// How long the oldest file of WAL has waited for the archiver.
    pub(crate) archive_delay: Duration,
    /// Whether this process has created the data directory.
    pub(crate) has_created: bool,
    /// The role for which `--on-role-change` has last been started, and whether it still runs.
    pub(crate) announced: Option<Role>,
    pub(crate) is_announcing: bool,
    pub(crate) attempts: Attempts,
    pub(crate) release: Option<(Former, tokio::sync::oneshot::Sender<Result<()>>)>,
    pub(crate) is_ending: bool,
    pub(crate) present: Present,
}

/// What is forgotten when a run of PostgreSQL ends.
#[derive(Default)]
pub(crate) struct Present {
    pub(crate) supervisor: Option<Supervisor>,
    /// The time up to which the supervisor knows that it has passed.
    time_ns: u64,
    pub(crate) gate: Gate,
    pub(crate) task: Option<Task>,
    /// Ends the run.
    pub(crate) trouble: Option<Trouble>,
    /// Whether this standby's last answer said that it has caught up.
    pub(crate) caught_up: bool,
    /// The WAL when it was last read with a closed gate.
    pub(crate) wal: Wal,
    /// Whether the data directory or its WAL was missing at the start.
    pub(crate) is_missing: bool,
    /// The end of the flushed WAL. No confirmation in this run was for a later position.
    pub(crate) flushed: Position,
    pub(crate) replayed: u64,
    /// How often in a row the primary did not have the WAL that this standby needs.
    pub(crate) wal_was_missing: u32,
    /// When the promotion began.
    pub(crate) promoted_ns: u64,
    /// The primary's physical slots for the operator's programs.
    pub(crate) slots: Option<Slots>,
    pub(crate) followers: BTreeMap<ServerId, Follower>,
    pub(crate) backlog: Backlog,
    /// On a standby: whether the primary lacks files for the archive, which it may have.
    pub(crate) is_asked_for_wal: bool,
}

/// What the primary knows about a standby.
#[derive(Clone, Copy, Default)]
pub(crate) struct Follower {
    /// Identifies the connection of its WAL receiver.
    pub(crate) stream: Option<u64>,
    /// The process of its WAL sender.
    pub(crate) sender: i32,
    pub(crate) flushed: u64,
    pub(crate) applied: u64,
}

impl State {
    pub(crate) fn leads(&self) -> bool {
        matches!(self.present.gate, Gate::Lead { .. })
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.phase == Phase::Stopping
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.epoch)
    }

    pub(crate) fn failover_after(&self) -> Duration {
        Duration::from_millis(self.failover_after_ms().into())
    }

    fn failover_after_ms(&self) -> u32 {
        self.cluster.as_ref().map_or(2_000, |cluster| cluster.failover_after_ms)
    }

    /// On the primary: whether a standby answers, and has nearly all WAL.
    pub(crate) fn is_near(&self, id: ServerId) -> bool {
        self.present.supervisor.as_ref().is_some_and(|supervisor| supervisor.is_near(id))
    }

    pub(crate) fn ailments(&self) -> Ailments {
        self.health.ailments(self.failover_after_ms(), self.readiness.obstacle().is_some())
    }

    pub(crate) fn name_of(&self, id: ServerId) -> String {
        let member = self.cluster.as_ref().and_then(|cluster| cluster.members.get(&id));
        member.map_or_else(|| format!("server {id}"), |member| member.name.clone())
    }

    /// What keeps this primary from working, if anything.
    pub(crate) fn sickness(&self) -> Option<&'static str> {
        self.health.failure(self.failover_after_ms()).map(|probe| match probe {
            Probe::Disk => "the disk of the WAL does not answer",
            Probe::Postmaster => "PostgreSQL does not answer",
            Probe::Counter => "the WAL sender that releases the commits does not answer",
        })
    }
}

impl Server {
    pub(crate) fn new(surroundings: Surroundings, notebook: Notebook) -> Server {
        Server {
            node: Node::in_folder(&surroundings.options.data_dir),
            surroundings,
            counter_name: format!("pgraft_{:016x}", crate::random()),
            confirmed: watch::Sender::default(),
            slots: tokio::sync::Mutex::default(),
            incoming: tokio::sync::Mutex::default(),
            resolver: pgraft_transport::Tcp::default(),
            peers: Peers::default(),
            notes: Cell::new(notebook.notes()),
            state: RefCell::new(State { archived: notebook.notes().archived, ..State::default() }),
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
                Gate::Closed if state.phase == Phase::Promoting => Duty::Promote,
                Gate::Closed => Duty::Wait,
            };
            state.health.pass(tick.as_millis().try_into().unwrap_or(u32::MAX), duty);
            if state.last_pulse.is_some_and(|(end, _)| state.present.flushed >= end) {
                state.health.stored();
            }
            state.ailments()
        });
        self.step(Input::Ailing(ailments));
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

    fn apply(&self, effects: Effects) -> Option<Answer> {
        let Effects { gate, lease_ms, is_readable, confirmed, contents, answer, task, command } =
            effects;
        if gate != self.state().present.gate {
            self.change(|state| set_gate(state, gate));
        }
        self.fence.open_until(match (self.state().is_stopping(), is_readable, lease_ms) {
            (false, true, _) => u64::MAX,
            (false, false, 1..) => self.state().present.time_ns + u64::from(lease_ms) * NS_PER_MS,
            _ => 0,
        });
        if let Some(Position { lsn, .. }) = confirmed {
            self.confirmed.send_if_modified(|(flushed, _)| std::mem::replace(flushed, lsn) != lsn);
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
            tracing::debug!(?command, "statement");
            let node = self.node.clone();
            // The supervisor sees the outcome in the state of the machine.
            tokio::task::spawn_local(async move { node.command(&command).await });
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

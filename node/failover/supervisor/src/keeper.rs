//! Decides what a server does next, from the start of `pgraft run` to its end. A [`Keeper`]
//! contains the [`Supervisor`](crate::Supervisor) of each run, and owns the time between two runs.
//! The real driver and the simulation change it only through [`Keeper::step`].
//!
//! Four rules keep the work on the data directory in order:
//!
//! 1. One [`Job`] runs at a time. The next one begins after [`Event::Done`], which the driver sends
//!    when the threads and processes of the job have ended.
//! 2. No job calls another one. `table` chooses the next job, which waits until the [`Notes`] are
//!    on disk.
//! 3. A [`Fact`] about an earlier start of PostgreSQL is dropped.
//! 4. An accepted [`Wish`] stays in the notes until it is fulfilled, or is reported as failed.
//!
//! | module | content |
//! |---|---|
//! | `events`, `job`, `view` | the input, the output, and what the driver can read |
//! | `agenda` | the running job and the next one |
//! | `notes` | what is stored outside of the data directory |
//! | `table`, `refill` | the job that follows each outcome |
//! | `reach` | how far the WAL must reach |
//! | `progress` | whether a server is slow or stuck |
//! | `ladder` | the remedies for a standby that gets no further |
//! | `way_back` | the return of the old files after a copy has failed |
//! | `goals` | the commands of the operator, and the end of the program |
//! | `run`, `news` | the inputs of the supervisor, and its tasks |
//! | `turn` | when a primary steps back, and what its standbys are told |
//! | `successor` | how long a primary serves before a switchover |
//! | `sessions` | when a closed primary ends its idle sessions |
//! | `drift` | how a server with a defect gives way to an intact one |
//! | `eras` | how a server changes its database in a restore or a major upgrade |
//! | `discards` | how logical replication is stopped after a loss of commits |
//! | `delay` | how a delayed standby runs without a supervisor |
//! | `failures`, `status` | what the status reports |

mod agenda;
mod delay;
mod discards;
mod drift;
mod eras;
mod events;
mod failures;
mod goals;
mod job;
mod ladder;
mod news;
mod notes;
mod planned;
mod progress;
mod reach;
mod refill;
mod run;
mod sessions;
mod status;
mod successor;
mod table;
mod turn;
mod view;
mod way_back;

use pgraft_failover::{Cluster, Command, Epoch, Plan, Position, ServerId};

use self::agenda::Agenda;
use self::drift::Drift;
pub use self::eras::Broken;
pub use self::events::{
    DriftNews, Event, Fact, Goal, Line, News, Orders, Served, SettingsNews, Setup,
};
use self::failures::Failures;
use self::goals::Ending;
pub use self::job::{Clearing, Directory, Folders, Job, JobId, Mode, Outcome, Replay, Stop};
use self::notes::Ledger;
pub use self::notes::{Condition, Notes, OldFiles, Wish};
pub use self::progress::Progress;
pub use self::reach::Reach;
use self::refill::Refill;
use self::run::Run;
use self::turn::Turn;
use crate::directory::Attempts;
use crate::health::Health;
use crate::interface::Effects;
use crate::lag::Trail;
use crate::phase::Phase;
use crate::pool::Pool;
use crate::reads::LOAN_MS;
use crate::rollout::{Rollout, Stored};
use crate::switchover::HandedOver;
use crate::wal::Wal;

/// The decisions of one process `pgraft run`.
#[derive(Debug, Default)]
pub struct Keeper {
    setup: Setup,
    now_ms: u64,
    ticked_ms: u64,
    /// The result of the present step.
    orders: Orders,

    id: Option<ServerId>,
    is_excluded: bool,
    /// The state of the machine, and the index of the log at which it was read.
    index: u64,
    cluster: Option<Cluster>,
    plan: Plan,
    is_old_machine: bool,
    /// The last command that no supervisor has sent, and its time.
    registered: Option<(Command, u64)>,
    /// The end of the primary's WAL in its last pulse, and the time of that pulse.
    last_pulse: Option<(Position, u64)>,
    /// The epoch and the WAL in that pulse.
    source: (Epoch, Wal),
    served: Option<(Served, u64)>,
    trail: Trail,
    is_replaced: bool,

    agenda: Agenda,
    notes: Ledger,
    /// The last one in the orders.
    reach: Reach,
    knows_reach: bool,
    ladder: ladder::Ladder,
    run: Run,
    refill: Refill,
    turn: Turn,
    sessions: sessions::Sessions,
    drift: Drift,
    delay: delay::Delay,
    gap: eras::Gap,
    discard: discards::Discard,
    /// After the stop for a switchover, with the time at which PostgreSQL had ended.
    handed_over: Option<(HandedOver, u64)>,
    /// `Abandoned` or `Released`, if the server has left the cluster.
    fate: Option<Phase>,
    ending: Option<Ending>,
    /// Whether this process has created the data directory.
    has_created: bool,
    /// Until then, a standby may rely on a read lease of this server.
    lent_until_ms: u64,

    health: Health,
    seen: progress::Observations,
    /// Why this server could not work as the primary, and when that was last seen.
    obstacle: Option<(String, u64)>,
    failures: Failures,
    attempts: Attempts,
    pool: Pool,
    rollout: Rollout,
}

impl Keeper {
    /// Begins a process with what the last one has stored.
    pub fn new(setup: Setup, notes: Notes, settings: Stored, now_ms: u64) -> Keeper {
        Keeper {
            setup,
            now_ms,
            ticked_ms: now_ms,
            agenda: Agenda::beginning_with(Job::Examine),
            notes: Ledger::new(notes),
            // The last process may have been the primary.
            lent_until_ms: now_ms + u64::from(LOAN_MS),
            rollout: Rollout::new(settings),
            ..Keeper::default()
        }
    }

    /// Handles one event. `now_ms` never decreases, and also counts while the computer sleeps.
    pub fn step(&mut self, now_ms: u64, event: Event) -> Orders {
        let is_frequent = event.is_frequent();
        self.pass_time(now_ms);
        match event {
            Event::Tick => {
                self.judge_sessions();
                self.on_tick();
            }
            Event::Protocol(input) => self.on_protocol(input),
            Event::Seen(start, fact) if self.agenda.postgres == Some(start) => self.on_fact(fact),
            Event::Seen(..) => {}
            Event::Learned(news) => self.on_news(news),
            Event::Asked(goal) => self.orders.refusal = self.on_goal(goal).err(),
            Event::Stored(result) => self.on_stored(result),
            Event::Done(id, outcome) => {
                if let Some(job) = self.agenda.finish(id) {
                    self.on_done(job, outcome);
                }
            }
        }
        if !is_frequent {
            self.give_up_reinit_if_appointed();
            self.note_choice();
            self.judge_health();
            self.await_successor();
            self.stop_if_due();
            self.pursue_delay();
            self.pursue_discard();
            self.pursue_goals();
            self.register();
        }
        self.close_if_sent();
        self.note_own_service();
        self.give_orders()
    }

    fn give_orders(&mut self) -> Orders {
        self.finish_move_first();
        let may_begin = self.agenda.next.is_some_and(|job| self.may_begin(job));
        self.orders.begin = self.agenda.begin(self.now_ms, may_begin);
        if let Some((_, Job::Configure(Mode::Standby | Mode::Archive))) = self.orders.begin {
            let version = self.rollout.for_start(&self.plan, self.id.unwrap_or_default());
            self.rollout.on_starting(version);
        }
        if let Some((_, job)) = self.orders.begin {
            self.begin_discard(job);
        }
        self.orders.cancel = self.agenda.take_cancellation();
        self.orders.reach = self.changed_reach();
        if self.agenda.postgres.is_none() || !self.notes.can_wait(self.now_ms) {
            self.orders.store = self.notes.begin_write(self.now_ms);
        }
        let (answer, offer) = (self.run.effects.answer.take(), self.run.effects.offer.take());
        let mut effects = Effects { offer, ..self.run.effects.clone() };
        effects.is_readable |= self.replays_late();
        if self.notes.has_stored_contents() {
            effects.answer = answer;
            self.orders.commands.extend(self.run.command.take());
        }
        if self.is_stopping() || self.passes_on() {
            (effects.lease_ms, effects.is_readable) = (0, false);
        }
        Orders { effects, ..std::mem::take(&mut self.orders) }
    }

    fn may_begin(&mut self, job: Job) -> bool {
        if let (Some((stopped, at_ms)), Some(cluster)) = (&mut self.handed_over, &self.cluster) {
            if self.agenda.postgres.is_some() || self.run.closing.is_some() {
                *at_ms = self.now_ms;
            } else if stopped.may_start(cluster, short(self.now_ms - *at_ms)) {
                self.handed_over = None;
            }
        }
        let needs_node = self.fate.is_none() && !matches!(job, Job::Examine | Job::Abandon);
        self.handed_over.is_none()
            && self.run.closing.is_none()
            && (self.lent_ms() == 0 || !matches!(job, Job::Refound { .. }))
            && self.notes.is_settled()
            && (self.id.is_some() || !needs_node)
            && !self.is_ending()
            && !self.is_replaced
    }

    fn inform(&mut self, text: impl Into<String>) {
        self.orders.log.push(Line::Info(text.into()));
    }

    fn warn(&mut self, text: impl Into<String>) {
        self.orders.log.push(Line::Warning(text.into()));
    }
}

fn short(ms: u64) -> u32 {
    u32::try_from(ms).unwrap_or(u32::MAX)
}

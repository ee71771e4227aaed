//! The state, commands and queries of the failover state machine, which Raft replicates and which
//! chooses the PostgreSQL primary. The names and the order of fields and variants are encoded.
//!
//! A server that has lost the primary *leaves* it: the server closes its *gate* (its replication
//! proxy), and reports the end of its WAL in a [`Statement`]. When enough voters have left, the
//! machine *appoints* the one with the most WAL. That begins a new *epoch*, which is like a term of
//! Raft. A *run* is one start of PostgreSQL. An *era* is the time in which the cluster uses one
//! database; a restore or a major upgrade begins the next. A *copy* is an asynchronous standby.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use self::endings::{DiscardChange, Discards};
use crate::eras::{EraChange, Eras};
use crate::numbers::{Epoch, Era, Lsn, Timeline};
use crate::settings_command::SettingsCommand;
use crate::sites::{SiteChange, Sites};

pub(crate) mod endings;

/// Maximum number of servers that are registered, or make statements in one epoch.
pub const SERVERS_MAX: usize = 64;
/// Maximum number of voters.
pub const VOTERS_MAX: usize = 7;
/// The allowed values of [`Cluster::failover_after_ms`].
pub const FAILOVER_AFTER_MS: RangeInclusive<u32> = 1_000..=600_000;
/// The highest timeline at the bootstrap. It leaves room, because each appointment needs one more.
pub const FIRST_TIMELINE_MAX: Timeline = Timeline(1 << 31);

/// A PostgreSQL server: the id of the node that runs beside it.
pub type ServerId = u64;

/// A place in the WAL. Positions are ordered by timeline first. The default is before all WAL.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    /// PostgreSQL's timeline.
    pub timeline: Timeline,
    /// PostgreSQL's log sequence number.
    pub lsn: Lsn,
}

/// Which servers must have a commit before it is acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QuorumRule {
    /// The primary and the synchronous standbys. All other servers are asynchronous standbys.
    pub voters: BTreeSet<ServerId>,
    /// How many voters besides the primary must have a commit.
    pub standbys: usize,
}

impl QuorumRule {
    /// The usual rule: the primary and its standbys are a majority of the voters.
    pub fn majority(voters: BTreeSet<ServerId>) -> QuorumRule {
        QuorumRule { standbys: voters.len() / 2, voters }
    }

    /// Whether this primary can obey the rule.
    pub fn is_valid_for(&self, primary: ServerId) -> bool {
        self.voters.contains(&primary)
            && self.standbys < self.voters.len()
            && self.voters.len() <= VOTERS_MAX
    }
}

/// The permission for one statement of one server, so that a delayed or repeated statement has no
/// effect. A later ticket is greater.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ticket {
    /// The epoch in which it is valid.
    pub epoch: Epoch,
    /// The number of statements that the server has made in this epoch.
    pub number: u64,
}

/// How a server that has left counts in the choice of the next primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fitness {
    /// The server can become the primary.
    Fit,
    /// It cannot become the primary, but it has confirmed no commit after this position.
    Unfit,
    /// It may have confirmed commits that it does not have any more. It does not count.
    Blank,
}

/// What a server states when it has closed its gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaveReport {
    /// The end of its WAL.
    pub position: Position,
    /// Whether the server can be appointed, and whether its position counts.
    pub fitness: Fitness,
    /// Identifies the present start of its PostgreSQL.
    pub run: u64,
}

/// What a server has stated in the present epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ServerStatements {
    /// The number of its statements.
    pub statements: u64,
    /// Its last `leave`, unless a `follow` came after it.
    pub left: Option<LeaveReport>,
}

/// What a server tells the others about itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The name of its node.
    pub name: String,
    /// The address of its gate, `host:port`.
    pub gate: String,
    /// Becomes [`Cluster::failover_after_ms`] when this server is appointed.
    pub failover_after_ms: u32,
}

/// The part of the state that decides who is the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cluster {
    /// PostgreSQL's system identifier.
    #[serde(rename = "system")]
    pub system_id: u64,
    /// The number of appointments, including the founder's, and of skipped timelines.
    pub epoch: Epoch,
    /// The server that was appointed last.
    pub primary: ServerId,
    /// Only this run of the primary may promote it. A later run may have other data.
    pub run: u64,
    /// The timeline that the primary must begin. No number is given out twice.
    pub timeline: Timeline,
    /// The rule that the primary obeys. It survives appointments.
    pub rule: QuorumRule,
    /// The voters that the operator wants. The primary changes the rule when this is safe.
    pub wanted_voters: BTreeSet<ServerId>,
    /// How long a standby waits for a silent primary. The lease needs one value on all servers.
    pub failover_after_ms: u32,
    /// Whether standbys wait for a silent primary without a limit.
    pub paused: bool,
    /// The server that is appointed if several have the same position.
    pub preferred: Option<ServerId>,
    /// The server to which the primary is asked to hand over. It wins a tie in this epoch.
    pub successor: Option<ServerId>,
    /// The registered servers. A node that is not among them is a *witness*, without PostgreSQL.
    pub members: BTreeMap<ServerId, Member>,
    /// The servers that have the role of an asynchronous standby.
    pub copies: BTreeSet<ServerId>,
    /// The servers that have made statements in this epoch.
    pub servers: BTreeMap<ServerId, ServerStatements>,
    /// The state of restores and major upgrades. This field and the next two are stored and sent
    /// separately, so that the struct keeps the encoding of version 1.1.
    #[serde(skip)]
    pub eras: Box<Eras>,
    /// Where the servers are, and the state of moves and take-overs between sites.
    #[serde(skip)]
    pub sites: Box<Sites>,
    /// What the cluster knows about discarded commits and about the ends of earlier eras.
    #[serde(skip)]
    pub discards: Box<Discards>,
}

impl Cluster {
    /// Names the next primary, gives it a new timeline, and voids all statements and tickets.
    pub(crate) fn begin_epoch(&mut self, primary: ServerId, run: u64) {
        self.epoch += 1;
        self.primary = primary;
        self.run = run;
        self.successor = None;
        let next = self.timeline.0.checked_add(1).expect("2^31 appointments take too long");
        self.timeline = Timeline(next);
        self.servers.clear();
    }

    /// Leaves `count` timelines unused. The epoch rises by as much, because the servers compute the
    /// cluster's first timeline from the difference of the two.
    pub(crate) fn skip_timelines(&mut self, count: u32) {
        self.epoch += u64::from(count);
        self.timeline += count;
    }

    /// The ticket for the next statement of a server.
    pub fn ticket(&self, id: ServerId) -> Ticket {
        let number = self.servers.get(&id).map_or(0, |server| server.statements);
        Ticket { epoch: self.epoch, number }
    }

    /// The `leave` of a server that is in effect.
    pub fn leave_report(&self, id: ServerId) -> Option<LeaveReport> {
        self.servers.get(&id)?.left
    }
}

/// What a server tells the machine about its part in the replication.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Statement {
    /// It wants to follow the primary. Its earlier `leave` is void.
    Follow,
    /// Its gate is closed, and stays closed in this epoch unless a `follow` takes effect.
    Leave(LeaveReport),
    /// From the primary: it obeys this rule, and every acknowledged commit satisfies it.
    Quorum(QuorumRule),
}

/// What a server knows about the history of its timeline.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForkReport {
    /// The server. It has been promoted, or follows the primary.
    pub from: ServerId,
    /// The era of its data directory.
    pub era: Era,
    /// Timelines, each with the position at which its parent ends.
    pub forks: Vec<(Timeline, Position)>,
}

/// A change of the machine's state, which a server or an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Bootstraps the cluster. The founder is the primary and the only voter of the first epoch.
    Found {
        /// The server whose data the others copy.
        founder: ServerId,
        /// The present run of the founder.
        run: u64,
        /// Its system identifier.
        system: u64,
        /// Its present timeline.
        timeline: Timeline,
        /// See [`Cluster::wanted_voters`].
        wanted_voters: BTreeSet<ServerId>,
        /// See [`Cluster::failover_after_ms`].
        failover_after_ms: u32,
    },
    /// Makes a statement. It takes effect only with the current ticket, and uses that ticket up.
    State {
        /// The server that makes the statement.
        from: ServerId,
        /// Its ticket.
        ticket: Ticket,
        /// What it states.
        statement: Statement,
    },
    /// Adds or changes one of [`Cluster::members`].
    Register(ServerId, Member),
    /// From a server that has caught up: makes it a wanted voter, unless it is to be a copy.
    Enlist(ServerId),
    /// Removes a server whose node has been removed. It stays a voter until the rule changes.
    Forget(ServerId),
    /// Asks for a switchover, by setting [`Cluster::successor`].
    Switch {
        /// The epoch of the primary that is to hand over.
        epoch: Epoch,
        /// Another voter, or `None` to withdraw the request.
        to: Option<ServerId>,
    },
    /// Sets [`Cluster::paused`].
    Pause(bool),
    /// Sets [`Cluster::preferred`].
    Prefer(Option<ServerId>),
    /// Asks the primary to make a server a voter.
    MakeVoter(ServerId),
    /// Asks the primary to make a server an asynchronous standby.
    MakeCopy(ServerId),
    /// Appoints a voter that has left, although acknowledged commits can be lost.
    Force(ServerId),
    /// Changes the cluster's settings, their task or the history, but not the [`Cluster`].
    Order(SettingsCommand),
    /// A step of a restore or an upgrade, after the [`Eras::last_operation`] that the sender knows.
    Era(Era, EraChange),
    /// Changes the [`Sites`].
    Site(SiteChange),
    /// Makes a server a copy that is delayed by this many milliseconds. 0 ends the delay.
    Delay(ServerId, u64),
    /// Reports where timelines begin.
    Forks(ForkReport),
    /// Changes the [`Discards`].
    Discard(DiscardChange),
}

/// A read of the machine's state. Released answers cannot grow, so `State`, `All` and `Whole` each
/// extend an earlier query.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    /// Returns the [`Cluster`], or nothing before the bootstrap.
    Cluster,
    /// Returns the same as `Cluster`, and the [`SettingsState`](crate::SettingsState).
    State,
    /// Returns a [`SettingsVersion`](crate::SettingsVersion), if it is still kept.
    Version(u64),
    /// Returns each kept [`Appointment`](crate::Appointment), oldest first.
    History,
    /// Returns the same as `State`, the [`Eras`] and the [`Sites`].
    All,
    /// Returns [`Fork::history`](crate::Fork::history) for an era and a timeline.
    Forks(Era, Timeline),
    /// Returns the same as `All`, and the [`Discards`].
    Whole,
}

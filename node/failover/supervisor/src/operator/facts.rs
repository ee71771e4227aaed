//! The input from which the operator's commands are planned: the [`Facts`] that one server has
//! gathered about its cluster, and the further questions ([`Inquiry`]) that a plan can ask.
//!
//! Each server has a *node*, its member of the Raft cluster that runs the failover state machine.
//! An *era* is one database of the cluster; a restore or a major upgrade begins the next, and the
//! servers keep the former one. In a *take-over*, the surviving servers form a new Raft cluster. A
//! server that has not joined it is *replaced*, and may join only if it is *admitted*.
//!
//! The *voters* are the primary and its synchronous standbys; they are unrelated to the nodes'
//! votes in Raft. In a status, `open` means that the server serves clients, `complete` that its
//! data directory needs nothing from a primary, and `consistent` that its PostgreSQL runs and could
//! be promoted with the WAL that it has.

use std::collections::BTreeMap;

use pgraft_failover::{
    Appointment, Cluster, Era, EraInfo, Lsn, Position, RecoveryTarget, ServerId, Timeline, WalTail,
};
use pgraft_run_types::status::{Role, ServerStatus};
use serde::{Deserialize, Serialize};

use crate::interface::Contents;
use crate::keeper::PersistentState;
use crate::votes::RaftMember;

/// All that a plan, a goal and the advice depend on.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The server that has got the command.
    pub own_id: ServerId,
    /// The time of day, in microseconds since 1970.
    pub now_us: u64,
    /// The state of the failover state machine. Its epoch, which grows with each choice of a
    /// primary, is 0 if the server knows no cluster.
    pub cluster: Cluster,
    /// The changes of the primary, oldest first.
    pub history: Vec<Appointment>,
    /// The status of this server and of each member, also of one that does not answer.
    pub servers: Vec<ServerStatus>,
    /// The nodes that have not been removed. It is empty if the own node does not answer.
    pub nodes: Vec<RaftMember>,
    /// The name of each node, also of a removed one.
    pub node_names: BTreeMap<ServerId, String>,
    /// Whether the own node reaches a leader.
    pub has_leader: bool,
    /// The primary's last heartbeat.
    pub last_pulse: Option<LastPulse>,
    /// The major version of this server's PostgreSQL.
    pub major: u32,
    /// The folder of its programs.
    pub bindir: String,
    /// The answers to the questions of the plan.
    pub answers: Vec<(ServerId, Inquiry, Findings)>,
}

/// What a server is asked besides its status.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Inquiry {
    /// Its slots and subscriptions.
    Slots,
    /// Lets the primary switch to a new WAL segment, so that the present one is archived.
    #[serde(rename = "archive")]
    SwitchWal,
    /// Whether it could move its database into a folder beside the data directory.
    Restore,
    /// Whether it could be upgraded.
    Upgrade {
        /// The new version.
        era: EraInfo,
        /// Whether `pg_upgrade` makes hard links instead of copies.
        links: bool,
        /// Whether the server loads the schema into the new version as a test.
        rehearses: bool,
    },
    /// Whether it could return to this era.
    Undo(EraInfo),
    /// What it could contribute to a take-over.
    #[serde(rename = "legacy")]
    TakeOverReport,
    /// How far the archive continues its WAL.
    ArchiveEnd,
    /// Lets it fetch WAL from the archive, up to this LSN.
    CatchUp(Lsn),
    /// What this value of `--to` means.
    Target(String),
    /// The version of the programs in this folder.
    Programs(String),
    /// Where its kept databases end.
    #[serde(rename = "tails")]
    WalTails,
    /// Lets it archive the WAL of a kept database.
    ArchiveRest {
        /// That database.
        era: Era,
        /// The archive has the WAL before this position.
        from: Lsn,
        /// Whether the last file is archived although it is not full.
        with_last: bool,
    },
}

/// The answer to an [`Inquiry`]. Only the fields that concern the inquiry are set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Findings {
    /// The end of the WAL that is in the archive, is on its way there, or has come from there.
    pub end: Option<Lsn>,
    /// A timeline in the archive that the server does not know.
    pub later_timeline: Option<Timeline>,
    /// What else the operator must know before an upgrade.
    pub remarks: Vec<String>,
    /// The replication origins of other programs, each with its position.
    pub origins: Vec<String>,
    /// What would stop the operation, or why the server has not answered.
    pub problems: Vec<String>,
    /// The operator's slots.
    pub slots: Vec<FoundSlot>,
    /// The names of the subscriptions.
    pub subscriptions: Vec<String>,
    /// If the WAL is archived: whether pgBackRest does it.
    #[serde(rename = "archiver")]
    pub uses_pgbackrest: Option<bool>,
    /// Whether the server archives as a standby, too. It then knows only its own backlog.
    pub archives_always: bool,
    /// For an undo: whether the server has the former database.
    pub has_former: bool,
    /// For an undo: the end of its WAL in the former database. Even without usable files, this
    /// shows that a server with at least as much WAL has all commits that this one has confirmed.
    pub former_end: Option<Position>,
    /// For an undo: whether it is the primary, and has no new commit.
    pub is_unchanged: bool,
    /// The target, and its text for messages.
    pub target: Option<(RecoveryTarget, String)>,
    /// The major version of the programs.
    pub major: u32,
    /// The answer to [`Inquiry::TakeOverReport`].
    #[serde(rename = "legacy")]
    pub take_over: TakeOverReport,
    /// By era: the ends of the kept databases.
    #[serde(rename = "tails")]
    pub wal_tails: BTreeMap<Era, WalTail>,
}

/// A replication slot of the operator.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(from = "(String, bool, bool)", into = "(String, bool, bool)")]
pub struct FoundSlot {
    /// Its name.
    pub name: String,
    /// Whether it is logical, and not physical.
    pub is_logical: bool,
    /// Whether it is in use.
    pub is_active: bool,
}

impl From<(String, bool, bool)> for FoundSlot {
    fn from((name, is_logical, is_active): (String, bool, bool)) -> Self {
        FoundSlot { name, is_logical, is_active }
    }
}

impl From<FoundSlot> for (String, bool, bool) {
    fn from(FoundSlot { name, is_logical, is_active }: FoundSlot) -> Self {
        (name, is_logical, is_active)
    }
}

/// The last heartbeat that a server has got from the primary.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(from = "(Position, u64)", into = "(Position, u64)")]
pub struct LastPulse {
    /// The end of the primary's WAL at that time.
    pub primary_end: Position,
    /// The time since then.
    pub age_ms: u64,
}

impl From<(Position, u64)> for LastPulse {
    fn from((primary_end, age_ms): (Position, u64)) -> Self {
        LastPulse { primary_end, age_ms }
    }
}

impl From<LastPulse> for (Position, u64) {
    fn from(LastPulse { primary_end, age_ms }: LastPulse) -> Self {
        (primary_end, age_ms)
    }
}

/// What a server could contribute to a take-over.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct TakeOverReport {
    /// The time of the last commit that it has replayed. May be empty.
    pub last_commit: String,
    /// See [`Facts::last_pulse`].
    pub last_pulse: Option<LastPulse>,
    /// The last entry that its node has applied.
    pub applied: u64,
    /// Whether its node reaches a leader.
    pub has_leader: bool,
    /// The time since its node last reached a leader, and so the age of its key-value store.
    pub keys_age_ms: Option<u64>,
}

impl Findings {
    /// Sets `has_former` and `former_end` from the state that is stored with the former database.
    pub fn set_former_database(&mut self, state: PersistentState, has_files: bool) {
        self.has_former = has_files && state.is_usable();
        self.former_end = match state.contents {
            Contents::Complete => self.has_former.then_some(state.flushed),
            // A rewind or a base backup had begun. The server still counts with this position.
            Contents::Rewound(kept) => Some(kept),
            Contents::Blank => None,
        };
    }

    /// The names of the logical slots.
    pub fn logical_slots(&self) -> impl Iterator<Item = &String> {
        self.slots.iter().filter(|slot| slot.is_logical).map(|slot| &slot.name)
    }

    /// The names of the physical slots.
    pub fn physical_slots(&self) -> impl Iterator<Item = &String> {
        self.slots.iter().filter(|slot| !slot.is_logical).map(|slot| &slot.name)
    }
}

/// The server with this name.
///
/// # Errors
/// A message with the names that exist.
pub fn server_id(cluster: &Cluster, name: &str) -> Result<ServerId, String> {
    // A server that has joined again has a higher id.
    let found = cluster.members.iter().rev().find(|(_, member)| member.name == name);
    let names = Vec::from_iter(cluster.members.values().map(|member| member.name.as_str()));
    found.map(|(id, _)| *id).ok_or(format!("there is no server {name:?}; use {}", names.join(", ")))
}

/// Says why a command has waited in vain for this server: its last failure if it has had more than
/// `failures_before`, and otherwise the note in its status.
pub fn failure_reason(status: &ServerStatus, failures_before: u64) -> String {
    let has_new_failure = status.health.failures > failures_before;
    let cause = if has_new_failure { &status.health.last_failure } else { &status.note };
    match cause {
        why if why.is_empty() => "see `pgraft failover status` and the logs".to_owned(),
        why => format!("on {}, {why}", status.name),
    }
}

/// The timeline and the end of the server's flushed WAL, if it has reported them.
pub(super) fn wal_end(status: &ServerStatus) -> Option<Position> {
    Some(Position { timeline: status.wal.timeline?, lsn: status.wal.flush_lsn? })
}

impl Facts {
    /// The status of a server. Its role is `Unknown` if it has not answered.
    pub(super) fn status(&self, id: ServerId) -> ServerStatus {
        let unknown = || ServerStatus { id, name: self.name(id), ..ServerStatus::default() };
        self.servers.iter().find(|it| it.id == id).cloned().unwrap_or_else(unknown)
    }

    pub(super) fn answering(&self) -> impl Iterator<Item = &ServerStatus> + Clone {
        self.servers.iter().filter(|it| it.role != Role::Unknown)
    }

    pub(super) fn answers(&self, id: ServerId) -> bool {
        self.answering().any(|it| it.id == id)
    }

    /// Whether a server answers, and has neither left the cluster nor been replaced.
    pub(super) fn takes_part(&self, id: ServerId) -> bool {
        self.answering().any(|server| {
            server.id == id
                && !server.membership.replaced
                && !matches!(server.role, Role::Abandoned | Role::Released)
        })
    }

    /// Whether enough servers with the role of a voter answer to give this primary a quorum.
    pub(super) fn has_standbys_for(&self, primary: ServerId) -> bool {
        // With the primary, half of the others (rounded up) are a majority.
        let others = self.cluster.wanted_voters.iter().filter(|id| **id != primary);
        others.clone().filter(|id| self.takes_part(**id)).count() >= others.count().div_ceil(2)
    }

    /// Whether a server has the database of the cluster, and could be promoted with it.
    pub(super) fn has_database(&self, server: &ServerStatus) -> bool {
        server.health.consistent && self.is_in_current_era(server) && self.may_be_promoted(server)
    }

    /// Rules out a server that a take-over has left out, and a delayed standby. The delay can show
    /// in the server's status or in the state machine.
    fn may_be_promoted(&self, server: &ServerStatus) -> bool {
        let is_left_out = server.membership.replaced
            && !self.cluster.sites.generation.admitted.contains(&server.id);
        !is_left_out && server.delay.is_none() && !self.is_delayed(server.id)
    }

    /// The servers that have the database of an era, but need a majority to start it.
    pub(super) fn servers_keeping(&self, era: &EraInfo) -> impl Iterator<Item = &ServerStatus> {
        // The database is either still in the data directory, which the server was about to
        // exchange, or kept beside it. A blank server may have lost commits.
        let keeps = move |server: &&ServerStatus| match server.eras.current == Some(era.number) {
            true => !self.is_in_current_era(server) && !server.health.blank,
            false => server.eras.kept.contains(&era.number),
        };
        self.answering().filter(keeps).filter(|server| self.may_be_promoted(server))
    }

    /// The era whose stopped database a take-over must use, if no running one is left. For example,
    /// a standby has put its database aside for a restore, and the other servers are lost before it
    /// has copied the new one. It then has only the former era. The current era is preferred.
    pub(super) fn kept_era(&self) -> Option<&EraInfo> {
        let starts = |it: &ServerStatus| {
            it.health.complete
                && !it.health.failing
                && self.is_in_current_era(it)
                && self.may_be_promoted(it)
        };
        // No stopped database is needed if Raft works, or if a server runs the current database or
        // is about to start it.
        if self.has_leader || self.furthest().is_some() || self.answering().any(starts) {
            return None;
        }
        let eras = &self.cluster.eras;
        let mut all = [&eras.current].into_iter().chain(eras.former.iter().map(|it| &it.era));
        all.find(|era| self.servers_keeping(era).next().is_some())
    }

    /// Whether too few nodes show a sign of life for an election.
    pub(super) fn lacks_majority(&self) -> bool {
        let voting = self.nodes.iter().filter(|it| it.has_vote);
        // A server that `listens` accepts connections, although it has sent no status.
        let is_alive =
            |it: &&RaftMember| it.is_reached || self.answers(it.id) || self.status(it.id).listens;
        !self.has_leader
            && !self.nodes.is_empty()
            && 2 * voting.clone().filter(is_alive).count() <= voting.count()
    }

    /// Whether the server's data directory belongs to the cluster's current era. This is assumed
    /// for an older release, which reports no era.
    pub(super) fn is_in_current_era(&self, server: &ServerStatus) -> bool {
        server.eras.current.is_none_or(|era| era == self.cluster.eras.current.number)
    }

    /// The server with the most WAL, if it has more than `chosen`. Unlike `furthest`, this includes
    /// servers that a take-over has left out, so that the operator can be told of their commits.
    pub(super) fn further_than(&self, chosen: &ServerStatus) -> Option<&ServerStatus> {
        let able = self
            .answering()
            .filter(|it| it.health.consistent && self.is_in_current_era(it) && it.delay.is_none());
        // The statuses are from different moments, so a standby can seem to be ahead of its
        // primary. Only a later timeline is really further than a primary.
        let able =
            able.filter(|it| chosen.role != Role::Primary || it.wal.timeline > chosen.wal.timeline);
        able.max_by_key(|it| wal_end(it)).filter(|it| wal_end(it) > wal_end(chosen))
    }

    /// The best server to promote: of those for which `has_database` holds, the one with most WAL.
    pub(super) fn furthest(&self) -> Option<&ServerStatus> {
        // On one timeline the primary wins, because it can have written more since its answer. Ties
        // go to a server with all commits that it has confirmed, then a voter, then this one.
        let rank = |server: &&ServerStatus| {
            let end = (server.wal.timeline, server.role == Role::Primary, server.wal.flush_lsn);
            (
                end,
                server.health.complete,
                self.cluster.rule.voters.contains(&server.id),
                server.id == self.own_id,
            )
        };
        self.answering().filter(|server| self.has_database(server)).max_by_key(rank)
    }

    /// The appointed server, if it has been promoted.
    pub(super) fn primary(&self) -> Option<&ServerStatus> {
        self.servers.iter().find(|it| it.id == self.cluster.primary && it.role == Role::Primary)
    }

    /// The primary, if it takes commits in the cluster's current era and timeline.
    pub(super) fn serving_primary(&self) -> Option<&ServerStatus> {
        self.primary().filter(|it| {
            it.open && self.is_in_current_era(it) && it.wal.timeline == Some(self.cluster.timeline)
        })
    }

    pub(super) fn is_delayed(&self, id: ServerId) -> bool {
        self.cluster.sites.delays.contains_key(&id)
    }

    pub(super) fn name(&self, id: ServerId) -> String {
        let name = self.cluster.members.get(&id).map(|it| &it.name).or(self.node_names.get(&id));
        name.cloned().unwrap_or_else(|| format!("server {id}"))
    }

    pub(super) fn names(&self, ids: impl IntoIterator<Item = ServerId>) -> String {
        Vec::from_iter(ids.into_iter().map(|id| self.name(id))).join(", ")
    }
}

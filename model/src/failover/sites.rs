//! Models two sites: cuts of the *line* (the network between them), planned *moves* of the primary
//! to the other site, and a *take-over*, in which one site continues without the other.
//!
//! There are two separate quorums:
//!
//! - The *voters* are the primary and its synchronous standbys. A commit needs the primary and
//!   `rule.standbys` other voters. The remaining servers are *copies* (asynchronous standbys).
//! - The *votes* belong to the servers' Raft nodes. A server *reaches the log* if it reaches a
//!   majority of them. Only then can it use the failover state *machine*, which a failover needs.
//!
//! At first, the voters are at one site, and the copies at the other, the *far* one. A move brings
//! the voters there, and the primary then moves the votes one by one.
//!
//! A take-over skips a *gap* of timelines and of epochs (the numbers of the primaries), because the
//! replaced site may still use them. That site goes on as a second [`World`], `line.old`, until its
//! servers rejoin.

use std::collections::BTreeSet;

use pgraft_failover::{
    Cluster, Command, Epoch, Member, Place, QuorumRule, ServerId, SiteChange, TAKE_OVER_GAP,
};
use pgraft_supervisor::take_over::{self, Candidate};
use pgraft_supervisor::votes::{self, RaftMember, VoteChange};
use pgraft_supervisor::{Contents, Gate, HealthProblems, RESEND_MS, Task};

use super::planted_bug::PlantedBug;
use super::properties::FAIR_WEIGHT;
use super::server::Server;
use super::world::{
    Action, EpochInfo, FAILOVER_AFTER_MS, Knowledge, Line, Scope, SiteAction, World,
};

/// Rounds of `RESEND_MS` in which a site must open after a cut.
const ROUNDS_MAX: u32 = 40;

impl World {
    fn machine(&self) -> &Cluster {
        self.cluster.as_ref().expect("it is founded")
    }

    fn ids(&self) -> std::ops::Range<ServerId> {
        0..self.servers.len() as u64
    }

    fn site_with(&self, id: ServerId) -> BTreeSet<ServerId> {
        self.ids().filter(|it| self.line.is_far(*it) == self.line.is_far(id)).collect()
    }

    /// Gives the servers of a running cluster their sites, and their nodes the votes.
    pub(super) fn name_sites(&mut self, scope: &Scope) {
        self.line =
            Line { first_far: scope.voters, votes: self.ids().collect(), ..Line::default() };
        for id in self.ids() {
            let site = if self.line.is_far(id) { "west" } else { "east" }.to_owned();
            let (name, gate) = Default::default();
            let member = Member { name, gate, failover_after_ms: FAILOVER_AFTER_MS };
            self.apply(scope, Command::Register(id, member));
            let place = Place { site, ..Place::default() };
            self.apply(scope, Command::Site(SiteChange::Place(id, place)));
            // This makes copies only of the servers at the second site.
            self.apply(scope, Command::Site(SiteChange::JoinAsCopy(id)));
        }
        self.ids().for_each(|id| self.act(scope, Action::Observe(id)));
        while self.next_vote().is_some() && scope.bug != Some(PlantedBug::FarNodesVote) {
            self.act_at_sites(scope, SiteAction::Vote);
        }
        if scope.sites.is_some_and(|it| it.begins_cut) {
            self.act_at_sites(scope, SiteAction::Line);
            self.act(scope, Action::Commit(0));
        }
    }

    /// The change of a Raft vote that the primary would make now.
    pub(super) fn next_vote(&self) -> Option<VoteChange> {
        let has_sites = self.line.first_far > 0;
        if !has_sites {
            return None;
        }
        let cluster = self.cluster.as_ref()?;
        let node = |id| {
            let is_reached = self.line.connects(cluster.primary, id) && self.isolated != Some(id);
            RaftMember { id, has_vote: self.line.votes.contains(&id), is_reached }
        };
        let is_open = self.server(cluster.primary).lease_ms > 0;
        let change = votes::next_change(cluster, &Vec::from_iter(self.ids().map(node)))?;
        (is_open && self.line.reaches_log(cluster.primary)).then_some(change)
    }

    /// Adds each action that happens without faults many times, so that a random walk prefers it.
    /// Actions without an effect are left out, because a walk would try each repetition.
    pub(super) fn weighted_fair_actions(&self, scope: &Scope, actions: &mut Vec<Action>) {
        let mut fair = Vec::new();
        self.fair_actions(&mut fair);
        fair.retain(|action| {
            let mut next = self.clone();
            next.act(scope, action.clone());
            next != *self
        });
        let weight = FAIR_WEIGHT * if scope.sites.is_some_and(|it| it.is_calm) { 4 } else { 1 };
        (0..weight).for_each(|_| actions.extend_from_slice(&fair));
    }

    /// Adds the operator's commands, and cuts and repairs of the line. A random walk picks evenly
    /// from the list, so each action is repeated as often as its weight says.
    pub(super) fn site_actions(&self, scope: &Scope, actions: &mut Vec<Action>) {
        let Some(sites) = scope.sites else { return };
        if !scope.is_walk {
            return;
        }
        let (cluster, line) = (self.machine(), &self.line);
        let mut add = |possible: bool, weight: usize, action| {
            let repeats = weight * usize::from(possible);
            actions.extend(std::iter::repeat_n(Action::Site(action), repeats));
        };
        let may_take_over = sites.takes_over && line.old.is_none();
        // `SiteAction::Line` toggles the line. It should mostly be cut while a take-over is
        // possible, and mostly work otherwise. So a toggle is rare (4) if the line is in that state
        // already, and frequent (30) if it is not.
        let weight = if line.cut.is_some() == may_take_over { 4 } else { 30 };
        add(line.gone.is_empty(), weight, SiteAction::Line);
        add(cluster.sites.moving.is_some(), 4, SiteAction::Withdraw);
        // The operator's previous command ends only when the Raft votes have settled.
        let is_settled = line.cut.is_none()
            && self.server(cluster.primary).lease_ms > 0
            && cluster.sites.moving.is_none()
            && self.next_vote().is_none();
        for id in self.ids() {
            let follows = matches!(self.server(id).gate, Gate::Follow { .. });
            let may_move = sites.moves && is_settled && follows && cluster.is_at_other_site(id);
            add(may_move, 30, SiteAction::Move(id));
            let is_apart = line.cut.is_some() && self.isolated.is_none();
            add(may_take_over && is_apart, 20, SiteAction::TakeOver(id));
            add(line.gone.contains(&id), 3, SiteAction::Rejoin(id));
        }
        if let Some(old) = &line.old
            && !line.gone.is_empty()
        {
            let mut theirs = Vec::new();
            old.weighted_fair_actions(scope, &mut theirs);
            old.other_actions(scope, &mut theirs);
            theirs.into_iter().for_each(|it| add(true, 1, SiteAction::Old(Box::new(it))));
        }
    }

    pub(super) fn act_at_sites(&mut self, scope: &Scope, action: SiteAction) {
        let epoch = self.machine().epoch;
        match action {
            // `line.cut` is `None` while the line works. A cut stores the machine's present state
            // there, which is the last that the site without the Raft majority can know.
            SiteAction::Line if self.line.cut.is_some() => self.line.cut = None,
            SiteAction::Line => self.line.cut = self.cluster.clone().map(Box::new),
            SiteAction::Vote => match self.next_vote() {
                Some(VoteChange::Promote(id)) => self.line.votes.extend([id]),
                Some(VoteChange::Demote(id)) => self.line.votes.retain(|it| *it != id),
                None => {}
            },
            SiteAction::Move(successor) => self.begin_move(scope, successor),
            SiteAction::Withdraw => self.apply(scope, Command::Switch { epoch, to: None }),
            SiteAction::TakeOver(id) => self.take_over(scope, id),
            SiteAction::Old(action) => {
                self.line.old.iter_mut().for_each(|old| old.act(scope, (*action).clone()));
                self.mirror_old_wal(scope);
            }
            SiteAction::Rejoin(id) => self.rejoin(scope, id),
        }
    }

    fn begin_move(&mut self, scope: &Scope, successor: ServerId) {
        let cluster = self.machine();
        let epoch = cluster.epoch;
        let voters = cluster.voters_at(cluster.site_of(successor));
        self.line.has_begun_move_back |= !self.line.is_far(successor);
        self.apply(scope, Command::Site(SiteChange::Move { epoch, successor, voters }));
        if let (Some(PlantedBug::MoveForgotten), Some(it)) = (scope.bug, &mut self.cluster) {
            it.sites.moving = None;
        }
    }

    /// The site of the server `own` takes over in one step, unless the real planner refuses. It
    /// continues from the last state of the machine that it can know.
    fn take_over(&mut self, scope: &Scope, own: ServerId) {
        let survivors = self.site_with(own);
        let has_leader = self.line.reaches_log(own);
        let known = match self.line.cut.as_deref() {
            Some(state_at_cut) if !has_leader => state_at_cut,
            _ => self.machine(),
        };
        // A server's data, if it still has every commit that it has confirmed.
        let complete = |id: &ServerId| {
            let server = self.server(*id);
            if server.contents == Some(Contents::Complete) { server.data.as_ref() } else { None }
        };
        let candidate = |id: &ServerId| {
            let Server { gate, task, .. } = self.server(*id);
            Candidate {
                // An incomplete server gets no `end`, and the planner then ignores this flag.
                is_complete: true,
                is_joining: false,
                is_primary: false,
                knows_primary: *gate != Gate::Closed || matches!(task, Some(Task::Promote(_))),
                end: complete(id).map(|data| data.end()),
                is_fit: true,
                // Any Raft index above 0 means that the node answers.
                applied: 1,
                has_leader,
            }
        };
        let candidates = survivors.iter().map(|id| (*id, candidate(id))).collect();
        // The 1 is the id of the take-over. A walk has at most one.
        let Ok(plan) = take_over::plan(known, own, &candidates, 1) else { return };
        // A take-over may lose commits. From now on, only the furthest survivor's WAL must last.
        let furthest = survivors.iter().filter_map(complete).max_by_key(|data| data.end());
        let acknowledged = furthest.expect("the plan has one").records.clone();
        let known = known.clone();
        let mut old = self.clone();
        self.cluster = Some(known);
        self.commands = Vec::new();
        self.handed_over = None;
        // That WAL counts as acknowledged in the first epoch, so every later primary must have it.
        self.epochs = [(Epoch(1), EpochInfo { acknowledged, ..EpochInfo::default() })].into();
        self.apply(scope, Command::Site(plan.change));
        let cluster = self.cluster.as_mut().expect("it is founded");
        assert_eq!(cluster.sites.generation, plan.generation, "the machine has refused the plan");
        match scope.bug {
            Some(PlantedBug::NoGap) => {
                // Take back the gap, and the one number that the take-over itself has used.
                cluster.timeline -= TAKE_OVER_GAP + 1;
                cluster.epoch -= u64::from(TAKE_OVER_GAP + 1);
            }
            Some(PlantedBug::FurthestNotAwaited) => {
                cluster.rule = QuorumRule::majority(cluster.rule.voters.clone());
                cluster.sites.replaced = None;
            }
            _ => {}
        }
        // Pretend that the replaced site has had so many failovers that it has used up the gap.
        if scope.sites.is_some_and(|it| it.exceeds_gap)
            && let Some(it) = &mut old.cluster
        {
            it.timeline += TAKE_OVER_GAP + 1;
            it.epoch += u64::from(TAKE_OVER_GAP + 1);
            // These are the servers' reports to the machine, which each new epoch deletes.
            it.servers.clear();
        }
        self.split_off(scope, old, survivors);
    }

    /// Restarts the survivors in this world, and leaves the other servers to the world `old`.
    fn split_off(&mut self, scope: &Scope, mut old: World, survivors: BTreeSet<ServerId>) {
        for id in self.ids() {
            if survivors.contains(&id) {
                old.remove(id);
                self.start(scope, id);
            } else {
                self.remove(id);
            }
        }
        self.line.cut = None;
        self.line.votes = survivors;
        self.line.old = Some(Box::new(old));
        self.mirror_old_wal(scope);
    }

    /// Takes a server out of this world. `line.gone` lists those that are in the other one.
    fn remove(&mut self, id: ServerId) -> Server {
        self.line.gone.insert(id);
        std::mem::take(self.server_mut(id))
    }

    /// Mirrors the replaced site's WAL into this world, so that the check that no timeline has two
    /// contents covers both sites. If that site has exceeded the gap, such a clash is expected, and
    /// nothing is mirrored.
    fn mirror_old_wal(&mut self, scope: &Scope) {
        let Some(old) = &self.line.old else { return };
        if scope.sites.is_none_or(|it| it.exceeds_gap) {
            return;
        }
        let pairs = (0..).zip(&mut self.servers).filter(|(id, _)| self.line.gone.contains(id));
        pairs.for_each(|(id, server)| server.data.clone_from(&old.server(id).data));
    }

    /// Brings a server of the replaced site into this world. If both sites may have used the number
    /// of its timeline, it loses its data, and takes a base backup. A `generation` lists the
    /// take-overs that a site knows.
    fn rejoin(&mut self, scope: &Scope, id: ServerId) {
        let old = self.line.old.as_mut().expect("a site has taken over");
        let mut server = old.remove(id);
        let own = old.machine().sites.generation.clone();
        let newest = server.wal().end().timeline;
        if take_over::needs_base_backup(&own, newest, &self.machine().sites.generation)
            && scope.bug != Some(PlantedBug::RivalTimelineKept)
        {
            (server.data, server.contents) = (None, None);
        }
        *self.server_mut(id) = server;
        self.line.gone.remove(&id);
        self.start(scope, id);
    }

    /// Repairs the line, and lets the replaced servers rejoin.
    pub(super) fn reunite(&mut self, scope: &Scope) {
        self.line.cut = None;
        self.line.gone.clone().into_iter().for_each(|id| self.rejoin(scope, id));
    }

    /// Whether the primary's site has all voters and a majority of the votes.
    pub(super) fn is_at_one_site(&self) -> bool {
        let cluster = self.machine();
        let site = self.site_with(cluster.primary);
        (&cluster.rule.voters, &cluster.wanted_voters) == (&site, &site)
            && self.line.has_majority(cluster.primary)
    }

    /// Cuts the line for good, and ends all other faults. Returns whether a site takes commits, or
    /// has a valid reason not to.
    pub(super) fn survives_cut(mut self, scope: &Scope, knowledge: Knowledge) -> bool {
        self.isolated = None;
        for id in self.ids() {
            self.act(scope, Action::SetHealth(id, HealthProblems::default()));
            // Drop any old state of the machine that is on its way to the server. With `Newest`,
            // the server then reads the present one. Otherwise it keeps what it has seen last.
            self.server_mut(id).fetched = None;
            if knowledge == Knowledge::Newest {
                self.act(scope, Action::Observe(id));
            }
        }
        self.line.cut = self.cluster.clone().map(Box::new);
        if scope.sites.is_some_and(|it| it.moves) && self.is_stuck_without_raft() {
            return true;
        }
        let mut actions = Vec::new();
        // A standby streams one record per round, so each record may need a further round.
        let records: usize = self.servers.iter().map(|server| server.records().len()).sum();
        (0..ROUNDS_MAX as usize + records).any(|round| {
            self.fair_actions(&mut actions);
            actions.drain(..).for_each(|action| self.act(scope, action));
            let acknowledged = self.acknowledged();
            let is_open =
                self.servers.iter().any(|it| it.lease_ms > 0 && it.records() == acknowledged);
            self.advance_time(scope, RESEND_MS);
            // By then, all leases from before the cut have ended.
            is_open && round >= (FAILOVER_AFTER_MS / RESEND_MS) as usize
        }) || self.has_lost_too_many()
    }

    /// The first valid reason to take no commits: a move has brought all voters to the new site,
    /// but the Raft majority is still at the old one. The new site can then keep a working primary,
    /// but cannot appoint one. So it is stuck if, for example, its primary has just restarted.
    fn is_stuck_without_raft(&self) -> bool {
        let Cluster { primary, epoch, ref rule, .. } = *self.machine();
        let follows = |id: &&ServerId| self.server(**id).gate == Gate::Follow { primary, epoch };
        let primary_has_quorum = self.server(primary).gate == Gate::Lead { epoch }
            && rule.voters.iter().filter(follows).count() >= rule.standbys;
        rule.voters.is_subset(&self.site_with(primary))
            && !self.line.reaches_log(primary)
            && !primary_has_quorum
    }

    /// The second valid reason: the site with the Raft majority has a voter with incomplete data,
    /// and together with the voters beyond the cut, more are lost than a failover can spare.
    ///
    /// For example, three voters can spare one. If the primary is beyond the cut, and a standby was
    /// being rewound from it, two are lost. That would stop a cluster at a single site, too.
    fn has_lost_too_many(&self) -> bool {
        let QuorumRule { voters, standbys } = &self.machine().rule;
        let is_unusable = |id| self.server(id).contents != Some(Contents::Complete);
        let lost = voters.iter().filter(|id| !self.line.reaches_log(**id) || is_unusable(**id));
        voters.iter().any(|id| self.line.reaches_log(*id) && is_unusable(*id))
            && lost.count() > *standbys
    }

    pub(super) fn copies_have_only_confirmed_wal(&self) -> bool {
        self.machine().copies.iter().map(|id| self.server(*id)).all(|copy| {
            self.acknowledged().starts_with(copy.records())
                && !matches!(copy.task, Some(Task::Rewind(_)))
        })
    }
}

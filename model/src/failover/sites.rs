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
use pgraft_model_postgres::Data;
use pgraft_supervisor::take_over::{self, Candidate};
use pgraft_supervisor::votes::{self, RaftMember, VoteChange};
use pgraft_supervisor::{Contents, Gate, HealthProblems, RESEND_MS, Task};

use super::planted_bug::PlantedBug;
use super::properties::FAIR_WEIGHT;
use super::server::Server;
use super::world::{
    Action, EpochInfo, FAILOVER_AFTER_MS, Knowledge, Line, Scope, SiteAction, World,
};

/// Rounds of `RESEND_MS` in which a site must take commits after a cut.
const ROUNDS_MAX: u32 = 40;

/// The weights of the operator's commands and of the line's changes in a random walk.
const RARE: usize = 4;
const FREQUENT: usize = 30;
/// A take-over skips the gap, and uses one more number itself.
const TAKE_OVER_STEP: u32 = TAKE_OVER_GAP + 1;
/// A walk has at most one take-over.
const TAKE_OVER_ID: u64 = 1;
const FIRST_PRIMARY: ServerId = 0;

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

    fn primary_admits_clients(&self) -> bool {
        self.server(self.machine().primary).lease_ms > 0
    }

    fn is_line_cut(&self) -> bool {
        self.line.cut.is_some()
    }

    /// Keeps the machine's present state, the last that the site without the majority can know.
    fn cut_line(&mut self) {
        self.line.cut = self.cluster.clone().map(Box::new);
    }

    fn repair_line(&mut self) {
        self.line.cut = None;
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
            self.cut_line();
            self.act(scope, Action::Commit(FIRST_PRIMARY));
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
        let change = votes::next_change(cluster, &Vec::from_iter(self.ids().map(node)))?;
        (self.primary_admits_clients() && self.line.reaches_log(cluster.primary)).then_some(change)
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
        let has_rarer_faults = scope.sites.is_some_and(|it| it.is_calm);
        let weight = FAIR_WEIGHT * if has_rarer_faults { 4 } else { 1 };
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
        // A take-over needs a cut line. At other times, the line should mostly work.
        let cut_weight = if may_take_over { FREQUENT } else { RARE };
        let repair_weight = if may_take_over { RARE } else { FREQUENT };
        let toggle_weight = if self.is_line_cut() { repair_weight } else { cut_weight };
        add(line.gone.is_empty(), toggle_weight, SiteAction::Line);
        add(cluster.sites.moving.is_some(), RARE, SiteAction::Withdraw);
        // The operator's previous command ends only when the Raft votes have settled.
        let is_settled = !self.is_line_cut()
            && self.primary_admits_clients()
            && cluster.sites.moving.is_none()
            && self.next_vote().is_none();
        for id in self.ids() {
            let follows = matches!(self.server(id).gate, Gate::Follow { .. });
            let may_move = sites.moves && is_settled && follows && cluster.is_at_other_site(id);
            add(may_move, FREQUENT, SiteAction::Move(id));
            let is_apart = self.is_line_cut() && self.isolated.is_none();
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
            SiteAction::Line if self.is_line_cut() => self.repair_line(),
            SiteAction::Line => self.cut_line(),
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

    /// The site of `initiator` takes over in one step, unless the real planner refuses.
    fn take_over(&mut self, scope: &Scope, initiator: ServerId) {
        let survivors = self.site_with(initiator);
        let has_leader = self.line.reaches_log(initiator);
        let last_known = match self.line.cut.as_deref() {
            Some(state_at_cut) if !has_leader => state_at_cut,
            _ => self.machine(),
        };
        let candidates =
            survivors.iter().map(|id| (*id, self.candidate(*id, has_leader))).collect();
        let Ok(plan) = take_over::plan(last_known, initiator, &candidates, TAKE_OVER_ID) else {
            return;
        };
        let last_known = last_known.clone();

        let mut old = self.clone();
        if scope.sites.is_some_and(|it| it.exceeds_gap) {
            old.use_up_gap();
        }

        self.continue_from(last_known);
        self.accept_lost_commits(&survivors);
        self.apply(scope, Command::Site(plan.change));
        let generation = &self.machine().sites.generation;
        assert_eq!(*generation, plan.generation, "the machine has refused the plan");
        self.plant_take_over_bug(scope);
        self.split_off(scope, old, survivors);
    }

    /// A server's data, if it still has every commit that it has confirmed.
    fn complete_data(&self, id: ServerId) -> Option<&Data> {
        let server = self.server(id);
        if server.contents == Some(Contents::Complete) { server.data.as_ref() } else { None }
    }

    /// What a survivor reports to the planner of a take-over.
    fn candidate(&self, id: ServerId, has_leader: bool) -> Candidate {
        let Server { gate, task, .. } = self.server(id);
        let leads_or_follows = *gate != Gate::Closed;
        Candidate {
            // An incomplete server gets no `end`, and the planner then ignores this flag.
            is_complete: true,
            is_joining: false,
            is_primary: false,
            knows_primary: leads_or_follows || matches!(task, Some(Task::Promote(_))),
            end: self.complete_data(id).map(|data| data.end()),
            is_fit: true,
            // Any Raft index above 0 means that the node answers.
            applied: 1,
            has_leader,
        }
    }

    /// Sets the machine back, and forgets pending commands and a primary's stop for a switchover.
    fn continue_from(&mut self, state: Cluster) {
        self.cluster = Some(state);
        self.commands = Vec::new();
        self.handed_over = None;
    }

    /// From now on, only the furthest survivor's WAL must last. It counts as acknowledged in the
    /// first epoch, so every later primary must have it.
    fn accept_lost_commits(&mut self, survivors: &BTreeSet<ServerId>) {
        let complete = survivors.iter().filter_map(|id| self.complete_data(*id));
        let furthest = complete.max_by_key(|data| data.end());
        let acknowledged = furthest.expect("the plan has one").records.clone();
        self.epochs = [(Epoch(1), EpochInfo { acknowledged, ..EpochInfo::default() })].into();
    }

    fn plant_take_over_bug(&mut self, scope: &Scope) {
        let cluster = self.cluster.as_mut().expect("it is founded");
        match scope.bug {
            Some(PlantedBug::NoGap) => {
                cluster.timeline -= TAKE_OVER_STEP;
                cluster.epoch -= u64::from(TAKE_OVER_STEP);
            }
            Some(PlantedBug::FurthestNotAwaited) => {
                cluster.rule = QuorumRule::majority(cluster.rule.voters.clone());
                cluster.sites.replaced = None;
            }
            _ => {}
        }
    }

    /// Pretends that this site has had so many failovers that it reaches the take-over's numbers.
    fn use_up_gap(&mut self) {
        let Some(cluster) = &mut self.cluster else { return };
        cluster.timeline += TAKE_OVER_STEP;
        cluster.epoch += u64::from(TAKE_OVER_STEP);
        // These are the servers' reports to the machine, which each new epoch deletes.
        cluster.servers.clear();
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
        self.repair_line();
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
        let old_generation = old.machine().sites.generation.clone();
        let newest = server.wal().end().timeline;
        if take_over::needs_base_backup(&old_generation, newest, &self.machine().sites.generation)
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
        self.repair_line();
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
        self.cut_line();
        if scope.sites.is_some_and(|it| it.moves) && self.is_stuck_without_raft() {
            return true;
        }
        if self.run_until_site_commits(scope) {
            return true;
        }
        self.has_lost_too_many()
    }

    /// Runs without faults. Returns whether a server admits clients and has all its WAL
    /// acknowledged, after the leases from before the cut have ended.
    fn run_until_site_commits(&mut self, scope: &Scope) -> bool {
        let mut actions = Vec::new();
        // A standby streams one record per round, so each record may need a further round.
        let records: usize = self.servers.iter().map(|server| server.records().len()).sum();
        for round in 0..ROUNDS_MAX as usize + records {
            self.fair_actions(&mut actions);
            actions.drain(..).for_each(|action| self.act(scope, action));
            let acknowledged = self.acknowledged();
            let takes_commits =
                self.servers.iter().any(|it| it.lease_ms > 0 && it.records() == acknowledged);
            self.advance_time(scope, RESEND_MS);
            let have_old_leases_ended = round >= (FAILOVER_AFTER_MS / RESEND_MS) as usize;
            if takes_commits && have_old_leases_ended {
                return true;
            }
        }
        false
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

    /// This must hold in each state of a model without moves and take-overs.
    pub(super) fn copies_have_only_confirmed_wal(&self) -> bool {
        self.machine().copies.iter().map(|id| self.server(*id)).all(|copy| {
            self.acknowledged().starts_with(copy.records())
                && !matches!(copy.task, Some(Task::Rewind(_)))
        })
    }
}

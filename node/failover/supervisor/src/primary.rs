//! The primary's part of the failover protocol, without I/O. From what the standbys have flushed,
//! it computes the *confirmed* position, which is like Raft's commit index. From their answers to
//! its *pulses* (heartbeats), it computes its *lease*: the time in which no other server can become
//! the primary. It also grants read leases, for whose holders each commit waits.
//!
//! The *rule* names the *voters* (the primary and its synchronous standbys), and how many
//! `standbys` among them must flush a commit. `cluster` is the failover state *machine*, which
//! stores the rule and the operator's `wanted_voters`. To change the rule, the primary obeys the
//! old and the new one, as in Raft's joint consensus. It *states* (sends) the new one to the
//! machine when all acknowledged commits satisfy it. A *copy* is an asynchronous standby.
//!
//! So a commit is first *flushed* here, then *confirmed* by a quorum, and then *released* to its
//! client, when each standby with a read lease has replayed it. Such a standby can therefore serve
//! linearizable (*fresh*) reads.

use std::collections::BTreeMap;

use pgraft_failover::{Cluster, Lsn, OperationStage, Position, QuorumRule, ServerId};

use crate::interface::Pulse;
use crate::reads::{GrantedLeases, LeaseGrant, LeaseHolder, LeaseRequest};
use crate::wal::WalHistory;

/// A successor that lacks more WAL than this would make the writers wait.
const LAG_BYTES_MAX: u64 = 64 << 20;

/// The state of the primary, from its promotion on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Primary {
    /// The next heartbeat. It holds the end of the primary's flushed WAL.
    pub(crate) pulse: Pulse,
    /// Whether it is to restart, and to stay the primary.
    pub(crate) restarts_as_primary: bool,
    /// The end of the first record of its timeline.
    start: Position,
    /// The highest position on its timeline that has satisfied the rules.
    confirmed: Option<Position>,
    standbys: BTreeMap<ServerId, Standby>,
    change: Option<RuleChange>,
    pub(crate) read_leases: GrantedLeases,
}

/// What the primary knows about one standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Standby {
    flushed: Position,
    /// How much longer the primary may rely on this standby not to begin a failover.
    lease_ms: u32,
    /// Whether its last answer said that it stores WAL, and has all that the primary had when it
    /// began to follow.
    caught_up: bool,
    /// The end of the WAL that it may have been sent without waiting for the quorum. It is `None`
    /// until the standby's first request for a read lease.
    sent_unconfirmed: Option<Position>,
}

/// A rule that the primary obeys besides that of the machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RuleChange {
    rule: QuorumRule,
    /// Whether the rule was sent to the machine. It can then take effect at any time, so the
    /// primary cannot give it up.
    is_stated: bool,
}

/// The lease that an answer to a pulse gives: four fifths of the time for which the standby waits.
/// The other fifth allows for clocks that run at different speeds.
fn full_lease_ms(cluster: &Cluster) -> u32 {
    cluster.failover_after_ms / 5 * 4
}

/// Whether a server neither is a voter nor is about to become one.
fn is_non_voter(cluster: &Cluster, id: ServerId) -> bool {
    !cluster.rule.voters.contains(&id) && !cluster.wanted_voters.contains(&id)
}

impl Primary {
    pub(crate) fn new(cluster: &Cluster, wal: WalHistory) -> Primary {
        let start = wal.end();
        assert_eq!(start.timeline, cluster.timeline, "the driver checks the timeline");
        let pulse = Pulse { epoch: cluster.epoch, wal, checkpointed: false, is_established: false };
        Primary {
            pulse,
            restarts_as_primary: false,
            start,
            confirmed: None,
            standbys: BTreeMap::new(),
            change: None,
            read_leases: GrantedLeases::default(),
        }
    }

    pub(crate) fn on_elapsed(&mut self, ms: u32) {
        self.read_leases.on_elapsed(ms);
        for standby in self.standbys.values_mut() {
            standby.lease_ms = standby.lease_ms.saturating_sub(ms);
        }
    }

    pub(crate) fn on_flushed(&mut self, cluster: &Cluster, server: ServerId, position: Position) {
        // A record of an earlier timeline can be lost in a failover however many servers have it,
        // as in figure 8 of the paper about Raft. So such a report is ignored.
        if position.timeline != self.start.timeline {
            return;
        }
        let flushed = match server == cluster.primary {
            true => self.pulse.wal.0.last_mut().expect("it has a record"),
            // The primary has not sent this WAL, so the standby has other records there.
            false if position > self.pulse.wal.end() => return,
            false => &mut self.standbys.entry(server).or_default().flushed,
        };
        *flushed = position.max(*flushed);
    }

    /// A standby has answered the pulse that was sent `age_ms` ago. The lease counts from then.
    pub(crate) fn on_pulse_reply(
        &mut self,
        cluster: &Cluster,
        from: ServerId,
        age_ms: u32,
        caught_up: bool,
    ) {
        let standby = self.standbys.entry(from).or_default();
        standby.lease_ms = standby.lease_ms.max(full_lease_ms(cluster).saturating_sub(age_ms));
        standby.caught_up = caught_up;
    }

    /// Answers a standby's request for a read lease. `may_grant` is false during a shutdown.
    pub(crate) fn on_lease_request(
        &mut self,
        cluster: &Cluster,
        holder: LeaseHolder,
        request: LeaseRequest,
        may_grant: bool,
    ) -> LeaseGrant {
        let id = holder.server;
        let is_non_voter = is_non_voter(cluster, id);
        let standby = self.standbys.entry(id).or_default();
        // A non-voter must not show a commit that a failover could lose. From its first request on,
        // `may_send` gives it only confirmed WAL, so the mark stays where the WAL ended then. A
        // voter goes on getting all WAL, so its mark moves with each request.
        if !is_non_voter || standby.sent_unconfirmed.is_none() {
            standby.sent_unconfirmed = Some(self.pulse.wal.end());
        }
        // If the WAL ended at 100 then, and 90 is confirmed, the non-voter gets no lease until 100
        // is confirmed. A `confirmed` of `None` is less than any position.
        let may_show_unconfirmed = is_non_voter && standby.sent_unconfirmed > self.confirmed;
        let limit_ms = if may_grant && !may_show_unconfirmed { self.lease_ms(cluster) } else { 0 };
        let ms = self.read_leases.grant(holder, request, limit_ms);
        // Commits up to `waiting` lack only the standbys' replay. `None` asks for the lease back.
        let waiting = if may_grant { self.confirmed.map(|it| it.lsn) } else { None };
        LeaseGrant { epoch: cluster.epoch, ms, released: self.read_leases.released, waiting }
    }

    /// Whether a standby may get the WAL up to `lsn` now. A copy gets only confirmed WAL, so that
    /// it shows no commit that can vanish, and needs no rewind after a failover. So does any other
    /// non-voter with fresh reads. The rest get all WAL, even a new server that is neither a voter
    /// nor a copy yet, because the quorum may need it.
    pub(crate) fn may_send(&self, cluster: &Cluster, to: ServerId, lsn: Lsn) -> bool {
        let has_fresh_reads =
            self.standbys.get(&to).is_some_and(|it| it.sent_unconfirmed.is_some());
        let waits = (has_fresh_reads && is_non_voter(cluster, to)) || cluster.is_async_standby(to);
        !waits || self.confirmed.is_some_and(|it| it.lsn >= lsn)
    }

    /// Updates the rules and the confirmed position. Returns a rule that it wants to state.
    pub(crate) fn advance(&mut self, cluster: &Cluster) -> Option<QuorumRule> {
        // Choose the next rule, unless a stated one has yet to take effect.
        let is_on_its_way = |change: &RuleChange| change.is_stated && change.rule != cluster.rule;
        if !self.change.as_ref().is_some_and(is_on_its_way) {
            let wanted = self.wanted_rule(cluster).filter(|rule| *rule != cluster.rule);
            self.change = wanted.map(|rule| RuleChange { rule, is_stated: false });
        }
        // Confirm what satisfies both rules. As in Raft, only a record of the own timeline counts.
        let flushed = self.rules(cluster).map(|rule| self.flushed_under(cluster, rule)).min();
        self.confirmed = self.confirmed.max(flushed.filter(|flushed| *flushed >= self.start));
        self.pulse.is_established = self.confirmed.is_some();
        self.read_leases.release(self.confirmed.unwrap_or_default().lsn);
        // State the new rule once it covers all acknowledged commits and all granted read leases.
        // Commits of earlier epochs lie before `start`.
        let acknowledged = self.confirmed.unwrap_or(self.start);
        let rule = &self.change.as_ref()?.rule;
        let is_safe = self.flushed_under(cluster, rule) >= acknowledged
            && self.lease_ms_under(cluster, rule) >= self.read_leases.longest_ms();
        let change = self.change.as_mut()?;
        change.is_stated |= is_safe;
        change.is_stated.then(|| change.rule.clone())
    }

    /// Whether a standby stores WAL, and has answered in the last half of `failover_after_ms`.
    pub(crate) fn answers(&self, cluster: &Cluster, id: ServerId) -> bool {
        // The lease counts down from its full length, so its remainder tells the answer's age.
        let least_ms = full_lease_ms(cluster) - cluster.failover_after_ms / 2;
        self.standbys.get(&id).is_some_and(|it| it.caught_up && it.lease_ms > least_ms)
    }

    pub(crate) fn is_nearly_caught_up(&self, cluster: &Cluster, id: ServerId) -> bool {
        self.answers(cluster, id)
            && self.standbys[&id].flushed.lsn + LAG_BYTES_MAX >= self.pulse.wal.end().lsn
    }

    /// Whether a switchover to this server can begin.
    pub(crate) fn can_succeed(&self, cluster: &Cluster, id: ServerId) -> bool {
        cluster.rule.standbys > 0
            && cluster.rule.voters.contains(&id)
            && self.is_nearly_caught_up(cluster, id)
    }

    fn has_flushed(&self, id: ServerId, end: Position) -> bool {
        self.standbys.get(&id).is_some_and(|standby| standby.flushed >= end)
    }

    /// Whether all standbys but the copies have this WAL.
    pub(crate) fn all_have(&self, cluster: &Cluster, end: Position) -> bool {
        self.standbys.keys().all(|id| cluster.is_async_standby(*id) || self.has_flushed(*id, end))
    }

    /// Whether enough standbys were storing WAL when they last answered.
    pub(crate) fn is_followed(&self, cluster: &Cluster) -> bool {
        self.quorum_value(cluster, &cluster.rule, true, |standby| standby.caught_up)
    }

    pub(crate) fn confirmed(&self) -> Option<Position> {
        self.confirmed
    }

    /// How far commits may be acknowledged. A restored or upgraded database first needs its quorum.
    pub(crate) fn released(&self, cluster: &Cluster) -> Option<Position> {
        if cluster.eras.stage() == Some(OperationStage::AwaitingQuorum) {
            return None;
        }
        self.confirmed.map(|it| Position { lsn: self.read_leases.released, ..it })
    }

    /// How much longer the primary may serve clients. It is 0 until the first confirmation, because
    /// they could read commits that can be lost.
    pub(crate) fn lease_ms(&self, cluster: &Cluster) -> u32 {
        let leases = self.rules(cluster).map(|rule| self.lease_ms_under(cluster, rule));
        if self.released(cluster).is_some() { leases.min().unwrap_or(0) } else { 0 }
    }

    /// The rule to change to: a majority of the wanted voters, if enough of them keep up. With two
    /// voters and a silent standby, it is a rule that needs no standby. That is safe, because the
    /// machine then appoints no successor until this primary has reported the end of its WAL.
    fn wanted_rule(&self, cluster: &Cluster) -> Option<QuorumRule> {
        let mut voters = cluster.wanted_voters.clone();
        voters.insert(cluster.primary);
        let wanted = QuorumRule::majority(voters);
        let keeps_up = |standby: &Standby| standby.caught_up && standby.lease_ms > 0;
        if wanted.is_valid_for(cluster.primary)
            && self.quorum_value(cluster, &wanted, true, keeps_up)
        {
            return Some(wanted);
        } else if cluster.rule.standbys == 0 && cluster.rule.voters.len() > 2 {
            // Only a take-over after a disaster leaves such a rule. The primary must not serve
            // alone under it.
            return Some(QuorumRule::majority(cluster.rule.voters.clone()));
        }
        let is_alone =
            cluster.rule.voters.len() == 2 && self.lease_ms_under(cluster, &cluster.rule) == 0;
        is_alone.then(|| QuorumRule { standbys: 0, ..cluster.rule.clone() })
    }

    /// The rules that the primary obeys: the machine's, and the new one during a change.
    fn rules<'a>(&'a self, cluster: &'a Cluster) -> impl Iterator<Item = &'a QuorumRule> {
        self.change.iter().map(|change| &change.rule).chain([&cluster.rule])
    }

    fn flushed_under(&self, cluster: &Cluster, rule: &QuorumRule) -> Position {
        self.quorum_value(cluster, rule, self.pulse.wal.end(), |standby| standby.flushed)
    }

    fn lease_ms_under(&self, cluster: &Cluster, rule: &QuorumRule) -> u32 {
        self.quorum_value(cluster, rule, full_lease_ms(cluster), |standby| standby.lease_ms)
    }

    /// The highest value that the primary and enough standbys have reached.
    /// `own` is the primary's value, and `rule.standbys` is the number of standbys that a commit
    /// needs. For booleans, the result says whether the value is true for a quorum.
    fn quorum_value<T: Ord + Copy>(
        &self,
        cluster: &Cluster,
        rule: &QuorumRule,
        own: T,
        value: impl Fn(&Standby) -> T,
    ) -> T {
        let others = rule.voters.iter().filter(|id| **id != cluster.primary);
        let others = others.map(|id| value(&self.standbys.get(id).copied().unwrap_or_default()));
        let mut values: Vec<T> = others.collect();
        values.sort_unstable();
        values.into_iter().rev().take(rule.standbys).fold(own, T::min)
    }
}

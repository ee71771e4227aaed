//! Decides the order of a rolling restart, and whether the cluster can do without a standby for a
//! while. The *voters* are the primary and its synchronous standbys.
//!
//! A standby needs at least the primary's `max_connections`, and four similar limits. So the
//! standbys go first, and the primary makes a switchover. A lower limit must begin at the primary,
//! which restarts and stays the primary; only then does a restart change something on a standby.
//!
//! No restart waits for a *copy* (an asynchronous standby). One that does not work is left out, and
//! those at other sites come last: a standby restarts by itself when it needs higher limits.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, ServerId};

/// What a server reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RestartStatus {
    /// The server.
    pub id: ServerId,
    /// Whether it is the primary.
    pub is_primary: bool,
    /// Whether it counts for commits.
    pub is_voter: bool,
    /// Whether it has the role of a copy.
    pub is_async_standby: bool,
    /// Whether it is a copy at another site.
    pub is_remote: bool,
    /// Whether it serves clients, and has caught up.
    pub works: bool,
    /// Whether it differs so much from the primary that a switchover to it is refused.
    pub has_drifted: bool,
    /// Whether a restart would change a setting.
    pub has_pending_restart: bool,
    /// Whether a restart would lower one of the limits.
    pub lowers_limit: bool,
}

/// Whether the cluster takes commits while this standby restarts. The primary of two voters
/// continues alone.
pub fn can_spare(servers: &[RestartStatus], id: ServerId, standbys_needed: usize) -> bool {
    let voters = servers.iter().filter(|it| it.is_voter);
    // This count includes the primary, so it must exceed the number of standbys needed.
    let working = voters.clone().filter(|it| it.works && it.id != id).count();
    servers.iter().any(|it| it.is_primary && it.works)
        && (working > standbys_needed || voters.count() == 2)
}

/// Why a base backup of this standby must wait: the reason and the remedy if commits go on with it,
/// but would stop without it. If they have stopped anyway, the base backup may be the cure.
/// `confirms` tells whether a standby confirms commits now.
pub fn why_needed(
    cluster: &Cluster,
    id: ServerId,
    confirms: impl Fn(ServerId) -> bool,
) -> Option<String> {
    let standbys = cluster.rule.voters.iter().copied().filter(|it| *it != cluster.primary);
    let (working, absent): (Vec<_>, Vec<_>) = standbys.partition(|it| confirms(*it));
    let name = |id| cluster.members.get(id).map(|it| &it.name);
    // If no standby is absent, there is none to wait for.
    let (own, other) = (name(&id)?, name(absent.first()?)?);
    // A commit needs `rule.standbys` standbys, so with exactly that many none can be spared.
    (working.contains(&id) && working.len() == cluster.rule.standbys).then(|| {
        format!(
            "commits need {own} until {other} has caught up; if {other} will not return soon, run \
             `pgraft failover role {other} copy`"
        )
    })
}

/// Whether there is a primary, and every server but the asynchronous standbys works.
pub fn all_work(servers: &[RestartStatus]) -> bool {
    servers.iter().any(|it| it.is_primary)
        && servers.iter().all(|it| it.works || it.is_async_standby)
}

/// What to do with a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartAction {
    /// It restarts, and keeps its role.
    Restart,
    /// This primary makes a switchover, and so restarts.
    Switchover,
    /// Its last restart has changed nothing, so another one is useless.
    GiveUp,
}

/// One rolling restart. It stores nothing on disk, because the servers know what is pending.
#[derive(Clone, Debug)]
pub struct RestartRound {
    /// The servers that must still restart even if no setting is pending.
    forced: BTreeSet<ServerId>,
    /// Each restart so far, with what the servers reported before it.
    tried: BTreeSet<(ServerId, Vec<RestartStatus>)>,
}

impl RestartRound {
    /// These servers restart even if nothing is pending.
    pub fn new(forced: BTreeSet<ServerId>) -> RestartRound {
        RestartRound { forced, tried: BTreeSet::new() }
    }

    /// The next server and its action, or `None` at the end. [`all_work`] must be true. The caller
    /// carries the action out, or ends the round.
    pub fn next(&mut self, servers: &[RestartStatus]) -> Option<(ServerId, RestartAction)> {
        let due =
            servers.iter().filter(|it| it.has_pending_restart || self.forced.contains(&it.id));
        // The order is: local copies, voting standbys, the primary, remote copies.
        let next = due
            .filter(|it| it.works || !it.is_async_standby)
            .min_by_key(|it| (it.is_remote, it.is_primary, it.is_voter))?;
        self.forced.remove(&next.id);
        let is_new = self.tried.insert((next.id, servers.to_vec()));
        let has_successor =
            servers.iter().any(|it| it.is_voter && !it.is_primary && !it.has_drifted);
        let action = if !is_new {
            RestartAction::GiveUp
        } else if next.is_primary && has_successor && !next.lowers_limit {
            RestartAction::Switchover
        } else {
            RestartAction::Restart
        };
        Some((next.id, action))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::RestartAction::{GiveUp, Restart, Switchover};
    use super::*;

    /// Three servers run with two limits of 5, and get these values.
    /// Server 0 is the first primary, and `due` are the forced restarts. A standby starts with at
    /// least the primary's limits. Returns the actions of the round.
    fn steps(wanted: [u32; 2], due: &[ServerId]) -> Vec<(ServerId, RestartAction)> {
        let (mut running, mut primary) = (BTreeMap::from([0, 1, 2].map(|id| (id, [5, 5]))), 0);
        let (mut round, mut steps) = (RestartRound::new(due.iter().copied().collect()), Vec::new());
        loop {
            let as_standby = [0, 1].map(|at| wanted[at].max(running[&primary][at]));
            let next = |id| if id == primary { wanted } else { as_standby };
            let seen = [0, 1, 2].map(|id| RestartStatus {
                id,
                is_primary: id == primary,
                is_voter: true,
                works: true,
                has_pending_restart: next(id) != running[&id],
                lowers_limit: (0..2).any(|at| next(id)[at] < running[&id][at]),
                ..RestartStatus::default()
            });
            let Some((id, step)) = round.next(&seen) else {
                assert!(running.values().all(|it| *it == wanted));
                return steps;
            };
            running.insert(id, if step == Switchover { as_standby } else { next(id) });
            primary += u64::from(step == Switchover);
            assert!(running.values().all(|it| (0..2).all(|at| it[at] >= running[&primary][at])));
            steps.push((id, step));
        }
    }

    #[test]
    fn no_standby_ever_has_a_lower_limit_than_the_primary() {
        assert_eq!(steps([5, 5], &[]), []);
        assert_eq!(steps([5, 5], &[0, 1, 2]), [(1, Restart), (2, Restart), (0, Switchover)]);
        assert_eq!(steps([6, 5], &[]), [(1, Restart), (2, Restart), (0, Switchover)]);
        assert_eq!(steps([4, 5], &[]), [0, 1, 2].map(|id| (id, Restart)));
        assert_eq!(steps([4, 6], &[]), [1, 2, 0, 1, 2].map(|id| (id, Restart)));
    }

    #[test]
    fn a_restart_that_has_changed_nothing_is_not_repeated() {
        let servers = [RestartStatus {
            is_primary: true,
            has_pending_restart: true,
            ..RestartStatus::default()
        }];
        let mut round = RestartRound::new(BTreeSet::new());
        assert_eq!([(); 2].map(|()| round.next(&servers)), [Some((0, Restart)), Some((0, GiveUp))]);
    }

    #[test]
    fn a_primary_without_an_intact_standby_restarts_in_its_place() {
        let voter = RestartStatus { is_voter: true, ..RestartStatus::default() };
        let servers = [
            RestartStatus { is_primary: true, ..voter },
            RestartStatus { id: 1, has_drifted: true, ..voter },
        ];
        assert_eq!(RestartRound::new([0].into()).next(&servers), Some((0, Restart)));
    }

    #[test]
    fn far_copies_come_last_and_only_if_they_work() {
        let far =
            RestartStatus { is_async_standby: true, is_remote: true, ..RestartStatus::default() };
        let primary = RestartStatus {
            id: 2,
            is_primary: true,
            is_voter: true,
            works: true,
            ..RestartStatus::default()
        };
        let (servers, mut round) = (
            [far, RestartStatus { id: 1, works: true, ..far }, primary],
            RestartRound::new([0, 1, 2].into()),
        );
        assert!(all_work(&servers));
        assert_eq!(
            [(); 3].map(|()| round.next(&servers)),
            [Some((2, Restart)), Some((1, Restart)), None]
        );
    }

    #[test]
    fn the_last_working_standby_of_three_is_not_spared() {
        let seen = |id| RestartStatus {
            id,
            is_primary: id == 0,
            is_voter: true,
            works: id < 2,
            ..RestartStatus::default()
        };
        let servers = [0, 1, 2].map(seen);
        assert_eq!([1, 2].map(|id| can_spare(&servers, id, 1)), [false, true]);
        assert!(can_spare(&servers[..2], 1, 1));
    }
}

//! The failover state machine's transitions that bring the primary to another site.
//!
//! A *planned move* makes one server there a voter, asks for a switchover to it, and then makes the
//! old site's voters *copies* (asynchronous standbys). It sets only the *wanted* voters, which the
//! primary puts into its quorum rule when that is safe, so a move loses nothing. In a *take-over*,
//! the surviving servers continue without the others. It replaces the rule, and can lose commits.

use std::collections::BTreeSet;

use crate::api::{Cluster, FIRST_TIMELINE_MAX, QuorumRule, SERVERS_MAX, ServerId, VOTERS_MAX};
use crate::discards;
use crate::numbers::Timeline;
use crate::refusal::Refusal;
use crate::sites::{Generation, PLACE_BYTES_MAX, Place, SiteChange, SiteMove, TAKE_OVER_GAP};

/// Applies a command that changes the [`Sites`](crate::Sites).
pub(crate) fn apply(cluster: &mut Cluster, change: SiteChange) -> Result<(), Refusal> {
    match change {
        // The server names neither a site nor a zone any more.
        SiteChange::Place(id, place) if place == Place::default() => {
            cluster.sites.places.remove(&id);
        }
        SiteChange::Place(id, place) => {
            let bytes = place.site.len().max(place.zone.len());
            cluster.sites.places.insert(id, place);
            if bytes > PLACE_BYTES_MAX {
                return Err(Refusal::Place(bytes));
            } else if cluster.sites.places.len() > SERVERS_MAX {
                return Err(Refusal::TooManyServers);
            }
        }
        SiteChange::JoinAsCopy(id) => {
            let is_voter = id == cluster.primary || cluster.wanted_voters.contains(&id);
            if cluster.members.contains_key(&id) && !is_voter {
                cluster.copies.insert(id);
                cluster.sites.joined_as_copies.insert(id);
            }
        }
        SiteChange::Move { epoch, .. } if epoch != cluster.epoch => {
            return Err(Refusal::PrimaryChanged);
        }
        SiteChange::Move { successor, voters, .. } => begin_move(cluster, successor, voters)?,
        // The generation lists all take-overs, so this one is repeated or outdated.
        SiteChange::TakeOver { generation, .. }
            if generation.rank() <= cluster.sites.generation.rank() => {}
        SiteChange::TakeOver { generation, furthest, present, voters } => {
            // Only the furthest copy is known to have all commits that are left.
            // With no standbys in the rule, the failover waits for its report. `present` are the
            // surviving voters that have data.
            let rule = QuorumRule { voters: present, standbys: 0 };
            take_over(cluster, generation, furthest, rule, &voters)?;
        }
        // The operator lets servers rejoin that the last take-over has left out.
        SiteChange::Admit(servers) => {
            let known = servers.into_iter().filter(|id| cluster.members.contains_key(id));
            cluster.sites.generation.admitted.extend(known);
        }
    }
    Ok(())
}

/// Adds `successor` to the wanted voters, and asks for a switchover to it. `voters` are the voters
/// after the move.
fn begin_move(
    cluster: &mut Cluster,
    successor: ServerId,
    voters: BTreeSet<ServerId>,
) -> Result<(), Refusal> {
    allow_role_change(cluster)?;
    if cluster.successor.is_some() || cluster.eras.operation.is_some() {
        return Err(Refusal::Busy);
    } else if !voters.contains(&successor) || voters.contains(&cluster.primary) {
        return Err(Refusal::Successor(successor));
    }
    let former = &cluster.wanted_voters | &BTreeSet::from([cluster.primary]);
    let meanwhile = &former | &BTreeSet::from([successor]);
    check_can_vote(cluster, &voters)?;
    check_can_vote(cluster, &meanwhile)?;
    record_lasting_copies(cluster);
    set_wanted_voters(cluster, &meanwhile);
    cluster.successor = Some(successor);
    cluster.sites.moving = Some(SiteMove { successor, voters, former });
    Ok(())
}

fn check_can_vote(cluster: &Cluster, voters: &BTreeSet<ServerId>) -> Result<(), Refusal> {
    match voters.iter().find(|id| cluster.sites.delays.contains_key(id)) {
        Some(id) => Err(Refusal::IsDelayed(*id)),
        None if voters.len() > VOTERS_MAX => Err(Refusal::TooManyVoters(voters.len())),
        None => Ok(()),
    }
}

/// Before the primary leaves its site, records the copies there. They stay copies if it returns.
fn record_lasting_copies(cluster: &mut Cluster) {
    let home = cluster.servers_at(cluster.site_of(cluster.primary));
    let lasting = &mut cluster.sites.lasting_copies;
    lasting.retain(|id| !home.contains(id));
    lasting.extend(home.intersection(&cluster.copies));
}

/// Makes these servers the wanted voters, and the other wanted voters copies.
fn set_wanted_voters(cluster: &mut Cluster, voters: &BTreeSet<ServerId>) {
    cluster.copies = &(&cluster.copies | &cluster.wanted_voters) - voters;
    cluster.wanted_voters.clone_from(voters);
}

/// Called before another change of the roles. After its switchover, a move can wait for a long time
/// for servers that are down, so the operator's change then ends it.
pub(crate) fn allow_role_change(cluster: &mut Cluster) -> Result<(), Refusal> {
    cluster.sites.given_up = None;
    if awaits_switchover(cluster) {
        return Err(Refusal::Busy);
    }
    cluster.sites.moving = None;
    Ok(())
}

/// Forgets any move. One that has not had its switchover gives the former voters their role back.
fn cancel_move(cluster: &mut Cluster) {
    let cancelled = cluster.sites.moving.take();
    if let Some(site_move) = cancelled
        && !site_move.voters.contains(&cluster.primary)
    {
        set_wanted_voters(cluster, &site_move.former);
    }
    cluster.sites.given_up = None;
}

/// A restore, an upgrade or an undo switches to a database with this primary and this rule. If no
/// wanted voter is at its site, the voters move there, or each commit would wait for another site.
pub(crate) fn on_database_switch(cluster: &mut Cluster, primary: ServerId, rule: &QuorumRule) {
    cancel_move(cluster);
    let is_member = |id: &ServerId| cluster.members.contains_key(id);
    let first_voter = rule.voters.iter().copied().find(is_member);
    // After an undo, the primary can be a server that was removed. A voter then shows the site.
    let located = if is_member(&primary) { primary } else { first_voter.unwrap_or(primary) };
    let site = cluster.site_of(located);
    // `voters_at` are the servers there that may vote, which a delayed standby never does. The
    // name of an unknown site is empty.
    let voters = BTreeSet::from_iter(cluster.voters_at(site).into_iter().take(VOTERS_MAX));
    let has_moved =
        !site.is_empty() && cluster.wanted_voters.is_disjoint(&cluster.servers_at(site));
    if has_moved && !voters.is_empty() && !cluster.sites.delays.contains_key(&primary) {
        record_lasting_copies(cluster);
        set_wanted_voters(cluster, &voters);
    }
}

/// Whether a move runs, and the primary is still at the old site.
pub(crate) fn awaits_switchover(cluster: &Cluster) -> bool {
    cluster
        .sites
        .moving
        .as_ref()
        .is_some_and(|site_move| !site_move.voters.contains(&cluster.primary))
}

/// Runs after each command, and continues, ends or gives up the move. The wanted voters follow the
/// primary's site. So if the link between the sites fails, the move ends at the one with a quorum.
pub(crate) fn advance(cluster: &mut Cluster) {
    // A move that was given up goes on if a failover has chosen a server at the new site.
    if let Some(site_move) = cluster.sites.given_up.clone()
        && site_move.voters.contains(&cluster.primary)
        && !site_move.former.contains(&cluster.primary)
    {
        cluster.sites.given_up = None;
        cluster.sites.moving =
            Some(SiteMove { former: cluster.wanted_voters.clone(), ..site_move });
    }
    let Some(site_move) = cluster.sites.moving.take() else { return };
    let is_running = if site_move.voters.contains(&cluster.primary) {
        // The switchover is done. The old site's voters become copies, and the move lasts until the
        // primary has taken them out of its rule.
        let outgoing = &site_move.former - &site_move.voters;
        if !cluster.wanted_voters.is_disjoint(&outgoing) {
            set_wanted_voters(cluster, &site_move.voters);
        }
        !cluster.rule.voters.is_subset(&cluster.wanted_voters)
    } else {
        // The primary is still at the old site. The move fails if the request for the switchover is
        // gone: it was withdrawn or replaced, or a failover has cleared it.
        let is_asked = cluster.successor == Some(site_move.successor);
        if !is_asked {
            set_wanted_voters(cluster, &site_move.former);
            cluster.sites.given_up = Some(site_move.clone());
        }
        is_asked
    };
    cluster.sites.moving = is_running.then_some(site_move);
}

/// Installs the survivors' rule, and skips the timelines that the replaced site may still use.
/// `furthest` is the survivor with the most WAL.
fn take_over(
    cluster: &mut Cluster,
    generation: Generation,
    furthest: ServerId,
    rule: QuorumRule,
    voters: &BTreeSet<ServerId>,
) -> Result<(), Refusal> {
    check_can_vote(cluster, voters)?;
    // The last entry is this take-over. Its timeline is above all that the survivors have had.
    let timeline = generation.take_overs.last().map_or(Timeline(0), |last| last.timeline);
    if !rule.is_valid_for(furthest) || !rule.voters.is_subset(voters) {
        return Err(Refusal::Rule(furthest));
    } else if timeline > FIRST_TIMELINE_MAX {
        return Err(Refusal::Timeline { timeline, max: FIRST_TIMELINE_MAX });
    }
    cancel_move(cluster);
    record_lasting_copies(cluster);
    set_wanted_voters(cluster, voters);
    // A server that had no role yet would otherwise ask for a vote when it returns.
    cluster.copies.extend(cluster.members.keys().filter(|id| !voters.contains(id)));
    cluster.skip_timelines(timeline.count_since(cluster.timeline).max(TAKE_OVER_GAP));
    cluster.sites.generation = generation;
    cluster.sites.replaced = Some(cluster.primary);
    cluster.rule = rule;
    // The last restore or upgrade cannot be undone without the former voters.
    cluster.eras.former = None;
    cluster.eras.give_up("a take-over has ended the operation".to_owned());
    // No start of PostgreSQL has the number 0, so nobody is promoted before an ordinary failover.
    cluster.begin_epoch(furthest, 0);
    discards::record_lost_commits(cluster);
    Ok(())
}

/// Deletes a removed server from the state of the sites.
pub(crate) fn forget(cluster: &mut Cluster, id: ServerId) {
    let sites = &mut *cluster.sites;
    sites.places.remove(&id);
    sites.delays.remove(&id);
    let moves = sites.moving.iter_mut().chain(&mut sites.given_up);
    let moving = moves.flat_map(|site_move| [&mut site_move.voters, &mut site_move.former]);
    let sets = [&mut sites.joined_as_copies, &mut sites.lasting_copies];
    for set in sets.into_iter().chain([&mut sites.generation.admitted]).chain(moving) {
        set.remove(&id);
    }
}

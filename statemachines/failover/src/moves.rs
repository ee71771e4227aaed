//! Carries out the changes of the [`Sites`](crate::Sites). A planned move only changes the wanted
//! voters and asks for a switchover, so it is as safe as these two. A take-over can lose commits.

use std::collections::BTreeSet;

use crate::api::{Cluster, FIRST_TIMELINE_MAX, QuorumRule, SERVERS_MAX, ServerId, VOTERS_MAX};
use crate::discards;
use crate::numbers::Timeline;
use crate::refusal::Refusal;
use crate::sites::{Generation, PLACE_BYTES_MAX, Place, SiteChange, SiteMove, TAKE_OVER_GAP};

pub(crate) fn change(cluster: &mut Cluster, change: SiteChange) -> Result<(), Refusal> {
    match change {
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
        SiteChange::TakeOver { generation, .. }
            if generation.rank() <= cluster.sites.generation.rank() => {}
        SiteChange::TakeOver { generation, furthest, present, voters } => {
            // Only the furthest copy is known to have all commits that are left.
            let rule = QuorumRule { voters: present, standbys: 0 };
            take_over(cluster, generation, furthest, rule, &voters)?;
        }
        SiteChange::Admit(servers) => {
            let known = servers.into_iter().filter(|id| cluster.members.contains_key(id));
            cluster.sites.generation.admitted.extend(known);
        }
    }
    Ok(())
}

fn begin_move(
    cluster: &mut Cluster,
    successor: ServerId,
    voters: BTreeSet<ServerId>,
) -> Result<(), Refusal> {
    make_way(cluster)?;
    if cluster.successor.is_some() || cluster.eras.operation.is_some() {
        return Err(Refusal::Busy);
    } else if !voters.contains(&successor) || voters.contains(&cluster.primary) {
        return Err(Refusal::Successor(successor));
    }
    let former = &cluster.wanted_voters | &BTreeSet::from([cluster.primary]);
    let meanwhile = &former | &BTreeSet::from([successor]);
    check_able(cluster, &voters)?;
    check_able(cluster, &meanwhile)?;
    note_lasting_copies(cluster);
    want(cluster, &meanwhile);
    cluster.successor = Some(successor);
    cluster.sites.moving = Some(SiteMove { successor, voters, former });
    Ok(())
}

fn check_able(cluster: &Cluster, voters: &BTreeSet<ServerId>) -> Result<(), Refusal> {
    match voters.iter().find(|id| cluster.sites.delays.contains_key(id)) {
        Some(id) => Err(Refusal::IsDelayed(*id)),
        None if voters.len() > VOTERS_MAX => Err(Refusal::TooManyVoters(voters.len())),
        None => Ok(()),
    }
}

/// Called before the primary leaves its site.
fn note_lasting_copies(cluster: &mut Cluster) {
    let home = cluster.servers_at(cluster.site_of(cluster.primary));
    let lasting = &mut cluster.sites.lasting_copies;
    *lasting = &(&*lasting - &home) | &(&home & &cluster.copies);
}

/// Makes these servers the wanted voters, and the other wanted voters copies.
fn want(cluster: &mut Cluster, voters: &BTreeSet<ServerId>) {
    cluster.copies = &(&cluster.copies | &cluster.wanted_voters) - voters;
    cluster.wanted_voters.clone_from(voters);
}

/// Called before another change of the roles. After its switchover, a move can wait for a long time
/// for servers that are down, so the operator's change then ends it.
pub(crate) fn make_way(cluster: &mut Cluster) -> Result<(), Refusal> {
    cluster.sites.given_up = None;
    if awaits_switchover(cluster) {
        return Err(Refusal::Busy);
    }
    cluster.sites.moving = None;
    Ok(())
}

/// Another database begins with this primary and this rule. If the cluster has moved since it last
/// had that database, each commit would otherwise cross the line.
pub(crate) fn follow_database(cluster: &mut Cluster, primary: ServerId, rule: &QuorumRule) {
    if let Some(it) = cluster.sites.moving.take().filter(|it| !it.voters.contains(&cluster.primary))
    {
        want(cluster, &it.former);
    }
    cluster.sites.given_up = None;
    let first = rule.voters.iter().copied().find(|id| cluster.members.contains_key(id));
    let site = cluster.site_of(
        Some(primary).filter(|id| cluster.members.contains_key(id)).or(first).unwrap_or(primary),
    );
    let voters = BTreeSet::from_iter(cluster.voters_at(site).into_iter().take(VOTERS_MAX));
    let has_moved =
        !site.is_empty() && cluster.wanted_voters.is_disjoint(&cluster.servers_at(site));
    if has_moved && !voters.is_empty() && !cluster.sites.delays.contains_key(&primary) {
        note_lasting_copies(cluster);
        want(cluster, &voters);
    }
}

pub(crate) fn awaits_switchover(cluster: &Cluster) -> bool {
    cluster.sites.moving.as_ref().is_some_and(|it| !it.voters.contains(&cluster.primary))
}

/// The wanted voters are always those at the site of the primary. So whichever site is left with a
/// quorum when the line fails, the move ends there.
pub(crate) fn advance(cluster: &mut Cluster) {
    let has_arrived = |it: &mut SiteMove| (&it.voters - &it.former).contains(&cluster.primary);
    if let Some(it) = cluster.sites.given_up.take_if(has_arrived) {
        cluster.sites.moving = Some(SiteMove { former: cluster.wanted_voters.clone(), ..it });
    }
    let Some(it) = cluster.sites.moving.take() else { return };
    let is_running = if it.voters.contains(&cluster.primary) {
        if !cluster.wanted_voters.is_disjoint(&(&it.former - &it.voters)) {
            want(cluster, &it.voters);
        }
        !cluster.rule.voters.is_subset(&cluster.wanted_voters)
    } else {
        let is_asked = cluster.successor == Some(it.successor);
        if !is_asked {
            want(cluster, &it.former);
            cluster.sites.given_up = Some(it.clone());
        }
        is_asked
    };
    cluster.sites.moving = is_running.then_some(it);
}

fn take_over(
    cluster: &mut Cluster,
    generation: Generation,
    furthest: ServerId,
    rule: QuorumRule,
    voters: &BTreeSet<ServerId>,
) -> Result<(), Refusal> {
    check_able(cluster, voters)?;
    let timeline = generation.take_overs.last().map_or(Timeline(0), |it| it.timeline);
    if !rule.is_valid_for(furthest) || !rule.voters.is_subset(voters) {
        return Err(Refusal::Rule(furthest));
    } else if timeline > FIRST_TIMELINE_MAX {
        return Err(Refusal::Timeline { timeline, max: FIRST_TIMELINE_MAX });
    }
    if let Some(it) = cluster.sites.moving.take().filter(|it| !it.voters.contains(&cluster.primary))
    {
        want(cluster, &it.former);
    }
    cluster.sites.given_up = None;
    note_lasting_copies(cluster);
    want(cluster, voters);
    // A server that had no role yet would otherwise ask for a vote when it returns.
    cluster.copies.extend(cluster.members.keys().filter(|id| !voters.contains(id)));
    cluster.skip_timelines(timeline.count_since(cluster.timeline).max(TAKE_OVER_GAP));
    (cluster.sites.generation, cluster.sites.replaced) = (generation, Some(cluster.primary));
    // An undo would need the former voters.
    (cluster.rule, cluster.eras.former) = (rule, None);
    cluster.eras.give_up("a take-over has ended the operation".to_owned());
    cluster.begin_epoch(furthest, 0);
    discards::note_loss(cluster);
    Ok(())
}

pub(crate) fn forget(cluster: &mut Cluster, id: ServerId) {
    let sites = &mut *cluster.sites;
    sites.places.remove(&id);
    sites.delays.remove(&id);
    let moves = sites.moving.iter_mut().chain(&mut sites.given_up);
    let moving = moves.flat_map(|it| [&mut it.voters, &mut it.former]);
    let sets = [&mut sites.joined_as_copies, &mut sites.lasting_copies];
    for set in sets.into_iter().chain([&mut sites.generation.admitted]).chain(moving) {
        set.remove(&id);
    }
}

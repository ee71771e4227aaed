//! The transition function of the failover state machine: it applies one command from the Raft log,
//! and then appoints a new primary if that is safe.
//!
//! A server that has lost the primary *leaves* it: the server accepts no more WAL, and reports
//! where its WAL ends. When enough voters (the primary and its synchronous standbys) have left, the
//! one with the most WAL is appointed. That begins a new *epoch*, like a term of Raft. A *copy* is
//! an asynchronous standby. Restores, upgrades and moves between sites have their own modules.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::api::*;
use crate::numbers::{Epoch, Timeline};
use crate::refusal::Refusal;
use crate::{discards, era_changes, moves};

/// Returns the state after a command. `cluster` is `None` before the bootstrap.
///
/// # Errors
/// If the command is refused. The state is then unchanged.
pub fn decide(cluster: Option<Cluster>, command: Command) -> Result<Cluster, Refusal> {
    let Some(mut cluster) = cluster else { return bootstrap(command) };
    if let Command::MakeVoter(_) | Command::MakeCopy(_) | Command::Delay(..) = command {
        moves::allow_role_change(&mut cluster)?;
    }
    match command {
        Command::Found { .. } => return Err(Refusal::Founded { system: cluster.system_id }),
        Command::State { from, ticket, statement } => {
            apply_statement(&mut cluster, from, ticket, statement)?
        }
        Command::Register(server, member) => {
            check_failover_after(member.failover_after_ms)?;
            cluster.members.insert(server, member);
            if cluster.members.len() > SERVERS_MAX {
                return Err(Refusal::TooManyServers);
            }
        }
        // The end of the move to another site would take the vote away. The server asks again.
        Command::Enlist(_) if moves::awaits_switchover(&cluster) => {}
        Command::Enlist(server) => {
            if cluster.members.contains_key(&server) && !cluster.copies.contains(&server) {
                cluster.wanted_voters.insert(server);
                check_voters(&cluster.wanted_voters)?;
            }
        }
        Command::Forget(server) | Command::MakeCopy(server) | Command::Delay(server, _)
            if server == cluster.primary =>
        {
            return Err(Refusal::IsPrimary(server));
        }
        Command::Forget(server) => {
            cluster.members.remove(&server);
            cluster.wanted_voters.remove(&server);
            cluster.copies.remove(&server);
            if cluster.preferred == Some(server) {
                cluster.preferred = None;
            }
            moves::forget(&mut cluster, server);
        }
        Command::Switch { epoch, to } => request_switchover(&mut cluster, epoch, to)?,
        // These commands change only state that is stored outside of the `Cluster`.
        Command::Order(_) | Command::Forks(_) => {}
        Command::Era(known, step) => era_changes::apply(&mut cluster, known, step)?,
        Command::Site(change) => moves::apply(&mut cluster, change)?,
        Command::Discard(change) => discards::apply(&mut cluster, &change)?,
        Command::Pause(paused) => cluster.paused = paused,
        Command::Prefer(server) => cluster.preferred = server,
        Command::MakeVoter(server) if cluster.sites.delays.contains_key(&server) => {
            return Err(Refusal::IsDelayed(server));
        }
        Command::MakeVoter(server) => {
            cluster.copies.remove(&server);
            cluster.sites.lasting_copies.remove(&server);
            cluster.wanted_voters.insert(server);
            check_voters(&cluster.wanted_voters)?;
        }
        Command::MakeCopy(server) => make_async_standby(&mut cluster, server),
        Command::Delay(server, ms) => {
            make_async_standby(&mut cluster, server);
            cluster.sites.delays.insert(server, ms);
            // 0 ends the delay. An unregistered server has not become a copy, and gets none.
            cluster.sites.delays.retain(|id, ms| *ms > 0 && cluster.copies.contains(id));
        }
        Command::Force(server) => force(&mut cluster, server)?,
    }
    era_changes::advance(&mut cluster);
    if let Some((server, left)) = next_primary(&cluster) {
        appoint(&mut cluster, server, left);
    }
    moves::advance(&mut cluster);
    Ok(cluster)
}

/// Appoints a voter that has left and has data, without waiting for the others.
fn force(cluster: &mut Cluster, server: ServerId) -> Result<(), Refusal> {
    let left = cluster.leave_report(server).ok_or(Refusal::CannotBeForced(server))?;
    let has_data = left.position != Position::default();
    if !has_data || !cluster.rule.voters.contains(&server) {
        return Err(Refusal::CannotBeForced(server));
    }
    appoint(cluster, server, left);
    discards::record_lost_commits(cluster);
    Ok(())
}

fn make_async_standby(cluster: &mut Cluster, server: ServerId) {
    cluster.wanted_voters.remove(&server);
    if cluster.members.contains_key(&server) {
        cluster.copies.insert(server);
    }
}

/// Creates the first state from [`Command::Found`], and refuses every other command.
fn bootstrap(command: Command) -> Result<Cluster, Refusal> {
    let Command::Found { founder, run, system, timeline, wanted_voters, failover_after_ms } =
        command
    else {
        return Err(Refusal::NotFounded);
    };
    check_voters(&wanted_voters)?;
    check_failover_after(failover_after_ms)?;
    if !(Timeline(1)..=FIRST_TIMELINE_MAX).contains(&timeline) {
        return Err(Refusal::Timeline { timeline, max: FIRST_TIMELINE_MAX });
    }
    Ok(Cluster {
        system_id: system,
        epoch: Epoch(1),
        primary: founder,
        run,
        // The founder is promoted like any primary, and so begins the next timeline.
        timeline: timeline + 1,
        // The others have no data yet. As voters, they would be needed to appoint it again.
        rule: QuorumRule::majority(BTreeSet::from([founder])),
        wanted_voters,
        failover_after_ms,
        ..Cluster::default()
    })
}

fn check_voters(voters: &BTreeSet<ServerId>) -> Result<(), Refusal> {
    if voters.len() > VOTERS_MAX { Err(Refusal::TooManyVoters(voters.len())) } else { Ok(()) }
}

fn check_failover_after(ms: u32) -> Result<(), Refusal> {
    if FAILOVER_AFTER_MS.contains(&ms) { Ok(()) } else { Err(Refusal::FailoverAfter(ms)) }
}

fn request_switchover(
    cluster: &mut Cluster,
    epoch: Epoch,
    to: Option<ServerId>,
) -> Result<(), Refusal> {
    if epoch != cluster.epoch {
        return Err(Refusal::PrimaryChanged);
    }
    if let Some(to) = to.filter(|to| *to == cluster.primary || !cluster.rule.voters.contains(to)) {
        return Err(Refusal::Successor(to));
    }
    cluster.successor = to;
    Ok(())
}

/// Records that a server follows or leaves, or that the primary has changed the quorum rule. Each
/// ticket is valid once, so a delayed or repeated statement is refused.
fn apply_statement(
    cluster: &mut Cluster,
    from: ServerId,
    ticket: Ticket,
    statement: Statement,
) -> Result<(), Refusal> {
    if ticket != cluster.ticket(from) {
        return Err(Refusal::Stale { ticket, current: cluster.ticket(from) });
    }
    let is_acting_primary = from == cluster.primary && cluster.leave_report(from).is_none();
    let left = match statement {
        Statement::Follow if from == cluster.primary => return Err(Refusal::IsPrimary(from)),
        Statement::Follow => None,
        Statement::Leave(left) if left.position.timeline > cluster.timeline => {
            let timeline = left.position.timeline;
            return Err(Refusal::Timeline { timeline, max: cluster.timeline });
        }
        Statement::Leave(left) => Some(left),
        Statement::Quorum(rule) if is_acting_primary && rule.is_valid_for(from) => {
            cluster.rule = rule;
            None
        }
        Statement::Quorum(_) => return Err(Refusal::Rule(from)),
    };
    cluster.servers.insert(from, ServerStatements { statements: ticket.number + 1, left });
    if cluster.servers.len() > SERVERS_MAX { Err(Refusal::TooManyServers) } else { Ok(()) }
}

/// The furthest fit voter that has left, if it must have every acknowledged commit.
///
/// Such a commit is on `standbys + 1` voters. So it is on one of any `voters - standbys` voters,
/// and on every server that is as far as all of these. Without standbys, it is on the primary.
/// A server is *fit* if it reports that it can be promoted.
fn next_primary(cluster: &Cluster) -> Option<(ServerId, LeaveReport)> {
    let QuorumRule { voters, standbys } = &cluster.rule;
    let reports = voters.iter().filter_map(|id| Some((*id, cluster.leave_report(*id)?)));
    let candidates = reports.clone().filter(|(_, report)| report.fitness == Fitness::Fit);
    let (winner, best) = candidates.max_by_key(|(id, report)| {
        let favorites = [cluster.successor, cluster.preferred, Some(cluster.primary)];
        let is_favorite = favorites.map(|favorite| favorite == Some(*id));
        // A server whose promotion has failed must not win again and again.
        // Its WAL has then not reached the timeline that it was given. `replaced` is set after a
        // take-over by another site, which names a primary without letting it promote.
        let has_tried = *id == cluster.primary && cluster.sites.replaced.is_none();
        let has_failed = has_tried && report.position.timeline < cluster.timeline;
        let is_near = cluster.site_of(*id) == cluster.site_of(cluster.primary);
        // The most WAL wins. The other values break a tie, in this order.
        (report.position, !has_failed, is_favorite, is_near, Reverse(*id))
    })?;
    // A blank server may have lost commits that it has confirmed, so its position proves nothing.
    let mut covered = reports
        .filter(|(_, report)| report.fitness != Fitness::Blank && report.position <= best.position);
    let is_safe = match standbys {
        0 => covered.any(|(id, _)| id == cluster.primary),
        _ => covered.count() >= voters.len() - standbys,
    };
    is_safe.then_some((winner, best))
}

/// Makes `server` the primary, on a timeline above those that other programs have archived.
fn appoint(cluster: &mut Cluster, server: ServerId, left: LeaveReport) {
    // Another program may have used the next timeline since the last search of the archive. If
    // `skips_one` warns of that, it is left out, except in a planned switchover.
    let skips_one = cluster.discards.skips_one && cluster.successor != Some(server);
    let foreign_timelines = cluster.discards.last_foreign_timeline.count_since(cluster.timeline);
    cluster.skip_timelines(foreign_timelines + u32::from(skips_one));
    cluster.begin_epoch(server, left.run);
    cluster.sites.replaced = None;
    era_changes::on_appointment(cluster);
    // No lease outlives its epoch, so this is the moment at which the value can change.
    if let Some(member) = cluster.members.get(&server) {
        cluster.failover_after_ms = member.failover_after_ms;
    }
}

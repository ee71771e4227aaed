//! Plans two commands for a cluster at several sites, such as regions.
//!
//! `switch --site` moves the primary and the voters (the servers that count for commits) to another
//! site, without a loss. `rejoin` admits the servers that a *take-over* has left out, when the
//! survivors of a disaster formed a new Raft cluster.

use std::collections::BTreeSet;

use pgraft_failover::{Cluster, Command, QuorumRule, ServerId, SiteChange};
use pgraft_run_types::status::{Role, ServerStatus};

use super::advice::advice;
use super::facts::Facts;
use super::goal::{Goal, SITE_MS};
use super::plans::{Plan, PlanStep, Planned, refuse, refuse_after};
use super::successors;

/// A move begins only when the next primary lags by less than this. The old primary then waits for
/// the rest.
const LAG_BYTES_MAX: u64 = 32 << 20;

/// Normalizes the name of a site, and refuses one that no server has.
fn parse_site(cluster: &Cluster, typed: &str) -> Planned<String> {
    if cluster.sites.is_unsupported {
        return refuse("sites need the present release on all servers; upgrade and start them");
    }
    let site = typed.trim().to_lowercase();
    let mut known = BTreeSet::from_iter(cluster.members.keys().map(|id| cluster.site_of(*id)));
    // A server without a site has the empty name.
    known.remove("");
    match Vec::from_iter(known) {
        known if known.contains(&&*site) => Ok(site),
        known if known.is_empty() => {
            refuse(format!("there is no site {site:?}; set `site` in run.toml on each server"))
        }
        known => refuse(format!("there is no site {site:?}; use {}", known.join(", "))),
    }
}

/// Plans `switch --site`.
pub(super) fn move_to(facts: &Facts, typed: &str) -> Planned {
    let cluster = &facts.cluster;
    let site = parse_site(&facts.cluster, typed)?;
    // These servers will be the voters after the move. Delayed standbys are never among them.
    let voters = cluster.voters_at(&site);
    let mut plan = Plan { goal: Goal::Site(site.clone()), ..Plan::default() };
    if cluster.site_of(cluster.primary) == site {
        plan.steps = move_voters_to_primary(cluster, &voters);
        return Ok(plan);
    }
    let present_voters = &cluster.rule.voters;
    if let Some(id) = present_voters.iter().find(|id| cluster.site_of(**id).is_empty()) {
        let name = facts.name(*id);
        return refuse(format!("{name} has no site; set `site` in its run.toml, and restart it"));
    }
    if let Some(why_no_primary) = advice(facts) {
        return refuse(format!("a move needs a primary, but {}", why_no_primary.text));
    }
    let successor = choose_successor(facts, &site, &voters)?;
    let change = SiteChange::Move { epoch: cluster.epoch, successor, voters };
    plan.steps =
        vec![PlanStep::Send(Command::Site(change)), PlanStep::Await(Goal::Serves(successor))];
    Ok(plan)
}

/// The steps that replace the voters at other sites by `voters`. The primary can have come to its
/// site without them, for example in a failover.
fn move_voters_to_primary(cluster: &Cluster, voters: &BTreeSet<ServerId>) -> Vec<PlanStep> {
    // `wanted_voters` are the servers with the role of a voter, to which the primary adapts its
    // quorum. `MakeVoter` gives that role, and `MakeCopy` that of an asynchronous standby.
    let remote = Vec::from_iter(
        cluster.wanted_voters.iter().copied().filter(|id| cluster.is_at_other_site(*id)),
    );
    if remote.is_empty() {
        return Vec::new();
    }
    let new = (voters - &cluster.wanted_voters).into_iter().map(Command::MakeVoter);
    let old = remote.into_iter().map(Command::MakeCopy);
    new.chain(old).map(PlanStep::Send).collect()
}

/// Chooses the next primary among the future voters. A majority of them must be healthy standbys.
/// A refusal is not final at once: `refuse_after` has the command planned again until it has run
/// for the given time.
fn choose_successor(facts: &Facts, site: &str, voters: &BTreeSet<ServerId>) -> Planned<ServerId> {
    // A quorum is the primary and this number of standbys.
    let needed = QuorumRule::majority(voters.clone()).standbys + 1;
    let at_site = facts.servers.iter().filter(|it| voters.contains(&it.id));
    let (able, unable): (Vec<&ServerStatus>, _) = at_site
        .partition(|it| it.health.fit && it.role == Role::Standby && it.wal.lag_bytes.is_some());
    let best = if able.len() >= needed { successors::best(facts, &able) } else { None };
    let Some(successor) = best else {
        // After a network failure between the sites, standbys need a moment to follow again.
        let are_alive = voters.iter().filter(|id| facts.answers(**id)).count() >= needed;
        let patience_ms = if are_alive { facts.cluster.failover_after_ms * 3 } else { 0 };
        let why = String::from_iter(unable.iter().map(|it| match it.note.as_str() {
            "" => format!("; {} does not follow the primary", it.name),
            note => format!("; on {}, {note}", it.name),
        }));
        let text = format!(
            "nothing was changed: site {site} needs {needed} fit standbys without a delay, but \
             has {}{why}",
            able.len()
        );
        return refuse_after(patience_ms.into(), text);
    };
    if let Some(lag) = successor.wal.lag_bytes
        && lag >= LAG_BYTES_MAX
    {
        let name = &successor.name;
        let text = format!(
            "nothing was changed: {name} is still {} MB behind; try again when the primary writes \
             less",
            lag >> 20
        );
        // The successor may catch up within the time that a command waits for a whole site.
        return refuse_after(SITE_MS, text);
    }
    Ok(successor.id)
}

/// Plans `rejoin` for the named servers, and for all servers of the site `at`.
pub(super) fn rejoin(facts: &Facts, names: &[String], at: Option<&str>) -> Planned {
    let cluster = &facts.cluster;
    let mut ids = names.iter().map(|name| facts.id(name)).collect::<Planned<BTreeSet<_>>>()?;
    if let Some(typed) = at {
        ids.extend(cluster.servers_at(&parse_site(cluster, typed)?));
    }
    let Some(take_over) = cluster.sites.generation.take_overs.last() else {
        return refuse("no site has taken over, so no server needs this; just start the servers");
    };
    let saved = format!(
        "a server that had more WAL keeps it in run/lost-wal-{} of its data_dir, or keeps its old \
         data directory",
        take_over.timeline
    );
    let steps = vec![PlanStep::Send(Command::Site(SiteChange::Admit(ids.clone())))];
    Ok(Plan { steps, ..Plan::with_report(saved, Goal::Rejoined(ids)) })
}

//! `pgraft failover switch --site`, and the losses that the cluster survives.

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Cluster, Command, Rule, ServerId, SiteChange};
use pgraft_run_types::control::{Overview, Response, Role, Server as Status};
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::{losses, votes};
use tokio::time::{Instant, sleep};

use super::operator::{HAND_OVER_MAX, current, done, send, until_it_serves, until_pools_resume};
use super::status;
use crate::duties::votes::nodes;
use crate::files::megabytes;
use crate::jobs::Jobs;
use crate::scope::in_time;
use crate::trouble::{Result, passing};

/// A move begins when its successor lacks less WAL. The primary then waits for the rest.
const LAG_BYTES_MAX: u64 = 32 << 20;
/// How long the command waits for that, and afterwards for the voters and for the votes.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

pub(super) async fn add_losses(server: &Jobs, overview: &mut Overview) {
    let cluster = server.keeper().cluster().filter(|it| !it.sites.places.is_empty()).cloned();
    let Some(cluster) = cluster.filter(|_| overview.problem.is_none()) else { return };
    let report = in_time(status::ANSWER_LIMIT, server.node.report(Op::Status)).await;
    let Some((nodes, report)) = report.ok().and_then(|it| Some((nodes(&it)?, it))) else { return };
    let working = overview.servers.iter().filter(|it| it.works()).map(|it| it.id).collect();
    for (loss, is_survived) in losses::judge(&cluster, &nodes, &working) {
        if is_survived { &mut overview.survives } else { &mut overview.does_not_survive }
            .push(loss);
    }
    let unplaced = report.voters().filter(|it| !cluster.sites.places.contains_key(&it.id));
    overview.unplaced = unplaced.map(|it| it.name.clone()).collect();
}

/// The servers of a site that an operator has named.
pub(super) fn servers_at(cluster: &Cluster, site: &str) -> Result<BTreeSet<ServerId>> {
    let mut known = BTreeSet::from_iter(cluster.members.keys().map(|id| cluster.site_of(*id)));
    known.remove("");
    match Vec::from_iter(known) {
        _ if cluster.sites.is_missing => {
            passing("sites need the present release on all servers; upgrade and start them")
        }
        known if known.contains(&site) => Ok(cluster.servers_at(site)),
        known if known.is_empty() => {
            passing(format!("there is no site {site:?}; set `site` in run.toml on each server"))
        }
        known => passing(format!("there is no site {site:?}; use {}", known.join(", "))),
    }
}

pub(super) fn names(server: &Jobs, ids: impl IntoIterator<Item = ServerId>) -> String {
    Vec::from_iter(ids.into_iter().map(|id| server.keeper().name_of(id))).join(", ")
}

pub(super) async fn move_to(server: &'static Jobs, site: &str) -> Result<Response> {
    let (cluster, site) = (current(server).await?, &site.trim().to_lowercase());
    servers_at(&cluster, site)?;
    let (voters, mut pools) = (cluster.voters_at(site), String::new());
    if cluster.site_of(cluster.primary) != site {
        if let Some(id) = cluster.rule.voters.iter().find(|id| cluster.site_of(**id).is_empty()) {
            let name = names(server, [*id]);
            return passing(format!(
                "{name} has no site; set `site` in its run.toml, and restart it"
            ));
        }
        let (chosen, overview) = choose(server, site, &voters).await?;
        let change = SiteChange::Move { epoch: cluster.epoch, successor: chosen.id, voters };
        send(server, &Command::Site(change)).await?;
        let is_decided =
            |it: &Keeper| it.cluster().is_some_and(|it| it.successor != Some(chosen.id));
        if !server.within(HAND_OVER_MAX, is_decided).await {
            send(server, &Command::Switch { epoch: cluster.epoch, to: None }).await?;
        }
        let served = until_it_serves(server, &chosen).await;
        served.or_else(|why| passing(format!("the move to site {site} has not ended: {why}")))?;
        pools = until_pools_resume(server, overview.servers.iter()).await;
    }
    let rest = until_settled(server, site).await?;
    let cluster = current(server).await?;
    let (name, voters) = (names(server, [cluster.primary]), names(server, cluster.rule.voters));
    done(
        format!("{name} at site {site} is the primary{pools}\nvoters: {voters}{rest}"),
        Some(&name),
    )
}

/// Waits until a server of the site is near enough to become the primary.
async fn choose(
    server: &'static Jobs,
    site: &str,
    voters: &BTreeSet<ServerId>,
) -> Result<(Status, Overview)> {
    let (began, needed) = (Instant::now(), Rule::majority(voters.clone()).standbys + 1);
    loop {
        let overview = status::all(server, status::COMMAND_LIMIT).await;
        if let Some(problem) = &overview.problem {
            return passing(format!("a move needs a primary, but {problem}"));
        }
        let there = overview.servers.iter().filter(|it| voters.contains(&it.id));
        let (able, other): (Vec<&Status>, _) =
            there.partition(|it| it.fit && it.role == Role::Standby && it.lag_bytes.is_some());
        let best = able.iter().min_by_key(|it| (!it.preferred, it.lag_bytes));
        let Some(&best) = best.filter(|_| able.len() >= needed) else {
            // After the return of the line, the standbys need a moment to follow again.
            let alive = able.len() + other.iter().filter(|it| it.role != Role::Unknown).count();
            if alive >= needed && began.elapsed() < server.failover_after() * 3 {
                sleep(POLL * 5).await;
                continue;
            }
            let why = other.iter().map(|it| match it.note.as_str() {
                "" => format!("; {} does not follow the primary", it.name),
                note => format!("; on {}, {note}", it.name),
            });
            return passing(format!(
                "nothing was changed: site {site} needs {needed} fit standbys without a delay, but \
                 has {}{}",
                able.len(),
                String::from_iter(why)
            ));
        };
        match best.lag_bytes.unwrap_or(0) {
            ..LAG_BYTES_MAX => return Ok((best.clone(), overview.clone())),
            lag if began.elapsed() > WAIT_LIMIT => {
                let (name, lag) = (&best.name, megabytes(lag));
                return passing(format!(
                    "nothing was changed: {name} is still {lag} behind; try again when the primary \
                     writes less"
                ));
            }
            _ => sleep(POLL * 5).await,
        }
    }
}

/// Waits until the voters and the votes of the nodes have moved. Returns what has not.
async fn until_settled(server: &Jobs, site: &str) -> Result<String> {
    let began = Instant::now();
    loop {
        let Some(cluster) = server.keeper().cluster().cloned() else { return Ok(String::new()) };
        if cluster.site_of(cluster.primary) != site {
            let name = names(server, [cluster.primary]);
            return passing(format!("a failover has ended the move; {name} is the primary"));
        }
        let nodes = server.node.report(Op::Status).await.ok().as_ref().and_then(nodes);
        let wanted = nodes.as_ref().map(|nodes| votes::wanted(&cluster, nodes));
        let voting = nodes.map(|all| all.iter().filter(|it| it.votes).map(|it| it.id).collect());
        if cluster.sites.moving.is_none() && wanted.is_some() && wanted == voting {
            return Ok(String::new());
        } else if began.elapsed() > WAIT_LIMIT {
            return Ok(format!(
                "\nthe other site still has votes; they move when all servers at site {site} run"
            ));
        }
        sleep(POLL).await;
    }
}

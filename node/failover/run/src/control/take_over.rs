//! `pgraft failover take-over` and `rejoin`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use pgraft_client::rpc::{Answer, Op};
use pgraft_client::{Client, socket};
use pgraft_failover::{Cluster, Command, Position, ServerId, SiteChange};
use pgraft_run_types::control::{Response, Role, Server as Status, lsn_text};
use pgraft_supervisor::take_over::{self, Estate, Objection, Plan};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::operator::{current, done, id_of, send};
use super::sites::{names, servers_at};
use super::status;
use crate::directory::lost_wal;
use crate::duties::votes::reaches_leader;
use crate::generation::{self, Stage};
use crate::jobs::Jobs;
use crate::link::protocol::{Legacy, Purpose, Reply, dial};
use crate::node::REQUEST_LIMIT;
use crate::postgres::logical;
use crate::scope::{aside, in_time};
use crate::trouble::{At, Result, passing};
use crate::{files, sql, transactions};

/// How long the founder may need for the snapshot of its node.
const SNAPSHOT_LIMIT: Duration = Duration::from_secs(600);
/// How long `rejoin` watches the servers.
const REJOIN_LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(250);

/// What this server could contribute to a take-over.
pub(super) async fn legacy(server: &Jobs) -> Legacy {
    const LAST_COMMIT: &str = "SELECT coalesce(pg_last_xact_replay_timestamp()::text, '')";
    let commit = in_time(status::COMMAND_LIMIT, sql::row(server, LAST_COMMIT)).await;
    let report = server.node.report(Op::Status).await.unwrap_or_default();
    let keeper = server.keeper();
    Legacy {
        last_commit: commit.unwrap_or_default().concat(),
        last_pulse: keeper.last_pulse().zip(keeper.silence_ms()),
        applied: report.applied_index,
        has_leader: reaches_leader(&report),
        keys_age_ms: server.led_at().map(|at| at.elapsed().as_secs() * 1_000),
    }
}

async fn legacy_of(server: &'static Jobs, id: ServerId) -> (ServerId, Result<Legacy>) {
    if server.keeper().id() == Some(id) {
        return (id, Ok(legacy(server).await));
    }
    let answer = in_time(status::COMMAND_LIMIT * 5, dial(server, id, Purpose::Legacy)).await;
    let legacy = answer.and_then(|(_, reply)| match reply {
        Reply::Legacy(legacy) => Ok(legacy),
        other => passing(format!("it has answered {other:?}")),
    });
    (id, legacy)
}

type Survey = BTreeMap<ServerId, (Status, Legacy)>;

/// The servers that answer.
async fn survey(server: &'static Jobs, cluster: &Cluster) -> Result<Survey> {
    let servers = status::all(server, status::COMMAND_LIMIT).await.servers;
    // Each of these could be a primary, or have the most WAL.
    let is_unclear =
        |it: &&Status| it.listens || (it.complete && it.running && it.position.is_none());
    if let Some(Status { name, note, .. }) =
        servers.iter().filter(|it| !cluster.sites.delays.contains_key(&it.id)).find(is_unclear)
    {
        return passing(format!(
            "nothing was changed: {name} runs, but has not said how much WAL it has ({note}); try \
             again, or stop it to go on without it"
        ));
    }
    let mut servers = BTreeMap::from_iter(servers.into_iter().map(|it| (it.id, it)));
    servers.retain(|_, it| it.role != Role::Unknown);
    let mut asked = JoinSet::new();
    for id in servers.keys() {
        asked.spawn_local(legacy_of(server, *id));
    }
    let mut all = Survey::new();
    for (id, legacy) in asked.join_all().await {
        let status = servers.remove(&id).unwrap_or_default();
        let silent = |why| passing(format!("{} has not said what it has: {why}", status.name));
        all.insert(id, (status.clone(), legacy.or_else(silent)?));
    }
    Ok(all)
}

fn end_of(status: &Status) -> Option<Position> {
    Some(Position { timeline: status.timeline?, lsn: status.position? })
}

pub(super) async fn take_over(server: &'static Jobs, lose_commits: bool) -> Result<Response> {
    let known = server.keeper().cluster().cloned().zip(server.keeper().id());
    let (cluster, own) = match (server.transition(), known) {
        (Some(text), _) => return passing(text),
        (None, None) => return passing("this server does not know its cluster yet; try again"),
        (None, Some((it, _))) if it.sites.is_missing => {
            return passing("a server had an older pgraft; see `pgraft failover abandon`");
        }
        (None, Some(known)) => known,
    };
    let all = survey(server, &cluster).await?;
    // A line that fails in a move can leave the new site with a primary that never opens.
    let is_stranded = |it: &Status| it.role == Role::Primary && !it.open;
    let has_own_primary = all.get(&cluster.primary).is_some_and(|(it, _)| is_stranded(it))
        && cluster.site_of(cluster.primary) == cluster.site_of(own);
    let estate = |(status, legacy): &(Status, Legacy)| Estate {
        knows_primary: match status.role {
            Role::Primary => !(has_own_primary && status.id == cluster.primary),
            Role::Promoting | Role::Abandoned => true,
            _ if has_own_primary => false,
            _ => legacy.last_pulse.is_some_and(|(_, ms)| ms < cluster.failover_after_ms.into()),
        },
        end: end_of(status).filter(|_| status.complete),
        is_fit: status.fit,
        applied: legacy.applied,
        has_leader: legacy.has_leader,
    };
    let estates = all.iter().map(|(id, it)| (*id, estate(it))).collect();
    let id = u64::try_from(transactions::now().as_micros()).unwrap_or(0);
    let plan = take_over::plan(&cluster, own, &estates, id);
    let plan = plan.or_else(|why| passing(objection(server, &all, why)))?;
    let loss = loss(server, &cluster, &all, &plan);
    if !lose_commits {
        return passing(format!("nothing was changed; add --lose-commits to accept this:\n{loss}"));
    } else if plan.founder == own {
        begin_founding(server, plan.change).await?;
    } else {
        let asked = dial(server, plan.founder, Purpose::Found(plan.change));
        let name = names(server, [plan.founder]);
        in_time(SNAPSHOT_LIMIT, asked).await.or_else(|why| {
            passing(format!("{name} has not confirmed: {why}; see `pgraft failover status` there"))
        })?;
    }
    done(loss, Some(&all[&plan.furthest].0.name))
}

fn objection(server: &Jobs, all: &Survey, why: Objection) -> String {
    match why {
        Objection::Primary(id) => format!(
            "{} {} a primary; use `pgraft failover switch --site`, or stop that primary first",
            names(server, [id]),
            if matches!(all[&id].0.role, Role::Standby | Role::Waiting) { "hears" } else { "is" }
        ),
        Objection::Failover => "enough voters and nodes run for a failover without a loss; see \
                                `pgraft failover status`"
            .to_owned(),
        Objection::NoData => {
            "no server at this site could become the primary: it needs a complete \
                              data directory, a running PostgreSQL and no delay; see `pgraft \
                              failover status`"
                .to_owned()
        }
        Objection::NoNode => "no node at this site answers; see their logs".to_owned(),
    }
}

/// A lower bound of what is lost.
fn loss(server: &Jobs, cluster: &Cluster, all: &Survey, plan: &Plan) -> String {
    let (best, Legacy { last_commit, .. }) = &all[&plan.furthest];
    let Position { timeline, lsn } = end_of(best).unwrap_or_default();
    let pulses = || all.values().filter_map(|(_, it)| it.last_pulse);
    let ends = all.values().filter_map(|(it, _)| end_of(it)).chain(pulses().map(|it| it.0));
    let missing = ends.max().unwrap_or_default().lsn.saturating_sub(lsn);
    let ago = |ms: Option<u64>| match ms {
        Some(ms) => format!("{} s ago", ms / 1_000),
        None => "unknown, because pgraft run has started since".to_owned(),
    };
    let commit = if last_commit.is_empty() { "none since its start" } else { last_commit };
    let admitted = &plan.generation.admitted;
    let others = cluster.members.keys().copied().filter(|id| !admitted.contains(id));
    let mut lines = vec![
        format!("furthest server  {}, at {} on timeline {timeline}", best.name, lsn_text(lsn)),
        format!("its last commit  {commit}"),
        format!("last pulse       {}", ago(pulses().map(|it| it.1).min())),
        format!("keys as of       {}", ago(all[&plan.founder].1.keys_age_ms)),
        format!(
            "lost             {missing} bytes of WAL for certain, and all commits after the last \
             pulse"
        ),
        format!("can still commit {}, until the sites meet again", names(server, others)),
    ];
    let has_said = |id: &ServerId| all.get(id).is_some_and(|(it, _)| end_of(it).is_some());
    let silent = admitted
        .iter()
        .copied()
        .filter(|id| !has_said(id) && !cluster.sites.delays.contains_key(id));
    let silent = Some(names(server, silent)).filter(|it| !it.is_empty());
    lines.extend(silent.map(|it| format!("may have more    {it}; start them first, if you can")));
    match logical::following(&server.options.pgdata).map(|it| it.join(", ")) {
        Ok(slots) if slots.is_empty() => {}
        Ok(it) => lines.push(format!("lost slots       {it}; their subscribers need a new copy")),
        Err(why) => lines.push(format!("lost slots       unknown; first repair {why}")),
    }
    let further = all.values().filter(|(it, _)| it.complete && end_of(it) > end_of(best));
    let further = further.filter(|(it, _)| !admitted.contains(&it.id));
    let further = further.filter(|(it, _)| !cluster.sites.delays.contains_key(&it.id));
    lines.extend(further.map(|(it, _)| {
        format!("more WAL         on {}; to keep it, run the command there instead", it.name)
    }));
    lines.join("\n")
}

/// The take-over has begun when this returns, and goes on after a crash.
pub(super) async fn begin_founding(server: &Jobs, change: SiteChange) -> Result<()> {
    let SiteChange::TakeOver { generation, .. } = change.clone() else {
        return passing("this is no take-over");
    };
    let is_new = || match server.transition() {
        None if generation.rank().0 > server.generation().rank().0 => Ok(()),
        text => passing(text.unwrap_or_else(|| "another take-over came first".to_owned())),
    };
    let _turn = server.founding.lock().await;
    is_new()?;
    let report = server.node.report(Op::Status).await?;
    let nodes = report.current_members().map(|it| (it.id, (it.name.clone(), it.address.clone())));
    let stage = Stage::Founding { change, nodes: nodes.collect() };
    let Some(record) = server.record_for(generation.clone(), stage) else {
        return passing("this server does not know its cluster yet; try again");
    };
    let (options, stored) = (&server.surroundings().options, record.clone());
    let save = || {
        let path = generation::snapshot(options);
        let mut node = Client::connect(&options.data_dir.join(socket::NAME), REQUEST_LIMIT * 20)?;
        files::stream(&path, |file| {
            let mut answer = node.ask(Op::Snapshot { stale: true })?;
            while let Answer::Chunk(chunk) = answer {
                file.write_all(&chunk).at(&path)?;
                answer = node.next_answer()?;
            }
            match answer {
                Answer::Done => Ok(()),
                other => passing(format!("the node has given no snapshot: {other:?}")),
            }
        })
    };
    aside(save).await?;
    is_new()?;
    // No other server may hear of it before it is on disk, because they would wait for this one.
    aside(move || generation::write(options, Some(&stored))).await?;
    if is_new().is_ok() {
        server.adopt(record);
    }
    Ok(())
}

pub(super) async fn rejoin(
    server: &'static Jobs,
    named: &[String],
    site: Option<&str>,
) -> Result<Response> {
    let cluster = current(server).await?;
    let mut ids =
        named.iter().map(|name| id_of(&cluster, name)).collect::<Result<BTreeSet<_>>>()?;
    if let Some(site) = site {
        ids.extend(servers_at(&cluster, &site.trim().to_lowercase())?);
    }
    let Some(take_over) = cluster.sites.generation.take_overs.last() else {
        return passing("no site has taken over, so no server needs this; just start the servers");
    };
    send(server, &Command::Site(SiteChange::Admit(ids.clone()))).await?;
    let (began, mut heard) = (Instant::now(), BTreeSet::new());
    let servers = loop {
        let mut servers = status::all(server, status::COMMAND_LIMIT).await.servers;
        servers.retain(|it| ids.contains(&it.id));
        // A server does not answer while it starts again.
        heard.extend(
            servers.iter().filter(|it| it.role != Role::Unknown || it.listens).map(|it| it.id),
        );
        let is_gone = |it: &Status| !heard.contains(&it.id) && began.elapsed() > REJOIN_LIMIT / 10;
        if servers.iter().all(|it| it.works() || is_gone(it)) || began.elapsed() > REJOIN_LIMIT {
            break servers;
        }
        sleep(POLL).await;
    };
    let line = |it: &Status| match it.role {
        _ if it.works() => format!("{} is back, and has caught up", it.name),
        Role::Unknown => format!("{} joins as soon as it is reached", it.name),
        _ => format!("{} is admitted, and goes on joining: {}", it.name, it.note),
    };
    let saved = format!(
        "a server that had more WAL keeps it in {} of its data_dir, or keeps its old data \
         directory",
        lost_wal(take_over.timeline)
    );
    done(Vec::from_iter(servers.iter().map(line).chain([saved])).join("\n"), None)
}

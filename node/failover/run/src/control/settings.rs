//! The commands of `pgraft config`, and the restart of one server.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Command, Order, Plan, Settings, VERSIONS_MAX};
use pgraft_run_types::config::{Accepted, Changes, Difference, Entry, Request, changes};
use pgraft_run_types::control::{Overview, Response, Role, Server as Status, time_text};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::operator::{current, done, id_of, send};
use super::status;
use crate::config::inspection::{self, CLUSTER};
use crate::config::{self, writing};
use crate::gate::protocol::{Purpose, Reply, dial, in_time};
use crate::server::Server;
use crate::trouble::{Result, passing};

/// The primary ends a job before this time.
const JOB_LIMIT: Duration = Duration::from_mins(20);
const SPREAD_LIMIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
const OLD_MACHINE: &str =
    "this needs the present release on all servers; upgrade and start them, and wait a minute";

pub(super) async fn respond(server: &Rc<Server>, request: Request) -> Result<Response> {
    let version =
        server.state().config.plan.accepted.max(server.state().config.rollout.stored.good);
    Ok(Response::Data(match request {
        Request::Show => {
            json!(Accepted { version, settings: config::settings(server, version).await? })
        }
        Request::Differences => {
            json!(differences(ask_all(server).await, &config::settings(server, version).await?))
        }
        Request::History => json!(history(server).await?),
        Request::Change { changes, base, is_import, author } => {
            let plan = plan(server).await?;
            if base.is_some_and(|base| base != plan.accepted) {
                return passing("somebody has changed the settings meanwhile; try again");
            }
            let mut settings = config::settings(server, plan.accepted).await?;
            let skipped = change(server, &mut settings, changes, is_import).await?;
            return done(skipped + &propose(server, &plan, settings, author).await?, None);
        }
        Request::Rollback { to, author } => {
            let (plan, entries) = (plan(server).await?, history(server).await?);
            let earlier =
                entries.iter().rfind(|it| it.version < plan.accepted && it.reason.is_none());
            let first = (plan.newest <= VERSIONS_MAX).then_some(0);
            let Some(to) = to.or(earlier.map(|it| it.version)).or(first) else {
                return passing("no earlier version is kept; see `pgraft config history`");
            };
            let settings = config::settings(server, to).await?;
            return done(propose(server, &plan, settings, author).await?, None);
        }
    }))
}

/// The plan when no job runs. A command that was interrupted may have left one.
async fn plan(server: &Server) -> Result<Plan> {
    current(server).await?;
    if !server.within(SPREAD_LIMIT, |state| !state.config.is_old_machine).await {
        return passing(OLD_MACHINE);
    }
    server.within(SPREAD_LIMIT * 6, |state| state.config.plan.job.is_none()).await;
    Ok(server.state().config.plan.clone())
}

/// Returns a line for each setting that an import leaves out.
async fn change(server: &Server, all: &mut Settings, new: Changes, skips: bool) -> Result<String> {
    let mut skipped = String::new();
    for (name, value) in new {
        let name = name.trim().to_lowercase();
        let Some(value) = value else {
            if all.remove(&name).is_none() {
                skipped += &format!("the cluster has no value for {name:?}\n");
            }
            continue;
        };
        let (mut objection, one) = (writing::objection(&name, &value), [(name, value)].into());
        // Patroni ignores what this version of PostgreSQL does not know.
        if skips && objection.is_none() {
            let checked = writing::check(&server.programs, &server.options, &one).await;
            objection = checked.err().map(|why| why.to_string());
        }
        match objection {
            Some(why) if skips => skipped += &format!("skipped: {why}\n"),
            Some(why) => return passing(why),
            None => all.extend(one),
        }
    }
    Ok(skipped)
}

async fn run_job(server: &Server, plan: &Plan, order: Order) -> Result<Plan> {
    let unknown =
        "the outcome is not known yet; see `pgraft failover status` and `pgraft config history`";
    send(server, &Command::Order(order)).await?;
    let ended = server.until(|state| {
        let now = &state.config.plan;
        (now.jobs > plan.jobs + u64::from(now.job.is_some())).then(|| now.clone())
    });
    tokio::time::timeout(JOB_LIMIT, ended).await.or_else(|_| passing(unknown))
}

async fn propose(
    server: &Rc<Server>,
    plan: &Plan,
    settings: Settings,
    by: String,
) -> Result<String> {
    if config::settings(server, plan.accepted).await? == settings {
        return Ok(format!("nothing has changed; the version is {}", plan.accepted));
    }
    let checked = writing::check(&server.programs, &server.options, &settings).await;
    checked.or_else(|why| passing(format!("nothing was changed: {why}")))?;
    let Overview { mut servers, problem, .. } = status::all(server, status::COMMAND_LIMIT).await;
    if let Some(problem) = problem {
        return passing(format!("a change of the settings needs a primary, but {problem}"));
    } else if servers.iter().any(|it| it.role != Role::Unknown && it.settings_version.is_none()) {
        return passing(OLD_MACHINE);
    } else if servers.len() > 1 {
        servers.retain(|it| it.role == Role::Standby && it.open && it.fit);
    }
    // The session that asks should not be ended by the trial.
    servers.sort_by_key(|it| (Some(it.id) == server.state().id, it.voter, it.preferred));
    let (testers, number) = (Vec::from_iter(servers.iter().map(|it| it.id)), plan.newest + 1);
    if testers.is_empty() {
        return passing("no standby can try the settings; see `pgraft failover status`");
    }
    let author = format!("{by} on {}", server.options.name);
    run_job(server, plan, Order::Propose { after: plan.jobs, settings, testers, author }).await?;
    match config::version(server, number).await?.and_then(|it| it.rejection) {
        Some(why) => passing(format!("version {number} was taken back: {why}")),
        None => await_spread(server, number).await,
    }
}

async fn await_spread(server: &Rc<Server>, number: u64) -> Result<String> {
    let has_it = |it: &Status| it.settings_version >= Some(number) && it.postgres.version > 0;
    let began = Instant::now();
    let servers = loop {
        let servers = status::all(server, status::COMMAND_LIMIT).await.servers;
        let are_done = servers.iter().all(|it| has_it(it) || it.settings_failed || !it.open);
        if are_done || began.elapsed() > SPREAD_LIMIT {
            break servers;
        }
        sleep(POLL).await;
    };
    let line = |before: &str, holds: &dyn Fn(&Status) -> bool, after: &str| {
        let names = Vec::from_iter(servers.iter().filter(|it| holds(it)).map(|it| &*it.name));
        (!names.is_empty()).then(|| format!("\n{before} {}{after}", names.join(", ")))
    };
    let failed =
        line("it has failed on", &|it| it.settings_failed, "; see `pgraft config show --diff`");
    let late = line("it has not yet reached", &|it| !has_it(it) && !it.settings_failed, "");
    let is_pending = |it: &Status| !it.postgres.pending_restart.is_empty();
    let pending =
        line("a restart is pending on", &is_pending, "; run `pgraft failover restart --pending`");
    let lines = String::from_iter([failed.clone(), late, pending].into_iter().flatten());
    let text = format!("version {number} is accepted{lines}");
    if failed.is_some() { passing(text) } else { Ok(text) }
}

pub(super) async fn restart(server: &Server, name: &str) -> Result<Response> {
    let (id, plan) = (id_of(&current(server).await?, name)?, plan(server).await?);
    match run_job(server, &plan, Order::Restart { after: plan.jobs, server: id }).await?.failure {
        Some(why) => passing(format!("the restart of {name} has failed: {why}")),
        None => done(format!("{name} has restarted"), Some(name)),
    }
}

/// The status, in which no pending restart is missing.
pub(super) async fn pending(server: &Rc<Server>) -> Result<Response> {
    plan(server).await?;
    ask_all(server).await;
    Ok(Response::Servers(status::all(server, status::COMMAND_LIMIT).await))
}

async fn history(server: &Server) -> Result<Vec<Entry>> {
    let (plan, mut entries) = (server.state().config.plan.clone(), Vec::new());
    let (first, mut base) = (plan.newest.saturating_sub(VERSIONS_MAX) + 1, Settings::new());
    let older = Some(plan.accepted).filter(|accepted| (1..first).contains(accepted));
    for version in older.into_iter().chain(first..=plan.newest) {
        let Some(it) = config::version(server, version).await? else { continue };
        let (changes, time) = (changes(&base, &it.settings), time_text(it.time_ms));
        let state = match it.rejection {
            Some(_) => "rejected",
            None if version > plan.accepted => "on trial",
            None => {
                base = it.settings;
                "accepted"
            }
        };
        let (author, state, reason) = (it.author, state.to_owned(), it.rejection);
        entries.push(Entry { version, time, author, state, changes, reason });
    }
    Ok(entries)
}

/// All values of each server, by its name.
async fn ask_all(server: &Rc<Server>) -> BTreeMap<String, Vec<Difference>> {
    let (mut asked, cluster) = (JoinSet::new(), server.state().cluster.clone());
    for (id, member) in cluster.into_iter().flat_map(|it| it.members) {
        let server = Rc::clone(server);
        asked.spawn_local(async move {
            if server.state().id == Some(id) {
                return (member.name, inspection::everything(&server).await);
            }
            let why = match in_time(inspection::LIMIT, dial(&server, id, Purpose::Values)).await {
                Ok((_, Reply::Values(rows))) => return (member.name, rows),
                Ok((_, other)) => format!("it has answered {other:?}"),
                Err(trouble) => format!("it cannot be reached: {trouble}"),
            };
            (member.name, vec![inspection::row("version", String::new(), why)])
        });
    }
    asked.join_all().await.into_iter().collect()
}

/// The rows of each setting that differs, is pending, or does not have the cluster's value.
fn differences(servers: BTreeMap<String, Vec<Difference>>, shared: &Settings) -> Vec<Difference> {
    let complete = servers.values().filter(|rows| rows.len() > 1).count();
    let mut by_name: BTreeMap<String, Vec<Difference>> = BTreeMap::new();
    for (server, rows) in servers {
        for row in rows {
            let rows = by_name.entry(row.name.clone()).or_default();
            rows.push(Difference { server: server.clone(), ..row });
        }
    }
    let is_odd = |it: &Difference| match it.source.as_str() {
        source if it.name == "version" => !source.is_empty(),
        CLUSTER | "pgraft run" => it.pending_restart,
        _ => it.pending_restart || shared.contains_key(&it.name),
    };
    let matters = |rows: &Vec<Difference>| {
        rows.len() < complete || rows.iter().any(|it| is_odd(it) || it.value != rows[0].value)
    };
    by_name.into_values().filter(matters).flatten().collect()
}

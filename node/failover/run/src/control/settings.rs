//! Carries out the commands of `pgraft config`, and the restart of one server.
//!
//! The failover state machine stores numbered *versions* of the cluster's PostgreSQL settings. A
//! new version first gets a *trial* on one server, and is then accepted for all or rejected. A
//! trial or a restart is a *task*, of which one runs at a time. This file sends the command that
//! begins a task, and waits until the *keeper*, which has this server's view of the state machine,
//! shows its end.

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft_failover::{
    Command, Settings, SettingsCommand, SettingsState, TaskResult, VERSIONS_MAX,
};
use pgraft_run_types::config::{
    AcceptedSettings, Changes, Comparison, ConfigRequest, Difference, HistoryEntry, RESTART,
    VersionState, changes, login_query, snapshot_warning,
};
use pgraft_run_types::control::{Response, time_text};
use pgraft_run_types::status::{Overview, Role, ServerStatus};
use pgraft_supervisor::restart::all_work;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::operator::{done, id_of, read_cluster, send};
use super::status;
use crate::config::inspection::{self, CLUSTER_SOURCE};
use crate::config::{self, Configuration, writing};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Purpose, Reply, dial};
use crate::node::REQUEST_LIMIT;
use crate::options::Options;
use crate::parts::Parts;
use crate::postgres::programs::Programs;
use crate::scope::with_timeout;

/// How long a command waits for a task. The primary ends each task before this time.
const TASK_LIMIT: Duration = Duration::from_mins(20);
/// How long a command waits until a change has reached all servers.
const ROLLOUT_LIMIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
/// A rollback appends this to the name of its author, so that the next rollback can recognize it.
const BY_ROLLBACK: &str = " (rollback)";
/// The refusal if the state machine or a server is too old to know the cluster's settings.
const OLD_MACHINE: &str =
    "this needs the present release on all servers; upgrade and start them, and wait a minute";

/// Whether one server must try a new version before all servers get it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrialPolicy {
    Always,
    /// For settings that were accepted before, and may be needed to bring servers back.
    IfAllServersWork,
}

/// One server's answer when the servers are compared.
struct ServerReport {
    /// A row has the value of one setting, and as its `source` the place where that is set. Two
    /// rows are no settings, and use `source` for an error: `RESTART`, and the last one, "version".
    rows: Vec<Difference>,
}

impl ServerReport {
    fn unanswered(why: String) -> ServerReport {
        ServerReport { rows: vec![inspection::row("version", String::new(), why)] }
    }

    fn has_settings(&self) -> bool {
        self.rows.len() > 1
    }

    /// The row whose `source` says why a restart of the server would fail.
    fn restart_error(&self) -> Option<&Difference> {
        self.rows.iter().find(|row| row.name == RESTART)
    }

    /// Why this very version has failed on the server.
    fn version_error(&self, number: u64) -> Option<&str> {
        self.rows.last()?.source.strip_prefix(&format!("version {number} has failed: "))
    }
}

struct RollbackPlan {
    /// The version whose settings come back.
    to: u64,
    trial: TrialPolicy,
}

pub(super) async fn respond(parts: &'static Parts, request: ConfigRequest) -> Result<Response> {
    let hub = parts.hub;
    // The last version that has worked here (`good`) is on disk, and so is known even while this
    // server's view of the state machine is behind.
    let version = hub.keeper().settings_state().accepted.max(hub.keeper().rollout().stored.good);
    Ok(Response::Data(match request {
        ConfigRequest::Show => {
            json!(AcceptedSettings {
                version,
                settings: config::settings(hub, parts.config, version).await?
            })
        }
        ConfigRequest::Differences => {
            json!(differences(
                ask_all(hub, parts.links, parts.config).await,
                &config::settings(hub, parts.config, version).await?
            ))
        }
        ConfigRequest::Values(name) => {
            let servers = ask_all(hub, parts.links, parts.config).await;
            let values = Vec::from_iter(servers.iter().filter_map(|(server, report)| {
                let row = report.rows.iter().find(|it| it.name.eq_ignore_ascii_case(&name))?;
                Some(Difference { server: server.clone(), ..row.clone() })
            }));
            let differences =
                differences(servers, &config::settings(hub, parts.config, version).await?);
            json!(Comparison { values, differences })
        }
        ConfigRequest::History => json!(history(hub).await?),
        ConfigRequest::Change { changes, base, is_import, author } => {
            let state = idle_state(hub).await?;
            if base.is_some_and(|base| base != state.accepted) {
                return retryable("somebody has changed the settings meanwhile; try again");
            }
            let mut settings = config::settings(hub, parts.config, state.accepted).await?;
            let skipped =
                apply_changes(hub.options, hub.programs, &mut settings, changes, is_import).await?;
            let author = format!("{author} on {}", hub.options.name);
            return match propose(parts, &state, settings, author, TrialPolicy::Always).await {
                Ok(text) => done(skipped + &text, None),
                Err(why) => retryable(format!("{skipped}{why}")),
            };
        }
        ConfigRequest::Rollback { to, author } => {
            return done(rollback(parts, to, author).await?, None);
        }
    }))
}

/// Proposes the settings of the `requested` version, or of the previous accepted one. This needs
/// only a majority of the nodes, because the present version may keep all servers down.
async fn rollback(parts: &'static Parts, requested: Option<u64>, author: String) -> Result<String> {
    let hub = parts.hub;
    read_cluster(hub).await?;
    let before = hub.keeper().settings_state().clone();
    end_task_without_primary(parts, &before).await?;
    let state = idle_state(hub).await?;
    let entries = history(hub).await?;
    let accepted = state.accepted;
    let was_trial_rejected =
        before.is_trial_running() && state.task.is_none() && accepted == before.accepted;
    if requested.is_none() && was_trial_rejected {
        return Ok(format!(
            "version {} was on trial, and is taken back; the version is still {accepted}",
            before.newest
        ));
    }
    let Some(RollbackPlan { to, trial }) = plan_rollback(&state, &entries, requested) else {
        return retryable("no earlier version is kept; see `pgraft config history`");
    };
    let settings = config::settings(hub, parts.config, to).await?;
    let changed = changes(&config::settings(hub, parts.config, accepted).await?, &settings);
    let names = Vec::from_iter(changed.keys().cloned()).join(", ");
    let author = format!("{author} on {}{BY_ROLLBACK}", hub.options.name);
    let text = propose(parts, &state, settings, author, trial).await?;
    Ok(match changed.is_empty() {
        true => text,
        false => format!("{text}\nthe rollback to version {to} has changed {names}"),
    })
}

/// Ends a running task if there is no primary, which otherwise does that for a server that is down.
async fn end_task_without_primary(parts: &'static Parts, state: &SettingsState) -> Result<()> {
    let Some(task) = &state.task else { return Ok(()) };
    let lacks_primary = status::all(parts, status::COMMAND_LIMIT).await.problem.is_some();
    if lacks_primary {
        let verdict = TaskResult::Bad("a rollback has ended it".to_owned());
        let command =
            SettingsCommand::Finish { job: state.task_number, server: task.server, verdict };
        send(parts.hub, &Command::Order(command)).await?;
    }
    Ok(())
}

/// Returns `None` if no version is requested, and the history has dropped all earlier ones.
fn plan_rollback(
    state: &SettingsState,
    history: &[HistoryEntry],
    requested: Option<u64>,
) -> Option<RollbackPlan> {
    const EMPTY_VERSION: u64 = 0;
    let was_accepted_earlier = |entry: &HistoryEntry| {
        let is_rejected = entry.reason.is_some();
        entry.version < state.accepted && !is_rejected
    };
    let previous = history.iter().rfind(|it| was_accepted_earlier(it));
    let is_history_complete = state.newest <= VERSIONS_MAX;
    let to = match (requested, previous) {
        (Some(version), _) => version,
        (None, Some(previous)) => previous.version,
        (None, None) if is_history_complete => EMPTY_VERSION,
        (None, None) => return None,
    };
    let was_accepted = to == EMPTY_VERSION
        || history.iter().any(|it| it.version == to && was_accepted_earlier(it));
    let follows_rollback =
        history.iter().any(|it| it.version == state.accepted && it.author.ends_with(BY_ROLLBACK));
    // Suppose that version 5 is bad, and a rollback has made version 6 with the settings of 4. If
    // the operator repeats the command, its default target is 5. So the bad settings would come
    // back, which must not happen without a trial.
    let may_be_retry = requested.is_none() && follows_rollback;
    let trial = match was_accepted && !may_be_retry {
        true => TrialPolicy::IfAllServersWork,
        false => TrialPolicy::Always,
    };
    Some(RollbackPlan { to, trial })
}

/// Reads the settings state, after waiting up to a minute for the end of a running task. A command
/// that was interrupted may have left one.
async fn idle_state(hub: &Hub) -> Result<SettingsState> {
    read_cluster(hub).await?;
    // An old state machine knows no settings. The primary upgrades it when all servers are ready.
    if !hub.wait_at_most(ROLLOUT_LIMIT, |keeper| !keeper.is_old_machine()).await {
        return retryable(OLD_MACHINE);
    }
    hub.wait_at_most(ROLLOUT_LIMIT * 6, |keeper| keeper.settings_state().task.is_none()).await;
    Ok(hub.keeper().settings_state().clone())
}

/// Applies the changes to `all`. An import skips invalid settings instead of failing. Returns a
/// line for each change that was left out.
async fn apply_changes(
    options: &Options,
    programs: &Programs,
    all: &mut Settings,
    new: Changes,
    is_import: bool,
) -> Result<String> {
    let mut skipped = String::new();
    for (name, value) in new {
        let name = name.trim().to_lowercase();
        let Some(value) = value else {
            if all.remove(&name).is_none() {
                skipped += &format!("the cluster has no value for {name:?}\n");
            }
            continue;
        };
        let mut objection = writing::refusal_reason(&name, &value);
        let one = [(name, value)].into();
        // An import takes the settings of Patroni, which ignores those that PostgreSQL does not
        // know. So each is checked alone here, and can be skipped.
        if is_import && objection.is_none() {
            let checked = writing::check_new(programs, options, &one).await;
            objection = checked.err().map(|why| why.to_string());
        }
        match objection {
            Some(why) if is_import => skipped += &format!("skipped: {why}\n"),
            Some(why) => return retryable(why),
            None => all.extend(one),
        }
    }
    Ok(skipped)
}

/// Sends a command that begins a task, and returns the settings state after the end of that task.
async fn run_task(
    hub: &Hub,
    state: &SettingsState,
    command: SettingsCommand,
) -> Result<SettingsState> {
    let unknown =
        "the outcome is not known yet; see `pgraft failover status` and `pgraft config history`";
    send(hub, &Command::Order(command)).await?;
    let ended = hub.wait_for(|keeper| {
        let now = keeper.settings_state();
        // Each task gets the next number when it begins.
        let ours = state.task_number + 1;
        let has_ended = now.task_number > ours || (now.task_number == ours && now.task.is_none());
        has_ended.then(|| now.clone())
    });
    tokio::time::timeout(TASK_LIMIT, ended).await.or_else(|_| retryable(unknown))
}

/// Proposes these settings as a new version, and returns the message about the outcome.
async fn propose(
    parts: &'static Parts,
    state: &SettingsState,
    settings: Settings,
    author: String,
    trial: TrialPolicy,
) -> Result<String> {
    let hub = parts.hub;
    if config::settings(hub, parts.config, state.accepted).await? == settings {
        // The operator may be repeating a command whose version was accepted, but has failed on a
        // server. `await_rollout` then returns that error again, instead of a success.
        let servers = status::all(parts, status::COMMAND_LIMIT).await.servers;
        if servers.iter().any(|it| it.settings.failed) {
            let is_tried = true;
            await_rollout(parts, state.accepted, is_tried).await?;
        }
        return Ok(format!("nothing has changed; the version is {}", state.accepted));
    }
    let checked = writing::check_new(hub.programs, hub.options, &settings).await;
    checked.or_else(|why| retryable(format!("nothing was changed: {why}")))?;
    let overview = status::all(parts, status::COMMAND_LIMIT).await;
    let warning = secrets_warning(hub, &overview).await;
    let warning = if settings.is_empty() { None } else { warning };
    let is_tried = trial == TrialPolicy::Always || all_work(&status::restart_statuses(&overview));
    let testers = if is_tried { choose_testers(hub, overview)? } else { Vec::new() };
    let number = state.newest + 1;
    let command = SettingsCommand::Propose { after: state.task_number, settings, testers, author };
    run_task(hub, state, command).await?;
    let outcome = match config::version(hub, number).await?.and_then(|it| it.rejection) {
        Some(why) => retryable(format!("version {number} was taken back: {why}")),
        None => await_rollout(parts, number, is_tried).await,
    };
    // The warning also applies to a rejected version, whose secrets stay in the history.
    let warning = warning.map(|text| format!("\n{text}")).unwrap_or_default();
    outcome.map(|text| text + &warning).or_else(|why| retryable(format!("{why}{warning}")))
}

/// Warns if clients of etcd's API could read the settings, with their secrets, without a login.
async fn secrets_warning(hub: &Hub, overview: &Overview) -> Option<String> {
    let names =
        overview.servers.iter().filter(|it| it.process.serves_etcd).map(|it| it.name.as_str());
    let answer = async { hub.node.connect().await?.ask(login_query(), REQUEST_LIMIT).await };
    snapshot_warning(&Vec::from_iter(names), answer.await.ok())
}

/// The servers that could try a new version, the best first.
fn choose_testers(hub: &Hub, Overview { mut servers, problem, .. }: Overview) -> Result<Vec<u64>> {
    // A server that answers without a version of the settings has a release that knows none.
    let has_old_release =
        |it: &ServerStatus| it.role != Role::Unknown && it.settings.version.is_none();
    if let Some(problem) = problem {
        return retryable(format!(
            "without a primary, only `pgraft config rollback VERSION` with an accepted version \
             works; {problem}"
        ));
    } else if servers.iter().any(has_old_release) {
        return retryable(OLD_MACHINE);
    }
    // Remote and delayed standbys never try a version. The primary does so only if there is no
    // other standby, not even a broken one.
    servers.retain(|it| !it.membership.remote && it.delay.is_none());
    if servers.len() > 1 {
        servers.retain(|it| it.role == Role::Standby && (it.works() || may_be_repaired(it)));
    }
    // `false` sorts first, so the order prefers: a server that admits clients (is `open`); another
    // server than this one, where the trial could end the operator's session; one that does not
    // count for commits; and one that is not the preferred primary.
    servers.sort_by_key(|it| {
        (!it.open, Some(it.id) == hub.keeper().id(), it.membership.voter, it.membership.preferred)
    });
    if servers.is_empty() {
        return retryable("no standby can try the settings; see `pgraft failover status`");
    }
    Ok(servers.iter().map(|it| it.id).collect())
}

/// Whether new settings can be the remedy for a standby. If the accepted version has failed on it,
/// it can lack the cluster's rules for clients (`pg_hba.conf`), and then admits none.
fn may_be_repaired(standby: &ServerStatus) -> bool {
    let only_differs_from_primary = standby.health.drifted;
    standby.settings.failed && only_differs_from_primary
}

fn has_version(server: &ServerStatus, number: u64) -> bool {
    let postgres_has_answered = server.postgres.version > 0;
    server.settings.version.is_some_and(|written| written >= number) && postgres_has_answered
}

/// Waits until the servers have the accepted version `number`, and describes what remains to do.
/// Returns that text as an error if the version has failed on a server.
///
/// After a trial (`is_tried`), only the servers that admit clients are awaited. A version without a
/// trial should bring servers back, so all that answer are awaited, and for longer.
async fn await_rollout(parts: &'static Parts, number: u64, is_tried: bool) -> Result<String> {
    let is_absent = |it: &ServerStatus| if is_tried { !it.open } else { it.role == Role::Unknown };
    let began = Instant::now();
    let limit = ROLLOUT_LIMIT * if is_tried { 1 } else { 3 };
    let servers = loop {
        sleep(POLL).await;
        let servers = status::all(parts, status::COMMAND_LIMIT).await.servers;
        let late =
            Vec::from_iter(servers.iter().filter(|it| !has_version(it, number) && !is_absent(it)));
        let are_done = late.is_empty()
            || (late.iter().all(|it| it.settings.failed)
                && has_failed_on_all(
                    number,
                    &late,
                    &ask_all(parts.hub, parts.links, parts.config).await,
                ));
        if are_done || began.elapsed() > limit {
            break servers;
        }
    };
    describe_rollout(parts, &servers, number, is_tried).await
}

/// Whether the version `number` has failed on each of these servers. The status cannot tell: until
/// a server has heard of this version, it shows the failure of the one before.
fn has_failed_on_all(
    number: u64,
    servers: &[&ServerStatus],
    reports: &BTreeMap<String, ServerReport>,
) -> bool {
    servers.iter().all(|it| reports.get(&it.name).and_then(|it| it.version_error(number)).is_some())
}

async fn describe_rollout(
    parts: &'static Parts,
    servers: &[ServerStatus],
    number: u64,
    is_tried: bool,
) -> Result<String> {
    let mut text = format!("version {number} is accepted");
    text += if is_tried { "" } else { " without a trial, because not all servers worked" };
    let mut has_failed_anywhere = false;
    if servers.iter().any(|it| it.settings.failed) {
        // The status omits the reason, which can contain secrets.
        for (name, report) in ask_all(parts.hub, parts.links, parts.config).await {
            if let Some(why) = report.version_error(number) {
                text += &format!("\nit has failed on {name}: {why}");
                has_failed_anywhere = true;
            }
        }
    }
    // `settings.failed` names no version, so it counts only if this one has failed somewhere.
    let counts_as_failed = |it: &ServerStatus| has_failed_anywhere && it.settings.failed;
    for it in servers.iter().filter(|it| counts_as_failed(it) && !it.open) {
        text += &format!("\n{} admits no clients", it.name);
    }
    let late = servers.iter().filter(|it| !has_version(it, number) && !counts_as_failed(it));
    let late = Vec::from_iter(late.map(|it| &*it.name)).join(", ");
    if !late.is_empty() {
        text += &format!("\nit has not yet reached {late}");
    }
    for (names, on) in grouped(servers, |it| &it.postgres.not_in_force) {
        text += &format!("\nnot in force on {on}: {names}; see `pgraft config show --diff`");
    }
    for (names, on) in grouped(servers, |it| &it.postgres.pending_restart) {
        let remedy = "run `pgraft failover restart --pending`";
        text += &format!("\na restart is pending on {on} for {names}; {remedy}");
    }
    if servers.len() > 1 && servers.iter().any(|it| it.role == Role::Primary && it.postgres.lowers)
    {
        text += "\nto lower a limit, the standbys restart after the primary";
    }
    if has_failed_anywhere { retryable(text) } else { Ok(text) }
}

/// Each list of settings, with the servers that report it.
fn grouped(
    servers: &[ServerStatus],
    list: fn(&ServerStatus) -> &Vec<String>,
) -> BTreeMap<String, String> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for it in servers.iter().filter(|it| !list(it).is_empty()) {
        groups.entry(list(it).join(", ")).or_default().push(&it.name);
    }
    groups.into_iter().map(|(list, names)| (list, names.join(", "))).collect()
}

/// Restarts PostgreSQL on the named server as a task, and waits for the result.
pub(super) async fn restart(parts: &Parts, name: &str) -> Result<Response> {
    let hub = parts.hub;
    let id = id_of(&read_cluster(hub).await?, name)?;
    let state = idle_state(hub).await?;
    let before = status::of(parts, id).await.health.failures;
    let command = SettingsCommand::Restart { after: state.task_number, server: id };
    match run_task(hub, &state, command).await?.failure {
        Some(mut why) => {
            // A server's own report begins like this. Any other end of the task, such as by a
            // change of the primary, lacks the cause.
            if !why.starts_with(&format!("on {name},")) {
                why += &format!(
                    "; {}",
                    pgraft_supervisor::operator::failure_reason(
                        &status::of(parts, id).await,
                        before
                    )
                );
            }
            retryable(format!("the restart of {name} has failed: {why}"))
        }
        None => done(format!("{name} has restarted"), Some(name)),
    }
}

/// Returns the status of all servers for a rolling restart. It first waits for a running task,
/// which can change the restarts that are pending. It fails if a server knows that it could not
/// restart.
pub(super) async fn pending(parts: &'static Parts) -> Result<Response> {
    let hub = parts.hub;
    idle_state(hub).await?;
    let cluster = hub.keeper().cluster().cloned();
    // A remote standby restarts last, and is then checked again.
    let is_remote = |name: &str| {
        cluster.iter().any(|it| id_of(it, name).is_ok_and(|id| it.is_remote_standby(id)))
    };
    for (name, report) in ask_all(hub, parts.links, parts.config).await {
        if let Some(row) = report.restart_error()
            && !is_remote(&name)
        {
            return retryable(format!("a restart of {name} would fail: {}", row.source));
        }
    }
    Ok(Response::Servers(status::all(parts, status::COMMAND_LIMIT).await))
}

/// The versions that the state machine still has, oldest first, each with its changes.
async fn history(hub: &Hub) -> Result<Vec<HistoryEntry>> {
    let settings_state = hub.keeper().settings_state().clone();
    let mut entries = Vec::new();
    let first = settings_state.newest.saturating_sub(VERSIONS_MAX) + 1;
    let mut base = Settings::new();
    // The accepted version is kept even if many rejected ones have pushed it out of that range.
    let older = Some(settings_state.accepted).filter(|accepted| (1..first).contains(accepted));
    for version in older.into_iter().chain(first..=settings_state.newest) {
        let Some(it) = config::version(hub, version).await? else { continue };
        let changes = changes(&base, &it.settings);
        let time = time_text(it.time_ms);
        let state = match it.rejection {
            Some(_) => VersionState::Rejected,
            None if version > settings_state.accepted => VersionState::OnTrial,
            None => {
                base = it.settings;
                VersionState::Accepted
            }
        };
        let author = it.author;
        let reason = it.rejection;
        entries.push(HistoryEntry { version, time, author, state, changes, reason });
    }
    Ok(entries)
}

/// The report of each server, by the server's name.
async fn ask_all(
    hub: &'static Hub,
    links: &'static Links,
    config: &'static Configuration,
) -> BTreeMap<String, ServerReport> {
    let mut asked = JoinSet::new();
    let cluster = hub.keeper().cluster().cloned();
    for (id, member) in cluster.into_iter().flat_map(|it| it.members) {
        asked.spawn_local(async move {
            if hub.keeper().id() == Some(id) {
                let rows = inspection::comparison_rows(hub, config).await;
                return (member.name, ServerReport { rows });
            }
            let is_remote = hub.keeper().is_remote_standby(id);
            let limit = if is_remote { status::COMMAND_LIMIT } else { inspection::QUERY_LIMIT };
            let why = match with_timeout(limit, dial(hub, links, id, Purpose::Values)).await {
                Ok((_, Reply::Values(rows))) => return (member.name, ServerReport { rows }),
                Ok((_, other)) => format!("it has answered {other:?}"),
                Err(error) => format!("it cannot be reached: {error}"),
            };
            (member.name, ServerReport::unanswered(why))
        });
    }
    asked.join_all().await.into_iter().collect()
}

/// The rows of each setting that differs, is pending, or does not have the cluster's value.
fn differences(servers: BTreeMap<String, ServerReport>, shared: &Settings) -> Vec<Difference> {
    let answered = servers.values().filter(|report| report.has_settings()).count();
    let mut by_name: BTreeMap<String, Vec<Difference>> = BTreeMap::new();
    for (server, report) in servers {
        for row in report.rows {
            let rows = by_name.entry(row.name.clone()).or_default();
            rows.push(Difference { server: server.clone(), ..row });
        }
    }
    let needs_attention = |it: &Difference| match it.source.as_str() {
        // These two rows are no settings. Their `source` is an error message, or empty.
        source if ["version", RESTART].contains(&&*it.name) => !source.is_empty(),
        CLUSTER_SOURCE => it.pending_restart,
        // The value has another source. If the cluster sets it, too, this server overrules that.
        _ => it.pending_restart || shared.contains_key(&it.name),
    };
    let matters = |rows: &Vec<Difference>| {
        rows.len() < answered
            || rows.iter().any(|it| needs_attention(it) || it.value != rows[0].value)
    };
    by_name.into_values().filter(matters).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_of_the_previous_version_does_not_end_a_rollout() {
        let mut server = ServerStatus::default();
        server.settings.failed = true;
        let row = inspection::row("version", "3".into(), "version 4 has failed: why".into());
        let reports = [(server.name.clone(), ServerReport { rows: vec![row] })].into();
        assert!(has_failed_on_all(4, &[&server], &reports));
        assert!(!has_failed_on_all(5, &[&server], &reports));
    }
}

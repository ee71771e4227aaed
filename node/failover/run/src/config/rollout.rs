//! Rolls out the cluster's settings on this server, and does its part of a rolling restart.
//!
//! The failover state machine holds numbered versions of the settings. It gives one server at a
//! time a *task*: to restart, or to give a new version a *trial*. From this, the keeper (this
//! server's decision logic) derives each [`RolloutAction`], and this file carries it out.
//!
//! After its trial, a version is *accepted* for all servers. Each one still *verifies* it, by a
//! reload and checks. If these fail, it returns to its *good* version, the last that has worked
//! there. The *written* version is the one in PostgreSQL's files.
//!
//! Two periodic checks are here, too: [`keep_included`] and [`oversee`].

use std::time::Duration;

use pgraft_failover::{Command, SettingsCommand, TaskResult};
use pgraft_run_types::config::{Changes, Settings, changes};
use pgraft_run_types::status::{Role, ServerStatus};
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Keeper, KeeperRequest, SettingsEvent};
use pgraft_supervisor::restart::can_spare;
use pgraft_supervisor::rollout::{RolloutAction, TaskWatchdog};
use tokio::time::{sleep, timeout};

use super::inspection::{self, OVERRULING_SOURCES, QUERY_LIMIT};
use super::versions::{HBA, RescuedHba};
use super::writing::{self, CLUSTER_FILE};
use super::{Configuration, checks};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::Links;
use crate::link::status::{self, COMMAND_LIMIT};
use crate::postgres::process_tree::is_ready;
use crate::scope::{self, run_blocking, with_timeout};
use crate::{sql, transactions};

const RETRY: Duration = Duration::from_millis(200);
/// How often a verification is tried, and how often the cluster is asked to spare this server.
const ATTEMPTS: usize = 3;
/// A reload accepts values of these settings with which the next start fails.
const CHECKED_AT_START: [&str; 4] = ["ssl", "dynamic_library_path", "log_directory", "log_file"];

/// Whether the action can begin. A verification waits until PostgreSQL takes connections. Without
/// `hot_standby` it never will, so the trial of a new version begins at once, and fails.
fn is_possible(hub: &Hub, keeper: &Keeper, action: &RolloutAction) -> bool {
    let RolloutAction::Verify(number) = action else { return true };
    let stays_closed = hub.instance().is_some_and(|it| it.configured.get("hot_standby") == "off");
    is_ready(&hub.options.pgdata) || (stays_closed && *number > keeper.settings_state().accepted)
}

/// Carries out the keeper's actions for as long as PostgreSQL runs.
pub(crate) async fn run_actions(hub: &'static Hub, config: &'static Configuration) -> Result<()> {
    loop {
        let action = hub
            .wait_for(|it| it.next_settings_action().filter(|action| is_possible(hub, it, action)))
            .await;
        let state = hub.keeper().settings_state().clone();
        let result = match action.clone() {
            RolloutAction::Verify(number) => verify(hub, config, number).await,
            RolloutAction::RollBack(number) => reload(hub, config, number).await,
            RolloutAction::Store(stored) => super::store(hub.options, config, stored).await,
            RolloutAction::Restart => restart(hub, config.links).await,
            RolloutAction::Report(command) => report(hub, command).await,
        };
        // A verification tells the keeper its own result, and a failed report is just repeated.
        let reports_failure = matches!(
            action,
            RolloutAction::RollBack(_) | RolloutAction::Store(_) | RolloutAction::Restart
        );
        if reports_failure && let Err(why) = &result {
            config.notify_keeper(SettingsEvent::Obstacle(state, why.to_string()));
        }
        let pause = if result.is_ok() { RETRY } else { RETRY * 10 };
        hub.report_result(scope::current().work, result);
        hub.wait_at_most(pause, |keeper| keeper.next_settings_action().as_ref() != Some(&action))
            .await;
    }
}

/// Writes a version into PostgreSQL's files, and signals a reload.
async fn reload(hub: &Hub, config: &Configuration, number: u64) -> Result<()> {
    let _guard = config.writing.lock().await;
    // The keeper has no action any more if PostgreSQL has begun to stop or to change its role.
    let instance = match hub.instance() {
        Some(instance) if hub.keeper().next_settings_action().is_some() => instance,
        _ => return retryable("PostgreSQL has stopped"),
    };
    tracing::info!("loading version {number} of the cluster's settings");
    let before = hub.keeper().rollout().written;
    config.notify_keeper(SettingsEvent::Written(number));
    let written = super::write(hub, config, number).await;
    // After a failed rollback, the files may have parts of both versions. The keeper repeats the
    // rollback if the other version still counts as written.
    if written.is_err() && number == hub.keeper().rollout().stored.good {
        config.notify_keeper(SettingsEvent::Written(before));
    }
    written.map(|()| instance.reload())
}

/// Loads a version and checks the server. Tells the keeper the result, and whether only a start of
/// PostgreSQL can complete the verification.
async fn verify(hub: &Hub, config: &Configuration, number: u64) -> Result<()> {
    let good = hub.keeper().rollout().stored.good;
    let instance = hub.running_instance()?;
    let old = super::settings(hub, config, good).await?;
    let new = super::settings(hub, config, number).await?;
    let changed = changes(&old, &new);
    let check = async || {
        with_timeout(QUERY_LIMIT * 2, checks::after_reload(hub, &new, &changed)).await?;
        let (values, _) = inspection::inspect(hub, config).await?;
        Result::Ok(values)
    };
    let verification = async {
        reload(hub, config, number).await?;
        for _ in 1..ATTEMPTS {
            match check().await {
                // The error can be temporary, so check again, unless another check has already
                // found that this server could not work as the primary.
                Err(why) if hub.keeper().promotion_obstacle().is_none() => {
                    tracing::info!("the check of version {number} is repeated: {why}");
                    sleep(RETRY).await;
                }
                checked => return checked,
            }
        }
        check().await
    };
    let verified = verification.await;
    // After a stop or during a change of the role, the result says nothing about the version.
    if instance.exit_status().is_some() || !hub.keeper().phase().is_steady() {
        return Ok(());
    }
    let (verdict, needs_start) = match verified {
        Err(why) => {
            tracing::warn!("version {number} of the cluster's settings is taken back here: {why}");
            (TaskResult::Bad(why.to_string()), false)
        }
        Ok(mut values) => {
            values.retain(|name, _| changed.contains_key(name));
            // If `ALTER SYSTEM` or the command line hides a changed value here, that value is
            // untested, and another server should try it.
            let is_overruled =
                values.values().any(|it| OVERRULING_SOURCES.contains(&it.source.as_str()));
            let is_risky = |name: &String| CHECKED_AT_START.iter().any(|it| name.starts_with(it));
            let needs_start = values.values().any(|it| it.pending_restart || is_risky(&it.name));
            (if is_overruled { TaskResult::Overruled } else { TaskResult::Good }, needs_start)
        }
    };
    // If the accepted version has failed, its `pg_hba` may still work alone; see `rescue_hba`. That
    // is pointless if nothing else has changed. It is not tried either with new settings for TLS or
    // a new `pg_ident`, because rules that rely on those would admit nobody.
    let can_try_hba_alone = changed.keys().any(|name| name != HBA)
        && !changed.keys().any(|name| name.starts_with("ssl") || name == "pg_ident");
    if matches!(verdict, TaskResult::Bad(_)) && number == hub.keeper().settings_state().accepted {
        if !changed.contains_key(HBA) {
            // The good version already has the accepted `pg_hba`, so one that was rescued from an
            // earlier failed version is outdated.
            config.known.borrow_mut().rescued_hba = None;
        } else if can_try_hba_alone && let Some(rules) = new.get(HBA) {
            rescue_hba(hub, config, number, rules).await;
        }
    }
    config.notify_keeper(SettingsEvent::Verified { version: number, verdict, needs_start });
    Ok(())
}

/// Tries the `pg_hba` of an accepted version that has failed here, together with the good version's
/// other values. A primary goes on serving, and should not admit clients by outdated rules. While
/// `rescued_hba` is set, a `reload` of the good version writes these rules instead of its own.
async fn rescue_hba(hub: &Hub, config: &Configuration, number: u64, rules: &str) {
    let good = hub.keeper().rollout().stored.good;
    let candidate = RescuedHba { version: number, rules: rules.to_owned() };
    let before = config.known.borrow_mut().rescued_hba.replace(candidate);
    let only_hba = Settings::from([(HBA.to_owned(), rules.to_owned())]);
    let verification = async {
        reload(hub, config, good).await?;
        with_timeout(QUERY_LIMIT * 2, checks::after_reload(hub, &only_hba, &Changes::new())).await
    };
    if let Err(why) = verification.await {
        tracing::warn!("{HBA} of version {number} does not work by itself either: {why}");
        config.known.borrow_mut().rescued_hba = before;
        // The files still have this part of the version, so the keeper must order a rollback.
        config.notify_keeper(SettingsEvent::Written(number));
    }
}

/// Asks the keeper for a restart, unless PostgreSQL would not come back, or the commits need this
/// standby.
async fn restart(hub: &'static Hub, links: &'static Links) -> Result<()> {
    let is_due = |keeper: &Keeper| keeper.next_settings_action() == Some(RolloutAction::Restart);
    if let Ok(Some(why)) = timeout(QUERY_LIMIT, checks::before_restart(hub)).await {
        return retryable(why);
    }
    let is_primary = hub.keeper().gate_leads();
    if !is_primary {
        // A restartpoint now shortens the standby's shutdown.
        let checkpoint = with_timeout(QUERY_LIMIT * 30, sql::run(hub, "CHECKPOINT")).await;
        let drained = transactions::await_running(hub).await;
        hub.report_result("the checkpoint before the restart", checkpoint.and(drained));
        if !can_be_spared(hub, links).await {
            return retryable("its restart would stop the commits; first start the other servers");
        }
    }
    // Meanwhile the task may have ended, or this standby may have lost its primary (`Waiting`).
    if !is_due(&hub.keeper()) || hub.keeper().phase() == Phase::Waiting {
        return Ok(());
    }
    hub.request(KeeperRequest::Restart)?;
    hub.wait_until(|keeper| !is_due(keeper)).await;
    Ok(())
}

/// Asks the other servers whether commits can go on without this one.
async fn can_be_spared(hub: &'static Hub, links: &'static Links) -> bool {
    for _ in 0..ATTEMPTS {
        let id = hub.keeper().id().unwrap_or_default();
        // Only the others matter, so an empty status stands in for this server.
        let all = status::ask_all(hub, links, COMMAND_LIMIT, || ServerStatus {
            id,
            ..ServerStatus::default()
        });
        let overview = status::overview(hub, all.await);
        if can_spare(&status::restart_statuses(&overview), id, overview.standbys_needed) {
            return true;
        }
        sleep(RETRY * 5).await;
    }
    false
}

/// Sends the result of a task to the state machine. The next task may stop another server, so a
/// success is sent only when this one has caught up; until then, the keeper repeats the action. If
/// this server stays unfit to be the primary, the task fails.
async fn report(hub: &Hub, mut command: SettingsCommand) -> Result<()> {
    // A standby at another site could need hours to catch up, and no task needs it.
    let is_remote = |keeper: &Keeper| {
        keeper.followed_primary().is_some()
            && keeper.id().is_some_and(|id| keeper.is_remote_standby(id))
    };
    // `gate_leads` is true on the primary, which has nobody to catch up with.
    let is_back = |keeper: &Keeper| {
        (keeper.has_caught_up() || keeper.gate_leads() || is_remote(keeper))
            && !keeper.health_problems().cannot_lead
    };
    match &mut command {
        // A failure is sent after the wait, even if this server is not back by then.
        SettingsCommand::Finish { verdict: TaskResult::Bad(why), .. } => {
            hub.wait_at_most(QUERY_LIMIT, is_back).await;
            *why = format!("on {}, {why}", hub.options.name);
        }
        SettingsCommand::Finish { verdict, .. } if !hub.wait_at_most(RETRY, is_back).await => {
            hub.wait_at_most(QUERY_LIMIT, |it| it.unfit_reason().is_none()).await;
            // A fit server is only catching up: send nothing yet.
            let Some(why) = hub.keeper().unfit_reason() else { return Ok(()) };
            *verdict = TaskResult::Bad(format!("on {}, {why}", hub.options.name));
        }
        _ => {}
    }
    hub.node.command(&Command::Order(command)).await.map(drop)
}

/// Rewrites the file of the cluster's settings if it is unreadable, and keeps its `include` at the
/// end of the main configuration file, which Ansible and similar programs write anew.
pub(crate) async fn keep_included(hub: &Hub, config: &Configuration) -> Result<()> {
    let _guard = config.writing.lock().await;
    let ours = hub.options.pgdata.join(CLUSTER_FILE);
    if hub.keeper().phase().is_steady()
        && run_blocking(move || crate::files::open(&ours).is_err()).await
    {
        // With an unreadable file, no other server could be rewound or copied from this one.
        let written = hub.keeper().rollout().written;
        writing::write_cluster_file(hub.options, &super::settings(hub, config, written).await?)
            .await?;
    }
    let main = config.known.borrow().main_file.clone();
    let pgdata = hub.options.pgdata.clone();
    let is_needed = hub.keeper().phase().is_steady() && hub.keeper().rollout().written > 0;
    if !is_needed {
        return Ok(());
    }
    let (Some(main), Some(instance)) = (main, hub.instance()) else { return Ok(()) };
    // Another program may still be writing the main file.
    let is_at_rest = |it: std::fs::Metadata| {
        it.modified().is_ok_and(|at| !at.elapsed().is_ok_and(|age| age < RETRY))
    };
    let include = move || {
        Result::Ok(main.metadata().is_ok_and(is_at_rest) && writing::include(&main, &pgdata)?)
    };
    if run_blocking(include).await? && is_ready(&hub.options.pgdata) {
        tracing::info!(
            "the main configuration file includes {CLUSTER_FILE} in its last line again"
        );
        instance.reload();
    }
    Ok(())
}

/// Runs once a second, and acts only on the primary. It upgrades a state machine that knows no
/// settings, or ends a task whose server is silent or too slow. In a cluster without a version, it
/// proposes the settings that the data directory had in an earlier cluster.
pub(crate) async fn oversee(hub: &Hub, links: &Links, watchdog: &mut TaskWatchdog) -> Result<()> {
    const PERIOD_MS: u32 = 1_000;
    let cluster = hub.keeper().cluster().cloned();
    let state = hub.keeper().settings_state().clone();
    let Some(cluster) = cluster else { return Ok(()) };
    let is_primary = hub.keeper().gate_leads();
    if !is_primary {
        return Ok(());
    }
    let command = if hub.keeper().is_old_machine() {
        // The upgrade waits until all servers run a pgraft that knows settings. Until then, each of
        // them can still return to the older pgraft.
        for id in cluster.members.keys().filter(|id| **id != cluster.primary) {
            // A server reports no version of the settings if it is silent or has an old release.
            if status::ask(hub, links, *id, COMMAND_LIMIT).await.settings.version.is_none() {
                return Ok(());
            }
        }
        if let Err(error) = hub.node.install(&hub.options.upgrade).await {
            tracing::warn!("the machine of the failover cannot be upgraded yet: {error}");
            // Wait a minute, as each attempt writes the machine's module into the Raft log.
            hub.wait_at_most(QUERY_LIMIT * 6, |keeper| !keeper.is_old_machine()).await;
        }
        None
    } else if let Some(task) = &state.task {
        let answers = task.server == cluster.primary
            || status::ask(hub, links, task.server, COMMAND_LIMIT).await.role != Role::Unknown;
        watchdog.on_elapsed(&state, PERIOD_MS, answers)
    } else if state.newest == 0 {
        let settings = writing::inherited(hub.programs, hub.options).await?;
        (!settings.is_empty()).then_some(SettingsCommand::Propose {
            after: state.task_number,
            settings,
            // Without testers, the version is accepted without a trial.
            testers: Vec::new(),
            author: "an earlier cluster".to_owned(),
        })
    } else {
        None
    };
    match command {
        Some(command) => hub.node.command(&Command::Order(command)).await.map(drop),
        None => Ok(()),
    }
}

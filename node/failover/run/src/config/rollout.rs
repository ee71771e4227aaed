//! Proves new versions of the settings, and restarts PostgreSQL when it is this server's turn.

use std::time::Duration;

use pgraft_failover::{Command, SettingsCommand, TaskResult};
use pgraft_run_types::config::{Changes, Settings, changes};
use pgraft_run_types::status::{Role, ServerStatus};
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Keeper, KeeperRequest, SettingsEvent};
use pgraft_supervisor::restart::can_spare;
use pgraft_supervisor::rollout::{RolloutAction, TaskWatchdog};
use tokio::time::{sleep, timeout};

use super::inspection::{self, LIMIT, OVERRULING};
use super::versions::HBA;
use super::writing::{self, FILE};
use super::{Configuration, checks};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::Links;
use crate::link::status::{self, COMMAND_LIMIT};
use crate::postgres::process_tree::is_ready;
use crate::scope::{self, run_blocking, with_timeout};
use crate::{sql, transactions};

const RETRY: Duration = Duration::from_millis(200);
/// How often a proof is made, and how often the cluster is asked whether it can spare a server.
const ATTEMPTS: usize = 3;
/// A reload accepts values of these settings with which the next start fails.
const CHECKED_AT_START: [&str; 4] = ["ssl", "dynamic_library_path", "log_directory", "log_file"];

/// Only a proof needs a connection. A trial fails on a server that will never take one.
fn is_possible(hub: &Hub, keeper: &Keeper, step: &RolloutAction) -> bool {
    let RolloutAction::Verify(number) = step else { return true };
    let stays_closed = hub.instance().is_some_and(|it| it.configured.get("hot_standby") == "off");
    is_ready(&hub.options.pgdata) || (stays_closed && *number > keeper.settings_state().accepted)
}

/// Runs while PostgreSQL does.
pub(crate) async fn follow_plan(hub: &'static Hub, config: &'static Configuration) -> Result<()> {
    loop {
        let step =
            hub.wait_for(|it| it.settings_step().filter(|step| is_possible(hub, it, step))).await;
        let plan = hub.keeper().settings_state().clone();
        let done = match step.clone() {
            RolloutAction::Verify(number) => prove(hub, config, number).await,
            RolloutAction::RollBack(number) => reload(hub, config, number).await,
            RolloutAction::Store(stored) => super::store(hub.options, config, stored).await,
            RolloutAction::Restart => restart(hub, config.links).await,
            RolloutAction::Report(order) => report(hub, order).await,
        };
        if let (
            Err(why),
            RolloutAction::RollBack(_) | RolloutAction::Store(_) | RolloutAction::Restart,
        ) = (&done, &step)
        {
            config.note(SettingsEvent::Obstacle(plan, why.to_string()));
        }
        let pause = if done.is_ok() { RETRY } else { RETRY * 10 };
        hub.report_result(scope::current().work, done);
        hub.wait_at_most(pause, |keeper| keeper.settings_step().as_ref() != Some(&step)).await;
    }
}

async fn reload(hub: &Hub, config: &Configuration, number: u64) -> Result<()> {
    let _turn = config.writing.lock().await;
    let Some(instance) = hub.instance().filter(|_| hub.keeper().settings_step().is_some()) else {
        return retryable("PostgreSQL has stopped");
    };
    tracing::info!("loading version {number} of the cluster's settings");
    let before = hub.keeper().rollout().written;
    config.note(SettingsEvent::Written(number));
    let written = super::write(hub, config, number).await;
    // The files may have parts of both. This is repaired by a return to the good version.
    if written.is_err() && number == hub.keeper().rollout().stored.good {
        config.note(SettingsEvent::Written(before));
    }
    written.map(|()| instance.reload())
}

async fn prove(hub: &Hub, config: &Configuration, number: u64) -> Result<()> {
    let (good, instance) = (hub.keeper().rollout().stored.good, hub.running_instance()?);
    let (old, new) =
        (super::settings(hub, config, good).await?, super::settings(hub, config, number).await?);
    let changed = changes(&old, &new);
    let examine = async || {
        with_timeout(LIMIT * 2, checks::after_reload(hub, &new, &changed)).await?;
        Result::Ok(inspection::inspect(hub, config).await?.0)
    };
    let proof = async {
        reload(hub, config, number).await?;
        for _ in 1..ATTEMPTS {
            match examine().await {
                Err(why) if hub.keeper().promotion_obstacle().is_none() => {
                    tracing::info!("the check of version {number} is repeated: {why}");
                    sleep(RETRY).await;
                }
                examined => return examined,
            }
        }
        examine().await
    };
    let (verdict, needs_start) = match proof.await {
        _ if instance.exit_status().is_some() || !hub.keeper().phase().is_steady() => return Ok(()),
        Err(why) => {
            tracing::warn!("version {number} of the cluster's settings is taken back here: {why}");
            (TaskResult::Bad(why.to_string()), false)
        }
        Ok(mut values) => {
            values.retain(|name, _| changed.contains_key(name));
            let is_overruled = values.values().any(|it| OVERRULING.contains(&it.source.as_str()));
            let is_risky = |name: &String| CHECKED_AT_START.iter().any(|it| name.starts_with(it));
            let needs_start = values.values().any(|it| it.pending_restart || is_risky(&it.name));
            (if is_overruled { TaskResult::Overruled } else { TaskResult::Good }, needs_start)
        }
    };
    // New rules can rely on new settings for TLS or on a new map, and would then admit nobody.
    let is_separable = changed.keys().any(|name| name != HBA)
        && !changed.keys().any(|name| name.starts_with("ssl") || name == "pg_ident");
    if matches!(verdict, TaskResult::Bad(_)) && number == hub.keeper().settings_state().accepted {
        match new.get(HBA) {
            _ if !changed.contains_key(HBA) => config.kept.borrow_mut().rescued = None,
            Some(rules) if is_separable => rescue_rules(hub, config, number, rules).await,
            _ => {}
        }
    }
    config.note(SettingsEvent::Verified(number, verdict, needs_start));
    Ok(())
}

/// Tries the `pg_hba` of a failed version with the last good values, because a primary stays open.
async fn rescue_rules(hub: &Hub, config: &Configuration, number: u64, rules: &str) {
    let good = hub.keeper().rollout().stored.good;
    let before = config.kept.borrow_mut().rescued.replace((number, rules.to_owned()));
    let only = Settings::from([(HBA.to_owned(), rules.to_owned())]);
    let proof = async {
        reload(hub, config, good).await?;
        with_timeout(LIMIT * 2, checks::after_reload(hub, &only, &Changes::new())).await
    };
    if let Err(why) = proof.await {
        tracing::warn!("{HBA} of version {number} does not work by itself either: {why}");
        config.kept.borrow_mut().rescued = before;
        // The files still have this part of the version, so a return is due.
        config.note(SettingsEvent::Written(number));
    }
}

async fn restart(hub: &'static Hub, links: &'static Links) -> Result<()> {
    let is_due = |keeper: &Keeper| keeper.settings_step() == Some(RolloutAction::Restart);
    if let Ok(Some(why)) = timeout(LIMIT, checks::before_restart(hub)).await {
        return retryable(why);
    }
    if !hub.keeper().gate_leads() {
        // The shutdown is then short.
        let checkpoint = with_timeout(LIMIT * 30, sql::run(hub, "CHECKPOINT")).await;
        let drained = transactions::await_running(hub).await;
        hub.report_result("the checkpoint before the restart", checkpoint.and(drained));
        if !is_spared(hub, links).await {
            return retryable("its restart would stop the commits; first start the other servers");
        }
    }
    if !is_due(&hub.keeper()) || hub.keeper().phase() == Phase::Waiting {
        return Ok(());
    }
    hub.request(KeeperRequest::Restart)?;
    hub.wait_until(|keeper| !is_due(keeper)).await;
    Ok(())
}

async fn is_spared(hub: &'static Hub, links: &'static Links) -> bool {
    for _ in 0..ATTEMPTS {
        let id = hub.keeper().id().unwrap_or_default();
        let all = status::gather(hub, links, COMMAND_LIMIT, || ServerStatus {
            id,
            ..ServerStatus::default()
        });
        let overview = status::overview(hub, all.await);
        if can_spare(&status::seen(&overview), id, overview.standbys_needed) {
            return true;
        }
        sleep(RETRY * 5).await;
    }
    false
}

/// The next job may take another server away, so this one must be back first. It may need long to
/// catch up, but a hindrance that lasts ends the job.
async fn report(hub: &Hub, mut order: SettingsCommand) -> Result<()> {
    // A far copy could need hours to catch up, and no job needs it.
    let is_far =
        |it: &Keeper| it.followed_primary().and(it.id()).is_some_and(|id| it.is_remote_standby(id));
    let is_back = |it: &Keeper| {
        (it.has_caught_up() || it.gate_leads() || is_far(it)) && !it.health_problems().cannot_lead
    };
    match &mut order {
        SettingsCommand::Finish { verdict: TaskResult::Bad(why), .. } => {
            hub.wait_at_most(LIMIT, is_back).await;
            *why = format!("on {}, {why}", hub.options.name);
        }
        SettingsCommand::Finish { verdict, .. } if !hub.wait_at_most(RETRY, is_back).await => {
            hub.wait_at_most(LIMIT, |it| it.unfit_reason().is_none()).await;
            let Some(why) = hub.keeper().unfit_reason() else { return Ok(()) };
            *verdict = TaskResult::Bad(format!("on {}, {why}", hub.options.name));
        }
        _ => {}
    }
    hub.node.command(&Command::Order(order)).await.map(drop)
}

/// Ansible and similar programs write the main configuration file anew.
pub(crate) async fn keep_included(hub: &Hub, config: &Configuration) -> Result<()> {
    let _turn = config.writing.lock().await;
    let ours = hub.options.pgdata.join(FILE);
    if hub.keeper().phase().is_steady()
        && run_blocking(move || crate::files::open(&ours).is_err()).await
    {
        // No other server could be rewound or copied from this one.
        let written = hub.keeper().rollout().written;
        writing::write_own(hub.options, &super::settings(hub, config, written).await?).await?;
    }
    let (main, pgdata) = (config.kept.borrow().main_file.clone(), hub.options.pgdata.clone());
    let is_needed = hub.keeper().phase().is_steady() && hub.keeper().rollout().written > 0;
    let (Some(main), Some(process), true) = (main, hub.instance(), is_needed) else {
        return Ok(());
    };
    // Another program may still be writing it.
    let is_at_rest = |it: std::fs::Metadata| {
        it.modified().is_ok_and(|at| !at.elapsed().is_ok_and(|age| age < RETRY))
    };
    let include = move || {
        Result::Ok(main.metadata().is_ok_and(is_at_rest) && writing::include(&main, &pgdata)?)
    };
    if run_blocking(include).await? && is_ready(&hub.options.pgdata) {
        tracing::info!("the main configuration file includes {FILE} in its last line again");
        process.reload();
    }
    Ok(())
}

/// On the primary, once a second: upgrades the machine, and ends a job whose server is gone.
pub(crate) async fn oversee(hub: &Hub, links: &Links, patience: &mut TaskWatchdog) -> Result<()> {
    let (cluster, plan) = (hub.keeper().cluster().cloned(), hub.keeper().settings_state().clone());
    let Some(cluster) = cluster.filter(|_| hub.keeper().gate_leads()) else { return Ok(()) };
    let order = if hub.keeper().is_old_machine() {
        // Until all have this release, each can still return to the last one.
        for id in cluster.members.keys().filter(|id| **id != cluster.primary) {
            if status::ask(hub, links, *id, COMMAND_LIMIT).await.settings.version.is_none() {
                return Ok(());
            }
        }
        if let Err(trouble) = hub.node.install(&hub.options.upgrade).await {
            tracing::warn!("the machine of the failover cannot be upgraded yet: {trouble}");
            // Each attempt writes the module into the log.
            hub.wait_at_most(LIMIT * 6, |keeper| !keeper.is_old_machine()).await;
        }
        None
    } else if let Some(job) = &plan.task {
        let answers = job.server == cluster.primary
            || status::ask(hub, links, job.server, COMMAND_LIMIT).await.role != Role::Unknown;
        patience.on_elapsed(&plan, 1_000, answers)
    } else if plan.newest == 0 {
        let settings = writing::inherited(hub.programs, hub.options).await?;
        let (after, testers, author) =
            (plan.task_number, Vec::new(), "an earlier cluster".to_owned());
        (!settings.is_empty()).then_some(SettingsCommand::Propose {
            after,
            settings,
            testers,
            author,
        })
    } else {
        None
    };
    match order {
        Some(order) => hub.node.command(&Command::Order(order)).await.map(drop),
        None => Ok(()),
    }
}

//! Proves new versions of the settings, and restarts PostgreSQL when it is this server's turn.

use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Command, Order, Verdict};
use pgraft_run_types::config::changes;
use pgraft_run_types::control::Role;
use pgraft_supervisor::restart::can_spare;
use pgraft_supervisor::rollout::{Patience, Step};
use pgraft_supervisor::{Input, Phase};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::checks;
use super::inspection::{self, LIMIT, OVERRULING};
use super::writing::{self, FILE};
use crate::control::status;
use crate::gate::protocol::in_time;
use crate::postgres::family::is_ready;
use crate::server::{Server, State};
use crate::trouble::{Repeated, Result, passing};
use crate::{drain, files, sql};

const RETRY: Duration = Duration::from_millis(200);
/// How often a proof is made, and how often the cluster is asked whether it can spare a server.
const ATTEMPTS: usize = 3;
/// A reload accepts values of these settings with which the next start fails.
const CHECKED_AT_START: [&str; 4] = ["ssl", "dynamic_library_path", "log_directory", "log_file"];

fn next(state: &State) -> Option<Step> {
    let works = state.phase.is_steady() && state.present.supervisor.is_some();
    state.config.rollout.next(&state.config.plan, state.id.filter(|_| works)?, state.leads())
}

/// Only a proof needs a connection. A trial fails on a server that will never take one.
fn is_possible(server: &Server, state: &State, step: &Step) -> bool {
    let Step::Prove(number) = step else { return state.process.is_some() };
    let stays_closed = state.configured.as_ref().is_some_and(|it| it.get("hot_standby") == "off");
    is_ready(&server.options.pgdata) || (stays_closed && *number > state.config.plan.accepted)
}

pub(crate) async fn follow_plan(server: Rc<Server>) {
    let mut failures = Repeated::default();
    loop {
        let step = server.until(|it| next(it).filter(|step| is_possible(&server, it, step))).await;
        let plan = server.state().config.plan.clone();
        let done = match step.clone() {
            Step::Prove(number) => prove(&server, number).await,
            Step::Return(number) => reload(&server, number).await,
            Step::Store(stored) => super::store(&server, stored).await,
            Step::Restart => restart(&server).await,
            Step::Report(order) => report(&server, order).await,
        };
        if let (Err(why), Step::Return(_) | Step::Store(_) | Step::Restart) = (&done, &step) {
            server.change(|state| state.config.rollout.on_obstacle(&plan, &why.to_string()));
        }
        let pause = if done.is_ok() { RETRY } else { RETRY * 10 };
        failures.warn("the settings of the cluster", done);
        server.within(pause, |state| next(state).as_ref() != Some(&step)).await;
    }
}

async fn reload(server: &Server, number: u64) -> Result<()> {
    let _turn = server.configuring.lock().await;
    let Some(process) = server.process().filter(|_| next(&server.state()).is_some()) else {
        return passing("PostgreSQL has stopped");
    };
    tracing::info!("loading version {number} of the cluster's settings");
    let before = server.change(|it| std::mem::replace(&mut it.config.rollout.written, number));
    let written = super::write(server, number).await;
    server.change(|state| {
        state.config.inspected = None;
        state.readiness.doubt();
        // The files may have parts of both. This is repaired by a return to the good version.
        if written.is_err() && number == state.config.rollout.stored.good {
            state.config.rollout.written = before;
        }
    });
    // This brings `fresh_reads` into the fence.
    server.judge_health(Duration::ZERO);
    written.map(|()| process.signal(Signal::HUP))
}

async fn prove(server: &Server, number: u64) -> Result<()> {
    let pid =
        || server.process().filter(|it| !it.is_stopping() && it.end().is_none()).map(|it| it.pid);
    let (good, before) = (server.state().config.rollout.stored.good, pid());
    let (old, new) = (super::settings(server, good).await?, super::settings(server, number).await?);
    let changed = changes(&old, &new);
    let examine = async || {
        in_time(LIMIT * 2, checks::after_reload(server, &new, &changed)).await?;
        Result::Ok(inspection::inspect(server).await?.0)
    };
    let proof = async {
        reload(server, number).await?;
        for _ in 1..ATTEMPTS {
            match examine().await {
                Err(_) if server.state().readiness.obstacle().is_none() => sleep(RETRY).await,
                examined => return examined,
            }
        }
        examine().await
    };
    let (verdict, needs_start) = match proof.await {
        _ if pid() != before || !server.state().phase.is_steady() => return Ok(()),
        Err(why) => {
            tracing::warn!("version {number} of the cluster's settings is taken back here: {why}");
            (Verdict::Bad(why.to_string()), false)
        }
        Ok(mut values) => {
            values.retain(|name, _| changed.contains_key(name));
            let is_overruled = values.values().any(|it| OVERRULING.contains(&it.source.as_str()));
            let is_risky = |name: &String| CHECKED_AT_START.iter().any(|it| name.starts_with(it));
            let needs_start = values.values().any(|it| it.pending_restart || is_risky(&it.name));
            (if is_overruled { Verdict::Overruled } else { Verdict::Good }, needs_start)
        }
    };
    server.change(|state| state.config.rollout.on_proof(number, verdict, needs_start));
    Ok(())
}

async fn restart(server: &Rc<Server>) -> Result<()> {
    let is_due = |state: &State| next(state) == Some(Step::Restart);
    let is_trial = server.state().config.plan.is_trying();
    if let Ok(Some(why)) = timeout(LIMIT, checks::before_restart(server)).await {
        return passing(why);
    }
    if server.state().leads() {
        server.step(Input::Renew);
    } else {
        // The shutdown is then short.
        let _tried = in_time(LIMIT * 30, sql::run(server, "CHECKPOINT")).await;
        drain::await_running(server).await;
        if !is_spared(server).await {
            return passing("its restart would stop the commits; first start the other servers");
        }
        if !is_due(&server.state()) || server.state().phase != Phase::Standby {
            return Ok(());
        }
        tracing::info!("restarting PostgreSQL{}", if is_trial { " for a trial" } else { "" });
        server.change(|state| state.present.must_restart = true);
    }
    server.when(|state| !is_due(state)).await;
    if !is_trial {
        server.change(|state| state.config.rollout.retry());
    }
    Ok(())
}

async fn is_spared(server: &Rc<Server>) -> bool {
    for _ in 0..ATTEMPTS {
        let overview = status::all(server, status::COMMAND_LIMIT).await;
        let id = server.state().id.unwrap_or_default();
        if can_spare(&status::seen(&overview), id, overview.standbys_needed) {
            return true;
        }
        sleep(RETRY * 5).await;
    }
    false
}

/// The next job may take another server away, so this one must be back first.
async fn report(server: &Server, mut order: Order) -> Result<()> {
    let is_back = |it: &State| (it.present.caught_up || it.leads()) && !it.ailments().cannot_lead;
    match &mut order {
        Order::Finish { verdict: Verdict::Bad(why), .. } => {
            server.within(LIMIT, is_back).await;
            *why = format!("on {}, {why}", server.options.name);
        }
        _ if !server.within(RETRY, is_back).await => return Ok(()),
        _ => {}
    }
    server.node.command(&Command::Order(order)).await.map(drop)
}

/// Ansible and similar programs write the main configuration file anew.
pub(crate) async fn keep_included(server: &Server) -> Result<()> {
    let _turn = server.configuring.lock().await;
    let (main, pgdata) = (server.state().config.main_file.clone(), server.options.pgdata.clone());
    let is_needed = server.state().phase.is_steady() && server.state().config.rollout.written > 0;
    let (Some(main), Some(process), true) = (main, server.process(), is_needed) else {
        return Ok(());
    };
    // Another program may still be writing it.
    let is_at_rest = |it: std::fs::Metadata| {
        it.modified().is_ok_and(|at| !at.elapsed().is_ok_and(|age| age < RETRY))
    };
    let include = move || {
        Result::Ok(main.metadata().is_ok_and(is_at_rest) && writing::include(&main, &pgdata)?)
    };
    if files::aside(include).await? && is_ready(&server.options.pgdata) {
        tracing::info!("the main configuration file includes {FILE} in its last line again");
        process.signal(Signal::HUP);
    }
    Ok(())
}

/// On the primary, once a second: upgrades the machine, and ends a job whose server is gone.
pub(crate) async fn oversee(server: &Server, patience: &mut Patience) -> Result<()> {
    let (cluster, plan) = (server.state().cluster.clone(), server.state().config.plan.clone());
    let Some(cluster) = cluster.filter(|_| server.state().leads()) else { return Ok(()) };
    let order = if server.state().config.is_old_machine {
        // Until all have this release, each can still return to the last one.
        for id in cluster.members.keys() {
            if status::of(server, *id).await.settings_version.is_none() {
                return Ok(());
            }
        }
        if let Err(trouble) = server.node.install(&server.options.upgrade).await {
            tracing::warn!("the machine of the failover cannot be upgraded yet: {trouble}");
            // Each attempt writes the module into the log.
            server.within(LIMIT * 6, |state| !state.config.is_old_machine).await;
        }
        None
    } else if let Some(job) = &plan.job {
        patience.pass(&plan, 1_000, status::of(server, job.server).await.role != Role::Unknown)
    } else if plan.newest == 0 {
        let settings = writing::inherited(&server.programs, &server.options).await?;
        let (after, testers, author) = (plan.jobs, Vec::new(), "an earlier cluster".to_owned());
        (!settings.is_empty()).then_some(Order::Propose { after, settings, testers, author })
    } else {
        None
    };
    match order {
        Some(order) => server.node.command(&Command::Order(order)).await.map(drop),
        None => Ok(()),
    }
}

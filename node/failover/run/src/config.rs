//! The settings for the whole cluster, and restarts: does what the
//! [`Rollout`](pgraft_supervisor::rollout::Rollout) of this server decides.
//!
//! * `kept`: the versions that this server knows and stores
//! * `writing`: checks a version, and writes it into PostgreSQL's files
//! * `rules`: writes the shared rules for clients
//! * `checks`, `rehearsal`: ask PostgreSQL whether a reload has worked, and a start would
//! * `inspection`: asks PostgreSQL what is in effect
//! * `jobs`: proves versions, and restarts

mod checks;
pub(crate) mod inspection;
pub(crate) mod jobs;
pub(crate) mod kept;
mod rehearsal;
mod rules;
pub(crate) mod writing;

use pgraft_failover::{Query, ServerId, Settings, Version};
use pgraft_run_types::config::RULES;

use self::kept::Kept;
use crate::files;
use crate::server::Server;
use crate::trouble::{Result, passing};

/// A version as the node of this server has it.
pub(crate) async fn version(server: &Server, number: u64) -> Result<Option<Version>> {
    match number {
        0 => Ok(Some(Version::default())),
        _ => server.node.query(Query::Version(number)).await,
    }
}

pub(crate) async fn settings(server: &Server, number: u64) -> Result<Settings> {
    if let Some(known) = server.state().config.versions.get(&number) {
        return Ok(known.clone());
    }
    let Some(Version { settings, .. }) = version(server, number).await? else {
        return passing(format!("there is no version {number}; see `pgraft config history`"));
    };
    server.change_quietly(|state| state.config.learn(number, settings.clone()));
    Ok(settings)
}

/// Puts a version into PostgreSQL's files, unless no version has ever reached this server.
async fn write(server: &Server, number: u64) -> Result<()> {
    let mut settings = settings(server, number).await?;
    let kept = server.state().config.clone();
    if !kept.is_used && number == 0 {
        return Ok(());
    } else if !kept.is_used {
        store(server, kept.rollout.stored).await?;
    }
    // A start with older values must not bring back older permissions.
    if number < kept.rollout.stored.good {
        let good = kept.versions[&kept.rollout.stored.good].clone();
        let is_guard = |name: &str| RULES.contains(&name);
        settings.retain(|name, _| !is_guard(name));
        settings.extend(good.into_iter().filter(|(name, _)| is_guard(name)));
    }
    writing::check(&server.programs, &server.options, &settings).await?;
    let (is_empty, pgdata) = (settings.is_empty(), server.options.pgdata.clone());
    let sharing = RULES.map(|name| kept.sharing(name, settings.get(name)));
    let main = writing::write(&server.programs, &server.options, &settings, sharing).await?;
    server.change(|it| (it.config.main_file, it.config.in_files) = (Some(main.clone()), settings));
    match files::aside(move || (!is_empty).then(|| writing::include(&main, &pgdata))).await {
        Some(Err(trouble)) if number > kept.rollout.stored.good => Err(trouble),
        // A read-only file must not keep the server from starting. A duty reports it.
        _ => Ok(()),
    }
}

async fn store(server: &Server, stored: pgraft_supervisor::rollout::Stored) -> Result<()> {
    let (path, text) = (kept::path(&server.options), server.state().config.text(stored));
    files::aside(move || files::write(&path, text)).await?;
    server.change(|state| (state.config.rollout.stored, state.config.is_used) = (stored, true));
    Ok(())
}

/// Prepares the files for a start of PostgreSQL. This needs no majority.
pub(crate) async fn before_start(server: &Server, id: ServerId) -> Result<()> {
    let _turn = server.configuring.lock().await;
    let number = server.change(|state| {
        let number = state.config.rollout.for_start(&state.config.plan, id);
        state.config.rollout.on_starting(number);
        state.config.inspected = None;
        number
    });
    write(server, number).await
}

/// After a linearizable read: whether PostgreSQL must start again, with the present version.
pub(crate) fn is_outdated(server: &Server) -> Result<bool> {
    let Kept { plan, rollout, .. } = server.state().config.clone();
    if plan.accepted >= rollout.stored.good {
        return Ok(rollout.is_outdated(&plan));
    }
    // The cluster was founded anew, so the stored numbers mean nothing.
    files::remove(&kept::path(&server.options))?;
    let empty = Kept::read(&server.options)?;
    server.change(|state| state.config = Kept { plan, ..empty });
    Ok(true)
}

//! The jobs that switch a server to another era. An era is one database of the cluster; a restore
//! or a major upgrade begins the next. The databases of other eras lie in *era folders* beside the
//! data directory.
//!
//! The stopped primary finishes the next database (`finish_database`), and tells the failover state
//! machine (`begin_era`). Then each server saves its state and configuration (`save_era_state`),
//! moves its data directory to an era folder (`move_era_out`), and moves the next database in if it
//! has it (`move_era_in`). An *undo* returns to the former era in the same way.
//!
//! The *keeper*, this server's decision logic, orders the jobs. `claim_directory` ends the programs
//! that earlier jobs have tagged with `as_writer`, and waits until no process uses the data
//! directory.

use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Command, Epoch, Era, EraChange, OperationKind, Position, UndoLoss};
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::keeper::{PersistentState, PgdataCondition};
use tokio::time::{Instant, sleep};

use super::{Jobs, leaving};
use crate::directory::{self, NEW, major_of};
use crate::eras::{Staging, checks, upgrade};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::machine::read_linearizably;
use crate::node::REQUEST_LIMIT;
use crate::options::Options;
use crate::postgres::programs::Programs;
use crate::postgres::{own_files, spare_files};
use crate::scope::{run_blocking, with_timeout};
use crate::{era_folders, files, sql, state_files};

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const SUBSCRIBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Before an upgrade, waits until the connected subscribers have confirmed all WAL, because
/// `pg_upgrade` refuses a logical slot with unread changes.
pub(super) async fn await_subscribers(hub: &Hub) -> Result<()> {
    let is_upgrade =
        hub.keeper().operation().is_some_and(|it| matches!(it.kind, OperationKind::Upgrade { .. }));
    if !is_upgrade {
        return Ok(());
    }
    with_timeout(SUBSCRIBERS_TIMEOUT, async {
        let end = sql::row(hub, "SELECT pg_current_wal_flush_lsn()").await?.concat();
        let behind = format!(
            "SELECT true FROM pg_replication_slots WHERE active AND confirmed_flush_lsn < '{end}'"
        );
        while !sql::row(hub, &behind).await?.is_empty() {
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    })
    .await
}

/// Does the work that needs a stopped primary: runs `pg_upgrade`, or checks that an undo loses no
/// commit. Returns the system identifier of the next database.
pub(crate) async fn finish_database(hub: &Hub, staging: &Staging, jobs: &Jobs) -> Result<u64> {
    let options = hub.options;
    let operation = hub.keeper().operation().cloned();
    let Some(operation) = operation else { return retryable("the operation has ended") };
    jobs.claim_directory().await?;
    // Only an upgrade gets past this match. `links` asks for `pg_upgrade --link`, and
    // `UndoLoss::None` means that the operator has allowed no loss of commits.
    let links = match operation.kind {
        OperationKind::Upgrade { links, .. } => links,
        OperationKind::Undo(UndoLoss::None)
            if !checks::is_unchanged(hub.options, hub.programs).await? =>
        {
            return retryable(
                "the new version has taken commits; add --lose-commits to give them up",
            );
        }
        _ => return Ok(hub.keeper().persistent_state().system_id),
    };
    if !hub.programs.control_data(&options.pgdata).await?.is_shut_down() {
        return retryable("PostgreSQL has not shut down cleanly; see its log, and try again");
    }
    jobs.show_and_log("running pg_upgrade");
    let era_folder = layout::era_folder(&options.pgdata, operation.era.number);
    let mut command = upgrade::take_prepared_command(hub, staging, &operation.era, links).await?;
    let show = |line: &str| drop(jobs.progress.replace(format!("pg_upgrade: {line}")));
    let new_programs = Programs::at(operation.era.bindir.as_ref()).await?;
    let began = Instant::now();
    upgrade::run(jobs.as_writer(&mut command), era_folder.clone(), show).await?;
    // After its own sync, `pg_upgrade` would start the server once more, with `fsync = off`.
    new_programs.sync(&era_folder).await?;
    tracing::info!("pg_upgrade has taken {:.2?}", began.elapsed());
    let control = new_programs.control_data(&era_folder).await?;
    let end = Position { timeline: control.timeline(), lsn: control.checkpoint_lsn() };
    let state = hub.keeper().state_for_new_era(operation.era.number, control.system_id(), end);
    run_blocking(move || {
        // The default files of `initdb` are removed, because `move_era_in` brings the server's own
        // configuration. That may lie in another folder, and would then not overwrite them.
        let of_initdb = ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"];
        of_initdb.iter().try_for_each(|name| files::remove(&era_folder.join(name)))?;
        era_folders::mark_complete(options, state)
    })
    .await?;
    Ok(state.system_id)
}

/// Gives `pg_control` its name back after an upgrade that was not completed. `pg_upgrade --link`
/// renames it to keep the old version from starting. The old database stays valid until the new
/// version runs. From then on, the persistent state marks it as unusable (`Ruined`), and this
/// function must not be called for it.
pub(super) fn restore_control_file(options: &Options) -> Result<()> {
    let control = options.pgdata.join("global/pg_control");
    let hidden = files::with_suffix(&control, ".old");
    let was_upgraded_by_pgraft = || {
        Result::Ok(
            files::exists(&options.pgdata.join(MARKER))?
                && !era_folders::recorded_eras(options)?.is_empty(),
        )
    };
    if files::exists(&hidden)? && !files::exists(&control)? && was_upgraded_by_pgraft()? {
        files::rename(&hidden, &control)
    } else {
        Ok(())
    }
}

/// Tells the state machine that the primary of `epoch` has stopped, so that era `number` can begin.
/// The read that follows shows whether the command has taken effect.
pub(crate) async fn begin_era(hub: &Hub, number: Era, epoch: Epoch, system: u64) -> Result<()> {
    let reply =
        hub.node.command(&Command::Era(number, EraChange::PrimaryStopped { epoch, system })).await;
    read_linearizably(hub, REQUEST_LIMIT).await?;
    reply.map(drop)
}

/// Reads the current state of the cluster. A server that has never started also changes to the
/// programs of the cluster's major version, if that is newer.
pub(crate) async fn read_cluster_state(hub: &Hub) -> Result<()> {
    // An operator has taken a released or abandoned data directory out of the cluster, so no change
    // of the era may touch it.
    if leaving::released_at(hub.options)?.is_some() {
        return retryable("the data directory is released");
    }
    directory::check_not_abandoned(&hub.options.pgdata)?;
    read_linearizably(hub, REQUEST_LIMIT).await?;
    // A server with new disks has no record of the last upgrade.
    let options = hub.options;
    let Some(era) = hub.keeper().eras().map(|it| it.current.clone()) else { return Ok(()) };
    let has_ever_started = hub.keeper().persistent_state().marker.starts != 0;
    if has_ever_started || era.major <= hub.programs.major() {
        return Ok(());
    }
    // An *installation* is the major version of an era, and the folder of its programs on this
    // server. Without an own entry, the folder in the cluster's state is tried.
    let mut installations = era_folders::installations(options)?;
    let installation = installations.entry(era.number).or_insert((era.major, era.bindir.into()));
    let programs = era_folders::find_programs(options, Some(installation)).await?;
    run_blocking(move || era_folders::store_installations(options, &installations)).await?;
    hub.programs.change_to(&programs);
    Ok(())
}

/// Saves what must outlast the move of the data directory: the configuration files, the links to
/// other disks, the location of the programs, and the persistent state. Fails first if the next
/// era's programs are missing.
pub(crate) async fn save_era_state(hub: &Hub, jobs: &Jobs) -> Result<()> {
    let (options, major) = (hub.options, hub.programs.major());
    let state = hub.keeper().state_for_era_folder();
    // `Ruined` means that a rewind, a base backup or a move of the files has begun and not ended,
    // or that the server still awaits its base backup in a new era.
    let is_ruined = hub.keeper().persistent_state().condition == PgdataCondition::Ruined;
    // The cluster's current era is the next one for this server.
    let next = hub.keeper().eras().map(|eras| eras.current.clone()).unwrap_or_default();
    let mut installations = era_folders::installations(options)?;
    let current_programs = (major, hub.programs.bindir());
    installations.insert(state.era, current_programs.clone());
    let next_programs =
        if next.major == major { current_programs } else { (next.major, next.bindir.into()) };
    era_folders::find_programs(
        options,
        Some(installations.entry(next.number).or_insert(next_programs)),
    )
    .await?;
    checks::check_era_folder_is_free(hub)?;
    jobs.claim_directory().await?;
    run_blocking(move || {
        let pgdata = &options.pgdata;
        let saved = own_files::saved_folder(options);
        let metadata = era_folders::metadata_folder(options, state.era);
        // A base backup can lie in a subfolder: a complete one is used, an unfinished one removed.
        directory::move_ready_content_up(pgdata)?;
        files::remove(&pgdata.join(NEW))?;
        // The configuration is saved from the data directory, unless that is ruined and an earlier
        // job has saved it already. If the data directory is lost and nothing is saved, it comes
        // from the *spare* files, a duplicate that pgraft refreshes periodically.
        if major_of(pgdata)?.is_some() && !(is_ruined && files::exists(&saved)?) {
            spare_files::put_back(options).and_then(|()| own_files::save(options, &saved))?;
        } else if let Some(spare) = spare_files::folder_if_pgdata_lost(options)?
            && !files::exists(&saved)?
        {
            own_files::save_from(&spare, options, &saved)?;
        }
        Layout::with_stored_links(options, major)?.store(options)?;
        era_folders::store_installations(options, &installations)?;
        files::create_private_folder(&metadata).and_then(|()| state_files::write(&metadata, state))
    })
    .await
}

/// Moves the data directory, its WAL and its tablespaces to the folders of their era.
pub(crate) async fn move_era_out(hub: &Hub, jobs: &Jobs) -> Result<()> {
    let options = hub.options;
    let major = hub.programs.major();
    let era = hub.keeper().persistent_state().era;
    jobs.claim_directory().await?;
    run_blocking(move || {
        Layout::with_stored_links(options, major)?.move_to(|it: &Path| layout::era_folder(it, era))
    })
    .await
}

/// Moves the database of the server's new era into the data directory, and changes to its programs.
/// Returns the state stored with it, or `None` if this server has no such database.
pub(crate) async fn move_era_in(hub: &Hub) -> Result<Option<PersistentState>> {
    let (options, era) = (hub.options, hub.keeper().persistent_state().era);
    let programs =
        era_folders::find_programs(options, era_folders::installations(options)?.get(&era)).await?;
    hub.programs.change_to(&programs);
    run_blocking(move || {
        let pgdata = &options.pgdata;
        let saved = own_files::saved_folder(options);
        let stored_layout = Layout::stored(options)?;
        layout::move_era_in(pgdata, era)?;
        // The server keeps its present configuration even after an undo, because the former
        // `pg_hba.conf` could grant an access that has been revoked since.
        if major_of(pgdata)?.is_some() {
            own_files::put_back(&saved, pgdata)?;
        }
        stored_layout.with_major(programs.major()).store(options)?;
        era_folders::stored_state(options, era)
    })
    .await
}

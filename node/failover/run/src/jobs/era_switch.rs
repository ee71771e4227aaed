//! The jobs that end an era, and exchange the data directory for that of the next one.

use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Command, Epoch, Era, EraChange, OperationKind, Position, UndoLoss};
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::keeper::{PersistentState, PgdataCondition};
use tokio::time::{Instant, sleep};

use super::{Jobs, leaving};
use crate::directory::{self, NEW, major_of};
use crate::eras::{Staging, preflight, upgrade};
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

const RETRY: Duration = Duration::from_millis(50);
const READERS_LIMIT: Duration = Duration::from_secs(10);

/// `pg_upgrade` refuses a logical slot with unread changes.
pub(super) async fn await_subscribers(hub: &Hub) -> Result<()> {
    let is_upgrade =
        hub.keeper().operation().is_some_and(|it| matches!(it.kind, OperationKind::Upgrade { .. }));
    if !is_upgrade {
        return Ok(());
    }
    with_timeout(READERS_LIMIT, async {
        let end = sql::row(hub, "SELECT pg_current_wal_flush_lsn()").await?.concat();
        let behind = format!(
            "SELECT true FROM pg_replication_slots WHERE active AND confirmed_flush_lsn < '{end}'"
        );
        while !sql::row(hub, &behind).await?.is_empty() {
            sleep(RETRY).await;
        }
        Ok(())
    })
    .await
}

/// Returns the system identifier of the next database.
pub(crate) async fn convert(hub: &Hub, staging: &Staging, jobs: &Jobs) -> Result<u64> {
    let (options, operation) = (hub.options, hub.keeper().operation().cloned());
    let Some(it) = operation else { return retryable("the operation has ended") };
    jobs.claim_directory().await?;
    let links = match it.kind {
        OperationKind::Upgrade { links, .. } => links,
        OperationKind::Undo(UndoLoss::None)
            if !preflight::is_unchanged(hub.options, hub.programs).await? =>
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
    jobs.tell("running pg_upgrade");
    let shelf = layout::era_folder(&options.pgdata, it.era.number);
    let mut command = upgrade::prepared(hub, staging, &it.era, links).await?;
    let show = |line: &str| drop(jobs.progress.replace(format!("pg_upgrade: {line}")));
    let (new, began) = (Programs::at(it.era.bindir.as_ref()).await?, Instant::now());
    upgrade::run(jobs.as_writer(&mut command), shelf.clone(), show).await?;
    // After its own sync, `pg_upgrade` would start the server once more, with `fsync = off`.
    new.sync(&shelf).await?;
    tracing::info!("pg_upgrade has taken {:.2?}", began.elapsed());
    let control = new.control_data(&shelf).await?;
    let end = Position { timeline: control.timeline(), lsn: control.checkpoint_lsn() };
    let notes = hub.keeper().state_for_new_era(it.era.number, control.system(), end);
    run_blocking(move || {
        // The server gets its own settings, which may lie in another folder.
        let of_initdb = ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"];
        of_initdb.iter().try_for_each(|name| files::remove(&shelf.join(name)))?;
        era_folders::mark_complete(options, notes)
    })
    .await?;
    Ok(notes.system_id)
}

/// `pg_upgrade` renames this file when it links the tables. They stay valid until the new version
/// runs in the data directory, and from then on, the notes call the old one ruined.
pub(super) fn enable_again(options: &Options) -> Result<()> {
    let control = options.pgdata.join("global/pg_control");
    let hidden = files::with_suffix(&control, ".old");
    let is_ours = || {
        Result::Ok(
            files::exists(&options.pgdata.join(MARKER))? && !era_folders::all(options)?.is_empty(),
        )
    };
    if files::exists(&hidden)? && !files::exists(&control)? && is_ours()? {
        files::rename(&hidden, &control)
    } else {
        Ok(())
    }
}

/// The state of the machine shows whether the seal has counted.
pub(crate) async fn refound(hub: &Hub, number: Era, epoch: Epoch, system: u64) -> Result<()> {
    let sealed =
        hub.node.command(&Command::Era(number, EraChange::PrimaryStopped { epoch, system })).await;
    read_linearizably(hub, REQUEST_LIMIT).await.and(sealed.map(drop))
}

pub(crate) async fn consult(hub: &Hub) -> Result<()> {
    if leaving::released_at(hub.options)?.is_some() {
        return retryable("the data directory is released");
    }
    directory::check_not_abandoned(&hub.options.pgdata)?;
    read_linearizably(hub, REQUEST_LIMIT).await?;
    // A server with new disks has no record of the last upgrade.
    let (options, era) = (hub.options, hub.keeper().eras().map(|it| it.current.clone()));
    let is_new = hub.keeper().persistent_state().marker.starts == 0;
    let Some(era) = era.filter(|it| is_new && it.major > hub.programs.major()) else {
        return Ok(());
    };
    let mut all = era_folders::installations(options)?;
    let programs = era_folders::programs(
        options,
        Some(all.entry(era.number).or_insert((era.major, era.bindir.into()))),
    )
    .await?;
    run_blocking(move || era_folders::store_installations(options, &all)).await?;
    hub.programs.change_to(&programs);
    Ok(())
}

pub(crate) async fn pack(hub: &Hub, jobs: &Jobs) -> Result<()> {
    let (options, major) = (hub.options, hub.programs.major());
    let (notes, is_ruined) = (
        hub.keeper().state_for_era_folder(),
        hub.keeper().persistent_state().condition == PgdataCondition::Ruined,
    );
    let next = hub.keeper().eras().map(|eras| eras.current.clone()).unwrap_or_default();
    let (mut all, own) = (era_folders::installations(options)?, (major, hub.programs.bindir()));
    all.insert(notes.era, own.clone());
    let named = if next.major == major { own } else { (next.major, next.bindir.into()) };
    era_folders::programs(options, Some(all.entry(next.number).or_insert(named))).await?;
    preflight::check_shelf(hub)?;
    jobs.claim_directory().await?;
    run_blocking(move || {
        let (pgdata, saved, record) = (
            &options.pgdata,
            own_files::saved(options),
            era_folders::metadata_folder(options, notes.era),
        );
        directory::finish(pgdata).and_then(|()| files::remove(&pgdata.join(NEW)))?;
        if major_of(pgdata)?.is_some() && !(is_ruined && files::exists(&saved)?) {
            spare_files::put_back(options).and_then(|()| own_files::save(options, &saved))?;
        } else if let Some(spare) = spare_files::substitute(options)?
            && !files::exists(&saved)?
        {
            own_files::save_from(&spare, options, &saved)?;
        }
        Layout::recall(options, major)?.store(options)?;
        era_folders::store_installations(options, &all)?;
        files::private_folder(&record).and_then(|()| state_files::write(&record, notes))
    })
    .await
}

pub(crate) async fn shelve(hub: &Hub, jobs: &Jobs) -> Result<()> {
    let (options, major, era) =
        (hub.options, hub.programs.major(), hub.keeper().persistent_state().era);
    jobs.claim_directory().await?;
    run_blocking(move || {
        Layout::recall(options, major)?.move_to(|it: &Path| layout::era_folder(it, era))
    })
    .await
}

pub(crate) async fn unshelve(hub: &Hub) -> Result<Option<PersistentState>> {
    let (options, era) = (hub.options, hub.keeper().persistent_state().era);
    let programs =
        era_folders::programs(options, era_folders::installations(options)?.get(&era)).await?;
    hub.programs.change_to(&programs);
    run_blocking(move || {
        let (pgdata, saved, before) =
            (&options.pgdata, own_files::saved(options), Layout::stored(options)?);
        layout::move_era_in(pgdata, era)?;
        // Also after an undo, because the former files could give back an access that is revoked.
        if major_of(pgdata)?.is_some() {
            own_files::put_back(&saved, pgdata)?;
        }
        before.with_major(programs.major()).store(options)?;
        era_folders::stored_state(options, era)
    })
    .await
}

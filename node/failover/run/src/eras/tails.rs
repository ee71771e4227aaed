//! Finds the end of the WAL of each former database, and archives the segments that the archive
//! still lacks.
//!
//! A restore or a major upgrade begins a new *era* with a new database. Each server keeps the
//! former one, stopped, until the operator runs `--finish`. The *tail* of that database says where
//! its commits end and how far they are archived, which shows whether deleting it would lose WAL.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Era, Lsn, Position, WalTail};
use pgraft_formats::page::WalSizes;
use pgraft_formats::pg::{XLOG_BLCKSZ, XLOG_FNAME_LEN};
use pgraft_supervisor::keeper::PersistentState;

use crate::archive::{Archive, lookup};
use crate::config::Configuration;
use crate::eras::Staging;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::options::Options;
use crate::postgres::children::run_tool;
use crate::postgres::programs::ControlData;
use crate::postgres::scan;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::{run_blocking, with_timeout};
use crate::{era_folders, files, layout};

const ARCHIVE_FILE_TIMEOUT: Duration = Duration::from_secs(120);

/// Caches the tails, because finding one reads the WAL since the last checkpoint.
pub(super) type WalTails = BTreeMap<Era, CachedTail>;

pub(super) struct CachedTail {
    /// The stored state of the database when the tail was read. It changes if the database runs.
    state: PersistentState,
    tail: WalTail,
}

/// The tails of the databases that this server keeps until `--finish`. It fails while the server
/// has yet to switch its data directory to the cluster's present era.
pub(super) async fn all(hub: &Hub, staging: &Staging) -> Result<BTreeMap<Era, WalTail>> {
    let options = hub.options;
    let mut all = BTreeMap::new();
    let kept = hub.keeper().eras().map(|it| it.kept.clone()).unwrap_or_default();
    if hub.keeper().must_switch_database() {
        return retryable("it changes its database");
    }
    for era in kept.into_iter().filter(|era| *era != hub.keeper().persistent_state().era) {
        let Some(state) = run_blocking(move || era_folders::stored_state(options, era)).await?
        else {
            continue;
        };
        let known =
            staging.tails.borrow().get(&era).filter(|it| it.state == state).map(|it| it.tail);
        let tail = match known {
            Some(tail) => tail,
            None => read_tail(hub.options, staging.config, state).await?,
        };
        staging.tails.borrow_mut().insert(era, CachedTail { state, tail });
        all.insert(era, tail);
    }
    Ok(all)
}

/// Sends each tail to the failover state machine, unless that would learn nothing from it.
pub(super) async fn report(hub: &Hub, staging: &Staging) -> Result<()> {
    if hub.keeper().must_switch_database() {
        return Ok(());
    }
    for (era, tail) in all(hub, staging).await? {
        let command = hub.keeper().kept_database_command(era, tail);
        if let Some(command) = command {
            let _retried_by_the_next_call = hub.node.command(&command).await;
        }
    }
    Ok(())
}

async fn control_data(options: &Options, era: Era) -> Result<ControlData> {
    let known = era_folders::installations(options)?.remove(&era);
    let programs = era_folders::find_programs(options, known.as_ref()).await?;
    programs.control_data(&layout::era_folder(&options.pgdata, era)).await
}

/// Takes the size of a segment from the files themselves, because the control file can be lost.
/// Returns `None` if there is no whole segment.
fn wal_folder_of(era_folder: &Path) -> Result<Option<WalFolder>> {
    let folder = era_folder.join("pg_wal");
    let mut bytes = 0;
    for name in files::names(&folder)?.iter().filter(|it| it.len() == XLOG_FNAME_LEN) {
        bytes = files::metadata(&folder.join(name))?.map_or(0, |it| it.len()).max(bytes);
    }
    Ok(bytes.is_power_of_two().then(|| WalFolder::new(era_folder, bytes)))
}

/// Reads the tail from the files of a stopped database. `state` is what pgraft last stored about
/// that database, so its positions can be behind the files. The result has three parts:
///
/// * `end`: no commit lies after it. It begins as the stored flush position, and is corrected from
///   the WAL, because records after the last commit need not be archived.
/// * `archived`: the archive has the WAL before it. It begins as the stored value, and is corrected
///   from `archive_status`.
/// * `is_whole`: this server surely has every commit that it has confirmed.
async fn read_tail(
    options: &Options,
    config: &Configuration,
    state: PersistentState,
) -> Result<WalTail> {
    let era_folder = layout::era_folder(&options.pgdata, state.era);
    let archives_always = config.setting("archive_mode").await? == "always";
    // The control file is optional: the database may be damaged, and `pg_upgrade` renames it.
    let control = control_data(options, state.era).await.ok();
    let control = if state.is_usable() { control } else { None };
    run_blocking(move || {
        let Some(pg_wal) = wal_folder_of(&era_folder)? else { return Ok(WalTail::default()) };
        let mut end = state.flushed;
        let mut is_whole = false;
        let page_bytes = control.as_ref().map_or(XLOG_BLCKSZ, |it| it.wal_sizes().page_bytes);
        let sizes = WalSizes { segment_bytes: pg_wal.segment_bytes, page_bytes };
        let mut reader = TimelineFiles::of(&era_folder).reader(end.timeline, sizes)?;
        let segment_start = end.lsn.align_down(pg_wal.segment_bytes);
        // With an archive, the shutdown checkpoint begins a segment that is never archived. That
        // segment has no commit, so it does not count.
        if scan::is_only_shutdown(&mut reader, segment_start, end.lsn)? {
            end.lsn = segment_start;
            is_whole = true;
        }
        if let Some(checkpoint) = control.map(|it| it.checkpoint_lsn()) {
            // After a power cut, the WAL can have commits after the stored flush position.
            let last_commit = scan::last_commit(reader, checkpoint, state.flushed.lsn)?;
            is_whole = last_commit.is_wal_complete;
            // The WAL is complete if it can be read from the checkpoint to the flush position. Say
            // these are at 100 and 300, and the last commit that was read ends at 200. With
            // complete WAL, the end is 200, or 100 without that commit. Otherwise it is 300,
            // because the unreadable part can hide a commit.
            let earliest_end = if is_whole { checkpoint.min(end.lsn) } else { end.lsn };
            end.lsn = last_commit.end.unwrap_or(Lsn::INVALID).max(earliest_end);
        }
        let was_primary = !files::exists(&era_folder.join("standby.signal"))?;
        // If no archived position is stored, the archive ends at the oldest segment with the status
        // `.ready`. If there is none, and `archive_mode` is `always`, the server has archived all
        // segments before its last one.
        let mut archived = state.archived.map(|it| it.lsn);
        if archived.is_none() && (archives_always || !pg_wal.ready()?.is_empty()) {
            let last_segment = Position { lsn: segment_start, ..end };
            archived = Some(
                pg_wal.ready()?.into_iter().fold(last_segment, WalFile::limit_archive_end).lsn,
            );
        }
        // A primary goes on archiving during its shutdown, so `archived` is advanced over each
        // segment with the status `.done`. That status is a proof only on the primary's own
        // timeline, which begins at `fork`: a standby also gives it to the segments that it
        // receives.
        let fork = TimelineFiles::of(&era_folder).fork(end.timeline)?.unwrap_or_default().lsn;
        while was_primary
            && let Some(lsn) = archived
            && lsn + pg_wal.segment_bytes > fork
            && pg_wal.is_done(WalFile::Segment(Position { lsn, ..end }))?
        {
            archived = Some(lsn + pg_wal.segment_bytes);
        }
        // A blank server has a new or restored folder, and may lack commits that it has confirmed.
        Ok(WalTail {
            end,
            archived,
            is_whole: is_whole && state.contents != pgraft_supervisor::Contents::Blank,
        })
    })
    .await
}

/// Runs `archive_command` for the segments of a former database from the LSN `from` on. `with_last`
/// includes the partly filled last segment. [`all`] shows how far it has come.
pub(super) async fn archive(
    hub: &Hub,
    staging: &Staging,
    era: Era,
    from: Lsn,
    with_last: bool,
) -> Result<()> {
    let _exclusive = staging.work_lock.lock().await;
    let era_folder = layout::era_folder(&hub.options.pgdata, era);
    let (Some(WalTail { end, .. }), Some(pg_wal)) =
        (all(hub, staging).await?.remove(&era), wal_folder_of(&era_folder)?)
    else {
        return Ok(());
    };
    // `segments` lists only whole segments, so rounding the end up adds the last one.
    let lsn = if with_last { end.lsn.align_up(pg_wal.segment_bytes) } else { end.lsn };
    let wal = TimelineFiles::of(&era_folder).wal_history(Position { lsn, ..end })?;
    for (name, next_number) in
        pg_wal.segments(&wal, from).zip(from.segment_number(pg_wal.segment_bytes) + 1..)
    {
        let stored = with_timeout(
            ARCHIVE_FILE_TIMEOUT,
            archive_file(hub, staging.config, staging.archive, &era_folder, &pg_wal, name, end.lsn),
        )
        .await;
        stored.or_else(|why| {
            retryable(format!("{} is not archived: {why}", pg_wal.file_name(name)))
        })?;
        let archived = Some(Lsn::of_segment(next_number, pg_wal.segment_bytes));
        staging.tails.borrow_mut().entry(era).and_modify(|it| it.tail.archived = archived);
    }
    report(hub, staging).await
}

/// Archives one file, unless the archive has its WAL up to `end`. The former primary can have
/// archived the file after its last heartbeat, and with more WAL than this server has.
async fn archive_file(
    hub: &Hub,
    config: &Configuration,
    archive: &Archive,
    era_folder: &Path,
    pg_wal: &WalFolder,
    name: WalFile,
    end: Lsn,
) -> Result<()> {
    let file_name = pg_wal.file_name(name);
    let archive_command = config.setting("archive_command").await?;
    if lookup::is_archived(hub, archive, era_folder, pg_wal, name, end).await? {
        return Ok(());
    } else if !files::exists(&pg_wal.path(name))? {
        return retryable("this server lacks the file");
    } else if archive_command.is_empty() {
        return retryable("archive_command is empty");
    }
    // pgBackRest needs a control file in the directory in which it runs. If the era folder has
    // none, the command runs in another directory, and `%p` must then be an absolute path.
    let pgdata = lookup::directory_with_control_file(hub.options, era_folder)?;
    let path =
        if pgdata == era_folder { Path::new("pg_wal").join(&file_name) } else { pg_wal.path(name) };
    let mut command = lookup::command(
        hub.programs,
        &archive_command,
        pgdata,
        &file_name,
        &path.to_string_lossy(),
    );
    run_tool("archive_command", &mut command).await?;
    let can_verify = !config.setting("restore_command").await?.is_empty();
    if can_verify && !lookup::is_archived(hub, archive, era_folder, pg_wal, name, end).await? {
        return retryable(
            "archive_command reports a success, but restore_command does not deliver this content; \
             check both, and pgBackRest's archive-push-queue-max",
        );
    }
    Ok(())
}

//! Finds the end of the WAL of each kept database, and archives the files that the archive lacks.

use std::collections::BTreeMap;
use std::path::Path;

use std::time::Duration;

use pgraft_failover::{Era, Lsn, Position, WalTail};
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

/// The time for one file.
const FILE_LIMIT: Duration = Duration::from_secs(120);

/// By era: the notes of a shelf, and its tail. A database that has run again has other notes.
pub(super) type WalTails = BTreeMap<Era, (PersistentState, WalTail)>;

/// The tails of the databases that this server keeps until `--finish`.
pub(super) async fn all(hub: &Hub, staging: &Staging) -> Result<BTreeMap<Era, WalTail>> {
    let (options, mut all) = (hub.options, BTreeMap::new());
    let kept = hub.keeper().eras().map(|it| it.kept.clone()).unwrap_or_default();
    if hub.keeper().changes_database() {
        return retryable("it changes its database");
    }
    for era in kept.into_iter().filter(|era| *era != hub.keeper().persistent_state().era) {
        let Some(notes) = run_blocking(move || era_folders::stored_state(options, era)).await?
        else {
            continue;
        };
        let known = staging.tails.borrow().get(&era).filter(|it| it.0 == notes).map(|it| it.1);
        let tail = match known {
            Some(tail) => tail,
            None => read(hub.options, staging.config, notes).await?,
        };
        staging.tails.borrow_mut().insert(era, (notes, tail));
        all.insert(era, tail);
    }
    Ok(all)
}

pub(super) async fn report(hub: &Hub, staging: &Staging) -> Result<()> {
    if hub.keeper().changes_database() {
        return Ok(());
    }
    for (era, tail) in all(hub, staging).await? {
        let command = hub.keeper().kept_database_command(era, tail);
        if let Some(command) = command {
            let _is_repeated = hub.node.command(&command).await;
        }
    }
    Ok(())
}

async fn control(options: &Options, era: Era) -> Result<ControlData> {
    let known = era_folders::installations(options)?.remove(&era);
    let programs = era_folders::programs(options, known.as_ref()).await?;
    programs.control_data(&layout::era_folder(&options.pgdata, era)).await
}

/// The size of a segment, from the files themselves, because the control file can be lost.
fn marks_of(shelf: &Path) -> Result<Option<WalFolder>> {
    let (folder, mut bytes) = (shelf.join("pg_wal"), 0);
    for name in files::names(&folder)?.iter().filter(|it| it.len() == 24) {
        bytes = files::metadata(&folder.join(name))?.map_or(0, |it| it.len()).max(bytes);
    }
    Ok(bytes.is_power_of_two().then(|| WalFolder::new(shelf, bytes)))
}

async fn read(
    options: &Options,
    config: &Configuration,
    notes: PersistentState,
) -> Result<WalTail> {
    let shelf = layout::era_folder(&options.pgdata, notes.era);
    // A restore is the remedy for a damaged database, and `pg_upgrade` hides the control file.
    let is_always = config.setting("archive_mode").await? == "always";
    let control = control(options, notes.era).await.ok().filter(|_| notes.is_usable());
    run_blocking(move || {
        let Some(marks) = marks_of(&shelf)? else { return Ok(WalTail::default()) };
        let (mut end, mut archived, mut is_whole) =
            (notes.flushed, notes.archived.map(|it| it.lsn), false);
        let page_bytes = control.as_ref().map_or(8192, |it| it.sizes().1);
        let mut reader =
            TimelineFiles::of(&shelf).reader(end.timeline, (marks.segment_bytes, page_bytes))?;
        let segment = end.lsn.align_down(marks.segment_bytes);
        if scan::is_only_shutdown(&mut reader, segment, end.lsn)? {
            (end.lsn, is_whole) = (segment, true);
        }
        if let Some(start) = control.map(|it| it.checkpoint_lsn()) {
            // After a power cut, the notes can lack the last second.
            let (commit, has_all) = scan::last_commit(reader, start, notes.flushed.lsn)?;
            let before = if has_all { start.min(end.lsn) } else { end.lsn };
            (end.lsn, is_whole) = (commit.unwrap_or(Lsn::INVALID).max(before), has_all);
        }
        // Usually, only the marks of a primary are true. It archives during its shutdown, too.
        let was_primary = !files::exists(&shelf.join("standby.signal"))?;
        // With `always`, the marks of each server are true, but only for the WAL that it has had.
        if archived.is_none() && (is_always || !marks.ready()?.is_empty()) {
            archived = Some(
                marks
                    .ready()?
                    .into_iter()
                    .fold(Position { lsn: segment, ..end }, WalFile::limit)
                    .lsn,
            );
        }
        let fork = TimelineFiles::of(&shelf).fork(end.timeline)?.unwrap_or_default().lsn;
        while let Some(lsn) =
            archived.filter(|lsn| was_primary && *lsn + marks.segment_bytes > fork)
            && marks.is_done(WalFile::Segment(Position { lsn, ..end }))?
        {
            archived = Some(lsn + marks.segment_bytes);
        }
        Ok(WalTail {
            end,
            archived,
            is_whole: is_whole && notes.contents != pgraft_supervisor::Contents::Blank,
        })
    })
    .await
}

/// Runs `archive_command` for the files from a position on. [`all`] shows how far it has come.
pub(super) async fn archive(
    hub: &Hub,
    staging: &Staging,
    era: Era,
    from: Lsn,
    with_last: bool,
) -> Result<()> {
    let (_turn, shelf) = (staging.turn.lock().await, layout::era_folder(&hub.options.pgdata, era));
    let (Some(WalTail { end, .. }), Some(marks)) =
        (all(hub, staging).await?.remove(&era), marks_of(&shelf)?)
    else {
        return Ok(());
    };
    let lsn = if with_last { end.lsn.align_up(marks.segment_bytes) } else { end.lsn };
    let wal = TimelineFiles::of(&shelf).wal(Position { lsn, ..end })?;
    for (name, number) in
        marks.segments(&wal, from).zip(from.segment_number(marks.segment_bytes) + 1..)
    {
        let stored = with_timeout(
            FILE_LIMIT,
            store(hub, staging.config, staging.archive, &shelf, &marks, name, end.lsn),
        )
        .await;
        stored.or_else(|why| {
            retryable(format!("{} is not archived: {why}", marks.file_name(name)))
        })?;
        let archived = Some(Lsn::of_segment(number, marks.segment_bytes));
        staging.tails.borrow_mut().entry(era).and_modify(|it| it.1.archived = archived);
    }
    report(hub, staging).await
}

/// The former primary can have archived the file after its last pulse, and with more WAL.
async fn store(
    hub: &Hub,
    config: &Configuration,
    archive: &Archive,
    shelf: &Path,
    marks: &WalFolder,
    name: WalFile,
    end: Lsn,
) -> Result<()> {
    let (text, line) = (marks.file_name(name), config.setting("archive_command").await?);
    if lookup::is_archived(hub, archive, shelf, marks, name, end).await? {
        return Ok(());
    } else if !files::exists(&marks.path(name))? {
        return retryable("this server lacks the file");
    } else if line.is_empty() {
        return retryable("archive_command is empty");
    }
    let pgdata = lookup::with_control_file(hub.options, shelf)?;
    let path = if pgdata == shelf { Path::new("pg_wal").join(&text) } else { marks.path(name) };
    let mut command = lookup::command(hub.programs, &line, pgdata, &text, &path.to_string_lossy());
    run_tool("archive_command", &mut command).await?;
    let can_look = !config.setting("restore_command").await?.is_empty();
    if can_look && !lookup::is_archived(hub, archive, shelf, marks, name, end).await? {
        return retryable(
            "archive_command reports a success, but restore_command does not deliver this content; \
             check both, and pgBackRest's archive-push-queue-max",
        );
    }
    Ok(())
}

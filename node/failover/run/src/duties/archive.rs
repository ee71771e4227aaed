//! Keeps the WAL archive complete across failovers.
//!
//! PostgreSQL archives only the WAL that it has written as the primary, so what a failed primary
//! had not archived would be missing for ever. Therefore the pulses say how far the archive is
//! complete, and every server keeps the later WAL in a slot. A new primary *inherits* these files,
//! and the history files of skipped timelines: it marks them for PostgreSQL's archiver, which takes
//! the oldest first. The other servers send it those that it lacks (`segments.rs`).
//!
//! The former primary may have archived an inherited file after its last pulse, and many commands
//! for archiving fail if the file exists. So an inherited file that fails is set aside, and is
//! looked up in the archive. If that does not find it, the file is given up when it has failed
//! again and again while the archive took other files.

pub(crate) mod alone;
pub(crate) mod backlog;
pub(crate) mod lookup;
pub(crate) mod numbers;

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_failover::Position;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::News;
use rustix::process::Signal;

use self::backlog::Backlog;
use super::{Duties, history};
use crate::files;
use crate::postgres::marks::{Marks, Name};
use crate::postgres::timelines::{ABANDON_GAP, Timelines};
use crate::postgres::{family, logical};
use crate::scope::{aside, in_time};
use crate::sql::{self, ARCHIVE_SLOT as SLOT};
use crate::trouble::{Result, passing};

const LIMIT: Duration = Duration::from_secs(10);

const ARCHIVER: &str = "SELECT archived_count, failed_count, last_failed_wal,
    (SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver'),
    concat(current_setting('archive_command'), current_setting('archive_library', true)) <> ''
    FROM pg_stat_archiver";

/// The marks of this server, if it runs with `archive_mode = on`. With `always`, each standby
/// archives all WAL by itself.
pub(crate) fn marks(server: &Duties) -> Option<Marks> {
    let instance = server.last_instance().filter(|it| it.configured.archives())?;
    Some(Marks::new(&server.options.pgdata, instance.segment_bytes))
}

/// Changes the backlog and the marks, on another thread.
pub(super) async fn change_backlog<T: Send + 'static>(
    server: &Duties,
    change: impl FnOnce(&mut Backlog) -> Result<T> + Send + 'static,
) -> Result<T> {
    let _turn = server.marking.lock().await;
    let mut backlog = server.backlog.borrow().clone();
    let (result, backlog) = aside(move || (change(&mut backlog), backlog)).await;
    server.backlog.replace(backlog);
    result
}

/// Prepares the archiver's marks for a promotion that begins this timeline.
pub(crate) async fn inherit(server: &Duties, timeline: u32) -> Result<()> {
    let wal = server.keeper().wal().clone();
    server.backlog.take();
    server.archive_delay.take();
    let Some(marks) = marks(server) else {
        server.learn(News::Archived(None));
        let is_always = server.running()?.configured.get("archive_mode") != "off";
        let marks = Marks::new(&server.options.pgdata, 0);
        let mut skipped =
            (wal.end().timeline + 1..timeline).filter(move |_| is_always).map(Name::History);
        return change_backlog(server, move |it| {
            skipped.try_for_each(|name| it.inherit(&marks, name))
        })
        .await;
    };
    server.running()?.own_timeline.set(Some(timeline));
    let end = Position { lsn: wal.end().lsn - wal.end().lsn % marks.segment_bytes, ..wal.end() };
    let known = server.keeper().notes().archived.filter(|_| server.keeper().epoch() > 1);
    let from = match known {
        Some(known) => Position { lsn: known.lsn.min(end.lsn), ..known },
        None if server.keeper().notes().era == 0 => reached_earlier(server, &marks, end).await?,
        None => marks.ready()?.into_iter().fold(end, Name::limit),
    };
    // The next step erases what the marks say, and a power cut can follow it.
    server.learn(News::Archived(Some(from)));
    if !server.within(LIMIT, |it| it.has_stored(|notes| notes.archived == Some(from))).await {
        return passing("the end of the archive cannot be noted");
    }
    let queue = move |backlog: &mut Backlog| {
        marks.set_all_done(end)?;
        *backlog = Backlog::new(end.lsn);
        let histories = (from.timeline + 1..timeline).map(Name::History);
        for name in histories.chain(marks.segments(&wal, from.lsn)) {
            match name {
                Name::History(it) if known.is_none() && it <= end.timeline => backlog.doubt(name),
                _ => backlog.inherit(&marks, name)?,
            }
        }
        marks.sync()
    };
    change_backlog(server, queue).await
}

/// How far the archive is complete for a founder, which has only the files of its earlier life.
/// The marks can lack files that were set aside, and the timeline of a restore by hand.
async fn reached_earlier(server: &Duties, marks: &Marks, end: Position) -> Result<Position> {
    let (pgdata, mut from) = (&server.options.pgdata, end);
    if let Some(lsn) = logical::stored_start(pgdata, SLOT)? {
        from.lsn = end.lsn.min(lsn - lsn % marks.segment_bytes);
    }
    if server.setting("restore_command").await?.is_empty() {
        // Nothing can be looked up, so only the placeholders of `abandon` are offered.
        let parent = Timelines::of(pgdata).fork(end.timeline)?.map(|it| it.timeline);
        from.timeline =
            parent.filter(|it| it + ABANDON_GAP <= end.timeline).unwrap_or(end.timeline);
    } else {
        while from.timeline > 1 && files::exists(&marks.file(Name::History(from.timeline)))? {
            from.timeline -= 1;
        }
    }
    Ok(marks.ready()?.into_iter().fold(from, Name::limit))
}

/// On the primary, and after `abandon`: follows the archiver.
pub(super) async fn watch(server: &Duties) -> Result<()> {
    let is_alone = alone::serves(server);
    let is_active = || is_alone || server.keeper().phase() == Phase::Primary;
    let instance = server.running()?;
    let marks = Marks::new(&server.options.pgdata, instance.segment_bytes);
    let has_inherited = server.backlog.borrow().has_inherited();
    let next_doubt = || server.backlog.borrow().next_doubt().filter(|_| is_active());
    while let Some(name) = next_doubt() {
        // To offer the archive a file again is harmless, so a failure does not stop the work.
        let found = lookup::is_archived(server, &server.options.pgdata, &marks, name, u64::MAX);
        let is_archived = found.await.unwrap_or_else(|why| {
            tracing::warn!("the search for {} in the archive has failed: {why}", marks.text(name));
            false
        });
        if let (Name::History(timeline), false) = (name, is_archived || is_alone) {
            history::replace_placeholder(server, timeline).await?;
        }
        let marks = Marks::new(&server.options.pgdata, marks.segment_bytes);
        change_backlog(server, move |it| it.note_lookup(&marks, name, is_archived)).await?;
    }
    if !is_active() || !instance.configured.archives() {
        return Ok(());
    }
    let row =
        if has_inherited { in_time(LIMIT, sql::row(server, ARCHIVER)).await? } else { Vec::new() };
    let (others, confirmed) = match server.keeper().cluster() {
        _ if is_alone => Default::default(),
        Some(it) if is_active() => (
            BTreeSet::from_iter(it.members.keys().copied().filter(|id| *id != it.primary)),
            Position { lsn: *server.released().borrow(), timeline: it.timeline },
        ),
        _ => return Ok(()),
    };
    let review = move |backlog: &mut Backlog| {
        if let [archived, failed, name, pid, has_command] = &row[..] {
            backlog.review(&marks, [archived, failed].map(|it| it.parse().unwrap_or(0)), name)?;
            if has_command != "t" {
                backlog.calm_reviews = 0;
            }
            // After a failure, the archiver would sleep for a minute.
            if let Ok(pid) = pid.parse()
                && std::mem::take(&mut backlog.must_wake)
            {
                family::signal(pid, Signal::USR1);
            }
        }
        let lacking = backlog.give_up(&marks, &others);
        Ok((lacking, (confirmed.lsn > 0).then(|| backlog.advance(&marks, confirmed))))
    };
    let (lacking, archived) = change_backlog(server, review).await?;
    if archived.is_some() && is_active() {
        server.learn(News::Archived(archived));
    }
    match lacking {
        0 => Ok(()),
        count => passing(format!(
            "the archive waits for absent servers, which may have {count} of its files"
        )),
    }
}

/// PostgreSQL marks each file that waits for the archiver. A standby can have old marks.
pub(super) async fn measure_delay(server: &Duties) -> Result<()> {
    if !server.keeper().leads() && !alone::serves(server) {
        return Ok(());
    }
    let folder = server.options.pgdata.join("pg_wal/archive_status");
    let longest = move || {
        let names = files::names(&folder).unwrap_or_default().into_iter();
        let marks = names.filter(|name| name.ends_with(".ready"));
        let age = |name: String| folder.join(name).metadata().ok()?.modified().ok()?.elapsed().ok();
        marks.filter_map(age).max().unwrap_or_default()
    };
    server.archive_delay.set(aside(longest).await);
    Ok(())
}

/// Moves the slot to the end of the archive. `kept` is the process and the position of the last
/// time.
pub(crate) async fn keep_wal(server: &Duties, kept: &mut Option<(u32, Option<u64>)>) -> Result<()> {
    let (Some(process), Some(marks)) = (server.instance(), marks(server)) else {
        return Ok(());
    };
    let wanted = {
        let keeper = server.keeper();
        if !keeper.phase().is_steady() || !(keeper.has_caught_up() || keeper.leads()) {
            return Ok(());
        }
        // The slot of a standby cannot pass its replay.
        let end = if keeper.leads() { u64::MAX } else { keeper.replayed() };
        keeper.notes().archived.map(|it| it.lsn.min(end - end % marks.segment_bytes))
    };
    if *kept == Some((process.pid, wanted)) {
        return Ok(());
    }
    let ours = format!("FROM pg_replication_slots WHERE slot_name = '{SLOT}'");
    let statements = match wanted {
        None => format!("SELECT pg_drop_replication_slot(slot_name) {ours}"),
        Some(lsn) => sql::moving_slot(SLOT, lsn.max(1)),
    };
    sql::run(server, &statements).await?;
    *kept = Some((process.pid, wanted));
    Ok(())
}

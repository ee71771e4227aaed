//! Keeps the WAL archive complete across failovers.
//!
//! PostgreSQL archives only the WAL that it has written as the primary, so what a failed primary
//! had not archived would be missing for ever. Therefore the pulses say how far the archive is
//! complete, and every server keeps the later WAL in a slot. A new primary *inherits* these files,
//! and the history files of skipped timelines: it marks them for PostgreSQL's archiver, which takes
//! the oldest first. The other servers send it those that it lacks (`segments.rs`).
//!
//! An abandoned server does the same. [`pgraft_supervisor::archive`] makes the decisions.

pub(crate) mod faults;
mod inherit;
pub(crate) mod lookup;
pub(crate) mod numbers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_failover::Position;
use pgraft_supervisor::Phase;
use pgraft_supervisor::archive::{Archiver, Backlog, Foreign, Mark, PgWal};
use pgraft_supervisor::keeper::News;
use rustix::process::Signal;
use tokio::sync::Mutex;

pub(crate) use self::inherit::{before_leaving, inherit, look_up};
use super::Duties;
use super::replay::serves_alone;
use crate::files;
use crate::postgres::family;
use crate::postgres::marks::{Marks, Name};
use crate::scope::{aside, in_time};
use crate::sql::{self, ARCHIVE_SLOT as SLOT};
use crate::trouble::{Result, passing};

const LIMIT: Duration = Duration::from_secs(10);

const ARCHIVER: &str = "SELECT archived_count, failed_count, last_failed_wal,
    concat(current_setting('archive_command'), current_setting('archive_library', true)) <> ''
    FROM pg_stat_archiver";

/// What a primary knows about its archive.
#[derive(Default)]
pub(super) struct State {
    pub(super) backlog: RefCell<Backlog>,
    /// Held while the backlog is changed.
    marking: Mutex<()>,
    /// How long the oldest file has waited for the archiver.
    pub(super) delay: Cell<Duration>,
    /// Whether the history file of its own timeline waits.
    lacks_history: Cell<bool>,
    foreign: Cell<Option<Foreign>>,
    /// In any role: a file that this server has given up.
    gap: RefCell<Option<String>>,
}

impl State {
    /// A new timeline begins.
    fn forget(&self) {
        self.backlog.take();
        self.delay.take();
        self.foreign.take();
        self.lacks_history.set(true);
    }
}

/// The marks of this server, if it runs with `archive_mode = on`. With `always`, each standby
/// archives all WAL by itself.
pub(crate) fn marks(server: &Duties) -> Option<Marks> {
    let instance = server.last_instance().filter(|it| it.configured.archives())?;
    Some(Marks::new(&server.options.pgdata, instance.segment_bytes))
}

fn is_alone(server: &Duties) -> bool {
    server.keeper().phase() == Phase::Abandoned && serves_alone(server)
}

/// The timeline of a primary or an abandoned server that archives, and has inherited its files.
fn own_timeline(server: &Duties) -> Option<u32> {
    let writes = matches!(server.keeper().phase(), Phase::Primary | Phase::Abandoned);
    server.instance().filter(|_| writes)?.own_timeline.get()
}

/// Changes the backlog and the marks, on another thread.
pub(super) async fn change_backlog<T: Send + 'static>(
    server: &Duties,
    segment_bytes: u64,
    change: impl FnOnce(&mut Backlog, &mut Marks) -> Result<T> + Send + 'static,
) -> Result<T> {
    let _turn = server.archive.marking.lock().await;
    let mut backlog = server.archive.backlog.borrow().clone();
    let mut marks = Marks::new(&server.options.pgdata, segment_bytes);
    let (result, backlog) = aside(move || (change(&mut backlog, &mut marks), backlog)).await;
    server.archive.backlog.replace(backlog);
    result
}

pub(super) async fn wake_archiver(server: &Duties) -> Result<()> {
    let (_turn, postmaster) = (server.archive.marking.lock().await, server.running()?.pid);
    if server.archive.backlog.borrow_mut().take_wake_up() {
        let archivers = aside(move || family::children(postmaster, "archiver")).await;
        archivers.into_iter().for_each(|pid| family::signal(pid, Signal::USR1));
    }
    Ok(())
}

/// On the primary, and after `abandon`: follows the archiver.
pub(super) async fn watch(server: &Duties) -> Result<()> {
    let (instance, is_alone) = (server.running()?, is_alone(server));
    if is_alone
        && own_timeline(server).is_none()
        && instance.configured.get("archive_mode") != "off"
    {
        inherit::after_leaving(server).await?;
    }
    let Some(timeline) = own_timeline(server) else { return Ok(()) };
    let has_inherited = server.archive.backlog.borrow().has_inherited();
    let reviewed = if has_inherited { review(server, is_alone).await } else { Ok(()) };
    let confirmed = Position { timeline, lsn: *server.released().borrow() };
    let advance = move |backlog: &mut Backlog, marks: &mut Marks| {
        Ok((backlog.advance(marks, confirmed)?, marks.mark(Name::History(timeline))?))
    };
    let (archived, history) = change_backlog(server, instance.segment_bytes, advance).await?;
    server.archive.lacks_history.set(history == Some(Mark::Ready));
    // An abandoned server keeps its slot only for the inherited files.
    if is_alone && !has_inherited && server.keeper().notes().archived.is_some() {
        sql::run(server, &dropping_slot()).await?;
        server.learn(News::Archived(None));
    } else if server.keeper().phase() == Phase::Primary
        && confirmed.lsn > 0
        && instance.configured.archives()
    {
        server.learn(News::Archived(Some(archived)));
    }
    reviewed
}

async fn review(server: &Duties, is_alone: bool) -> Result<()> {
    let row = in_time(LIMIT, sql::read_as(server, "database", ARCHIVER)).await?;
    let members = server.keeper().cluster().filter(|_| !is_alone).map(|it| it.members.clone());
    let mut others = BTreeSet::from_iter(members.unwrap_or_default().into_keys());
    others.retain(|id| Some(*id) != server.keeper().id());
    let review = move |backlog: &mut Backlog, marks: &mut Marks| {
        if let [archived, failed, name, has_command] = &row[..] {
            let [archived_count, failed_count] =
                [archived, failed].map(|it| it.parse().unwrap_or(0));
            let (last_failed, is_off) = (marks.parse(name), has_command != "t");
            backlog
                .review(marks, Archiver { archived_count, failed_count, last_failed, is_off })?;
        }
        let has_room = backlog.room(marks)? > 0;
        if let count @ 1.. = backlog.make_room(marks)? {
            tracing::warn!(
                "the disk of the WAL is nearly full, so {count} unarchived files from other \
                 servers are removed; they are fetched again when there is room"
            );
        }
        Ok((backlog.give_up(&others), has_room))
    };
    let lacking = change_backlog(server, server.running()?.segment_bytes, review).await?;
    wake_archiver(server).await?;
    match lacking {
        (count @ 1.., true) => passing(format!(
            "the archive waits for absent servers, which may have {count} of its files"
        )),
        _ => Ok(()),
    }
}

fn dropping_slot() -> String {
    format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
          WHERE slot_name = '{SLOT}'"
    )
}

/// PostgreSQL marks each file that waits for the archiver. A standby can have old marks.
pub(super) async fn measure_delay(server: &Duties) -> Result<()> {
    faults::read_gap(server).await?;
    if !server.keeper().leads() && !is_alone(server) {
        return Ok(());
    }
    let folder = server.options.pgdata.join("pg_wal/archive_status");
    let longest = move || {
        let names = files::names(&folder).unwrap_or_default().into_iter();
        let marks = names.filter(|name| name.ends_with(".ready"));
        let age = |name: String| folder.join(name).metadata().ok()?.modified().ok()?.elapsed().ok();
        marks.filter_map(age).max().unwrap_or_default()
    };
    server.archive.delay.set(aside(longest).await);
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
        keeper.notes().archived.map(|it| match keeper.replayed() {
            _ if keeper.leads() => server.archive.backlog.borrow().slot_position(it.lsn),
            // The slot of a standby cannot pass its replay.
            end => it.lsn.min(end - end % marks.segment_bytes),
        })
    };
    if *kept == Some((process.pid, wanted)) {
        return Ok(());
    }
    let statements = wanted.map_or_else(dropping_slot, |lsn| sql::moving_slot(SLOT, lsn.max(1)));
    sql::run(server, &statements).await?;
    *kept = Some((process.pid, wanted));
    Ok(())
}

//! Keeps the WAL archive complete across failovers.
//!
//! PostgreSQL archives only the WAL that it has written as the primary, so what a failed primary
//! had not archived would be missing for ever. Therefore the pulses say how far the archive is
//! complete, and every server keeps the later WAL in a slot. A new primary *inherits* these files,
//! and the history files of skipped timelines: it marks them for PostgreSQL's archiver, which takes
//! the oldest first. The other servers send it those that it lacks (`segments`).
//!
//! An abandoned server does the same. [`pgraft_supervisor::archive`] makes the decisions.

pub(crate) mod faults;
mod inherit;
pub(crate) mod lookup;
pub(crate) mod numbers;
pub(crate) mod segments;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_failover::{Epoch, Lsn, Position, ServerId, Timeline};
use pgraft_supervisor::Phase;
use pgraft_supervisor::archive::{
    ArchiveBacklog, ArchiveStatus, ArchiverStats, ForeignTimeline, PgWal,
};
use pgraft_supervisor::keeper::Observation;
use rustix::process::Signal;
use tokio::sync::Mutex;
use tokio::time::Instant;

pub(crate) use self::inherit::{before_leaving, inherit, look_up};
use crate::error::{Result, retryable};
use crate::files;
use crate::history::History;
use crate::hub::Hub;
use crate::interfaces::{ArchiveInPulses, ReadSettings};
use crate::link::Links;
use crate::options::Options;
use crate::postgres::process_tree;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::replay::serves_alone;
use crate::scope::{run_blocking, with_timeout};
use crate::slots::Slots;
use crate::sql::{self, ARCHIVE_SLOT as SLOT};

const LIMIT: Duration = Duration::from_secs(10);

const ARCHIVER: &str = "SELECT archived_count, failed_count, last_failed_wal,
    concat(current_setting('archive_command'), current_setting('archive_library', true)) <> ''
    FROM pg_stat_archiver";

/// What this server knows about the WAL archive. Most of it matters only on the primary.
pub(crate) struct Archive {
    hub: &'static Hub,
    links: &'static Links,
    config: &'static dyn ReadSettings,
    history: &'static History,
    slots: &'static Slots,
    backlog: RefCell<ArchiveBacklog>,
    /// Held while the backlog is changed.
    marking: Mutex<()>,
    /// How long the oldest file has waited for the archiver.
    delay: Cell<Duration>,
    /// Whether the history file of its own timeline waits.
    lacks_history: Cell<bool>,
    foreign: Cell<Option<ForeignTimeline>>,
    /// In any role: a file that this server has given up.
    gap: RefCell<Option<String>>,
    /// Held while a standby sends files for the archive.
    incoming: Mutex<()>,
    /// Held while `restore_command` runs.
    fetching: Mutex<()>,
    /// On a standby: since when the primary lacks files for the archive, which it may have.
    asked_for_wal: Cell<Option<Instant>>,
    /// Whether this standby has some of these files, for which the primary has no room yet.
    owes_wal: Cell<Option<bool>>,
    /// The epoch of the last pulse if the primary's archiver works, and whether it lacked files.
    heir: Cell<Option<(Epoch, bool)>>,
}

impl Archive {
    pub(crate) fn new(
        hub: &'static Hub,
        links: &'static Links,
        config: &'static dyn ReadSettings,
        history: &'static History,
        slots: &'static Slots,
    ) -> Archive {
        Archive {
            hub,
            links,
            config,
            history,
            slots,
            backlog: RefCell::default(),
            marking: Mutex::default(),
            delay: Cell::default(),
            lacks_history: Cell::default(),
            foreign: Cell::default(),
            gap: RefCell::default(),
            incoming: Mutex::default(),
            fetching: Mutex::default(),
            asked_for_wal: Cell::default(),
            owes_wal: Cell::default(),
            heir: Cell::default(),
        }
    }

    pub(crate) fn archive_delay(&self) -> Duration {
        let writes =
            self.hub.keeper().gate_leads() || self.hub.keeper().phase() == Phase::Abandoned;
        if writes { self.delay.get() } else { Duration::ZERO }
    }

    /// A new timeline begins.
    fn forget(&self) {
        self.backlog.take();
        self.delay.take();
        self.foreign.take();
        self.lacks_history.set(true);
    }
}

impl ArchiveInPulses for Archive {
    fn lacks_wal_of(&self, id: ServerId) -> bool {
        self.backlog.borrow().lacking(id).next().is_some()
    }

    fn archives(&self) -> bool {
        marks(self.hub).is_some() && self.backlog.borrow().archiver_works()
    }

    /// This must precede [`Slots::note_listing`], because it compares the epoch with that of the
    /// previous listing.
    fn on_pulse(&self, epoch: Epoch, lacks_wal: bool, archives: bool) {
        let goes_on = lacks_wal && self.slots.listed_epoch() == epoch;
        let since = self.asked_for_wal.get().filter(|_| goes_on);
        self.asked_for_wal.set(since.or_else(|| lacks_wal.then(Instant::now)));
        self.owes_wal.set(self.owes_wal.get().filter(|_| goes_on));
        self.heir.set(archives.then_some((epoch, lacks_wal)));
    }
}

/// The marks of this server, if it runs with `archive_mode = on`. With `always`, each standby
/// archives all WAL by itself.
pub(crate) fn marks(hub: &Hub) -> Option<WalFolder> {
    let instance = hub.last_instance().filter(|it| it.configured.archives())?;
    Some(WalFolder::new(&hub.options.pgdata, instance.segment_bytes))
}

fn is_alone(hub: &Hub) -> bool {
    hub.keeper().phase() == Phase::Abandoned && serves_alone(hub)
}

/// The timeline of a primary or an abandoned server that archives, and has inherited its files.
fn own_timeline(hub: &Hub) -> Option<Timeline> {
    let writes = matches!(hub.keeper().phase(), Phase::Primary | Phase::Abandoned);
    hub.instance().filter(|_| writes)?.own_timeline.get()
}

/// Changes the backlog and the marks, on another thread.
async fn change_backlog<T: Send + 'static>(
    options: &Options,
    archive: &Archive,
    segment_bytes: u64,
    change: impl FnOnce(&mut ArchiveBacklog, &mut WalFolder) -> Result<T> + Send + 'static,
) -> Result<T> {
    let _turn = archive.marking.lock().await;
    let mut backlog = archive.backlog.borrow().clone();
    let mut marks = WalFolder::new(&options.pgdata, segment_bytes);
    let (result, backlog) = run_blocking(move || (change(&mut backlog, &mut marks), backlog)).await;
    archive.backlog.replace(backlog);
    result
}

async fn wake_archiver(hub: &Hub, archive: &Archive) -> Result<()> {
    let (_turn, postmaster) = (archive.marking.lock().await, hub.running_instance()?.pid);
    if archive.backlog.borrow_mut().take_wake_up() {
        let archivers = run_blocking(move || process_tree::children(postmaster, "archiver")).await;
        archivers.into_iter().for_each(|pid| process_tree::signal(pid, Signal::USR1));
    }
    Ok(())
}

/// On the primary, and after `abandon`: follows the archiver.
pub(crate) async fn watch(hub: &Hub, archive: &Archive) -> Result<()> {
    let (instance, is_alone) = (hub.running_instance()?, is_alone(hub));
    if is_alone && own_timeline(hub).is_none() && instance.configured.get("archive_mode") != "off" {
        inherit::after_leaving(hub, archive).await?;
    }
    let Some(timeline) = own_timeline(hub) else { return Ok(()) };
    let has_inherited = archive.backlog.borrow().has_inherited();
    let reviewed = if has_inherited { review(hub, archive, is_alone).await } else { Ok(()) };
    let confirmed = Position { timeline, lsn: *hub.released().borrow() };
    let advance = move |backlog: &mut ArchiveBacklog, marks: &mut WalFolder| {
        Ok((backlog.advance(marks, confirmed)?, marks.mark(WalFile::History(timeline))?))
    };
    let (archived, history) =
        change_backlog(hub.options, archive, instance.segment_bytes, advance).await?;
    archive.lacks_history.set(history == Some(ArchiveStatus::Ready));
    // An abandoned server keeps its slot only for the inherited files.
    if is_alone && !has_inherited && hub.keeper().persistent_state().archived.is_some() {
        sql::run(hub, &dropping_slot()).await?;
        hub.observe(Observation::Archived(None));
    } else if hub.keeper().phase() == Phase::Primary
        && confirmed.lsn > Lsn::INVALID
        && instance.configured.archives()
    {
        hub.observe(Observation::Archived(Some(archived)));
    }
    reviewed
}

async fn review(hub: &Hub, archive: &Archive, is_alone: bool) -> Result<()> {
    let row = with_timeout(LIMIT, sql::read_as(hub, "database", ARCHIVER)).await?;
    let members = hub.keeper().cluster().filter(|_| !is_alone).map(|it| it.members.clone());
    let mut others = BTreeSet::from_iter(members.unwrap_or_default().into_keys());
    others.retain(|id| Some(*id) != hub.keeper().id());
    let review = move |backlog: &mut ArchiveBacklog, marks: &mut WalFolder| {
        if let [archived, failed, name, has_command] = &row[..] {
            let [archived_count, failed_count] =
                [archived, failed].map(|it| it.parse().unwrap_or(0));
            let (last_failed, is_off) = (marks.parse(name), has_command != "t");
            backlog.on_archiver_stats(
                marks,
                ArchiverStats { archived_count, failed_count, last_failed, is_off },
            )?;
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
    let lacking =
        change_backlog(hub.options, archive, hub.running_instance()?.segment_bytes, review).await?;
    wake_archiver(hub, archive).await?;
    match lacking {
        (count @ 1.., true) => retryable(format!(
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
pub(crate) async fn measure_delay(hub: &Hub, archive: &Archive) -> Result<()> {
    faults::read_gap(hub.options, archive).await?;
    if !hub.keeper().gate_leads() && !is_alone(hub) {
        return Ok(());
    }
    let folder = hub.options.pgdata.join("pg_wal/archive_status");
    let longest = move || {
        let names = files::names(&folder).unwrap_or_default().into_iter();
        let marks = names.filter(|name| name.ends_with(".ready"));
        let age = |name: String| folder.join(name).metadata().ok()?.modified().ok()?.elapsed().ok();
        marks.filter_map(age).max().unwrap_or_default()
    };
    archive.delay.set(run_blocking(longest).await);
    Ok(())
}

/// Moves the slot to the end of the archive. `kept` is the process and the position of the last
/// time.
pub(crate) async fn keep_wal(
    hub: &Hub,
    archive: &Archive,
    kept: &mut Option<(u32, Option<Lsn>)>,
) -> Result<()> {
    let (Some(process), Some(marks)) = (hub.instance(), marks(hub)) else {
        return Ok(());
    };
    let wanted = {
        let keeper = hub.keeper();
        if !keeper.phase().is_steady() || !(keeper.has_caught_up() || keeper.gate_leads()) {
            return Ok(());
        }
        keeper.persistent_state().archived.map(|it| match keeper.replayed() {
            _ if keeper.gate_leads() => archive.backlog.borrow().slot_position(it.lsn),
            // The slot of a standby cannot pass its replay.
            end => it.lsn.min(end.align_down(marks.segment_bytes)),
        })
    };
    if *kept == Some((process.pid, wanted)) {
        return Ok(());
    }
    let statements =
        wanted.map_or_else(dropping_slot, |lsn| sql::moving_slot(SLOT, lsn.max(Lsn(1))));
    sql::run(hub, &statements).await?;
    *kept = Some((process.pid, wanted));
    Ok(())
}

//! Keeps the WAL archive complete across failovers.
//!
//! PostgreSQL archives only the WAL that it has written as the primary, so what a failed primary
//! had not archived would be missing for ever. Therefore the primary's *pulses* (heartbeats) name
//! the *end of the archive*, up to which no file is missing, and every server keeps the later WAL
//! in a slot. A new primary *inherits* these files, and the history files of skipped timelines.
//! They form its *backlog*, and get the status `.ready` for PostgreSQL's archiver, which takes the
//! oldest first. The other servers send the primary those that it lacks (`segments`).
//!
//! An *abandoned* server, which has left its cluster to run alone, also inherits its files.
//! [`pgraft_supervisor::archive`] decides; this file has the state and the periodic work.
//!
//! The *keeper* is this server's decision logic. It stores the end of the archive as `archived`,
//! and its `gate_leads` says that this server works as the cluster's primary.

pub(crate) mod faults;
pub(crate) mod foreign_timelines;
mod inherit;
pub(crate) mod lookup;
pub(crate) mod segments;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_failover::{Epoch, Lsn, Position, ServerId, Timeline};
use pgraft_supervisor::Phase;
use pgraft_supervisor::archive::{
    ArchiveBacklog, ArchiveStatus, ArchiverStats, ForeignTimeline, PgWalFolder,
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
use crate::invariants::require;
use crate::link::Links;
use crate::options::Options;
use crate::postgres::process_tree;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::replay::serves_alone;
use crate::scope::{run_blocking, with_timeout};
use crate::slots::Slots;
use crate::sql::{self, ARCHIVE_SLOT as SLOT};

/// How long a query or a write of the persistent state may take.
const LIMIT: Duration = Duration::from_secs(10);
/// The lowest LSN at which a slot keeps WAL. With LSN 0, it would keep none.
const FIRST_VALID_LSN: Lsn = Lsn(1);

const ARCHIVER_STATS_SQL: &str = "SELECT archived_count, failed_count, last_failed_wal,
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
    backlog_lock: Mutex<()>,
    /// How long the oldest file has waited for the archiver.
    delay: Cell<Duration>,
    /// Whether the history file of this server's timeline still waits for the archiver.
    lacks_history: Cell<bool>,
    /// A timeline that another server has put into the archive, and that a recovery would follow.
    foreign: Cell<Option<ForeignTimeline>>,
    /// A file that this server has given up archiving. It stays known when the role changes.
    gap: RefCell<Option<String>>,
    /// Held while a standby sends files for the archive.
    transfer_lock: Mutex<()>,
    /// Held while `restore_command` runs.
    restore_lock: Mutex<()>,
    /// On a standby: since when the primary lacks files for the archive, which it may have.
    wal_requested_since: Cell<Option<Instant>>,
    /// Whether this standby has some of these files, for which the primary has no room yet.
    /// `None` until it has answered the primary's present request.
    owes_wal: Cell<Option<bool>>,
    /// The sender of the last pulse, if its archiver works. A former primary that is still shutting
    /// down can then end its own archiver.
    successor: Cell<Option<ArchivingPrimary>>,
}

/// A primary to which a former primary may leave its unarchived files.
#[derive(Clone, Copy)]
struct ArchivingPrimary {
    epoch: Epoch,
    /// Whether that primary lacks files that this server may have.
    lacks_wal: bool,
}

/// The last change of the slot that keeps the unarchived WAL.
#[derive(PartialEq)]
pub(crate) struct ArchiveSlotState {
    postmaster: u32,
    /// `None` if the slot was dropped.
    lsn: Option<Lsn>,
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
            backlog_lock: Mutex::default(),
            delay: Cell::default(),
            lacks_history: Cell::default(),
            foreign: Cell::default(),
            gap: RefCell::default(),
            transfer_lock: Mutex::default(),
            restore_lock: Mutex::default(),
            wal_requested_since: Cell::default(),
            owes_wal: Cell::default(),
            successor: Cell::default(),
        }
    }

    /// How long the oldest file has waited for the archiver; zero on a standby.
    pub(crate) fn archive_delay(&self) -> Duration {
        let writes =
            self.hub.keeper().gate_leads() || self.hub.keeper().phase() == Phase::Abandoned;
        if writes { self.delay.get() } else { Duration::ZERO }
    }

    /// Resets the state when this server begins a new timeline.
    fn reset(&self) {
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
        pg_wal_if_archiving(self.hub).is_some() && self.backlog.borrow().archiver_works()
    }

    /// Notes whether the primary of this epoch (term of office) asks for files, and whether its
    /// archiver works. A pulse of another epoch begins a new request. To notice that, this must run
    /// before [`Slots::note_listing`], while `listed_epoch` is still that of the previous pulse.
    fn on_pulse(&self, epoch: Epoch, lacks_wal: bool, archives: bool) {
        let is_same_request = lacks_wal && self.slots.listed_epoch() == epoch;
        if !is_same_request {
            self.wal_requested_since.set(None);
            self.owes_wal.set(None);
        }
        if lacks_wal && self.wal_requested_since.get().is_none() {
            self.wal_requested_since.set(Some(Instant::now()));
        }
        self.successor.set(archives.then_some(ArchivingPrimary { epoch, lacks_wal }));
    }
}

/// This server's `pg_wal`, if it runs with `archive_mode = on`. With `always`, each standby
/// archives all WAL by itself, so nothing is inherited.
pub(crate) fn pg_wal_if_archiving(hub: &Hub) -> Option<WalFolder> {
    let instance = hub.last_instance().filter(|it| it.configured.archives())?;
    Some(WalFolder::new(&hub.options.pgdata, instance.segment_bytes))
}

/// Whether this is an abandoned server that has finished its recovery, and takes commits.
fn is_alone(hub: &Hub) -> bool {
    hub.keeper().phase() == Phase::Abandoned && serves_alone(hub)
}

/// The timeline of a primary or an abandoned server that archives, and has inherited its files.
fn own_timeline(hub: &Hub) -> Option<Timeline> {
    let writes = matches!(hub.keeper().phase(), Phase::Primary | Phase::Abandoned);
    if writes { hub.instance()?.own_timeline.get() } else { None }
}

/// Changes the backlog and the files in `archive_status`, on another thread.
async fn change_backlog<T: Send + 'static>(
    options: &Options,
    archive: &Archive,
    segment_bytes: u64,
    change: impl FnOnce(&mut ArchiveBacklog, &mut WalFolder) -> Result<T> + Send + 'static,
) -> Result<T> {
    let _guard = archive.backlog_lock.lock().await;
    let mut backlog = archive.backlog.borrow().clone();
    let mut pg_wal = WalFolder::new(&options.pgdata, segment_bytes);
    let (result, backlog) =
        run_blocking(move || (change(&mut backlog, &mut pg_wal), backlog)).await;
    archive.backlog.replace(backlog);
    result
}

/// Signals the archiver if the backlog has changed a file's status, as it can sleep for a minute.
async fn wake_archiver(hub: &Hub, archive: &Archive) -> Result<()> {
    let _guard = archive.backlog_lock.lock().await;
    let postmaster = hub.running_instance()?.pid;
    if archive.backlog.borrow_mut().take_wake_up() {
        let archivers = run_blocking(move || process_tree::children(postmaster, "archiver")).await;
        archivers.into_iter().for_each(|pid| process_tree::signal(pid, Signal::USR1));
    }
    Ok(())
}

/// On a primary or an abandoned server: advances the backlog, and notes how far the archive is
/// complete.
pub(crate) async fn watch(hub: &Hub, archive: &Archive) -> Result<()> {
    let instance = hub.running_instance()?;
    let is_alone = is_alone(hub);
    // A primary inherits before its promotion. An abandoned server does it here, after each start.
    if is_alone && own_timeline(hub).is_none() && instance.configured.get("archive_mode") != "off" {
        inherit::after_leaving(hub, archive).await?;
    }
    let Some(timeline) = own_timeline(hub) else { return Ok(()) };
    // True while inherited files are pending. An error of their review is returned only at the end,
    // so that the end of the archive still advances.
    let has_inherited = archive.backlog.borrow().has_inherited();
    let reviewed =
        if has_inherited { review_backlog(hub, archive, is_alone).await } else { Ok(()) };
    // Commits up to here may be acknowledged, so every later primary has this WAL. The end of the
    // archive does not advance beyond it. The LSN is invalid until there is such a point.
    let confirmed = Position { timeline, lsn: *hub.released_lsn().borrow() };
    let advance = move |backlog: &mut ArchiveBacklog, pg_wal: &mut WalFolder| {
        Ok((
            backlog.advance_archive_end(pg_wal, confirmed)?,
            pg_wal.archive_status(WalFile::History(timeline))?,
        ))
    };
    let (archived, history) =
        change_backlog(hub.options, archive, instance.segment_bytes, advance).await?;
    archive.lacks_history.set(history == Some(ArchiveStatus::Ready));
    // An abandoned server has no successor, so it drops its slot once no inherited file is pending.
    // A primary gives the new end to the keeper, for the pulses and the slot.
    if is_alone && !has_inherited && hub.keeper().persistent_state().archived.is_some() {
        sql::run(hub, &drop_slot_sql()).await?;
        hub.observe(Observation::Archived(None));
    } else if hub.keeper().phase() == Phase::Primary
        && confirmed.lsn > Lsn::INVALID
        && instance.configured.archives()
    {
        hub.observe(Observation::Archived(Some(archived)));
    }
    reviewed
}

/// Gives the backlog the archiver's statistics, frees space if the disk is nearly full, and gives
/// up the files that no server has. Fails while the archive waits for absent servers.
async fn review_backlog(hub: &Hub, archive: &Archive, is_alone: bool) -> Result<()> {
    let row = with_timeout(LIMIT, sql::read_as(hub, sql::LOGICAL_REPLICATION, ARCHIVER_STATS_SQL))
        .await?;
    let members = hub.keeper().cluster().map(|it| it.members.clone()).unwrap_or_default();
    // The servers that may have a missing file. An abandoned server can ask none.
    let mut others = if is_alone { BTreeSet::new() } else { members.into_keys().collect() };
    others.retain(|id| Some(*id) != hub.keeper().id());
    let review = move |backlog: &mut ArchiveBacklog, pg_wal: &mut WalFolder| {
        if let [archived, failed, name, has_command] = &row[..] {
            let [archived_count, failed_count] =
                [archived, failed].map(|it| it.parse().unwrap_or(0));
            let last_failed = pg_wal.parse(name);
            let is_off = has_command != "t";
            backlog.on_archiver_stats(
                pg_wal,
                ArchiverStats { archived_count, failed_count, last_failed, is_off },
            )?;
        }
        let has_room = backlog.fetchable_segments(pg_wal)? > 0;
        require(!backlog.would_remove_own_wal(), "a primary must not remove its own WAL")?;
        let count = backlog.make_room(pg_wal)?;
        if count > 0 {
            tracing::warn!(
                "the disk of the WAL is nearly full, so {count} unarchived files from other \
                 servers are removed; they are fetched again when there is room"
            );
        }
        Ok((backlog.give_up_missing(&others), has_room))
    };
    let (count, has_room) =
        change_backlog(hub.options, archive, hub.running_instance()?.segment_bytes, review).await?;
    wake_archiver(hub, archive).await?;
    // `count` files are still lacking. Without room, the disk is the cause, not an absent server.
    if count > 0 && has_room {
        return retryable(format!(
            "the archive waits for absent servers, which may have {count} of its files"
        ));
    }
    Ok(())
}

fn drop_slot_sql() -> String {
    format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
          WHERE slot_name = '{SLOT}'"
    )
}

/// Measures the age of the oldest `.ready` file, except on a standby, which can have such files
/// from its time as the primary. On every server, it also reloads `gap` from its file, which the
/// operator removes after a new base backup.
pub(crate) async fn measure_delay(hub: &Hub, archive: &Archive) -> Result<()> {
    faults::read_gap(hub.options, archive).await?;
    if !hub.keeper().gate_leads() && !is_alone(hub) {
        return Ok(());
    }
    let folder = hub.options.pgdata.join("pg_wal/archive_status");
    let longest = move || {
        let names = files::names(&folder).unwrap_or_default().into_iter();
        let ready = names.filter(|name| name.ends_with(".ready"));
        let age = |name: String| folder.join(name).metadata().ok()?.modified().ok()?.elapsed().ok();
        ready.filter_map(age).max().unwrap_or_default()
    };
    archive.delay.set(run_blocking(longest).await);
    Ok(())
}

/// Moves the slot that keeps the unarchived WAL to the end of the archive, or drops it if no end is
/// known. `kept` remembers the last change, so that it is not repeated.
pub(crate) async fn advance_slot(
    hub: &Hub,
    archive: &Archive,
    kept: &mut Option<ArchiveSlotState>,
) -> Result<()> {
    let (Some(instance), Some(pg_wal)) = (hub.instance(), pg_wal_if_archiving(hub)) else {
        return Ok(());
    };
    let wanted = {
        let keeper = hub.keeper();
        // The slot stays as it is during a change of the role, and while a standby catches up.
        if !keeper.phase().is_steady() || !(keeper.has_caught_up() || keeper.gate_leads()) {
            return Ok(());
        }
        keeper.persistent_state().archived.map(|archive_end| {
            if keeper.gate_leads() {
                // On a nearly full disk, this can be later than the end of the archive.
                archive.backlog.borrow().slot_lsn(archive_end.lsn)
            } else {
                // The slot of a standby cannot pass its replay.
                archive_end.lsn.min(keeper.replayed().align_down(pg_wal.segment_bytes))
            }
        })
    };
    let state = Some(ArchiveSlotState { postmaster: instance.pid, lsn: wanted });
    if *kept == state {
        return Ok(());
    }
    let statements = match wanted {
        Some(lsn) => sql::advance_slot_statements(SLOT, lsn.max(FIRST_VALID_LSN)),
        None => drop_slot_sql(),
    };
    sql::run(hub, &statements).await?;
    *kept = state;
    Ok(())
}

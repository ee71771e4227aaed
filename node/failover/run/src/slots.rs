//! Lets replication slots survive a change of the primary. Once a second, each server reads its
//! slots. The primary sends the *listing* of its physical slots in its pulses (heartbeats), and
//! each standby creates, advances and drops *duplicates* of them. PostgreSQL synchronizes logical
//! slots itself; this file only helps where that stalls. [`pgraft_supervisor::slots`] makes the
//! decisions. An *epoch* is the term of one primary.
//!
//! A *user* slot belongs to a program of the operator. The others are pgraft's own, among them the
//! *server* slots, each of which keeps WAL for one other server. The listing has both kinds.
//!
//! The *keeper* is this server's decision logic, which knows its role and the cluster's state.

mod duplicate_list;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::Epoch;
use pgraft_supervisor::Phase;
use pgraft_supervisor::slots::{
    self, Duplicates, LOWEST_LSN, SlotChange, SlotFiles, SlotKind, SlotListing, SlotPositions,
    SlotView,
};
use rustix::process::Signal;
use tokio::time::timeout;

pub(crate) use self::duplicate_list::DuplicateList;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::invariants::require;
use crate::link::local;
use crate::options::Options;
use crate::postgres::{process_tree, slot_files, wire};
use crate::scope::{run_blocking, with_timeout};
use crate::sql;

/// The limit for statements that hold up nothing but the work on the slots.
const LIMIT: Duration = Duration::from_secs(60);
/// The limit for a statement that holds up a promotion, or a listing that can be made without it.
const SHORT_LIMIT: Duration = Duration::from_secs(3);
const REMEDY: &str =
    "repair the file or drop the slot on this server, or PostgreSQL cannot start again";
/// The permanent physical slots, as the running server knows them.
const IN_MEMORY: &str = "
    SELECT coalesce(json_object_agg(slot_name, coalesce(restart_lsn - '0/0', 0)), '{}')
      FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary";

/// The last known replication slots of the primary and of this server.
pub(crate) struct Slots {
    hub: &'static Hub,
    of_primary: RefCell<PrimarySlots>,
    on_disk: RefCell<SlotsOnDisk>,
}

/// The physical slots of the primary of an epoch.
#[derive(Default)]
struct PrimarySlots {
    epoch: Epoch,
    listing: Option<SlotListing>,
}

/// The operator's slots on this server's disk, read while the postmaster had this pid.
#[derive(Clone, Default)]
struct SlotsOnDisk {
    pid: u32,
    names: UserSlotNames,
}

impl Slots {
    pub(crate) fn new(hub: &'static Hub) -> Slots {
        Slots { hub, of_primary: RefCell::default(), on_disk: RefCell::default() }
    }

    /// Remembers the physical slots of the primary of this epoch.
    pub(crate) fn note_listing(&self, epoch: Epoch, listing: Option<SlotListing>) {
        self.of_primary.replace(PrimarySlots { epoch, listing });
    }

    /// The epoch of the primary whose slots were noted last.
    pub(crate) fn listed_epoch(&self) -> Epoch {
        self.of_primary.borrow().epoch
    }

    /// The last listing, if it is from the current primary.
    pub(crate) fn primary_slots(&self) -> Option<SlotListing> {
        let PrimarySlots { epoch, listing } = &*self.of_primary.borrow();
        let listing = listing.as_ref()?;
        if *epoch == self.hub.keeper().epoch() { Some(listing.clone()) } else { None }
    }

    /// The operator's slots on this server. `None` until they are read after PostgreSQL's start.
    pub(crate) fn slot_names(&self) -> Option<UserSlotNames> {
        let SlotsOnDisk { pid, names } = self.on_disk.borrow().clone();
        self.hub.instance().is_some_and(|it| it.pid == pid).then_some(names)
    }

    /// The names of the operator's physical slots on this server.
    pub(crate) fn physical_slot_names(&self) -> Vec<String> {
        self.slot_names().unwrap_or_default().physical
    }
}

/// The operator's slots on this server, by their [`SlotKind`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserSlotNames {
    pub(crate) physical: Vec<String>,
    /// The logical slots that PostgreSQL synchronizes to the standbys.
    pub(crate) failover: Vec<String>,
    /// The logical slots that stay on this server.
    pub(crate) local: Vec<String>,
}

impl UserSlotNames {
    pub(crate) fn of(files: &SlotFiles) -> UserSlotNames {
        let [physical, failover, local] =
            [SlotKind::Physical, SlotKind::Failover, SlotKind::Local].map(|it| files.names(it));
        UserSlotNames { physical, failover, local }
    }
}

/// Reads the files of the user slots and the server slots. For these, an entry `None` means a
/// damaged file. Any other slot has `None` because only its name matters.
///
/// The inner result is the error of the first damaged file; the other entries are still usable.
pub(crate) fn read(pgdata: &Path) -> Result<(SlotFiles, Result<()>)> {
    let mut all = BTreeMap::new();
    let mut intact = Ok(());
    for name in slot_files::all_slot_names(pgdata)? {
        let is_server_slot = slots::server_of(&name).is_some();
        if !is_server_slot && !slots::is_user_slot(&name) {
            all.insert(name, None);
            continue;
        }
        match slot_files::read_slot(pgdata, &name) {
            Ok(None) => {}
            Ok(Some(stored)) => _ = all.insert(name, Some(stored)),
            Err(why) => {
                let remedy = if is_server_slot { "the next start replaces it" } else { REMEDY };
                if intact.is_ok() {
                    intact = retryable(format!("{why}; {remedy}"));
                }
                all.insert(name, None);
            }
        }
    }
    Ok((SlotFiles(all), intact))
}

/// Asks PostgreSQL for the positions if the files are not enough: one is damaged, or a slot of the
/// primary has no LSN in its file, which is written only at checkpoints.
async fn query_if_needed(
    hub: &Hub,
    files: &SlotFiles,
    is_primary: bool,
) -> Result<Option<SlotPositions>> {
    if !files.needs_query(is_primary) {
        return Ok(None);
    }
    // With a damaged file, there is no listing without this answer, so a long wait costs nothing.
    let limit = if files.is_damaged() { LIMIT } else { SHORT_LIMIT };
    with_timeout(limit, positions_in_memory(hub)).await.map(Some)
}

async fn positions_in_memory(hub: &Hub) -> Result<SlotPositions> {
    sql::query_json(hub, None, IN_MEMORY).await?.or_else(|it| retryable(it.text))
}

fn takes_sql(hub: &Hub) -> bool {
    hub.keeper().has_caught_up() && process_tree::is_ready(&hub.options.pgdata)
}

/// Creates the duplicates that this server has recorded in its file but has lost, as in a rewind or
/// a base backup. Runs on a promoted server before its first pulse, whose listing would otherwise
/// lack them, and make the standbys drop theirs, too.
pub(crate) async fn create_missing(hub: &Hub) -> Result<()> {
    let Options { pgdata, data_dir, .. } = hub.options;
    let (noted, own) =
        run_blocking(|| (DuplicateList::read(data_dir), slot_files::all_slot_names(pgdata))).await;
    let missing = noted?.missing(&own?);
    if !missing.is_empty() {
        let create = |name: &String| sql::advance_slot_statements(name, LOWEST_LSN);
        let statements = Vec::from_iter(missing.iter().map(create));
        with_timeout(SHORT_LIMIT, sql::run(hub, &statements.join(";"))).await?;
        tracing::warn!("created lost slots again, without their older WAL: {}", missing.join(", "));
    }
    Ok(())
}

/// What [`synchronize`] remembers about one process of PostgreSQL.
#[derive(Default)]
pub(crate) struct SlotSyncState {
    pid: u32,
    duplicates: Duplicates,
}

/// Reads this server's slots, publishes them if it is the primary, and updates the duplicates. A
/// damaged file or a failed query is reported, but the slots still follow the primary.
pub(crate) async fn synchronize(hub: &Hub, slots: &Slots, state: &mut SlotSyncState) -> Result<()> {
    let Some(instance) = hub.instance() else { return Ok(()) };
    if state.pid != instance.pid {
        *state = SlotSyncState { pid: instance.pid, ..SlotSyncState::default() };
    }
    let epoch_and_phase = || (hub.keeper().epoch(), hub.keeper().phase());
    let pgdata = &hub.options.pgdata;
    let (epoch, phase) = epoch_and_phase();
    let is_primary = phase == Phase::Primary;
    let id = hub.keeper().id().unwrap_or_default();

    // List this server's slots. On the primary, its last listing supplies unknown positions.
    let (files, intact) = run_blocking(|| read(pgdata)).await?;
    // `outcome` has the first error despite which this function goes on.
    let (in_memory, mut outcome) = match query_if_needed(hub, &files, is_primary).await {
        Ok(positions) => (positions, intact),
        Err(why) => (None, intact.and(Err(why))),
    };
    let last_published =
        if is_primary { slots.primary_slots().unwrap_or_default() } else { SlotListing::default() };
    // There is no listing if it could lack a slot, because the standbys would drop their duplicate.
    let Some(own) = files.listing(in_memory.as_ref(), &last_published) else { return outcome };
    let names = UserSlotNames {
        physical: own.users.keys().cloned().collect(),
        ..UserSlotNames::of(&files)
    };
    slots.on_disk.replace(SlotsOnDisk { pid: instance.pid, names });

    if is_primary {
        // A slot that has just got its first LSN has it only in memory, so a checkpoint saves it.
        // The next pulses then carry the listing.
        if files.needs_checkpoint(&own, &last_published) {
            // A slow checkpoint is no error, because PostgreSQL finishes it anyway.
            let checkpoint = timeout(SHORT_LIMIT, sql::run(hub, "CHECKPOINT")).await;
            outcome = outcome.and(checkpoint.unwrap_or(Ok(())));
        }
        slots.note_listing(epoch, Some(own.clone()));
    } else if instance.configured.has_failover_slots()
        && hub.keeper().cluster().is_some_and(|it| it.successor == Some(id))
    {
        wake_slot_sync_worker(instance.pid);
    }

    // Make the duplicates follow the primary's listing.
    let Some(primary) = slots.primary_slots() else { return outcome };
    let SlotFiles(by_name) = &files;
    let non_pgraft_count = by_name.keys().filter(|it| !slots::is_pgraft_slot(it)).count();
    let view = SlotView {
        id,
        is_primary,
        has_caught_up: hub.keeper().has_caught_up(),
        is_delayed: hub.keeper().delay_ms().is_some(),
        replayed: hub.keeper().replayed(),
        own,
        primary,
        used: by_name.len(),
        // This server would need so many slots as the primary.
        needed: non_pgraft_count + sql::reserved_slots(hub, &instance.configured),
    };
    let can_change_slots =
        || is_primary || (phase == Phase::Standby && process_tree::is_ready(pgdata));
    if !state.duplicates.are_due(&view) || !can_change_slots() {
        return outcome;
    }
    // Another primary or role makes the view outdated, and cancels the remaining changes.
    tokio::select! {
        biased;
        () = hub.wait_until(|_| epoch_and_phase() != (epoch, phase)) => outcome,
        updated = update_duplicates(hub, &view, &mut state.duplicates) => outcome.and(updated),
    }
}

/// Wakes PostgreSQL's worker that synchronizes the logical slots. A switchover to this standby can
/// wait for those slots, and the worker sleeps for up to 30 seconds.
fn wake_slot_sync_worker(postmaster_pid: u32) {
    for pid in process_tree::children(postmaster_pid, "slotsync") {
        process_tree::signal(pid, Signal::USR1);
    }
}

/// Updates the duplicates of the other servers' slots, and then those of the operator's slots.
async fn update_duplicates(hub: &Hub, view: &SlotView, duplicates: &mut Duplicates) -> Result<()> {
    let mut limit = usize::MAX;
    if view.needs_limit() {
        let text = sql::row(hub, "SHOW max_replication_slots").await?.concat();
        limit = text.parse().unwrap_or(limit);
    }
    // An error here is returned only at the end, so that the user slots are still updated.
    let for_servers = apply(hub, duplicates.server_slot_changes(view, limit)).await;
    let data_dir = &hub.options.data_dir;
    let noted = run_blocking(|| DuplicateList::read(data_dir)).await?;
    let mut changes = view.user_slot_changes(&noted.names, limit);
    if noted.needs_rewrite(|name| view.own.users.contains_key(name)) {
        changes.insert(0, SlotChange::RecordNames(noted.names));
    }
    let drops = changes.iter().any(|it| matches!(it, SlotChange::Drop(_)));
    require(!(drops && view.is_primary), "the primary must not drop a slot of the operator")?;
    apply(hub, changes).await.and(for_servers)?;
    duplicates.on_done(view);
    Ok(())
}

async fn apply(hub: &Hub, changes: Vec<SlotChange>) -> Result<()> {
    for change in changes {
        match change {
            SlotChange::Drop(name) => {
                sql::run(hub, &format!("SELECT pg_drop_replication_slot('{name}')")).await?;
            }
            SlotChange::RecordNames(names) => {
                let data_dir = &hub.options.data_dir;
                run_blocking(|| DuplicateList::write(data_dir, names)).await?;
            }
            SlotChange::Move { name, lsn } => {
                sql::run(hub, &sql::advance_slot_statements(&name, lsn)).await?
            }
        }
    }
    Ok(())
}

/// Gets PostgreSQL's synchronization of logical slots going again. It stops for all slots while one
/// *copy* (on a standby) is ahead of its *original* (on the primary). For example, the reader has
/// confirmed LSN 90 to the old primary, and this standby has copied that, but the new primary had
/// copied only 80. The reader needs nothing before 90, so the original may advance to it.
///
/// A standby does this: it reads its own copies, and advances the originals on the primary. `done`
/// is the last epoch in which no copy was ahead any more, so that the work ends for that epoch.
pub(crate) async fn advance_originals(hub: &Hub, done: &mut Epoch) -> Result<()> {
    let epoch = hub.keeper().epoch();
    let has_failover_slots = hub.running_instance()?.configured.has_failover_slots();
    if *done == epoch || !has_failover_slots || !takes_sql(hub) {
        return Ok(());
    }
    let copies =
        "SELECT string_agg(format('(%L, %L::pg_lsn)', slot_name, confirmed_flush_lsn), ',')
        FROM pg_replication_slots WHERE synced AND NOT temporary AND invalidation_reason IS NULL";
    let copies = sql::row(hub, copies).await?.concat();
    let behind = format!(
        "FROM pg_replication_slots JOIN (VALUES {copies}) copies (slot_name, lsn) USING (slot_name)
         WHERE failover AND invalidation_reason IS NULL AND confirmed_flush_lsn < lsn"
    );
    let advance = async {
        // pgraft's replication proxy forwards this local socket to the primary.
        let socket = local::socket(hub, local::TOOL_PORT);
        let parameters = wire::parameters(&[("replication", "database")]);
        let mut stream = wire::log_in(&socket, &parameters).await?.stream;
        let text = format!(
            "SELECT pg_replication_slot_advance(slot_name, lsn) {behind} AND NOT active;
             SELECT count(*) {behind}"
        );
        let row = wire::query(&mut stream, &text).await;
        wire::close(stream).await;
        row
    };
    // The result counts the originals that are still behind, because a reader is using them.
    if copies.is_empty() || with_timeout(LIMIT, advance).await? == ["0"] {
        *done = epoch;
    }
    Ok(())
}

//! Lists the replication slots, and keeps the duplicates of a standby.
//! [`pgraft_supervisor::slots`] decides.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_failover::{Epoch, Lsn};
use pgraft_run_types::control::FOLDER;
use pgraft_supervisor::Phase;
use pgraft_supervisor::slots::{
    self, Duplicates, SlotChange, SlotFiles, SlotKind, SlotListing, SlotPositions, SlotView,
};
use rustix::process::Signal;

use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::local;
use crate::options::Options;
use crate::postgres::{logical, process_tree, wire};
use crate::scope::{run_blocking, with_timeout};
use crate::{files, sql};

const LIMIT: Duration = Duration::from_secs(60);
/// For statements that hold up a promotion, or the news about other slots.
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
    /// An epoch, and the physical slots of its primary.
    of_primary: RefCell<(Epoch, Option<SlotListing>)>,
    /// A process of PostgreSQL, and the names of the operator's slots on its disk.
    on_disk: RefCell<(u32, Names)>,
}

impl Slots {
    pub(crate) fn new(hub: &'static Hub) -> Slots {
        Slots { hub, of_primary: RefCell::default(), on_disk: RefCell::default() }
    }

    /// Remembers the physical slots of the primary of this epoch.
    pub(crate) fn note_listing(&self, epoch: Epoch, listing: Option<SlotListing>) {
        self.of_primary.replace((epoch, listing));
    }

    /// The epoch of the primary whose slots were noted last.
    pub(crate) fn listed_epoch(&self) -> Epoch {
        self.of_primary.borrow().0
    }

    pub(crate) fn primary_slots(&self) -> Option<SlotListing> {
        let (epoch, slots) = &*self.of_primary.borrow();
        slots.clone().filter(|_| *epoch == self.hub.keeper().epoch())
    }

    /// `None` until they have been read during this run of PostgreSQL.
    pub(crate) fn slot_names(&self) -> Option<Names> {
        let (pid, names) = self.on_disk.borrow().clone();
        self.hub.instance().is_some_and(|it| it.pid == pid).then_some(names)
    }

    /// The physical ones.
    pub(crate) fn own_slots(&self) -> Vec<String> {
        self.slot_names().unwrap_or_default().physical
    }
}

/// The operator's slots on this server, by their [`SlotKind`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Names {
    pub(crate) physical: Vec<String>,
    pub(crate) failover: Vec<String>,
    pub(crate) local: Vec<String>,
}

impl Names {
    pub(crate) fn of(files: &SlotFiles) -> Names {
        let [physical, failover, local] =
            [SlotKind::Physical, SlotKind::Failover, SlotKind::Local].map(|it| files.names(it));
        Names { physical, failover, local }
    }
}

/// Also returns the error of the first damaged file. Our other slots are only counted.
pub(crate) fn read(pgdata: &Path) -> Result<(SlotFiles, Result<()>)> {
    let (mut all, mut damage) = (SlotFiles::default(), Ok(()));
    for name in logical::folders(pgdata)? {
        let remedy = match slots::server_of(&name) {
            Some(_) => "the next start replaces it",
            None if slots::is_users(&name) => REMEDY,
            None => {
                all.0.insert(name, None);
                continue;
            }
        };
        match logical::stored(pgdata, &name) {
            Ok(None) => {}
            Ok(stored) => _ = all.0.insert(name, stored),
            Err(why) => {
                damage = damage.and(retryable(format!("{why}; {remedy}")));
                all.0.insert(name, None);
            }
        }
    }
    Ok((all, damage))
}

async fn in_memory(hub: &Hub) -> Result<SlotPositions> {
    sql::query_json(hub, None, IN_MEMORY).await?.or_else(|it| retryable(it.text))
}

fn takes_sql(hub: &Hub) -> bool {
    hub.keeper().has_caught_up() && process_tree::is_ready(&hub.options.pgdata)
}

/// The names in [`list_of_copies`]. A damaged list names no slot, so none is dropped because of it.
pub(crate) fn copies_in(path: &Path) -> Result<BTreeSet<String>> {
    let bytes = files::read(path)?.unwrap_or_default();
    let text = String::from_utf8_lossy(files::unseal(&bytes).unwrap_or_default());
    Ok(text.lines().map(str::to_owned).collect())
}

/// The file with the last [`SlotChange::Note`].
pub(crate) fn list_of_copies(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("slots")
}

/// On a promoted server, before its first pulse.
pub(crate) async fn create_missing(hub: &Hub) -> Result<()> {
    let (pgdata, path) = (hub.options.pgdata.clone(), list_of_copies(hub.options));
    let (noted, own) = run_blocking(move || (copies_in(&path), logical::folders(&pgdata))).await;
    let missing = slots::missing(&noted?, &own?);
    if !missing.is_empty() {
        let statements = Vec::from_iter(missing.iter().map(|name| sql::moving_slot(name, Lsn(1))));
        with_timeout(SHORT_LIMIT, sql::run(hub, &statements.join(";"))).await?;
        tracing::warn!("created lost slots again, without their older WAL: {}", missing.join(", "));
    }
    Ok(())
}

/// What [`follow`] remembers about one process of PostgreSQL.
#[derive(Default)]
pub(crate) struct Followed {
    pid: u32,
    duplicates: Duplicates,
}

/// A damaged file is reported, but the slots still follow the primary.
pub(crate) async fn follow(hub: &Hub, slots: &Slots, followed: &mut Followed) -> Result<()> {
    let Some(process) = hub.instance() else { return Ok(()) };
    if followed.pid != process.pid {
        *followed = Followed { pid: process.pid, ..Followed::default() };
    }
    let turn = || (hub.keeper().epoch(), hub.keeper().phase());
    let (pgdata, (epoch, phase)) = (&hub.options.pgdata, turn());
    let (leads, id) = (phase == Phase::Primary, hub.keeper().id().unwrap_or_default());
    let (files, damage) = run_blocking(|| read(pgdata)).await?;
    let limit = if files.is_damaged() { LIMIT } else { SHORT_LIMIT };
    let memory = match files.needs_memory(leads) {
        true => with_timeout(limit, in_memory(hub)).await.ok(),
        false => None,
    };
    let before = slots.primary_slots().filter(|_| leads).unwrap_or_default();
    let Some(own) = files.listing(memory.as_ref(), &before) else { return damage };
    let names = Names { physical: own.users.keys().cloned().collect(), ..Names::of(&files) };
    slots.on_disk.replace((process.pid, names));
    if leads {
        if files.needs_checkpoint(&own, &before) {
            let _goes_on = with_timeout(SHORT_LIMIT, sql::run(hub, "CHECKPOINT")).await;
        }
        slots.note_listing(epoch, Some(own.clone()));
    } else if process.configured.moves_slots()
        && hub.keeper().cluster().is_some_and(|it| it.successor == Some(id))
    {
        // The primary can wait for this worker, which sleeps for up to 30 seconds.
        for pid in process_tree::children(process.pid, "slotsync") {
            process_tree::signal(pid, Signal::USR1);
        }
    }
    let Some(primary) = slots.primary_slots() else { return damage };
    let others = files.0.keys().filter(|it| !slots::is_ours(it)).count();
    let view = SlotView {
        id,
        leads,
        has_caught_up: hub.keeper().has_caught_up(),
        is_delayed: hub.keeper().delay_ms().is_some(),
        replayed: hub.keeper().replayed(),
        own,
        primary,
        used: files.0.len(),
        needed: others + sql::reserved_slots(hub, &process.configured),
    };
    let is_able = || leads || (phase == Phase::Standby && process_tree::is_ready(pgdata));
    if !followed.duplicates.are_due(&view) || !is_able() {
        return damage;
    }
    tokio::select! {
        biased;
        () = hub.wait_until(|_| turn() != (epoch, phase)) => damage,
        updated = update(hub, &view, &mut followed.duplicates) => damage.and(updated),
    }
}

async fn update(hub: &Hub, view: &SlotView, duplicates: &mut Duplicates) -> Result<()> {
    let mut limit = usize::MAX;
    if view.needs_limit() {
        let text = sql::row(hub, "SHOW max_replication_slots").await?.concat();
        limit = text.parse().unwrap_or(limit);
    }
    let for_servers = apply(hub, duplicates.for_servers(view, limit)).await;
    let path = list_of_copies(hub.options);
    let noted = run_blocking(move || copies_in(&path)).await?;
    apply(hub, view.for_users(&noted, limit)).await.and(for_servers)?;
    duplicates.on_done(view);
    Ok(())
}

async fn apply(hub: &Hub, changes: Vec<SlotChange>) -> Result<()> {
    for change in changes {
        match change {
            SlotChange::Drop(name) => {
                sql::run(hub, &format!("SELECT pg_drop_replication_slot('{name}')")).await?;
            }
            SlotChange::Note(names) => {
                let (path, list) = (list_of_copies(hub.options), Vec::from_iter(names).join("\n"));
                run_blocking(move || files::write(&path, files::seal(list.as_bytes()))).await?;
            }
            SlotChange::Move { name, lsn } => sql::run(hub, &sql::moving_slot(&name, lsn)).await?,
        }
    }
    Ok(())
}

/// PostgreSQL stops copying all logical slots while one copy is ahead of its original, which
/// happens after a change of the primary. The reader has confirmed the position of the copy, so the
/// original may advance to it. `done` is the last epoch in which no copy was ahead.
pub(crate) async fn advance_originals(hub: &Hub, done: &mut Epoch) -> Result<()> {
    let epoch = hub.keeper().epoch();
    let moves = hub.running_instance()?.configured.moves_slots();
    if *done == epoch || !moves || !takes_sql(hub) {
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
    if copies.is_empty() || with_timeout(LIMIT, advance).await? == ["0"] {
        *done = epoch;
    }
    Ok(())
}

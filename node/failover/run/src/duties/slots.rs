//! Lets the replication slots of the operator's programs survive a change of the primary.
//!
//! The pulses list the physical slots, and each standby keeps copies of them. PostgreSQL copies
//! logical slots itself (`postgres/logical.rs`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_run_types::control::FOLDER;
use pgraft_supervisor::Phase;

use crate::duties::Duties;
use crate::link::local;
use crate::link::protocol::Slots;
use crate::postgres::{family, logical, wire};
use crate::scope::{aside, in_time};
use crate::trouble::{Result, passing};
use crate::{files, sql};

/// In the file `state` of a slot, in PostgreSQL 14 to 18: the place of database and persistency,
/// which are zero for a permanent physical slot, and that of `restart_lsn`.
const KIND: usize = 80;
const RESTART: usize = 96;
const LIMIT: Duration = Duration::from_secs(60);
/// For statements that hold up a promotion, or the news about other slots.
const SHORT_LIMIT: Duration = Duration::from_secs(3);
const REMEDY: &str = "repair the file or drop the slot on this server";
/// The permanent physical slots, as the running server knows them.
const IN_MEMORY: &str = "
    SELECT coalesce(json_object_agg(slot_name, coalesce(restart_lsn - '0/0', 0)), '{}')
      FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary";

/// PostgreSQL saves the positions at each checkpoint, before it removes WAL.
fn physical(pgdata: &Path) -> Result<Slots> {
    let mut all = Slots::new();
    for name in sql::other_slots(pgdata)?.into_iter().filter(|it| is_users(it)) {
        let Some(state) = logical::intact_state(pgdata, &name)? else { continue };
        let number = |at: usize| Some(u64::from_ne_bytes(*state.get(at..)?.first_chunk()?));
        if let (Some(0), Some(lsn)) = (number(KIND), number(RESTART)) {
            all.insert(name, lsn);
        }
    }
    Ok(all)
}

async fn physical_in_memory(server: &Duties) -> Result<Slots> {
    let all: Slots = sql::glance(server, None, IN_MEMORY).await?.or_else(|it| passing(it.text))?;
    Ok(all.into_iter().filter(|(name, _)| is_users(name)).collect())
}

/// A slot can get its first position from its reader, and its file has none until the next
/// checkpoint. The copies must keep WAL before then, and so must this server after a crash.
async fn add_first_positions(server: &Duties, slots: &mut Slots) {
    if slots.values().all(|lsn| *lsn > 0) {
        return;
    }
    let (before, mut is_new) = (server.primary_slots().unwrap_or_default(), false);
    let asked = in_time(SHORT_LIMIT, physical_in_memory(server)).await;
    for (name, lsn) in slots.iter_mut().filter(|(_, lsn)| **lsn == 0) {
        *lsn = asked.as_ref().unwrap_or(&before).get(name).copied().unwrap_or(0);
        is_new |= *lsn > 0 && before.get(name).is_none_or(|it| *it == 0);
    }
    // Only once, because each request occupies a connection until its checkpoint ends.
    if is_new {
        let _goes_on = in_time(SHORT_LIMIT, sql::run(server, "CHECKPOINT")).await;
    }
}

fn is_users(name: &str) -> bool {
    !name.starts_with("pgraft_") && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
}

fn takes_sql(server: &Duties) -> bool {
    server.keeper().has_caught_up() && family::is_ready(&server.options.pgdata)
}

/// The text of [`list_of_copies`]. A damaged list names no slot, so none is dropped because of it.
pub(super) fn copies_in(path: &Path) -> Result<String> {
    let bytes = files::read(path)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(files::unseal(&bytes).unwrap_or_default()).into_owned())
}

/// The file that lists the slots which follow the primary. Others were created on this standby, and
/// are left alone.
pub(super) fn list_of_copies(server: &Duties) -> PathBuf {
    server.options.data_dir.join(FOLDER).join("slots")
}

/// On a promoted server, before its first pulse: creates the listed slots that it lacks, as after
/// a rewind or a copy. Otherwise the standbys would drop their copies, too.
pub(crate) async fn create_missing(server: &Duties) -> Result<()> {
    let (pgdata, path) = (server.options.pgdata.clone(), list_of_copies(server));
    let (listed, own) = aside(move || (copies_in(&path), sql::other_slots(&pgdata))).await;
    let (listed, own) = (listed?, BTreeSet::from_iter(own?));
    let missing = Vec::from_iter(listed.lines().filter(|it| is_users(it) && !own.contains(*it)));
    if !missing.is_empty() {
        let statements = Vec::from_iter(missing.iter().map(|name| sql::moving_slot(name, 1)));
        in_time(SHORT_LIMIT, sql::run(server, &statements.join(";"))).await?;
        tracing::warn!("created lost slots again, without their older WAL: {}", missing.join(", "));
    }
    Ok(())
}

/// Keeps at most `room` copies, and prefers those that exist.
fn limit_copies(wanted: &mut Slots, existing: &BTreeSet<&str>, room: usize) {
    let mut all = Vec::from_iter(std::mem::take(wanted));
    all.sort_by_key(|(name, _)| !existing.contains(&**name));
    wanted.extend(all.into_iter().take(room));
}

/// The process, the number of slots in use or reserved, and the primary's slots of the last time.
type Done = Option<(u32, usize, Slots)>;

/// A damaged file is reported, because it would prevent the next start. But the slots must
/// still follow the primary, so PostgreSQL is asked for them.
pub(crate) async fn follow(server: &Duties, done: &mut Done) -> Result<()> {
    let (pgdata, leads) =
        (server.options.pgdata.clone(), server.keeper().phase() == Phase::Primary);
    let Some(process) = server.instance() else { return Ok(()) };
    let epoch = server.keeper().epoch();
    let (saved, all) = aside(move || (physical(&pgdata), sql::other_slots(&pgdata))).await;
    let taken = all?.len() + sql::reserved_slots(server, &process.configured);
    let mut own = match &saved {
        Ok(own) => own.clone(),
        Err(why) => in_time(LIMIT, physical_in_memory(server)).await.map_err(|_| why.clone())?,
    };
    server.own_slots.replace((process.pid, own.keys().cloned().collect()));
    if leads {
        add_first_positions(server, &mut own).await;
        server.slots.replace((epoch, Some(own.clone())));
    }
    let updated = update_copies(server, &own, leads, (process.pid, taken), done).await;
    saved.or_else(|why| passing(format!("{why}; {REMEDY}, or PostgreSQL cannot start again")))?;
    updated
}

async fn update_copies(
    server: &Duties,
    own: &Slots,
    leads: bool,
    (pid, taken): (u32, usize),
    done: &mut Done,
) -> Result<()> {
    let Some(mut wanted) = server.primary_slots() else { return Ok(()) };
    // The slot of a standby cannot pass its replay.
    wanted.values_mut().for_each(|lsn| *lsn = server.keeper().replayed().min(*lsn));
    let now = Some((pid, taken, wanted.clone()));
    if *done == now || !(leads || takes_sql(server)) {
        return Ok(());
    }
    let path = list_of_copies(server);
    let text = copies_in(&path)?;
    let known: BTreeSet<&str> = text.lines().filter(|name| own.contains_key(*name)).collect();
    wanted
        .retain(|it, _| is_users(it) && (leads || known.contains(&**it) || !own.contains_key(it)));
    if !leads && !wanted.is_empty() {
        let limit = sql::row(server, "SHOW max_replication_slots").await?.concat();
        let limit = limit.parse().unwrap_or(usize::MAX);
        limit_copies(&mut wanted, &known, limit.saturating_sub(taken.saturating_sub(known.len())));
    }
    for name in known.iter().filter(|name| !wanted.contains_key(**name)) {
        sql::run(server, &format!("SELECT pg_drop_replication_slot('{name}')")).await?;
    }
    let list = Vec::from_iter(wanted.keys().cloned()).join("\n");
    if list != text {
        aside(move || files::write(&path, files::seal(list.as_bytes()))).await?;
    }
    for (name, lsn) in wanted.iter().filter(|_| !leads) {
        sql::run(server, &sql::moving_slot(name, *lsn)).await?;
    }
    *done = now;
    Ok(())
}

/// PostgreSQL stops copying all logical slots while one copy is ahead of its original, which
/// happens after a change of the primary. The reader has confirmed the position of the copy, so the
/// original may advance to it. `done` is the last epoch in which no copy was ahead.
pub(crate) async fn advance_originals(server: &Duties, done: &mut u64) -> Result<()> {
    let epoch = server.keeper().epoch();
    let moves = server.running()?.configured.moves_slots();
    if *done == epoch || !moves || !takes_sql(server) {
        return Ok(());
    }
    let copies =
        "SELECT string_agg(format('(%L, %L::pg_lsn)', slot_name, confirmed_flush_lsn), ',')
        FROM pg_replication_slots WHERE synced AND NOT temporary AND invalidation_reason IS NULL";
    let copies = sql::row(server, copies).await?.concat();
    let behind = format!(
        "FROM pg_replication_slots JOIN (VALUES {copies}) copies (slot_name, lsn) USING (slot_name)
         WHERE failover AND invalidation_reason IS NULL AND confirmed_flush_lsn < lsn"
    );
    let advance = async {
        let socket = local::socket(server, local::TOOL_PORT);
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
    if copies.is_empty() || in_time(LIMIT, advance).await? == ["0"] {
        *done = epoch;
    }
    Ok(())
}

//! Replication slots of the operator's programs.

use pgraft_servers::Process;
use pgraft_servers::network::host;

use super::rewind::{diverge, rewinding};
use super::{begin_three, require, roles};
use crate::cluster::{Cluster, GATE, pairs};
use crate::site::at;

pub(super) const NAMES: &str = "SELECT string_agg(slot_name, ',' ORDER BY slot_name) \
    FROM pg_replication_slots WHERE slot_name !~ '^pgraft' AND NOT temporary";

pub(super) fn physical(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // An unplanned checkpoint would store the positions of the slots.
    cluster.members.values_mut().for_each(|member| member.settings.push("max_wal_size=1GB"));
    let [a, b, c] = begin_three(cluster)?;
    let create = |name| format!("SELECT pg_create_physical_replication_slot('{name}', true)");
    cluster.sql(a, &create("backup"))?;
    let advance = "SELECT end_lsn FROM pg_replication_slot_advance('backup', pg_current_wal_lsn())";
    [b, c].iter().try_for_each(|node| cluster.wait_for_sql(*node, NAMES, "backup"))?;
    let lsn = cluster.sql(a, advance)?;
    cluster.sql(a, "CHECKPOINT")?;
    let place = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'backup'";
    [b, c].iter().try_for_each(|node| cluster.wait_for_sql(*node, place, &lsn))?;
    reserve_by_reading(cluster, a, b)?;
    [b, c].iter().try_for_each(|node| cluster.wait_for_sql(*node, NAMES, "backup"))?;
    rewinding(cluster, a, |cluster| diverge(cluster, a).map(drop))?;
    let new = cluster.settle()?;
    require(cluster.sql(new, place)? == lsn, "the slot has moved in the failover")?;
    cluster.wait_for_sql(a, NAMES, "backup")?;
    cluster.sql(a, &create("local"))?;
    cluster.sql(new, "SELECT pg_drop_replication_slot('backup')")?;
    cluster.wait_for_sql(a, NAMES, "local")?;

    // An unreadable file of a slot, on the primary and on a standby, keeps no slot from following.
    cluster.sql(new, &format!("{}, pg_create_physical_replication_slot('idle')", create("old")))?;
    cluster.wait_for_sql(a, NAMES, "idle,local,old")?;
    for node in [new, a] {
        cluster.shell(node, "chmod 0 pg_replslot/idle/state")?;
        cluster.until("the status names the file", |it| {
            it.own(node).note.contains("idle/state: Permission denied")
        })?;
    }
    cluster.sql(new, &format!("{}, pg_drop_replication_slot('old')", create("later")))?;
    cluster.wait_for_sql(a, NAMES, "idle,later,local")?;
    for node in [new, a] {
        cluster.shell(node, "chmod 600 pg_replslot/*/state")?;
    }
    cluster.sql(a, "SELECT pg_drop_replication_slot('local')")?;
    lose_files(cluster, new)
}

/// The slot of `pg_receivewal` has no position until it is read, and then has one only in memory.
fn reserve_by_reading(cluster: &mut Cluster<'_>, primary: u64, standby: u64) -> Result<(), String> {
    cluster.sql(primary, "SELECT pg_create_physical_replication_slot('read')")?;
    let keeps = "SELECT restart_lsn IS NOT NULL FROM pg_replication_slots WHERE slot_name = 'read'";
    cluster.wait_for_sql(standby, keeps, "f")?;
    let mut command = cluster.site.command("pg_receivewal");
    let home = cluster.members[&primary].home.clone();
    command.args(["-h", &host(primary), "-U", "postgres", "-S", "read", "--synchronous", "-D"]);
    let log = home.join("reader.log");
    let reader = Process::start(command.arg(&home), &log).map_err(at(&log))?;
    cluster.wait_for_sql(standby, keeps, "t")?;
    let survives_crash =
        "SELECT pg_read_binary_file('pg_replslot/read/state', 96, 8) <> int8send(0)";
    cluster.wait_for_sql(primary, survives_crash, "t")?;
    drop(reader);
    cluster.until("the slot is dropped", |it| {
        it.sql(primary, "SELECT pg_drop_replication_slot('read')").is_ok()
    })
}

/// The slots `idle` and `later` stay in the cluster when one server loses their files.
fn lose_files(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let [a, b, c] = roles(cluster, primary);
    cluster.wait_for_sql(b, NAMES, "idle,later")?;
    // A rewind or a copy removes all slots, and the primary can fail before its next pulse.
    let cut = cluster.cut(pairs(&[a], &[c]), GATE)?;
    cluster.sql(a, "CREATE TABLE only_on_two ()")?;
    cluster.kill(&[a, b]);
    cluster.shell(b, "rm -r pg_replslot/*")?;
    cluster.heal(cut)?;
    let since_us = cluster.journal.now_us();
    cluster.start(b)?;
    cluster.resumption(since_us, |server| server == b)?;
    require(cluster.sql(b, NAMES)? == "idle,later", "the new primary lacks the slots")?;

    cluster.shell(b, "rm pg_replslot/idle/state")?;
    cluster.until("the status names the file", |it| it.own(b).note.contains("idle/state is"))?;
    cluster.sql(b, "SELECT pg_drop_replication_slot('later')")?;
    cluster.wait_for_sql(c, NAMES, "idle")?;
    cluster.sql(b, "SELECT pg_drop_replication_slot('idle')")?;
    cluster.recover().map(drop)
}

/// The slot of the former primary is ahead of its copy on the new one.
pub(super) fn logical_ahead(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if cluster.site.installation.major < 17 {
        cluster.is_skipped = true;
        cluster.note("this needs PostgreSQL 17 or later".to_owned());
        return Ok(());
    }
    cluster.members.values_mut().for_each(|member| member.settings.push("wal_level=logical"));
    let [a, b, _] = begin_three(cluster)?;
    cluster.sql(
        a,
        "SELECT pg_create_logical_replication_slot('idle', 'pgoutput', failover => true)",
    )?;
    let advance = "SELECT end_lsn FROM pg_log_standby_snapshot(), \
                   pg_replication_slot_advance('idle', pg_current_wal_flush_lsn())";
    cluster.until("the standby has the slot", |it| {
        it.sql(a, advance).is_ok() && it.sql(b, NAMES).is_ok_and(|names| names == "idle")
    })?;
    // PostgreSQL starts this worker at most once in ten seconds.
    cluster.process(b).signal_titled("slotsync", libc::SIGTERM);
    cluster.commit(10)?;
    let lsn = cluster.sql(a, advance)?;
    cluster.lead(b)?;
    let place = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'idle'";
    cluster.wait_for_sql(b, place, &lsn)
}

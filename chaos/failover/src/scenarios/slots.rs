//! Replication slots through changes of the primary.

use pgraft_servers::Process;
use pgraft_servers::network::host;

use super::rewind::{diverge, rewinding};
use super::{begin_three, refusal, require, require_words, roles, wal_record};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, GATE, pairs};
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

/// Returns whether PostgreSQL can copy logical slots. Otherwise the scenario is skipped.
fn use_logical_slots(cluster: &mut Cluster<'_>) -> bool {
    if cluster.site.installation.major < 17 {
        cluster.is_skipped = true;
        cluster.note("this needs PostgreSQL 17 or later".to_owned());
    }
    cluster.members.values_mut().for_each(|member| member.settings.push("wal_level=logical"));
    !cluster.is_skipped
}

/// The slot of the former primary is ahead of its copy on the new one.
pub(super) fn logical_ahead(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !use_logical_slots(cluster) {
        return Ok(());
    }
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

/// No planned change loses the slot of a reader that is idle.
pub(super) fn idle_reader(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const LACKS: &str = "lacks the logical slot feed";
    if !use_logical_slots(cluster) {
        return Ok(());
    }
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = begin_three(cluster)?;
    cluster.slow_clients_down();
    let create = "SELECT pg_create_logical_replication_slot";
    cluster.sql(a, &format!("{create}('feed', 'test_decoding', failover => true)"))?;
    let changes =
        |how| format!("SELECT count(*) FROM pg_logical_slot_{how}_changes('feed', NULL, NULL)");
    let has_unread_change = |it: &mut Cluster<'_>, prefix| {
        require(it.settle()? == a, &format!("n{a} is not the primary"))?;
        it.wait_for_sql(a, &format!("{} WHERE data ~ 'prefix: {prefix}'", changes("peek")), "1")
    };
    let write = |prefix| format!("SELECT pg_logical_emit_message(true, '{prefix}', '')");
    cluster.sql(a, &write("first"))?;
    [b, c].into_iter().try_for_each(|node| lose_slots(cluster, node))?;
    cluster.status_says(a, LACKS)?;
    cluster.sql(a, &format!("{create}('plain', 'test_decoding')"))?;
    cluster.until("the status has both slots", |it| !it.own(a).local_slots.is_empty())?;
    let why = refusal(cluster.pgraft(c, &format!("failover switch n{b}")))?;
    require_words(&why, &[&format!("stay on n{a}: plain"), "serves on", LACKS, "drop the slot"])?;
    cluster.sql(a, "SELECT pg_drop_replication_slot('plain')")?;
    cluster.pgraft(a, "failover restart")?;
    has_unread_change(cluster, "first")?;

    let _switch = cluster.begin_pgraft(a, &format!("failover switch n{b}"))?;
    cluster.until("the primary waits", |it| it.own(a).note.contains(LACKS))?;
    cluster.until("the reader has made way for the switchover", |it| {
        let _fails_after_it = it.sql(a, &changes("get"));
        it.appointed(b) == Some(b)
    })?;
    cluster.settle()?;
    cluster.until("the new primary has the slot", |it| it.sql(b, &changes("get")).is_ok())?;
    cluster.sql(b, &write("second"))?;

    // A stop passes over the preferred standby.
    lose_slots(cluster, c)?;
    cluster.pgraft(b, &format!("failover prefer n{c}"))?;
    cluster.stop(b)?;
    cluster.recover()?;
    has_unread_change(cluster, "second")
}

/// A rewind or a copy has the same effect. The standby gets no slot that is older than its start.
fn lose_slots(cluster: &mut Cluster<'_>, standby: u64) -> Result<(), String> {
    cluster.commit(20)?;
    cluster.stop(standby)?;
    cluster.shell(standby, "rm -rf pg_replslot/*")?;
    cluster.recover().map(drop)
}

/// A standby misses two switchovers, and a `reinit` of the other one waits for its return.
pub(super) fn long_absence(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let settings = ["wal_keep_size=2MB", "min_wal_size=2MB", "hot_standby_feedback=on"];
    cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    let [a, b, c] = begin_three(cluster)?;
    cluster.slow_clients_down();
    let slot =
        format!("FROM pg_replication_slots WHERE slot_name = 'pgraft_{}'", cluster.own(c).id);
    cluster.wait_for_sql(a, &format!("SELECT xmin IS NOT NULL {slot}"), "t")?;
    cluster.wait_for_sql(b, &format!("SELECT count(*) {slot}"), "1")?;
    cluster.stop(c)?;
    let copies = [b, c].map(|node| cluster.count(&[node], COPY));
    for (old, new) in [(a, b), (b, a)] {
        for _ in 0..3 {
            cluster.sql(old, &wal_record(4 << 20))?;
            [old, new].iter().try_for_each(|node| cluster.sql(*node, "CHECKPOINT").map(drop))?;
        }
        let switch = format!("failover switch n{new}");
        cluster.until("the switchover succeeds", |it| it.pgraft(new, &switch).is_ok())?;
        cluster.wait_for_sql(old, &format!("SELECT xmin IS NULL {slot}"), "t")?;
        cluster.commit(5)?;
    }

    // No command takes the last standby away.
    require_words(&cluster.pgraft(a, &format!("failover role n{b} copy"))?, &["when enough"])?;
    cluster.commit(5)?;
    cluster.pgraft(a, &format!("failover role n{b} voter"))?;
    let need = format!("commits need n{b} until n{c} has caught up");
    require_words(&cluster.pgraft(b, &format!("failover reinit n{b}"))?, &[&need])?;
    cluster.until("the copy waits", |it| it.own(b).note.contains(&need))?;
    cluster.commit(5)?;
    cluster.start(c)?;
    cluster.until("the copy follows", |it| it.count(&[b], COPY) > copies[0])?;
    cluster.recover()?;
    require(cluster.count(&[c], COPY) == copies[1], "the absent standby was copied")?;
    let end = cluster.sql(a, "SELECT pg_current_wal_lsn()")?;
    let has_passed = format!("SELECT restart_lsn > '{end}' {slot}");
    cluster.wait_for_sql(a, &has_passed, "t")?;
    cluster.sql(a, "CHECKPOINT")?;
    cluster.wait_for_sql(b, &has_passed, "t")
}

//! Scenarios for replication slots through changes of the primary. `pgraft run` mirrors the user's
//! physical slots on the standbys, and PostgreSQL 17 synchronizes logical failover slots. Slots
//! named `pgraft_ID` keep the WAL for the cluster's own servers.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. A slot's *reader* is the
//! client that consumes its WAL. In the code, `a` is the primary at the start, and `b` and `c` are
//! its standbys.

use pgraft_servers::Process;
use pgraft_servers::network::host;

use super::rewind::{fail_over_with_diverged_wal, require_rewind};
use super::{
    bootstrap_three, primary_and_standbys, require, require_any_of, require_refusal,
    sql_writing_wal,
};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, PG_BASEBACKUP, links_between};
use crate::testbed::at;

pub(super) const USER_SLOT_NAMES: &str = "SELECT string_agg(slot_name, ',' ORDER BY slot_name) \
    FROM pg_replication_slots WHERE slot_name !~ '^pgraft' AND NOT temporary";

/// The standbys must follow when a physical slot is created, advanced and dropped, also after a
/// failover. A slot that was created on a standby must stay.
pub(super) fn physical(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // An unplanned checkpoint would store the positions of the slots.
    cluster.members.values_mut().for_each(|member| member.settings.push("max_wal_size=1GB"));
    let [a, b, c] = bootstrap_three(cluster)?;
    // With `true`, the slot reserves WAL at once.
    let create = |name| format!("SELECT pg_create_physical_replication_slot('{name}', true)");
    cluster.sql(a, &create("backup"))?;
    let advance = "SELECT end_lsn FROM pg_replication_slot_advance('backup', pg_current_wal_lsn())";
    [b, c].iter().try_for_each(|node| cluster.wait_for_sql(*node, USER_SLOT_NAMES, "backup"))?;
    let lsn = cluster.sql(a, advance)?;
    cluster.sql(a, "CHECKPOINT")?;
    let place = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'backup'";
    [b, c].iter().try_for_each(|node| cluster.wait_for_sql(*node, place, &lsn))?;
    check_slot_reserved_by_reader(cluster, a, b)?;
    [b, c].iter().try_for_each(|node| cluster.wait_for_sql(*node, USER_SLOT_NAMES, "backup"))?;
    // The slot keeps its position in a failover, and returns to `a`, whose rewind removes it.
    require_rewind(cluster, a, |cluster| fail_over_with_diverged_wal(cluster, a).map(drop))?;
    let new = cluster.wait_until_stable()?;
    require(cluster.sql(new, place)? == lsn, "the slot has moved in the failover")?;
    cluster.wait_for_sql(a, USER_SLOT_NAMES, "backup")?;
    // `a` is a standby now. It must drop the mirrored slot, but keep its own.
    cluster.sql(a, &create("local"))?;
    cluster.sql(new, "SELECT pg_drop_replication_slot('backup')")?;
    cluster.wait_for_sql(a, USER_SLOT_NAMES, "local")?;
    check_damaged_list(cluster, new, a)?;

    // The state file of the slot `idle` becomes unreadable on the primary and on the standby `a`.
    // Both must report that, and `a` must still mirror the creation and the drop of other slots.
    cluster.sql(new, &format!("{}, pg_create_physical_replication_slot('idle')", create("old")))?;
    cluster.wait_for_sql(a, USER_SLOT_NAMES, "idle,local,old")?;
    for node in [new, a] {
        cluster.shell(node, "chmod 0 pg_replslot/idle/state")?;
        cluster.wait_until("the status names the file", |it| {
            it.status_of(node).note.contains("idle/state: Permission denied")
        })?;
    }
    cluster.sql(new, &format!("{}, pg_drop_replication_slot('old')", create("later")))?;
    cluster.wait_for_sql(a, USER_SLOT_NAMES, "idle,later,local")?;
    for node in [new, a] {
        cluster.shell(node, "chmod 600 pg_replslot/*/state")?;
    }
    cluster.sql(a, "SELECT pg_drop_replication_slot('local')")?;
    check_lost_slot_files(cluster, new)
}

/// The slot of `pg_receivewal` has no position until it is read, and then has one only in memory.
/// The position must reach the standby, and the primary's disk.
fn check_slot_reserved_by_reader(
    cluster: &mut Cluster<'_>,
    primary: u64,
    standby: u64,
) -> Result<(), String> {
    cluster.sql(primary, "SELECT pg_create_physical_replication_slot('read')")?;
    let keeps = "SELECT restart_lsn IS NOT NULL FROM pg_replication_slots WHERE slot_name = 'read'";
    cluster.wait_for_sql(standby, keeps, "f")?;
    let mut command = cluster.testbed.command("pg_receivewal");
    let home = cluster.members[&primary].home.clone();
    command.args(["-h", &host(primary), "-U", "postgres", "-S", "read", "--synchronous", "-D"]);
    let log = home.join("reader.log");
    let reader = Process::start(command.arg(&home), &log).map_err(at(&log))?;
    cluster.wait_for_sql(standby, keeps, "t")?;
    // These bytes of the slot's file are its `restart_lsn`.
    let survives_crash =
        "SELECT pg_read_binary_file('pg_replslot/read/state', 96, 8) <> int8send(0)";
    cluster.wait_for_sql(primary, survives_crash, "t")?;
    drop(reader);
    cluster.wait_until("the slot is dropped", |it| {
        it.sql(primary, "SELECT pg_drop_replication_slot('read')").is_ok()
    })
}

/// Whatever happens to its list of duplicates, the standby must drop a duplicate when the primary
/// drops the slot, and must keep its own slot `local`.
fn check_damaged_list(cluster: &mut Cluster<'_>, primary: u64, standby: u64) -> Result<(), String> {
    // The first five bytes of the list are the name of the standby's own slot.
    for damage in ["truncate --size=5", "truncate --size=0", "sed --in-place s/feed/feet/", "rm"] {
        cluster.sql(primary, "SELECT pg_create_physical_replication_slot('local_feed', true)")?;
        cluster.wait_for_sql(standby, USER_SLOT_NAMES, "local,local_feed")?;
        cluster.shell(standby, &format!("{damage} ../node/run/slots"))?;
        cluster.sql(primary, "SELECT pg_drop_replication_slot('local_feed')")?;
        cluster.wait_for_sql(standby, USER_SLOT_NAMES, "local")?;
    }
    Ok(())
}

/// The slots `idle` and `later` stay in the cluster when one server loses their files.
fn check_lost_slot_files(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let [a, b, c] = primary_and_standbys(cluster, primary);
    cluster.wait_for_sql(b, USER_SLOT_NAMES, "idle,later")?;
    // A rewind or a base backup removes a standby's slots, and the primary can fail before its next
    // heartbeat lists them again. The `rm` imitates that on `b`, which must nevertheless have both
    // slots once it is promoted. The cut keeps a commit from `c`, so that `b` is the successor.
    let cut = cluster.cut_links(links_between(&[a], &[c]), GATE)?;
    cluster.sql(a, "CREATE TABLE only_on_two ()")?;
    cluster.kill(&[a, b]);
    cluster.shell(b, "rm -r pg_replslot/*")?;
    cluster.heal(cut)?;
    let since_us = cluster.journal.now_us();
    cluster.start(b)?;
    cluster.wait_for_commit_on(since_us, |server| server == b)?;
    require(cluster.sql(b, USER_SLOT_NAMES)? == "idle,later", "the new primary lacks the slots")?;

    // A file that is missing on the primary must not count as a drop of its slot. So when `c` has
    // mirrored the real drop of `later`, it must still have `idle`.
    cluster.shell(b, "rm pg_replslot/idle/state")?;
    cluster.wait_until("the status names the file", |it| {
        it.status_of(b).note.contains("idle/state is")
    })?;
    cluster.sql(b, "SELECT pg_drop_replication_slot('later')")?;
    cluster.wait_for_sql(c, USER_SLOT_NAMES, "idle")?;
    cluster.sql(b, "SELECT pg_drop_replication_slot('idle')")?;
    cluster.heal_and_start_all().map(drop)
}

/// Sets `wal_level = logical`. If this PostgreSQL cannot synchronize logical slots, marks the
/// scenario as skipped and returns false.
fn use_logical_slots(cluster: &mut Cluster<'_>) -> bool {
    if cluster.testbed.installation.major < 17 {
        cluster.is_skipped = true;
        cluster.add_to_report("this needs PostgreSQL 17 or later".to_owned());
    }
    cluster.members.values_mut().for_each(|member| member.settings.push("wal_level=logical"));
    !cluster.is_skipped
}

/// A logical slot is further on the primary than on the standby when a switchover begins. The new
/// primary must have the later position.
pub(super) fn logical_ahead(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !use_logical_slots(cluster) {
        return Ok(());
    }
    let [a, b, _] = bootstrap_three(cluster)?;
    cluster.sql(
        a,
        "SELECT pg_create_logical_replication_slot('idle', 'pgoutput', failover => true)",
    )?;
    let advance = "SELECT end_lsn FROM pg_log_standby_snapshot(), \
                   pg_replication_slot_advance('idle', pg_current_wal_flush_lsn())";
    cluster.wait_until("the standby has the slot", |it| {
        it.sql(a, advance).is_ok() && it.sql(b, USER_SLOT_NAMES).is_ok_and(|names| names == "idle")
    })?;
    // End the standby's synchronization, so that its slot stays behind. PostgreSQL starts this
    // worker at most once in ten seconds.
    cluster.process(b).signal_titled("slotsync", libc::SIGTERM);
    cluster.wait_for_commits(10)?;
    let lsn = cluster.sql(a, advance)?;
    cluster.make_primary(b)?;
    let place = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'idle'";
    cluster.wait_for_sql(b, place, &lsn)
}

/// No planned change loses the slot of a reader that is idle. While the standbys lack it, a
/// switchover must wait or be refused, and a restart must keep the primary.
pub(super) fn idle_reader(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const LACKS: &str = "lacks the logical slot feed";
    if !use_logical_slots(cluster) {
        return Ok(());
    }
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    let create = "SELECT pg_create_logical_replication_slot";
    cluster.sql(a, &format!("{create}('feed', 'test_decoding', failover => true)"))?;
    // `how` is `peek`, which leaves the slot where it is, or `get`, which advances it.
    let changes =
        |how| format!("SELECT count(*) FROM pg_logical_slot_{how}_changes('feed', NULL, NULL)");
    // `a` must be the primary, and its slot must still offer the message that `write` has emitted
    // with this prefix.
    let require_unread_on_a = |it: &mut Cluster<'_>, prefix| {
        require(it.wait_until_stable()? == a, &format!("n{a} is not the primary"))
            .map_err(it.note_stall())?;
        it.wait_for_sql(a, &format!("{} WHERE data ~ 'prefix: {prefix}'", changes("peek")), "1")
    };
    let write = |prefix| format!("SELECT pg_logical_emit_message(true, '{prefix}', '')");
    // Both standbys lack the slot: a switchover is refused, and a restart keeps the primary.
    cluster.sql(a, &write("first"))?;
    [b, c].into_iter().try_for_each(|node| lose_slots(cluster, node))?;
    cluster.wait_for_status_text(a, LACKS)?;
    // A slot without `failover` is never synchronized. The status lists it as `local`.
    cluster.sql(a, &format!("{create}('plain', 'test_decoding')"))?;
    cluster
        .wait_until("the status has both slots", |it| !it.status_of(a).slots.local.is_empty())?;
    let why = require_refusal(cluster.pgraft(c, &format!("failover switch n{b}")))?;
    require_any_of(&why, &[&format!("stay on n{a}: plain"), "serves on", LACKS, "drop the slot"])?;
    cluster.sql(a, "SELECT pg_drop_replication_slot('plain')")?;
    cluster.pgraft(a, "failover restart")?;
    require_unread_on_a(cluster, "first")?;

    // A waiting switchover completes when the reader advances the slot.
    let _switch = cluster.spawn_pgraft(a, &format!("failover switch n{b}"))?;
    cluster.wait_until("the primary waits", |it| it.status_of(a).note.contains(LACKS))?;
    cluster.wait_until("the reader has made way for the switchover", |it| {
        let _fails_after_switchover = it.sql(a, &changes("get"));
        it.appointed_primary(b) == Some(b)
    })?;
    cluster.wait_until_stable()?;
    cluster.wait_until("the new primary has the slot", |it| it.sql(b, &changes("get")).is_ok())?;
    cluster.sql(b, &write("second"))?;

    // A stop of `b` hands over to `a`, because the preferred standby `c` lacks the slot.
    lose_slots(cluster, c)?;
    cluster.pgraft(b, &format!("failover prefer n{c}"))?;
    cluster.stop(b)?;
    cluster.heal_and_start_all()?;
    require_unread_on_a(cluster, "second")
}

/// Removes the slots of a standby, as a rewind or a base backup does. It cannot synchronize a
/// logical slot again until the reader has advanced it.
fn lose_slots(cluster: &mut Cluster<'_>, standby: u64) -> Result<(), String> {
    cluster.wait_for_commits(20)?;
    cluster.stop(standby)?;
    cluster.shell(standby, "rm -rf pg_replslot/*")?;
    cluster.heal_and_start_all().map(drop)
}

/// The stopped standby `c` misses two switchovers. Each primary must keep the WAL for it, so that
/// it needs no base backup. A `reinit` of `b`, which replaces its data directory by a base backup,
/// must wait until `c` is back.
pub(super) fn long_absence(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let settings = ["wal_keep_size=2MB", "min_wal_size=2MB", "hot_standby_feedback=on"];
    cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    let slot =
        format!("FROM pg_replication_slots WHERE slot_name = 'pgraft_{}'", cluster.status_of(c).id);
    // `slot` selects the slot for `c`. The standby `b` must have it too, as a possible primary.
    cluster.wait_for_sql(a, &format!("SELECT xmin IS NOT NULL {slot}"), "t")?;
    cluster.wait_for_sql(b, &format!("SELECT count(*) {slot}"), "1")?;
    cluster.stop(c)?;
    let [backups_of_b, backups_of_c] =
        [b, c].map(|node| cluster.count_starts(&[node], PG_BASEBACKUP));
    for (old, new) in [(a, b), (b, a)] {
        // 12 MB is far more than `wal_keep_size`, so only the slot keeps this WAL.
        for _ in 0..3 {
            cluster.sql(old, &sql_writing_wal(4 << 20))?;
            [old, new].iter().try_for_each(|node| cluster.sql(*node, "CHECKPOINT").map(drop))?;
        }
        let switch = format!("failover switch n{new}");
        cluster.wait_until("the switchover succeeds", |it| it.pgraft(new, &switch).is_ok())?;
        // The former primary's slot must not go on holding back VACUUM.
        cluster.wait_for_sql(old, &format!("SELECT xmin IS NULL {slot}"), "t")?;
        cluster.wait_for_commits(5)?;
    }

    // Commits now depend on `b` alone, so two commands must be put off. `role copy` would make `b`
    // an asynchronous standby, and only promises that for "when enough voters are near";
    // `role voter` withdraws the request. `reinit` would stop `b` for a base backup, which the
    // texts below also call a copy.
    require_any_of(&cluster.pgraft(a, &format!("failover role n{b} copy"))?, &["when enough"])?;
    cluster.wait_for_commits(5)?;
    cluster.pgraft(a, &format!("failover role n{b} voter"))?;
    let need = format!("commits need n{b} until n{c} has caught up");
    require_any_of(&cluster.pgraft(b, &format!("failover reinit n{b}"))?, &[&need])?;
    cluster.wait_until("the copy waits", |it| it.status_of(b).note.contains(&need))?;
    cluster.wait_for_commits(5)?;
    cluster.start(c)?;
    cluster
        .wait_until("the copy follows", |it| it.count_starts(&[b], PG_BASEBACKUP) > backups_of_b)?;
    cluster.heal_and_start_all()?;
    require(
        cluster.count_starts(&[c], PG_BASEBACKUP) == backups_of_c,
        "the absent standby was copied",
    )?;
    // Now that `c` is back, its slot must advance on the primary and on the other standby.
    let end = cluster.sql(a, "SELECT pg_current_wal_lsn()")?;
    let has_passed = format!("SELECT restart_lsn > '{end}' {slot}");
    cluster.wait_for_sql(a, &has_passed, "t")?;
    cluster.sql(a, "CHECKPOINT")?;
    cluster.wait_for_sql(b, &has_passed, "t")
}

//! `pgraft failover upgrade`.

use std::fs;

use pgraft_servers::Process;
use pgraft_servers::network::host;

use super::super::backups::{Tool, hold};
use super::super::{pools, require, require_words, tools};
use super::{
    REFUSED, all_have, back_up, begin, check_outside, has_no_shelves, has_whole_archive, mark,
    on_primary, restore, says, takes_undo_back, write_outside,
};
use crate::cluster::{Cluster, seconds};
use crate::site::at;

/// `pg_upgrade` keeps the old extension, but neither the origin nor the statistics.
const UNUSUAL: &str = "
    CREATE EXTENSION pg_stat_statements VERSION '1.8';
    CREATE VIEW slow AS SELECT blk_read_time FROM pg_stat_statements;
    SELECT pg_replication_origin_create('warehouse');
    ALTER ROLE ALL SET jit = off;
    CREATE TABLE visits (town int, zip int) PARTITION BY RANGE (town);
    CREATE TABLE rest PARTITION OF visits DEFAULT;
    INSERT INTO visits VALUES (1, 1), (2, 2);
    CREATE STATISTICS places ON town, zip FROM visits";

/// The words of the command. Without a later version, the scenario is skipped.
pub(super) fn command(cluster: &mut Cluster<'_>) -> Option<String> {
    let bindir = cluster.site.options.upgrade_to.as_ref();
    if bindir.is_none() {
        cluster.is_skipped = true;
        cluster.note("this needs --upgrade-to".to_owned());
    }
    bindir.map(|it| format!("upgrade --bindir {}", it.display()))
}

pub(super) fn is_upgraded(cluster: &mut Cluster<'_>) -> Result<bool, String> {
    let old = cluster.site.installation.major.to_string();
    Ok(!on_primary(cluster, "SHOW server_version")?.starts_with(&old))
}

pub(crate) fn and_back(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = command(cluster) else { return Ok(()) };
    let (tool, keeps_logical) = (Tool::plain(cluster), cluster.site.installation.major >= 17);
    cluster.members.values_mut().for_each(|it| it.settings.push("wal_level=logical"));
    begin(cluster, &tool, true)?;
    mark(cluster, "a")?;
    write_outside(cluster)?;
    finds_obstacles(cluster, &upgrade, keeps_logical)?;

    let reader = cluster.site.installation.programs().join("pg_recvlogical");
    let words = format!("-h {} -U postgres -d postgres -S feed --start -s1 -F1 -f -", host(1));
    let reader = tools::start(cluster, 1, &reader, &Vec::from_iter(words.split(' ')))?;
    cluster.wait_for_sql(1, "SELECT active FROM pg_replication_slots WHERE plugin > ''", "t")?;
    cluster.sql(1, UNUSUAL)?;
    says(
        cluster,
        &upgrade,
        &["theirs", "feed", "warehouse", "SET jit", "recovery_target_timeline = "],
    )?;
    require(cluster.sql(1, "SELECT count(*) FROM pg_stats_ext")? == "1", "statistics are missing")?;
    drop(reader);
    for node in [2, 3] {
        cluster.shell(node, "test -s pg_replslot/theirs/state")?;
    }
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name IN ('theirs', 'feed')";
    cluster.wait_for_sql(1, slots, if keeps_logical { "2" } else { "1" })?;
    require(is_upgraded(cluster)?, "the old version runs")?;
    all_have(cluster, "a")?;
    cluster.kill(&[3]);
    says(cluster, "upgrade --undo", &["none is lost", if keeps_logical { "feed" } else { "" }])?;
    cluster.start(3)?;
    require(!is_upgraded(cluster)?, "the new version runs")?;
    let logical =
        on_primary(cluster, "SELECT count(*) FROM pg_replication_slots WHERE plugin > ''")?;
    require(logical == "0", "a logical slot has outlived the undo")?;
    all_have(cluster, "a")?;

    // This time, clients write, and the archiver hangs.
    let primary = cluster.recover()?;
    cluster.slow_clients_down();
    hold(cluster, primary, true)?;
    let since_us = cluster.journal.now_us();
    says(cluster, &upgrade, &[])?;
    hold(cluster, primary, false)?;
    cluster.first_timeline = cluster.timeline(primary)?;
    cluster.commit(5)?;
    let pause_us = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.note(format!("writers paused {}", seconds(pause_us)));
    says(cluster, "upgrade --undo", &[REFUSED, "--lose-commits"])?;
    cluster.stop_clients();
    cluster.kill(&cluster.servers());
    cluster.start_all()?;
    require(is_upgraded(cluster)?, "the old version runs after a restart")?;
    check_outside(cluster)?;
    says(cluster, "upgrade --finish", &[])?;
    says(cluster, "upgrade --undo", &[REFUSED, "before --finish"])?;
    all_have(cluster, "a").and_then(|()| has_no_shelves(cluster))
}

fn finds_obstacles(cluster: &mut Cluster<'_>, upgrade: &str, of_slots: bool) -> Result<(), String> {
    cluster.sql(1, "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')")?;
    // `pg_upgrade --check` finds only the table. PostgreSQL 18 lacks the column of the view.
    cluster.sql(
        1,
        "CREATE TABLE odd (it regproc); CREATE VIEW old AS SELECT wal_sync FROM pg_stat_wal",
    )?;
    cluster.shell(2, "mkdir -p pgraft.old/pgsql_tmp.0/other")?;
    let words = [REFUSED, "public.odd.it", "wal_sync", "move it away", "drop them: feed"];
    says(cluster, &format!("{upgrade} --check"), &words[..4 + usize::from(of_slots)])?;
    cluster.shell(2, "rm -r pgraft.old")?;
    cluster.sql(1, "DROP TABLE odd; DROP VIEW old").and_then(|_| has_no_shelves(cluster))
}

/// An upgrade follows a restore, fails, and succeeds. Its archive must then allow a restore.
pub(crate) fn among_restores(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = command(cluster) else { return Ok(()) };
    let (tool, upgrade) = (Tool::plain(cluster), upgrade + " --no-rehearsal");
    begin(cluster, &tool, false)?;
    let from = back_up(cluster, "old", "-Ft")?;
    mark(cluster, "a")?;
    restore::shows(cluster, &format!("now {from}"), "a")?;
    says(cluster, "restore --accept", &[])?;
    on_primary(cluster, "CREATE VIEW old AS SELECT wal_sync FROM pg_stat_wal")?;
    says(cluster, &upgrade, &[REFUSED, "wal_sync"])?;
    on_primary(cluster, "DROP VIEW old")?;
    on_primary(cluster, "CREATE SEQUENCE invoices")?;
    // An interrupted command begins nothing. The next check waits for the end of its rehearsal.
    let socket = cluster.members[&2].data_dir.join("pgraft.sock");
    let interrupt = "timeout 60 sh -c 'until [ -e $PGDATA.pgraft-1 ]; do sleep 0.1; done'; kill $!";
    let call = format!("pgraft --socket {} failover {upgrade}", socket.display());
    cluster.shell(2, &format!("{call} & {interrupt}"))?;
    says(cluster, &format!("{upgrade} --check"), &[])?;
    says(cluster, &upgrade, &["the archive continues"])?;
    on_primary(cluster, "SELECT nextval('invoices')")?;
    says(cluster, "upgrade --undo", &[REFUSED, "--lose-commits"])?;
    back_up(cluster, "new", "-Ft -X none")?;
    mark(cluster, "b")?;
    restore::shows(cluster, &format!("now {from}"), "ab")?;
    says(cluster, "restore --cancel", &[])?;
    takes_undo_back(cluster, "upgrade", "ab")?;
    says(cluster, "upgrade --undo --lose-commits", &["lost: all commits since the upgrade"])?;
    all_have(cluster, "a").and_then(|()| has_whole_archive(cluster))
}

/// The database has 100 MB, or 5 GB with `--full`.
pub(crate) fn alone(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = command(cluster) else { return Ok(()) };
    let Some(_pools) = pools::begin(cluster)? else { return Ok(()) };
    cluster.stop_clients();
    pools::lead_to(cluster, &[1], 1)?;
    let rows = cluster.site.options.missed_megabytes() * 128;
    let table = "CREATE TABLE wide WITH (fillfactor = 10) AS SELECT repeat('x', 500)";
    cluster.sql(1, &format!("{table} FROM generate_series(1, {rows})"))?;
    cluster.settle()?;
    let script = tools::write(cluster, "insert", "INSERT INTO wide VALUES ('');\n\\sleep 50 ms")?;
    let (mut pgbench, log) = (cluster.site.command("pgbench"), cluster.folder.join("said"));
    pgbench.args(format!("-h {} -p 6432 -U postgres -nlc2 -T9999 -f {script}", host(1)).split(' '));
    let writers = Process::start(pgbench.current_dir(&cluster.folder), &log).map_err(at(&log))?;
    says(cluster, &format!("{upgrade} --alone"), &[])?;
    cluster.first_timeline = cluster.timeline(1)?;
    writers.signal(libc::SIGALRM);
    let said = || fs::read_to_string(&log).unwrap_or_default();
    cluster.until("pgbench ends", |_| said().contains("tps = "))?;
    require(!said().contains("error") && is_upgraded(cluster)?, &said())?;
    let longest = "cut -d ' ' -f 3 $PGDATA/pgbench_log.* | sort -n | tail -n 1";
    let pause = seconds(cluster.site.shell(longest, &cluster.folder)?.trim().parse().unwrap_or(0));
    let log = cluster.log(1, 0);
    let own =
        log.lines().find_map(|it| it.split_once("pg_upgrade has taken")).unwrap_or_default().1;
    cluster.note(format!("writers paused {pause}, and pg_upgrade took{own}"));
    require_words(own, &["s"])
}

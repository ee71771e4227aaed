//! Scenarios for the commands that discard commits. `restore` sets the cluster back to an earlier
//! time, `force` promotes a standby that may lack commits, and `abandon` makes one server a primary
//! outside of the cluster. Logical replication must stop, because its other end may have seen the
//! discarded commits. The archive must still be able to restore them.
//!
//! `preview_restore` recovers a backup beside the running database, and requires the given marks in
//! it. `restore --accept` installs it, and keeps the former database until `--finish`.
//! `run_failover_expecting` runs `pgraft failover`, whose output must contain each listed text.
//! With `REFUSED` in the list, the command must fail.
//!
//! A *mark* is a row of the table `marks`; the marks show which commits a database has. A standby
//! has *left* when it has stopped following the primary and has reported the end of its WAL, so
//! that a successor can be chosen.

use pgraft_servers::Server;

use super::super::backups::BackupTool;
use super::super::{require, standalone};
use super::restore::preview_restore;
use super::{
    Layout, REFUSED, back_up, bootstrap_with_archive, commit_mark, require_gapless_archive,
    require_marks_on_all, run_failover_expecting, sql_on_primary, wait_for_cleanup,
};
use crate::cluster::Cluster;

/// Gives the cluster the logical slot `feed`, and a subscription to the publisher's new orders.
fn create_slot_and_subscription(
    cluster: &mut Cluster<'_>,
    publisher: &Server,
    name: &str,
) -> Result<(), String> {
    let place = "SELECT format('host=%s port=%s user=postgres', \
                 current_setting('unix_socket_directories'), current_setting('port'))";
    let place = publisher.connect().ask(place)?;
    let primary = cluster.wait_until_stable()?;
    cluster.sql(primary, "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')")?;
    let from = format!("CONNECTION '{place}' PUBLICATION orders");
    cluster.sql(primary, &format!("CREATE SUBSCRIPTION {name} {from} WITH (copy_data = false)"))?;
    cluster.wait_until_stable().map(drop)
}

/// Fails if a server has a logical slot, an enabled subscription, or an order of the publisher.
fn require_replication_stopped(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let left = "SELECT (SELECT count(*) FROM pg_replication_slots WHERE datoid > 0), \
                (SELECT count(*) FROM pg_subscription WHERE subenabled), count(*) FROM orders";
    let found = cluster.sql(node, left)?;
    require(found == "0|0|0", &format!("slots, subscriptions and orders on n{node}: {found}"))
}

/// A cluster with a logical slot and a subscription goes through a restore, its undo, `force` and
/// `abandon`. Each must drop the slot and disable the subscription, and say so.
///
/// Only n1 and n2 have a database, so n1 can commit alone while n2 is down.
pub(crate) fn logical_replication(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const TABLE: &str = "CREATE TABLE orders (id int)";
    cluster.members.values_mut().for_each(|it| it.settings.push("wal_level=logical"));
    let tool = BackupTool::plain(cluster);
    let pgdata = cluster.folder.join("publisher");
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    // A new logical slot would wait for the prepared transactions that the clients have left.
    for name in sql_on_primary(cluster, "SELECT gid FROM pg_prepared_xacts")?.lines() {
        sql_on_primary(cluster, &format!("COMMIT PREPARED '{name}'"))?;
    }
    cluster.testbed.installation.copy_template(&pgdata);
    let publisher = standalone::start(cluster, &pgdata, &["wal_level=logical"])?;
    publisher.connect().ask(&format!("{TABLE}; CREATE PUBLICATION orders FOR TABLE orders"))?;
    let order = || publisher.connect().ask("INSERT INTO orders VALUES (1)");
    sql_on_primary(cluster, TABLE)?;
    let from = back_up(cluster, "plain", "-Fp")?;

    // The restore must name the slot `feed`, whose subscriber needs a new copy of the data, and the
    // subscription `restored`, which must be created again. The undo must name the slot, too.
    create_slot_and_subscription(cluster, &publisher, "restored")?;
    let time = commit_mark(cluster, "a")?;
    preview_restore(cluster, &format!("{time} {from}"), "a")?;
    run_failover_expecting(
        cluster,
        "restore --accept",
        &["new copy: feed", "created again: restored"],
    )?;
    order()?;
    require_replication_stopped(cluster, 2)?;
    run_failover_expecting(cluster, "restore --undo", &["new copy: feed"])?;
    cluster.wait_until_stable()?;
    [1, 2].into_iter().try_for_each(|node| require_replication_stopped(cluster, node))?;

    // n2 misses an order, and then becomes the primary without it.
    for (name, command) in [("forced", "force n2 --lose-commits"), ("abandoned", "abandon")] {
        // The slot is created on n2, so that n2 has one to drop.
        run_failover_expecting(cluster, "switch n2", &[])?;
        create_slot_and_subscription(cluster, &publisher, name)?;
        run_failover_expecting(cluster, "switch n1", &[])?;
        cluster.wait_until_stable()?;
        cluster.kill(&[2]);
        order()?;
        cluster.wait_for_sql(1, "SELECT count(*) FROM orders", "1")?;
        cluster.kill(&[1]);
        // A subscription that stayed enabled would fetch this second order.
        order()?;
        cluster.start(2)?;
        cluster.wait_until("n2 has stated its position", |it| it.has_left_primary(2))?;
        run_failover_expecting(cluster, command, &["feed", name])?;
        require_replication_stopped(cluster, 2)?;
        if name == "forced" {
            cluster.start(1).and_then(|()| cluster.wait_until_stable())?;
        }
    }
    // `abandon` has taken n2 out of the cluster, so the final checks must ignore the others.
    cluster.kill(&[3]);
    [1, 3].into_iter().for_each(|node| cluster.kill_and_forget(node));
    Ok(())
}

/// The archive takes no files while the cluster is set back, and the primary is dead. `--finish`
/// must be refused until the former database's last WAL is archived, from which a restore must then
/// reach the discarded commits.
pub(crate) fn last_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::plain(cluster);
    let archive = cluster.folder.join("archive");
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    let from = back_up(cluster, "plain", "-Fp")?;
    let first = commit_mark(cluster, "a")?;
    preview_restore(cluster, &format!("{first} {from}"), "a")?;
    // The archive becomes read-only (`$PGDATA` is the second argument). The marks b and c then lie
    // in unarchived WAL of two timelines.
    cluster.testbed.shell("chmod 500 $PGDATA", &archive)?;
    commit_mark(cluster, "b")?;
    run_failover_expecting(cluster, "switch n3", &[])?;
    sql_on_primary(cluster, "SELECT pg_switch_wal()")?;
    let last = commit_mark(cluster, "c")?;
    let file = sql_on_primary(cluster, "SELECT pg_walfile_name(pg_current_wal_lsn())")?;
    // With failover paused, no server replaces the dead n3.
    run_failover_expecting(cluster, "pause", &[])?;
    cluster.kill(&[3]);
    run_failover_expecting(cluster, "restore --accept", &[REFUSED, "n3 can still take commits"])?;
    run_failover_expecting(cluster, "restore --accept --lose-commits", &["n2 is the primary"])?;
    run_failover_expecting(cluster, "resume", &[])?;
    run_failover_expecting(
        cluster,
        "restore --finish",
        &[REFUSED, "the archive lacks the WAL", "Permission denied"],
    )?;
    // The archive is writable again, but has zeros under the name of the last segment.
    cluster
        .testbed
        .shell(&format!("chmod 700 $PGDATA; truncate -s 1M $PGDATA/{file}"), &archive)?;
    run_failover_expecting(cluster, "restore --finish", &[REFUSED, &file])?;
    cluster.testbed.shell(&format!("rm $PGDATA/{file}"), &archive)?;
    // Now it succeeds, and says that the dead n3 will delete its former database later.
    run_failover_expecting(cluster, "restore --finish", &["when they return: n3"])?;
    cluster.start(3)?;
    require_marks_on_all(cluster, "a").and_then(|()| wait_for_cleanup(cluster))?;
    preview_restore(cluster, &format!("{last} {from}"), "abc")?;
    // A segment's name begins with its timeline. pgraft archives a history file without a parent
    // for each timeline number that it skips. The discarded timeline must have its real one
    // instead, which has a line for timeline 1.
    cluster.testbed.shell(&format!("grep -q ^1 $PGDATA/{}.history", &file[..8]), &archive)?;
    run_failover_expecting(cluster, "restore --cancel", &[]).map(drop)
}

/// A foreign server begins timelines in the archive, whose numbers new primaries must skip. Then
/// `force` discards commits, which a restore must still reach. Only n1 and n2 have a database.
pub(crate) fn shared_archive(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::plain(cluster);
    let archive = cluster.folder.join("archive");
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    // `bootstrap_with_archive` has created this physical slot, which would keep old WAL.
    sql_on_primary(cluster, "SELECT pg_drop_replication_slot('theirs')")?;
    let from = back_up(cluster, "plain", "-Fp")?;
    let occupy_timeline = |it: &Cluster<'_>, timeline: u32| {
        it.testbed.shell(&format!("echo 1 0/10 a test > $PGDATA/{timeline:08X}.history"), &archive)
    };
    let first = cluster.timeline(1)?;
    occupy_timeline(cluster, first + 1).and_then(|_| occupy_timeline(cluster, first + 2))?;
    run_failover_expecting(cluster, "switch n2", &[])?;
    require(cluster.timeline(2)? == first + 3, "the switchover has not skipped two numbers")?;
    commit_mark(cluster, "a").and_then(|_| require_gapless_archive(cluster))?;
    occupy_timeline(cluster, first + 4)?;
    cluster.kill(&[2]);
    cluster.wait_for("n1 takes over", |it| it.login.connect_to_primary(&[1]).ok())?;
    require(cluster.timeline(1)? > first + 4, "the failover has used a number twice")?;

    // The dead n2 misses the marks b and c, which `force` then discards. Their segment is not
    // archived, so the restore can find b only in the WAL that n1 saves before its rewind.
    cluster.sql(1, "INSERT INTO marks VALUES ('b')")?;
    let time = cluster.sql(1, "SELECT to_json(now()) #>> '{}'")?;
    cluster.sql(1, "INSERT INTO marks VALUES ('c')")?;
    cluster.kill(&[1]);
    cluster.start(2)?;
    cluster.wait_until("n2 has stated its position", |it| it.has_left_primary(2))?;
    run_failover_expecting(cluster, "force n2 --lose-commits", &[])?;
    cluster.start(1).and_then(|()| require_marks_on_all(cluster, "a"))?;
    preview_restore(cluster, &format!("{time} {from}"), "ab")?;
    run_failover_expecting(cluster, "restore --cancel", &[]).map(drop)
}

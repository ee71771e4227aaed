//! What a command leaves behind when it discards commits: logical replication, and the archive.

use pgraft_servers::Server;

use super::super::backups::Tool;
use super::super::{ordinary, require};
use super::restore::shows;
use super::{
    REFUSED, all_have, back_up, begin, has_no_shelves, has_whole_archive, mark, on_primary, says,
};
use crate::cluster::Cluster;

/// Gives the cluster a logical slot, and a subscription that has copied all orders.
fn connect(cluster: &mut Cluster<'_>, publisher: &Server, name: &str) -> Result<(), String> {
    let place = "SELECT format('host=%s port=%s user=postgres', \
                 current_setting('unix_socket_directories'), current_setting('port'))";
    let (place, primary) = (publisher.connect().ask(place)?, cluster.settle()?);
    cluster.sql(primary, "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')")?;
    let from = format!("CONNECTION '{place}' PUBLICATION orders");
    cluster.sql(primary, &format!("CREATE SUBSCRIPTION {name} {from} WITH (copy_data = false)"))?;
    cluster.settle().map(drop)
}

/// The row that the publisher has got after the loss must never arrive.
fn is_stopped(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let left = "SELECT (SELECT count(*) FROM pg_replication_slots WHERE datoid > 0), \
                (SELECT count(*) FROM pg_subscription WHERE subenabled), count(*) FROM orders";
    let found = cluster.sql(node, left)?;
    require(found == "0|0|0", &format!("slots, subscriptions and orders on n{node}: {found}"))
}

pub(crate) fn followers(cluster: &mut Cluster<'_>) -> Result<(), String> {
    const TABLE: &str = "CREATE TABLE orders (id int)";
    cluster.members.values_mut().for_each(|it| it.settings.push("wal_level=logical"));
    let (tool, pgdata) = (Tool::plain(cluster), cluster.folder.join("publisher"));
    begin(cluster, &tool, false)?;
    // A new logical slot waits for those that the clients have left.
    for name in on_primary(cluster, "SELECT gid FROM pg_prepared_xacts")?.lines() {
        on_primary(cluster, &format!("COMMIT PREPARED '{name}'"))?;
    }
    cluster.site.installation.copy_template(&pgdata);
    let publisher = ordinary::start(cluster, &pgdata, &["wal_level=logical"])?;
    publisher.connect().ask(&format!("{TABLE}; CREATE PUBLICATION orders FOR TABLE orders"))?;
    let order = || publisher.connect().ask("INSERT INTO orders VALUES (1)");
    on_primary(cluster, TABLE)?;
    let from = back_up(cluster, "plain", "-Fp")?;

    connect(cluster, &publisher, "restored")?;
    let time = mark(cluster, "a")?;
    shows(cluster, &format!("{time} {from}"), "a")?;
    says(cluster, "restore --accept", &["new copy: feed", "created again: restored"])?;
    order().and_then(|_| is_stopped(cluster, 2))?;
    says(cluster, "restore --undo", &["new copy: feed"])?;
    cluster.settle()?;
    [1, 2].into_iter().try_for_each(|node| is_stopped(cluster, node))?;

    for (name, command) in [("forced", "force n2 --lose-commits"), ("abandoned", "abandon")] {
        says(cluster, "switch n2", &[])?;
        connect(cluster, &publisher, name)?;
        says(cluster, "switch n1", &[])?;
        cluster.settle()?;
        cluster.kill(&[2]);
        order().and_then(|_| cluster.wait_for_sql(1, "SELECT count(*) FROM orders", "1"))?;
        cluster.kill(&[1]);
        order().and_then(|_| cluster.start(2))?;
        cluster.until("n2 has stated its position", |it| it.has_left(2))?;
        says(cluster, command, &["feed", name])?;
        is_stopped(cluster, 2)?;
        if name == "forced" {
            cluster.start(1).and_then(|()| cluster.settle())?;
        }
    }
    cluster.kill(&[3]);
    [1, 3].into_iter().for_each(|node| cluster.discard(node));
    Ok(())
}

/// The archive takes no files while the cluster is set back, and the primary is dead.
pub(crate) fn last_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (tool, archive) = (Tool::plain(cluster), cluster.folder.join("archive"));
    begin(cluster, &tool, false)?;
    let (from, first) = (back_up(cluster, "plain", "-Fp")?, mark(cluster, "a")?);
    shows(cluster, &format!("{first} {from}"), "a")?;
    cluster.site.shell("chmod 500 $PGDATA", &archive)?;
    mark(cluster, "b")?;
    says(cluster, "switch n3", &[])?;
    on_primary(cluster, "SELECT pg_switch_wal()")?;
    let last = mark(cluster, "c")?;
    let file = on_primary(cluster, "SELECT pg_walfile_name(pg_current_wal_lsn())")?;
    says(cluster, "pause", &[])?;
    cluster.kill(&[3]);
    says(cluster, "restore --accept", &[REFUSED, "n3 can still take commits"])?;
    says(cluster, "restore --accept --lose-commits", &["n2 is the primary"])?;
    says(cluster, "resume", &[])?;
    says(
        cluster,
        "restore --finish",
        &[REFUSED, "the archive lacks the WAL", "Permission denied"],
    )?;
    cluster.site.shell(&format!("chmod 700 $PGDATA; truncate -s 1M $PGDATA/{file}"), &archive)?;
    says(cluster, "restore --finish", &[REFUSED, &file])?;
    cluster.site.shell(&format!("rm $PGDATA/{file}"), &archive)?;
    says(cluster, "restore --finish", &["when they return: n3"])?;
    cluster.start(3)?;
    all_have(cluster, "a").and_then(|()| has_no_shelves(cluster))?;
    shows(cluster, &format!("{last} {from}"), "abc")?;
    cluster.site.shell(&format!("grep -q ^1 $PGDATA/{}.history", &file[..8]), &archive)?;
    says(cluster, "restore --cancel", &[]).map(drop)
}

/// Another server begins timelines in the archive. Then `force` discards a commit.
pub(crate) fn shared_archive(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (tool, archive) = (Tool::plain(cluster), cluster.folder.join("archive"));
    begin(cluster, &tool, false)?;
    on_primary(cluster, "SELECT pg_drop_replication_slot('theirs')")?;
    let from = back_up(cluster, "plain", "-Fp")?;
    let take = |it: &Cluster<'_>, timeline: u32| {
        it.site.shell(&format!("echo 1 0/10 a test > $PGDATA/{timeline:08X}.history"), &archive)
    };
    let first = cluster.timeline(1)?;
    take(cluster, first + 1).and_then(|_| take(cluster, first + 2))?;
    says(cluster, "switch n2", &[])?;
    require(cluster.timeline(2)? == first + 3, "the switchover has not skipped two numbers")?;
    mark(cluster, "a").and_then(|_| has_whole_archive(cluster))?;
    take(cluster, first + 4)?;
    cluster.kill(&[2]);
    cluster.wait("n1 takes over", |it| it.login.primary_of(&[1]).ok())?;
    require(cluster.timeline(1)? > first + 4, "the failover has used a number twice")?;

    // Only the files that the rewind of n1 has saved have the mark b.
    cluster.sql(1, "INSERT INTO marks VALUES ('b')")?;
    let time = cluster.sql(1, "SELECT to_json(now()) #>> '{}'")?;
    cluster.sql(1, "INSERT INTO marks VALUES ('c')")?;
    cluster.kill(&[1]);
    cluster.start(2)?;
    cluster.until("n2 has stated its position", |it| it.has_left(2))?;
    says(cluster, "force n2 --lose-commits", &[])?;
    cluster.start(1).and_then(|()| all_have(cluster, "a"))?;
    shows(cluster, &format!("{time} {from}"), "ab")?;
    says(cluster, "restore --cancel", &[]).map(drop)
}

//! Scenarios at limits: the disks of Raft are full, the standbys have a lower `max_connections`
//! than the primary, and a stopped standby misses much WAL.
//!
//! A *node* is the Raft member of a server; its files are in `data_dir`, the folder `node`. The
//! *epoch* grows each time that a primary is appointed. In the code, `a` is the primary at the
//! start, and `b` and `c` are its standbys.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use pgraft_servers::disks::{self, Disk};
use pgraft_servers::{PATIENCE, network};

use super::{bootstrap_three, require, require_any_of, sql_writing_wal};
use crate::cluster::{Cluster, HTTP_PORT, PG_BASEBACKUP, PG_REWIND, format_seconds};
use crate::testbed::at;

/// The status code of a health check.
fn http_status(node: u64, path: &str) -> Option<u16> {
    let mut stream = TcpStream::connect((network::host(node), HTTP_PORT)).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: n{node}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut start).ok()?;
    String::from_utf8_lossy(&start).split(' ').nth(1)?.parse().ok()
}

/// Fills the disks of two nodes, so that Raft cannot commit. The primary must keep taking commits,
/// the health checks must stay right, and Raft must recover when there is room.
pub(super) fn full_raft_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut fillers = Vec::new();
    for node in [1, 2] {
        // `data_dir` moves to its own disk of 192 MB, so PostgreSQL's disk does not fill up.
        let mount = cluster.members[&node].home.join("disk");
        cluster.testbed.installation.folder(&mount);
        cluster.disks.push(Disk::in_memory(&mount, 192)?);
        cluster.testbed.installation.own(&mount);
        let data_dir = cluster.members[&node].data_dir.clone();
        fs::remove_dir_all(&data_dir).map_err(at(&data_dir))?;
        std::os::unix::fs::symlink(mount.join("node"), &data_dir).map_err(at(&data_dir))?;
        cluster.testbed.create_data_dir(&mount.join("node"));
        fillers.push(mount.join("filler"));
    }
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    let epoch = cluster.overview_on(1).epoch;
    let since_us = cluster.record_event("fill the disks of n1 and n2");
    let put = format!("kv put key {}", "x".repeat(100_000));
    // A node may release space that it has reserved, so each probe fills the disks again.
    let fill = || fillers.iter().try_for_each(|file| disks::fill(file));
    // `None` waits on. The outer error is that of the wait, and the inner one that of `fill`.
    cluster.wait_for("Raft refuses writes", |it| match fill() {
        Ok(()) if it.pgraft(3, &put).is_err() => Some(Ok(())),
        Ok(()) => None,
        Err(why) => Some(Err(why)),
    })??;
    cluster.require_for_seconds(
        2 * cluster.failover_wait_seconds(),
        "only n1 answers /primary with 200",
        |_| {
            fill().is_ok()
                && [1, 2, 3].map(|it| http_status(it, "/primary")) == [200, 503, 503].map(Some)
        },
    )?;
    cluster.wait_for_commits(20)?;
    require(cluster.pgraft(3, &put).is_err(), "Raft works although the disks are full")?;
    let longest = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.add_to_report(format!("longest pause {}", format_seconds(longest)));
    cluster.record_event("free the disks");
    fillers.iter().try_for_each(|file| fs::remove_file(file).map_err(at(file)))?;
    cluster.wait_until("Raft works again", |it| it.pgraft(3, &put).is_ok())?;
    require(
        cluster.heal_and_start_all()? == 1 && cluster.overview_on(1).epoch == epoch,
        "there was a takeover",
    )
    .map_err(cluster.note_stall())
}

/// Raises `max_connections` only on the primary. The standbys need that value to replay its WAL, so
/// they must adopt it, and one must replace the killed primary.
pub(super) fn max_connections(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.sql(a, "ALTER SYSTEM SET max_connections = 150")?;
    // The primary is appointed again after its restart, because the standbys wait for it.
    cluster.pgraft(a, "failover pause")?;
    let since_us = cluster.kill(&[a]);
    cluster.start(a)?;
    require(cluster.wait_for_commit_on(since_us, |_| true)? == a, "another server has taken over")?;
    require_any_of(&cluster.sql(a, "SHOW max_connections")?, &["150"])?;
    cluster.pgraft(a, "failover resume")?;
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &[b, c], |cluster| {
        let since_us = cluster.kill(&[a]);
        cluster.wait_for_new_primary(since_us, a)?;
        [b, c].iter().try_for_each(|it| cluster.wait_for_sql(*it, "SHOW max_connections", "150"))
    })
}

/// Writes WAL, with checkpoints that remove what nothing keeps. Returns the largest size that
/// `pg_wal` had after a checkpoint, in megabytes.
fn write_wal(cluster: &mut Cluster<'_>, primary: u64, megabytes: u64) -> Result<u64, String> {
    let mut session = cluster.login.connect_to(primary)?;
    let mut largest = 0;
    // Each round writes four records of 4 MB.
    for _ in 0..megabytes / 16 {
        (0..4).try_for_each(|_| session.ask(&sql_writing_wal(4 << 20)).map(drop))?;
        let size = session.ask("CHECKPOINT; SELECT sum(size)::bigint >> 20 FROM pg_ls_waldir()")?;
        // An unreadable size counts as larger than any limit.
        largest = size.parse().unwrap_or(u64::MAX).max(largest);
    }
    Ok(largest)
}

/// A stopped standby must catch up from the WAL that its slot keeps. Beyond
/// `max_slot_wal_keep_size`, the primary must drop that WAL, and the standby must take a base
/// backup.
pub(super) fn absent_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let founder = cluster.members[&1].pgdata.clone();
    let missed = cluster.testbed.options.missed_megabytes();
    let conf = founder.join("postgresql.conf");
    cluster.testbed.installation.copy_template(&founder);
    // With these sizes, only its slot keeps the WAL for the standby.
    let sizes = "wal_keep_size = 4MB\nmin_wal_size = 4MB\nmax_wal_size = 32MB\n";
    // At first the slot's limit is far above what the standby misses.
    let limit = format!("max_slot_wal_keep_size = {}MB\n", missed + 1024);
    let text = fs::read_to_string(&conf).map_err(at(&conf))? + sizes + &limit;
    fs::write(&conf, text).map_err(at(&conf))?;
    let [a, _, c] = bootstrap_three(cluster)?;
    cluster.stop(c)?;
    let kept = write_wal(cluster, a, missed)?;
    require(kept >= missed, &format!("the primary has kept only {kept} MB"))?;
    let since_us = cluster.journal.now_us();
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &[c], Cluster::heal_and_start_all)?;
    let time = format_seconds(cluster.journal.now_us() - since_us);
    cluster.add_to_report(format!("caught up {missed} MB in {time}"));

    cluster.sql(a, "ALTER SYSTEM SET max_slot_wal_keep_size = '32MB'; SELECT pg_reload_conf()")?;
    cluster.stop(c)?;
    let copies = cluster.count_starts(&[c], PG_BASEBACKUP);
    // The first 32 MB are not measured: `pg_wal` may still be large from the first part. The bound
    // of 100 MB lies between the limit and the 160 MB that an unlimited slot would keep.
    write_wal(cluster, a, 32)?;
    let kept = write_wal(cluster, a, 128)?;
    require(kept < 100, &format!("the primary has kept {kept} MB, with a limit of 32 MB"))?;
    cluster.add_to_report(format!("kept {kept} of 160 MB with a limit of 32 MB"));
    cluster.heal_and_start_all()?;
    require(cluster.count_starts(&[c], PG_BASEBACKUP) > copies, "the standby was not copied")
}

//! Limits: full disks, shared memory, and the WAL that a primary keeps.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use pgraft_servers::disks::{self, Disk};
use pgraft_servers::{PATIENCE, network};

use super::{begin_three, require, require_words, wal_record};
use crate::cluster::{COPY, Cluster, HTTP_PORT, REWIND, seconds};
use crate::site::at;

/// The status code of a health check.
fn health(node: u64, path: &str) -> Option<u16> {
    let mut stream = TcpStream::connect((network::host(node), HTTP_PORT)).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: n{node}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut start).ok()?;
    String::from_utf8_lossy(&start).split(' ').nth(1)?.parse().ok()
}

pub(super) fn full_raft_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut fillers = Vec::new();
    for node in [1, 2] {
        let mount = cluster.members[&node].home.join("disk");
        cluster.site.installation.folder(&mount);
        cluster.disks.push(Disk::in_memory(&mount, 192)?);
        cluster.site.installation.own(&mount);
        let data_dir = cluster.members[&node].data_dir.clone();
        fs::remove_dir_all(&data_dir).map_err(at(&data_dir))?;
        std::os::unix::fs::symlink(mount.join("node"), &data_dir).map_err(at(&data_dir))?;
        cluster.site.create_data_dir(&mount.join("node"));
        fillers.push(mount.join("filler"));
    }
    cluster.begin()?;
    cluster.lead(1)?;
    let (epoch, since_us) = (cluster.view(1).epoch, cluster.event("fill the disks of n1 and n2"));
    let put = format!("kv put key {}", "x".repeat(100_000));
    // A node may release space that it has reserved.
    let fill = || fillers.iter().try_for_each(|file| disks::fill(file));
    cluster.wait("Raft refuses writes", |it| match fill() {
        Ok(()) => it.pgraft(3, &put).is_err().then_some(Ok(())),
        Err(why) => Some(Err(why)),
    })??;
    cluster.during(2 * cluster.takeover_time(), "only n1 answers /primary with 200", |_| {
        fill().is_ok() && [1, 2, 3].map(|it| health(it, "/primary")) == [200, 503, 503].map(Some)
    })?;
    cluster.commit(20)?;
    require(cluster.pgraft(3, &put).is_err(), "Raft works although the disks are full")?;
    let longest = cluster.journal.longest_pause_us(since_us, cluster.journal.now_us());
    cluster.note(format!("longest pause {}", seconds(longest)));
    cluster.event("free the disks");
    fillers.iter().try_for_each(|file| fs::remove_file(file).map_err(at(file)))?;
    cluster.until("Raft works again", |it| it.pgraft(3, &put).is_ok())?;
    require(cluster.recover()? == 1 && cluster.view(1).epoch == epoch, "there was a takeover")
}

pub(super) fn max_connections(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    cluster.sql(a, "ALTER SYSTEM SET max_connections = 150")?;
    // The primary is appointed again after its restart, because the standbys wait for it.
    cluster.pgraft(a, "failover pause")?;
    let since_us = cluster.kill(&[a]);
    cluster.start(a)?;
    require(cluster.resumption(since_us, |_| true)? == a, "another server has taken over")?;
    require_words(&cluster.sql(a, "SHOW max_connections")?, &["150"])?;
    cluster.pgraft(a, "failover resume")?;
    cluster.without(&[REWIND, COPY], &[b, c], |cluster| {
        let since_us = cluster.kill(&[a]);
        cluster.takeover(since_us, a)?;
        [b, c].iter().try_for_each(|it| cluster.wait_for_sql(*it, "SHOW max_connections", "150"))
    })
}

/// Writes WAL, with checkpoints that remove what nothing keeps. Returns the largest size that
/// `pg_wal` had after a checkpoint, in megabytes.
fn write_wal(cluster: &mut Cluster<'_>, primary: u64, megabytes: u64) -> Result<u64, String> {
    let (mut session, mut largest) = (cluster.login.server(primary)?, 0);
    for _ in 0..megabytes / 16 {
        (0..4).try_for_each(|_| session.ask(&wal_record(4 << 20)).map(drop))?;
        let size = session.ask("CHECKPOINT; SELECT sum(size)::bigint >> 20 FROM pg_ls_waldir()")?;
        largest = size.parse().unwrap_or(u64::MAX).max(largest);
    }
    Ok(largest)
}

pub(super) fn absent_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let founder = cluster.members[&1].pgdata.clone();
    let (missed, conf) = (cluster.site.options.missed_megabytes(), founder.join("postgresql.conf"));
    cluster.site.installation.copy_template(&founder);
    // With these sizes, only its slot keeps the WAL for the standby.
    let sizes = "wal_keep_size = 4MB\nmin_wal_size = 4MB\nmax_wal_size = 32MB\n";
    let limit = format!("max_slot_wal_keep_size = {}MB\n", missed + 1024);
    let text = fs::read_to_string(&conf).map_err(at(&conf))? + sizes + &limit;
    fs::write(&conf, text).map_err(at(&conf))?;
    let [a, _, c] = begin_three(cluster)?;
    cluster.stop(c)?;
    let kept = write_wal(cluster, a, missed)?;
    require(kept >= missed, &format!("the primary has kept only {kept} MB"))?;
    let since_us = cluster.journal.now_us();
    cluster.without(&[REWIND, COPY], &[c], Cluster::recover)?;
    let time = seconds(cluster.journal.now_us() - since_us);
    cluster.note(format!("caught up {missed} MB in {time}"));

    cluster.sql(a, "ALTER SYSTEM SET max_slot_wal_keep_size = '32MB'; SELECT pg_reload_conf()")?;
    cluster.stop(c)?;
    let copies = cluster.count(&[c], COPY);
    write_wal(cluster, a, 32)?;
    let kept = write_wal(cluster, a, 128)?;
    require(kept < 100, &format!("the primary has kept {kept} MB, with a limit of 32 MB"))?;
    cluster.note(format!("kept {kept} of 160 MB with a limit of 32 MB"));
    cluster.recover()?;
    require(cluster.count(&[c], COPY) > copies, "the standby was not copied")
}

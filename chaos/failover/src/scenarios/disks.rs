//! Data on several disks, disks that come late, and the files of each server.

use std::path::Path;

use pgraft_run_types::control::Role;
use pgraft_servers::disks::Disk;

use super::rewind::{diverge, rewinding};
use super::{begin_three, refusal, require, require_words};
use crate::cluster::{COPY, Cluster, REWIND};
use crate::site::at;

const ROWS: &str = "SELECT count(*) FROM far";

/// A new file system, with a folder `lost+found` that only root can read.
pub(super) fn mount(cluster: &mut Cluster<'_>, folder: &Path) -> Result<(), String> {
    use std::os::unix::fs::DirBuilderExt as _;
    std::fs::create_dir_all(folder).map_err(at(folder))?;
    cluster.disks.push(Disk::in_memory(folder, 1024)?);
    cluster.site.installation.own(folder);
    std::fs::DirBuilder::new().mode(0o700).create(folder.join("lost+found")).map_err(at(folder))
}

fn reinit(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let before = cluster.count(&[node], COPY);
    cluster.pgraft(1, &format!("failover reinit n{node}"))?;
    cluster.until("the copy begins", |it| it.count(&[node], COPY) > before)?;
    cluster.settle().map(drop)
}

/// The folders of n2 are mount points, and those of n3 are not. n1 has its tablespace inside of the
/// data directory, and later a disk at `pg_wal`.
pub(super) fn layouts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    for name in ["pgdata", "wal", "space"] {
        mount(cluster, &cluster.members[&2].home.join(name))?;
        cluster.site.installation.folder(&cluster.members[&3].home.join(name));
    }
    [2, 3].iter().try_for_each(|it| cluster.shell(*it, "ln -s ../wal pg_wal").map(drop))?;
    let a = cluster.begin()?;
    cluster.slow_clients_down();
    let mut session = cluster.login.server(a)?;
    session.ask("SET allow_in_place_tablespaces = on")?;
    session.ask("CREATE TABLESPACE space LOCATION ''")?;
    session
        .ask("CREATE TABLE far TABLESPACE space AS SELECT generate_series(1, 99); CHECKPOINT")?;
    for (node, to) in [(3, "${PGDATA%/*}/space"), (2, "${PGDATA%/*}/space"), (1, "$PGDATA/space")] {
        cluster.wait_for_sql(node, ROWS, "99")?;
        cluster.settle()?;
        cluster.stop(node)?;
        let line = format!("set pg_tblspc/*; mkdir -p {to}; mv $1/* {to}; rmdir $1; ln -s {to} $1");
        cluster.shell(node, &line)?;
        if node == 1 {
            cluster.shell(1, "mv pg_wal ../wal")?;
            mount(cluster, &cluster.wal(1))?;
            cluster.shell(1, "mv ../wal/* pg_wal")?;
        }
        cluster.recover()?;
    }
    cluster.lead(1)?;
    require_words(&refusal(cluster.pgraft(2, "failover reinit n1"))?, &["is the primary"])?;
    is_replaced(cluster, 2, "pgraft.old/pgsql_tmp")?;
    is_replaced(cluster, 3, "../pgdata.pgraft-old")?;
    cluster.lead(2)?;
    is_replaced(cluster, 1, "../pgdata.pgraft-old")?;

    cluster.stop(3)?;
    cluster.shell(3, "mv ../space ../late; mkdir ../space")?;
    cluster.start(3)?;
    cluster.until("n3 waits for its disk", |it| it.own(3).note.contains("mount its disk"))?;
    cluster.shell(3, "mv -T ../late ../space")?;
    cluster.without(&[COPY], &[3], Cluster::recover)?;
    cluster.stop(3)?;
    cluster.shell(3, "rm -r ./*")?;
    cluster.recover()?;
    cluster.shell(3, "test pg_wal -ef ../wal; test pg_tblspc/* -ef ../space")?;
    rewinding(cluster, 2, |cluster| diverge(cluster, 2).map(drop))
}

/// What is moved aside must work by itself, and must not disturb the server.
fn is_replaced(cluster: &mut Cluster<'_>, node: u64, old: &str) -> Result<(), String> {
    let places = "realpath pg_wal pg_tblspc/*";
    let before = cluster.shell(node, places)?;
    reinit(cluster, node)?;
    require(cluster.shell(node, places)? == before, "the copy has other folders")?;
    let found = cluster.shell(node, &format!("cd {old}; {places}"))?;
    require(found.lines().all(|it| it.contains("old")), &format!("old links lead to {found}"))?;
    let alone =
        "postgres --single -D . -c shared_preload_libraries= -c max_prepared_transactions=20";
    let line = format!("cd {old}; rm standby.signal; echo '{ROWS}' | {alone} postgres");
    require_words(&cluster.shell(node, &line)?, &["count = \"99\""])
}

pub(super) fn late_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all = begin_three(cluster)?;
    cluster.kill(&all);
    // An empty file system hides each data directory, until it is unmounted.
    all.iter().try_for_each(|node| mount(cluster, &cluster.members[node].pgdata.clone()))?;
    cluster.start_all()?;
    cluster.until("all have left", |it| all.iter().all(|node| it.has_left(*node)))?;
    require(all.iter().all(|node| cluster.own(*node).blank), "a server without data counts")?;
    cluster.kill(&all[..1]);
    cluster.disks.clear();
    cluster.without(&[COPY], &all, Cluster::recover).map(drop)
}

pub(super) fn own_files(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.settings.push("ssl_key_file=tls/key"));
    cluster.site.installation.copy_template(&cluster.members[&1].pgdata);
    cluster.shell(1, "chmod -R g+rX .")?;
    let all @ [a, ..] = begin_three(cluster)?;
    require_words(&cluster.shell(2, "stat -c %a .")?, &["750"])?;
    let (files, fill) =
        ("tls/key local.inc log/crash", "mkdir -p tls log; echo \"# $PGDATA\" | tee");
    for node in all {
        cluster.shell(
            node,
            &format!("{fill} {files}; echo \"include 'local.inc'\" >> postgresql.conf"),
        )?;
    }
    let look = format!("cat {files}; stat -c '%a %Y' {files}");
    let before = cluster.shell(a, &look)?;
    rewinding(cluster, a, |cluster| {
        let (new, _) = diverge(cluster, a)?;
        cluster.kill(&[a]);
        cluster.stop_clients();
        let most: usize = cluster.sql(new, "SHOW max_connections")?.parse().unwrap_or(0);
        let mut sessions = Vec::new();
        cluster.wait("all connections are in use", |it| {
            sessions.extend(std::iter::from_fn(|| it.login.server(new).ok()));
            (sessions.len() == most).then_some(())
        })?;
        cluster.heal_all()?;
        cluster.start(a)?;
        cluster.until("four rewinds have failed", |it| it.count(&[a], REWIND) > 4)
    })?;
    require(cluster.shell(a, &look)? == before, "the rewind has changed the server's files")?;
    reinit(cluster, a)?;
    require(cluster.shell(a, &look)? == before, "the copy has changed the server's files")
}

/// Root owns a key, an unreadable file, and later a folder in the data directory.
pub(super) fn files_of_root(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let as_root = |cluster: &Cluster<'_>, node: u64, line: &str| {
        let mut shell = std::process::Command::new("sh");
        pgraft_servers::run(shell.args(["-ec", line]).current_dir(&cluster.members[&node].pgdata))
    };
    let all @ [a, ..] = begin_three(cluster)?;
    cluster.slow_clients_down();
    for node in all {
        cluster.shell(
            node,
            &format!(
                "mkdir tls; cp ../../ca/n{node}.key server.key; cp ../../ca/n{node}.crt tls/own
             printf \"ssl = on\\nssl_cert_file = 'tls/own'\\n\" >> postgresql.conf"
            ),
        )?;
        as_root(cluster, node, "chown root server.key; chmod 640 server.key")?;
    }
    // PostgreSQL does not start with a key that it refuses.
    let check = |cluster: &mut Cluster<'_>, node| {
        cluster.wait_for_sql(node, "SHOW ssl", "on")?;
        let same =
            format!("cmp ../../ca/n{node}.key server.key && cmp ../../ca/n{node}.crt tls/own");
        cluster.shell(node, &same).map(drop)
    };
    as_root(cluster, a, "umask 77; echo secret > old.conf")?;
    rewinding(cluster, a, |cluster| diverge(cluster, a).map(drop))?;
    check(cluster, a)?;
    require_words(&as_root(cluster, a, "cat ../node/run/unreadable/old.conf.*")?, &["secret"])?;

    let b = cluster.settle()?;
    as_root(cluster, b, "chown root tls; chmod 750 tls")?;
    rewinding(cluster, b, |cluster| diverge(cluster, b).map(drop))?;
    check(cluster, b)?;
    reinit(cluster, b)?;
    check(cluster, b)
}

/// The stop before a rewind takes more than a minute.
pub(super) fn slow_stop(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.begin()?;
    rewinding(cluster, a, |cluster| {
        diverge(cluster, a)?;
        cluster.stop_clients();
        cluster.kill(&[a]);
        cluster.start(a)?;
        cluster.until("it has replayed its WAL", |it| it.own(a).note.contains("majority"))?;
        cluster.process(a).signal_titled("checkpointer", libc::SIGSTOP);
        cluster.heal_all()?;
        cluster.wait_for_role(a, Role::Stopping)?;
        cluster.during(65, "it waits", |it| it.own(a).role == Role::Stopping)?;
        cluster.process(a).signal_titled("checkpointer", libc::SIGCONT);
        Ok(())
    })
}

/// Segments of 1 GB need `--full`, and 15 GB of disk.
pub(super) fn large_segments(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let megabytes = if cluster.site.options.full { 1024 } else { 64 };
    let initdb = format!("--init-command=initdb --username=postgres --wal-segsize={megabytes}");
    cluster.member(1).flags.push(initdb);
    let a = cluster.found()?;
    cluster.slow_clients_down();
    rewinding(cluster, a, |cluster| diverge(cluster, a).map(drop))?;
    cluster.lead(a)
}

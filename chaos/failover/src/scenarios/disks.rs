//! Scenarios in which rewinds and base backups must respect how a server's files are laid out: data
//! on several disks, disks that are mounted late, and files that belong to only one server.
//!
//! A *blank* server may lack commits, so it does not count until it has caught up. A standby has
//! *left* when it has stopped following the primary and has reported the end of its WAL, so that a
//! successor can be chosen. In the code, `a` is the primary at the start.

use std::path::Path;

use pgraft_run_types::status::Role;
use pgraft_servers::disks::Disk;

use super::rewind::{fail_over_with_diverged_wal, require_rewind};
use super::{bootstrap_three, require, require_any_of, require_refusal};
use crate::cluster::{Cluster, PG_BASEBACKUP, PG_REWIND};
use crate::testbed::at;

/// Counts the 99 rows of the table that [`layouts`] puts into a tablespace.
const ROWS: &str = "SELECT count(*) FROM far";

/// A new file system, with a folder `lost+found` that only root can read.
pub(super) fn mount(cluster: &mut Cluster<'_>, folder: &Path) -> Result<(), String> {
    use std::os::unix::fs::DirBuilderExt as _;
    std::fs::create_dir_all(folder).map_err(at(folder))?;
    cluster.disks.push(Disk::in_memory(folder, 1024)?);
    cluster.testbed.installation.own(folder);
    std::fs::DirBuilder::new().mode(0o700).create(folder.join("lost+found")).map_err(at(folder))
}

/// Replaces the data directory of a standby with a base backup, and waits until it works.
fn reinit(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let before = cluster.count_starts(&[node], PG_BASEBACKUP);
    cluster.pgraft(1, &format!("failover reinit n{node}"))?;
    cluster.wait_until("the copy begins", |it| it.count_starts(&[node], PG_BASEBACKUP) > before)?;
    cluster.wait_until_stable().map(drop)
}

/// The folders of n2 are mount points, and those of n3 are not. n1 has its tablespace inside of the
/// data directory, and later a disk at `pg_wal`. Each server must keep its layout through a base
/// backup, and wait for a missing tablespace.
pub(super) fn layouts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    for name in ["pgdata", "wal", "space"] {
        mount(cluster, &cluster.members[&2].home.join(name))?;
        cluster.testbed.installation.folder(&cluster.members[&3].home.join(name));
    }
    [2, 3].iter().try_for_each(|it| cluster.shell(*it, "ln -s ../wal pg_wal").map(drop))?;
    let a = cluster.bootstrap()?;
    cluster.slow_clients_down();
    let mut session = cluster.login.connect_to(a)?;
    // The servers share one computer, so a common path would collide. This makes a plain folder in
    // each `pg_tblspc`.
    session.ask("SET allow_in_place_tablespaces = on")?;
    session.ask("CREATE TABLESPACE space LOCATION ''")?;
    session
        .ask("CREATE TABLE far TABLESPACE space AS SELECT generate_series(1, 99); CHECKPOINT")?;
    // Move the tablespace of each server to its own place.
    for (node, to) in [(3, "${PGDATA%/*}/space"), (2, "${PGDATA%/*}/space"), (1, "$PGDATA/space")] {
        cluster.wait_for_sql(node, ROWS, "99")?;
        cluster.wait_until_stable()?;
        cluster.stop(node)?;
        // `$1` is that folder, which becomes a link. `${PGDATA%/*}` is the server's own folder.
        let line = format!("set pg_tblspc/*; mkdir -p {to}; mv $1/* {to}; rmdir $1; ln -s {to} $1");
        cluster.shell(node, &line)?;
        if node == 1 {
            cluster.shell(1, "mv pg_wal ../wal")?;
            mount(cluster, &cluster.wal_dir(1))?;
            cluster.shell(1, "mv ../wal/* pg_wal")?;
        }
        cluster.heal_and_start_all()?;
    }
    cluster.make_primary(1)?;
    require_any_of(
        &require_refusal(cluster.pgraft(2, "failover reinit n1"))?,
        &["is the primary"],
    )?;
    // A mount point cannot be renamed, so n2 keeps its old files inside of it.
    check_reinit_keeps_layout(cluster, 2, "pgraft.old/pgsql_tmp")?;
    check_reinit_keeps_layout(cluster, 3, "../pgdata.pgraft-old")?;
    cluster.make_primary(2)?;
    check_reinit_keeps_layout(cluster, 1, "../pgdata.pgraft-old")?;

    // The tablespace of n3 comes late. Then n3 loses its data directory, but must find its folders
    // again.
    cluster.stop(3)?;
    cluster.shell(3, "mv ../space ../late; mkdir ../space")?;
    cluster.start(3)?;
    cluster.wait_until("n3 waits for its disk", |it| {
        it.status_of(3).note.contains("mount its disk")
    })?;
    cluster.shell(3, "mv -T ../late ../space")?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &[3], Cluster::heal_and_start_all)?;
    cluster.stop(3)?;
    cluster.shell(3, "rm -r ./*")?;
    cluster.heal_and_start_all()?;
    cluster.shell(3, "test pg_wal -ef ../wal; test pg_tblspc/* -ef ../space")?;
    require_rewind(cluster, 2, |cluster| fail_over_with_diverged_wal(cluster, 2).map(drop))
}

/// Runs `reinit`, after which the WAL and the tablespace must be in the same folders. The former
/// data directory, moved to `old`, must work by itself.
fn check_reinit_keeps_layout(
    cluster: &mut Cluster<'_>,
    node: u64,
    old: &str,
) -> Result<(), String> {
    let places = "realpath pg_wal pg_tblspc/*";
    let before = cluster.shell(node, places)?;
    reinit(cluster, node)?;
    require(cluster.shell(node, places)? == before, "the copy has other folders")?;
    let found = cluster.shell(node, &format!("cd {old}; {places}"))?;
    require(found.lines().all(|it| it.contains("old")), &format!("old links lead to {found}"))?;
    let alone =
        "postgres --single -D . -c shared_preload_libraries= -c max_prepared_transactions=20";
    let line = format!("cd {old}; rm standby.signal; echo '{ROWS}' | {alone} postgres");
    require_any_of(&cluster.shell(node, &line)?, &["count = \"99\""])
}

/// All servers start before their data directories are mounted. They must count as blank, and
/// continue without a base backup when the data appear.
pub(super) fn late_disks(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all = bootstrap_three(cluster)?;
    cluster.kill(&all);
    // An empty file system hides each data directory, until it is unmounted.
    all.iter().try_for_each(|node| mount(cluster, &cluster.members[node].pgdata.clone()))?;
    cluster.start_all()?;
    cluster.wait_until("all have left", |it| all.iter().all(|node| it.has_left_primary(*node)))?;
    require(
        all.iter().all(|node| cluster.status_of(*node).health.blank),
        "a server without data counts",
    )?;
    // One server finds its data at a start, and two while they run. Dropping a disk unmounts it.
    cluster.kill(&all[..1]);
    cluster.disks.clear();
    cluster.forbid_starts(&[PG_BASEBACKUP], &all, Cluster::heal_and_start_all).map(drop)
}

/// A server's key, included settings and logs must survive a base backup, and a rewind that first
/// fails repeatedly because the primary has no free connection.
pub(super) fn own_files(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|member| member.settings.push("ssl_key_file=tls/key"));
    cluster.testbed.installation.copy_template(&cluster.members[&1].pgdata);
    // The base backups of the standbys must inherit this access for the group (750).
    cluster.shell(1, "chmod -R g+rX .")?;
    let all @ [a, ..] = bootstrap_three(cluster)?;
    require_any_of(&cluster.shell(2, "stat -c %a .")?, &["750"])?;
    let files = "tls/key local.inc log/crash";
    // Each file gets a comment with the server's path, so that it differs between the servers.
    let fill = "mkdir -p tls log; echo \"# $PGDATA\" | tee";
    for node in all {
        cluster.shell(
            node,
            &format!("{fill} {files}; echo \"include 'local.inc'\" >> postgresql.conf"),
        )?;
    }
    // Prints the contents, modes and modification times.
    let look = format!("cat {files}; stat -c '%a %Y' {files}");
    let before = cluster.shell(a, &look)?;
    require_rewind(cluster, a, |cluster| {
        let (new, _) = fail_over_with_diverged_wal(cluster, a)?;
        cluster.kill(&[a]);
        cluster.stop_clients();
        let most: usize = cluster.sql(new, "SHOW max_connections")?.parse().unwrap_or(0);
        let mut sessions = Vec::new();
        cluster.wait_for("all connections are in use", |it| {
            sessions.extend(std::iter::from_fn(|| it.login.connect_to(new).ok()));
            (sessions.len() == most).then_some(())
        })?;
        cluster.heal_all()?;
        cluster.start(a)?;
        // The fifth start shows that four have failed. The sessions end with this closure.
        cluster.wait_until("four rewinds have failed", |it| it.count_starts(&[a], PG_REWIND) > 4)
    })?;
    require(cluster.shell(a, &look)? == before, "the rewind has changed the server's files")?;
    reinit(cluster, a)?;
    require(cluster.shell(a, &look)? == before, "the copy has changed the server's files")
}

/// Root owns a key, an unreadable file, and later a folder in the data directory. Rewinds and a
/// base backup must still succeed, and keep these files.
pub(super) fn files_of_root(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let as_root = |cluster: &Cluster<'_>, node: u64, line: &str| {
        let mut shell = std::process::Command::new("sh");
        pgraft_servers::run(shell.args(["-ec", line]).current_dir(&cluster.members[&node].pgdata))
    };
    let all @ [a, ..] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    for node in all {
        // Turn TLS on, with a key and a certificate that differ on each server.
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
    require_rewind(cluster, a, |cluster| fail_over_with_diverged_wal(cluster, a).map(drop))?;
    check(cluster, a)?;
    // pgraft must have moved the unreadable file out of the way of pg_rewind.
    require_any_of(&as_root(cluster, a, "cat ../node/run/unreadable/old.conf.*")?, &["secret"])?;

    let b = cluster.wait_until_stable()?;
    as_root(cluster, b, "chown root tls; chmod 750 tls")?;
    require_rewind(cluster, b, |cluster| fail_over_with_diverged_wal(cluster, b).map(drop))?;
    check(cluster, b)?;
    reinit(cluster, b)?;
    check(cluster, b)
}

/// The stop before a rewind takes more than a minute. The server must wait for it, and must need no
/// base backup.
pub(super) fn slow_stop(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.bootstrap()?;
    require_rewind(cluster, a, |cluster| {
        fail_over_with_diverged_wal(cluster, a)?;
        cluster.stop_clients();
        cluster.kill(&[a]);
        cluster.start(a)?;
        // `a` is still isolated, so after its recovery it reports that it lacks a majority.
        cluster.wait_until("it has replayed its WAL", |it| {
            it.status_of(a).note.contains("majority")
        })?;
        // A clean stop waits for the checkpointer.
        cluster.process(a).signal_titled("checkpointer", libc::SIGSTOP);
        cluster.heal_all()?;
        cluster.wait_for_role(a, Role::Stopping)?;
        cluster.require_for_seconds(65, "it waits", |it| it.status_of(a).role == Role::Stopping)?;
        cluster.process(a).signal_titled("checkpointer", libc::SIGCONT);
        Ok(())
    })
}

/// A failover, a rewind and a switchover must work with WAL segments of 64 MB. With `--full` they
/// have 1 GB, which needs 15 GB of disk.
pub(super) fn large_segments(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let megabytes = if cluster.testbed.options.full { 1024 } else { 64 };
    let initdb = format!("--init-command=initdb --username=postgres --wal-segsize={megabytes}");
    cluster.member(1).flags.push(initdb);
    let a = cluster.bootstrap_without_template()?;
    cluster.slow_clients_down();
    require_rewind(cluster, a, |cluster| fail_over_with_diverged_wal(cluster, a).map(drop))?;
    cluster.make_primary(a)
}

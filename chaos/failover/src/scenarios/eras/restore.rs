//! Scenarios for `pgraft failover restore`, the point-in-time recovery of a whole cluster, with
//! `pg_basebackup` and with pgBackRest.
//!
//! `--to` recovers a backup beside the running database, as a preview. `--cancel` removes it, and
//! `--accept` makes it the cluster's database. `--undo` returns to the former one, until `--finish`
//! deletes that.
//!
//! A *mark* is a letter in the table `marks`: "abc" means that a database has the commits of a, b
//! and c. `commit_mark` returns a time just after its commit. A *fault point* is a named I/O step
//! of `pgraft run` at which a development build can inject a fault.
//!
//! `run_failover_expecting` runs `pgraft failover`, whose output must contain each listed text.
//! With `REFUSED` in the list, the command must fail.

use pgraft_run_types::Epoch;
use pgraft_servers::network::host;

use super::super::backups::BackupTool;
use super::super::{require, sql_writing_wal};
use super::{
    Layout, MARKS, REFUSED, back_up, bootstrap_with_archive, command_server, commit_mark,
    require_gapless_archive, require_key_and_setting, require_marks_on_all, run_failover_expecting,
    sql_on_primary, wait_for_cleanup, write_key_and_setting,
};
use crate::cluster::Cluster;

/// Returns the present time as a restore's target, after a commit that adds no visible mark.
fn new_target_time(cluster: &mut Cluster<'_>) -> Result<String, String> {
    commit_mark(cluster, "")
}

/// Runs `restore --to`, and requires these marks in the preview. `to` is the target and further
/// flags. Returns the `psql` command that the restore has printed.
pub(super) fn preview_restore(
    cluster: &mut Cluster<'_>,
    to: &str,
    marks: &str,
) -> Result<String, String> {
    let said = run_failover_expecting(cluster, &format!("restore --to {to}"), &["run: psql"])?;
    let psql = said.rsplit("run: ").next().and_then(|it| it.lines().next());
    let psql = psql.unwrap_or_default().to_owned();
    let found = cluster.shell(command_server(cluster), &format!("{psql} -Atc \"{MARKS}\""))?;
    require(found.trim() == marks, &format!("the restore has {found}, not {marks}")).map(|()| psql)
}

/// Restores from backups of `pg_basebackup`. Unreachable targets and damaged backups must be
/// refused. A restore must also work when no server can start.
pub(crate) fn plain(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::plain(cluster);
    bootstrap_with_archive(cluster, &tool, Layout::MountPoints)?;
    let before_backup = new_target_time(cluster)?;
    commit_mark(cluster, "a")?;
    // `from` is `--from FOLDER`, the folder of all backups. `{from}/NAME` selects one of them.
    let from = back_up(cluster, "plain", "-Fp")?;
    // The targets lie before the backup, in the future, and beyond the end of the WAL; the last is
    // malformed. A refusal must name the first or the last target that can be reached.
    for (to, why) in [
        (&*before_backup, "the first target is"),
        ("'2999-01-01 10:00 Asia/Tokyo'", "the last target"),
        ("FF/0", "the last target"),
        ("12", "neither a time"),
    ] {
        run_failover_expecting(cluster, &format!("restore --to {to} {from}"), &[REFUSED, why])?;
    }
    let backup = cluster.folder.join("backups/plain");
    // `testbed.shell` sets `$PGDATA` to its second argument, here the backup.
    cluster.testbed.shell("chmod 0 $PGDATA", &backup)?;
    run_failover_expecting(
        cluster,
        &format!("restore --to now {from}"),
        &[REFUSED, "plain: Permission denied"],
    )?;
    cluster.testbed.shell("chmod 700 $PGDATA", &backup)?;
    check_backup_of_standby(cluster)?;
    check_damaged_backups(cluster, &from)?;
    check_restore_and_undo(cluster, &from)?;
    require_gapless_archive(cluster)?;
    check_tar_backup_and_dead_cluster(cluster, &from)
}

/// Adds the backup `tar`, and restores it while no server can start. The marks begin as "abde".
fn check_tar_backup_and_dead_cluster(cluster: &mut Cluster<'_>, from: &str) -> Result<(), String> {
    // The target `time` precedes the new backup, and so needs the older one. `lsn` follows it.
    let time = commit_mark(cluster, "f")?;
    back_up(cluster, "tar", "-Ft -Z1 -X none")?;
    commit_mark(cluster, "g")?;
    let lsn = sql_on_primary(cluster, "SELECT pg_current_wal_flush_lsn()")?;
    commit_mark(cluster, "h")?;
    let archives = cluster.folder.join("backups/tar");
    // The files named like checksums and signatures must not be taken for archives. The `sed`
    // damages the manifest, so the refusal must suggest the older backup.
    let line = "cd $PGDATA; for it in md5 sig asc; do md5sum base.tar.gz > base.tar.gz.$it; done; \
                sed -i.good 's/\"Size\": 8192/\"Size\": 8191/' backup_manifest";
    cluster.testbed.shell(line, &archives)?;
    let older = format!("use {from}/plain");
    run_failover_expecting(
        cluster,
        &format!("restore --to {lsn} {from}"),
        &[REFUSED, "checksum", &older],
    )?;
    cluster.testbed.shell("cd $PGDATA; mv backup_manifest.good backup_manifest", &archives)?;
    preview_restore(cluster, &format!("{time} {from}"), "abdef")?;
    run_failover_expecting(cluster, "restore --cancel", &[])?;
    // No server can be the primary any more.
    cluster.kill(&[1, 2, 3]);
    (1..=3).try_for_each(|node| cluster.shell(node, "echo > global/pg_control").map(drop))?;
    cluster.start_all()?;
    // A server that does not answer appears with epoch 0. Each choice of a primary raises it.
    cluster.wait_until("all servers answer", |it| {
        (1..=3).all(|node| it.overview_on(node).epoch > Epoch(0))
    })?;
    // The restore needs no history file, because Raft stores the history of the timelines, too.
    let histories = format!("{}/archive/*.history pg_wal/*.history", cluster.folder.display());
    cluster.shell(2, &format!("chmod 0 {histories}"))?;
    preview_restore(cluster, &format!("{lsn} {from}/tar"), "abdefg")?;
    cluster.shell(2, &format!("chmod 600 {histories}"))?;
    // `--alone` takes commits before a standby has the new database. The output must warn that no
    // primary can list the slots that are lost.
    run_failover_expecting(cluster, "restore --accept --alone", &["no primary"])?;
    require_marks_on_all(cluster, "abdefg")?;
    run_failover_expecting(cluster, "restore --finish", &[])?;
    wait_for_cleanup(cluster)
}

/// Restores a backup of a standby. Such a backup ends inside of a segment, here `last`, and the
/// target lies later in that segment. If the archive lacks the segment or has a damaged one, the
/// restore must take it from a server's `pg_wal`.
fn check_backup_of_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.wait_until_stable()?;
    let on = command_server(cluster);
    let standby = cluster.other_servers(primary)[0];
    let folder = cluster.folder.display().to_string();
    let bin = cluster.sql(standby, "SELECT setting FROM pg_config WHERE name = 'BINDIR'")?;
    new_target_time(cluster)?;
    let flags = format!("-U postgres -Nc fast -Ft --manifest-checksums=none -D {folder}/standby");
    cluster.shell(standby, &format!("{bin}/pg_basebackup -h {} {flags}", host(standby)))?;
    // The frozen archiver keeps the segment `last` out of the archive.
    cluster.process(primary).signal_titled("archiver", libc::SIGSTOP);
    let last = "SELECT pg_walfile_name(pg_logical_emit_message(true, '', 'a_rotten_byte'))";
    let last = cluster.sql(primary, last)?;
    let restore = format!("restore --to {} --from {folder}/standby", new_target_time(cluster)?);
    // It succeeds, and only warns that the backup's manifest was made without checksums.
    run_failover_expecting(cluster, &restore, &["has no checksums"])?;
    cluster.process(primary).signal_titled("archiver", libc::SIGCONT);
    run_failover_expecting(cluster, "restore --cancel", &[])
        .and_then(|_| require_gapless_archive(cluster))?;

    // In the archived segment, 'b' breaks the CRC of the message above, and 'a' repairs it.
    let write = |letter| format!("sed -i s/[ab]_rotten/{letter}_rotten/ {folder}/archive/{last}");
    cluster.shell(on, &write('b'))?;
    run_failover_expecting(cluster, &restore, &["WAL of the servers is used", &last])?;
    run_failover_expecting(cluster, "restore --cancel", &[])?;
    let on_all = |it: &mut Cluster<'_>, line: &str| {
        (1..=3).try_for_each(|node| it.shell(node, line).map(drop))
    };
    // Now no intact copy of the segment can be read.
    on_all(cluster, &format!("chmod 0 pg_wal/{last}"))?;
    run_failover_expecting(cluster, &restore, &[REFUSED, "is damaged", &last])?;
    on_all(cluster, &format!("chmod 600 pg_wal/{last}"))?;
    cluster.shell(on, &write('a')).map(drop)
}

/// Copies the backup `plain` to a backup named `copy`, and damages that in several ways. The
/// restore must name each problem.
fn check_damaged_backups(cluster: &mut Cluster<'_>, from: &str) -> Result<(), String> {
    let backups = cluster.folder.join("backups");
    let time = new_target_time(cluster)?;
    let table = sql_on_primary(cluster, "SELECT pg_relation_filepath('marks')")?;
    for (change, words) in [
        // An emptied table, a changed byte, and a missing catalog (2619 is `pg_statistic`).
        (&*format!(": > {table}"), &[REFUSED, "copy cannot be used", &table][..]),
        ("printf x | dd of=pg_xact/0000 conv=notrunc", &[REFUSED, "pg_xact/0000"]),
        ("rm base/1/2619", &[REFUSED, "base/1/2619"]),
        (": > backup_label", &[REFUSED, "backup_label is missing or incomplete"]),
        ("truncate -s 99 backup_manifest", &[REFUSED, "backup_manifest is damaged"]),
        // One more digit in an LSN leaves valid JSON, but breaks the manifest's own checksum.
        ("sed -i 's,Start-LSN\": \"0,&1,' backup_manifest", &[REFUSED, "checksum mismatch"]),
        ("rm global/pg_control", &[REFUSED, "unfinished"]),
        // Tar backups with a link among the databases, and with a link to an existing tablespace.
        ("ln -s .. base/9; tar cf ../base.tar .; mv ../base.tar .", &[REFUSED, "is a link"]),
        (
            "mkdir -m 500 ../space; ln -s $PGDATA/space pg_tblspc/9; \
             tar cf ../base.tar .; mv ../base.tar .",
            &[REFUSED, "may be in use"],
        ),
        // A backup without its manifest and empty folders works, with a warning.
        ("rm backup_manifest; find . -type d -empty -delete", &["not verified"]),
    ] {
        let line = format!("cd $PGDATA; rm -rf copy; cp -RL plain copy; cd copy; {change}");
        cluster.testbed.shell(&line, &backups)?;
        run_failover_expecting(cluster, &format!("restore --to {time} {from}/copy"), words)?;
    }
    run_failover_expecting(cluster, "restore --cancel", &[])?;
    // The refused restore has not changed the folder to which the link leads.
    cluster.testbed.shell("cd $PGDATA; test $(stat -c %a space) = 500 && rmdir space", &backups)?;
    // These changes stay in `plain`, and the later restores from it must accept them. `pg_xact`
    // becomes a link: a restore that kept the link would write into the backup, which the next one
    // would then find damaged.
    let harmless = "touch README; echo >> postgresql.conf; rm pg_ident.conf; ln -s nowhere key; \
                    mv pg_xact ../../pg_xact; ln -s $PGDATA/../pg_xact .";
    cluster
        .testbed
        .shell(&format!("cd $PGDATA; rm -r copy; cd plain; {harmless}"), &backups)
        .map(drop)
}

/// The only server is killed, and its next promotion hangs. So its last commits are in an
/// unarchived segment, and a history file says that a new timeline begins in that segment, although
/// no WAL of this timeline exists. A restore must still reach these commits.
pub(crate) fn after_failed_promotion(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.member(1).has_fault_points = true;
    let tool = BackupTool::plain(cluster);
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    if !cluster.has_fault_points_or_skip() {
        return Ok(());
    }
    let from = back_up(cluster, "plain", "-Fp")?;
    let parent = cluster.timeline(1)?;
    let time = commit_mark(cluster, "a")?;
    let epoch = cluster.overview_on(1).epoch;
    commit_mark(cluster, "b")?;
    cluster.kill(&[1]);
    // The file `passed` lists the full names of the points that n1 has passed so far.
    let passed = cluster.points_file(1, "passed").display().to_string();
    let point =
        cluster.shell(1, &format!("grep -m1 'promotion: write in promotion.rs' {passed}"))?;
    let every_attempt = 1..=99;
    cluster.inject_fault(1, point.trim(), "hang", every_attempt)?;
    cluster.start(1)?;
    cluster.wait_until("the promotion begins", |it| it.fault_hits(1) > 0)?;

    // Forge the history file, which PostgreSQL writes before the timeline's first record. Each
    // choice of a primary raises the epoch by one, and uses up one timeline number.
    let timeline = u64::from(parent) + cluster.overview_on(1).epoch.0 - epoch.0;
    let history = format!("pg_wal/{timeline:08X}.history");
    let fork = cluster.status_of(1).wal.flush_lsn.ok_or("n1 has no position")?;
    let lines = format!("cat pg_wal/{parent:08X}.history; echo {parent} {fork}");
    cluster.shell(1, &format!("({lines}) > {history}"))?;
    preview_restore(cluster, &format!("{time} {from}"), "a")?;
    run_failover_expecting(cluster, "restore --cancel", &[])?;

    // Without a primary, `now` cannot be reached. The target that the refusal names must work.
    cluster.shell(1, &format!("rm {history}"))?;
    let said = run_failover_expecting(
        cluster,
        &format!("restore --to now {from}"),
        &[REFUSED, "the last target"],
    )?;
    let last = said.split("reached is ").nth(1).and_then(|it| it.split(',').next());
    preview_restore(cluster, &format!("{} {from}", last.unwrap_or_default()), "ab")?;
    cluster.remove_fault(1);
    commit_mark(cluster, "c")?;
    run_failover_expecting(cluster, "restore --accept", &[])?;
    require_marks_on_all(cluster, "ab")
}

/// Restores with pgBackRest. The refusal of an unknown backup must name one that works.
pub(crate) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = BackupTool::pgbackrest(cluster)? else { return Ok(()) };
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    commit_mark(cluster, "a")?;
    cluster.shell(1, &tool.backup)?;
    let said = run_failover_expecting(
        cluster,
        "restore --to now --from 20200101-000000F",
        &[REFUSED, "has no backup"],
    )?;
    let label = said.rsplit("; use ").next().and_then(|it| it.lines().next()).unwrap_or_default();
    preview_restore(cluster, &format!("now --from {label}"), "a")?;
    run_failover_expecting(cluster, "restore --cancel", &[])?;
    // pgBackRest needs no `--from`.
    check_restore_and_undo(cluster, "")
}

/// After a restore, each server keeps the former database for `--undo`. n2 must keep it even
/// through a rewind. Then n1 and n3 lose a folder of theirs in turn. The undo must be possible
/// without n1's, which shows that n2's is intact, and must be refused without both.
fn check_undo_stays_possible(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut session = cluster.login.connect_to(2)?;
    // n2 writes WAL that no other server gets, so it will need a rewind.
    cluster.isolate(2)?;
    session.send(&sql_writing_wal(100_000));
    cluster.wait_for("a standby takes over", |it| {
        it.login.connect_to_primary(&it.other_servers(2)).ok()
    })?;
    cluster.heal_all()?;
    require_marks_on_all(cluster, "ab")?;
    for (node, words) in [(1, &[][..]), (3, &[REFUSED, "former database: n1, n3"])] {
        // This is the WAL folder of the cluster's first database, which the restore has set aside.
        cluster.shell(node, "rm -r ../wal.pgraft-0")?;
        run_failover_expecting(cluster, "restore --undo --check", words)?;
    }
    run_failover_expecting(cluster, "switch n2", &[]).map(drop)
}

/// Commits the mark b, drops a database, commits c, and restores the time before the drop ("ab").
/// After d and e, a second restore goes to the discarded branch ("abc"), and its undo brings "abde"
/// back. The marks begin as "a". `from` is the flag that names the backups.
fn check_restore_and_undo(cluster: &mut Cluster<'_>, from: &str) -> Result<(), String> {
    sql_on_primary(cluster, "CREATE DATABASE shop")?;
    let old = cluster.wait_until_stable()?;
    cluster.kill(&[old]);
    cluster.wait_for("a standby takes over", |it| {
        it.login.connect_to_primary(&it.other_servers(old)).ok()
    })?;
    cluster.start(old)?;
    commit_mark(cluster, "b")?;
    let as_in_log =
        sql_on_primary(cluster, "SELECT to_char(now(), 'YYYY-MM-DD HH24:MI:SS.MS TZ')")?;
    sql_on_primary(cluster, "DROP DATABASE shop")?;
    let given_up = commit_mark(cluster, "c")?;
    write_key_and_setting(cluster)?;
    let psql = preview_restore(cluster, &format!("'{as_in_log}' --on n2 {from}"), "ab")?;
    cluster.shell(2, &format!("{psql} -d shop -c 'TABLE pg_am'"))?;
    // `theirs` is a user's slot from `bootstrap_with_archive`. A restore names it, and drops it.
    run_failover_expecting(
        cluster,
        "restore --accept --check",
        &["lost: all later commits", "theirs"],
    )?;
    require_marks_on_all(cluster, "abc")?;
    run_failover_expecting(cluster, "restore --accept", &["n2 is the primary"])?;
    require_marks_on_all(cluster, "ab")?;
    cluster.shell(2, "test ! -e pg_replslot/theirs")?;
    require_key_and_setting(cluster)?;
    check_undo_stays_possible(cluster)?;

    // One target lies after the first restore, and one in the history that it has given up.
    let time = commit_mark(cluster, "d")?;
    commit_mark(cluster, "e")?;
    preview_restore(cluster, &format!("{time} --on n3 {from}"), "abd")?;

    run_failover_expecting(cluster, "restore --cancel", &[])?;
    preview_restore(cluster, &format!("{given_up} --on n1 {from}"), "abc")?;
    run_failover_expecting(cluster, "restore --accept", &[])?;
    require_marks_on_all(cluster, "abc")?;
    run_failover_expecting(cluster, "restore --undo", &["lost: all commits since the restore"])?;
    require_marks_on_all(cluster, "abde")?;
    run_failover_expecting(cluster, "history", &["failover", "restore", "undo"]).map(drop)
}

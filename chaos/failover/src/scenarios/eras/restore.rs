//! `pgraft failover restore`, with both kinds of backups.

use pgraft_run_types::control::lsn_text;
use pgraft_servers::network::host;

use super::super::backups::Tool;
use super::super::{require, wal_record};
use super::{
    MARKS, REFUSED, all_have, back_up, begin, check_outside, has_no_shelves, has_whole_archive,
    mark, on_primary, operator, says, write_outside,
};
use crate::cluster::Cluster;

/// Restores, and reads the marks with the command that is printed. Returns that command.
pub(super) fn shows(cluster: &mut Cluster<'_>, to: &str, marks: &str) -> Result<String, String> {
    let said = says(cluster, &format!("restore --to {to}"), &["run: psql"])?;
    let psql = said.rsplit("run: ").next().and_then(|it| it.lines().next());
    let psql = psql.unwrap_or_default().to_owned();
    let found = cluster.shell(operator(cluster), &format!("{psql} -Atc \"{MARKS}\""))?;
    require(found.trim() == marks, &format!("the restore has {found}, not {marks}")).map(|()| psql)
}

pub(crate) fn plain(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = Tool::plain(cluster);
    begin(cluster, &tool, true)?;
    let early = mark(cluster, "")?;
    mark(cluster, "a")?;
    let from = back_up(cluster, "plain", "-Fp")?;
    for (to, why) in [
        (&*early, "the first target is"),
        ("'2999-01-01 10:00 Asia/Tokyo'", "the last target"),
        ("FF/0", "the last target"),
        ("12", "neither a time"),
    ] {
        says(cluster, &format!("restore --to {to} {from}"), &[REFUSED, why])?;
    }
    let backup = cluster.folder.join("backups/plain");
    cluster.site.shell("chmod 0 $PGDATA", &backup)?;
    says(cluster, &format!("restore --to now {from}"), &[REFUSED, "plain: Permission denied"])?;
    cluster.site.shell("chmod 700 $PGDATA", &backup)?;
    completes_backup_of_standby(cluster)?;
    notices_damage(cluster, &from)?;
    undoes_mistakes(cluster, &from)?;
    has_whole_archive(cluster)?;

    // The next backup is newer than the first target, and is the only one for the second.
    let time = mark(cluster, "f")?;
    back_up(cluster, "tar", "-Ft -Z1 -X none")?;
    mark(cluster, "g")?;
    let lsn = on_primary(cluster, "SELECT pg_current_wal_flush_lsn()")?;
    mark(cluster, "h")?;
    let archives = cluster.folder.join("backups/tar");
    let line = "cd $PGDATA; for it in md5 sig asc; do md5sum base.tar.gz > base.tar.gz.$it; done; \
                sed -i.good 's/\"Size\": 8192/\"Size\": 8191/' backup_manifest";
    cluster.site.shell(line, &archives)?;
    let older = format!("use {from}/plain");
    says(cluster, &format!("restore --to {lsn} {from}"), &[REFUSED, "checksum", &older])?;
    cluster.site.shell("cd $PGDATA; mv backup_manifest.good backup_manifest", &archives)?;
    shows(cluster, &format!("{time} {from}"), "abdef")?;
    says(cluster, "restore --cancel", &[])?;
    // No server can be the primary any more.
    cluster.kill(&[1, 2, 3]);
    (1..=3).try_for_each(|node| cluster.shell(node, "echo > global/pg_control").map(drop))?;
    cluster.start_all()?;
    cluster.until("all servers answer", |it| (1..=3).all(|node| it.view(node).epoch > 0))?;
    // The state machine has the history, too.
    let histories = format!("{}/archive/*.history pg_wal/*.history", cluster.folder.display());
    cluster.shell(2, &format!("chmod 0 {histories}"))?;
    shows(cluster, &format!("{lsn} {from}/tar"), "abdefg")?;
    cluster.shell(2, &format!("chmod 600 {histories}"))?;
    says(cluster, "restore --accept --alone", &["no primary"])?;
    all_have(cluster, "abdefg")?;
    says(cluster, "restore --finish", &[])?;
    has_no_shelves(cluster)
}

/// The target lies in the last segment of the backup, after the part that the backup has.
fn completes_backup_of_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (primary, on) = (cluster.settle()?, operator(cluster));
    let (standby, folder) = (cluster.others(primary)[0], cluster.folder.display().to_string());
    let bin = cluster.sql(standby, "SELECT setting FROM pg_config WHERE name = 'BINDIR'")?;
    mark(cluster, "")?;
    let flags = format!("-U postgres -Nc fast -Ft --manifest-checksums=none -D {folder}/standby");
    cluster.shell(standby, &format!("{bin}/pg_basebackup -h {} {flags}", host(standby)))?;
    cluster.process(primary).signal_titled("archiver", libc::SIGSTOP);
    let last = "SELECT pg_walfile_name(pg_logical_emit_message(true, '', 'a_rotten_byte'))";
    let last = cluster.sql(primary, last)?;
    let restore = format!("restore --to {} --from {folder}/standby", mark(cluster, "")?);
    says(cluster, &restore, &["has no checksums"])?;
    cluster.process(primary).signal_titled("archiver", libc::SIGCONT);
    says(cluster, "restore --cancel", &[]).and_then(|_| has_whole_archive(cluster))?;

    let write = |letter| format!("sed -i s/[ab]_rotten/{letter}_rotten/ {folder}/archive/{last}");
    cluster.shell(on, &write('b'))?;
    says(cluster, &restore, &["WAL of the servers is used", &last])?;
    says(cluster, "restore --cancel", &[])?;
    let on_all = |it: &mut Cluster<'_>, line: &str| {
        (1..=3).try_for_each(|node| it.shell(node, line).map(drop))
    };
    on_all(cluster, &format!("chmod 0 pg_wal/{last}"))?;
    says(cluster, &restore, &[REFUSED, "is damaged", &last])?;
    on_all(cluster, &format!("chmod 600 pg_wal/{last}"))?;
    cluster.shell(on, &write('a')).map(drop)
}

/// Each change is made in a copy of the backup.
fn notices_damage(cluster: &mut Cluster<'_>, from: &str) -> Result<(), String> {
    let (backups, time) = (cluster.folder.join("backups"), mark(cluster, "")?);
    let table = on_primary(cluster, "SELECT pg_relation_filepath('marks')")?;
    for (change, words) in [
        (&*format!(": > {table}"), &[REFUSED, "copy cannot be used", &table][..]),
        ("printf x | dd of=pg_xact/0000 conv=notrunc", &[REFUSED, "pg_xact/0000"]),
        ("rm base/1/2619", &[REFUSED, "base/1/2619"]),
        (": > backup_label", &[REFUSED, "backup_label is missing or incomplete"]),
        ("truncate -s 99 backup_manifest", &[REFUSED, "backup_manifest is damaged"]),
        ("sed -i 's,Start-LSN\": \"0,&1,' backup_manifest", &[REFUSED, "checksum mismatch"]),
        ("rm global/pg_control", &[REFUSED, "unfinished"]),
        ("ln -s .. base/9; tar cf ../base.tar .; mv ../base.tar .", &[REFUSED, "is a link"]),
        (
            "mkdir -m 500 ../space; ln -s $PGDATA/space pg_tblspc/9; \
             tar cf ../base.tar .; mv ../base.tar .",
            &[REFUSED, "may be in use"],
        ),
        ("rm backup_manifest; find . -type d -empty -delete", &["not verified"]),
    ] {
        let line = format!("cd $PGDATA; rm -rf copy; cp -RL plain copy; cd copy; {change}");
        cluster.site.shell(&line, &backups)?;
        says(cluster, &format!("restore --to {time} {from}/copy"), words)?;
    }
    says(cluster, "restore --cancel", &[])?;
    // The refused restore has not changed the folder to which the link leads.
    cluster.site.shell("cd $PGDATA; test $(stat -c %a space) = 500 && rmdir space", &backups)?;
    // The following restores show that these changes are no damage, and that no restore writes
    // into the backup.
    let harmless = "touch README; echo >> postgresql.conf; rm pg_ident.conf; ln -s nowhere key; \
                    mv pg_xact ../../pg_xact; ln -s $PGDATA/../pg_xact .";
    cluster.site.shell(&format!("cd $PGDATA; rm -r copy; cd plain; {harmless}"), &backups).map(drop)
}

/// The last commits are only in `pg_wal`, in a segment in which a timeline without a record begins.
pub(crate) fn after_failed_promotion(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.member(1).has_points = true;
    let tool = Tool::plain(cluster);
    begin(cluster, &tool, false)?;
    if !cluster.require_points() {
        return Ok(());
    }
    let (from, parent) = (back_up(cluster, "plain", "-Fp")?, cluster.timeline(1)?);
    let (time, epoch) = (mark(cluster, "a")?, cluster.view(1).epoch);
    mark(cluster, "b")?;
    cluster.kill(&[1]);
    let passed = cluster.points_file(1, "passed").display().to_string();
    let point =
        cluster.shell(1, &format!("grep -m1 'promotion: write in promotion.rs' {passed}"))?;
    cluster.arm(1, point.trim(), "hang", 1..=99)?;
    cluster.start(1)?;
    cluster.until("the promotion begins", |it| it.strikes(1) > 0)?;

    // PostgreSQL writes the history file before the first record.
    let timeline = u64::from(parent) + cluster.view(1).epoch - epoch;
    let history = format!("pg_wal/{timeline:08X}.history");
    let fork = lsn_text(cluster.own(1).position.ok_or("n1 has no position")?);
    let lines = format!("cat pg_wal/{parent:08X}.history; echo {parent} {fork}");
    cluster.shell(1, &format!("({lines}) > {history}"))?;
    shows(cluster, &format!("{time} {from}"), "a")?;
    says(cluster, "restore --cancel", &[])?;

    cluster.shell(1, &format!("rm {history}"))?;
    let said = says(cluster, &format!("restore --to now {from}"), &[REFUSED, "the last target"])?;
    let last = said.split("reached is ").nth(1).and_then(|it| it.split(',').next());
    shows(cluster, &format!("{} {from}", last.unwrap_or_default()), "ab")?;
    cluster.disarm(1);
    mark(cluster, "c")?;
    says(cluster, "restore --accept", &[])?;
    all_have(cluster, "ab")
}

pub(crate) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(tool) = Tool::pgbackrest(cluster)? else { return Ok(()) };
    begin(cluster, &tool, false)?;
    mark(cluster, "a")?;
    cluster.shell(1, &tool.backup)?;
    let said =
        says(cluster, "restore --to now --from 20200101-000000F", &[REFUSED, "has no backup"])?;
    let label = said.rsplit("; use ").next().and_then(|it| it.lines().next()).unwrap_or_default();
    shows(cluster, &format!("now --from {label}"), "a")?;
    says(cluster, "restore --cancel", &[])?;
    undoes_mistakes(cluster, "")
}

/// The primary n2 must not lose its former database in a rewind. An undo needs all folders.
fn keeps_way_back(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut session = cluster.login.server(2)?;
    cluster.isolate(2)?;
    session.send(&wal_record(100_000));
    cluster.wait("a standby takes over", |it| it.login.primary_of(&it.others(2)).ok())?;
    cluster.heal_all()?;
    all_have(cluster, "ab")?;
    for (node, words) in [(1, &[][..]), (3, &[REFUSED, "former database: n1, n3"])] {
        cluster.shell(node, "rm -r ../wal.pgraft-0")?;
        says(cluster, "restore --undo --check", words)?;
    }
    says(cluster, "switch n2", &[]).map(drop)
}

fn undoes_mistakes(cluster: &mut Cluster<'_>, from: &str) -> Result<(), String> {
    on_primary(cluster, "CREATE DATABASE shop")?;
    let old = cluster.settle()?;
    cluster.kill(&[old]);
    cluster.wait("a standby takes over", |it| it.login.primary_of(&it.others(old)).ok())?;
    cluster.start(old)?;
    mark(cluster, "b")?;
    let as_in_log = on_primary(cluster, "SELECT to_char(now(), 'YYYY-MM-DD HH24:MI:SS.MS TZ')")?;
    on_primary(cluster, "DROP DATABASE shop")?;
    let given_up = mark(cluster, "c")?;
    write_outside(cluster)?;
    let psql = shows(cluster, &format!("'{as_in_log}' --on n2 {from}"), "ab")?;
    cluster.shell(2, &format!("{psql} -d shop -c 'TABLE pg_am'"))?;
    says(cluster, "restore --accept --check", &["lost: all later commits", "theirs"])?;
    all_have(cluster, "abc")?;
    says(cluster, "restore --accept", &["n2 is the primary"])?;
    all_have(cluster, "ab")?;
    cluster.shell(2, "test ! -e pg_replslot/theirs")?;
    check_outside(cluster)?;
    keeps_way_back(cluster)?;

    // One target lies after the first restore, and one in the history that it has given up.
    let time = mark(cluster, "d")?;
    mark(cluster, "e")?;
    shows(cluster, &format!("{time} --on n3 {from}"), "abd")?;

    says(cluster, "restore --cancel", &[])?;
    shows(cluster, &format!("{given_up} --on n1 {from}"), "abc")?;
    says(cluster, "restore --accept", &[])?;
    all_have(cluster, "abc")?;
    says(cluster, "restore --undo", &["lost: all commits since the restore"])?;
    all_have(cluster, "abde")?;
    says(cluster, "history", &["failover", "restore", "undo"]).map(drop)
}

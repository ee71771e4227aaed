//! Backups and the WAL archive across failovers. The archiver of a server waits while the file
//! `hold` is in its folder.

pub(super) mod latest;

use std::fs;
use std::path::Path;

use pgraft_run_types::control::Role;
use pgraft_servers::{network, run};

use super::ordinary::{self, DIGEST};
use super::promotion::kill_the_successor;
use super::{require, roles, wal_record};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster};
use crate::site::at;
use crate::timelines::names;

/// The segments that a slow archiver leaves behind. The servers keep only one by themselves.
const BACKLOG: usize = 6;

/// Shell commands. `$PGDATA` is the data directory.
pub(super) struct Tool {
    pub(super) archive: String,
    pub(super) fetch: String,
    pub(super) backup: String,
    pub(super) restore: String,
}

impl Tool {
    /// With the command of PostgreSQL's manual, which fails if the file exists.
    pub(super) fn plain(cluster: &Cluster<'_>) -> Tool {
        let (archive, backup) = (cluster.folder.join("archive"), cluster.folder.join("backup"));
        cluster.site.installation.folder(&archive);
        let (folder, backup, host) = (archive.display(), backup.display(), network::host(1));
        Tool {
            archive: format!("test ! -f {folder}/%f && cp %p {folder}/%f"),
            fetch: format!("cp {folder}/%f %p 2> /dev/null"),
            backup: format!("pg_basebackup -h {host} -U postgres -c fast -D {backup}"),
            restore: format!("cp -a {backup}/. $PGDATA && touch $PGDATA/recovery.signal"),
        }
    }

    /// Each lookup of a server is slow while the file `remote` is in its folder.
    fn remote(cluster: &Cluster<'_>) -> Tool {
        let tool = Tool::plain(cluster);
        Tool { fetch: format!("test -e ../remote && sleep 0.5; {}", tool.fetch), ..tool }
    }

    pub(super) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<Option<Tool>, String> {
        let major = cluster.site.installation.major;
        let newer = pgraft_servers::tools().join("pgbackrest/pgbackrest");
        let file = if newer.exists() { newer } else { "pgbackrest".into() };
        let version = run(std::process::Command::new(&file).arg("version"));
        let minor = version.ok().and_then(|it| it.split('.').nth(1)?.trim().parse::<u32>().ok());
        let needed = [(16, 48), (17, 53), (18, 55)].into_iter().find(|it| it.0 == major);
        if minor < Some(needed.map_or(36, |it| it.1)) {
            cluster.is_skipped = true;
            cluster.note(format!(
                "this needs a pgBackRest for PostgreSQL {major}: run scripts/setup-tools pgbackrest"
            ));
            return Ok(None);
        }
        let (folder, home) =
            (cluster.folder.join("pgbackrest"), cluster.members[&1].home.display());
        cluster.site.installation.folder(&folder);
        let config = folder.join("pgbackrest.conf");
        let paths =
            ["repo1", "lock"].map(|name| format!("{name}-path={}/{name}", folder.display()));
        let settings =
            "log-level-file=off\ncompress-type=none\nstart-fast=y\n[main]\npg1-user=postgres";
        let text = format!("[global]\n{}\n{settings}\npg1-socket-path={home}\n", paths.join("\n"));
        fs::write(&config, text).map_err(at(&config))?;
        // The libraries of this PostgreSQL are not those of the system.
        let environment = "env -u LD_LIBRARY_PATH PGBACKREST_PG1_PATH=${PGDATA:-$PWD}";
        let program =
            format!("{environment} {} --config={} --stanza=main", file.display(), config.display());
        Ok(Some(Tool {
            archive: format!("{program} archive-push %p"),
            fetch: format!(
                "{program} --log-level-console warn --no-archive-async archive-get %f %p"
            ),
            backup: format!("{program} stanza-create && {program} backup && {program} check"),
            restore: format!("{program} restore"),
        }))
    }

    pub(super) fn configure(&self, cluster: &mut Cluster<'_>) {
        let wait = "while [ -e ../hold ]; do sleep 0.2; done";
        let archive = format!("archive_command={wait}; {}", self.archive).leak();
        let fetch = format!("restore_command={}", self.fetch).leak();
        let settings = ["archive_mode=on", archive, fetch];
        cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    }
}

pub(super) fn plain(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (tool, archive) = (Tool::plain(cluster), cluster.folder.join("archive"));
    survives(cluster, &tool)?;
    // The comparison must notice a gap among the history files, which PostgreSQL does not report.
    let is_skipped =
        |name: &String| fs::read(archive.join(name)).is_ok_and(|it| it.starts_with(b"0\t"));
    let skipped = names(&archive).into_iter().find(is_skipped).ok_or("no timeline was skipped")?;
    fs::remove_file(archive.join(skipped)).map_err(at(&archive))?;
    let primary = cluster.settle()?;
    require(restored(cluster, &tool)? != cluster.sql(primary, DIGEST)?, "the gap is not noticed")
}

pub(super) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<(), String> {
    Tool::pgbackrest(cluster)?.map_or(Ok(()), |tool| survives(cluster, &tool))
}

/// A backup from before `abandon` must lead to the commits after it. The archive hangs until the
/// abandoned server has been killed once.
pub(super) fn abandoned(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = Tool::remote(cluster);
    let [a, b, c] = begin_with_backup(cluster, &tool).map(|a| roles(cluster, a))?;
    fall_behind(cluster, a)?;
    cluster.stop_clients();
    cluster.settle()?;
    cluster.kill(&[a, c]);
    cluster.status_says(b, "failover abandon")?;
    hold(cluster, b, true)?;
    cluster.shell(b, "touch ../remote")?;
    cluster.pgraft(b, "failover abandon")?;
    require(waiting(cluster, b) >= 100, "the new timeline can overtake its placeholders")?;
    cluster.status_says(b, "a recovery does not reach")?;
    cluster.shell(b, "rm ../remote")?;
    cluster.kill(&[b]);
    hold(cluster, b, false)?;
    cluster.start(b)?;
    cluster.wait_for_sql(b, "SELECT count(*) FROM pg_replication_slots", "0")?;
    has_archived_commits(cluster, &tool, b)?;
    cluster.status_says(b, &format!("abandoned by     n{b}"))?;
    [a, c].into_iter().for_each(|node| cluster.discard(node));
    Ok(())
}

/// A replaced primary abandons the cluster. It founds a new one while the archive lacks files that
/// are not marked for the archiver.
pub(super) fn refounded(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = Tool::plain(cluster);
    begin_with_backup(cluster, &tool)?;
    cluster.lead(1)?;
    fall_behind(cluster, 1)?;
    cluster.stop_clients();
    cluster.settle()?;
    [2, 3].into_iter().try_for_each(|node| hold(cluster, node, true))?;
    cluster.isolate(1)?;
    let theirs =
        cluster.wait("a failover", |it| it.timeline(2).or_else(|_| it.timeline(3)).ok())?;
    cluster.kill(&[2, 3]);
    cluster.heal_all()?;
    cluster.pgraft(1, "failover abandon")?;
    require(cluster.timeline(1)? > theirs, "a restore would follow the discarded timeline")?;
    cluster.kill(&[1]);
    cluster.shell(1, "rm pg_wal/archive_status/*.ready ../../archive/00000002.history")?;
    for node in [1, 2, 3] {
        cluster.shell(node, "rm -r ../node ../hold")?;
    }
    [2, 3].into_iter().try_for_each(|node| cluster.shell(node, "rm -r ../pgdata").map(drop))?;
    let primary = cluster.recover()?;
    has_all_commits(cluster, &tool, primary)?;
    cluster.shell(1, "ls ../../archive/00000002.history").map(drop)
}

fn shell(cluster: &Cluster<'_>, line: &str, pgdata: &Path) -> Result<(), String> {
    cluster.site.shell(line, pgdata).map(drop)
}

fn begin_with_backup(cluster: &mut Cluster<'_>, tool: &Tool) -> Result<u64, String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    let settings = ["wal_keep_size=1MB", "min_wal_size=2MB"];
    cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    let a = cluster.begin()?;
    cluster.slow_clients_down();
    cluster.lead(1)?;
    shell(cluster, &tool.backup, &cluster.members[&1].pgdata)?;
    cluster.lead(a).map(|()| a)
}

fn survives(cluster: &mut Cluster<'_>, tool: &Tool) -> Result<(), String> {
    let a = begin_with_backup(cluster, tool)?;

    // The standbys must have kept what the primary has not archived, because it does not return.
    fall_behind(cluster, a)?;
    let since_us = cluster.kill(&[a]);
    let mut primary = cluster.takeover(since_us, a)?;
    has_all_commits(cluster, tool, primary)?;
    hold(cluster, a, false)?;
    cluster.recover()?;

    // One skipped timeline is never begun. The other one is, and its server archives.
    for is_promoted in [false, true] {
        fall_behind(cluster, primary)?;
        kill_the_successor(cluster, primary, is_promoted)?;
        let since_us = cluster.journal.now_us();
        cluster.heal_all()?;
        cluster.resumption(since_us, |_| true)?;
        hold(cluster, primary, false)?;
        primary = cluster.recover()?;
    }
    has_all_commits(cluster, tool, primary)?;
    cluster.recover()?;

    let primary = only_the_primary_has_the_backlog(cluster, primary)?;
    has_all_commits(cluster, tool, primary)?;

    // The primary has long removed the WAL that follows the backup.
    let [_, b, _] = roles(cluster, primary);
    cluster.member(b).flags.push(format!("--copy-command={}", tool.restore));
    cluster.without(&[COPY], &[b], |cluster| wipe(cluster, b))?;
    cluster.stop_clients();
    Ok(())
}

/// New copies have none of the older WAL, so the former primary must send it when it returns.
fn only_the_primary_has_the_backlog(cluster: &mut Cluster<'_>, a: u64) -> Result<u64, String> {
    fall_behind(cluster, a)?;
    cluster.others(a).into_iter().try_for_each(|standby| wipe(cluster, standby))?;
    let since_us = cluster.kill(&[a]);
    let next = cluster.takeover(since_us, a)?;
    cluster.until("the status names the gap", |it| it.own(next).note.contains("archive waits"))?;
    hold(cluster, a, false)?;
    cluster.recover()
}

fn wipe(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.kill(&[node]);
    let pgdata = &cluster.members[&node].pgdata;
    fs::remove_dir_all(pgdata).map_err(at(pgdata))?;
    cluster.recover().map(drop)
}

pub(super) fn hold(cluster: &Cluster<'_>, node: u64, holds: bool) -> Result<(), String> {
    let file = cluster.members[&node].home.join("hold");
    if holds { fs::write(&file, "") } else { fs::remove_file(&file) }.map_err(at(&file))
}

fn waiting(cluster: &Cluster<'_>, node: u64) -> usize {
    let marks = names(&cluster.wal(node).join("archive_status"));
    marks.iter().filter(|name| name.ends_with(".ready")).count()
}

/// Stops the archiver of the primary, writes WAL, and lets all servers remove their old WAL.
fn fall_behind(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    cluster.event(&format!("the archiver of n{primary} waits"));
    hold(cluster, primary, true)?;
    for _ in 0..BACKLOG {
        cluster.commit(1)?;
        cluster.sql(primary, "SELECT pg_switch_wal()")?;
    }
    cluster.sql(primary, "CHECKPOINT")?;
    let place = cluster.sql(primary, "SELECT pg_current_wal_flush_lsn()")?;
    for standby in cluster.others(primary) {
        cluster.wait_for_role(standby, Role::Standby)?;
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{place}'");
        cluster.wait_for_sql(standby, &has_replayed, "t")?;
        cluster.sql(standby, "CHECKPOINT")?;
    }
    require(waiting(cluster, primary) >= BACKLOG, "the archiver is not behind")
}

/// Waits until the primary calls the archive complete, and checks this with a restore.
pub(super) fn has_all_commits(
    cluster: &mut Cluster<'_>,
    tool: &Tool,
    primary: u64,
) -> Result<(), String> {
    cluster.commit(3)?;
    cluster.stop_clients();
    let place = cluster.sql(primary, "SELECT pg_current_wal_insert_lsn()")?;
    let is_complete = format!(
        "SELECT restart_lsn >= '{place}' FROM pg_replication_slots
          WHERE slot_name = 'pgraft_archive'"
    );
    cluster.until("the archive is complete", |cluster| {
        // A file that has failed is tried again only after the archive has taken another one.
        if waiting(cluster, primary) == 0 {
            let _shown_by_the_slot =
                cluster.sql(primary, &(wal_record(1) + "; SELECT pg_switch_wal()"));
        }
        std::thread::sleep(std::time::Duration::from_secs(1));
        cluster.sql(primary, &is_complete).is_ok_and(|it| it == "t")
    })?;
    cluster.until("the archiver is not stuck", |it| waiting(it, primary) == 0)?;
    restores_all(cluster, tool, primary)
}

/// Makes new commits, and restores them as soon as the archiver has taken their segment.
fn has_archived_commits(cluster: &mut Cluster<'_>, tool: &Tool, node: u64) -> Result<(), String> {
    cluster.start_clients(&[node]);
    cluster.commit(3)?;
    cluster.stop_clients();
    let last = cluster.sql(node, "SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
    let mark = cluster.wal(node).join(format!("archive_status/{last}.ready"));
    cluster.until("the segment is archived", |_| !mark.exists())?;
    restores_all(cluster, tool, node)
}

fn restores_all(cluster: &mut Cluster<'_>, tool: &Tool, primary: u64) -> Result<(), String> {
    let (expected, found) = (cluster.sql(primary, DIGEST)?, restored(cluster, tool)?);
    require(found == expected, &format!("the restore has {found} instead of {expected}"))?;
    cluster.note(format!("restored {} rows", found.split('|').next().unwrap_or("")));
    Ok(())
}

/// The digest of the rows in a restore of the backup and the whole archive.
fn restored(cluster: &mut Cluster<'_>, tool: &Tool) -> Result<String, String> {
    let now_us = cluster.event("restore the backup");
    let pgdata = cluster.folder.join(format!("restored{now_us}"));
    cluster.site.installation.folder(&pgdata);
    shell(cluster, &format!("chmod 700 $PGDATA && {}", tool.restore), &pgdata)?;
    let fetch = format!("restore_command={}", tool.fetch);
    ordinary::start(cluster, &pgdata, &[&fetch])?.try_connect("postgres")?.ask(DIGEST)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_command_of_the_manual_accepts_only_a_new_or_equal_file() {
        let manual = fs::read_to_string(pgraft_servers::root().join("docs/BACKUPS.md")).unwrap();
        let line = manual.lines().find_map(|it| it.strip_prefix("    archive_command=")).unwrap();
        let line = line.trim_matches('\'').replace("/archive/%f", "kept").replace("%p", "wal");
        let folder = tempfile::tempdir().unwrap();
        let archives = |content| {
            fs::write(folder.path().join("wal"), content).unwrap();
            run(Command::new("sh").args(["-c", &line]).current_dir(&folder)).is_ok()
        };
        assert_eq!(["first", "first", "other"].map(archives), [true, true, false]);
        assert_eq!(names(folder.path()), ["kept", "wal"]);
        assert_eq!(fs::read_to_string(folder.path().join("kept")).unwrap(), "first");
    }
}

//! Scenarios in which a base backup and the WAL archive must restore every commit, although the
//! primary has changed while its archiver was behind.
//!
//! The archiver of a server waits while the file `hold` is in its folder, the parent of its data
//! directory. On every server, the slot `pgraft_archive` keeps the WAL that is not archived yet, so
//! that a new primary can archive it. The text of a `require` describes the failure.
//!
//! A *placeholder* is the history file of a skipped timeline; without it, a recovery would not find
//! the later timelines. `failover abandon` makes one server a primary on its own, outside of the
//! cluster. In the code, `a` is the primary at the start, and `b` and `c` are its standbys.

pub(super) mod latest;

use std::fs;
use std::path::Path;

use pgraft_run_types::status::Role;
use pgraft_servers::{network, run};

use super::promotion::{KillMoment, kill_the_successor};
use super::standalone::{self, DIGEST};
use super::{primary_and_standbys, require, sql_writing_wal};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP};
use crate::testbed::at;
use crate::timelines::file_names;

/// `failover abandon` and `failover take-over` skip this many timelines. Each gets a placeholder.
const PLACEHOLDERS_MIN: usize = 100;

/// The number of segments that pile up behind a paused archiver. `wal_keep_size` keeps only one, so
/// a standby has the others only because of its slot.
const BACKLOG: usize = 6;

/// The shell commands of a backup tool. `$PGDATA` is the data directory.
pub(super) struct BackupTool {
    /// The `archive_command`.
    pub(super) archive: String,
    /// The `restore_command`.
    pub(super) fetch: String,
    /// Makes a base backup of n1.
    pub(super) backup: String,
    /// Fills the data directory from that backup.
    pub(super) restore: String,
}

impl BackupTool {
    /// Uses `pg_basebackup`, and the `archive_command` of PostgreSQL's manual, which fails if the
    /// file exists.
    pub(super) fn plain(cluster: &Cluster<'_>) -> BackupTool {
        let archive = cluster.folder.join("archive");
        let backup = cluster.folder.join("backup");
        cluster.testbed.installation.folder(&archive);
        let folder = archive.display();
        let backup = backup.display();
        let host = network::host(1);
        BackupTool {
            archive: format!("test ! -f {folder}/%f && cp %p {folder}/%f"),
            fetch: format!("cp {folder}/%f %p 2> /dev/null"),
            backup: format!("pg_basebackup -h {host} -U postgres -c fast -D {backup}"),
            restore: format!("cp -a {backup}/. $PGDATA && touch $PGDATA/recovery.signal"),
        }
    }

    /// Like [`Self::plain`], but a server's `restore_command` is slow while the file `remote` is in
    /// its folder.
    fn remote(cluster: &Cluster<'_>) -> BackupTool {
        let tool = BackupTool::plain(cluster);
        BackupTool { fetch: format!("test -e ../remote && sleep 0.5; {}", tool.fetch), ..tool }
    }

    /// Configures pgBackRest. Without a suitable version, skips the scenario and returns `None`.
    pub(super) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<Option<BackupTool>, String> {
        let major = cluster.testbed.installation.major;
        let newer = pgraft_servers::tools().join("pgbackrest/pgbackrest");
        let file = if newer.exists() { newer } else { "pgbackrest".into() };
        let version = run(std::process::Command::new(&file).arg("version"));
        let minor = version.ok().and_then(|it| it.split('.').nth(1)?.trim().parse::<u32>().ok());
        // The least minor version of pgBackRest 2 that supports this PostgreSQL.
        let needed = match major {
            18.. => 55,
            17 => 53,
            16 => 48,
            _ => 36,
        };
        if minor.is_none_or(|minor| minor < needed) {
            cluster.is_skipped = true;
            cluster.add_to_report(format!(
                "this needs a pgBackRest for PostgreSQL {major}: run scripts/setup-tools pgbackrest"
            ));
            return Ok(None);
        }
        let folder = cluster.folder.join("pgbackrest");
        let home = cluster.members[&1].home.display();
        cluster.testbed.installation.folder(&folder);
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
        Ok(Some(BackupTool {
            archive: format!("{program} archive-push %p"),
            fetch: format!(
                "{program} --log-level-console warn --no-archive-async archive-get %f %p"
            ),
            backup: format!("{program} stanza-create && {program} backup && {program} check"),
            restore: format!("{program} restore"),
        }))
    }

    /// Turns archiving on for all members, from their next start on.
    pub(super) fn configure(&self, cluster: &mut Cluster<'_>) {
        let wait = "while [ -e ../hold ]; do sleep 0.2; done";
        let archive = format!("archive_command={wait}; {}", self.archive).leak();
        let fetch = format!("restore_command={}", self.fetch).leak();
        let settings = ["archive_mode=on", archive, fetch];
        cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    }
}

/// Runs [`restore_after_failovers`] with `cp` and `pg_basebackup`. Then removes a placeholder
/// from the archive, after which a restore must lack commits.
pub(super) fn plain(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::plain(cluster);
    let archive = cluster.folder.join("archive");
    restore_after_failovers(cluster, &tool)?;
    // This tests the test: a recovery silently stops at a missing history file, and the digest of
    // the rows must reveal that. A placeholder is recognized by its parent timeline 0.
    let is_skipped =
        |name: &String| fs::read(archive.join(name)).is_ok_and(|it| it.starts_with(b"0\t"));
    let skipped =
        file_names(&archive).into_iter().find(is_skipped).ok_or("no timeline was skipped")?;
    fs::remove_file(archive.join(skipped)).map_err(at(&archive))?;
    let primary = cluster.wait_until_stable()?;
    require(
        restored_digest(cluster, &tool)? != cluster.sql(primary, DIGEST)?,
        "the gap is not noticed",
    )
}

/// Runs [`restore_after_failovers`] with pgBackRest.
pub(super) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<(), String> {
    BackupTool::pgbackrest(cluster)?.map_or(Ok(()), |tool| restore_after_failovers(cluster, &tool))
}

/// A backup from before `abandon` must lead to the commits after it. The archive hangs until the
/// abandoned server has been killed once.
pub(super) fn abandoned(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::remote(cluster);
    let [a, b, c] =
        bootstrap_with_backup(cluster, &tool).map(|a| primary_and_standbys(cluster, a))?;
    build_archive_backlog(cluster, a)?;
    cluster.stop_clients();
    cluster.wait_until_stable()?;
    cluster.kill(&[a, c]);
    cluster.wait_for_status_text(b, "failover abandon")?;
    pause_archiver(cluster, b)?;
    // The placeholders must be queued before the new timeline has any WAL, so that they are
    // archived first. The server asks `restore_command` which numbers are free. Even if that is
    // slow, their `.ready` files must exist when `abandon` returns.
    cluster.shell(b, "touch ../remote")?;
    cluster.pgraft(b, "failover abandon")?;
    require(
        count_ready_files(cluster, b) >= PLACEHOLDERS_MIN,
        "the new timeline can overtake its placeholders",
    )?;
    // The archiver is still paused, so the status must warn that the archive is incomplete.
    cluster.wait_for_status_text(b, "a recovery does not reach")?;
    cluster.shell(b, "rm ../remote")?;
    cluster.kill(&[b]);
    resume_archiver(cluster, b)?;
    cluster.start(b)?;
    // With a working archive, the server must drop all slots, including `pgraft_archive`.
    cluster.wait_for_sql(b, "SELECT count(*) FROM pg_replication_slots", "0")?;
    require_new_commits_archived(cluster, &tool, b)?;
    cluster.wait_for_status_text(b, &format!("abandoned by     n{b}"))?;
    [a, c].into_iter().for_each(|node| cluster.kill_and_forget(node));
    Ok(())
}

/// n1 is cut off and replaced, and then abandons the cluster. Its timeline must be above that of
/// its successor, of which it has never heard. Then n1 bootstraps a new cluster, while the archive
/// lacks files that have no `.ready` file. The archive must still become complete.
pub(super) fn refounded(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::plain(cluster);
    bootstrap_with_backup(cluster, &tool)?;
    cluster.make_primary(1)?;
    build_archive_backlog(cluster, 1)?;
    cluster.stop_clients();
    cluster.wait_until_stable()?;
    [2, 3].into_iter().try_for_each(|node| pause_archiver(cluster, node))?;
    cluster.isolate(1)?;
    let discarded_timeline =
        cluster.wait_for("a failover", |it| it.timeline(2).or_else(|_| it.timeline(3)).ok())?;
    cluster.kill(&[2, 3]);
    cluster.heal_all()?;
    cluster.pgraft(1, "failover abandon")?;
    require(
        cluster.timeline(1)? > discarded_timeline,
        "a restore would follow the discarded timeline",
    )?;
    cluster.kill(&[1]);
    // Make the archiver forget its backlog, and take a history file out of the archive.
    cluster.shell(1, "rm pg_wal/archive_status/*.ready ../../archive/00000002.history")?;
    // Without `node`, the folder of Raft, the servers bootstrap anew. Only n1 keeps its data.
    for node in [1, 2, 3] {
        cluster.shell(node, "rm -r ../node ../hold")?;
    }
    [2, 3].into_iter().try_for_each(|node| cluster.shell(node, "rm -r ../pgdata").map(drop))?;
    let primary = cluster.heal_and_start_all()?;
    require_complete_archive(cluster, &tool, primary)?;
    cluster.shell(1, "ls ../../archive/00000002.history").map(drop)
}

fn shell(cluster: &Cluster<'_>, line: &str, pgdata: &Path) -> Result<(), String> {
    cluster.testbed.shell(line, pgdata).map(drop)
}

/// Starts a cluster that archives and keeps little WAL, and makes a base backup. Returns the
/// primary.
fn bootstrap_with_backup(cluster: &mut Cluster<'_>, tool: &BackupTool) -> Result<u64, String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    tool.configure(cluster);
    let settings = ["wal_keep_size=1MB", "min_wal_size=2MB"];
    cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    let a = cluster.bootstrap()?;
    cluster.slow_clients_down();
    cluster.make_primary(1)?;
    shell(cluster, &tool.backup, &cluster.members[&1].pgdata)?;
    cluster.make_primary(a).map(|()| a)
}

/// Kills primaries whose archivers are behind, and their successors. A restore must have all
/// commits each time. At last, a standby must be rebuilt from the backup and the archive.
fn restore_after_failovers(cluster: &mut Cluster<'_>, tool: &BackupTool) -> Result<(), String> {
    let a = bootstrap_with_backup(cluster, tool)?;

    // The standbys must have kept what the primary has not archived, because it does not return.
    build_archive_backlog(cluster, a)?;
    let since_us = cluster.kill(&[a]);
    let mut primary = cluster.wait_for_new_primary(since_us, a)?;
    require_complete_archive(cluster, tool, primary)?;
    resume_archiver(cluster, a)?;
    cluster.heal_and_start_all()?;

    // Two successors die, so their timelines are skipped. The first dies before it begins its
    // timeline. The second has begun its own, and archives.
    for moment in [KillMoment::BeforePromotion, KillMoment::AfterPromotion] {
        build_archive_backlog(cluster, primary)?;
        kill_the_successor(cluster, primary, moment)?;
        let since_us = cluster.journal.now_us();
        cluster.heal_all()?;
        cluster.wait_for_commit_on(since_us, |_| true)?;
        resume_archiver(cluster, primary)?;
        primary = cluster.heal_and_start_all()?;
    }
    require_complete_archive(cluster, tool, primary)?;
    cluster.heal_and_start_all()?;

    let primary = only_the_primary_has_the_backlog(cluster, primary)?;
    require_complete_archive(cluster, tool, primary)?;

    // Rebuild `b` from the old backup: `--copy-command` runs in place of `pg_basebackup`. The
    // primary has long removed the WAL that follows that backup, so `b` needs the archive.
    let [_, b, _] = primary_and_standbys(cluster, primary);
    cluster.member(b).flags.push(format!("--copy-command={}", tool.restore));
    cluster.forbid_starts(&[PG_BASEBACKUP], &[b], |cluster| wipe_and_resync(cluster, b))?;
    cluster.stop_clients();
    Ok(())
}

/// Rebuilds both standbys, so that they lack the unarchived WAL, and kills the primary `a`. It must
/// send that WAL when it returns. Returns the new primary.
fn only_the_primary_has_the_backlog(cluster: &mut Cluster<'_>, a: u64) -> Result<u64, String> {
    build_archive_backlog(cluster, a)?;
    cluster
        .other_servers(a)
        .into_iter()
        .try_for_each(|standby| wipe_and_resync(cluster, standby))?;
    let since_us = cluster.kill(&[a]);
    let next = cluster.wait_for_new_primary(since_us, a)?;
    cluster.wait_until("the status names the gap", |it| {
        it.status_of(next).note.contains("archive waits")
    })?;
    resume_archiver(cluster, a)?;
    cluster.heal_and_start_all()
}

/// Kills a server, deletes its data directory, and waits until it works again.
fn wipe_and_resync(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.kill(&[node]);
    let pgdata = &cluster.members[&node].pgdata;
    fs::remove_dir_all(pgdata).map_err(at(pgdata))?;
    cluster.heal_and_start_all().map(drop)
}

pub(super) fn pause_archiver(cluster: &Cluster<'_>, node: u64) -> Result<(), String> {
    let file = cluster.members[&node].home.join("hold");
    fs::write(&file, "").map_err(at(&file))
}

pub(super) fn resume_archiver(cluster: &Cluster<'_>, node: u64) -> Result<(), String> {
    let file = cluster.members[&node].home.join("hold");
    fs::remove_file(&file).map_err(at(&file))
}

/// The number of files that wait for the archiver of a server.
fn count_ready_files(cluster: &Cluster<'_>, node: u64) -> usize {
    let marks = file_names(&cluster.wal_dir(node).join("archive_status"));
    marks.iter().filter(|name| name.ends_with(".ready")).count()
}

/// Stops the archiver of the primary, writes WAL, and lets all servers remove their old WAL.
fn build_archive_backlog(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    cluster.record_event(&format!("the archiver of n{primary} waits"));
    pause_archiver(cluster, primary)?;
    for _ in 0..BACKLOG {
        cluster.wait_for_commits(1)?;
        cluster.sql(primary, "SELECT pg_switch_wal()")?;
    }
    cluster.sql(primary, "CHECKPOINT")?;
    let place = cluster.sql(primary, "SELECT pg_current_wal_flush_lsn()")?;
    for standby in cluster.other_servers(primary) {
        cluster.wait_for_role(standby, Role::Standby)?;
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{place}'");
        cluster.wait_for_sql(standby, &has_replayed, "t")?;
        cluster.sql(standby, "CHECKPOINT")?;
    }
    require(count_ready_files(cluster, primary) >= BACKLOG, "the archiver is not behind")
}

/// Stops the clients, and waits until the slot `pgraft_archive` has passed their last commit, by
/// which the primary says that the archive is complete. Checks this with a restore.
pub(super) fn require_complete_archive(
    cluster: &mut Cluster<'_>,
    tool: &BackupTool,
    primary: u64,
) -> Result<(), String> {
    cluster.wait_for_commits(3)?;
    cluster.stop_clients();
    let place = cluster.sql(primary, "SELECT pg_current_wal_insert_lsn()")?;
    let is_complete = format!(
        "SELECT restart_lsn >= '{place}' FROM pg_replication_slots
          WHERE slot_name = 'pgraft_archive'"
    );
    cluster.wait_until("the archive is complete", |cluster| {
        // A file that has failed is tried again only after the archive has taken another one. So
        // give an idle archiver a new segment.
        if count_ready_files(cluster, primary) == 0 {
            let _shown_by_the_slot =
                cluster.sql(primary, &(sql_writing_wal(1) + "; SELECT pg_switch_wal()"));
        }
        std::thread::sleep(std::time::Duration::from_secs(1));
        cluster.sql(primary, &is_complete).is_ok_and(|it| it == "t")
    })?;
    cluster.wait_until("the archiver is not stuck", |it| count_ready_files(it, primary) == 0)?;
    require_equal_restore(cluster, tool, primary)
}

/// Makes new commits, and restores them as soon as the archiver has taken their segment. Unlike
/// `require_complete_archive`, this does not wait for the slot.
fn require_new_commits_archived(
    cluster: &mut Cluster<'_>,
    tool: &BackupTool,
    node: u64,
) -> Result<(), String> {
    cluster.start_clients(&[node]);
    cluster.wait_for_commits(3)?;
    cluster.stop_clients();
    // The LSN before the switch point lies in the segment that has just ended.
    let last = cluster.sql(node, "SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
    let mark = cluster.wal_dir(node).join(format!("archive_status/{last}.ready"));
    cluster.wait_until("the segment is archived", |_| !mark.exists())?;
    require_equal_restore(cluster, tool, node)
}

fn require_equal_restore(
    cluster: &mut Cluster<'_>,
    tool: &BackupTool,
    primary: u64,
) -> Result<(), String> {
    let expected = cluster.sql(primary, DIGEST)?;
    let found = restored_digest(cluster, tool)?;
    require(found == expected, &format!("the restore has {found} instead of {expected}"))?;
    cluster.add_to_report(format!("restored {} rows", found.split('|').next().unwrap_or("")));
    Ok(())
}

/// The digest of the rows in a restore of the backup and the whole archive.
fn restored_digest(cluster: &mut Cluster<'_>, tool: &BackupTool) -> Result<String, String> {
    let now_us = cluster.record_event("restore the backup");
    let pgdata = cluster.folder.join(format!("restored{now_us}"));
    cluster.testbed.installation.folder(&pgdata);
    shell(cluster, &format!("chmod 700 $PGDATA && {}", tool.restore), &pgdata)?;
    let fetch = format!("restore_command={}", tool.fetch);
    standalone::start(cluster, &pgdata, &[&fetch])?.try_connect("postgres")?.ask(DIGEST)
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
        assert_eq!(file_names(folder.path()), ["kept", "wal"]);
        assert_eq!(fs::read_to_string(folder.path().join("kept")).unwrap(), "first");
    }
}

//! Scenarios in which a recovery with `recovery_target_timeline = latest` must reach the present
//! primary: after a take-over, and after a long failure of the archive. If it cannot, the status
//! must say so.
//!
//! In a server's folder, the file `hold` pauses its archiver, and `remote` slows its
//! `restore_command`.
//!
//! In a *take-over*, the operator lets the survivors continue without a lost majority or site,
//! which can lose commits. They skip 100 timelines, to stay above those that the old site may still
//! begin. A recovery stops its search for the latest timeline at the first missing history file, so
//! each skipped timeline gets a dummy one, a *placeholder*.
//!
//! A new primary *inherits* the WAL that the former one has not archived. It fetches the files that
//! it lacks from the other servers, as far as it has room, and archives them.
//!
//! The text of a `require` describes the failure, and that of a wait the expected state.

use pgraft_servers::disks::Disk;

use super::super::rewind::fail_over_with_diverged_wal;
use super::super::{require, sites, sql_writing_wal};
use super::{
    BackupTool, bootstrap_with_backup, build_archive_backlog, count_ready_files, pause_archiver,
    require_complete_archive, require_new_commits_archived, resume_archiver, wipe_and_resync,
};
use crate::cluster::Cluster;

/// In `inherited_wal`, the successor's WAL disk is smaller than the WAL that it inherits.
const FREE_MB: u64 = 40;
const INHERITED_MB: u64 = 60;

// Parts of the warnings in the status.
const RECOVERY_FOLLOWS_OTHER_SITE: &str = "of a take-over";
const REWIND_IS_DELAYED: &str = "it keeps unarchived WAL";
const ARCHIVE_IS_INCOMPLETE: &str = "a recovery does not reach";
const ARCHIVE_HAS_LASTING_GAP: &str = "make a base backup, then remove";

/// Runs [`archive_after_take_over`] with `cp` and `pg_basebackup`.
pub(crate) fn plain(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::remote(cluster);
    archive_after_take_over(cluster, &tool)
}

/// Runs [`archive_after_take_over`] with pgBackRest.
pub(crate) fn pgbackrest(cluster: &mut Cluster<'_>) -> Result<(), String> {
    BackupTool::pgbackrest(cluster)?.map_or(Ok(()), |tool| archive_after_take_over(cluster, &tool))
}

/// Waits until the warnings in a server's status contain these words.
fn wait_for_status_note(cluster: &mut Cluster<'_>, node: u64, words: &str) -> Result<(), String> {
    cluster.wait_until(&format!("n{node} notes: {words}"), |it| {
        it.status_of(node).note.contains(words)
    })
}

/// Waits until a server accepts clients, and its status says that a recovery would reach it.
fn wait_for_usable_archive(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.wait_until("the archive leads to the primary", |it| {
        let own = it.status_of(node);
        own.open && !own.archiver.leads_elsewhere
    })
}

/// n4 takes over at another site while n1 to n3 run on, and both sites reach the archive. The old
/// site changes its primary before and after the take-over. A restore must have the commits of n4.
fn archive_after_take_over(cluster: &mut Cluster<'_>, tool: &BackupTool) -> Result<(), String> {
    if !sites::prepare_or_skip(cluster)? {
        return Ok(());
    }
    bootstrap_with_backup(cluster, tool)?;
    cluster.make_primary(1)?;
    cluster.stop_clients();
    let place = cluster.sql(1, "SELECT pg_current_wal_flush_lsn()")?;
    cluster.wait_for_sql(4, &format!("SELECT pg_last_wal_replay_lsn() >= '{place}'"), "t")?;
    // The old site begins and archives a timeline of which n4 hears nothing.
    cluster.cut_between_sites()?;
    cluster.pgraft(1, "failover switch n2").and_then(|_| wait_for_usable_archive(cluster, 2))?;
    let history = format!("{:08X}.history", cluster.timeline(2)?);

    take_over_with_placeholders_first(cluster)?;
    require_new_commits_archived(cluster, tool, 4)?;
    // n2's timeline is among those that n4 has skipped. The archive must still have its real
    // history file, and not a placeholder.
    let fetch = tool.fetch.replace("%f", &history).replace("%p", "$PGDATA.history");
    cluster.shell(2, &format!("{fetch}; cmp $PGDATA.history pg_wal/{history}"))?;

    // Each primary of the old site must warn that a recovery now follows the timeline of a
    // take-over. Its next timeline must stay below n4's, or a recovery would follow the old site.
    wait_for_status_note(cluster, 2, RECOVERY_FOLLOWS_OTHER_SITE)?;
    cluster.pgraft(2, "failover switch n3")?;
    require(cluster.timeline(3)? < cluster.timeline(4)?, "the old site has passed the new one")?;
    wait_for_status_note(cluster, 3, RECOVERY_FOLLOWS_OTHER_SITE)?;
    (1..=3).for_each(|node| cluster.kill_and_forget(node));
    require_new_commits_archived(cluster, tool, 4)?;
    check_foreign_timeline(cluster, tool)
}

/// The placeholders must be queued before the new timeline has any WAL, so that they are
/// archived first. n4 asks `restore_command` which numbers are free, and `remote` makes that
/// slow (except with pgBackRest), so a take-over that did not wait for it would return too
/// early. `hold` keeps the `.ready` files from vanishing before they are counted.
fn take_over_with_placeholders_first(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.shell(4, "touch ../remote ../hold")?;
    cluster.wait_for_status_text(4, "failover take-over")?;
    cluster.pgraft(4, "failover take-over --lose-commits")?;
    // Tell the harness that n4 is no longer an asynchronous standby.
    cluster.member(4).is_async_standby = false;
    require(
        count_ready_files(cluster, 4) >= super::PLACEHOLDERS_MIN,
        "the new timeline can overtake its placeholders",
    )?;
    resume_archiver(cluster, 4)?;
    Ok(())
}

/// Forges the history file of the next timeline, as a trial restore with `archive_mode = on`
/// would archive it. A recovery would follow it, so the status must advise a restart, which
/// gives n4 a later timeline. The shell runs with `-e`, so `rm` does not hide a failed push.
fn check_foreign_timeline(cluster: &mut Cluster<'_>, tool: &BackupTool) -> Result<(), String> {
    let own = cluster.timeline(4)?;
    let name = format!("{:08X}.history", own + 1);
    let push = tool.archive.replace("%f", &name).replace("%p", &format!("$PWD/{name}"));
    cluster.shell(4, &format!("echo {own} 0/10 a test > {name}; {push}; rm {name}"))?;
    wait_for_status_note(cluster, 4, "`pgraft failover restart`")?;
    cluster.pgraft(4, "failover restart").and_then(|_| wait_for_usable_archive(cluster, 4))?;
    require_new_commits_archived(cluster, tool, 4)
}

/// Tests inherited WAL on two servers, n1 and n2, so that each is the other's only successor.
pub(crate) fn inherited_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let tool = BackupTool::plain(cluster);
    put_wal_on_small_disk(cluster, 2)?;
    cluster.members.values_mut().for_each(|it| it.settings.push("max_wal_size=4MB"));
    bootstrap_with_backup(cluster, &tool)?;
    cluster.make_primary(1)?;
    check_successor_with_little_room(cluster, &tool)?;
    check_loss_of_unarchived_wal(cluster)
}

/// Creates the server's folders, mounts the disk, and gives it to the user of PostgreSQL.
fn put_wal_on_small_disk(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let home = cluster.members[&node].home.clone();
    cluster.testbed.installation.folder(&home.join("pgdata"));
    cluster.testbed.installation.folder(&home.join("wal"));
    cluster.disks.push(Disk::in_memory(&home.join("wal"), FREE_MB)?);
    cluster.testbed.installation.own(&home.join("wal"));
    cluster.shell(node, "ln -s ../wal pg_wal")?;
    Ok(())
}

/// n2 replaces the primary n1, but has room for only a part of n1's unarchived WAL. The archive
/// must still become complete.
fn check_successor_with_little_room(
    cluster: &mut Cluster<'_>,
    tool: &BackupTool,
) -> Result<(), String> {
    [1, 2].into_iter().try_for_each(|node| pause_archiver(cluster, node))?;
    // Write 2 MB at a time. The checkpoints let n2 remove WAL, so its disk must not fill up.
    for _ in 0..INHERITED_MB / 2 {
        cluster.sql(1, &sql_writing_wal(2 << 20))?;
        [1, 2].iter().try_for_each(|it| cluster.sql(*it, "CHECKPOINT").map(drop))?;
        cluster.require_for_seconds(1, "the standby runs", |it| it.status_of(2).running)?;
    }
    // n1 is cut off while it writes, so it needs a rewind. It must delay that rewind, because it
    // still has WAL that n2 cannot fetch yet. n2 must warn that the archive is incomplete.
    fail_over_with_diverged_wal(cluster, 1)?;
    cluster.heal_all()?;
    wait_for_status_note(cluster, 1, REWIND_IS_DELAYED)?;
    wait_for_status_note(cluster, 2, ARCHIVE_IS_INCOMPLETE)?;
    // n2 must still have room for new WAL. A new epoch would mean that a primary was appointed
    // again.
    let epoch = cluster.overview_on(2).epoch;
    cluster.sql(2, &sql_writing_wal(12 << 20)).and_then(|_| cluster.wait_for_commits(3))?;
    // With a working archiver, n2 can fetch and archive the rest, a part at a time.
    [1, 2].into_iter().try_for_each(|node| resume_archiver(cluster, node))?;
    cluster.heal_and_start_all().and_then(|_| wait_for_usable_archive(cluster, 2))?;
    require(cluster.overview_on(2).epoch == epoch, "the successor has failed")
        .map_err(cluster.note_stall())?;
    require_complete_archive(cluster, tool, 2)?;
    Ok(())
}

/// The only server with unarchived WAL loses its disk. The status must report the gap.
fn check_loss_of_unarchived_wal(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The archiver of the primary n2 falls behind again. n1 is then rebuilt from a base
    // backup, which has no older WAL. So only n2 has the unarchived segments.
    cluster.heal_and_start_all().and_then(|_| build_archive_backlog(cluster, 2))?;
    wipe_and_resync(cluster, 1)?;
    cluster.kill(&[2]);
    // Empty the data directory and the WAL disk of n2, and end the pause of its archiver. n1
    // becomes the primary. It must report the gap and advise a new base backup, also after a crash.
    cluster.shell(2, "rm -r ./* ../wal/* ../hold")?;
    cluster.heal_and_start_all()?;
    wait_for_status_note(cluster, 1, ARCHIVE_HAS_LASTING_GAP)?;
    cluster.kill(&[1]);
    cluster.heal_and_start_all()?;
    wait_for_status_note(cluster, 1, ARCHIVE_HAS_LASTING_GAP)?;
    // This file records the gap. The operator removes it to end the warning.
    cluster.shell(1, "rm ../node/run/archive-gap").and_then(|_| wait_for_usable_archive(cluster, 1))
}

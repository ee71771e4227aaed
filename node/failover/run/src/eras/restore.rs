//! Prepares a point-in-time restore on one server, while the present database keeps running. An era
//! is one database of the cluster; a restore or a major upgrade begins the next.
//!
//! It copies a base backup into an era folder (a database kept beside the data directory), and
//! fetches the WAL up to the *cut*: the LSN at which the restore ends. A second, read-only
//! PostgreSQL replays that WAL, and the operator can inspect it. When the operator accepts the
//! result, the folder is marked as complete. Other code then makes it the data directory.
//!
//! The `Operation` is the cluster's record of the restore, with the stages `Preparing`, `Ready` and
//! `Accepted`. `Staging` is this server's state for such work; its `progress` appears in the
//! status. The hub gives access to the keeper, which makes this server's decisions.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use pgraft_failover::{
    Era, EraChange, Operation, OperationStage, Position, Query, RecoveryTarget, Timeline,
};
use pgraft_run_types::eras::is_pgbackrest_label;
use pgraft_supervisor::restore::{Backup, Branch, Restore};
use tokio::time::sleep;

use super::archive::WalFetcher;
use super::backups::{self, Source};
use super::{POLL_INTERVAL, PORT, Staging, delayed, manifest, times};
use crate::archive::foreign_timelines;
use crate::directory::major_of;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::instance::Login;
use crate::layout::Layout;
use crate::options::Options;
use crate::postgres::programs::Programs;
use crate::postgres::scan::RestoreEnd;
use crate::postgres::settings::{PRELOAD, RAISED_LIMITS, without_pgraft};
use crate::postgres::{recovery, spare_files, two_phase, wire};
use crate::scope::run_blocking;
use crate::{era_folders, files, sql};

/// The restore fails when a disk has less free space than this, and less than a twentieth of its
/// size.
const RESERVE_BYTES: u64 = 1 << 30;
/// The usual name of the backup's `ALTER SYSTEM` file, and the name under which it is hidden from
/// the second server. Its settings could lead that server to the archive or to a primary.
const AUTO_CONF_NAMES: [&str; 2] = ["postgresql.auto.conf", "pgraft.auto"];
/// The beginnings of the lines that pgBackRest can append to that file for a recovery.
const RECOVERY_LINES: [&str; 6] = [
    "archive_cleanup_command",
    "archive_mode = 'off'",
    "primary_",
    "promote_trigger_file",
    "recovery_",
    "restore_command",
];
/// The file in the era's metadata folder that collects the warnings for the operator.
const WARNINGS: &str = "warnings";

/// Runs the restore until it is accepted. `from` is the value of `--from`; without it, a delayed
/// standby copies itself. After a restart, a finished copy is used again.
pub(super) async fn run(
    hub: &Hub,
    staging: &Staging,
    operation: &Operation,
    target: RecoveryTarget,
    from: Option<&str>,
) -> Result<()> {
    let options = hub.options;
    let era = operation.era.number;
    let is_complete = era_folders::stored_state(options, era)?.is_some();
    if is_complete {
        return Ok(());
    }
    // Claiming ends the programs of an earlier attempt, but keeps their files.
    let era_folder = staging.claim_era_folder(era).await?;
    // This file is written when the backup and its WAL are in place, and so marks a finished copy.
    let cut_file = era_folders::metadata_folder(options, era).join("cut");
    let work = async {
        let (timeline, cut) = match files::load(&cut_file, "begin the restore again")? {
            Some(known) => known,
            None => {
                let is_delayed_standby = staging.gateway.delay_status().is_some();
                let found = if from.is_none() && is_delayed_standby {
                    delayed::build(hub, staging, era, target).await?
                } else {
                    build_from_backup(hub, staging, era, target, from).await?
                };
                prepare_start(hub.programs, &era_folder).await?;
                run_blocking(move || files::store(&cut_file, &found)).await?;
                found
            }
        };
        serve_until_accepted(hub, staging, operation, &era_folder, cut)
            .await
            .map(|()| Position { timeline, lsn: cut.lsn })
    };
    let end = tokio::select! {
        end = work => end?,
        full = fail_when_disk_is_full(hub.options) => return full,
    };
    // The new timeline must not get a number that another program has used in the archive.
    foreign_timelines::search_and_report(hub, staging.archive, &era_folder).await;
    let system = hub.programs.control_data(&era_folder).await?.system_id();
    let state = hub.keeper().state_for_new_era(era, system, end);
    run_blocking(move || {
        let [used, hidden] = AUTO_CONF_NAMES.map(|name| era_folder.join(name));
        bring_back_settings(&hidden, &used)?;
        era_folders::mark_complete(options, state).and_then(|()| files::remove(&hidden))
    })
    .await
}

/// Writes the hidden `ALTER SYSTEM` file back under its usual name. It drops the recovery settings
/// that pgBackRest has appended, but keeps other lines after them: the backup can be of a server
/// that pgBackRest had restored earlier. The file need not be UTF-8.
fn bring_back_settings(hidden: &Path, used: &Path) -> Result<()> {
    const ADDED: &[u8] = b"# Recovery settings generated";
    let Some(text) = files::read(hidden)? else { return Ok(()) };
    let end = text.windows(ADDED.len()).position(|it| it == ADDED).unwrap_or(text.len());
    let is_kept = |line: &&[u8]| {
        let setting = line.trim_ascii_start().to_ascii_lowercase();
        !line.starts_with(ADDED)
            && !RECOVERY_LINES.iter().any(|it| setting.starts_with(it.as_bytes()))
    };
    let mut kept = text[..end].to_vec();
    kept.extend(text[end..].split_inclusive(|it| *it == b'\n').filter(is_kept).flatten());
    files::write(used, kept)
}

/// Makes the copied backup ready to start as a standby, and syncs it.
async fn prepare_start(programs: &Programs, era_folder: &Path) -> Result<()> {
    let folder = era_folder.to_owned();
    let control = programs.control_data(era_folder).await?;
    run_blocking(move || {
        let [used, hidden] = AUTO_CONF_NAMES.map(|name| folder.join(name));
        // The empty append creates the file if the backup has none.
        files::append(&used, b"").and_then(|()| files::rename(&used, &hidden))?;
        recovery::clean_backup(&folder)?;
        two_phase::remove_files_after_checkpoint(&folder, &control)?;
        files::write(&folder.join("standby.signal"), "")
    })
    .await?;
    programs.sync(era_folder).await
}

/// Watches the disks of the running database: those of its data directory, and of its links to WAL
/// and tablespaces. It returns only with an error.
async fn fail_when_disk_is_full(options: &'static Options) -> Result<()> {
    let pgdata = &options.pgdata;
    let is_full = |it: &PathBuf| {
        files::space(it)
            .is_ok_and(|disk| disk.free_bytes < RESERVE_BYTES.min(disk.total_bytes / 20))
    };
    loop {
        let folders = run_blocking(|| Layout::without_major(pgdata)).await?.links.into_values();
        if let Some(folder) =
            run_blocking(move || folders.chain([pgdata.clone()]).find(is_full)).await
        {
            let folder = folder.display();
            return retryable(format!(
                "the disk of {folder} is too full for a second database; make room"
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Fills the era folder from the newest backup that leads to the target, and fetches its WAL.
async fn build_from_backup(
    hub: &Hub,
    staging: &Staging,
    era: Era,
    target: RecoveryTarget,
    from: Option<&str>,
) -> Result<(Timeline, RestoreEnd)> {
    let era_folder = &staging.new_era_folder(era).await?;
    let restore_command = required_restore_command(staging).await?;
    let restore = &restore_with_history(hub, target).await?;
    let archive = WalFetcher {
        hub,
        staging,
        era_folder,
        restore_command,
        restore,
        // The fetcher notes here if the archive lacks a file, or `restore_command` times out.
        first_missing_file: Cell::new(None),
        is_slow: Cell::new(false),
    };
    let (all, unreadable) = backups::list(hub.programs, staging.config, era_folder, from).await?;
    let skipped = unreadable.map_or_else(String::new, |why| {
        format!("; if this is a backup, repair it or its permissions: {why}")
    });
    // The path is the chain of timelines to the target, usually the cluster's own history. But the
    // target can lie among commits that a forced promotion has discarded, so their branch is
    // preferred. If none of them is left, `fetch_up_to_target` falls back to the cluster's history.
    let preferred_branch = Branch::Discarded;
    let path = archive.path(preferred_branch).await?;
    // `all` has the newest backup first. The oldest one on the path is needed only for errors,
    // which tell the operator the earliest possible target.
    let Some(oldest) = all.iter().rfind(|it| path.leads_to(it.start)) else {
        let place = from.unwrap_or("pgBackRest");
        return retryable(format!(
            "{place} has no full base backup of the database that ran at the target{skipped}"
        ));
    };
    let range = earliest_target_hint(staging, oldest, &skipped).await?;
    let candidates = restore.backups(&path, &all);
    for backup in &candidates {
        let is_folder = from.is_some_and(|it| !is_pgbackrest_label(it));
        if let Err(why) = copy_and_check(hub, staging, era, backup, is_folder).await {
            let older = candidates.iter().find(|it| it.start < backup.start);
            let remedy = other_backup_hint(older.copied());
            return retryable(format!("the backup {} cannot be used: {why}{remedy}", backup.name));
        }
        let found = archive.fetch_up_to_target(preferred_branch, &path, backup).await;
        let Some(found) = found.or_else(|why| retryable(format!("{why}; {range}")))? else {
            // This backup does not end before the target, or lies on another branch. The next
            // candidate is tried.
            continue;
        };
        if let Some(file) = archive.first_missing_file.take() {
            add_warning(
                hub.options,
                era,
                format!("the archive has no good {file}, so WAL of the servers is used"),
            )
            .await?;
        }
        return Ok(found);
    }
    retryable(format!("the target is too early: {range}"))
}

async fn required_restore_command(staging: &Staging) -> Result<String> {
    let restore_command = staging.config.setting("restore_command").await?;
    if restore_command.is_empty() {
        return retryable(
            "restore_command is empty; set it with `pgraft config set`, or without a primary \
             in postgres_options of this server's run.toml",
        );
    }
    Ok(restore_command)
}

/// Reads the *appointments*, the recorded changes of the primary. They show which timeline the
/// cluster had at the target.
async fn restore_with_history(hub: &Hub, target: RecoveryTarget) -> Result<Restore> {
    // The timeline is read first, so that the appointments cover it.
    let timeline = hub.keeper().cluster().map_or(Timeline(1), |cluster| cluster.timeline);
    let appointments = hub.node.query(Query::History).await?.unwrap_or_default();
    Ok(Restore { target, appointments, timeline })
}

async fn earliest_target_hint(staging: &Staging, oldest: &Backup, skipped: &str) -> Result<String> {
    let time = times::format_time(staging.config, oldest.start_us).await?;
    let lsn = oldest.start.lsn;
    Ok(format!(
        "the first target is the end of the backup {}, which began {time} at {lsn}{skipped}",
        oldest.name
    ))
}

fn other_backup_hint(older: Option<&Backup>) -> String {
    match older {
        Some(older) => format!("; for an older one, use --from {}", older.name),
        None => "; to use another one, name it with --from".to_owned(),
    }
}

async fn add_warning(options: &Options, era: Era, text: String) -> Result<()> {
    let file = era_folders::metadata_folder(options, era).join(WARNINGS);
    run_blocking(move || files::write(&file, format!("{}; {text}", files::text(&file)?))).await
}

/// Copies a backup to a new era folder, and checks the copy. pgBackRest verifies the files itself.
async fn copy_and_check(
    hub: &Hub,
    staging: &Staging,
    era: Era,
    backup: &Backup,
    is_folder: bool,
) -> Result<()> {
    let era_folder = staging.new_era_folder(era).await?;
    let major = hub.programs.major();
    staging.progress.replace(format!("copying the backup {} for the restore", backup.name));
    let source = if is_folder { Source::Folder } else { Source::PgBackRest };
    backups::fill(hub, staging, era, source(&backup.name)).await?;
    if let Some(name) = ["PG_VERSION", "global/pg_control"]
        .iter()
        .find(|it| files::exists(&era_folder.join(it)) == Ok(false))
    {
        return retryable(format!("it lacks {name}, so it is unfinished or damaged"));
    } else if major_of(&era_folder)? != Some(major) {
        return retryable(format!("it is no backup of PostgreSQL {major}, so restore it by hand"));
    }
    if is_folder
        && let Some(why) = manifest::verify(hub.programs, staging, backup, &era_folder).await?
    {
        add_warning(hub.options, era, format!("the backup is not verified, because {why}")).await?;
    } else if backup.has_errors {
        add_warning(
            hub.options,
            era,
            format!("pgBackRest has found damaged pages in {}", backup.name),
        )
        .await?;
    }
    // The server's configuration files are in its data directory, or else in pgraft's spare copy.
    let has_files = major_of(&hub.options.pgdata)?.is_some()
        || spare_files::folder_if_pgdata_lost(hub.options)?.is_some();
    if !has_files && files::exists(&era_folder.join("pg_hba.conf"))? {
        let text = "this server has no configuration files, so it gets those of the backup; \
                    check pg_hba.conf in";
        add_warning(hub.options, era, format!("{text} {}", era_folder.display())).await?;
    }
    let system = hub.programs.control_data(&era_folder).await?.system_id();
    match hub.keeper().cluster().is_some_and(|it| it.system_id != system) {
        true => retryable("it is a backup of another cluster"),
        false => Ok(()),
    }
}

/// Runs the second server, and reports to the cluster when it has replayed all WAL. Returns when
/// the operator has accepted the database, and the second server has stopped.
async fn serve_until_accepted(
    hub: &Hub,
    staging: &Staging,
    operation: &Operation,
    era_folder: &Path,
    cut: RestoreEnd,
) -> Result<()> {
    let control = hub.programs.control_data(era_folder).await?;
    let mut command = hub.programs.tool("postgres");
    let [used, _hidden] = AUTO_CONF_NAMES.map(|name| era_folder.join(name));
    // The second server must read no `ALTER SYSTEM` file. The backup's stays under its hidden name.
    run_blocking(move || files::remove(&used)).await?;
    command
        .args(staging.isolating_options(era_folder))
        .args(["--config_file=/dev/null", "--ident_file=/dev/null"]);
    command.arg(format!("--{PRELOAD}={}", without_pgraft(&staging.config.setting(PRELOAD).await?)));
    for name in ["timezone", "max_replication_slots", "dynamic_library_path"] {
        command.arg(format!("--{name}={}", staging.config.setting(name).await?));
    }
    // Recovery needs limits such as `max_connections` to be as high as anywhere in its WAL.
    for (name, limit) in RAISED_LIMITS.iter().map(|it| it.name).zip(cut.limits) {
        command.arg(format!("--{name}={}", control.primary_limit(name).max(limit.into())));
    }
    // No more WAL will come. With a long interval, `query_replay` sees when the replay waits.
    command.arg("--wal_retrieve_retry_interval=1h");
    let end = cut.lsn;
    let socket_folder = staging.socket_folder();
    staging.progress.replace(format!("replaying the WAL of the restore, up to {end}"));
    let work = async {
        let (user, replay) = await_replay(hub.programs, staging, &end.to_string()).await?;
        let mut report = format!("the restored database ends at {end}");
        if let Some(us) = cut.commit_us {
            report +=
                &format!(", after the commit of {}", times::format_time(staging.config, us).await?);
        }
        if !replay.unfinished_change.is_empty() {
            report += &format!("; {}, so you may need an earlier target", replay.unfinished_change);
            report.extend(cut.before_lock.map(|lsn| format!(", such as {lsn}")));
        }
        report += &files::text(
            &era_folders::metadata_folder(hub.options, operation.era.number).join(WARNINGS),
        )?;
        let login = format!("psql -h {} -p {PORT} -U {user}", socket_folder.display());
        staging.progress.replace(format!("to read the restored database, run: {login}"));
        staging
            .end_stage(
                operation,
                OperationStage::Preparing,
                EraChange::StageDone(OperationStage::Preparing, report),
            )
            .await;
        // The stage is `Ready` until the operator accepts the database.
        hub.wait_until(|keeper| {
            keeper.operation().is_some_and(|now| now.stage > OperationStage::Ready)
        })
        .await;
        staging.progress.take();
        Ok(())
    };
    staging.with_server((command, era_folder), work).await?;
    match files::exists(&era_folder.join("standby.signal"))? {
        true => Ok(()),
        false => retryable("the restored database has been promoted by hand; restore it again"),
    }
}

/// How far the second server has replayed.
#[derive(PartialEq, Eq)]
struct RestoreReplay {
    lsn: String,
    /// Describes a change that is half done at this LSN and makes data unreadable, or is empty.
    unfinished_change: String,
    waits_for_wal: bool,
}

/// Waits until the replay is at `end`, and returns the last result of [`query_replay`]. All WAL up
/// to `end` is in place. So if two polls in a row find the replay waiting for WAL at the same
/// earlier LSN, PostgreSQL has rejected the next record.
async fn await_replay(
    programs: &Programs,
    staging: &Staging,
    end: &str,
) -> Result<(String, RestoreReplay)> {
    let mut before = None;
    loop {
        let (user, replay) = query_replay(programs, staging).await?;
        if replay.lsn == end {
            return Ok((user, replay));
        } else if replay.waits_for_wal && before.as_ref() == Some(&replay) {
            return retryable(format!(
                "PostgreSQL rejects the WAL after {}; see the log, or use this target",
                replay.lsn
            ));
        }
        staging
            .progress
            .replace(format!("replaying the WAL of the restore: {} of {end}", replay.lsn));
        before = Some(replay);
        sleep(POLL_INTERVAL * 5).await;
    }
}

/// Returns the role that can log in to the second server, and the state of its replay.
async fn query_replay(programs: &Programs, staging: &Staging) -> Result<(String, RestoreReplay)> {
    // PostgreSQL marks a half dropped database with a connection limit of -2.
    const QUERY: &str = "SELECT pg_last_wal_replay_lsn(), coalesce(
        (SELECT 'the database ' || min(datname::text) || ' was being dropped'
           FROM pg_database WHERE datconnlimit = -2),
        (SELECT 'a table was locked for a change, and cannot be read yet'
           FROM pg_locks WHERE mode = 'AccessExclusiveLock' LIMIT 1), ''),
        EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryRetrieveRetryInterval')";
    let socket = staging.socket_folder().join(format!(".s.PGSQL.{PORT}"));
    // The first attempt replaces this placeholder.
    let mut result = retryable("");
    for Login { user, database } in sql::login_candidates() {
        let mut parameters = sql::session_settings(programs);
        parameters.extend(wire::parameters(&[("user", &user), ("database", &database)]));
        result = wire::log_in(&socket, &parameters).await.map(|session| (user, session.stream));
        if result.is_ok() {
            break;
        }
    }
    let (user, mut stream) = result?;
    let row = wire::query(&mut stream, QUERY).await?;
    wire::close(stream).await;
    let replay = RestoreReplay {
        lsn: row[0].clone(),
        unfinished_change: row[1].clone(),
        waits_for_wal: row[2] == "t",
    };
    Ok((user, replay))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_settings_of_a_backup_are_kept_in_any_encoding() {
        let era_folder = tempfile::tempdir().unwrap();
        let [used, hidden] = AUTO_CONF_NAMES.map(|name| era_folder.path().join(name));
        let latin1 = b"search_path = 'b\xfcro'\n";
        for added in ["", "# Recovery settings generated by pgBackRest\nrestore_command = 'x'\n"] {
            fs::write(&hidden, [latin1, added.as_bytes()].concat()).unwrap();
            bring_back_settings(&hidden, &used).unwrap();
            assert_eq!(fs::read(&used).unwrap(), latin1);
        }
        assert!(bring_back_settings(era_folder.path(), &used).is_err(), "a folder cannot be read");
    }

    #[test]
    fn settings_that_were_appended_after_an_earlier_restore_are_kept() {
        let era_folder = tempfile::tempdir().unwrap();
        let [used, hidden] = AUTO_CONF_NAMES.map(|name| era_folder.path().join(name));
        let added = "# Recovery settings generated by pgBackRest\narchive_mode = 'off'\n\
                     restore_command = 'x'\n Recovery_Target_Timeline='current'\n";
        let [before, after] = ["restore_command = 'own'\n", "work_mem = '1GB'\n"];
        fs::write(&hidden, [before, added, after, added].concat()).unwrap();
        bring_back_settings(&hidden, &used).unwrap();
        assert_eq!(fs::read_to_string(&used).unwrap(), [before, after].concat());
    }
}

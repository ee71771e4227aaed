//! Recovers a backup on a shelf, and runs it as a second server until the operator accepts it.

use std::path::{Path, PathBuf};

use pgraft_failover::{
    Era, EraChange, Operation, OperationStage, Position, Query, RecoveryTarget, Timeline,
};
use pgraft_run_types::eras::is_label;
use pgraft_supervisor::restore::{Backup, Branch, Restore};
use tokio::time::sleep;

use super::archive::Archive;
use super::backups::{self, Source};
use super::{POLL, PORT, Staging, delayed, manifest, times};
use crate::archive::numbers;
use crate::directory::major_of;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::layout::Layout;
use crate::options::Options;
use crate::postgres::programs::Programs;
use crate::postgres::scan::RestoreEnd;
use crate::postgres::settings::{AT_LEAST, PRELOAD, without_pgraft};
use crate::postgres::{recovery, spare_files, two_phase, wire};
use crate::scope::run_blocking;
use crate::{era_folders, files, sql};

/// The restore ends before it takes this space, or a twentieth of a disk, from the running server.
const RESERVE_BYTES: u64 = 1 << 30;
/// The backup's own settings could lead its server to the archive or to a primary.
const SETTINGS: [&str; 2] = ["postgresql.auto.conf", "pgraft.auto"];
/// The file in the record of a shelf that has the warnings for the report.
const WARNINGS: &str = "warnings";

pub(super) async fn run(
    hub: &Hub,
    staging: &Staging,
    it: &Operation,
    target: RecoveryTarget,
    from: Option<&str>,
) -> Result<()> {
    let (options, era) = (hub.options, it.era.number);
    if era_folders::stored_state(options, era)?.is_some() {
        return Ok(());
    }
    let (shelf, file) =
        (staging.claim(era).await?, era_folders::metadata_folder(options, era).join("cut"));
    let work = async {
        let (timeline, cut) = match files::load(&file, "begin the restore again")? {
            Some(known) => known,
            None => {
                let found = match (from, staging.gateway.delay()) {
                    (None, Some(_)) => delayed::build(hub, staging, era, target).await?,
                    _ => build(hub, staging, era, target, from).await?,
                };
                prepare_start(hub.programs, &shelf).await?;
                run_blocking(move || files::store(&file, &found)).await?;
                found
            }
        };
        show(hub, staging, it, &shelf, cut).await.map(|()| Position { timeline, lsn: cut.lsn })
    };
    let end = tokio::select! {
        end = work => end?,
        full = watch_disks(hub.options) => return full,
    };
    numbers::ask_briefly(hub, staging.archive, &shelf).await;
    let system = hub.programs.control_data(&shelf).await?.system();
    let notes = hub.keeper().state_for_new_era(era, system, end);
    run_blocking(move || {
        let [used, hidden] = SETTINGS.map(|name| shelf.join(name));
        bring_back_settings(&hidden, &used)?;
        era_folders::mark_complete(options, notes).and_then(|()| files::remove(&hidden))
    })
    .await
}

/// Keeps what `ALTER SYSTEM` has written, which need not be UTF-8, without the lines of pgBackRest.
fn bring_back_settings(hidden: &Path, used: &Path) -> Result<()> {
    const ADDED: &[u8] = b"# Recovery settings generated";
    let Some(text) = files::read(hidden)? else { return Ok(()) };
    let end = text.windows(ADDED.len()).position(|it| it == ADDED).unwrap_or(text.len());
    files::write(used, &text[..end])
}

async fn prepare_start(programs: &Programs, shelf: &Path) -> Result<()> {
    let (folder, control) = (shelf.to_owned(), programs.control_data(shelf).await?);
    run_blocking(move || {
        let [used, hidden] = SETTINGS.map(|name| folder.join(name));
        files::append(&used, b"").and_then(|()| files::rename(&used, &hidden))?;
        recovery::clean_backup(&folder)?;
        two_phase::remove_early_files(&folder, &control)?;
        files::write(&folder.join("standby.signal"), "")
    })
    .await?;
    programs.sync(shelf).await
}

async fn watch_disks(options: &'static Options) -> Result<()> {
    let pgdata = &options.pgdata;
    let is_full =
        |it: &PathBuf| files::space(it).is_ok_and(|(free, all)| free < RESERVE_BYTES.min(all / 20));
    loop {
        let folders = run_blocking(|| Layout::of(pgdata, 0)).await?.links.into_values();
        if let Some(folder) =
            run_blocking(move || folders.chain([pgdata.clone()]).find(is_full)).await
        {
            let folder = folder.display();
            return retryable(format!(
                "the disk of {folder} is too full for a second database; make room"
            ));
        }
        sleep(POLL).await;
    }
}

/// Takes the newest backup that leads to the target.
async fn build(
    hub: &Hub,
    staging: &Staging,
    era: Era,
    target: RecoveryTarget,
    from: Option<&str>,
) -> Result<(Timeline, RestoreEnd)> {
    let (shelf, line) =
        (&staging.new_shelf(era).await?, staging.config.setting("restore_command").await?);
    if line.is_empty() {
        return retryable(
            "restore_command is empty; set it with `pgraft config set`, or without a primary \
 in postgres_options of this server's run.toml",
        );
    }
    // First, so that the appointments include that of this timeline.
    let timeline = hub.keeper().cluster().map_or(Timeline(1), |cluster| cluster.timeline);
    let appointments = hub.node.query(Query::History).await?.unwrap_or_default();
    let restore = &Restore { target, appointments, timeline };
    let archive =
        Archive { hub, staging, shelf, line, restore, lacking: None.into(), is_slow: false.into() };
    let (all, unreadable) = backups::list(hub.programs, staging.config, shelf, from).await?;
    let skipped = unreadable.map_or_else(String::new, |why| {
        format!("; if this is a backup, repair it or its permissions: {why}")
    });
    let path = archive.path(Branch::Discarded).await?;
    let Some(oldest) = all.iter().rfind(|it| path.leads_to(it.start)) else {
        let place = from.unwrap_or("pgBackRest");
        return retryable(format!(
            "{place} has no full base backup of the database that ran at the target{skipped}"
        ));
    };
    let (time, lsn) = (times::text(staging.config, oldest.start_us).await?, oldest.start.lsn);
    let range = format!(
        "the first target is the end of the backup {}, which began {time} at {lsn}{skipped}",
        oldest.name
    );
    let all = restore.backups(&path, &all);
    for backup in &all {
        let remedy = match all.iter().find(|it| it.start < backup.start) {
            Some(older) => format!("; for an older one, use --from {}", older.name),
            None => "; to use another one, name it with --from".to_owned(),
        };
        if let Err(why) =
            take(hub, staging, era, backup, from.is_some_and(|it| !is_label(it))).await
        {
            return retryable(format!("the backup {} cannot be used: {why}{remedy}", backup.name));
        }
        let found = archive.fetch_all(Branch::Discarded, &path, backup).await;
        let Some(found) = found.or_else(|why| retryable(format!("{why}; {range}")))? else {
            continue;
        };
        if let Some(file) = archive.lacking.take() {
            warn(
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

async fn warn(options: &Options, era: Era, text: String) -> Result<()> {
    let file = era_folders::metadata_folder(options, era).join(WARNINGS);
    run_blocking(move || files::write(&file, format!("{}; {text}", files::text(&file)?))).await
}

/// Copies a backup to a new shelf, and checks the copy. pgBackRest verifies the files itself.
async fn take(
    hub: &Hub,
    staging: &Staging,
    era: Era,
    backup: &Backup,
    is_folder: bool,
) -> Result<()> {
    let (shelf, major) = (staging.new_shelf(era).await?, hub.programs.major());
    staging.doing.replace(format!("copying the backup {} for the restore", backup.name));
    let source = if is_folder { Source::Folder } else { Source::Set };
    backups::fill(hub, staging, era, source(&backup.name)).await?;
    if let Some(name) = ["PG_VERSION", "global/pg_control"]
        .iter()
        .find(|it| files::exists(&shelf.join(it)) == Ok(false))
    {
        return retryable(format!("it lacks {name}, so it is unfinished or damaged"));
    } else if major_of(&shelf)? != Some(major) {
        return retryable(format!("it is no backup of PostgreSQL {major}, so restore it by hand"));
    }
    if is_folder && let Some(why) = manifest::verify(hub.programs, staging, backup, &shelf).await? {
        warn(hub.options, era, format!("the backup is not verified, because {why}")).await?;
    } else if backup.has_errors {
        warn(hub.options, era, format!("pgBackRest has found damaged pages in {}", backup.name))
            .await?;
    }
    let has_files =
        major_of(&hub.options.pgdata)?.is_some() || spare_files::substitute(hub.options)?.is_some();
    if !has_files && files::exists(&shelf.join("pg_hba.conf"))? {
        let text = "this server has no configuration files, so it gets those of the backup; \
                    check pg_hba.conf in";
        warn(hub.options, era, format!("{text} {}", shelf.display())).await?;
    }
    let system = hub.programs.control_data(&shelf).await?.system();
    match hub.keeper().cluster().is_some_and(|it| it.system_id != system) {
        true => retryable("it is a backup of another cluster"),
        false => Ok(()),
    }
}

/// Returns when the restored database is accepted, and has stopped.
async fn show(
    hub: &Hub,
    staging: &Staging,
    it: &Operation,
    shelf: &Path,
    cut: RestoreEnd,
) -> Result<()> {
    let (control, mut command) =
        (hub.programs.control_data(shelf).await?, hub.programs.tool("postgres"));
    let used = shelf.join(SETTINGS[0]);
    run_blocking(move || files::remove(&used)).await?;
    command.args(staging.apart(shelf)).args(["--config_file=/dev/null", "--ident_file=/dev/null"]);
    command.arg(format!("--{PRELOAD}={}", without_pgraft(&staging.config.setting(PRELOAD).await?)));
    for name in ["timezone", "max_replication_slots", "dynamic_library_path"] {
        command.arg(format!("--{name}={}", staging.config.setting(name).await?));
    }
    for ((name, label, _), limit) in AT_LEAST.iter().zip(cut.limits) {
        command.arg(format!("--{name}={}", control.number(label).max(limit.into())));
    }
    command.arg("--wal_retrieve_retry_interval=1h");
    let (end, side) = (cut.lsn, staging.side());
    staging.doing.replace(format!("replaying the WAL of the restore, up to {end}"));
    let work = async {
        let (user, row) = await_replay(hub.programs, staging, &end.to_string()).await?;
        let mut report = format!("the restored database ends at {end}");
        if let Some(us) = cut.commit_us {
            report += &format!(", after the commit of {}", times::text(staging.config, us).await?);
        }
        if !row[1].is_empty() {
            report += &format!("; {}, so you may need an earlier target", row[1]);
            report.extend(cut.before_lock.map(|lsn| format!(", such as {lsn}")));
        }
        report +=
            &files::text(&era_folders::metadata_folder(hub.options, it.era.number).join(WARNINGS))?;
        let login = format!("psql -h {} -p {PORT} -U {user}", side.display());
        staging.doing.replace(format!("to read the restored database, run: {login}"));
        staging
            .leave(
                it,
                OperationStage::Preparing,
                EraChange::StageDone(OperationStage::Preparing, report),
            )
            .await;
        hub.wait_until(|keeper| {
            keeper.operation().is_some_and(|now| now.stage > OperationStage::Ready)
        })
        .await;
        staging.doing.take();
        Ok(())
    };
    staging.with_server((command, shelf), work).await?;
    match files::exists(&shelf.join("standby.signal"))? {
        true => Ok(()),
        false => retryable("the restored database has been promoted by hand; restore it again"),
    }
}

/// Returns the last result of [`ask`].
async fn await_replay(
    programs: &Programs,
    staging: &Staging,
    end: &str,
) -> Result<(String, Vec<String>)> {
    let mut before = Vec::new();
    loop {
        let (user, row) = ask(programs, staging).await?;
        if row[0] == end {
            return Ok((user, row));
        } else if row[2] == "t" && row == before {
            return retryable(format!(
                "PostgreSQL rejects the WAL after {}; see the log, or use this target",
                row[0]
            ));
        }
        staging.doing.replace(format!("replaying the WAL of the restore: {} of {end}", row[0]));
        before = row;
        sleep(POLL * 5).await;
    }
}

/// The role that can log in, the position of the replay, what was half done there, and whether
/// the replay waits for more WAL.
async fn ask(programs: &Programs, staging: &Staging) -> Result<(String, Vec<String>)> {
    const QUERY: &str = "SELECT pg_last_wal_replay_lsn(), coalesce(
        (SELECT 'the database ' || min(datname::text) || ' was being dropped'
           FROM pg_database WHERE datconnlimit = -2),
        (SELECT 'a table was locked for a change, and cannot be read yet'
           FROM pg_locks WHERE mode = 'AccessExclusiveLock' LIMIT 1), ''),
        EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryRetrieveRetryInterval')";
    let (socket, mut result) = (staging.side().join(format!(".s.PGSQL.{PORT}")), retryable(""));
    for (user, database) in sql::logins() {
        let mut parameters = sql::neutral(programs);
        parameters.extend(wire::parameters(&[("user", &user), ("database", &database)]));
        result = wire::log_in(&socket, &parameters).await.map(|session| (user, session.stream));
        if result.is_ok() {
            break;
        }
    }
    let (user, mut stream) = result?;
    let row = wire::query(&mut stream, QUERY).await?;
    wire::close(stream).await;
    Ok((user, row))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_settings_of_a_backup_are_kept_in_any_encoding() {
        let shelf = tempfile::tempdir().unwrap();
        let [used, hidden] = SETTINGS.map(|name| shelf.path().join(name));
        let latin1 = b"search_path = 'b\xfcro'\n";
        for added in ["", "# Recovery settings generated by pgBackRest\nrestore_command = 'x'\n"] {
            fs::write(&hidden, [latin1, added.as_bytes()].concat()).unwrap();
            bring_back_settings(&hidden, &used).unwrap();
            assert_eq!(fs::read(&used).unwrap(), latin1);
        }
        assert!(bring_back_settings(shelf.path(), &used).is_err(), "a folder cannot be read");
    }
}

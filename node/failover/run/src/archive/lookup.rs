//! Reads the WAL archive by running the operator's `restore_command`, as PostgreSQL would. That is
//! the only general way to learn whether the archive has a file, and which timelines it has.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_formats::pg::XLOG_FNAME_LEN;
use pgraft_supervisor::archive::{EndSearch, TimelineSearch};
use tokio::process::Command;

use crate::archive::Archive;
use crate::error::{Error, Result, retryable};
use crate::files;
use crate::hub::Hub;
use crate::options::Options;
use crate::postgres::children::run_tool;
use crate::postgres::pgbackrest;
use crate::postgres::programs::Programs;
use crate::postgres::timelines::parse_history;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::{run_blocking, with_timeout};

/// The path to which PostgreSQL lets `restore_command` write. A primary does not use it.
pub(crate) const INCOMING: &str = "pg_wal/RECOVERYXLOG";
/// Ends a search in which `restore_command` succeeds for every name.
const TIMELINES_MAX: u32 = 400;
const ENDLESS: &str =
    "restore_command delivers files that cannot exist; let it fail for a missing file";
const LIMIT: Duration = Duration::from_secs(30);

/// `restore_command` or `archive_command` for one file, as PostgreSQL would run it in `pgdata`.
pub(crate) fn command(
    programs: &Programs,
    setting: &str,
    pgdata: &Path,
    name: &str,
    path: &str,
) -> Command {
    // `%r` names the oldest file that must be kept. With zeros, a command cleans nothing up.
    let substitute = |part: &str| {
        part.replace("%f", name).replace("%p", path).replace("%r", &"0".repeat(XLOG_FNAME_LEN))
    };
    let line = Vec::from_iter(setting.split("%%").map(substitute)).join("%");
    // A recognized call of pgBackRest is rebuilt for `pgdata`. Any other line goes to the shell.
    let mut command = match pgbackrest::command(programs, setting, "archive-get", pgdata) {
        Some(mut command) => {
            command.arg(name).arg(pgdata.join(path));
            command
        }
        // pgBackRest writes its errors to the standard output.
        None => programs.shell(&format!("exec >&2; {line}"), pgdata),
    };
    // A script of the operator can call pgBackRest, too.
    command.env("PGBACKREST_PG1_PATH", pgdata).env("PGBACKREST_ARCHIVE_ASYNC", "n");
    command.current_dir(pgdata).stderr(Stdio::piped());
    command
}

/// The data directory in which to run the command. pgBackRest finds the archive by `pg_control`. If
/// `pgdata`, which can be a database kept from before a restore or upgrade, has lost that file, the
/// current data directory is used. pgBackRest refuses a segment of another system or version.
pub(crate) fn directory_with_control_file<'a>(
    options: &'a Options,
    pgdata: &'a Path,
) -> Result<&'a Path> {
    let has_it = files::exists(&pgdata.join("global/pg_control"))?;
    Ok(if has_it { pgdata } else { &options.pgdata })
}

/// The content of a file in the archive of this data directory. `None` if it is not delivered.
pub(crate) async fn fetch(
    hub: &Hub,
    archive: &Archive,
    pgdata: &Path,
    name: &str,
) -> Result<Option<Vec<u8>>> {
    let pgdata = directory_with_control_file(hub.options, pgdata)?;
    let setting = archive.config.setting("restore_command").await?;
    let incoming = pgdata.join(INCOMING);
    if setting.is_empty() {
        return Ok(None);
    }
    let _guard = archive.restore_lock.lock().await;
    let leftover = incoming.clone();
    run_blocking(move || files::remove(&leftover)).await?;
    let mut command = command(hub.programs, &setting, pgdata, name, INCOMING);
    let has_succeeded = run_restore_command(&mut command, LIMIT).await;
    run_blocking(move || {
        let archived = files::read(&incoming)?;
        files::remove(&incoming)?;
        let is_fetched = has_succeeded?;
        Ok(archived.filter(|it| is_fetched && !it.is_empty()))
    })
    .await
}

/// Whether the command has succeeded. A timeout is an error, because the file may exist.
async fn run_restore_command(command: &mut Command, limit: Duration) -> Result<bool> {
    let run = run_tool("restore_command", command.stderr(Stdio::null()));
    tokio::time::timeout(limit, run).await.map(|ended| ended.is_ok()).map_err(|_| timed_out())
}

/// The error of a lookup that the archive has not answered in time.
pub(super) fn timed_out() -> Error {
    Error::Retryable(format!("restore_command has not ended within {LIMIT:?}; check the archive"))
}

/// The lines of a history file in the archive.
pub(super) async fn history(
    hub: &Hub,
    archive: &Archive,
    pgdata: &Path,
    timeline: Timeline,
) -> Result<Option<Vec<Position>>> {
    // The name of a history file does not depend on the size of a segment.
    let any_segment_bytes = 0;
    let name = WalFolder::new(pgdata, any_segment_bytes).file_name(WalFile::History(timeline));
    let content = fetch(hub, archive, pgdata, &name).await?;
    Ok(content.map(|it| parse_history(&String::from_utf8_lossy(&it))))
}

/// Gives `search` the history files that it asks for, until the archive lacks one or times out.
pub(super) async fn search(
    hub: &Hub,
    archive: &Archive,
    pgdata: &Path,
    search: &mut TimelineSearch,
) -> Result<()> {
    for _ in 0..TIMELINES_MAX {
        match history(hub, archive, pgdata, search.wanted()).await {
            Ok(Some(lines)) => search.on_history_found(&lines),
            Ok(None) => return Ok(()),
            // The next primary must still pass the timelines that have been found so far.
            Err(why) if why == timed_out() => {
                search.on_timeout();
                return Ok(());
            }
            Err(why) => return Err(why),
        }
    }
    retryable(ENDLESS)
}

/// The last of the timelines after `known` whose history files the archive has, or else `known`.
/// `limit` is the time for each file.
pub(crate) async fn last_timeline(
    hub: &Hub,
    archive: &Archive,
    known: Timeline,
    limit: Duration,
) -> Result<Timeline> {
    let pgdata = &hub.options.pgdata;
    let mut last = known;
    // `EndSearch` chooses the numbers to try. Each one that is found is the highest so far.
    let mut search = EndSearch::new(u64::from(known.0) + 1);
    while let Some(wanted) = search.wanted() {
        let timeline = u32::try_from(wanted).map(Timeline).or(retryable(ENDLESS))?;
        let is_found =
            with_timeout(limit, history(hub, archive, pgdata, timeline)).await?.is_some();
        search.on_lookup_result(is_found);
        last = if is_found { timeline } else { last };
    }
    Ok(last)
}

/// Whether the archive has this file. A segment must have its full size, and equal the local one up
/// to `end`, if there is a local one. A history file may have any content, because it only has to
/// keep the timeline numbers free of gaps: the current timeline's file lists all its ancestors.
pub(crate) async fn is_archived(
    hub: &Hub,
    archive: &Archive,
    pgdata: &Path,
    pg_wal: &WalFolder,
    name: WalFile,
    end: Lsn,
) -> Result<bool> {
    let archived = match fetch(hub, archive, pgdata, &pg_wal.file_name(name)).await {
        Ok(Some(archived)) => archived,
        Err(why) if why != timed_out() => return Err(why),
        // After a timeout, the archive is offered the file again, which is harmless.
        _ => return Ok(false),
    };
    let local_path = pg_wal.path(name);
    let is_full = archived.len() as u64 == pg_wal.segment_bytes;
    let WalFile::Segment(start) = name else { return Ok(true) };
    let length = usize::try_from(end - start.lsn).unwrap_or(usize::MAX).min(archived.len());
    run_blocking(move || {
        Ok(is_full
            && files::read(&local_path)?.is_none_or(|it| it.starts_with(&archived[..length])))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timeout_is_not_taken_for_a_missing_file() {
        assert_eq!(run_restore_command(&mut Command::new("false"), LIMIT).await, Ok(false));
        let hanging = run_restore_command(Command::new("sleep").arg("60"), Duration::ZERO).await;
        assert_eq!(hanging, Err(timed_out()));
    }
}

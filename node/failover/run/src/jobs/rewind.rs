//! Runs `pg_rewind` on a server whose WAL has diverged from the primary's. After a failure, it
//! reports whether the data directory has changed, so that the keeper (this server's decision
//! logic) can choose between another attempt and a base backup.
//!
//! After an ordinary failover, a rewind removes no acknowledged commit. It can after an operator's
//! `force` (a forced promotion) or take-over (the survivors continue without a lost majority). That
//! WAL is saved first.

use std::time::Duration;

use pgraft_failover::{Lsn, Position, ServerId, TakeOver, Timeline};
use pgraft_run_types::control::FOLDER;
use pgraft_supervisor::directory::RewindResult;
use pgraft_supervisor::keeper::JobOutcome;
use pgraft_supervisor::take_over::discarding_take_over;
use tokio::time::timeout;

use super::Jobs;
use crate::directory::{REMOVED_WAL, lost_wal_folder};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::protocol::{Purpose, dial};
use crate::link::{Links, local};
use crate::postgres::children::run_reading;
use crate::postgres::own_files;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::run_blocking;
use crate::{era_folders, files};

const FLUSH_LIMIT: Duration = Duration::from_secs(1);

/// What `pg_rewind --progress` has printed. In versions 14 to 18, it announces the amount before
/// its first change.
#[derive(Default)]
struct RewindOutput {
    is_connected: bool,
    has_begun: bool,
    has_failed: bool,
}

impl RewindOutput {
    fn read(&mut self, line: &str) {
        let has = |start| line.strip_prefix("pg_rewind: ").is_some_and(|it| it.starts_with(start));
        self.is_connected |= has("connected to server");
        self.has_begun |= has("need to copy") || line.ends_with("copied");
        self.has_failed |= has("error:") || has("fatal:");
    }

    /// Classifies a failure. Without an error message, `pg_rewind` may have been killed at any
    /// point.
    fn failure(&self) -> RewindResult {
        let may_have_changed_files = self.has_begun || !self.has_failed;
        if may_have_changed_files {
            RewindResult::Broken
        } else if self.is_connected {
            RewindResult::Unchanged
        } else {
            RewindResult::Unconnected
        }
    }
}

/// Checks that a rewind is safe, and runs it. A check that fails reports the result of a
/// `pg_rewind` that has changed nothing: `Unchanged` if it rules a rewind out, `Unconnected` if it
/// could not be made.
pub(crate) async fn rewind(hub: &Hub, jobs: &Jobs) -> JobOutcome {
    let options = hub.options;
    // A database from before a restore or an upgrade can be kept inside the data directory.
    let nested_database = match run_blocking(|| era_folders::nested_era_folder(options)).await {
        Ok(nested_database) => nested_database,
        Err(why) => return JobOutcome::RewindFailed(RewindResult::Unconnected, why.to_string()),
    };
    if let Some(kept) = nested_database {
        let why = format!(
            "it would delete the kept database in {}, so this server needs a copy",
            kept.display()
        );
        return JobOutcome::RewindFailed(RewindResult::Unchanged, why);
    }
    if let Some(why) = jobs.copy_target.borrow().unreadable_wal.clone() {
        return JobOutcome::RewindFailed(
            RewindResult::Unchanged,
            format!("the primary cannot read {why}"),
        );
    }
    if let Err(why) = save_wal(hub).await {
        return JobOutcome::RewindFailed(
            RewindResult::Unchanged,
            format!("its WAL cannot be saved: {why}"),
        );
    }
    hub.report_result(
        "the replacement of read-only files",
        run_blocking(|| own_files::make_writable(options)).await,
    );
    let mut output = RewindOutput::default();
    let mut command = hub.programs.tool("pg_rewind");
    command.args(["--no-ensure-shutdown", "--progress", "--source-server"]);
    command.arg(local::connection_string(hub, local::TOOL_PORT));
    command.arg("--target-pgdata").arg(&hub.options.pgdata);
    match run_reading("pg_rewind", jobs.as_writer(&mut command), |line| output.read(line)).await {
        Ok(()) => JobOutcome::Done,
        Err(why) => JobOutcome::RewindFailed(output.failure(), why.to_string()),
    }
}

/// Returns the LSN from which the rewind removes records that a quorum has confirmed, if it does.
/// An incomplete record does not count: every failover drops it, and it contains no acknowledged
/// commit.
async fn start_of_removed_records(hub: &Hub, timeline: Timeline) -> Result<Option<Lsn>> {
    let Some(lost) = hub.keeper().committed_wal_lost_by_rewind() else { return Ok(None) };
    let [fork, quorum] = [lost.start, lost.end].map(|lsn| Position { timeline, lsn });
    let pgdata = &hub.options.pgdata;
    let sizes = hub.programs.control_data(pgdata).await?.wal_sizes();
    let is_incomplete_record = run_blocking(move || {
        TimelineFiles::of(pgdata).has_only_partial_record(fork, quorum, sizes)
    })
    .await?;
    Ok((!is_incomplete_record).then_some(fork.lsn))
}

/// Copies WAL that may contain acknowledged commits to `data_dir`, before the rewind removes it.
/// Fails if that takes over half of the free space. The server then gets a base backup, which keeps
/// all its old files.
async fn save_wal(hub: &Hub) -> Result<()> {
    let options = hub.options;
    let newest = TimelineFiles::of(&options.pgdata).newest()?;
    let take_over = hub.keeper().cluster().and_then(|it| discarding_take_over(it, newest)).cloned();
    // The name of the folder, and the LSN from which the WAL is saved. After a take-over, that is
    // where the survivors went on, or the start of the removed records if that is earlier.
    let (name, lsn) = match (take_over, start_of_removed_records(hub, newest).await?) {
        (Some(TakeOver { timeline, lsn, .. }), fork) => {
            (lost_wal_folder(timeline), lsn.min(fork.unwrap_or(lsn)))
        }
        (None, Some(fork)) => (format!("{FOLDER}/{REMOVED_WAL}{newest}"), fork),
        (None, None) => return Ok(()),
    };
    let folder = options.data_dir.join(name);
    let segment_bytes = hub.programs.control_data(&options.pgdata).await?.wal_sizes().segment_bytes;
    let wal_folder = WalFolder::new(&options.pgdata, segment_bytes);
    run_blocking(move || {
        let names = files::names(&options.pgdata.join("pg_wal"))?;
        let mut names = Vec::from_iter(names.iter().filter_map(|it| wal_folder.parse(it)));
        // A segment is saved if it reaches beyond that LSN, and is not merely a recycled file.
        names.retain(|name| match name {
            WalFile::History(_) => true,
            WalFile::Segment(start) => {
                start.lsn + segment_bytes > lsn && wal_folder.is_used(*start)
            }
        });
        let bytes = names.iter().map(|name| files::size(&wal_folder.path(*name))).sum();
        // The folder appears only when it is complete, so an earlier attempt has saved the WAL.
        if files::exists(&folder)? {
            return Ok(());
        } else if files::space(&options.data_dir)?.free_bytes / 2 < bytes {
            let needed = files::megabytes(2 * bytes);
            return retryable(format!("data_dir needs {needed} of free space"));
        }
        files::replace(&folder, |new| {
            files::create_private_folder(new)?;
            let copy = |it: &WalFile| {
                files::copy_tree(&wal_folder.path(*it), &new.join(wal_folder.file_name(*it)))
            };
            names.iter().try_for_each(copy)
        })?;
        tracing::warn!("the rewind removes WAL with commits; it is saved in {}", folder.display());
        Ok(())
    })
    .await
}

/// Asks the primary to flush its WAL. A rewound server needs that WAL to become consistent, and an
/// idle primary would not flush it for seconds.
pub(crate) async fn request_flush(hub: &Hub, links: &Links, primary: ServerId) -> Result<()> {
    let asked = timeout(FLUSH_LIMIT, dial(hub, links, primary, Purpose::Flush)).await;
    asked.map_or(Ok(()), |answer| answer.map(drop))
}

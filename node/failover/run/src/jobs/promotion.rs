//! Reads the WAL of a standby to its end, and promotes the standby.

use std::time::Duration;

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_supervisor::Contents;
use pgraft_supervisor::keeper::{EndOfWal, JobOutcome};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::Jobs;
use crate::archive::{self, Archive};
use crate::error::{Result, retryable};
use crate::gate::Gateway;
use crate::history::{self, History};
use crate::hub::Hub;
use crate::postgres::logical;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::run_blocking;
use crate::{discards, files, replay, slots, sql};

const POLL: Duration = Duration::from_millis(2);
const REPLAY_POLL: Duration = Duration::from_millis(200);
const OPENING_LIMIT: Duration = Duration::from_secs(1);
const SLOTS_LIMIT: Duration = Duration::from_millis(200);
const DROP_SLOTS: &str = "
    SELECT pg_terminate_backend(active_pid, 2000) FROM pg_replication_slots WHERE datoid > 0;
    SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE datoid > 0";

/// The whole WAL of a standby whose gate is closed. Its WAL receiver connects only when all WAL on
/// the disk has been replayed. The received position would not do: it can lie inside a record.
pub(crate) async fn read_wal(
    hub: &Hub,
    history: &History,
    gateway: &Gateway,
    jobs: &Jobs,
) -> Result<JobOutcome> {
    let (pgdata, timelines) = (&hub.options.pgdata, TimelineFiles::of(&hub.options.pgdata));
    let (instance, mut progress) = (hub.running_instance()?, (Lsn::INVALID, Instant::now()));
    jobs.progress.replace("PostgreSQL replays its WAL".to_owned());
    loop {
        let is_at_end =
            hub.wait_at_most(REPLAY_POLL, |_| gateway.receiver_of() == Some(instance.pid)).await;
        // The keeper gets the message of a server that has ended, and cancels this job.
        let report = match instance.wal_report(false).await {
            Err(_) if instance.exit_status().is_some() => std::future::pending().await,
            report => report?,
        };
        if is_at_end && !report.in_recovery {
            sleep(POLL).await;
            continue;
        } else if is_at_end {
            let known = history::known(hub, history, report.timeline).await;
            // No position can be stated without the node, but a delayed standby states none.
            if known.is_err() && hub.keeper().supervisor().is_some() {
                sleep(REPLAY_POLL).await;
                continue;
            }
            let lines = history::best(hub, report.timeline, known.ok().flatten());
            if history::correct(hub, report.timeline, lines).await? {
                return Ok(JobOutcome::NeedsStart);
            }
        } else if report.replayed == progress.0 {
            replay::report_if_starved(hub, &instance, &report, false).await?;
        }
        let needs_start = match is_at_end {
            false if report.paused => {
                replay::needs_higher_settings(hub.options, hub.programs, &instance).await?
            }
            false => false,
            true if replay::waits_at_fork(hub.options, &instance, &report)? => true,
            // The server would stay bound to a timeline of which it has only the history.
            true if timelines.newest()? > report.timeline => {
                timelines.unused(&hub.programs.control_data(pgdata).await?)?.is_some()
            }
            true => false,
        };
        if needs_start {
            return Ok(JobOutcome::NeedsStart);
        } else if is_at_end {
            return examine_end(hub, replay::replayed(&report)).await.map(JobOutcome::Replayed);
        } else if report.paused {
            instance.wal_report(true).await?;
        }
        show_replay(hub, jobs, report.replayed, &mut progress);
    }
}

/// Looks at what the files have after the end of the replay.
async fn examine_end(hub: &Hub, end: Position) -> Result<EndOfWal> {
    let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
    let (notes, sizes) = (hub.keeper().persistent_state(), instance.wal_sizes());
    // A primary flushes WAL before the gate hears of it. Only a power cut can tear its writes.
    let has_no_gaps = instance.follows_crash
        && (hub.keeper().knows_flush_lsn() && !hub.keeper().has_run())
        && notes.flushed.timeline == end.timeline;
    let is_consistent = (notes.is_new_copy || notes.contents != Contents::Complete) && {
        let control = hub.programs.control_data(pgdata).await?;
        control.number("Backup start location") == 0 && control.consistent_at().lsn <= end.lsn
    };
    run_blocking(move || {
        let timelines = TimelineFiles::of(pgdata);
        let written = if has_no_gaps { timelines.written_after(end, sizes)? } else { None };
        let written = written.unwrap_or_default();
        let flushed = notes.flushed.max(written);
        let is_cut = end < flushed && timelines.is_cut(end, flushed, sizes)?;
        let file =
            WalFolder::new(pgdata, sizes.0).path(WalFile::Segment(end)).display().to_string();
        Ok(EndOfWal { wal: timelines.wal(end)?, file, written, is_cut, is_consistent })
    })
    .await
}

/// `progress` is the last position, and since when the replay is there.
fn show_replay(hub: &Hub, jobs: &Jobs, lsn: Lsn, progress: &mut (Lsn, Instant)) {
    if progress.0 != lsn {
        *progress = (lsn, Instant::now());
    }
    let mut text = format!("PostgreSQL replays its WAL, at {lsn}");
    let end = hub.keeper().flushed().max(hub.keeper().persistent_state().flushed);
    if lsn > Lsn::INVALID && end.lsn > lsn {
        text += &format!(", with up to {} to go", files::megabytes(end.lsn - lsn));
    }
    if lsn > Lsn::INVALID && progress.1.elapsed() > Duration::from_secs(2) {
        return jobs.tell(text + "; if a query holds it up, cancel that query");
    }
    jobs.progress.replace(text);
}

pub(crate) async fn promote(
    hub: &Hub,
    archive: &Archive,
    jobs: &Jobs,
    timeline: Timeline,
) -> Result<JobOutcome> {
    let (instance, pgdata) = (hub.running_instance()?, &hub.options.pgdata);
    let (timelines, from) = (TimelineFiles::of(pgdata), hub.keeper().wal().end());
    tracing::info!(timeline = timeline.0, at = %from.lsn, "promoting PostgreSQL");
    run_blocking(move || TimelineFiles::of(pgdata).skip(from.timeline, timeline)).await?;
    if timelines.newest()? >= timeline {
        return retryable(format!("pg_wal has files of timeline {timeline} or a later one"));
    }
    archive::inherit(hub, archive, timeline).await?;
    let (holds, drops) = (hub.keeper().holds_subscriptions(), hub.keeper().drops_slots());
    if holds {
        discards::hold_subscriptions(hub.options, true).await?;
    }
    run_blocking(|| files::write(&pgdata.join("promote"), "")).await?;
    instance.signal(Signal::USR1);
    let promoted = async {
        loop {
            match instance.wal_report(true).await {
                Ok(report) if report.in_recovery || report.flushed <= from.lsn => {}
                ended => break ended,
            }
            sleep(POLL).await;
        }
    };
    // The checkpoint after the promotion would remove WAL that absent servers need. A standby does
    // not always take connections, so `checkpoint` repeats this.
    let (_tried, report) = tokio::join!(timeout(SLOTS_LIMIT, sql::keep_slots(hub)), promoted);
    let wal = timelines.wal(Position { timeline, lsn: report?.flushed })?;
    let is_right = timelines.newest()? == timeline && wal.0.iter().rev().nth(1) == Some(&from);
    // The gate still confirms nothing, so no subscriber has got a change.
    while is_right && drops && !run_blocking(|| logical::names(pgdata)).await?.is_empty() {
        jobs.tell("dropping the logical slots, whose subscribers can be ahead of this server");
        // A subscriber can take its slot again between the two statements.
        hub.report_result("the removal of the logical slots", sql::run(hub, DROP_SLOTS).await);
        sleep(POLL * 10).await;
    }
    // After a loss of commits, as in a restore, the readers of the WAL must begin anew.
    if is_right
        && !holds
        && let Err(why) = slots::create_missing(hub).await
    {
        tracing::warn!("physical slots may be lost; check pg_replication_slots: {why}");
    }
    Ok(if is_right { JobOutcome::Promoted(wal) } else { JobOutcome::WrongTimeline })
}

pub(crate) async fn checkpoint(hub: &Hub) -> Result<()> {
    // It occupies the disk, so the first commits go first, unless they need a rewound standby.
    sql::keep_slots(hub).await;
    if hub.wait_at_most(OPENING_LIMIT, |_| hub.fence.is_open()).await {
        sleep(OPENING_LIMIT / 4).await;
    }
    sql::keep_slots(hub).await;
    sql::run(hub, "CHECKPOINT").await
}

//! The three jobs that turn a standby into the primary: find the end of its WAL, promote it, and
//! make the first checkpoint. They are ordered by the keeper (this server's decision logic).
//!
//! The cluster chooses the standby with the most WAL. So each standby first closes the gate
//! (pgraft's replication proxy), which stops new WAL, and replays all that it has. The end of the
//! WAL is also read after each start.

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
use crate::postgres::slot_files;
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::run_blocking;
use crate::{discards, files, replay, slots, sql};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const REPLAY_POLL: Duration = Duration::from_millis(200);
/// How long the checkpoint after a promotion waits for the server to accept clients.
const OPENING_LIMIT: Duration = Duration::from_secs(1);
/// How long the creation of the standbys' slots may delay a promotion.
const SLOTS_LIMIT: Duration = Duration::from_millis(200);
/// Drops all logical slots, which are those with a database (`datoid`).
const DROP_SLOTS: &str = "
    SELECT pg_terminate_backend(active_pid, 2000) FROM pg_replication_slots WHERE datoid > 0;
    SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE datoid > 0";

/// The last replayed LSN, and since when the replay has been there.
struct LastReplayed {
    lsn: Lsn,
    since: Instant,
}

/// Waits until a standby whose gate is closed has replayed all its WAL, and reports the end.
/// Returns `NeedsRestart` if PostgreSQL must restart to get there.
///
/// The sign of the end is that the WAL receiver connects to the gate, which it does only when all
/// WAL on the disk is replayed. The received LSN would not do: it can lie inside a record.
pub(crate) async fn read_wal(
    hub: &Hub,
    history: &History,
    gateway: &Gateway,
    jobs: &Jobs,
) -> Result<JobOutcome> {
    let pgdata = &hub.options.pgdata;
    let timelines = TimelineFiles::of(pgdata);
    let instance = hub.running_instance()?;
    let mut progress = LastReplayed { lsn: Lsn::INVALID, since: Instant::now() };
    jobs.progress.replace("PostgreSQL replays its WAL".to_owned());
    loop {
        let is_at_end = hub
            .wait_at_most(REPLAY_POLL, |_| gateway.waiting_postmaster() == Some(instance.pid))
            .await;
        // If PostgreSQL has exited, the keeper learns that separately, and cancels this job.
        let report = match instance.wal_report().await {
            Err(_) if instance.exit_status().is_some() => std::future::pending().await,
            report => report?,
        };
        if is_at_end && !report.in_recovery {
            sleep(POLL_INTERVAL).await;
            continue;
        } else if is_at_end {
            let known = history::recorded_forks(hub, history, report.timeline).await;
            // The Raft node has not answered with the timeline's history. A server that takes part
            // in failovers (it has a `supervisor`) tries again, because it needs the node anyway to
            // report its position. One that is still starting, or a delayed standby, goes on.
            if known.is_err() && hub.keeper().supervisor().is_some() {
                sleep(REPLAY_POLL).await;
                continue;
            }
            let lines = history::longest_history(hub, report.timeline, known.ok().flatten());
            // If the history file was wrong, PostgreSQL must start again to read the right one.
            if history::repair_file(hub, report.timeline, lines).await? {
                return Ok(JobOutcome::NeedsRestart);
            }
        } else if report.replayed == progress.lsn {
            let awaits_primary = false;
            replay::diagnose_standstill(hub, &instance, &report, awaits_primary).await?;
        }
        let needs_restart = if !is_at_end {
            // PostgreSQL pauses if a limit such as `max_connections` is lower than the primary's.
            report.paused
                && replay::needs_higher_settings(hub.options, hub.programs, &instance).await?
        } else if replay::waits_at_fork(hub.options, &instance, &report)? {
            // The disk has a newer timeline, but the replay waits for the rest of a cut-off record.
            true
        } else {
            // `pg_wal` has the history file of a newer timeline, but none of its records.
            // PostgreSQL would keep aiming at that timeline, which the next start removes.
            timelines.newest()? > report.timeline
                && timelines.unused(&hub.programs.control_data(pgdata).await?)?.is_some()
        };
        if needs_restart {
            return Ok(JobOutcome::NeedsRestart);
        } else if is_at_end {
            return examine_end(hub, replay::replayed(&report)).await.map(JobOutcome::Replayed);
        } else if report.paused {
            instance.resume_replay().await?;
        }
        show_replay(hub, jobs, report.replayed, &mut progress);
    }
}

/// Examines the WAL files after the end of the replay. A damaged record looks like the end of the
/// WAL, so the keeper must know whether more had been written.
async fn examine_end(hub: &Hub, end: Position) -> Result<EndOfWal> {
    let instance = hub.running_instance()?;
    let pgdata = &hub.options.pgdata;
    let state = hub.keeper().persistent_state();
    let sizes = instance.wal_sizes();
    let segment_bytes = sizes.segment_bytes;
    // A primary flushes WAL before the gate learns of it, so after its crash, the files can have
    // more than `state.flushed`. A written page beyond `end` then reveals damage. That does not
    // hold after a power cut, which can leave gaps between the last writes.
    //
    // So the pages are searched only at the first reading after the start, before the server takes
    // part in the cluster (`has_active_run`), and only if the keeper knows its exact flush LSN. A
    // power cut loses that LSN.
    let has_no_gaps = instance.follows_crash
        && (hub.keeper().knows_flush_lsn() && !hub.keeper().has_active_run())
        && state.flushed.timeline == end.timeline;
    // Only a server that may lack WAL, as after a base backup, is checked against `pg_control`. For
    // any other, `is_consistent` stays false, and means "not checked".
    let may_be_inconsistent = state.is_new_copy || state.contents != Contents::Complete;
    let is_consistent = may_be_inconsistent && {
        let control = hub.programs.control_data(pgdata).await?;
        !control.awaits_backup_end() && control.min_recovery_point().lsn <= end.lsn
    };
    run_blocking(move || {
        let timelines = TimelineFiles::of(pgdata);
        let written = if has_no_gaps { timelines.last_written_page(end, sizes)? } else { None };
        let written = written.unwrap_or_default();
        let flushed = state.flushed.max(written);
        // A replay that ends before the flushed WAL is harmless if only part of one record is left.
        let is_cut = end < flushed && timelines.has_only_partial_record(end, flushed, sizes)?;
        let file =
            WalFolder::new(pgdata, segment_bytes).path(WalFile::Segment(end)).display().to_string();
        Ok(EndOfWal {
            wal: timelines.wal_history(end)?,
            file,
            written,
            is_record_incomplete: is_cut,
            is_consistent,
        })
    })
    .await
}

/// Shows in the status how far the replay is, with a hint if it stands still.
fn show_replay(hub: &Hub, jobs: &Jobs, lsn: Lsn, progress: &mut LastReplayed) {
    if progress.lsn != lsn {
        *progress = LastReplayed { lsn, since: Instant::now() };
    }
    let mut text = format!("PostgreSQL replays its WAL, at {lsn}");
    let end = hub.keeper().flushed().max(hub.keeper().persistent_state().flushed);
    if lsn > Lsn::INVALID && end.lsn > lsn {
        text += &format!(", with up to {} to go", files::megabytes(end.lsn - lsn));
    }
    if lsn > Lsn::INVALID && progress.since.elapsed() > Duration::from_secs(2) {
        return jobs.show_and_log(text + "; if a query holds it up, cancel that query");
    }
    jobs.progress.replace(text);
}

/// Promotes the standby to the `timeline` that the cluster has assigned. Returns `WrongTimeline`
/// unless PostgreSQL has begun exactly that timeline, at the reported end of its WAL.
pub(crate) async fn promote(
    hub: &Hub,
    archive: &Archive,
    jobs: &Jobs,
    timeline: Timeline,
) -> Result<JobOutcome> {
    let instance = hub.running_instance()?;
    let pgdata = &hub.options.pgdata;
    let timelines = TimelineFiles::of(pgdata);
    let fork = hub.keeper().wal().end();
    tracing::info!(timeline = timeline.0, at = %fork.lsn, "promoting PostgreSQL");
    // PostgreSQL takes the first number without a history file, so each skipped number gets one.
    run_blocking(move || TimelineFiles::of(pgdata).write_placeholders(fork.timeline, timeline))
        .await?;
    if timelines.newest()? >= timeline {
        return retryable(format!("pg_wal has files of timeline {timeline} or a later one"));
    }
    // This server must archive the WAL that the former primary has not.
    archive::inherit(hub, archive, timeline).await?;
    // Logical replication must not simply continue if this promotion gives up commits, as a forced
    // one can. This server's subscriptions would miss changes, so they are *held*: a file keeps
    // them from connecting. Its subscribers can be ahead of it, so their slots are dropped below.
    let holds_subscriptions = hub.keeper().must_block_subscriptions();
    let drops_slots = hub.keeper().must_drop_logical_slots();
    if holds_subscriptions {
        discards::hold_subscriptions(hub.options).await?;
    }
    run_blocking(|| files::write(&pgdata.join("promote"), "")).await?;
    instance.signal(Signal::USR1);
    // The promotion is done when recovery has ended, and the new timeline has flushed WAL.
    let promoted = async {
        loop {
            match instance.resume_replay().await {
                Ok(report) if report.in_recovery || report.flushed <= fork.lsn => {}
                ended => break ended,
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    // The standbys' slots are created during the promotion, because the checkpoint after it would
    // remove WAL that absent servers need. This can fail, since a standby does not always take
    // connections, so the job `checkpoint` repeats it.
    let (_tried, report) =
        tokio::join!(timeout(SLOTS_LIMIT, sql::sync_standby_slots(hub)), promoted);
    let wal = timelines.wal_history(Position { timeline, lsn: report?.flushed })?;
    // `wal` has the end of each timeline. The last but one is where the new timeline begins.
    let actual_fork = wal.0.iter().rev().nth(1);
    let forked_as_planned = timelines.newest()? == timeline && actual_fork == Some(&fork);
    // It is not too late to drop the logical slots: the gate has confirmed no WAL of the new
    // primary yet, so no subscriber has got a change from it.
    while forked_as_planned
        && drops_slots
        && !run_blocking(|| slot_files::logical_slot_names(pgdata)).await?.is_empty()
    {
        jobs.show_and_log(
            "dropping the logical slots, whose subscribers can be ahead of this server",
        );
        // A subscriber can take its slot again between the two statements.
        hub.report_result("the removal of the logical slots", sql::run(hub, DROP_SLOTS).await);
        sleep(POLL_INTERVAL * 10).await;
    }
    // The operator's physical slots of the former primary are created here. Not so after a loss of
    // commits (`holds_subscriptions`), as in a restore: their readers must then begin anew.
    if forked_as_planned
        && !holds_subscriptions
        && let Err(why) = slots::create_missing(hub).await
    {
        tracing::warn!("physical slots may be lost; check pg_replication_slots: {why}");
    }
    Ok(if forked_as_planned { JobOutcome::Promoted(wal) } else { JobOutcome::WrongTimeline })
}

/// Creates the slots of the standbys, and makes the first checkpoint on the new timeline.
pub(crate) async fn checkpoint(hub: &Hub) -> Result<()> {
    // A checkpoint occupies the disk, so the first commits go before it. The wait is limited,
    // because the commits may need a standby that can be rewound only after this checkpoint.
    sql::sync_standby_slots(hub).await;
    if hub.wait_at_most(OPENING_LIMIT, |_| hub.fence.is_open()).await {
        sleep(OPENING_LIMIT / 4).await;
    }
    sql::sync_standby_slots(hub).await;
    sql::run(hub, "CHECKPOINT").await
}

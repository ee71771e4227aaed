//! Checks PostgreSQL's replay once a second, and reports to the *keeper*, which makes this server's
//! decisions: how far the replay has come, whether it has paused or ended, and why it stands still.
//! A replay that lacks WAL may need the archive, a rewind or a base backup, whereas one that is
//! only blocked needs none of these. The *hub* holds the keeper and the state that all tasks share.

use std::cell::Cell;
use std::time::Duration;

use pgraft_failover::{Lsn, Position};
use pgraft_run_types::fence::WalReport;
use pgraft_supervisor::keeper::PostgresEvent;
use pgraft_supervisor::{Gate, Phase};
use tokio::time::timeout;

use crate::directory::WAL;
use crate::error::Result;
use crate::files;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::options::Options;
use crate::postgres::process_tree::{is_ready, is_replaced, runs_restore_command};
use crate::postgres::programs::Programs;
use crate::postgres::timelines::TimelineFiles;
use crate::scope::run_blocking;

const REPORT_LIMIT: Duration = Duration::from_secs(1);

/// What the gate (the replication proxy) tells the check of the replay.
#[derive(Default)]
pub(crate) struct ReplayWatch {
    /// Whether a connection to the primary has failed or was refused since the last check.
    was_refused: Cell<bool>,
}

impl ReplayWatch {
    /// Notes that the primary gives no stream now, so that a lack of WAL is not this standby's
    /// fault.
    pub(crate) fn note_refused_stream(&self) {
        self.was_refused.set(true);
    }
}

pub(crate) fn replayed(report: &WalReport) -> Position {
    Position { timeline: report.timeline, lsn: report.replayed }
}

/// Whether a server that has left its cluster takes commits.
pub(crate) fn serves_alone(hub: &Hub) -> bool {
    let pgdata = &hub.options.pgdata;
    hub.instance().is_some()
        && is_ready(pgdata)
        && files::exists(&pgdata.join("recovery.signal")) == Ok(false)
}

/// Makes one check. It reports the replayed position, a promotion that the cluster has not ordered,
/// and the reason for a standstill, and it deals with a paused replay. `before` is the replayed LSN
/// at the last call.
pub(crate) async fn watch(hub: &Hub, replay: &ReplayWatch, before: &mut Lsn) -> Result<()> {
    let instance = hub.running_instance()?;
    // The operator has taken this server out of its cluster. Only the end of its recovery matters.
    if hub.keeper().phase() == Phase::Abandoned {
        if serves_alone(hub) {
            hub.on_postgres_event(&instance, PostgresEvent::Promoted);
        }
        return Ok(());
    }
    let Ok(Ok(report)) = timeout(REPORT_LIMIT, instance.wal_report()).await else {
        return Ok(());
    };
    // The gate *leads* on the primary that the cluster has chosen. Any other server must be in
    // recovery, so the keeper is told if it is not.
    if report.in_recovery {
        hub.on_postgres_event(&instance, PostgresEvent::ReplayableUpTo(replayed(&report)));
    } else if !hub.keeper().gate_leads() {
        hub.on_postgres_event(&instance, PostgresEvent::Promoted);
    }

    // A standstill matters only if the primary has more WAL. Without a recent heartbeat of the
    // primary, `primary_end` is 0, so nothing is diagnosed.
    let was_refused = replay.was_refused.take();
    let primary_end = hub.keeper().live_primary_wal_end().unwrap_or_default();
    let stands_still = *before == report.replayed;
    *before = report.replayed;
    if stands_still
        && report.replayed < primary_end.lsn
        && hub.keeper().followed_primary().is_some()
    {
        let awaits_primary = was_refused || hub.keeper().flushed() >= primary_end;
        diagnose_standstill(hub, &instance, &report, awaits_primary).await?;
    }

    // PostgreSQL pauses by itself if, say, `max_connections` is lower than on the primary. Only a
    // restart helps then. It is requested while the server gets WAL: through its open gate, or from
    // the store of a delayed standby.
    if report.paused
        && (hub.keeper().gate() != Gate::Closed || hub.keeper().runs_as_delayed_standby())
        && needs_higher_settings(hub.options, hub.programs, &instance).await?
    {
        hub.on_postgres_event(
            &instance,
            PostgresEvent::NeedsRestart("the primary has a higher setting"),
        );
    } else if report.paused && hub.keeper().must_resume_replay() {
        tracing::warn!("resuming the paused replay, because the primary is about to change");
        instance.resume_replay().await?;
    }
    // Apart from the replay, this check also repairs the file that records the flushed position.
    hub.check_watermark_file()
}

/// Whether the replay has paused because a setting of the primary is higher than ours.
pub(crate) async fn needs_higher_settings(
    options: &Options,
    programs: &Programs,
    instance: &Instance,
) -> Result<bool> {
    let control = programs.control_data(&options.pgdata).await?;
    // At a start, pgraft raises limits such as `max_connections` to the primary's values, which the
    // replay writes to pg_control. If a start would now choose other values than the last one did,
    // the primary has changed one since.
    Ok(instance.configured.raised(Some(&control)) != instance.raised_limits)
}

/// Whether the disk has records of a newer timeline, at whose beginning the replay stands. This
/// happens if the old timeline ends inside of a record, for whose rest PostgreSQL keeps waiting.
pub(crate) fn waits_at_fork(
    options: &Options,
    instance: &Instance,
    report: &WalReport,
) -> Result<bool> {
    let sizes = instance.wal_sizes();
    TimelineFiles::of(&options.pgdata).continues_at(replayed(report), sizes)
}

/// Finds out why the replay has not moved, and tells the keeper. It is `Blocked` if the disk is
/// full, or if the next record is there, so that PostgreSQL is only busy or waits for a query.
/// Otherwise it `LacksWal`, and `StreamFailed` adds that waiting for the stream will not help.
///
/// `awaits_primary` says that the primary has no more WAL or gives no stream. A replay that has
/// used up its WAL is then normal, and nothing is reported.
pub(crate) async fn diagnose_standstill(
    hub: &Hub,
    instance: &Instance,
    report: &WalReport,
    awaits_primary: bool,
) -> Result<()> {
    let pid = instance.pid;
    // While `restore_command` runs, the replay waits for a file from the archive.
    if hub.keeper().uses_archive() && run_blocking(move || runs_restore_command(pid)).await {
        hub.on_postgres_event(instance, PostgresEvent::LacksWal(report.replayed));
        return Ok(());
    } else if report.paused || !report.in_recovery || report.replayed == Lsn::INVALID {
        return Ok(());
    }
    let end = replayed(report);
    let flushed = hub.keeper().flushed();
    let sizes = instance.wal_sizes();
    let segment_bytes = sizes.segment_bytes;
    let pgdata = &hub.options.pgdata;
    let follows = hub.keeper().followed_primary().is_some();
    let diagnose = move || {
        let timelines = TimelineFiles::of(pgdata);
        // The replay has consumed each whole record that has arrived.
        let needs_more =
            flushed.lsn <= end.lsn || timelines.has_only_partial_record(end, flushed, sizes)?;
        let is_disk_full = follows && files::is_full(&pgdata.join(WAL), 2 * segment_bytes)?;
        let is_blocked = is_disk_full || timelines.can_replay_after(end, sizes)?;
        // Streaming cannot help if the next record has arrived but cannot be replayed. A server
        // that follows no primary yet also cannot count on it if a minor upgrade has replaced its
        // program: the new library of the WAL receiver may not load into the old process.
        let is_program_replaced = || is_replaced(pid);
        let has_stream_failed = !needs_more || (!follows && is_program_replaced());
        Result::Ok(if is_blocked {
            vec![PostgresEvent::Blocked]
        } else if needs_more && awaits_primary {
            Vec::new()
        } else if has_stream_failed {
            vec![PostgresEvent::LacksWal(end.lsn), PostgresEvent::StreamFailed]
        } else {
            vec![PostgresEvent::LacksWal(end.lsn)]
        })
    };
    for event in run_blocking(diagnose).await? {
        hub.on_postgres_event(instance, event);
    }
    Ok(())
}

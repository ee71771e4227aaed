//! Watches how far PostgreSQL has come, and notices a replay that cannot go on.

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

/// What the gate tells the watch over the replay.
#[derive(Default)]
pub(crate) struct ReplayWatch {
    /// Since the last look at the replay: whether the primary has refused a connection.
    is_excused: Cell<bool>,
}

impl ReplayWatch {
    pub(crate) fn excuse_replay(&self) {
        self.is_excused.set(true);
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

/// Reports a position that every later replay must reach, and a replay that has paused or ended.
/// `before` is its position at the last call.
pub(crate) async fn watch(hub: &Hub, replay: &ReplayWatch, before: &mut Lsn) -> Result<()> {
    let instance = hub.running_instance()?;
    if hub.keeper().phase() == Phase::Abandoned {
        if serves_alone(hub) {
            hub.on_postgres_event(&instance, PostgresEvent::Promoted);
        }
        return Ok(());
    }
    let Ok(Ok(report)) = timeout(REPORT_LIMIT, instance.wal_report(false)).await else {
        return Ok(());
    };
    if report.in_recovery {
        hub.on_postgres_event(&instance, PostgresEvent::Reached(replayed(&report)));
    } else if !hub.keeper().gate_leads() {
        hub.on_postgres_event(&instance, PostgresEvent::Promoted);
    }
    let (is_excused, end) =
        (replay.is_excused.take(), hub.keeper().primary_end().unwrap_or_default());
    let stands = std::mem::replace(before, report.replayed) == report.replayed;
    if stands && report.replayed < end.lsn && hub.keeper().followed_primary().is_some() {
        let awaits_primary = is_excused || hub.keeper().flushed() >= end;
        report_if_starved(hub, &instance, &report, awaits_primary).await?;
    }
    if report.paused
        && (hub.keeper().gate() != Gate::Closed || hub.keeper().replays_late())
        && needs_higher_settings(hub.options, hub.programs, &instance).await?
    {
        hub.on_postgres_event(
            &instance,
            PostgresEvent::NeedsStart("the primary has a higher setting"),
        );
    } else if report.paused && hub.keeper().must_resume_replay() {
        tracing::warn!("resuming the paused replay, because the primary is about to change");
        instance.wal_report(true).await?;
    }
    hub.check_watermark_file()
}

/// Whether the replay has paused because a setting of the primary is higher than ours.
pub(crate) async fn needs_higher_settings(
    options: &Options,
    programs: &Programs,
    instance: &Instance,
) -> Result<bool> {
    let control = programs.control_data(&options.pgdata).await?;
    Ok(instance.configured.raised(Some(&control)) != instance.raised)
}

/// Whether the disk has records of a newer timeline, at whose beginning the replay stands.
/// `gate/fork.rs` explains how this happens.
pub(crate) fn waits_at_fork(
    options: &Options,
    instance: &Instance,
    report: &WalReport,
) -> Result<bool> {
    let sizes = (instance.segment_bytes, instance.page_bytes);
    TimelineFiles::of(&options.pgdata).continues_at(replayed(report), sizes)
}

/// For a replay that has not moved. If the next record is on the disk, PostgreSQL is only busy, or
/// waits for a query. `awaits_primary` says that the stream brings all WAL that there is.
pub(crate) async fn report_if_starved(
    hub: &Hub,
    instance: &Instance,
    report: &WalReport,
    awaits_primary: bool,
) -> Result<()> {
    let pid = instance.pid;
    if hub.keeper().uses_archive() && run_blocking(move || runs_restore_command(pid)).await {
        hub.on_postgres_event(instance, PostgresEvent::LacksWal(report.replayed));
        return Ok(());
    } else if report.paused || !report.in_recovery || report.replayed == Lsn::INVALID {
        return Ok(());
    }
    let (end, flushed, sizes) = (replayed(report), hub.keeper().flushed(), instance.wal_sizes());
    let pgdata = &hub.options.pgdata;
    let follows = hub.keeper().followed_primary().is_some();
    let look = move || {
        let timelines = TimelineFiles::of(pgdata);
        let needs_more = flushed.lsn <= end.lsn || timelines.is_cut(end, flushed, sizes)?;
        let is_held_up = (follows && files::is_full(&pgdata.join(WAL), 2 * sizes.0)?)
            || timelines.can_replay_after(end, sizes)?;
        // The library for the stream of a later minor release may not load into this process.
        let has_cause = !needs_more || (!follows && is_replaced(pid));
        Result::Ok(match (is_held_up, needs_more && awaits_primary, has_cause) {
            (true, ..) => vec![PostgresEvent::Blocked],
            (_, true, _) => Vec::new(),
            (.., true) => vec![PostgresEvent::LacksWal(end.lsn), PostgresEvent::StreamFailed],
            (.., false) => vec![PostgresEvent::LacksWal(end.lsn)],
        })
    };
    run_blocking(look).await?.into_iter().for_each(|fact| hub.on_postgres_event(instance, fact));
    Ok(())
}

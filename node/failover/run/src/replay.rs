//! Watches how far PostgreSQL has come, and notices a replay that cannot go on.

use std::cell::Cell;
use std::time::Duration;

use pgraft_failover::{Lsn, Position};
use pgraft_run_types::fence::Report;
use pgraft_supervisor::keeper::Fact;
use pgraft_supervisor::{Gate, Phase};
use tokio::time::timeout;

use crate::directory::WAL;
use crate::files;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::options::Options;
use crate::postgres::family::{is_ready, is_replaced, runs_restore_command};
use crate::postgres::programs::Programs;
use crate::postgres::timelines::Timelines;
use crate::scope::aside;
use crate::trouble::Result;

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

pub(crate) fn replayed(report: &Report) -> Position {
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
    let instance = hub.running()?;
    if hub.keeper().phase() == Phase::Abandoned {
        if serves_alone(hub) {
            hub.see(&instance, Fact::Promoted);
        }
        return Ok(());
    }
    let Ok(Ok(report)) = timeout(REPORT_LIMIT, instance.report(false)).await else { return Ok(()) };
    if report.in_recovery {
        hub.see(&instance, Fact::Reached(replayed(&report)));
    } else if !hub.keeper().leads() {
        hub.see(&instance, Fact::Promoted);
    }
    let (is_excused, end) =
        (replay.is_excused.take(), hub.keeper().primary_end().unwrap_or_default());
    let stands = std::mem::replace(before, report.replayed) == report.replayed;
    if stands && report.replayed < end.lsn && hub.keeper().followed().is_some() {
        let awaits_primary = is_excused || hub.keeper().flushed() >= end;
        report_if_starved(hub, &instance, &report, awaits_primary).await?;
    }
    if report.paused
        && (hub.keeper().gate() != Gate::Closed || hub.keeper().replays_late())
        && needs_higher_settings(hub.options, hub.programs, &instance).await?
    {
        hub.see(&instance, Fact::NeedsStart("the primary has a higher setting"));
    } else if report.paused && hub.keeper().must_resume_replay() {
        tracing::warn!("resuming the paused replay, because the primary is about to change");
        instance.report(true).await?;
    }
    hub.check_reach()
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
    report: &Report,
) -> Result<bool> {
    let sizes = (instance.segment_bytes, instance.page_bytes);
    Timelines::of(&options.pgdata).continues_at(replayed(report), sizes)
}

/// For a replay that has not moved. If the next record is on the disk, PostgreSQL is only busy, or
/// waits for a query. `awaits_primary` says that the stream brings all WAL that there is.
pub(crate) async fn report_if_starved(
    hub: &Hub,
    instance: &Instance,
    report: &Report,
    awaits_primary: bool,
) -> Result<()> {
    let pid = instance.pid;
    if hub.keeper().uses_archive() && aside(move || runs_restore_command(pid)).await {
        hub.see(instance, Fact::Starved(report.replayed));
        return Ok(());
    } else if report.paused || !report.in_recovery || report.replayed == Lsn::INVALID {
        return Ok(());
    }
    let (end, flushed, sizes) = (replayed(report), hub.keeper().flushed(), instance.sizes());
    let pgdata = &hub.options.pgdata;
    let follows = hub.keeper().followed().is_some();
    let look = move || {
        let timelines = Timelines::of(pgdata);
        let needs_more = flushed.lsn <= end.lsn || timelines.is_cut(end, flushed, sizes)?;
        let is_held_up = (follows && files::is_full(&pgdata.join(WAL), 2 * sizes.0)?)
            || timelines.can_replay_after(end, sizes)?;
        // The library for the stream of a later minor release may not load into this process.
        let has_cause = !needs_more || (!follows && is_replaced(pid));
        Result::Ok(match (is_held_up, needs_more && awaits_primary, has_cause) {
            (true, ..) => vec![Fact::HeldUp],
            (_, true, _) => Vec::new(),
            (.., true) => vec![Fact::Starved(end.lsn), Fact::StreamFailed],
            (.., false) => vec![Fact::Starved(end.lsn)],
        })
    };
    aside(look).await?.into_iter().for_each(|fact| hub.see(instance, fact));
    Ok(())
}

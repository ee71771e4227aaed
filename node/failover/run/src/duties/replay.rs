//! Watches how far PostgreSQL has come, and notices a replay that cannot go on.

use std::time::Duration;

use pgraft_failover::Position;
use pgraft_run_types::fence::Report;
use pgraft_supervisor::keeper::Fact;
use pgraft_supervisor::{Gate, Phase};
use tokio::time::timeout;

use crate::hub::Hub;
use crate::instance::Instance;
use crate::postgres::family::is_ready;
use crate::postgres::records::PAGE_HEADERS;
use crate::postgres::timelines::Timelines;
use crate::trouble::Result;

const REPORT_LIMIT: Duration = Duration::from_secs(1);
/// How often [`watch_fork`] must see the replay wait, before PostgreSQL is started again.
const SIGHTINGS_MAX: u32 = 5;

pub(crate) fn replayed(report: &Report) -> Position {
    Position { timeline: report.timeline, lsn: report.replayed }
}

/// Whether a server that has left its cluster takes commits.
pub(crate) fn serves_alone(server: &Hub) -> bool {
    let pgdata = &server.options.pgdata;
    server.instance().is_some() && is_ready(pgdata) && !pgdata.join("recovery.signal").exists()
}

/// Reports a position that every later replay must reach, and a replay that has paused or ended.
/// `inserted` is the end of a record on the primary, which may not be flushed yet.
pub(super) async fn watch(server: &Hub, inserted: &mut Position) -> Result<()> {
    let instance = server.running()?;
    if server.keeper().phase() == Phase::Abandoned {
        if serves_alone(server) {
            server.see(&instance, Fact::Promoted);
        }
        return Ok(());
    }
    let Ok(Ok(report)) = timeout(REPORT_LIMIT, instance.report(false)).await else { return Ok(()) };
    let (leads, timeline) = (server.keeper().leads(), server.keeper().flushed().timeline);
    let fact = match report.in_recovery {
        true => Fact::Reached(replayed(&report)),
        false if leads => {
            // At the end of a page, PostgreSQL reports the place after the next header instead.
            let lsn = Some(report.inserted).filter(|it| it % 1024 > PAGE_HEADERS.0).unwrap_or(0);
            let earlier = std::mem::replace(inserted, Position { timeline, lsn });
            let is_flushed = |it: &Position| it.timeline == timeline && it.lsn <= report.flushed;
            Fact::Reached([*inserted, earlier].into_iter().find(is_flushed).unwrap_or_default())
        }
        false => Fact::Promoted,
    };
    server.see(&instance, fact);
    if report.paused
        && (server.keeper().gate() != Gate::Closed || server.keeper().replays_late())
        && needs_higher_settings(server, &instance).await?
    {
        server.see(&instance, Fact::NeedsStart("the primary has a higher setting"));
    }
    Ok(())
}

/// Whether the replay has paused because a setting of the primary is higher than ours.
pub(crate) async fn needs_higher_settings(server: &Hub, instance: &Instance) -> Result<bool> {
    let control = server.programs.control_data(&server.options.pgdata).await?;
    Ok(instance.configured.raised(Some(&control)) != instance.raised)
}

/// Whether the disk has records of a newer timeline, at whose beginning the replay stands.
/// `gate/fork.rs` explains how this happens.
pub(crate) fn waits_at_fork(server: &Hub, instance: &Instance, report: &Report) -> Result<bool> {
    let sizes = (instance.segment_bytes, instance.page_bytes);
    Timelines::of(&server.options.pgdata).continues_at(replayed(report), sizes)
}

/// Starts PostgreSQL again if nothing else ends that wait, for example after two promotions.
pub(super) async fn watch_fork(server: &Hub, sightings: &mut u32) -> Result<()> {
    let (before, instance) = (std::mem::take(sightings), server.running()?);
    let (began, flushed) = (server.keeper().wal().end(), server.keeper().flushed());
    if began.timeline < flushed.timeline
        && let Ok(Ok(report)) = timeout(REPORT_LIMIT * 2, instance.report(false)).await
        && server.keeper().phase().is_steady()
        && (report.in_recovery && !report.paused && report.timeline < flushed.timeline)
        && waits_at_fork(server, &instance, &report)?
    {
        *sightings = before + 1;
    }
    if *sightings >= SIGHTINGS_MAX {
        server.see(&instance, Fact::NeedsStart("it does not replay the new timeline"));
    }
    Ok(())
}

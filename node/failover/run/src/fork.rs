//! Gets a standby past the place where a new timeline begins.
//!
//! The old timeline can end inside of a record. If its next part belongs to the next segment,
//! PostgreSQL keeps waiting for that part, and asks for the new timeline from there. An idle
//! primary refuses this. A busy one leaves a gap in the standby's WAL, whose reports still count.

use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::fence::Report;
use tokio::time::timeout;

use crate::gate::protocol::{Purpose, dial, in_time};
use crate::postgres::timelines::Timelines;
use crate::postgres::wire::StreamRequest;
use crate::server::Server;
use crate::trouble::{Result, Trouble};

const SWITCHING_LIMIT: Duration = Duration::from_secs(2);
/// How often [`watch`] must see the replay wait, before PostgreSQL is started again.
const SIGHTINGS_MAX: u32 = 5;

fn replayed(report: &Report) -> Position {
    Position { timeline: report.timeline, lsn: report.replayed }
}

/// Replaces a request of the WAL receiver that would leave a gap.
pub(crate) async fn corrected(
    server: &Server,
    primary: ServerId,
    request: &StreamRequest<'_>,
) -> Result<Option<Vec<u8>>> {
    let Position { timeline, lsn } = request.start;
    let fork = Timelines::of(&server.options.pgdata).fork(timeline);
    let fork = fork.filter(|it| it.lsn < lsn && server.state().present.wal.end() <= *it);
    let (Some(fork), Some(process)) = (fork, server.process()) else { return Ok(None) };
    if replayed(&process.report(false).await?) != fork {
        return Ok(None);
    }
    tracing::info!("timeline {} ends inside of a record, which is left out", fork.timeline);
    // The replay gives up the record when it sees the first page of that segment.
    let segment_bytes = server.state().segment_bytes;
    let switches = async {
        for _ in fork.lsn / segment_bytes..lsn / segment_bytes {
            dial(server, primary, Purpose::Approach(lsn)).await?;
        }
        Ok(())
    };
    if let Err(trouble) = in_time(SWITCHING_LIMIT, switches).await {
        tracing::warn!("the primary has not begun a new segment: {trouble}");
    }
    Ok(Some(request.starting_at(fork.lsn - fork.lsn % segment_bytes)))
}

/// Whether the disk has records of a newer timeline, at whose beginning the replay stands.
pub(crate) fn holds_up(server: &Server, report: &Report) -> Result<bool> {
    let sizes = (server.state().segment_bytes, server.state().page_bytes);
    Timelines::of(&server.options.pgdata).continues_at(replayed(report), sizes)
}

/// Starts PostgreSQL again if nothing else ends the wait, for example after two promotions.
pub(crate) async fn watch(server: &Server, sightings: &mut u32) -> Result<()> {
    let before = std::mem::take(sightings);
    let (began, flushed) = (server.state().present.wal.end(), server.state().present.flushed);
    if let Some(process) = server.process().filter(|_| began.timeline < flushed.timeline)
        && let Ok(Ok(report)) = timeout(SWITCHING_LIMIT, process.report(false)).await
        && server.state().phase.is_steady()
        && (report.in_recovery && !report.paused && report.timeline < flushed.timeline)
        && holds_up(server, &report)?
    {
        *sightings = before + 1;
    }
    if *sightings >= SIGHTINGS_MAX {
        let why = "PostgreSQL must start again, because it does not replay the new timeline";
        server.interrupt(Trouble::Passing(why.to_owned()));
    }
    Ok(())
}

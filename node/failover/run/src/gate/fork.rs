//! Gets a standby past the place where a new timeline begins.
//!
//! The old timeline can end inside of a record. If its next part belongs to the next segment,
//! PostgreSQL keeps waiting for that part, and asks for the new timeline from there. An idle
//! primary refuses this. A busy one leaves a gap in the standby's WAL, whose reports still count.

use std::time::Duration;

use pgraft_failover::{Lsn, Position, ServerId};

use crate::error::Result;
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Purpose, dial};
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wire::StreamRequest;
use crate::replay::replayed;
use crate::scope::with_timeout;

const SWITCHING_LIMIT: Duration = Duration::from_secs(2);

/// Where the stream must begin, if the request of the WAL receiver would leave a gap.
pub(crate) async fn corrected(
    hub: &Hub,
    links: &Links,
    primary: ServerId,
    request: &StreamRequest<'_>,
) -> Result<Option<Lsn>> {
    let Position { timeline, lsn } = request.start;
    let fork = TimelineFiles::of(&hub.options.pgdata).fork(timeline)?;
    let fork = fork.filter(|it| it.lsn < lsn && hub.keeper().wal().end() <= *it);
    let (Some(fork), Some(process)) = (fork, hub.instance()) else { return Ok(None) };
    if replayed(&process.wal_report(false).await?) != fork {
        return Ok(None);
    }
    tracing::info!("timeline {} ends inside of a record, which is left out", fork.timeline);
    // The replay gives up the record when it sees the first page of that segment.
    let segment_bytes = process.segment_bytes;
    let switches = async {
        for _ in fork.lsn.segment_number(segment_bytes)..lsn.segment_number(segment_bytes) {
            dial(hub, links, primary, Purpose::Approach(lsn)).await?;
        }
        Ok(())
    };
    if let Err(trouble) = with_timeout(SWITCHING_LIMIT, switches).await {
        tracing::warn!("the primary has not begun a new segment: {trouble}");
    }
    Ok(Some(fork.lsn.align_down(segment_bytes)))
}

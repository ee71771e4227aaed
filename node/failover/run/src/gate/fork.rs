//! Gets a standby past a *fork*, the LSN at which a new timeline begins. The gate (the replication
//! proxy) calls this for each `START_REPLICATION` of the standby's WAL receiver.
//!
//! The old timeline can end inside of a record. If its next part belongs to the next segment,
//! PostgreSQL keeps waiting for that part, and asks for the new timeline from there. An idle
//! primary refuses this. A busy one sends from there, and the standby would confirm commits
//! although it lacks the WAL between the fork and that segment. So the stream is made to begin with
//! the segment of the fork.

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

/// How long the primary may take to switch to the segment that the standby has asked for.
const SWITCHING_LIMIT: Duration = Duration::from_secs(2);

/// Where the stream must begin, if the request of the WAL receiver would leave a gap.
pub(crate) async fn corrected_start(
    hub: &Hub,
    links: &Links,
    primary: ServerId,
    request: &StreamRequest<'_>,
) -> Result<Option<Lsn>> {
    let Position { timeline, lsn } = request.start;
    let fork = TimelineFiles::of(&hub.options.pgdata).fork(timeline)?;
    let (Some(fork), Some(instance)) = (fork, hub.instance()) else { return Ok(None) };
    let asks_beyond_fork = fork.lsn < lsn;
    // `wal()` is the standby's WAL as it was read before the gate opened.
    let had_wal_beyond_fork = hub.keeper().wal().end() > fork;
    if !asks_beyond_fork || had_wal_beyond_fork {
        return Ok(None);
    }
    // Only a replay that stands exactly at the fork waits for the rest of a record.
    if replayed(&instance.wal_report().await?) != fork {
        return Ok(None);
    }
    tracing::info!("timeline {} ends inside of a record, which is left out", fork.timeline);
    // The replay gives up the incomplete record when it sees the first page of the requested
    // segment. So the primary is asked to switch segments until that page exists.
    let segment_bytes = instance.segment_bytes;
    let switches = async {
        for _ in fork.lsn.segment_number(segment_bytes)..lsn.segment_number(segment_bytes) {
            // Each such request switches one segment, if the primary's WAL still ends before `lsn`.
            dial(hub, links, primary, Purpose::Approach(lsn)).await?;
        }
        Ok(())
    };
    if let Err(error) = with_timeout(SWITCHING_LIMIT, switches).await {
        tracing::warn!("the primary has not begun a new segment: {error}");
    }
    Ok(Some(fork.lsn.align_down(segment_bytes)))
}

//! Acts as the WAL sender for the PostgreSQL of a delayed standby.
//!
//! Such a standby stores the primary's WAL at once, and *releases* it when the delay has passed.
//! This file answers the WAL receiver's commands as a primary would whose WAL ends with the
//! released WAL. So PostgreSQL cannot replay anything early.

use std::time::Duration;

use pgraft_failover::{Position, Timeline};
use pgraft_formats::file_names::history_name;
use pgraft_supervisor::WalHistory;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::{Gateway, WORK};
use crate::error::{Result, retryable};
use crate::gate::tags;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::link::protocol::PIECE_BYTES;
use crate::postgres::timelines;
use crate::postgres::wire::{self, AUTHENTICATION_OK, StreamRequest, message};
use crate::scope::run_blocking;

const KEEPALIVE_EVERY: Duration = Duration::from_secs(1);

/// The timelines of the released WAL, each with its end.
fn released_wal(gateway: &Gateway) -> WalHistory {
    let schedule = gateway.store.schedule_on_disk.borrow();
    schedule.as_ref().map_or_else(WalHistory::default, |it| it.wal().until(it.released))
}

/// Serves a WAL receiver until it disconnects, or PostgreSQL exits.
pub(crate) async fn serve(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    receiver: UnixStream,
) -> Result<()> {
    instance
        .while_running(WORK, answer_commands(hub, gateway, instance, receiver))
        .await
        .unwrap_or(Ok(()))
}

/// Answers `START_REPLICATION` and `TIMELINE_HISTORY`. Any other query counts as `IDENTIFY_SYSTEM`.
async fn answer_commands(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    mut receiver: UnixStream,
) -> Result<()> {
    // `keeper.wal()` is what PostgreSQL had at its start. A new store is empty until another task
    // has begun it there, and a sender must not be behind its receiver.
    hub.wait_until(|keeper| released_wal(gateway).end().lsn >= keeper.wal().end().lsn).await;
    let version = format!("server_version\0{}.0\0", hub.programs.major());
    let ready = message(tags::READY_FOR_QUERY, b"I");
    let greeting =
        [AUTHENTICATION_OK, &message(tags::PARAMETER_STATUS, version.as_bytes()), &ready].concat();
    receiver.write_all(&greeting).await?;
    while let (tags::QUERY, query) = wire::read_message(&mut receiver).await? {
        let wal = released_wal(gateway);
        let text = String::from_utf8_lossy(&query);
        let history = text.trim_end_matches('\0').strip_prefix("TIMELINE_HISTORY ");
        let mut trailer = ready.clone();
        let row = if let Some(request) = StreamRequest::parse(&query) {
            let next =
                stream_timeline(hub, gateway, instance, &mut receiver, request.start).await?;
            // PostgreSQL sends one CommandComplete for the row, and another for the command.
            trailer = [message(tags::COMMAND_COMPLETE, b"START_STREAMING\0"), trailer].concat();
            vec![next.timeline.to_string(), next.lsn.to_string()]
        } else if let Some(Ok(timeline)) = history.map(str::parse::<Timeline>) {
            vec![history_name(timeline), timelines::history_text(&wal, timeline)]
        } else {
            let system = hub.keeper().persistent_state().system_id;
            let end = wal.end();
            // The last column is the database, which a physical connection does not have.
            vec![system.to_string(), end.timeline.to_string(), end.lsn.to_string(), String::new()]
        };
        receiver.write_all(&[wire::result_messages(&row), trailer].concat()).await?;
    }
    Ok(())
}

/// Streams one timeline, and discards the receiver's reports. Returns the start of the next
/// timeline.
async fn stream_timeline(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    receiver: &mut UnixStream,
    start: Position,
) -> Result<Position> {
    // PostgreSQL can wait for the rest of a record that a new timeline has left out. So the stream
    // begins no later than the segment that is being replayed.
    let replayed = instance.wal_report().await?.replayed;
    let segment_bytes = instance.segment_bytes;
    let lsn = start.lsn.min(replayed.align_down(segment_bytes));
    let (mut from, mut to) = receiver.split();
    let reports = async {
        while wire::read_message(&mut from).await?.0 != tags::COPY_DONE {}
        Ok(())
    };
    let wal = send_released(hub, gateway, &mut to, Position { lsn, ..start }, segment_bytes);
    tokio::try_join!(wal, reports).map(|(next, ())| next)
}

/// Sends the WAL of a timeline as it is released, and keepalives in between. Returns the start of
/// the next timeline.
async fn send_released(
    hub: &Hub,
    gateway: &Gateway,
    to: &mut (impl AsyncWrite + Unpin),
    Position { timeline, mut lsn }: Position,
    segment_bytes: u64,
) -> Result<Position> {
    let store = gateway.store;
    let mut changes = store.schedule_on_disk.subscribe();
    // The three zeros are the format (one byte) and the number of columns (two bytes).
    to.write_all(&message(tags::COPY_BOTH_RESPONSE, &[0; 3])).await?;
    loop {
        let wal = released_wal(gateway);
        let (end, next) = match wal.0.iter().position(|it| it.timeline == timeline) {
            Some(index) => (wal.0[index].lsn, wal.0.get(index + 1)),
            None => return retryable(format!("timeline {timeline} is not in the stored WAL")),
        };
        // XLogData (`w`) has the start, the end of the WAL and a time. A keepalive (`k`) has the
        // last two, and a byte that says whether it wants a reply.
        let header = [lsn.0, end.0, 0].map(u64::to_be_bytes);
        if lsn < end {
            let length = usize::try_from(end - lsn).map_or(PIECE_BYTES, |it| it.min(PIECE_BYTES));
            let piece = run_blocking(move || store.read(lsn, length, segment_bytes)).await;
            let piece = piece.inspect_err(|why| hub.report_result(WORK, Err(why.clone())))?;
            to.write_all(&message(
                tags::COPY_DATA,
                &[b"w", header.as_flattened(), &piece].concat(),
            ))
            .await?;
            lsn += piece.len() as u64;
        } else if let Some(next) = next {
            to.write_all(&message(tags::COPY_DONE, b"")).await?;
            return Ok(Position { timeline: next.timeline, lsn: end });
        } else {
            to.write_all(&message(
                tags::COPY_DATA,
                &[b"k", header[1..].as_flattened(), &[0]].concat(),
            ))
            .await?;
            let _checked_again = timeout(KEEPALIVE_EVERY, changes.changed()).await;
        }
    }
}

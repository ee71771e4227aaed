//! Answers PostgreSQL's WAL receiver as a primary would, whose WAL ends with the released WAL.

use std::time::Duration;

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_supervisor::WalHistory;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::{Gateway, WORK};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::link::protocol::PIECE_BYTES;
use crate::postgres::timelines;
use crate::postgres::wire::{self, LOGGED_IN, StreamRequest, message};
use crate::scope::run_blocking;

const KEEPALIVE_EVERY: Duration = Duration::from_secs(1);

fn released(gateway: &Gateway) -> WalHistory {
    let schedule = gateway.store.written.borrow();
    schedule.as_ref().map_or_else(WalHistory::default, |it| it.wal().until(it.released))
}

pub(crate) async fn serve(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    receiver: UnixStream,
) -> Result<()> {
    instance.while_running(WORK, answer(hub, gateway, instance, receiver)).await.unwrap_or(Ok(()))
}

async fn answer(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    mut receiver: UnixStream,
) -> Result<()> {
    hub.wait_until(|keeper| released(gateway).end().lsn >= keeper.wal().end().lsn).await;
    let version = format!("server_version\0{}.0\0", hub.programs.major());
    let ready = message(b'Z', b"I");
    let greeting = [LOGGED_IN, &message(b'S', version.as_bytes()), &ready].concat();
    receiver.write_all(&greeting).await?;
    while let (b'Q', query) = wire::read_message(&mut receiver).await? {
        let (wal, text) = (released(gateway), String::from_utf8_lossy(&query));
        let history = text.trim_end_matches('\0').strip_prefix("TIMELINE_HISTORY ");
        let mut end = ready.clone();
        let row = if let Some(request) = StreamRequest::parse(&query) {
            let (next, fork) = stream(hub, gateway, instance, &mut receiver, request.start).await?;
            // The row and the command each have their own end.
            end = [message(b'C', b"START_STREAMING\0"), end].concat();
            vec![next.to_string(), fork.to_string()]
        } else if let Some(Ok(timeline)) = history.map(str::parse::<Timeline>) {
            vec![format!("{timeline:08X}.history"), timelines::history_text(&wal, timeline)]
        } else {
            let (system, end) = (hub.keeper().persistent_state().system_id, wal.end());
            vec![system.to_string(), end.timeline.to_string(), end.lsn.to_string(), String::new()]
        };
        receiver.write_all(&[wire::result_messages(&row), end].concat()).await?;
    }
    Ok(())
}

/// Sends a timeline. Returns the next one, and its beginning.
async fn stream(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    receiver: &mut UnixStream,
    start: Position,
) -> Result<(Timeline, Lsn)> {
    // PostgreSQL can wait for the rest of a record that a new timeline has left out.
    let (replayed, bytes) = (instance.wal_report(false).await?.replayed, instance.segment_bytes);
    let lsn = start.lsn.min(replayed.align_down(bytes));
    let (mut from, mut to) = receiver.split();
    let reports = async {
        while wire::read_message(&mut from).await?.0 != b'c' {}
        Ok(())
    };
    let wal = send(hub, gateway, &mut to, Position { lsn, ..start }, bytes);
    tokio::try_join!(wal, reports).map(|(next, ())| next)
}

async fn send(
    hub: &Hub,
    gateway: &Gateway,
    to: &mut (impl AsyncWrite + Unpin),
    Position { timeline, mut lsn }: Position,
    segment_bytes: u64,
) -> Result<(Timeline, Lsn)> {
    let (store, mut changes) = (gateway.store, gateway.store.written.subscribe());
    to.write_all(&message(b'W', &[0; 3])).await?;
    loop {
        let wal = released(gateway);
        let (end, next) = match wal.0.iter().position(|it| it.timeline == timeline) {
            Some(place) => (wal.0[place].lsn, wal.0.get(place + 1)),
            None => return retryable(format!("timeline {timeline} is not in the stored WAL")),
        };
        let numbers = [lsn.0, end.0, 0].map(u64::to_be_bytes);
        if lsn < end {
            let length = usize::try_from(end - lsn).map_or(PIECE_BYTES, |it| it.min(PIECE_BYTES));
            let piece = run_blocking(move || store.read(lsn, length, segment_bytes)).await;
            let piece = piece.inspect_err(|why| hub.report_result(WORK, Err(why.clone())))?;
            to.write_all(&message(b'd', &[b"w", numbers.as_flattened(), &piece].concat())).await?;
            lsn += piece.len() as u64;
        } else if let Some(next) = next {
            to.write_all(&message(b'c', b"")).await?;
            return Ok((next.timeline, end));
        } else {
            to.write_all(&message(b'd', &[b"k", numbers[1..].as_flattened(), &[0]].concat()))
                .await?;
            let _checked_again = timeout(KEEPALIVE_EVERY, changes.changed()).await;
        }
    }
}

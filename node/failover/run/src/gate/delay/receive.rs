//! Fetches the primary's WAL into the store.

use std::time::Duration;

use pgraft_failover::{Epoch, Lsn, ServerId};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::delay::{DelayConflict, DelaySchedule};
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::take_over::replacing;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Gateway, RETRY, Store};
use crate::directory::lost_wal;
use crate::error::{Result, retryable};
use crate::files::{self, megabytes};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::link::protocol::{Link, Purpose, dial};
use crate::postgres::wire;
use crate::scope::{run_blocking, with_timeout};
use crate::sql;

/// The WAL is written when this much has arrived, or after this time.
const BUFFER_BYTES: usize = 8 << 20;
const BUFFER_TIME: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_secs(3);
/// The replay gets a twentieth of the disk, within these limits.
const RESERVE_BYTES: (u64, u64) = (128 << 20, 1 << 30);

pub(super) async fn run(hub: &Hub, gateway: &Gateway, instance: &Instance) {
    let source = |keeper: &Keeper| {
        let wants = gateway.store.written.borrow().as_ref().is_some_and(DelaySchedule::wants_wal);
        keeper.delayed_source().filter(|_| wants).map(|it| (it.0, it.1))
    };
    let end = || gateway.store.schedule().map(|it| it.end());
    loop {
        let (primary, epoch) = hub.wait_for(|it| it.primary_end().and(source(it))).await;
        let before = end();
        let Some(wal) = hub.keeper().delayed_source().map(|it| it.2.clone()) else { continue };
        let result = tokio::select! {
            biased;
            () = hub.wait_until(|keeper| source(keeper) != Some((primary, epoch))) => Ok(()),
            result = stream(hub, gateway, instance, (primary, epoch), wal) => result,
        };
        if let (Err(why), true) = (result, before == end()) {
            let text = format!("it stores no WAL: {why}");
            if gateway.delayed.obstacle.replace(text.clone()) != text {
                tracing::warn!("{text}");
            }
            hub.wait_at_most(PAUSE, |keeper| keeper.epoch() != epoch).await;
        }
        sleep(RETRY).await;
    }
}

/// Cuts off what the primary lacks, and returns the end of the stored WAL.
async fn follow(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    primary: WalHistory,
) -> Result<Lsn> {
    let (sizes, own) = (instance.wal_sizes(), gateway.store.schedule().unwrap_or_default().end());
    let take_over =
        hub.keeper().cluster().and_then(|it| Some(replacing(it, own.timeline)?.timeline));
    let lost = hub.options.data_dir.join(lost_wal(take_over.unwrap_or(primary.end().timeline)));
    let follow = move |it: &mut DelaySchedule, store: &Store| {
        let (old, end) = (it.wal(), it.end().lsn);
        let followed = it.follow(&primary, |lsn| store.has_record(lsn, end, sizes));
        if it.end().lsn < end && store.has_record(it.end().lsn, end, sizes) {
            store.save(&old, it.end().lsn, sizes.0, &lost)?;
        }
        Ok(followed.map(|()| (it.end().lsn, end)))
    };
    let lacks = |lsn| format!("the primary lacks its WAL after {lsn}");
    match gateway.change_schedule(follow).await? {
        Ok((end, before)) => {
            if end < before {
                tracing::info!("the primary lacks the last {} bytes of stored WAL", before - end);
            }
            Ok(end)
        }
        Err(DelayConflict::Outdated) => {
            retryable(format!("the primary has an earlier timeline; {}", gateway.reinit_advice()))
        }
        Err(DelayConflict::Replayed(lsn)) => {
            retryable(format!("{}; {}", lacks(lsn), gateway.reinit_advice()))
        }
        Err(DelayConflict::Held(lsn)) => retryable(format!(
            "{}; `pgraft failover replay {} --resume` gives that WAL up",
            lacks(lsn),
            hub.options.name
        )),
    }
}

fn check_room(store: &Store) -> Result<()> {
    let (free, all) = files::space(&store.folder)?;
    let reserve = (all / 20).clamp(RESERVE_BYTES.0, RESERVE_BYTES.1);
    // Some file systems report no sizes.
    if free >= reserve || all == 0 {
        return Ok(());
    }
    let (folder, reserve) = (store.folder.display(), megabytes(reserve));
    retryable(format!("the disk of {folder} has less than {reserve} free; make room"))
}

async fn send(link: &mut Link, message: &[u8]) -> Result<()> {
    link.0.write_all(message).await?;
    Ok(link.0.flush().await?)
}

/// Returns at the end of a timeline.
async fn stream(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    (primary, epoch): (ServerId, Epoch),
    wal: WalHistory,
) -> Result<()> {
    let (mut end, bytes) =
        (follow(hub, gateway, instance, wal.clone()).await?, instance.segment_bytes);
    let store = gateway.store;
    run_blocking(|| check_room(store)).await?;
    let dialed = dial(hub, gateway.links, primary, Purpose::Wal { epoch });
    let (mut link, _) = with_timeout(hub.failover_after() * 2, dialed).await?;
    // If a timeline ends within a segment, only the file of the next one is sure to exist.
    let timeline = wal.until(end.align_down(bytes) + bytes).end().timeline;
    let slot = sql::slot(hub.keeper().id().unwrap_or_default());
    let start = format!("START_REPLICATION SLOT {slot} {end} TIMELINE {timeline}");
    send(&mut link, &wire::query_message(&start)).await?;
    // The slot can still keep old rows from the time before the delay.
    send(&mut link, &wire::message(b'd', &[&b"h"[..], &[0; 24]].concat())).await?;
    loop {
        let mut buffer = Vec::new();
        let goes_on = fill(gateway, &mut link, end, &mut buffer).await;
        let (start, wal) = (end, wal.clone());
        end += buffer.len() as u64;
        let append = move |it: &mut DelaySchedule, store: &Store| {
            if it.end().lsn != start {
                return retryable("the stored WAL has changed");
            }
            check_room(store).and_then(|()| store.append(start, &buffer, bytes))?;
            it.on_stored(&wal, end);
            Ok(())
        };
        if start < end {
            gateway.change_schedule(append).await?;
        }
        if !goes_on? {
            return Ok(());
        }
        gateway.delayed.obstacle.take();
        let report = wire::progress_message(end, hub.keeper().replayed());
        send(&mut link, &report).await?;
    }
}

/// Collects the WAL after `start`. Returns whether the stream goes on.
async fn fill(gateway: &Gateway, link: &mut Link, start: Lsn, wal: &mut Vec<u8>) -> Result<bool> {
    let due = Instant::now() + BUFFER_TIME;
    while wal.len() < BUFFER_BYTES
        && Instant::now() < due
        && timeout_at(due, link.readable()).await.is_ok()
    {
        let (kind, body) = wire::read_message(&mut link.0).await?;
        match (kind, body.split_at_checked(wire::WAL_HEADER_BYTES)) {
            (b'd', Some(([b'w', ..], piece))) => {
                if wire::lsn_at(&body, 1) != Some(start + wal.len() as u64) {
                    return retryable("the primary has sent WAL of another position");
                }
                wal.extend_from_slice(piece);
            }
            (b'E', _) if wire::field(&body, b'C') == wire::UNDEFINED_FILE => {
                let advice = gateway.reinit_advice();
                return retryable(format!("the primary has removed the next segment; {advice}"));
            }
            (b'E', _) => return retryable(wire::field(&body, b'M')),
            (b'c' | b'C', _) => return Ok(false),
            _ => {}
        }
    }
    Ok(true)
}

//! Acts as the WAL receiver of a delayed standby: streams the primary's WAL at once into the
//! *store*, a folder from which PostgreSQL gets it when the delay has passed. The store's
//! *schedule* records which WAL it has, and when that arrived. After a failover, the stored WAL
//! that the new primary lacks is cut off first.

use std::time::Duration;

use pgraft_failover::{Epoch, Lsn, ServerId};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::delay::{DelayConflict, DelaySchedule};
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::take_over::discarding_take_over;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout_at};

use super::{DelayStore, Gateway, RETRY};
use crate::directory::lost_wal_folder;
use crate::error::{Result, retryable};
use crate::files::{self, megabytes};
use crate::gate::tags;
use crate::hub::Hub;
use crate::instance::Instance;
use crate::link::protocol::{Link, Purpose, dial};
use crate::postgres::wire;
use crate::scope::{run_blocking, with_timeout};
use crate::sql;

/// The WAL is written when this much has arrived, or after `BUFFER_TIME`. A message that has begun
/// to arrive is always read to its end first.
const BUFFER_BYTES: usize = 8 << 20;
const BUFFER_TIME: Duration = Duration::from_millis(500);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(3);
/// The store leaves a twentieth of the disk free for the replay, within these limits.
const RESERVE_BYTES_MIN: u64 = 128 << 20;
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// Streams from the current primary for ever. An attempt that fails without a change of the stored
/// WAL is shown in the status.
pub(super) async fn run(hub: &Hub, gateway: &Gateway, instance: &Instance) {
    // The primary to stream from, and its *epoch* (term of office). The schedule wants no more WAL
    // when the delay has been turned off, and the replay is near the end of the store.
    let source = |keeper: &Keeper| {
        let wants_wal =
            gateway.store.schedule_on_disk.borrow().as_ref().is_some_and(DelaySchedule::wants_wal);
        let (primary, epoch, _) = keeper.delayed_source()?;
        wants_wal.then_some((primary, epoch))
    };
    let live_source = |keeper: &Keeper| {
        let has_recent_heartbeat = keeper.live_primary_wal_end().is_some();
        if has_recent_heartbeat { source(keeper) } else { None }
    };
    let end = || gateway.store.schedule().map(|it| it.end());
    loop {
        let (primary, epoch) = hub.wait_for(live_source).await;
        let before = end();
        let Some(wal) = hub.keeper().delayed_source().map(|(.., wal)| wal.clone()) else {
            continue;
        };
        let result = tokio::select! {
            biased;
            () = hub.wait_until(|keeper| source(keeper) != Some((primary, epoch))) => Ok(()),
            result = stream(hub, gateway, instance, (primary, epoch), wal) => result,
        };
        let is_unchanged = before == end();
        if let Err(why) = result
            && is_unchanged
        {
            let text = format!("it stores no WAL: {why}");
            let previous = gateway.delayed.obstacle.replace(text.clone());
            if previous != text {
                tracing::warn!("{text}");
            }
            hub.wait_at_most(PAUSE_AFTER_FAILURE, |keeper| keeper.epoch() != epoch).await;
        }
        sleep(RETRY).await;
    }
}

/// Cuts off the stored WAL that the primary lacks, after saving it in a separate folder if it has a
/// whole record. Returns the new end of the stored WAL.
async fn truncate_to_primary(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    primary: WalHistory,
) -> Result<Lsn> {
    let sizes = instance.wal_sizes();
    let segment_bytes = sizes.segment_bytes;
    let stored_end = gateway.store.schedule().unwrap_or_default().end();
    // The folder is named after the timeline of the take-over that has discarded this WAL (the
    // survivors of a disaster went on without it), or else after the primary's timeline.
    let take_over = hub
        .keeper()
        .cluster()
        .and_then(|it| Some(discarding_take_over(it, stored_end.timeline)?.timeline));
    let lost_folder =
        hub.options.data_dir.join(lost_wal_folder(take_over.unwrap_or(primary.end().timeline)));
    let truncate = move |schedule: &mut DelaySchedule, store: &DelayStore| {
        let old = schedule.wal();
        let old_end = schedule.end().lsn;
        // `follow` moves the schedule's end back to the fork, or changes nothing and returns a
        // conflict. That is the inner result; the outer one is for I/O errors.
        let followed = schedule.follow(&primary, |lsn| store.has_record(lsn, old_end, sizes));
        if schedule.end().lsn < old_end && store.has_record(schedule.end().lsn, old_end, sizes) {
            store.save_diverged_wal(&old, schedule.end().lsn, segment_bytes, &lost_folder)?;
        }
        Ok(followed.map(|()| (schedule.end().lsn, old_end)))
    };
    let lacks = |lsn| format!("the primary lacks its WAL after {lsn}");
    match gateway.change_schedule(truncate).await? {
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
        // The operator has stopped the replay, and may still need these records.
        Err(DelayConflict::Held(lsn)) => retryable(format!(
            "{}; `pgraft failover replay {} --resume` gives that WAL up",
            lacks(lsn),
            hub.options.name
        )),
    }
}

fn check_room(store: &DelayStore) -> Result<()> {
    let files::DiskSpace { free_bytes: free, total_bytes: total } = files::space(&store.folder)?;
    let reserve = (total / 20).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
    if free >= reserve {
        return Ok(());
    }
    let (folder, reserve) = (store.folder.display(), megabytes(reserve));
    retryable(format!("the disk of {folder} has less than {reserve} free; make room"))
}

async fn send(link: &mut Link, message: &[u8]) -> Result<()> {
    link.stream.write_all(message).await?;
    Ok(link.stream.flush().await?)
}

/// Streams WAL into the store until its timeline ends. `wal` has the primary's timelines.
async fn stream(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    (primary, epoch): (ServerId, Epoch),
    wal: WalHistory,
) -> Result<()> {
    let mut end = truncate_to_primary(hub, gateway, instance, wal.clone()).await?;
    let segment_bytes = instance.segment_bytes;
    let store = gateway.store;
    run_blocking(|| check_room(store)).await?;
    let dialed = dial(hub, gateway.links, primary, Purpose::Wal { epoch });
    let (mut link, _) = with_timeout(hub.failover_after() * 2, dialed).await?;
    // The stream asks for the timeline at the end of the segment that contains `end`. If a timeline
    // ends within that segment, only the file of the next one is sure to exist.
    let timeline = wal.until(end.align_down(segment_bytes) + segment_bytes).end().timeline;
    let slot = sql::slot(hub.keeper().id().unwrap_or_default());
    let start = format!("START_REPLICATION SLOT {slot} {end} TIMELINE {timeline}");
    send(&mut link, &wire::query_message(&start)).await?;
    // Empty hot standby feedback clears the slot's xmin, which can still keep old rows from
    // the time before the delay.
    send(&mut link, &wire::empty_hot_standby_feedback()).await?;
    loop {
        let mut buffer = Vec::new();
        // An error is returned only below, after the WAL that came before it has been stored.
        let goes_on = fill_buffer(gateway, &mut link, end, &mut buffer).await;
        let start = end;
        let wal = wal.clone();
        end += buffer.len() as u64;
        let append = move |schedule: &mut DelaySchedule, store: &DelayStore| {
            if schedule.end().lsn != start {
                return retryable("the stored WAL has changed");
            }
            check_room(store).and_then(|()| store.append(start, &buffer, segment_bytes))?;
            schedule.on_stored(&wal, end);
            Ok(())
        };
        if start < end {
            gateway.change_schedule(append).await?;
        }
        if !goes_on? {
            return Ok(());
        }
        gateway.delayed.obstacle.take();
        let report = wire::status_update(end, hub.keeper().replayed());
        send(&mut link, &report).await?;
    }
}

/// Collects the WAL after `start`. Returns whether the stream goes on.
async fn fill_buffer(
    gateway: &Gateway,
    link: &mut Link,
    start: Lsn,
    wal: &mut Vec<u8>,
) -> Result<bool> {
    let due = Instant::now() + BUFFER_TIME;
    while wal.len() < BUFFER_BYTES
        && Instant::now() < due
        && timeout_at(due, link.readable()).await.is_ok()
    {
        let (kind, body) = wire::read_message(&mut link.stream).await?;
        match (kind, body.split_at_checked(wire::WAL_HEADER_BYTES)) {
            (tags::COPY_DATA, Some(([tags::XLOG_DATA, ..], piece))) => {
                if wire::lsn_at(&body, tags::XLOG_DATA_START_AT) != Some(start + wal.len() as u64) {
                    return retryable("the primary has sent WAL of another position");
                }
                wal.extend_from_slice(piece);
            }
            (tags::ERROR_RESPONSE, _)
                if wire::error_field(&body, tags::FIELD_SQLSTATE) == wire::UNDEFINED_FILE =>
            {
                let advice = gateway.reinit_advice();
                return retryable(format!("the primary has removed the next segment; {advice}"));
            }
            (tags::ERROR_RESPONSE, _) => {
                return retryable(wire::error_field(&body, tags::FIELD_MESSAGE));
            }
            (tags::COPY_DONE | tags::COMMAND_COMPLETE, _) => return Ok(false),
            _ => {}
        }
    }
    Ok(true)
}

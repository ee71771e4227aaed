//! Both ends of the connection on which a standby gets its [read leases](pgraft_supervisor::reads).
//!
//! With *fresh reads*, queries on a standby see every acknowledged commit. The standby asks the
//! primary again and again for a lease, during which commits wait for its replay. Without a lease,
//! the answer serves as Raft's *read index*: once the standby has replayed the LSN in it, it may
//! answer the queries that began before the request.
//!
//! The *keeper* (decision logic) of each server decides; this file carries the messages, and
//! determines how far the standby has replayed. Sessions see the result in the *fence*, which is
//! shared memory.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_failover::{Epoch, Lsn, ServerId};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::reads::{
    LEASE_REQUEST_MS, LeaseGrant, LeaseHolder, LeaseRequest, READ_LEASE_MS_MAX,
};
use pgraft_supervisor::{Gate, Input, Supervisor, WalHistory};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::RETRY;
use crate::error::{RepeatedWarning, Result};
use crate::files;
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Link, Purpose, Reply, dial};
use crate::postgres::records::wal_reader;
use crate::scope::{run_blocking, with_timeout};

const GRANT_DURATION: Duration = Duration::from_millis(READ_LEASE_MS_MAX as u64);
const ASK_EVERY: Duration = Duration::from_millis(LEASE_REQUEST_MS as u64);
/// How long the WAL receiver gets after a flush to report the replay. It reports that of a commit
/// at once, but not that of other records.
const REPORT_WAIT: Duration = Duration::from_millis(3);
/// How often the position of the replay is read while a session waits for it.
const REPLAY_POLL: Duration = Duration::from_millis(1);
/// The request `[wants_lease, replayed]` with which a standby ends its lease early.
const GIVE_BACK: (bool, u64) = (false, 0);

/// On the primary: answers the requests of one standby. `gate` is the state of the replication
/// proxy, which changes when this server's term as the primary ends.
pub(super) async fn grant_leases(
    hub: &Hub,
    mut link: Link,
    to: ServerId,
    gate: Gate,
) -> Result<()> {
    let holder = LeaseHolder { server: to, connection: files::random() };
    link.send(&Reply::Accepted).await?;
    loop {
        let (wants_lease, replayed) = with_timeout(GRANT_DURATION * 4, link.receive()).await?;
        if hub.keeper().gate() != gate {
            return Ok(());
        }
        let request = Input::LeaseRequested(holder, LeaseRequest { wants_lease, replayed });
        let Some(grant) = hub.answer_input(request).lease_grant else { return Ok(()) };
        // Commits up to `released` may have been acknowledged, so the lease begins only when the
        // standby has replayed that far. It ends `ms` after the standby has sent its request.
        // Commits up to `waiting` have their quorum, and wait only for the replay of lease holders.
        link.send(&(grant.ms, grant.released, grant.waiting)).await?;
    }
}

/// On the primary: waits until a standby may get the WAL up to this position.
/// An asynchronous standby, or a non-voter with fresh reads, gets only WAL that a quorum has, so
/// that it shows no commit that can vanish.
pub(super) async fn until_sendable(hub: &Hub, to: ServerId, lsn: Lsn) {
    let may_send = || hub.keeper().supervisor().iter().any(|it| it.may_send(to, lsn));
    while !may_send() {
        let _checked_again = timeout(RETRY, hub.durable_lsn().changed()).await;
    }
}

/// On a standby with fresh reads: requests leases from the current primary, and gives the lease
/// back when it stops following that primary, or fresh reads are turned off.
pub(super) async fn request_leases(hub: &'static Hub, links: &'static Links) {
    let source = |keeper: &Keeper| match keeper.gate() {
        Gate::Follow { primary, epoch } if hub.has_fresh_reads() => Some((primary, epoch)),
        _ => None,
    };
    let mut failures = RepeatedWarning::default();
    loop {
        let (primary, epoch) = hub.wait_for(source).await;
        let mut link = None;
        let work = async {
            let dialed = with_timeout(
                GRANT_DURATION * 4,
                dial(hub, links, primary, Purpose::Reads { epoch }),
            )
            .await;
            let (new_link, _) = dialed?;
            // The connection is kept outside of this future, to give the lease back on it.
            exchange_requests(hub, link.insert(new_link), epoch).await
        };
        let failed = tokio::select! {
            biased;
            () = hub.wait_until(|keeper| source(keeper) != Some((primary, epoch))) => None,
            ended = work => Some(ended),
        };
        if let Some(failure) = failed {
            failures
                .warn(&format!("no read lease from {}", hub.keeper().name_of(primary)), failure);
            sleep(RETRY).await;
            continue;
        }
        // The standby stops using the lease before it gives it back, also if only the primary has
        // changed.
        hub.on_input(Input::FreshReadsOff);
        if let Some(mut link) = link {
            let _ends_by_itself = timeout(ASK_EVERY, link.send(&GIVE_BACK)).await;
            // Closing a connection with an unread answer could discard the request just sent.
            tokio::task::spawn_local(timeout(GRANT_DURATION, async move {
                while link.receive::<serde::de::IgnoredAny>().await.is_ok() {}
            }));
        }
    }
}

/// Sends one request after the other, until the connection fails.
async fn exchange_requests(hub: &Hub, link: &mut Link, epoch: Epoch) -> Result<()> {
    let mut asked_for_lease_before = false;
    let mut flushed = hub.durable_lsn();
    loop {
        note_replay(hub).await;
        let sent_ns = now_ns();
        // The extension sets this if `pgraft.read_lease` is off.
        let declines_lease = hub.fence.declines_lease.load(Ordering::Relaxed);
        hub.on_input(Input::RequestingLease { at: sent_ns, declines_lease });
        let LeaseRequest { wants_lease, replayed } = next_request(&hub.keeper());
        let exchange = async {
            link.send(&(wants_lease, replayed)).await?;
            link.receive().await
        };
        let (ms, released, waiting) = with_timeout(GRANT_DURATION, exchange).await?;
        let grant = LeaseGrant { epoch, ms, released, waiting };
        hub.on_aged_input(sent_ns, |age_ms| Input::LeaseGranted { grant, age_ms });
        match (asked_for_lease_before, wants_lease) {
            (false, true) => tracing::info!("this standby takes a read lease"),
            (true, false) => tracing::info!("no read lease; fresh reads now ask the primary"),
            _ => {}
        }
        asked_for_lease_before = wants_lease;
        tokio::select! {
            _due = timeout(ASK_EVERY, until_update(hub, &mut flushed, wants_lease)) => {}
            () = until_session_waits(hub, sent_ns), if sessions_need_read_index(hub) => {}
        }
    }
}

/// Whether fresh reads are demanded, and no lease is valid now.
fn sessions_need_read_index(hub: &Hub) -> bool {
    // `is_fresh_since` asks for a valid lease that began no later than the given time. With the
    // greatest time, any valid lease will do. It is also true if fresh reads are not demanded.
    let latest_snapshot_ns = u64::MAX;
    !hub.fence.is_fresh_since(latest_snapshot_ns)
}

/// Returns when the next request should be sent early. It checks at once, and after each flush.
/// `asked_for_lease` is the `wants_lease` of the last request.
async fn until_update(hub: &Hub, flushed: &mut watch::Receiver<Lsn>, asked_for_lease: bool) {
    loop {
        let has_changed_its_mind = next_request(&hub.keeper()).wants_lease != asked_for_lease;
        if has_changed_its_mind || flushed.changed().await.is_err() {
            return;
        }
        let lsn = *flushed.borrow();
        sleep(REPORT_WAIT).await;
        // The WAL receiver has not reported the replay of this WAL, for which commits may wait. A
        // request carries the replay LSN, too, so one is sent now.
        if asked_for_lease && hub.keeper().replayed() < lsn {
            return;
        }
    }
}

/// Returns when a session needs a later request than the one sent at `sent_ns`. Meanwhile it polls
/// the replay for sessions that wait for an earlier read index.
async fn until_session_waits(hub: &Hub, sent_ns: u64) {
    let fence = hub.fence;
    // A session that needs all commits acknowledged before some time stores that time in `wanted`.
    // The fence `covers` the time once these commits are replayed. Only the answer to a request
    // sent after that time can show this.
    while fence.wanted.get() < sent_ns {
        // A session that has given up must not keep this loop busy.
        let is_recent =
            Duration::from_nanos(sent_ns.saturating_sub(fence.wanted.get())) < GRANT_DURATION;
        if is_recent && !fence.covers(fence.wanted.get()) {
            note_replay(hub).await;
            if !fence.covers(fence.wanted.get()) {
                sleep(REPLAY_POLL).await;
            }
        } else {
            // "Beyond `sent_ns - 1`" is `wanted >= sent_ns`, which ends the loop.
            run_blocking(move || fence.wanted.wait_beyond(sent_ns - 1, ASK_EVERY)).await;
        }
    }
}

/// Tells the keeper how far this standby has replayed.
async fn note_replay(hub: &Hub) {
    let found = timeout(ASK_EVERY, read_replayed_lsn(hub)).await.ok().flatten();
    let lsn = hub.keeper().replayed().max(found.unwrap_or(Lsn::INVALID));
    let id = hub.keeper().id().unwrap_or_default();
    hub.on_input(Input::Replayed(id, lsn));
}

fn next_request(keeper: &Keeper) -> LeaseRequest {
    keeper.supervisor().map(Supervisor::lease_request).unwrap_or_default()
}

/// A position up to which all whole records are replayed. `None` if all flushed WAL is already
/// known to be replayed, or PostgreSQL does not answer.
///
/// Usually this is PostgreSQL's replay LSN. But the flushed WAL can end inside of a record, whose
/// rest comes only with the next commit. If only that part is left to replay, the result is the
/// flush LSN, so that nobody waits for a replay that cannot advance.
async fn read_replayed_lsn(hub: &Hub) -> Option<Lsn> {
    let flushed = hub.keeper().flushed();
    let known = next_request(&hub.keeper()).replayed;
    if known >= flushed.lsn {
        return None;
    }
    let instance = hub.instance()?;
    let sizes = instance.wal_sizes();
    let page_bytes = sizes.page_bytes;
    let lsn = instance.wal_report().await.ok()?.replayed;
    // PostgreSQL cuts a record only at the end of a page. Any other end is that of a whole record,
    // which must really be replayed.
    if lsn >= flushed.lsn || !flushed.lsn.is_multiple_of(page_bytes) {
        return Some(lsn);
    }
    let mut reader =
        wal_reader(hub.options.pgdata.join("pg_wal"), WalHistory(vec![flushed]), sizes);
    let ends_inside_record = run_blocking(move || reader.may_continue(lsn, flushed.lsn)).await;
    Some(if ends_inside_record { flushed.lsn } else { lsn })
}

//! Both ends of the connection on which a standby gets its [read leases](pgraft_supervisor::reads).
//!
//! With *fresh reads*, queries on a standby see every acknowledged commit. The standby asks the
//! primary again and again for a lease, during which commits wait for its replay. Without a lease,
//! the answer serves as Raft's read index. The *keeper* of each server decides; this file only
//! carries the messages. Sessions see the result in the *fence*, which is shared memory.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_failover::{Epoch, Lsn, ServerId};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::reads::{
    LEASE_REQUEST_MS, LeaseGrant, LeaseHolder, LeaseRequest, READ_LEASE_MS_MAX,
};
use pgraft_supervisor::{Gate, Input, Supervisor, WalHistory};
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
/// The WAL receiver reports the replay of a commit at once, but not that of other records.
const REPORT_WAIT: Duration = Duration::from_millis(3);
/// How often the position of the replay is read while a session waits for it.
const REPLAY_POLL: Duration = Duration::from_millis(1);
/// The request `[wants_lease, replayed]` with which a standby ends its lease early.
const GIVE_BACK: (bool, u64) = (false, 0);

/// On the primary: answers the requests of one standby while the gate stays in the state `gate`.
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
        let leads = hub.keeper().gate() == gate;
        let request =
            leads.then_some(Input::LeaseRequested(holder, LeaseRequest { wants_lease, replayed }));
        let Some(grant) = request.and_then(|request| hub.answer_input(request).lease_grant) else {
            return Ok(());
        };
        link.send(&(grant.ms, grant.released, grant.waiting)).await?;
    }
}

/// On the primary: waits until a standby may get the WAL up to this position.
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
            exchange_requests(hub, link.insert(dialed?.0), epoch).await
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
    let mut wanted_before = false;
    let mut flushed = hub.durable_lsn();
    loop {
        note_replay(hub).await;
        let sent_ns = now_ns();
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
        match (std::mem::replace(&mut wanted_before, wants_lease), wants_lease) {
            (false, true) => tracing::info!("this standby takes a read lease"),
            (true, false) => tracing::info!("no read lease; fresh reads now ask the primary"),
            _ => {}
        }
        // The next request is sent early if `wants_lease` changes, or if the WAL receiver has not
        // reported the replay of new WAL, for which commits may be waiting.
        let has_update = async {
            while next_request(&hub.keeper()).wants_lease == wants_lease
                && flushed.changed().await.is_ok()
            {
                let lsn = *flushed.borrow();
                sleep(REPORT_WAIT).await;
                if wants_lease && hub.keeper().replayed() < lsn {
                    break;
                }
            }
        };
        tokio::select! {
            _due = timeout(ASK_EVERY, has_update) => {}
            () = until_session_waits(hub, sent_ns), if !hub.fence.is_fresh_since(u64::MAX) => {}
        }
    }
}

/// Returns when a session needs a later request than the one sent at `sent_ns`. Meanwhile it polls
/// the replay for sessions that wait for an earlier read index.
async fn until_session_waits(hub: &Hub, sent_ns: u64) {
    let fence = hub.fence;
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

/// A position up to which all whole records are replayed. The flushed WAL can end inside of a
/// record, whose rest comes only with the next commit.
async fn read_replayed_lsn(hub: &Hub) -> Option<Lsn> {
    let flushed = hub.keeper().flushed();
    let known = next_request(&hub.keeper()).replayed;
    let instance = hub.instance().filter(|_| known < flushed.lsn)?;
    let sizes = instance.wal_sizes();
    let page_bytes = sizes.page_bytes;
    let lsn = instance.wal_report().await.ok()?.replayed;
    if lsn >= flushed.lsn || !flushed.lsn.is_multiple_of(page_bytes) {
        return Some(lsn);
    }
    let mut reader =
        wal_reader(hub.options.pgdata.join("pg_wal"), WalHistory(vec![flushed]), sizes);
    let ends_inside_record = run_blocking(move || reader.may_continue(lsn, flushed.lsn)).await;
    Some(if ends_inside_record { flushed.lsn } else { lsn })
}

//! The connection on which a standby gets its [read leases and indexes](pgraft_supervisor::reads).

use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_failover::{Epoch, Lsn, ServerId};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::reads::{ASK_MS, LOAN_MS, LeaseGrant, LeaseRequest};
use pgraft_supervisor::{Gate, Input, Supervisor, WalHistory};
use tokio::time::{sleep, timeout};

use super::RETRY;
use crate::error::{RepeatedWarning, Result};
use crate::files;
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Link, Purpose, Reply, dial};
use crate::postgres::records::Reader;
use crate::scope::{run_blocking, with_timeout};

const LIMIT: Duration = Duration::from_millis(LOAN_MS as u64);
const ASK_EVERY: Duration = Duration::from_millis(ASK_MS as u64);
/// The WAL receiver reports the replay of a commit at once, but not that of other records.
const REPORT_WAIT: Duration = Duration::from_millis(3);
/// How often the position of the replay is read while a session waits for it.
const REPLAY_POLL: Duration = Duration::from_millis(1);

/// On the primary.
pub(super) async fn lend(hub: &Hub, mut link: Link, to: ServerId, gate: Gate) -> Result<()> {
    let borrower = (to, files::random());
    link.send(&Reply::Accepted).await?;
    loop {
        let (wants, replayed) = with_timeout(LIMIT * 4, link.receive()).await?;
        let leads = hub.keeper().gate() == gate;
        let asked = leads.then_some(Input::LeaseRequested(
            borrower,
            LeaseRequest { wants_lease: wants, replayed },
        ));
        let Some(offer) = asked.and_then(|asked| hub.answer_input(asked).lease_grant) else {
            return Ok(());
        };
        link.send(&(offer.ms, offer.released, offer.waiting)).await?;
    }
}

/// On the primary: waits until a standby may get the WAL up to this position.
pub(super) async fn until_sendable(hub: &Hub, to: ServerId, lsn: Lsn) {
    let may_send = || hub.keeper().supervisor().iter().any(|it| it.may_send(to, lsn));
    while !may_send() {
        let _checked_again = timeout(RETRY, hub.durable().changed()).await;
    }
}

pub(super) async fn borrow(hub: &'static Hub, links: &'static Links) {
    let source = |keeper: &Keeper| match keeper.gate() {
        Gate::Follow { primary, epoch } if hub.has_fresh_reads() => Some((primary, epoch)),
        _ => None,
    };
    let mut failures = RepeatedWarning::default();
    loop {
        let ((primary, epoch), mut link) = (hub.wait_for(source).await, None);
        let work = async {
            let dialed =
                with_timeout(LIMIT * 4, dial(hub, links, primary, Purpose::Reads { epoch })).await;
            ask(hub, link.insert(dialed?.0), epoch).await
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
            let _ends_by_itself = timeout(ASK_EVERY, link.send(&(false, 0))).await;
            // To close it with an unread answer could discard the message.
            tokio::task::spawn_local(timeout(LIMIT, async move {
                while link.receive::<serde::de::IgnoredAny>().await.is_ok() {}
            }));
        }
    }
}

async fn ask(hub: &Hub, link: &mut Link, epoch: Epoch) -> Result<()> {
    let (mut wanted, mut flushed) = (false, hub.durable());
    loop {
        note_replay(hub).await;
        let sent_ns = now_ns();
        let declines_lease = hub.fence.declines_lease.load(Ordering::Relaxed);
        hub.on_input(Input::RequestingLease { at: sent_ns, declines_lease });
        let LeaseRequest { wants_lease: wants, replayed } = next_question(&hub.keeper());
        let exchange = async {
            link.send(&(wants, replayed)).await?;
            link.receive().await
        };
        let (ms, released, waiting) = with_timeout(LIMIT, exchange).await?;
        let offer = LeaseGrant { epoch, ms, released, waiting };
        hub.on_aged_input(sent_ns, |age_ms| Input::LeaseGranted(offer, age_ms));
        match (std::mem::replace(&mut wanted, wants), wants) {
            (false, true) => tracing::info!("this standby takes a read lease"),
            (true, false) => tracing::info!("no read lease; fresh reads now ask the primary"),
            _ => {}
        }
        let unreported = async {
            while next_question(&hub.keeper()).wants_lease == wants
                && flushed.changed().await.is_ok()
            {
                let lsn = *flushed.borrow();
                sleep(REPORT_WAIT).await;
                if wants && hub.keeper().replayed() < lsn {
                    break;
                }
            }
        };
        tokio::select! {
            _due = timeout(ASK_EVERY, unreported) => {}
            () = until_wanted(hub, sent_ns), if !hub.fence.is_fresh_since(u64::MAX) => {}
        }
    }
}

/// Returns when a session needs a later question than that of `sent_ns`.
async fn until_wanted(hub: &Hub, sent_ns: u64) {
    let fence = hub.fence;
    while fence.wanted.get() < sent_ns {
        // A session that has given up must not keep this loop busy.
        let is_recent = Duration::from_nanos(sent_ns.saturating_sub(fence.wanted.get())) < LIMIT;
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

async fn note_replay(hub: &Hub) {
    let found = timeout(ASK_EVERY, replayed(hub)).await.ok().flatten();
    let lsn = hub.keeper().replayed().max(found.unwrap_or(Lsn::INVALID));
    let id = hub.keeper().id().unwrap_or_default();
    hub.on_input(Input::Replayed(id, lsn));
}

fn next_question(keeper: &Keeper) -> LeaseRequest {
    keeper.supervisor().map(Supervisor::lease_request).unwrap_or_default()
}

/// A position up to which all whole records are replayed. The flushed WAL can end inside of a
/// record, whose rest comes only with the next commit.
async fn replayed(hub: &Hub) -> Option<Lsn> {
    let (flushed, known) = (hub.keeper().flushed(), next_question(&hub.keeper()).replayed);
    let instance = hub.instance().filter(|_| known < flushed.lsn)?;
    let sizes @ (_, page_bytes) = (instance.segment_bytes, instance.page_bytes);
    let lsn = instance.wal_report(false).await.ok()?.replayed;
    if lsn >= flushed.lsn || !flushed.lsn.is_multiple_of(page_bytes) {
        return Some(lsn);
    }
    let mut reader =
        Reader::new(hub.options.pgdata.join("pg_wal"), WalHistory(vec![flushed]), sizes);
    let is_cut = run_blocking(move || reader.may_continue(lsn, flushed.lsn)).await;
    Some(if is_cut { flushed.lsn } else { lsn })
}

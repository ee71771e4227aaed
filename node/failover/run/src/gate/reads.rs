//! The connection on which a standby gets its [read leases](pgraft_supervisor::reads).

use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::reads::{ASK_MS, Ask, LOAN_MS, Offer};
use pgraft_supervisor::{Gate, Input, Supervisor, Wal};
use tokio::time::{sleep, timeout};

use super::RETRY;
use super::protocol::{Link, Purpose, Reply, dial, in_time};
use crate::files;
use crate::postgres::records::Reader;
use crate::server::{NS_PER_MS, Server, State};
use crate::trouble::{Repeated, Result};

const LIMIT: Duration = Duration::from_millis(LOAN_MS as u64);
const ASK_EVERY: Duration = Duration::from_millis(ASK_MS as u64);
/// The WAL receiver reports the replay of a commit at once, but not that of other records.
const REPORT_WAIT: Duration = Duration::from_millis(3);

/// On the primary.
pub(super) async fn lend(server: &Server, mut link: Link, to: ServerId, gate: Gate) -> Result<()> {
    let borrower = (to, crate::random());
    link.send(&Reply::Accepted).await?;
    loop {
        let (wants, replayed) = in_time(LIMIT * 4, link.receive()).await?;
        let leads = server.state().present.gate == gate;
        let asked = leads.then_some(Input::Asked(borrower, Ask { wants, replayed }));
        let Some(offer) = asked.and_then(|asked| server.offer(asked)) else { return Ok(()) };
        link.send(&(offer.ms, offer.released, offer.waiting)).await?;
    }
}

/// On the primary: waits until a standby may get the WAL up to this position.
pub(super) async fn until_sendable(server: &Server, to: ServerId, lsn: u64) {
    let may_send = || server.state().present.supervisor.iter().any(|it| it.may_send(to, lsn));
    while !may_send() {
        let _checked_again = timeout(RETRY, server.durable.subscribe().changed()).await;
    }
}

pub(super) async fn borrow(server: Rc<Server>) {
    let source = |state: &State| match state.present.gate {
        Gate::Follow { primary, epoch } if server.has_fresh_reads() => Some((primary, epoch)),
        _ => None,
    };
    let mut failures = Repeated::default();
    loop {
        let ((primary, epoch), mut link) = (server.until(source).await, None);
        let work = async {
            let dialed = in_time(LIMIT * 4, dial(&server, primary, Purpose::Reads { epoch })).await;
            ask(&server, link.insert(dialed?.0), epoch).await
        };
        let failed = tokio::select! {
            biased;
            () = server.when(|state| source(state) != Some((primary, epoch))) => None,
            ended = work => Some(ended),
        };
        if let Some(failure) = failed {
            failures
                .warn(&format!("no read lease from {}", server.state().name_of(primary)), failure);
            sleep(RETRY).await;
            continue;
        }
        server.step(Input::Returned);
        if let Some(mut link) = link {
            let _ends_by_itself = timeout(ASK_EVERY, link.send(&(false, 0))).await;
            // To close it with an unread answer could discard the message.
            tokio::task::spawn_local(timeout(LIMIT, async move {
                while link.receive::<serde::de::IgnoredAny>().await.is_ok() {}
            }));
        }
    }
}

async fn ask(server: &Server, link: &mut Link, epoch: u64) -> Result<()> {
    let (id, mut wanted) = (server.state().id.unwrap_or_default(), false);
    let mut flushed = server.durable.subscribe();
    loop {
        let found = timeout(ASK_EVERY, replayed(server)).await.ok().flatten();
        let lsn = server.state().present.replayed.max(found.unwrap_or(0));
        server.step(Input::Replayed(id, lsn));
        let Ask { wants, replayed } = next_question(&server.state());
        let sent_ns = now_ns();
        let exchange = async {
            link.send(&(wants, replayed)).await?;
            link.receive().await
        };
        let (ms, released, waiting) = in_time(LIMIT, exchange).await?;
        // In the other order, a pause of this process would make the lease longer.
        server.pass_time();
        let age_ms = (now_ns() - sent_ns).div_ceil(NS_PER_MS).try_into().unwrap_or(u32::MAX);
        server.step_now(Input::Offered(Offer { epoch, ms, released, waiting }, age_ms));
        match (std::mem::replace(&mut wanted, wants), wants) {
            (false, true) => tracing::info!("reads on this standby are fresh"),
            (true, false) => tracing::info!("this standby refuses fresh reads until it keeps up"),
            _ => {}
        }
        let unreported = async {
            while next_question(&server.state()).wants == wants && flushed.changed().await.is_ok() {
                let lsn = *flushed.borrow();
                sleep(REPORT_WAIT).await;
                if wants && server.state().present.replayed < lsn {
                    break;
                }
            }
        };
        let _due = timeout(ASK_EVERY, unreported).await;
    }
}

fn next_question(state: &State) -> Ask {
    state.present.supervisor.as_ref().map(Supervisor::ask).unwrap_or_default()
}

/// A position up to which all whole records are replayed. The flushed WAL can end inside of a
/// record, whose rest comes only with the next commit.
async fn replayed(server: &Server) -> Option<u64> {
    let (flushed, known) =
        (server.state().present.flushed, next_question(&server.state()).replayed);
    let sizes @ (_, page_bytes) = (server.state().segment_bytes, server.state().page_bytes);
    let lsn = server.process().filter(|_| known < flushed.lsn)?.report(false).await.ok()?.replayed;
    if lsn >= flushed.lsn || !flushed.lsn.is_multiple_of(page_bytes) {
        return Some(lsn);
    }
    let mut reader = Reader::new(server.options.pgdata.join("pg_wal"), Wal(vec![flushed]), sizes);
    Some(if files::aside(move || reader.is_cut(lsn, flushed.lsn)).await {
        flushed.lsn
    } else {
        lsn
    })
}

//! Holds a switchover back until the successor has the operator's slots. [`SlotWait`] decides.

use std::time::Duration;

use pgraft_failover::{Command, Lsn, ServerId};
use pgraft_run_types::status::{Role, ServerStatus, SlotStatus, WalStatus};
use pgraft_supervisor::operator::Inquiry;
use pgraft_supervisor::slots::{
    HandOverDecision, MissingSlots, SlotWait, SuccessorView, SwitchoverReason,
};
use tokio::time::Instant;

use super::Jobs;
use crate::error::Result;
use crate::hub::Hub;
use crate::link::Links;
use crate::link::protocol::{Purpose, Reply, dial};
use crate::link::status::{self, COMMAND_LIMIT};
use crate::scope::{run_blocking, with_timeout};
use crate::slots::{self, Names};
use crate::sql;

const PAUSE: Duration = Duration::from_millis(500);

/// A switchover that may go on.
#[derive(PartialEq, Eq)]
pub(super) struct Cleared {
    successor: ServerId,
    motive: SwitchoverReason,
    slots: Names,
}

impl Cleared {
    /// A stop waits only once, also if it is prepared twice.
    pub(super) fn is_final(&self) -> bool {
        self.motive == SwitchoverReason::Stop
    }
}

fn successor(hub: &Hub) -> Option<ServerId> {
    hub.keeper().cluster()?.successor
}

/// Returns `false` if the request for the switchover has been withdrawn.
pub(super) async fn await_successor(
    hub: &Hub,
    links: &Links,
    jobs: &Jobs,
    patience_ms: u64,
) -> Result<bool> {
    let was_asked = successor(hub).is_some();
    while let Some(id) = successor(hub) {
        tokio::select! {
            biased;
            () = hub.wait_until(|_| successor(hub) != Some(id)) => {}
            result = clear(hub, links, jobs, id, SlotWait::new(patience_ms)) => {
                jobs.progress.take();
                return result.map(|()| true);
            }
        }
    }
    Ok(!was_asked)
}

/// Returns only if this successor may take over.
async fn clear(
    hub: &Hub,
    links: &Links,
    jobs: &Jobs,
    id: ServerId,
    mut wait: SlotWait,
) -> Result<()> {
    let (pgdata, name) = (&hub.options.pgdata, hub.keeper().name_of(id));
    let (epoch, began, mut read) = (hub.keeper().epoch(), Instant::now(), Lsn::INVALID);
    let (cleared, damage) = loop {
        let Some(motive) = hub.keeper().switchover_reason() else { return Ok(()) };
        // A switchover is a remedy for damaged files, so they are only reported.
        let (files, damage) = run_blocking(|| slots::read(pgdata)).await?;
        let now = Cleared { successor: id, motive, slots: Names::of(&files) };
        let Names { physical, failover, .. } = now.slots.clone();
        if jobs.cleared.take().as_ref() == Some(&now) {
            jobs.cleared.set(Some(now));
            return damage;
        } else if physical.is_empty() && failover.is_empty() {
            break (now, damage);
        }
        let (position, failover_slots) = (Some(hub.keeper().flushed().lsn), Some(failover));
        let own = &ServerStatus {
            slots: SlotStatus { physical, failover: failover_slots, ..SlotStatus::default() },
            wal: WalStatus { flush_lsn: position, ..WalStatus::default() },
            ..ServerStatus::default()
        };
        let (successor, mut others) = (&ask(hub, links, id).await, Vec::new());
        if motive != SwitchoverReason::Command && MissingSlots::between(own, successor).is_some() {
            let able = hub.keeper().able_successors();
            for other in able.into_iter().filter(|it| *it != id) {
                others.push(ask(hub, links, other).await);
            }
        }
        let age_ms = began.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
        let request = async |to| {
            let _is_repeated = hub.node.command(&Command::Switch { epoch, to }).await;
        };
        match wait.judge(SuccessorView { motive, own, successor, others: &others, read }, age_ms) {
            HandOverDecision::Go => break (now, damage),
            HandOverDecision::Lose(lack) => {
                tracing::warn!("this stop loses slots, because {name} still lacks {lack}");
                break (now, damage);
            }
            HandOverDecision::Wait(lack) => {
                jobs.tell(format!("the switchover waits, because {name} lacks {lack}"));
                read = with_timeout(COMMAND_LIMIT, hasten(hub, &lack)).await.unwrap_or(read);
            }
            HandOverDecision::Choose(other) => request(Some(other)).await,
            HandOverDecision::Withdraw(lack) => {
                tracing::warn!("no switchover, because {name} lacks {lack}");
                request(None).await;
            }
        }
        tokio::time::sleep(PAUSE).await;
    };
    if !cleared.slots.local.is_empty() {
        let names = cleared.slots.local.join(", ");
        tracing::warn!("these logical slots stay here, and {name} will not have them: {names}");
    }
    jobs.cleared.set(Some(cleared));
    damage
}

/// A silent server has no slots. Up to release 1.2.0, the status does not list the logical ones,
/// and a server without shelves is too old for any question about them.
async fn ask(hub: &Hub, links: &Links, id: ServerId) -> ServerStatus {
    let mut it = status::ask(hub, links, id, COMMAND_LIMIT).await;
    if it.slots.failover.is_none() && (it.eras.recorded.is_some() || it.role == Role::Unknown) {
        let question = dial(hub, links, id, Purpose::Era(Inquiry::Slots));
        if let Ok((_, Reply::Findings(found))) = with_timeout(COMMAND_LIMIT, question).await {
            it.slots.physical = found.slots(false).cloned().collect();
            it.slots.failover = Some(found.slots(true).cloned().collect());
        }
        it.slots.failover.get_or_insert_default();
    }
    it
}

/// A copy becomes permanent when the reader has passed a later list of the running transactions,
/// which PostgreSQL writes rarely. Returns the position of the slowest reader.
async fn hasten(hub: &Hub, lack: &MissingSlots) -> Result<Lsn> {
    if !lack.needs_reader() {
        return Ok(Lsn::INVALID);
    }
    let statements = format!(
        "SELECT pg_log_standby_snapshot();
         SELECT min(confirmed_flush_lsn - '0/0') FROM pg_replication_slots
          WHERE slot_name IN ('{}')",
        lack.logical.join("', '")
    );
    Ok(sql::row(hub, &statements).await?.concat().parse().map_or(Lsn::INVALID, Lsn))
}

//! Delays a switchover until the successor (the standby that will be promoted) has the operator's
//! replication slots, so that their consumers can continue there.
//!
//! This runs on the primary. It polls the slots of both servers, and [`SlotWait`] decides whether
//! to go on, wait, choose another successor, or withdraw the switchover.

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
use crate::slots::{self, UserSlotNames};
use crate::sql;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How the wait for the successor has ended.
pub(super) enum WaitOutcome {
    /// The primary may stop.
    Proceed,
    /// The request for the switchover has been withdrawn.
    Withdrawn,
}

/// A switchover whose slots have been checked. The approval holds while all fields stay the same.
#[derive(PartialEq, Eq)]
pub(super) struct ApprovedSwitchover {
    successor: ServerId,
    reason: SwitchoverReason,
    slots: UserSlotNames,
}

impl ApprovedSwitchover {
    /// Whether the server is shutting down. It then waits only once, even if it prepares twice.
    pub(super) fn is_for_stop(&self) -> bool {
        self.reason == SwitchoverReason::Stop
    }
}

fn successor(hub: &Hub) -> Option<ServerId> {
    hub.keeper().cluster()?.successor
}

/// Waits until the successor has the slots. Begins again whenever the successor changes.
pub(super) async fn await_successor(
    hub: &Hub,
    links: &Links,
    jobs: &Jobs,
    patience_ms: u64,
) -> Result<WaitOutcome> {
    let was_requested = successor(hub).is_some();
    while let Some(id) = successor(hub) {
        tokio::select! {
            biased;
            () = hub.wait_until(|_| successor(hub) != Some(id)) => {}
            result = await_slots(hub, links, jobs, id, SlotWait::new(patience_ms)) => {
                jobs.progress.take();
                return result.map(|()| WaitOutcome::Proceed);
            }
        }
    }
    Ok(if was_requested { WaitOutcome::Withdrawn } else { WaitOutcome::Proceed })
}

/// Returns when the switchover to server `id` may go on. After a request for another successor or
/// for none, it keeps polling until the caller sees that change.
async fn await_slots(
    hub: &Hub,
    links: &Links,
    jobs: &Jobs,
    id: ServerId,
    mut wait: SlotWait,
) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    let name = hub.keeper().name_of(id);
    let epoch = hub.keeper().epoch();
    let began = Instant::now();
    // The LSN that the slowest subscriber of the missing slots has confirmed.
    let mut confirmed_flush_lsn = Lsn::INVALID;
    let (approved, file_check) = loop {
        let Some(reason) = hub.keeper().switchover_reason() else { return Ok(()) };
        // A switchover is a remedy for damaged files, so they are only reported.
        let (files, file_check) = run_blocking(|| slots::read(pgdata)).await?;
        let current =
            ApprovedSwitchover { successor: id, reason, slots: UserSlotNames::of(&files) };
        // `failover` has the logical slots that standbys synchronize; the other ones are `local`.
        let UserSlotNames { physical, failover, .. } = current.slots.clone();
        let earlier_approval = jobs.approved.take();
        if earlier_approval.as_ref() == Some(&current) {
            jobs.approved.set(Some(current));
            return file_check;
        } else if physical.is_empty() && failover.is_empty() {
            break (current, file_check);
        }
        // The decision compares statuses, but needs only these fields of the primary's.
        let flush_lsn = Some(hub.keeper().flushed().lsn);
        let own = &ServerStatus {
            slots: SlotStatus { physical, failover: Some(failover), ..SlotStatus::default() },
            wal: WalStatus { flush_lsn, ..WalStatus::default() },
            ..ServerStatus::default()
        };
        let successor = &ask_for_slots(hub, links, id).await;
        // Unless a command has chosen the successor, a standby that has the slots can replace it.
        let mut others = Vec::new();
        if reason != SwitchoverReason::Command && MissingSlots::between(own, successor).is_some() {
            let able = hub.keeper().able_successors();
            for other in able.into_iter().filter(|it| *it != id) {
                others.push(ask_for_slots(hub, links, other).await);
            }
        }
        let age_ms = began.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
        let request_switchover = async |to| {
            let _is_repeated = hub.node.command(&Command::Switch { epoch, to }).await;
        };
        let view = SuccessorView { reason, own, successor, others: &others, confirmed_flush_lsn };
        match wait.decide(view, age_ms) {
            HandOverDecision::Go => break (current, file_check),
            HandOverDecision::Lose(missing) => {
                tracing::warn!("this stop loses slots, because {name} still lacks {missing}");
                break (current, file_check);
            }
            HandOverDecision::Wait(missing) => {
                jobs.show_and_log(format!("the switchover waits, because {name} lacks {missing}"));
                if let Ok(lsn) =
                    with_timeout(COMMAND_LIMIT, speed_up_slot_sync(hub, &missing)).await
                {
                    confirmed_flush_lsn = lsn;
                }
            }
            HandOverDecision::Choose(other) => request_switchover(Some(other)).await,
            HandOverDecision::Withdraw(missing) => {
                tracing::warn!("no switchover, because {name} lacks {missing}");
                request_switchover(None).await;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if !approved.slots.local.is_empty() {
        let names = approved.slots.local.join(", ");
        tracing::warn!("these logical slots stay here, and {name} will not have them: {names}");
    }
    jobs.approved.set(Some(approved));
    file_check
}

/// Returns the status of a server with its slots. One that does not answer counts as having none.
/// Up to release 1.2.0, the status lacks the logical slots, so a second request asks for them. A
/// server whose status lacks `eras.recorded` is too old for that request, too.
async fn ask_for_slots(hub: &Hub, links: &Links, id: ServerId) -> ServerStatus {
    let mut server = status::ask(hub, links, id, COMMAND_LIMIT).await;
    let knows_second_request = server.eras.recorded.is_some();
    let has_not_answered = server.role == Role::Unknown;
    if server.slots.failover.is_none() && (knows_second_request || has_not_answered) {
        let question = dial(hub, links, id, Purpose::Era(Inquiry::Slots));
        if let Ok((_, Reply::Findings(found))) = with_timeout(COMMAND_LIMIT, question).await {
            server.slots.physical = found.physical_slots().cloned().collect();
            server.slots.failover = Some(found.logical_slots().cloned().collect());
        }
        server.slots.failover.get_or_insert_default();
    }
    server
}

/// Logs a snapshot of the running transactions, which PostgreSQL does rarely by itself. A standby's
/// copy of a logical slot becomes permanent only when the subscriber has passed such a record.
/// Returns the LSN of the slowest subscriber.
async fn speed_up_slot_sync(hub: &Hub, missing: &MissingSlots) -> Result<Lsn> {
    if !missing.needs_reader() {
        return Ok(Lsn::INVALID);
    }
    let statements = format!(
        "SELECT pg_log_standby_snapshot();
         SELECT min(confirmed_flush_lsn - '0/0') FROM pg_replication_slots
          WHERE slot_name IN ('{}')",
        missing.logical.join("', '")
    );
    Ok(sql::row(hub, &statements).await?.concat().parse().map_or(Lsn::INVALID, Lsn))
}

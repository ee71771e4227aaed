//! The *counting connection*: a local replication connection from the primary's gate (the
//! replication proxy), which PostgreSQL takes for its only synchronous standby.
//!
//! The *keeper*, which makes this server's decisions, counts the reports of the real standbys. This
//! connection reports as flushed the LSN that the keeper has released, and PostgreSQL then
//! acknowledges the commits up to it. So the voters can change without a change of PostgreSQL's
//! settings.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_failover::{Lsn, Position};
use pgraft_supervisor::keeper::PostgresEvent;
use pgraft_supervisor::{Phase, Probe};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{MissedTickBehavior, interval_at, sleep};

use super::{Gateway, PIECE_BYTES, RETRY, socket, tags};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::postgres::slot_files::CONFIRMED_SLOT;
use crate::postgres::wire::{self, Scanner};
use crate::{periods, sql};

/// PostgreSQL ignores reports until it has sent all its WAL once, so they are repeated.
const REPEAT_EVERY: Duration = Duration::from_millis(100);
const WORK: &str = "the release of commits";

/// Keeps the counting connection open whenever this server is the primary.
pub(super) async fn keep_connected(hub: &'static Hub, gateway: &'static Gateway) {
    loop {
        let instance = hub.wait_for(|it| hub.instance().filter(|_| it.gate_leads())).await;
        let attempts = async {
            loop {
                hub.report_result(WORK, send_reports(hub, gateway, &instance).await);
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            biased;
            // A shutdown would wait until this connection has confirmed all WAL.
            () = hub.wait_until(|keeper| keeper.phase() != Phase::Primary) => {}
            _ = instance.while_running(WORK, attempts) => {}
        }
        hub.wait_until(|keeper| !keeper.gate_leads()).await;
        // What the standbys have reported must not count after a later promotion.
        gateway.standbys.take();
        gateway.applied.send_replace(Lsn::INVALID);
    }
}

/// Opens the counting connection, and sends status updates on it until it fails.
async fn send_reports(hub: &Hub, gateway: &Gateway, instance: &Instance) -> Result<()> {
    let pairs = [
        ("replication", "true"),
        ("application_name", &hub.counter_name),
        ("wal_sender_timeout", "0"),
    ];
    let mut stream = sql::log_in(hub, wire::parameters(&pairs)).await?.stream;
    let identity = wire::query(&mut stream, "IDENTIFY_SYSTEM").await?;
    // The third column, `xlogpos`, is the flush LSN.
    let Some(end) = identity.get(2).and_then(|text| Lsn::parse(text)) else {
        return retryable(format!("IDENTIFY_SYSTEM has answered {identity:?}"));
    };
    note_own_flush(hub, gateway, instance, end);
    let mut slot = String::new();
    // With a slot, the reports also show PostgreSQL's logical WAL senders how far a quorum has the
    // WAL.
    if instance.configured.has_failover_slots() {
        let creation = format!("CREATE_REPLICATION_SLOT {CONFIRMED_SLOT} TEMPORARY PHYSICAL");
        wire::query(&mut stream, &creation).await?;
        slot = format!("SLOT {CONFIRMED_SLOT} ");
    }
    let start = format!("START_REPLICATION {slot}PHYSICAL {end}");
    wire::send_query(&mut stream, &start).await?;
    let (mut reader, mut writer) = socket::split(stream)?;
    let mut buffer = vec![0; PIECE_BYTES];
    let mut scanner = Scanner::default();
    let (mut confirmed, mut applied) = (hub.released_lsn(), gateway.applied.subscribe());
    // The first tick lies in the past, so the first report is sent at once.
    let first = periods::next(REPEAT_EVERY) - REPEAT_EVERY;
    let mut ticks = interval_at(first, REPEAT_EVERY);
    let mut is_probe_due = true;
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        let mut asks_for_reply = false;
        tokio::select! {
            biased;
            _ = confirmed.changed() => {}
            _ = applied.changed() => {}
            _ = ticks.tick() => {
                asks_for_reply = true;
                is_probe_due = true;
            }
            length = reader.read(&mut buffer) => {
                let wants_reply = scan(hub, gateway, instance, &mut scanner, &buffer[..length?])?;
                // An answer proves that the WAL sender works. One proof per tick is enough.
                if is_probe_due {
                    is_probe_due = false;
                    let success = PostgresEvent::ProbeSucceeded(Probe::WalSender);
                    hub.on_postgres_event(instance, success);
                    hub.report_result(WORK, Ok(()));
                }
                if !wants_reply {
                    continue;
                }
            }
        }
        // WAL that a standby must confirm passes through the gate, which notes its LSN. The WAL
        // sender of this connection then need not announce each flush.
        let needs_standby = hub.keeper().cluster().is_some_and(|it| it.rule.standbys > 0);
        hub.fence.counts_quietly.store(needs_standby, Ordering::Relaxed);
        let flushed = *confirmed.borrow_and_update();
        let replayed = flushed.min(*applied.borrow_and_update());
        let report = if asks_for_reply {
            wire::status_update_with_reply_request(flushed, replayed)
        } else {
            wire::status_update(flushed, replayed)
        };
        writer.write_all(&report).await?;
    }
}

/// Reads what the WAL sender sends. Returns whether it asks for a report.
fn scan(
    hub: &Hub,
    gateway: &Gateway,
    instance: &Instance,
    scanner: &mut Scanner,
    piece: &[u8],
) -> Result<bool> {
    if piece.is_empty() {
        return retryable("PostgreSQL has closed the counting connection");
    }
    let mut flushed = None;
    let mut result = Ok(false);
    scanner.scan(piece, |kind, body| match (kind, body) {
        (tags::COPY_DATA, [tags::XLOG_DATA, ..]) => {
            flushed = wire::lsn_at(body, tags::XLOG_DATA_WAL_END_AT);
        }
        (tags::COPY_DATA, [tags::KEEPALIVE, .., wants_reply]) => {
            flushed = flushed.max(wire::lsn_at(body, tags::KEEPALIVE_WAL_END_AT));
            if let Ok(any_wants_reply) = &mut result {
                *any_wants_reply |= *wants_reply == 1;
            }
        }
        (tags::ERROR_RESPONSE, _) => {
            result = retryable(wire::error_field(body, tags::FIELD_MESSAGE))
        }
        _ => {}
    });

    if let Some(flushed) = flushed {
        note_own_flush(hub, gateway, instance, flushed);
    }
    result
}

/// Tells the keeper that the primary has flushed its own WAL at least up to `lsn`.
pub(super) fn note_own_flush(hub: &Hub, gateway: &Gateway, instance: &Instance, lsn: Lsn) {
    let before = hub.keeper().flushed();
    if lsn > before.lsn && hub.keeper().gate_leads() {
        hub.on_postgres_event(instance, PostgresEvent::Flushed(Position { lsn, ..before }));
        update_quorum_replay(hub, gateway);
    }
}

/// Computes the LSN that enough voters have replayed, for `synchronous_commit = remote_apply`.
pub(super) fn update_quorum_replay(hub: &Hub, gateway: &Gateway) {
    let keeper = hub.keeper();
    let standbys = gateway.standbys();
    let Some(rule) = keeper.cluster().map(|cluster| &cluster.rule) else {
        return;
    };
    let voters = rule.voters.iter().filter_map(|id| standbys.get(id));
    let applied = voters.map(|voter| voter.applied);
    // `rule.standbys` is how many of them a commit needs. If that is 0, even `Lsn::MAX` has enough,
    // and no commit waits for a replay.
    let is_enough = |at: &Lsn| applied.clone().filter(|other| other >= at).count() >= rule.standbys;
    let reached = applied.clone().chain([Lsn::MAX]).filter(is_enough).max().unwrap_or(Lsn::INVALID);
    // Only a replay that reaches the released LSN causes a report of its own. Under load, the
    // report of the next flush carries the new value.
    let flushed = *hub.released_lsn().borrow();
    gateway.applied.send_if_modified(|applied| {
        let before = std::mem::replace(applied, reached);
        before < flushed && reached >= flushed
    });
}

//! The counting connection. For PostgreSQL, it is the only synchronous standby. It reports as
//! flushed what the supervisor has confirmed, and PostgreSQL then acknowledges these commits. So
//! the voters can change without a change of PostgreSQL's settings.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_failover::{Lsn, Position};
use pgraft_supervisor::keeper::PostgresEvent;
use pgraft_supervisor::{Phase, Probe};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{MissedTickBehavior, interval_at, sleep};

use super::{Gateway, PIECE_BYTES, RETRY, socket};
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::postgres::logical::CONFIRMED_SLOT;
use crate::postgres::wire::{self, Scanner};
use crate::{rhythm, sql};

/// PostgreSQL ignores reports until it has sent all its WAL once, so they are repeated.
const REPEAT_EVERY: Duration = Duration::from_millis(100);
const WORK: &str = "the release of commits";

pub(super) async fn count(hub: &'static Hub, gateway: &'static Gateway) {
    loop {
        let instance = hub.wait_for(|it| hub.instance().filter(|_| it.gate_leads())).await;
        let attempts = async {
            loop {
                hub.report_result(WORK, report(hub, gateway, &instance).await);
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
        gateway.followers.take();
        gateway.applied.send_replace(Lsn::INVALID);
    }
}

async fn report(hub: &Hub, gateway: &Gateway, instance: &Instance) -> Result<()> {
    let pairs = [
        ("replication", "true"),
        ("application_name", &hub.counter_name),
        ("wal_sender_timeout", "0"),
    ];
    let mut stream = sql::log_in(hub, wire::parameters(&pairs)).await?.stream;
    let identity = wire::query(&mut stream, "IDENTIFY_SYSTEM").await?;
    let Some(end) = identity.get(2).and_then(|text| Lsn::parse(text)) else {
        return retryable(format!("IDENTIFY_SYSTEM has answered {identity:?}"));
    };
    note_own(hub, gateway, instance, end);
    let mut slot = String::new();
    if instance.configured.moves_slots() {
        let creation = format!("CREATE_REPLICATION_SLOT {CONFIRMED_SLOT} TEMPORARY PHYSICAL");
        wire::query(&mut stream, &creation).await?;
        slot = format!("SLOT {CONFIRMED_SLOT} ");
    }
    let start = format!("START_REPLICATION {slot}PHYSICAL {end}");
    wire::send_query(&mut stream, &start).await?;
    let (mut reader, mut writer) = socket::split(stream)?;
    let (mut buffer, mut scanner) = (vec![0; PIECE_BYTES], Scanner::default());
    let (mut confirmed, mut applied) = (hub.released(), gateway.applied.subscribe());
    let first = rhythm::next(REPEAT_EVERY) - REPEAT_EVERY;
    let (mut times, mut is_new) = (interval_at(first, REPEAT_EVERY), true);
    times.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        let mut message: fn(Lsn, Lsn) -> Vec<u8> = wire::progress_message;
        tokio::select! {
            biased;
            _ = confirmed.changed() => {}
            _ = applied.changed() => {}
            _ = times.tick() => (message, is_new) = (wire::progress_question as _, true),
            length = reader.read(&mut buffer) => {
                let asks = scan(hub, gateway, instance, &mut scanner, &buffer[..length?])?;
                // The WAL sender also answers the repeated reports, so each commit need not count.
                if std::mem::take(&mut is_new) {
                    hub.on_postgres_event(instance, PostgresEvent::ProbeSucceeded(Probe::Counter));
                    hub.report_result(WORK, Ok(()));
                }
                if !asks {
                    continue;
                }
            }
        }
        // WAL that a standby must confirm passes `lead` first, which notes its position.
        let needs_standby = hub.keeper().cluster().is_some_and(|it| it.rule.standbys > 0);
        hub.fence.counts_quietly.store(needs_standby, Ordering::Relaxed);
        let (flushed, applied) = (*confirmed.borrow_and_update(), *applied.borrow_and_update());
        writer.write_all(&message(flushed, applied.min(flushed))).await?;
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
    let (mut flushed, mut result) = (None, Ok(false));
    scanner.scan(piece, |kind, body| match (kind, body) {
        (b'd', [b'w', ..]) => flushed = wire::lsn_at(body, 9),
        (b'd', [b'k', .., asks]) => {
            flushed = flushed.max(wire::lsn_at(body, 1));
            result.iter_mut().for_each(|it| *it |= *asks == 1);
        }
        (b'E', _) => result = retryable(wire::field(body, b'M')),
        _ => {}
    });

    flushed.into_iter().for_each(|flushed| note_own(hub, gateway, instance, flushed));
    result
}

/// The primary has flushed its WAL at least up to this position.
pub(super) fn note_own(hub: &Hub, gateway: &Gateway, instance: &Instance, lsn: Lsn) {
    let before = hub.keeper().flushed();
    if lsn > before.lsn && hub.keeper().gate_leads() {
        hub.on_postgres_event(instance, PostgresEvent::Flushed(Position { lsn, ..before }));
        note_applied(hub, gateway);
    }
}

/// For `synchronous_commit = remote_apply`: the position that enough voters have replayed.
pub(super) fn note_applied(hub: &Hub, gateway: &Gateway) {
    let (keeper, followers) = (hub.keeper(), gateway.followers());
    let Some(rule) = keeper.cluster().map(|cluster| &cluster.rule) else {
        return;
    };
    let voters = rule.voters.iter().filter_map(|id| followers.get(id));
    let applied = voters.map(|voter| voter.applied);
    let is_enough = |at: &Lsn| applied.clone().filter(|other| other >= at).count() >= rule.standbys;
    let reached = applied.clone().chain([Lsn::MAX]).filter(is_enough).max().unwrap_or(Lsn::INVALID);
    // Under load, the next confirmation carries it.
    let flushed = *hub.released().borrow();
    gateway.applied.send_if_modified(|applied| {
        std::mem::replace(applied, reached) < flushed && reached >= flushed
    });
}

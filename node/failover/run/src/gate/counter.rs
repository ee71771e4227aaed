//! The counting connection. For PostgreSQL, it is the only synchronous standby. It reports as
//! flushed what the supervisor has confirmed, and PostgreSQL then acknowledges these commits. So
//! the voters can change without a change of PostgreSQL's settings.

use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::Position;
use pgraft_run_types::control::lsn_text;
use pgraft_supervisor::{Input, Probe};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{PIECE_BYTES, RETRY};
use crate::postgres::logical::CONFIRMED_SLOT;
use crate::postgres::programs::parse_lsn;
use crate::postgres::settings::Configured;
use crate::postgres::wire::{self, Scanner};
use crate::server::{Server, State};
use crate::sql;
use crate::trouble::{Repeated, Result, passing};

/// PostgreSQL ignores reports until it has sent all its WAL once, so they are repeated.
const REPEAT_EVERY: Duration = Duration::from_millis(100);

pub(super) async fn count(server: Rc<Server>) {
    let mut failures = Repeated::default();
    loop {
        // A shutdown would wait until this connection has confirmed all WAL.
        let counts = |state: &State| state.leads() && !state.is_stopping();
        server.when(counts).await;
        let ended = tokio::select! {
            biased;
            () = server.when(|state| !counts(state)) => continue,
            ended = report(&server) => ended,
        };
        failures.warn("no commit can be acknowledged", ended);
        sleep(RETRY).await;
    }
}

async fn report(server: &Server) -> Result<()> {
    let pairs = [
        ("replication", "true"),
        ("application_name", &server.counter_name),
        ("wal_sender_timeout", "0"),
    ];
    let mut stream = sql::log_in(server, wire::parameters(&pairs)).await?.stream;
    let identity = wire::query(&mut stream, "IDENTIFY_SYSTEM").await?;
    let Some(end) = identity.get(2).and_then(|text| parse_lsn(text)) else {
        return passing(format!("IDENTIFY_SYSTEM has answered {identity:?}"));
    };
    note_own(server, end);
    let mut slot = String::new();
    if server.state().configured.as_ref().is_some_and(Configured::moves_slots) {
        let creation = format!("CREATE_REPLICATION_SLOT {CONFIRMED_SLOT} TEMPORARY PHYSICAL");
        wire::query(&mut stream, &creation).await?;
        slot = format!("SLOT {CONFIRMED_SLOT} ");
    }
    let start = format!("START_REPLICATION {slot}PHYSICAL {}", lsn_text(end));
    wire::send_query(&mut stream, &start).await?;
    let (mut buffer, mut scanner) = (vec![0; PIECE_BYTES], Scanner::default());
    let (mut confirmed, mut times) = (server.confirmed.subscribe(), interval(REPEAT_EVERY));
    times.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let mut message: fn(u64, u64) -> Vec<u8> = wire::progress_message;
        tokio::select! {
            biased;
            _ = confirmed.changed() => {}
            _ = times.tick() => message = wire::progress_question,
            length = stream.read(&mut buffer) => {
                if !scan(server, &mut scanner, &buffer[..length?])? {
                    continue;
                }
            }
        }
        let (flushed, applied) = *confirmed.borrow_and_update();
        stream.write_all(&message(flushed, applied.min(flushed))).await?;
    }
}

/// Reads what the WAL sender sends. Returns whether it asks for a report.
fn scan(server: &Server, scanner: &mut Scanner, piece: &[u8]) -> Result<bool> {
    if piece.is_empty() {
        return passing("PostgreSQL has closed the counting connection");
    }
    let (mut flushed, mut result) = (None, Ok(false));
    scanner.scan(piece, |kind, body| match (kind, body) {
        (b'd', [b'w', ..]) => flushed = wire::number_at(body, 9),
        (b'd', [b'k', .., 1]) => result = Ok(true),
        (b'E', _) => result = passing(wire::field(body, b'M')),
        _ => {}
    });
    if result.is_ok() {
        server.change_quietly(|state| state.health.answered(Probe::Counter));
    }
    flushed.into_iter().for_each(|flushed| note_own(server, flushed));
    result
}

/// The primary has flushed its WAL at least up to this position.
pub(super) fn note_own(server: &Server, lsn: u64) {
    let (id, before) = (server.state().id, server.state().present.flushed);
    if let Some(id) = id.filter(|_| lsn > before.lsn) {
        let position = Position { lsn, ..before };
        server.change_quietly(|state| state.present.flushed = position);
        server.step(Input::Flushed(id, position));
        note_applied(server);
    }
}

/// For `synchronous_commit = remote_apply`: the position that enough voters have replayed.
pub(super) fn note_applied(server: &Server) {
    let state = server.state();
    let Some(rule) = state.cluster.as_ref().map(|cluster| &cluster.rule) else {
        return;
    };
    let voters = rule.voters.iter().filter_map(|id| state.present.followers.get(id));
    let applied = voters.map(|voter| voter.applied);
    let is_enough = |at: &u64| applied.clone().filter(|other| other >= at).count() >= rule.standbys;
    let reached = applied.clone().chain([u64::MAX]).filter(is_enough).max().unwrap_or(0);
    // Under load, the next confirmation carries it.
    server.confirmed.send_if_modified(|(flushed, applied)| {
        std::mem::replace(applied, reached) < *flushed && reached >= *flushed
    });
}

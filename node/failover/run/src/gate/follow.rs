//! The gate of a standby: hears the pulses, and leads the WAL receiver and the tools to the
//! primary.

use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::directory::Attempts;
use pgraft_supervisor::{Gate, Input, Pulse, Wal};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::protocol::{Answered, FromPrimary, Link, Purpose, dial, in_time};
use super::{Passage, RETRY, carry};
use crate::fork;
use crate::postgres::family::parent_of;
use crate::postgres::wire::{
    self, LOGGED_IN, Parameters, Progress, Receiver, Scanner, StreamRequest,
};
use crate::server::{Server, State};
use crate::trouble::{Repeated, Result, Trouble, passing};

/// The SQLSTATE with which a WAL sender says that a segment has been removed.
const UNDEFINED_FILE: &str = "58P01";
const TOOL_WAITS: Duration = Duration::from_secs(30);
const SLOT_WORKER_WAITS: Duration = Duration::from_secs(60);

/// The primary and its epoch, if it is another server and both have registered.
fn other_primary(state: &State) -> Option<(ServerId, u64)> {
    let (cluster, id) = (state.cluster.as_ref()?, state.id?);
    let are_registered = [id, cluster.primary].iter().all(|it| cluster.members.contains_key(it));
    (cluster.primary != id && are_registered).then_some((cluster.primary, cluster.epoch))
}

pub(super) async fn hear_pulses(server: Rc<Server>) {
    let mut failures = Repeated::default();
    loop {
        let (primary, epoch) = server.until(other_primary).await;
        let ended = tokio::select! {
            biased;
            () = server.when(|state| state.epoch() != epoch) => continue,
            ended = hear(&server, primary, epoch, &mut failures) => ended,
        };
        if let Err(trouble @ Trouble::Final(_)) = &ended {
            server.interrupt(trouble.clone());
        }
        let doing = format!("no pulses from {}", server.state().name_of(primary));
        failures.warn(&doing, ended);
        server.within(RETRY, |state| state.epoch() != epoch).await;
    }
}

async fn hear(server: &Server, from: ServerId, epoch: u64, failures: &mut Repeated) -> Result<()> {
    // After a loss of packets, a new connection works sooner than the old one.
    let limit = server.state().failover_after() / 2;
    let (mut link, _) = in_time(limit, dial(server, from, Purpose::Pulses { epoch })).await?;
    let mut history = Vec::new();
    loop {
        match in_time(limit, link.receive()).await? {
            FromPrimary::History(ends) => history = ends,
            FromPrimary::Pulse {
                sent_ns,
                end,
                checkpointed,
                is_established,
                archived,
                lacks_wal,
                slots,
                serves_at,
            } => {
                if let Some(port) = serves_at {
                    server.note_served(from, (epoch, sent_ns), port);
                }
                *failures = Repeated::default();
                let wal = Wal(history.iter().copied().chain([end]).collect());
                server.change_quietly(|state| {
                    (state.last_pulse, state.archived) = (Some((end, now_ns())), archived);
                    (state.present.is_asked_for_wal, state.present.slots) = (lacks_wal, slots);
                });
                let pulse = Pulse { epoch, wal, checkpointed, is_established };
                if let Some(answer) = server.step(Input::Pulse(pulse)) {
                    let caught_up = answer.caught_up;
                    server.change_quietly(|state| state.present.caught_up = caught_up);
                    if caught_up {
                        server.change_quietly(|state| state.attempts = Attempts::default());
                    }
                    let has_pool = server.options.switchover_command.is_some();
                    // A primary that has closed the connection may have resigned before.
                    let _next_receive_fails =
                        in_time(limit, link.send(&Answered { sent_ns, caught_up, has_pool })).await;
                }
            }
            FromPrimary::Promoting => _ = server.step(Input::Promoting(epoch)),
            FromPrimary::Resigned => {
                server.step(Input::Resigned(epoch));
                server.within(limit, |state| state.epoch() != epoch).await;
                return Ok(());
            }
        }
    }
}

/// The WAL receiver connects here, and so does the worker that copies logical slots.
pub(super) async fn serve_receiver(server: Rc<Server>, listener: UnixListener) {
    // PostgreSQL has one WAL receiver at a time.
    let receiver = Rc::new(Mutex::new(Repeated::default()));
    loop {
        let Ok((mut local, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        let (server, receiver) = (Rc::clone(&server), Rc::clone(&receiver));
        spawn_local(async move {
            let parent = local.peer_cred().ok().and_then(|peer| parent_of(peer.pid()?));
            match wire::read_startup(&mut local).await {
                Ok(parameters) if parameters.contains_key("replication") => {
                    lead_receiver(&server, local, parent, &mut *receiver.lock().await).await;
                }
                Ok(parameters) => lead_slot_worker(&server, local, parameters).await,
                Err(_) => {}
            }
        });
    }
}

async fn lead_receiver(
    server: &Server,
    mut receiver: UnixStream,
    parent: Option<u32>,
    failures: &mut Repeated,
) {
    server.change(|state| (state.receiver_of, state.has_receiver) = (parent, true));
    let opened = tokio::select! {
        biased;
        _ended = receiver.read_u8() => None,
        opened = open(server, failures) => Some(opened),
    };
    server.change(|state| state.receiver_of = None);
    if let Some((link, gate)) = opened {
        tokio::select! {
            biased;
            () = server.when(|state| state.present.gate != gate) => {}
            _logged_by_the_receiver = receive_wal(server, receiver, link, gate) => {}
        }
    }
    server.change(|state| state.has_receiver = false);
}

/// A promotion waits for this worker, so it must not wait for a primary that is gone. It logs a
/// failure, and starts again after some seconds.
async fn lead_slot_worker(server: &Server, worker: UnixStream, parameters: Parameters) {
    let follows = |state: &State| matches!(state.present.gate, Gate::Follow { .. });
    if server.within(SLOT_WORKER_WAITS, |it| follows(it) || !it.phase.is_steady()).await {
        tokio::select! {
            biased;
            () = server.when(|state| !follows(state)) => {}
            _logged_by_the_worker = lead_tool(server, worker, parameters) => {}
        }
    }
}

/// Waits until the gate is open and the primary has accepted.
async fn open(server: &Server, failures: &mut Repeated) -> (Link, Gate) {
    loop {
        let (gate, primary, epoch) = server
            .until(|state| match state.present.gate {
                gate @ Gate::Follow { primary, epoch } => Some((gate, primary, epoch)),
                _ => None,
            })
            .await;
        let limit = server.state().failover_after() * 2;
        let dialed = tokio::select! {
            biased;
            () = server.when(|state| state.present.gate != gate) => continue,
            dialed = in_time(limit, dial(server, primary, Purpose::Wal { epoch })) => dialed,
        };
        let doing = format!("no WAL from {}", server.state().name_of(primary));
        failures.warn(&doing, dialed.as_ref().map(drop).map_err(Trouble::clone));
        match dialed {
            Ok((link, _)) => return (link, gate),
            Err(_) => sleep(RETRY).await,
        }
    }
}

async fn receive_wal(server: &Server, mut local: UnixStream, link: Link, gate: Gate) -> Result<()> {
    local.write_all(LOGGED_IN).await?;
    let (mut receiver, mut sender) = (Receiver::default(), Scanner::default());
    let if_open =
        |passage| if server.state().present.gate == gate { passage } else { Passage::End };
    let outward = async |piece: &[u8]| {
        let Some(progress) = receiver.scan(piece) else {
            return if_open(check_request(server, gate, piece).await);
        };
        // A receiver reports each piece of WAL twice: when it is written, and when it is flushed.
        let is_early = !note_progress(server, progress) && progress.has_more && progress.is_alone;
        if_open(if is_early { Passage::Skip } else { Passage::Pass })
    };
    let inward = async |piece: &[u8]| {
        sender.scan(piece, |kind, body| {
            if kind == b'E' && wire::field(body, b'C') == UNDEFINED_FILE {
                server.change(|state| state.present.wal_was_missing += 1);
            } else if kind == b'c' {
                // At the end of a timeline, the receiver stays and waits for the replay.
                server.change(|state| state.has_receiver = false);
            } else if kind == b'W' {
                server.change_quietly(|state| state.has_receiver = true);
            }
        });
        if_open(Passage::Pass)
    };
    carry(local, link, outward, inward).await
}

async fn check_request(server: &Server, gate: Gate, piece: &[u8]) -> Passage {
    let (Gate::Follow { primary, .. }, Some(request)) = (gate, StreamRequest::in_piece(piece))
    else {
        return Passage::Pass;
    };
    let corrected = fork::corrected(server, primary, &request).await;
    corrected.map_or(Passage::End, |other| other.map_or(Passage::Pass, Passage::Replace))
}

/// Returns whether commits may wait for this report.
fn note_progress(server: &Server, Progress { timeline, flushed, applied, .. }: Progress) -> bool {
    let position = Position { timeline, lsn: flushed };
    let is_awaited =
        applied > server.state().present.replayed && server.fence.demands_fresh_reads();
    if is_awaited {
        let id = server.state().id.unwrap_or_default();
        server.step(Input::Replayed(id, applied));
    }
    // A receiver also repeats its report, which is no sign of life of the primary.
    let id = server.change_quietly(|State { id, present, health, .. }| {
        present.replayed = applied;
        let id = id.filter(|_| position > present.flushed)?;
        (present.flushed, present.wal_was_missing) = (position, 0);
        health.stored();
        Some(id)
    });
    if let Some(id) = id {
        server.step(Input::Flushed(id, position));
        server.durable.send_replace(flushed);
    }
    id.is_some() || is_awaited
}

/// Tools need no open gate, because their reports do not count.
pub(super) async fn serve_tools(server: Rc<Server>, listener: UnixListener) {
    loop {
        let Ok((mut tool, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        let server = Rc::clone(&server);
        spawn_local(async move {
            let Ok(parameters) = wire::read_startup(&mut tool).await else { return };
            if let Err(trouble) = lead_tool(&server, tool, parameters).await {
                tracing::warn!("a tool cannot reach the primary: {trouble}");
            }
        });
    }
}

async fn lead_tool(server: &Server, mut tool: UnixStream, parameters: Parameters) -> Result<()> {
    let primary = other_primary(&server.state());
    let Some((primary, epoch)) = primary else {
        return passing("there is none");
    };
    let dialed = dial(server, primary, Purpose::Tool { epoch, parameters });
    let (link, _) = in_time(TOOL_WAITS, dialed).await?;
    tool.write_all(LOGGED_IN).await?;
    let count = async |piece: &[u8]| {
        server.change_quietly(|state| state.fetched += piece.len() as u64);
        Passage::Pass
    };
    tokio::select! {
        () = server.when(|state| state.epoch() != epoch) => passing("another one is appointed"),
        _logged_by_the_tool = carry(tool, link, async |_| Passage::Pass, count) => Ok(()),
    }
}

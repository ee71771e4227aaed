//! The gate of a standby: hears the pulses, and leads the WAL receiver and the tools to the
//! primary.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Epoch, Position, ServerId};
use pgraft_supervisor::keeper::{
    self, DriftEvent, Keeper, Observation, PostgresEvent, ServingPrimary,
};
use pgraft_supervisor::redial::{Redial, replaces_stream};
use pgraft_supervisor::{Gate, Input, Phase, Pulse, PulseReply, WalHistory};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::incoming_wal::IncomingWal;
use super::traffic::Traffic;
use super::{Gateway, Passage, RETRY, carry, delay, fork};
use crate::error::{Error, RepeatedWarning, Result, retryable};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::link::Links;
use crate::link::protocol::{FromPrimary, Link, PulseAnswer, Purpose, dial};
use crate::postgres::process_tree::{self, parent_of};
use crate::postgres::wire::{
    self, LOGGED_IN, Parameters, ReceiverScanner, Scanner, StandbyStatusUpdate, StreamRequest,
};
use crate::replay::ReplayWatch;
use crate::scope::with_timeout;

const WORK: &str = "the stream of WAL from the primary";
/// The SQLSTATE of an error that a copy would get, too.
const SLOT_IN_USE: &str = "55006";
const TOOL_WAITS: Duration = Duration::from_secs(30);
const SLOT_WORKER_WAITS: Duration = Duration::from_secs(60);

/// The primary and its epoch, if it is another server and both have registered.
fn other_primary(keeper: &Keeper) -> Option<(ServerId, Epoch)> {
    let (cluster, id) = (keeper.cluster()?, keeper.id()?);
    let are_registered = [id, cluster.primary].iter().all(|it| cluster.members.contains_key(it));
    (cluster.primary != id && are_registered).then_some((cluster.primary, cluster.epoch))
}

fn is_copy(keeper: &Keeper) -> bool {
    keeper.cluster().zip(keeper.id()).is_some_and(|(it, id)| it.is_copy(id))
}

pub(super) async fn hear_pulses(hub: &'static Hub, gateway: &'static Gateway) {
    let mut failures = RepeatedWarning::default();
    loop {
        let (primary, epoch) = hub.wait_for(other_primary).await;
        let ended = tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.epoch() != epoch) => continue,
            ended = hear(hub, gateway, primary, epoch, &mut failures) => ended,
        };
        if let Err(Error::Fatal(why)) = &ended {
            hub.observe(Observation::Fatal(why.clone()));
        }
        let doing = format!("no pulses from {}", hub.keeper().name_of(primary));
        failures.warn(&doing, ended);
        hub.wait_at_most(RETRY, |keeper| keeper.epoch() != epoch).await;
    }
}

/// Returns the next message of the primary. Replaces the connection if a new one is quicker.
async fn next_message(
    link: &mut Link,
    redial: Redial,
    connect: impl AsyncFn() -> Result<Link>,
) -> Result<FromPrimary> {
    loop {
        let replacement = async {
            sleep(redial.after).await;
            loop {
                match connect().await {
                    Err(Error::Retryable(_)) => sleep(RETRY).await,
                    ended => return ended,
                }
            }
        };
        *link = tokio::select! {
            biased;
            message = link.receive() => return message,
            new = with_timeout(redial.after + redial.limit, replacement) => new?,
        };
    }
}

async fn hear(
    hub: &Hub,
    gateway: &Gateway,
    from: ServerId,
    epoch: Epoch,
    failures: &mut RepeatedWarning,
) -> Result<()> {
    let redial = || Redial::new(hub.failover_after(), is_copy(&hub.keeper()));
    let connect = async || Ok(dial(hub, gateway.links, from, Purpose::Pulses { epoch }).await?.0);
    let mut link = with_timeout(redial().limit, connect()).await?;
    let mut history = Vec::new();
    loop {
        let limit = redial().after;
        match next_message(&mut link, redial(), &connect).await? {
            FromPrimary::History(ends) => history = ends,
            FromPrimary::Pulse {
                sent_ns,
                end,
                checkpointed,
                is_established,
                archived,
                lacks_wal,
                archives,
                slots,
                serves_at,
                defects,
                confirmed,
                progress,
            } => {
                if let Some(defects) = defects {
                    hub.observe(Observation::Drift(DriftEvent::Primary(defects)));
                }
                if let Some(port) = serves_at {
                    hub.observe(Observation::PrimaryServes(ServingPrimary {
                        primary: from,
                        at: (epoch, sent_ns),
                        port,
                    }));
                }
                *failures = RepeatedWarning::default();
                let wal = WalHistory(history.iter().copied().chain([end]).collect());
                hub.observe(Observation::Archived(archived));
                hub.observe(Observation::CommitLsn(confirmed));
                hub.observe(Observation::Progress(from, progress));
                gateway.archive.on_pulse(epoch, lacks_wal, archives);
                gateway.slots.note_listing(epoch, slots);
                let pulse = Pulse { epoch, wal, checkpointed, is_established };
                if let Some(PulseReply { caught_up, .. }) =
                    hub.answer_input(Input::Pulse(pulse)).pulse_reply
                {
                    let has_pool = hub.options.switchover_command.is_some();
                    let is_intact = hub.keeper().is_intact();
                    let is_blank = hub.keeper().is_blank();
                    let progress = hub.keeper().progress();
                    let answered =
                        PulseAnswer { sent_ns, caught_up, has_pool, is_intact, is_blank, progress };
                    // A primary that has closed the connection may have resigned before.
                    let _next_receive_fails = with_timeout(limit, link.send(&answered)).await;
                }
            }
            FromPrimary::Promoting => hub.on_input(Input::Promoting(epoch)),
            FromPrimary::Resigned => {
                hub.on_input(Input::Resigned(epoch));
                hub.wait_at_most(limit, |keeper| keeper.epoch() != epoch).await;
                return Ok(());
            }
        }
    }
}

/// The WAL receiver connects here, and so does the worker that copies logical slots.
pub(super) async fn serve_receiver(
    hub: &'static Hub,
    gateway: &'static Gateway,
    listener: UnixListener,
) {
    // PostgreSQL has one WAL receiver at a time.
    let receiver = Rc::new(Mutex::new(()));
    loop {
        let Ok((mut local, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        let receiver = Rc::clone(&receiver);
        spawn_local(async move {
            let parent = local.peer_cred().ok().and_then(|peer| parent_of(peer.pid()?));
            match wire::read_startup(&mut local).await {
                Ok(parameters) if parameters.contains_key("replication") => {
                    let _turn = receiver.lock().await;
                    lead_receiver(hub, gateway, local, parent).await;
                }
                Ok(parameters) => lead_slot_worker(hub, gateway, local, parameters).await,
                Err(_) => {}
            }
        });
    }
}

async fn lead_receiver(
    hub: &Hub,
    gateway: &Gateway,
    mut receiver: UnixStream,
    parent: Option<u32>,
) {
    gateway.receiver_of.set(parent);
    note_receiver(hub, gateway, true);
    let opened = tokio::select! {
        biased;
        _ended = receiver.read_u8() => None,
        opened = open(hub, gateway.links, gateway.replay) => Some(Some(opened)),
        () = hub.wait_until(Keeper::replays_late) => Some(None),
    };
    gateway.receiver_of.take();
    if let (Some(None), Some(instance)) = (&opened, hub.instance()) {
        let _logged_by_the_receiver = delay::feed::serve(hub, gateway, &instance, receiver).await;
    } else if let Some(Some((link, gate))) = opened {
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.gate() != gate) => {}
            () = until_backed_off(hub, link.backoff()) => {
                tracing::info!("replacing {WORK}, which has lost packets for a long time");
            }
            _logged_by_the_receiver = receive_wal(hub, gateway, receiver, link, gate) => {}
        }
    }
    note_receiver(hub, gateway, false);
}

/// Returns when the primary is back after a gap, and a new stream would work sooner than this one.
async fn until_backed_off(hub: &Hub, backoff: impl Fn() -> Duration) {
    loop {
        hub.wait_until(Keeper::doubts_primary).await;
        let mut longest = Duration::ZERO;
        while !hub.wait_at_most(RETRY, |it| !it.doubts_primary()).await {
            longest = longest.max(backoff());
        }
        let is_due = |it: &Keeper| replaces_stream(longest, it.has_backlog(), is_copy(it));
        // A backlog can end before the pause does. The primary would then take itself for stuck.
        let has_run_dry = |it: &Keeper| is_due(it) && it.progress() == keeper::Activity::Idle;
        let is_due_now = is_due(&hub.keeper());
        if is_due_now || hub.wait_at_most(longest, has_run_dry).await {
            return;
        }
    }
}

/// A promotion waits for this worker, so it must not wait for a primary that is gone. It logs a
/// failure, and starts again after some seconds.
async fn lead_slot_worker(
    hub: &Hub,
    gateway: &Gateway,
    worker: UnixStream,
    parameters: Parameters,
) {
    let follows = |keeper: &Keeper| matches!(keeper.gate(), Gate::Follow { .. });
    if hub.wait_at_most(SLOT_WORKER_WAITS, |it| follows(it) || !it.phase().is_steady()).await {
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| !follows(keeper)) => {}
            _logged_by_the_worker = lead_tool(hub, gateway, worker, parameters) => {}
        }
    }
}

/// Waits until the gate is open and the primary has accepted.
async fn open(hub: &Hub, links: &Links, replay: &ReplayWatch) -> (Link, Gate) {
    loop {
        let (gate, primary, epoch) = hub
            .wait_for(|keeper| match keeper.gate() {
                gate @ Gate::Follow { primary, epoch } => Some((gate, primary, epoch)),
                _ => None,
            })
            .await;
        let limit = hub.failover_after() * 2;
        let dialed = tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.gate() != gate) => continue,
            dialed = with_timeout(limit, dial(hub, links, primary, Purpose::Wal { epoch })) => dialed,
        };
        match dialed {
            Ok((link, _)) => return (link, gate),
            Err(why) => {
                replay.excuse_replay();
                hub.report_result(WORK, Err(why));
            }
        }
        sleep(RETRY).await;
    }
}

async fn receive_wal(
    hub: &Hub,
    gateway: &Gateway,
    mut local: UnixStream,
    link: Link,
    gate: Gate,
) -> Result<()> {
    let (instance, mut is_new) = (hub.running_instance()?, true);
    local.write_all(LOGGED_IN).await?;
    let (mut receiver, mut sender) = (ReceiverScanner::default(), Scanner::default());
    let (inflow, traffic) = (Cell::new(None), Traffic::default());
    let if_open = |passage| if hub.keeper().gate() == gate { passage } else { Passage::End };
    let outward = async |piece: &[u8]| {
        let Some(progress) = receiver.scan(piece) else {
            let checked = check_request(hub, gateway, gate, piece, &inflow).await;
            let failed = |why| {
                hub.report_result(WORK, Err(why));
                Passage::End
            };
            return if_open(checked.unwrap_or_else(failed));
        };
        traffic.on_report();
        // A receiver reports each piece of WAL twice: when it is written, and when it is flushed.
        let is_early =
            !note_progress(hub, &instance, progress) && progress.has_more && progress.is_alone;
        if_open(if is_early { Passage::Skip } else { Passage::Pass })
    };
    let inward = async |piece: &[u8]| {
        sender.scan(piece, |kind, body| match kind {
            b'd' if gateway.refused.get() < Some(hub.keeper().replayed())
                && std::mem::take(&mut is_new) =>
            {
                hub.report_result(WORK, Ok(()))
            }
            b'E' => {
                match wire::field(body, b'C') == SLOT_IN_USE {
                    true => gateway.replay.excuse_replay(),
                    false => hub.on_postgres_event(&instance, PostgresEvent::StreamFailed),
                }
                hub.report_result(WORK, retryable(wire::field(body, b'M')));
            }
            // At the end of a timeline, the receiver stays and waits for the replay.
            b'c' | b'W' => {
                traffic.set_streaming(kind == b'W');
                note_receiver(hub, gateway, kind == b'W');
            }
            _ => {}
        });
        traffic.on_arrival(piece);
        let Some(mut own) = inflow.take() else { return if_open(Passage::Pass) };
        let kept = own.keep(piece).await;
        if let Some(lsn) = own.damaged {
            gateway.refused.set(Some(lsn));
            hub.on_postgres_event(&instance, PostgresEvent::StreamFailed);
            let why = format!("its record at {lsn} is damaged; check its disk");
            hub.report_result(WORK, retryable(why));
            sleep(RETRY * 10).await;
            return Passage::End;
        }
        inflow.set(Some(own));
        if_open(kept.map_or(Passage::Pass, Passage::Replace))
    };
    tokio::select! {
        biased;
        ended = carry(local, link, outward, inward) => ended,
        never = traffic.watch(|fact| hub.on_postgres_event(&instance, fact)) => never,
    }
}

async fn check_request(
    hub: &Hub,
    gateway: &Gateway,
    gate: Gate,
    piece: &[u8],
    inflow: &Cell<Option<IncomingWal>>,
) -> Result<Passage> {
    let (Gate::Follow { primary, .. }, Some(request)) = (gate, StreamRequest::in_piece(piece))
    else {
        return Ok(Passage::Pass);
    };
    let corrected = fork::corrected(hub, gateway.links, primary, &request).await?;
    let lsn = corrected.unwrap_or(request.start.lsn);
    let (new, instead) = IncomingWal::of(hub, gateway, Position { lsn, ..request.start }).await?;
    inflow.set(Some(new));
    Ok(instead
        .or(corrected)
        .map_or(Passage::Pass, |lsn| Passage::Replace(request.starting_at(lsn))))
}

/// Returns whether commits may wait for this report.
fn note_progress(hub: &Hub, instance: &Instance, progress: StandbyStatusUpdate) -> bool {
    let position = Position { timeline: progress.timeline, lsn: progress.flushed };
    let has_replayed = progress.applied > hub.keeper().replayed();
    let is_awaited = has_replayed && hub.fence.demands_fresh_reads();
    if has_replayed {
        hub.on_postgres_event(instance, PostgresEvent::Replayed(progress.applied));
    }
    if is_awaited {
        let id = hub.keeper().id().unwrap_or_default();
        hub.on_input(Input::Replayed(id, progress.applied));
    }
    // A receiver also repeats its report, which is no sign of life of the primary.
    let has_flushed = position > hub.keeper().flushed();
    if has_flushed {
        hub.on_postgres_event(instance, PostgresEvent::Flushed(position));
    }
    has_flushed || is_awaited
}

fn note_receiver(hub: &Hub, gateway: &Gateway, is_connected: bool) {
    gateway.has_receiver.set(is_connected);
    hub.wake();
}

/// Without a WAL receiver, the replay sleeps for `wal_retrieve_retry_interval`, which would delay a
/// takeover. That setting is also the pause of a failing subscription, so it must stay as it is.
/// SIGUSR2 ends the sleep, and does nothing else without the file `promote`.
pub(super) async fn hurry_replay(hub: &'static Hub, gateway: &'static Gateway) {
    let mut replay = None;
    loop {
        let sleeps = |it: &Keeper| {
            matches!(it.phase(), Phase::Waiting | Phase::Standby) && !gateway.has_receiver.get()
        };
        let pid = hub.wait_for(|it| Some(hub.instance().filter(|_| sleeps(it))?.pid)).await;
        replay = replay.filter(|known| parent_of(*known) == Some(pid));
        replay = replay.or_else(|| process_tree::children(pid, "startup").first().copied());
        replay.into_iter().for_each(|pid| process_tree::signal(pid, Signal::USR2));
        sleep(RETRY / 2).await;
    }
}

/// Tools need no open gate, because their reports do not count.
pub(super) async fn serve_tools(
    hub: &'static Hub,
    gateway: &'static Gateway,
    listener: UnixListener,
) {
    loop {
        let Ok((mut tool, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        spawn_local(async move {
            let Ok(parameters) = wire::read_startup(&mut tool).await else { return };
            if let Err(trouble) = lead_tool(hub, gateway, tool, parameters).await {
                tracing::warn!("a tool cannot reach the primary: {trouble}");
            }
        });
    }
}

async fn lead_tool(
    hub: &Hub,
    gateway: &Gateway,
    mut tool: UnixStream,
    parameters: Parameters,
) -> Result<()> {
    let primary = other_primary(&hub.keeper());
    let Some((primary, epoch)) = primary else {
        return retryable("there is none");
    };
    let dialed = dial(hub, gateway.links, primary, Purpose::Tool { epoch, parameters });
    let (link, _) = with_timeout(TOOL_WAITS, dialed).await?;
    tool.write_all(LOGGED_IN).await?;
    let count = async |piece: &[u8]| {
        gateway.fetched.update(|bytes| bytes + piece.len() as u64);
        Passage::Pass
    };
    tokio::select! {
        () = hub.wait_until(|keeper| keeper.epoch() != epoch) => retryable("another one is appointed"),
        _logged_by_the_tool = carry(tool, link, async |_| Passage::Pass, count) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_silent_connection_is_kept_until_a_new_one_is_accepted() {
        let redial = Redial { after: Duration::from_millis(1), limit: Duration::from_secs(60) };
        let pair = || <[_; 2]>::from(tokio::io::duplex(64)).map(Link::over);
        let [mut link, primary] = pair();
        let primary = Mutex::new(primary);
        let overtaken = async || {
            primary.lock().await.send(&FromPrimary::Promoting).await?;
            pending().await
        };
        let message = next_message(&mut link, redial, overtaken).await;
        assert!(matches!(message, Ok(FromPrimary::Promoting)), "{message:?}");

        let refuses = Cell::new(true);
        let accepted_later = async || {
            let [new, mut primary] = pair();
            primary.send(&FromPrimary::Resigned).await?;
            if refuses.take() { retryable("refused") } else { Ok(new) }
        };
        let message = next_message(&mut link, redial, accepted_later).await;
        assert!(matches!(message, Ok(FromPrimary::Resigned)), "{message:?}");
    }
}

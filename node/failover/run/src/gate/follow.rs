//! The standby's side of the gate, the proxy through which all replication passes.
//!
//! It receives and answers the primary's *pulses* (heartbeats). It also forwards three kinds of
//! local connections to the primary: the WAL receiver, the worker that synchronizes logical slots,
//! and tools such as `pg_rewind`. The *keeper*, which makes this server's decisions and is reached
//! through the hub, learns what passes, and opens or closes the gate for the WAL receiver. Each
//! connection belongs to one *epoch*, the term of one primary.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Epoch, Position, ServerId};
use pgraft_supervisor::keeper::{
    self, DriftEvent, Keeper, Observation, PostgresEvent, ServingPrimary,
};
use pgraft_supervisor::pool::PrimaryTime;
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
use super::{Gateway, PieceAction, RETRY, delay, fork, relay, tags};
use crate::error::{Error, RepeatedWarning, Result, retryable};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::link::Links;
use crate::link::protocol::{FromPrimary, Link, PulseAnswer, Purpose, dial};
use crate::postgres::process_tree::{self, parent_of};
use crate::postgres::wire::{
    self, AUTHENTICATION_OK, Parameters, ReceiverScanner, Scanner, StandbyStatusUpdate,
    StreamRequest,
};
use crate::replay::ReplayWatch;
use crate::scope::with_timeout;

const WORK: &str = "the stream of WAL from the primary";
/// The SQLSTATE `object_in_use`: another WAL sender still has the standby's slot. The keeper is not
/// told that the stream has failed, because a rewind or a base backup would not help.
const SLOT_IN_USE: &str = "55006";
const TOOL_DIAL_LIMIT: Duration = Duration::from_secs(30);
const SLOT_WORKER_LIMIT: Duration = Duration::from_secs(60);

/// The primary and its epoch, if it is another server and both have registered.
fn other_primary(keeper: &Keeper) -> Option<(ServerId, Epoch)> {
    let (cluster, id) = (keeper.cluster()?, keeper.id()?);
    let are_registered = [id, cluster.primary].iter().all(|it| cluster.members.contains_key(it));
    (cluster.primary != id && are_registered).then_some((cluster.primary, cluster.epoch))
}

fn is_async_standby(keeper: &Keeper) -> bool {
    let (Some(cluster), Some(id)) = (keeper.cluster(), keeper.id()) else { return false };
    cluster.is_async_standby(id)
}

/// Keeps a connection for pulses to the current primary, whenever that is another server.
pub(super) async fn receive_pulses(hub: &'static Hub, gateway: &'static Gateway) {
    let mut failures = RepeatedWarning::default();
    loop {
        let (primary, epoch) = hub.wait_for(other_primary).await;
        let ended = tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.epoch() != epoch) => continue,
            ended = answer_pulses(hub, gateway, primary, epoch, &mut failures) => ended,
        };
        if let Err(Error::Fatal(why)) = &ended {
            hub.observe(Observation::Fatal(why.clone()));
        }
        let doing = format!("no pulses from {}", hub.keeper().name_of(primary));
        failures.warn(&doing, ended);
        hub.wait_at_most(RETRY, |keeper| keeper.epoch() != epoch).await;
    }
}

/// Returns the next message of the primary. After a silence of `redial.after`, it also dials anew,
/// and replaces the connection if that succeeds before a message arrives. It fails if neither
/// happens within a further `redial.limit`.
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

/// Connects to the primary, and handles its messages until it resigns or the connection fails.
async fn answer_pulses(
    hub: &Hub,
    gateway: &Gateway,
    from: ServerId,
    epoch: Epoch,
    failures: &mut RepeatedWarning,
) -> Result<()> {
    let redial = || Redial::new(hub.failover_after(), is_async_standby(&hub.keeper()));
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
                // A pulse also carries reports that are only passed on to other parts of this
                // server: what the primary lacks, such as a library (`defects`), its port while it
                // takes transactions (`serves_at`), how far a quorum has its WAL (`confirmed`), and
                // the state of its archive and its slots.
                if let Some(defects) = defects {
                    hub.observe(Observation::Drift(DriftEvent::PrimaryDefects(defects)));
                }
                if let Some(port) = serves_at {
                    hub.observe(Observation::PrimaryServes(ServingPrimary {
                        primary: from,
                        at: PrimaryTime { epoch, ns: sent_ns },
                        port,
                    }));
                }
                *failures = RepeatedWarning::default();
                let wal = WalHistory(history.iter().copied().chain([end]).collect());
                hub.observe(Observation::Archived(archived));
                hub.observe(Observation::CommitLsn(confirmed));
                hub.observe(Observation::PeerActivity(from, progress));
                gateway.archive.on_pulse(epoch, lacks_wal, archives);
                gateway.slots.note_listing(epoch, slots);
                let pulse = Pulse { epoch, wal, checkpointed, is_established };
                if let Some(PulseReply { caught_up, .. }) =
                    hub.answer_input(Input::Pulse(pulse)).pulse_reply
                {
                    // The answer tells the primary whether this standby has a connection pool to
                    // pause in a switchover, whether nothing speaks against it as a primary
                    // (intact), and whether it may have lost commits (blank).
                    let has_pool = hub.options.switchover_command.is_some();
                    let is_intact = hub.keeper().is_intact();
                    let is_blank = hub.keeper().is_blank();
                    let progress = hub.keeper().activity();
                    let answer =
                        PulseAnswer { sent_ns, caught_up, has_pool, is_intact, is_blank, progress };
                    // A failed send is ignored. The primary may have sent `Resigned` before it
                    // closed the connection, and that message must still be read.
                    let _next_receive_fails = with_timeout(limit, link.send(&answer)).await;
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

/// Accepts the connections of the WAL receiver, and of the worker that synchronizes logical slots.
pub(super) async fn serve_receiver(
    hub: &'static Hub,
    gateway: &'static Gateway,
    listener: UnixListener,
) {
    // PostgreSQL has one WAL receiver at a time.
    let receiver_lock = Rc::new(Mutex::new(()));
    loop {
        let Ok((mut local, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        let receiver_lock = Rc::clone(&receiver_lock);
        spawn_local(async move {
            // A receiver connects only when all WAL on disk is replayed. A failover waits for that
            // sign, and uses this pid to tell which start of PostgreSQL has given it.
            let postmaster = local.peer_cred().ok().and_then(|peer| parent_of(peer.pid()?));
            match wire::read_startup(&mut local).await {
                Ok(parameters) if parameters.contains_key("replication") => {
                    let _guard = receiver_lock.lock().await;
                    proxy_receiver(hub, gateway, local, postmaster).await;
                }
                Ok(parameters) => proxy_slot_worker(hub, gateway, local, parameters).await,
                Err(_) => {}
            }
        });
    }
}

/// Where a WAL receiver gets its WAL.
enum ReceiverSource {
    /// The primary sends it over `link`, as long as the gate stays in this state.
    Primary { link: Link, gate: Gate },
    /// This is a delayed standby, which has stored the WAL earlier.
    DelayStore,
}

/// Lets a WAL receiver wait until there is a source of WAL, and then connects the two.
async fn proxy_receiver(
    hub: &Hub,
    gateway: &Gateway,
    mut receiver: UnixStream,
    postmaster: Option<u32>,
) {
    gateway.waiting_postmaster.set(postmaster);
    set_receiver_connected(hub, gateway, true);
    let source = tokio::select! {
        biased;
        // The receiver sends nothing before its login is answered, so this read sees only its exit.
        _ended = receiver.read_u8() => None,
        (link, gate) = connect_when_open(hub, gateway.links, gateway.replay) => {
            Some(ReceiverSource::Primary { link, gate })
        }
        () = hub.wait_until(Keeper::runs_as_delayed_standby) => Some(ReceiverSource::DelayStore),
    };
    gateway.waiting_postmaster.take();
    if let (Some(ReceiverSource::DelayStore), Some(instance)) = (&source, hub.instance()) {
        let _logged_by_the_receiver = delay::feed::serve(hub, gateway, &instance, receiver).await;
    } else if let Some(ReceiverSource::Primary { link, gate }) = source {
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.gate() != gate) => {}
            () = until_backed_off(hub, link.backoff()) => {
                tracing::info!("replacing {WORK}, which has lost packets for a long time");
            }
            _logged_by_the_receiver = receive_wal(hub, gateway, receiver, link, gate) => {}
        }
    }
    set_receiver_connected(hub, gateway, false);
}

/// Returns when the primary is reachable again after an outage, and a new stream would work sooner
/// than the present one. `backoff` reads the stream's TCP retransmission timeout.
async fn until_backed_off(hub: &Hub, backoff: impl Fn() -> Duration) {
    loop {
        // The keeper doubts a primary that has been silent for half of `failover_after`.
        hub.wait_until(Keeper::doubts_primary).await;
        let mut longest_backoff = Duration::ZERO;
        while !hub.wait_at_most(RETRY, |it| !it.doubts_primary()).await {
            longest_backoff = longest_backoff.max(backoff());
        }
        let is_due = |it: &Keeper| {
            replaces_stream(longest_backoff, it.has_unreplayed_wal(), is_async_standby(it))
        };
        // A standby with unreplayed WAL keeps its stream for now, because PostgreSQL would open a
        // new one only at the end of the replay. But the replay can end before TCP retransmits. The
        // primary would then see no progress, and conclude that it is stuck itself. So the stream
        // is also replaced if the standby becomes idle within the backoff.
        let is_due_and_idle = |it: &Keeper| is_due(it) && it.activity() == keeper::Activity::Idle;
        let is_due_now = is_due(&hub.keeper());
        if is_due_now || hub.wait_at_most(longest_backoff, is_due_and_idle).await {
            return;
        }
    }
}

/// Forwards the connection of the slot synchronization worker while the gate is open. A promotion
/// waits for this worker, so it must not wait for a primary that is gone. The worker logs a
/// failure, and starts again after some seconds.
async fn proxy_slot_worker(
    hub: &Hub,
    gateway: &Gateway,
    worker: UnixStream,
    parameters: Parameters,
) {
    let follows = |keeper: &Keeper| matches!(keeper.gate(), Gate::Follow { .. });
    // The worker waits for the gate to open. A phase that is not steady, such as a promotion or a
    // stop, ends the wait early. If the gate is closed then, the first branch below disconnects the
    // worker at once.
    if hub.wait_at_most(SLOT_WORKER_LIMIT, |it| follows(it) || !it.phase().is_steady()).await {
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| !follows(keeper)) => {}
            _logged_by_the_worker = proxy_tool(hub, gateway, worker, parameters) => {}
        }
    }
}

/// Waits until the gate is open and the primary has accepted.
async fn connect_when_open(hub: &Hub, links: &Links, replay: &ReplayWatch) -> (Link, Gate) {
    loop {
        let (gate, primary, epoch) = hub
            .wait_for(|keeper| match keeper.gate() {
                gate @ Gate::Follow { primary, epoch } => Some((gate, primary, epoch)),
                _ => None,
            })
            .await;
        let limit = hub.failover_after() * 2;
        let purpose = Purpose::Wal { epoch };
        let dialed = tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.gate() != gate) => continue,
            dialed = with_timeout(limit, dial(hub, links, primary, purpose)) => dialed,
        };
        match dialed {
            Ok((link, _)) => return (link, gate),
            Err(why) => {
                replay.note_refused_stream();
                hub.report_result(WORK, Err(why));
            }
        }
        sleep(RETRY).await;
    }
}

/// Forwards WAL to the receiver, and its reports to the primary. Nothing passes once the state of
/// the gate differs from `gate`. A damaged record ends the stream before the receiver gets it.
async fn receive_wal(
    hub: &Hub,
    gateway: &Gateway,
    mut local: UnixStream,
    link: Link,
    gate: Gate,
) -> Result<()> {
    let instance = hub.running_instance()?;
    let mut has_reported_success = false;
    local.write_all(AUTHENTICATION_OK).await?;
    let mut receiver = ReceiverScanner::default();
    let mut sender = Scanner::default();
    // `outward` puts a validator here at each `START_REPLICATION`, and `inward` uses it.
    let incoming_wal = Cell::new(None);
    let traffic = Traffic::default();
    let if_open = |action| if hub.keeper().gate() == gate { action } else { PieceAction::End };
    // `outward` gets each *piece* (the bytes of one read) from the receiver, and `inward` each from
    // the primary. A piece from the receiver that has no status update may be a command.
    let outward = async |piece: &[u8]| {
        let Some(progress) = receiver.scan(piece) else {
            let checked = check_request(hub, gateway, gate, piece, &incoming_wal).await;
            let failed = |why| {
                hub.report_result(WORK, Err(why));
                PieceAction::End
            };
            return if_open(checked.unwrap_or_else(failed));
        };
        traffic.on_report();
        // A receiver reports new WAL twice: when it is written, and when it is flushed. The first
        // report is dropped if no commit waits for it, the second will follow (`has_more`), and the
        // piece has nothing but reports that ask for no reply (`is_alone`).
        let is_awaited = note_progress(hub, &instance, progress);
        let is_needless = !is_awaited && progress.has_more && progress.is_alone;
        if_open(if is_needless { PieceAction::Skip } else { PieceAction::Pass })
    };
    let inward = async |piece: &[u8]| {
        sender.scan(piece, |kind, body| match kind {
            tags::COPY_DATA if !has_reported_success && has_replayed_past_damage(hub, gateway) => {
                has_reported_success = true;
                hub.report_result(WORK, Ok(()));
            }
            tags::ERROR_RESPONSE => {
                match wire::error_field(body, tags::FIELD_SQLSTATE) == SLOT_IN_USE {
                    true => gateway.replay.note_refused_stream(),
                    false => hub.on_postgres_event(&instance, PostgresEvent::StreamFailed),
                }
                hub.report_result(WORK, retryable(wire::error_field(body, tags::FIELD_MESSAGE)));
            }
            // These messages end and begin the stream of one timeline. In between, the receiver
            // waits for the replay. It counts as absent then, so that `keep_replay_awake` works.
            tags::COPY_DONE | tags::COPY_BOTH_RESPONSE => {
                traffic.set_streaming(kind == tags::COPY_BOTH_RESPONSE);
                set_receiver_connected(hub, gateway, kind == tags::COPY_BOTH_RESPONSE);
            }
            _ => {}
        });
        traffic.on_arrival(piece);
        let Some(mut incoming) = incoming_wal.take() else { return if_open(PieceAction::Pass) };
        let replacement = incoming.validate_and_correct(piece).await;
        if let Some(lsn) = incoming.damaged {
            gateway.damaged_record.set(Some(lsn));
            hub.on_postgres_event(&instance, PostgresEvent::StreamFailed);
            let why = format!("its record at {lsn} is damaged; check its disk");
            hub.report_result(WORK, retryable(why));
            // The receiver would connect again at once, and fetch the same record.
            sleep(RETRY * 10).await;
            return PieceAction::End;
        }
        incoming_wal.set(Some(incoming));
        if_open(replacement.map_or(PieceAction::Pass, PieceAction::Replace))
    };
    tokio::select! {
        biased;
        ended = relay(local, link, outward, inward) => ended,
        never = traffic.watch(|event| hub.on_postgres_event(&instance, event)) => never,
    }
}

/// After a damaged record, the stream counts as working only once the replay has passed it.
fn has_replayed_past_damage(hub: &Hub, gateway: &Gateway) -> bool {
    let replayed = hub.keeper().replayed();
    gateway.damaged_record.get().is_none_or(|damaged| damaged < replayed)
}

/// If the piece is `START_REPLICATION`, prepares the validation of the new stream. Changes the
/// start LSN if the stream would leave a gap, or continue a record that may be damaged.
async fn check_request(
    hub: &Hub,
    gateway: &Gateway,
    gate: Gate,
    piece: &[u8],
    incoming_wal: &Cell<Option<IncomingWal>>,
) -> Result<PieceAction> {
    let (Gate::Follow { primary, .. }, Some(request)) = (gate, StreamRequest::in_piece(piece))
    else {
        return Ok(PieceAction::Pass);
    };
    let corrected = fork::corrected_start(hub, gateway.links, primary, &request).await?;
    let lsn = corrected.unwrap_or(request.start.lsn);
    let (new, refetch_from) =
        IncomingWal::of(hub, gateway, Position { lsn, ..request.start }).await?;
    incoming_wal.set(Some(new));
    Ok(refetch_from
        .or(corrected)
        .map_or(PieceAction::Pass, |lsn| PieceAction::Replace(request.starting_at(lsn))))
}

/// Tells the keeper how far the standby has flushed and replayed. Returns whether commits on the
/// primary may be waiting for this report.
fn note_progress(hub: &Hub, instance: &Instance, progress: StandbyStatusUpdate) -> bool {
    let position = Position { timeline: progress.timeline, lsn: progress.flushed };
    let has_replayed = progress.applied > hub.keeper().replayed();
    // With *fresh reads*, this standby must show every acknowledged commit, so commits can wait for
    // its replay too.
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

fn set_receiver_connected(hub: &Hub, gateway: &Gateway, is_connected: bool) {
    gateway.has_receiver.set(is_connected);
    hub.wake();
}

/// Wakes the startup process repeatedly while there is no WAL receiver. It would otherwise sleep
/// for `wal_retrieve_retry_interval`, and delay a failover. That setting is also the pause of a
/// failing subscription, so it must stay as it is. SIGUSR2 ends the sleep, and does nothing else
/// without the file `promote`.
pub(super) async fn keep_replay_awake(hub: &'static Hub, gateway: &'static Gateway) {
    let mut startup_pid = None;
    loop {
        let sleeps = |keeper: &Keeper| {
            matches!(keeper.phase(), Phase::Waiting | Phase::Standby) && !gateway.has_receiver.get()
        };
        let pid = hub.wait_for(|it| if sleeps(it) { hub.instance() } else { None }).await.pid;
        let is_still_its_child = startup_pid.is_some_and(|known| parent_of(known) == Some(pid));
        if !is_still_its_child {
            startup_pid = process_tree::children(pid, "startup").first().copied();
        }
        if let Some(startup_pid) = startup_pid {
            process_tree::signal(startup_pid, Signal::USR2);
        }
        sleep(RETRY / 2).await;
    }
}

/// Accepts the connections of tools. They need no open gate, because they confirm no commits.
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
            if let Err(error) = proxy_tool(hub, gateway, tool, parameters).await {
                tracing::warn!("a tool cannot reach the primary: {error}");
            }
        });
    }
}

/// Forwards a connection to the primary until it ends, or until another primary is appointed.
async fn proxy_tool(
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
    let (link, _) = with_timeout(TOOL_DIAL_LIMIT, dialed).await?;
    tool.write_all(AUTHENTICATION_OK).await?;
    let count = async |piece: &[u8]| {
        gateway.fetched_bytes.update(|bytes| bytes + piece.len() as u64);
        PieceAction::Pass
    };
    tokio::select! {
        () = hub.wait_until(|keeper| keeper.epoch() != epoch) => {
            retryable("another one is appointed")
        }
        _logged_by_the_tool = relay(tool, link, async |_| PieceAction::Pass, count) => Ok(()),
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
        // The dial never ends, and meanwhile a message arrives on the old connection.
        let overtaken = async || {
            primary.lock().await.send(&FromPrimary::Promoting).await?;
            pending().await
        };
        let message = next_message(&mut link, redial, overtaken).await;
        assert!(matches!(message, Ok(FromPrimary::Promoting)), "{message:?}");

        // Now the old connection stays silent. The first dial is refused, and the second succeeds.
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

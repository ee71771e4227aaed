//! The primary's side of the gate, the proxy through which all replication passes.
//!
//! It serves the connections of the standbys' gates: it sends *pulses* (heartbeats), and connects
//! WAL receivers and tools to PostgreSQL. It passes the standbys' flush reports to the *keeper*,
//! which makes this server's decisions, among them which commits have a quorum. Each connection
//! belongs to one *epoch*, the term of one primary.

use std::time::Duration;

use pgraft_failover::{Epoch, Position, ServerId};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::{DriftEvent, Keeper, Observation};
use pgraft_supervisor::{Gate, Input, PulseReply};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep_until};

use super::{Gateway, PieceAction, counter, reads, relay, tags};
use crate::error::Result;
use crate::hub::{Hub, NS_PER_MS};
use crate::interfaces::ArchiveInPulses;
use crate::link::protocol::{FromPrimary, Link, PulseAnswer, Purpose, Reply};
use crate::postgres::wire::{self, Parameters, ReceiverScanner, Scanner, StandbyStatusUpdate};
use crate::slots::Slots;
use crate::{files, periods, sql};

const PULSE_EVERY: Duration = Duration::from_millis(100);
/// A standby's WAL sender gets at most one of its routine reports in this time. Dropping the others
/// delays no commit: the gate reads them all, and confirms commits to PostgreSQL on a connection of
/// its own. A standby repeats its last report every second.
const REPORT_EVERY_NS: u64 = 20 * NS_PER_MS;

/// Serves a connection that only the primary of `epoch` accepts.
pub(crate) async fn serve(
    hub: &Hub,
    gateway: &Gateway,
    mut link: Link,
    from: ServerId,
    epoch: Epoch,
    purpose: Purpose,
) -> Result<()> {
    // A standby can learn from Raft that this server is chosen before it is promoted, so the
    // connection waits briefly. One for pulses is accepted already during the promotion.
    let gate = Gate::Lead { epoch };
    let limit = hub.failover_after() / 4;
    let wants_pulses = matches!(purpose, Purpose::Pulses { .. });
    let is_ready = |keeper: &Keeper| {
        keeper.gate() == gate
            || (wants_pulses && keeper.announcement() == Some(Input::Promoting(epoch)))
    };
    if !hub.wait_at_most(limit, is_ready).await {
        return link.send(&Reply::Refused("it is not the primary now".to_owned())).await;
    }
    match purpose {
        Purpose::Wal { .. } => send_wal(hub, gateway, link, from, gate).await,
        Purpose::Reads { .. } => reads::grant_leases(hub, link, from, gate).await,
        Purpose::Tool { mut parameters, .. } => {
            // Otherwise a running statement would outlive its connection.
            parameters.extend(wire::parameters(&[("client_connection_check_interval", "1s")]));
            let pass_all = async |_: &[u8]| PieceAction::Pass;
            let must_end = hub.wait_until(|keeper| keeper.gate() != gate || keeper.is_stopping());
            tokio::select! {
                biased;
                () = must_end => Ok(()),
                ended = proxy(hub, gateway, link, from, parameters, pass_all, pass_all) => ended,
            }
        }
        _ => send_pulses(hub, gateway, link, from, epoch).await,
    }
}

/// Logs in to the local PostgreSQL for the other server, and then copies both directions. `outward`
/// decides about the bytes from PostgreSQL, and `inward` about those from the other server.
async fn proxy(
    hub: &Hub,
    gateway: &Gateway,
    mut link: Link,
    from: ServerId,
    parameters: Parameters,
    outward: impl AsyncFnMut(&[u8]) -> PieceAction,
    inward: impl AsyncFnMut(&[u8]) -> PieceAction,
) -> Result<()> {
    sql::prepare_slot(hub, from).await;
    // `send_wal` logs in under the standby's name, which tells its connection from that of a tool.
    let is_receiver = parameters.get("application_name") == Some(&hub.keeper().name_of(from));
    let local = match sql::log_in(hub, parameters).await {
        Ok(local) => local,
        Err(error) => return link.send(&Reply::Refused(error.to_string())).await,
    };
    link.send(&Reply::Accepted).await?;
    link.stream.write_all(&local.greeting).await?;
    link.stream.flush().await?;
    if is_receiver {
        gateway.with_standby(from, |it| it.sender_pid = local.pid);
    }
    relay(local.stream, link, outward, inward).await
}

/// Connects a standby's WAL receiver to a WAL sender, and reads the LSNs in both directions.
async fn send_wal(
    hub: &Hub,
    gateway: &Gateway,
    link: Link,
    from: ServerId,
    gate: Gate,
) -> Result<()> {
    // The new id ends an earlier connection of this standby, which would keep its slot in use.
    let stream = Some(files::random());
    let instance = hub.running_instance()?;
    gateway.with_standby(from, |it| it.stream_id = stream);
    hub.wake();
    let is_current = || gateway.standbys().get(&from).is_some_and(|it| it.stream_id == stream);
    // PostgreSQL's shutdown waits until each connected standby has all WAL. So one that is not
    // worth the wait, for example because it lags, is disconnected.
    let delays_shutdown = |keeper: &Keeper| keeper.is_stopping() && !keeper.shutdown_awaits(from);
    let must_end = hub.wait_until(|it| it.gate() != gate || !is_current() || delays_shutdown(it));
    let name = hub.keeper().name_of(from);
    let parameters = wire::parameters(&[("replication", "true"), ("application_name", &name)]);
    let mut receiver = ReceiverScanner::default();
    let mut last_report_ns = 0;
    let mut sender = Scanner::default();
    // Each message with WAL says in its header how far the primary has flushed. The gate thus
    // learns that LSN before the standby can confirm that WAL.
    let outward = async |piece: &[u8]| {
        let mut end = None;
        sender.scan(piece, |kind, body| {
            if kind == tags::COPY_DATA && body.first() == Some(&tags::XLOG_DATA) {
                end = end.max(wire::lsn_at(body, tags::XLOG_DATA_WAL_END_AT));
            }
        });
        if let Some(end) = end {
            counter::note_own_flush(hub, gateway, &instance, end);
            // An asynchronous standby, for example, gets only WAL that a quorum already has.
            reads::until_sendable(hub, from, end).await;
        }
        PieceAction::Pass
    };
    let inward = async |piece: &[u8]| {
        let Some(progress) = receiver.scan(piece) else { return PieceAction::Pass };
        note_progress(hub, gateway, from, progress);
        // `is_alone` says that these bytes are only whole reports that ask for no reply. A shutdown
        // waits for the last report, so none is dropped then.
        if progress.is_alone
            && now_ns() - last_report_ns < REPORT_EVERY_NS
            && !hub.keeper().is_stopping()
        {
            return PieceAction::Skip;
        }
        last_report_ns = now_ns();
        PieceAction::Pass
    };
    let ended = tokio::select! {
        biased;
        () = must_end => Ok(()),
        ended = proxy(hub, gateway, link, from, parameters, outward, inward) => ended,
    };
    if is_current() {
        gateway.with_standby(from, |it| it.stream_id = None);
        hub.wake();
    }
    ended
}

/// Tells the keeper how far a standby has flushed and replayed.
fn note_progress(hub: &Hub, gateway: &Gateway, from: ServerId, progress: StandbyStatusUpdate) {
    let StandbyStatusUpdate { timeline, flushed, applied, .. } = progress;
    let report = Input::Flushed(from, Position { timeline, lsn: flushed });
    if timeline != hub.keeper().flushed().timeline {
        // A report from another timeline confirms no commit, but shows that the standby advances.
        return hub.on_input(report);
    } else if flushed > hub.keeper().flushed().lsn {
        // This gate has not sent that WAL. A standby that got it by a rewind repeats its report.
        return;
    }
    let before = gateway.with_standby(from, |follower| {
        follower.applied = applied;
        std::mem::replace(&mut follower.flushed, flushed)
    });
    if flushed > before {
        hub.on_input(report);
    }
    // The keeper is told of the replay only while a standby has a *read lease*, which makes all
    // commits wait for its replay, or before a planned switchover or restart.
    if hub.keeper().read_lease_ms() > 0 {
        hub.on_input(Input::Replayed(from, applied));
    }
    if hub.keeper().plans_hand_over() {
        hub.observe(Observation::StandbyReplayed(from, applied));
    }
    // Commits with `synchronous_commit = remote_apply` always need the replay LSN.
    counter::update_quorum_replay(hub, gateway);
}

/// Runs before and after the pulses. Waits until this server is the primary of `epoch`, and returns
/// true; during the promotion, it keeps telling the standby so. If the epoch ends or the server
/// resigns instead, it sends `Resigned` and returns false.
async fn announce_until_leading(hub: &Hub, link: &mut Link, epoch: Epoch) -> Result<bool> {
    let is_over =
        |it: &Keeper| it.epoch() != epoch || it.announcement() == Some(Input::Resigned(epoch));
    while !hub.wait_at_most(PULSE_EVERY, |it| it.gate_leads() || is_over(it)).await {
        if hub.keeper().announcement() == Some(Input::Promoting(epoch)) {
            link.send(&FromPrimary::Promoting).await?;
        }
    }
    if !is_over(&hub.keeper()) {
        return Ok(true);
    }
    link.send(&FromPrimary::Resigned).await.map(|()| false)
}

/// Sends pulses to a standby, and reads its answers, while this server is the primary of `epoch`.
async fn send_pulses(
    hub: &Hub,
    gateway: &Gateway,
    mut link: Link,
    to: ServerId,
    epoch: Epoch,
) -> Result<()> {
    link.send(&Reply::Accepted).await?;
    if !announce_until_leading(hub, &mut link, epoch).await? {
        return Ok(());
    }
    // `wal()` has the end of each timeline, as read before the promotion. Its last entry is thus
    // where the new timeline begins, and the list is the content of that timeline's history file.
    let history = hub.keeper().wal().0.clone();
    link.send(&FromPrimary::History(history)).await?;
    let mut due = Instant::now();
    // The serving port is `Some` while PostgreSQL takes transactions. A change causes a pulse at
    // once.
    let mut announced_port = None;
    let mut urgent_until = Some(due + PULSE_EVERY * 5);
    loop {
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.gate() != Gate::Lead { epoch }) => {
                return announce_until_leading(hub, &mut link, epoch).await.map(drop);
            }
            () = link.readable() => {
                note_answer(hub, gateway, to, epoch, &link.receive().await?);
                urgent_until = None;
                continue;
            }
            () = hub.wait_until(|keeper| keeper.serving_port() != announced_port) => {}
            () = sleep_until(due) => {}
        }
        announced_port = hub.keeper().serving_port();
        // Clients of a new primary wait for the first answer, which the standby gives only once it
        // follows this primary. So the first pulses are more frequent.
        let is_urgent =
            announced_port.is_none() && urgent_until.is_some_and(|until| Instant::now() < until);
        due = periods::next(if is_urgent { PULSE_EVERY / 10 } else { PULSE_EVERY });
        if let Some(pulse) = next_pulse(hub, gateway.slots, gateway.archive, to) {
            link.send(&pulse).await?;
        }
    }
}

fn next_pulse(
    hub: &Hub,
    slots: &Slots,
    archive: &dyn ArchiveInPulses,
    to: ServerId,
) -> Option<FromPrimary> {
    let keeper = hub.keeper();
    let pulse = keeper.supervisor()?.pulse()?;
    Some(FromPrimary::Pulse {
        sent_ns: now_ns(),
        end: pulse.wal.end(),
        checkpointed: pulse.checkpointed,
        is_established: pulse.is_established,
        archived: keeper.persistent_state().archived,
        lacks_wal: archive.lacks_wal_of(to),
        archives: archive.archives(),
        slots: slots.primary_slots(),
        serves_at: keeper.serving_port(),
        defects: keeper.served_defects(),
        confirmed: keeper.commit_lsn(),
        progress: keeper.activity(),
    })
}

/// Passes a standby's answer to the keeper. Answers extend the primary's *lease*, the time for
/// which it may serve clients, counted from the sending of the pulse. A *blank* standby may lack
/// commits that it has confirmed. An *intact* one has no defect, such as a missing library.
fn note_answer(hub: &Hub, gateway: &Gateway, from: ServerId, epoch: Epoch, answered: &PulseAnswer) {
    let PulseAnswer { sent_ns, caught_up, has_pool, is_intact, is_blank, progress } = *answered;
    hub.observe(Observation::PeerActivity(from, progress));
    hub.observe(Observation::StandbyBlank { from, is_blank });
    if let Some(is_intact) = is_intact {
        hub.observe(Observation::Drift(DriftEvent::StandbyIntact { from, is_intact }));
    }
    gateway.with_standby(from, |it| it.has_pool = has_pool);
    hub.observe(Observation::StandbyReplayed(from, gateway.with_standby(from, |it| it.applied)));
    let answer = PulseReply { epoch, caught_up };
    hub.on_aged_input(sent_ns, |age_ms| Input::PulseAnswered { from, age_ms, answer });
}

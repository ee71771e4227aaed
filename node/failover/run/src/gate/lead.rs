//! The gate of the primary: sends pulses and WAL, and counts what the standbys have flushed.

use std::time::Duration;

use pgraft_failover::{Epoch, Position, ServerId};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::{DriftEvent, Keeper, Observation};
use pgraft_supervisor::{Gate, Input, PulseReply};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep_until};

use super::{Gateway, Passage, carry, counter, reads};
use crate::error::Result;
use crate::hub::{Hub, NS_PER_MS};
use crate::interfaces::ArchiveInPulses;
use crate::link::protocol::{FromPrimary, Link, PulseAnswer, Purpose, Reply};
use crate::postgres::wire::{self, Parameters, ReceiverScanner, Scanner, StandbyStatusUpdate};
use crate::slots::Slots;
use crate::{files, rhythm, sql};

const PULSE_EVERY: Duration = Duration::from_millis(100);
/// No commit waits for the WAL sender of a standby, so it gets at most one report in this time. A
/// standby repeats its last report every second.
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
    // A standby can learn of the appointment before the promotion.
    let (gate, limit) = (Gate::Lead { epoch }, hub.failover_after() / 4);
    let wants_pulses = matches!(purpose, Purpose::Pulses { .. });
    let is_ready = |it: &Keeper| {
        it.gate() == gate || (wants_pulses && it.announcement() == Some(Input::Promoting(epoch)))
    };
    if !hub.wait_at_most(limit, is_ready).await {
        return link.send(&Reply::Refused("it is not the primary now".to_owned())).await;
    }
    match purpose {
        Purpose::Wal { .. } => send_wal(hub, gateway, link, from, gate).await,
        Purpose::Reads { .. } => reads::lend(hub, link, from, gate).await,
        Purpose::Tool { mut parameters, .. } => {
            // Otherwise a running statement would outlive its connection.
            parameters.extend(wire::parameters(&[("client_connection_check_interval", "1s")]));
            let all = async |_: &[u8]| Passage::Pass;
            let must_end = hub.wait_until(|keeper| keeper.gate() != gate || keeper.is_stopping());
            tokio::select! {
                biased;
                () = must_end => Ok(()),
                ended = pass(hub, gateway, link, from, parameters, all, all) => ended,
            }
        }
        _ => send_pulses(hub, gateway, link, from, epoch).await,
    }
}

/// Connects the other side with PostgreSQL.
async fn pass(
    hub: &Hub,
    gateway: &Gateway,
    mut link: Link,
    from: ServerId,
    parameters: Parameters,
    outward: impl AsyncFnMut(&[u8]) -> Passage,
    inward: impl AsyncFnMut(&[u8]) -> Passage,
) -> Result<()> {
    sql::prepare_slot(hub, from).await;
    let is_receiver = parameters.get("application_name") == Some(&hub.keeper().name_of(from));
    let local = match sql::log_in(hub, parameters).await {
        Ok(local) => local,
        Err(trouble) => return link.send(&Reply::Refused(trouble.to_string())).await,
    };
    link.send(&Reply::Accepted).await?;
    link.0.write_all(&local.greeting).await?;
    link.0.flush().await?;
    if is_receiver {
        gateway.follower(from, |it| it.sender = local.pid);
    }
    carry(local.stream, link, outward, inward).await
}

async fn send_wal(
    hub: &Hub,
    gateway: &Gateway,
    link: Link,
    from: ServerId,
    gate: Gate,
) -> Result<()> {
    // An earlier connection of this standby would keep its slot.
    let stream = Some(files::random());
    let instance = hub.running_instance()?;
    gateway.follower(from, |it| it.stream = stream);
    hub.wake();
    let is_current = || gateway.followers().get(&from).is_some_and(|it| it.stream == stream);
    // A shutdown waits until each standby that is connected has all WAL.
    let delays = |keeper: &Keeper| keeper.is_stopping() && !keeper.shutdown_awaits(from);
    let must_end = hub.wait_until(|it| it.gate() != gate || !is_current() || delays(it));
    let name = hub.keeper().name_of(from);
    let parameters = wire::parameters(&[("replication", "true"), ("application_name", &name)]);
    let (mut receiver, mut passed_ns) = (ReceiverScanner::default(), 0);
    let mut sender = Scanner::default();
    // A receiver uses only whole messages, and each has the end of the primary's flushed WAL.
    let outward = async |piece: &[u8]| {
        let mut end = None;
        sender.scan(piece, |kind, body| {
            end = end.max(wire::lsn_at(body, 9).filter(|_| kind == b'd' && body[0] == b'w'));
        });
        if let Some(end) = end {
            counter::note_own(hub, gateway, &instance, end);
            reads::until_sendable(hub, from, end).await;
        }
        Passage::Pass
    };
    let inward = async |piece: &[u8]| {
        let Some(progress) = receiver.scan(piece) else { return Passage::Pass };
        note_progress(hub, gateway, from, progress);
        if progress.is_alone
            && now_ns() - passed_ns < REPORT_EVERY_NS
            && !hub.keeper().is_stopping()
        {
            return Passage::Skip;
        }
        passed_ns = now_ns();
        Passage::Pass
    };
    let ended = tokio::select! {
        biased;
        () = must_end => Ok(()),
        ended = pass(hub, gateway, link, from, parameters, outward, inward) => ended,
    };
    if is_current() {
        gateway.follower(from, |it| it.stream = None);
        hub.wake();
    }
    ended
}

fn note_progress(hub: &Hub, gateway: &Gateway, from: ServerId, progress: StandbyStatusUpdate) {
    let StandbyStatusUpdate { timeline, flushed, applied, .. } = progress;
    let report = Input::Flushed(from, Position { timeline, lsn: flushed });
    if timeline != hub.keeper().flushed().timeline {
        // It counts for no commit, but shows that the standby gets on.
        return hub.on_input(report);
    } else if flushed > hub.keeper().flushed().lsn {
        // This gate has not sent that WAL. A standby that got it by a rewind repeats its report.
        return;
    }
    let before = gateway.follower(from, |follower| {
        follower.applied = applied;
        std::mem::replace(&mut follower.flushed, flushed)
    });
    if flushed > before {
        hub.on_input(report);
    }
    if hub.keeper().read_lease_ms() > 0 {
        hub.on_input(Input::Replayed(from, applied));
    }
    if hub.keeper().plans_hand_over() {
        hub.observe(Observation::Applied(from, applied));
    }
    counter::note_applied(hub, gateway);
}

/// Repeats what the keeper says instead of pulses. Returns whether the pulses begin.
async fn send_signs(hub: &Hub, link: &mut Link, epoch: Epoch) -> Result<bool> {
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

async fn send_pulses(
    hub: &Hub,
    gateway: &Gateway,
    mut link: Link,
    to: ServerId,
    epoch: Epoch,
) -> Result<()> {
    link.send(&Reply::Accepted).await?;
    if !send_signs(hub, &mut link, epoch).await? {
        return Ok(());
    }
    // The WAL that was read before the promotion ends where the new timeline begins.
    let history = hub.keeper().wal().0.clone();
    link.send(&FromPrimary::History(history)).await?;
    let (mut due, mut served_at) = (Instant::now(), None);
    let mut urgent_until = Some(due + PULSE_EVERY * 5);
    loop {
        tokio::select! {
            biased;
            () = hub.wait_until(|keeper| keeper.gate() != Gate::Lead { epoch }) => {
                return send_signs(hub, &mut link, epoch).await.map(drop);
            }
            () = link.readable() => {
                note_answer(hub, gateway, to, epoch, &link.receive().await?);
                urgent_until = None;
                continue;
            }
            () = hub.wait_until(|keeper| keeper.serving_port() != served_at) => {}
            () = sleep_until(due) => {}
        }
        served_at = hub.keeper().serving_port();
        // The writers wait for the first answer, which the standby gives only when it follows.
        let is_urgent = served_at.is_none() && Some(Instant::now()) < urgent_until;
        due = rhythm::next(if is_urgent { PULSE_EVERY / 10 } else { PULSE_EVERY });
        if let Some(pulse) = pulse(hub, gateway.slots, gateway.archive, to) {
            link.send(&pulse).await?;
        }
    }
}

fn pulse(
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
        progress: keeper.progress(),
    })
}

fn note_answer(hub: &Hub, gateway: &Gateway, from: ServerId, epoch: Epoch, answered: &PulseAnswer) {
    let PulseAnswer { sent_ns, caught_up, has_pool, is_intact, is_blank, progress } = *answered;
    hub.observe(Observation::Progress(from, progress));
    hub.observe(Observation::Blank(from, is_blank));
    if let Some(is_intact) = is_intact {
        hub.observe(Observation::Drift(DriftEvent::Standby(from, is_intact)));
    }
    gateway.follower(from, |it| it.has_pool = has_pool);
    hub.observe(Observation::Applied(from, gateway.follower(from, |it| it.applied)));
    let answer = PulseReply { epoch, caught_up };
    hub.on_aged_input(sent_ns, |age_ms| Input::PulseAnswered { from, age_ms, answer });
}

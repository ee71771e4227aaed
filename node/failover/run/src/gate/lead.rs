//! The gate of the primary: sends pulses and WAL, and counts what the standbys have flushed.

use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::keeper::{DriftNews, Keeper, News};
use pgraft_supervisor::{Answer, Gate, Input};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep_until};

use super::{Gateway, Passage, carry, counter, reads};
use crate::hub::NS_PER_MS;
use crate::link::protocol::{Answered, FromPrimary, Link, Purpose, Reply};
use crate::postgres::wire::{self, Parameters, Progress, Receiver, Scanner};
use crate::trouble::Result;
use crate::{files, rhythm, sql};

const PULSE_EVERY: Duration = Duration::from_millis(100);
/// No commit waits for the WAL sender of a standby, so it gets at most one report in this time. A
/// standby repeats its last report every second.
const REPORT_EVERY_NS: u64 = 20 * NS_PER_MS;

/// Serves a connection that only the primary of `epoch` accepts.
pub(crate) async fn serve(
    server: &Gateway,
    mut link: Link,
    from: ServerId,
    epoch: u64,
    purpose: Purpose,
) -> Result<()> {
    // A standby can learn of the appointment before the promotion.
    let (gate, limit) = (Gate::Lead { epoch }, server.failover_after() / 4);
    let wants_pulses = matches!(purpose, Purpose::Pulses { .. });
    let is_ready = |it: &Keeper| {
        it.gate() == gate || (wants_pulses && it.sign() == Some(Input::Promoting(epoch)))
    };
    if !server.within(limit, is_ready).await {
        return link.send(&Reply::Refused("it is not the primary now".to_owned())).await;
    }
    match purpose {
        Purpose::Wal { .. } => send_wal(server, link, from, gate).await,
        Purpose::Reads { .. } => reads::lend(server, link, from, gate).await,
        Purpose::Tool { mut parameters, .. } => {
            // Otherwise a running statement would outlive its connection.
            parameters.extend(wire::parameters(&[("client_connection_check_interval", "1s")]));
            let all = async |_: &[u8]| Passage::Pass;
            let must_end = server.when(|keeper| keeper.gate() != gate || keeper.is_stopping());
            tokio::select! {
                biased;
                () = must_end => Ok(()),
                ended = pass(server, link, from, parameters, all, all) => ended,
            }
        }
        _ => send_pulses(server, link, from, epoch).await,
    }
}

/// Connects the other side with PostgreSQL.
async fn pass(
    server: &Gateway,
    mut link: Link,
    from: ServerId,
    parameters: Parameters,
    outward: impl AsyncFnMut(&[u8]) -> Passage,
    inward: impl AsyncFnMut(&[u8]) -> Passage,
) -> Result<()> {
    sql::prepare_slot(server, from).await;
    let is_receiver = parameters.get("application_name") == Some(&server.keeper().name_of(from));
    let local = match sql::log_in(server, parameters).await {
        Ok(local) => local,
        Err(trouble) => return link.send(&Reply::Refused(trouble.to_string())).await,
    };
    link.send(&Reply::Accepted).await?;
    link.0.write_all(&local.greeting).await?;
    link.0.flush().await?;
    if is_receiver {
        server.follower(from, |it| it.sender = local.pid);
    }
    carry(local.stream, link, outward, inward).await
}

async fn send_wal(server: &Gateway, link: Link, from: ServerId, gate: Gate) -> Result<()> {
    // An earlier connection of this standby would keep its slot.
    let stream = Some(files::random());
    let instance = server.running()?;
    server.follower(from, |it| it.stream = stream);
    server.wake();
    let is_current = || server.followers().get(&from).is_some_and(|it| it.stream == stream);
    // A shutdown waits until each standby that is connected has all WAL.
    let delays = |keeper: &Keeper| keeper.is_stopping() && !keeper.awaits(from);
    let must_end = server.when(|it| it.gate() != gate || !is_current() || delays(it));
    let name = server.keeper().name_of(from);
    let parameters = wire::parameters(&[("replication", "true"), ("application_name", &name)]);
    let (mut receiver, mut passed_ns) = (Receiver::default(), 0);
    let mut sender = Scanner::default();
    // A receiver uses only whole messages, and each has the end of the primary's flushed WAL.
    let outward = async |piece: &[u8]| {
        let mut end = None;
        sender.scan(piece, |kind, body| {
            end = end.max(wire::number_at(body, 9).filter(|_| kind == b'd' && body[0] == b'w'));
        });
        if let Some(end) = end {
            counter::note_own(server, &instance, end);
            reads::until_sendable(server, from, end).await;
        }
        Passage::Pass
    };
    let inward = async |piece: &[u8]| {
        let Some(progress) = receiver.scan(piece) else { return Passage::Pass };
        note_progress(server, from, progress);
        if progress.is_alone
            && now_ns() - passed_ns < REPORT_EVERY_NS
            && !server.keeper().is_stopping()
        {
            return Passage::Skip;
        }
        passed_ns = now_ns();
        Passage::Pass
    };
    let ended = tokio::select! {
        biased;
        () = must_end => Ok(()),
        ended = pass(server, link, from, parameters, outward, inward) => ended,
    };
    if is_current() {
        server.follower(from, |it| it.stream = None);
        server.wake();
    }
    ended
}

fn note_progress(server: &Gateway, from: ServerId, progress: Progress) {
    let Progress { timeline, flushed, applied, .. } = progress;
    let report = Input::Flushed(from, Position { timeline, lsn: flushed });
    if timeline != server.keeper().flushed().timeline {
        // It counts for no commit, but shows that the standby gets on.
        return server.step(report);
    } else if flushed > server.keeper().flushed().lsn {
        // This gate has not sent that WAL. A standby that got it by a rewind repeats its report.
        return;
    }
    let before = server.follower(from, |follower| {
        follower.applied = applied;
        std::mem::replace(&mut follower.flushed, flushed)
    });
    if flushed > before {
        server.step(report);
    }
    if server.keeper().lent_ms() > 0 {
        server.step(Input::Replayed(from, applied));
    }
    if server.keeper().plans_hand_over() {
        server.learn(News::Applied(from, applied));
    }
    counter::note_applied(server);
}

/// Repeats what the keeper says instead of pulses. Returns whether the pulses begin.
async fn send_signs(server: &Gateway, link: &mut Link, epoch: u64) -> Result<bool> {
    let is_over = |it: &Keeper| it.epoch() != epoch || it.sign() == Some(Input::Resigned(epoch));
    while !server.within(PULSE_EVERY, |it| it.leads() || is_over(it)).await {
        if server.keeper().sign() == Some(Input::Promoting(epoch)) {
            link.send(&FromPrimary::Promoting).await?;
        }
    }
    if !is_over(&server.keeper()) {
        return Ok(true);
    }
    link.send(&FromPrimary::Resigned).await.map(|()| false)
}

async fn send_pulses(server: &Gateway, mut link: Link, to: ServerId, epoch: u64) -> Result<()> {
    link.send(&Reply::Accepted).await?;
    if !send_signs(server, &mut link, epoch).await? {
        return Ok(());
    }
    // The WAL that was read before the promotion ends where the new timeline begins.
    let history = server.keeper().wal().0.clone();
    link.send(&FromPrimary::History(history)).await?;
    let (mut due, mut served_at) = (Instant::now(), None);
    let mut urgent_until = Some(due + PULSE_EVERY * 5);
    loop {
        tokio::select! {
            biased;
            () = server.when(|keeper| keeper.gate() != Gate::Lead { epoch }) => {
                return send_signs(server, &mut link, epoch).await.map(drop);
            }
            () = link.readable() => {
                note_answer(server, to, epoch, &link.receive().await?);
                urgent_until = None;
                continue;
            }
            () = server.when(|keeper| keeper.serves_at() != served_at) => {}
            () = sleep_until(due) => {}
        }
        served_at = server.keeper().serves_at();
        // The writers wait for the first answer, which the standby gives only when it follows.
        let is_urgent = served_at.is_none() && Some(Instant::now()) < urgent_until;
        due = rhythm::next(if is_urgent { PULSE_EVERY / 10 } else { PULSE_EVERY });
        if let Some(pulse) = pulse(server, to) {
            link.send(&pulse).await?;
        }
    }
}

fn pulse(server: &Gateway, to: ServerId) -> Option<FromPrimary> {
    let keeper = server.keeper();
    let pulse = keeper.supervisor()?.pulse()?;
    Some(FromPrimary::Pulse {
        sent_ns: now_ns(),
        end: pulse.wal.end(),
        checkpointed: pulse.checkpointed,
        is_established: pulse.is_established,
        archived: keeper.notes().archived,
        lacks_wal: server.lacks_wal_of(to),
        archives: server.archives(),
        slots: server.primary_slots(),
        serves_at: keeper.serves_at(),
        defects: keeper.served_defects(),
        confirmed: keeper.durable(),
        progress: keeper.progress(),
    })
}

fn note_answer(server: &Gateway, from: ServerId, epoch: u64, answered: &Answered) {
    let Answered { sent_ns, caught_up, has_pool, is_intact, is_blank, progress } = *answered;
    server.learn(News::Progress(from, progress));
    server.learn(News::Blank(from, is_blank));
    if let Some(is_intact) = is_intact {
        server.learn(News::Drift(DriftNews::Standby(from, is_intact)));
    }
    server.follower(from, |it| it.has_pool = has_pool);
    server.learn(News::Applied(from, server.follower(from, |it| it.applied)));
    let answer = Answer { epoch, caught_up };
    server.step_aged(sent_ns, |age_ms| Input::Answered { from, age_ms, answer });
}

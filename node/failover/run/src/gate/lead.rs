//! The gate of the primary: sends pulses and WAL, and counts what the standbys have flushed. Every
//! server also answers questions about its status here.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::control::lsn_text;
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::{Answer, Gate, Input, Phase};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until};

use super::protocol::{Answered, FromPrimary, Link, Purpose, Reply, Size, greet};
use super::{Passage, RETRY, carry, counter, reads, segments};
use crate::config::inspection;
use crate::layout::{self, Layout};
use crate::postgres::wire::{self, Parameters, Progress, Receiver, Scanner};
use crate::server::{NS_PER_MS, Server, State};
use crate::trouble::Result;
use crate::{control, directory, files, pool, sql};

const PULSE_EVERY: Duration = Duration::from_millis(100);
/// A commit that changes nothing, and does not wait for the standby that asks for it.
const FLUSH: &str = "SET pgraft.async_commits = allow; SET synchronous_commit = local; \
                     SELECT pg_logical_emit_message(true, 'pgraft', '')";
/// No commit waits for the WAL sender of a standby, so it gets at most one report in this time. A
/// standby repeats its last report every second.
const REPORT_EVERY_NS: u64 = 20 * NS_PER_MS;
/// The limit for connections that are open at the same time. Each needs two file descriptors.
const CONNECTIONS_MAX: usize = 256;

pub(super) async fn serve(server: Rc<Server>, listener: TcpListener) {
    let connections = Rc::new(());
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        let (server, counted) = (Rc::clone(&server), Rc::clone(&connections));
        if Rc::strong_count(&counted) <= CONNECTIONS_MAX {
            spawn_local(async move {
                // The other side logs it.
                if let Err(trouble) = answer(&server, stream).await {
                    tracing::debug!(%peer, "a connection to the gate has ended: {trouble}");
                }
                drop(counted);
            });
        }
    }
}

async fn answer(server: &Server, stream: TcpStream) -> Result<()> {
    let (mut link, from, purpose) = greet(server, stream).await?;
    let (Purpose::Pulses { epoch }
    | Purpose::Wal { epoch }
    | Purpose::Reads { epoch }
    | Purpose::Tool { epoch, .. }) = purpose
    else {
        let reply = match purpose {
            Purpose::Size => size(server).await,
            Purpose::Archive => return segments::fetch(server, link, from).await,
            Purpose::Flush => reply_to(sql::run(server, FLUSH).await),
            Purpose::Approach(lsn) => {
                let is_before = format!("pg_current_wal_insert_lsn() < '{}'", lsn_text(lsn));
                let switch = format!("SELECT pg_switch_wal() WHERE {is_before}; {FLUSH}");
                reply_to(sql::run(server, &switch).await)
            }
            Purpose::Reinit => reply_to(crate::life::order_copy(server)),
            Purpose::Values => Reply::Values(inspection::everything(server).await),
            Purpose::Pause(at) => {
                pool::ask(server, at);
                link.send(&Reply::Accepted).await?;
                pool::until_done(server).await;
                return Ok(());
            }
            _ => Reply::Status(control::status::own(server).into()),
        };
        return link.send(&reply).await;
    };
    // A standby can learn of the appointment before the promotion.
    let (gate, limit) = (Gate::Lead { epoch }, server.state().failover_after() / 4);
    let wants_pulses = matches!(purpose, Purpose::Pulses { .. });
    let is_ready =
        |it: &State| it.present.gate == gate || (wants_pulses && is_promoting(it, epoch));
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
            let must_end = server.when(|state| state.present.gate != gate || state.is_stopping());
            tokio::select! {
                biased;
                () = must_end => Ok(()),
                ended = pass(server, link, from, parameters, all, all) => ended,
            }
        }
        _ => send_pulses(server, link, from, epoch).await,
    }
}

fn reply_to(done: Result<()>) -> Reply {
    done.map_or_else(|why| Reply::Refused(why.to_string()), |()| Reply::Accepted)
}

fn is_promoting(state: &State, epoch: u64) -> bool {
    state.epoch() == epoch && state.phase == Phase::Promoting
}

async fn size(server: &Server) -> Reply {
    let pgdata = server.options.pgdata.clone();
    let measure = move || {
        let layout = Layout::of(&pgdata, 0);
        layout.remove_lost_and_found();
        let links = layout.links.into_iter().filter(|(link, _)| link != directory::WAL);
        let links = links.filter_map(|(link, folder)| {
            let text = std::fs::read_link(pgdata.join(&link)).ok()?;
            Some((link, (text, layout::identity(&folder))))
        });
        let links: BTreeMap<_, _> = links.collect();
        let names = directory::contents(&pgdata).unwrap_or_default().into_iter();
        let sizes = names.filter(|it| it != directory::WAL).map(|it| files::size(&pgdata.join(it)));
        let tablespaces = links.values().map(|(text, _)| text.clone()).collect();
        Size { bytes: sizes.sum(), tablespaces, links }
    };
    let leads = server.state().leads();
    match leads {
        true => Reply::Size(files::aside(measure).await),
        false => Reply::Refused("it is not the primary now".to_owned()),
    }
}

/// Connects the other side with PostgreSQL.
async fn pass(
    server: &Server,
    mut link: Link,
    from: ServerId,
    parameters: Parameters,
    outward: impl AsyncFnMut(&[u8]) -> Passage,
    inward: impl AsyncFnMut(&[u8]) -> Passage,
) -> Result<()> {
    sql::prepare_slot(server, from).await;
    let is_receiver = parameters.get("application_name") == Some(&server.state().name_of(from));
    let local = match sql::log_in(server, parameters).await {
        Ok(local) => local,
        Err(trouble) => return link.send(&Reply::Refused(trouble.to_string())).await,
    };
    link.send(&Reply::Accepted).await?;
    link.0.write_all(&local.greeting).await?;
    link.0.flush().await?;
    if is_receiver {
        server
            .change_quietly(|it| it.present.followers.entry(from).or_default().sender = local.pid);
    }
    carry(local.stream, link, outward, inward).await
}

async fn send_wal(server: &Server, link: Link, from: ServerId, gate: Gate) -> Result<()> {
    // An earlier connection of this standby would keep its slot.
    let stream = Some(crate::random());
    server.change(|state| state.present.followers.entry(from).or_default().stream = stream);
    let is_current = |state: &State| {
        state.present.followers.get(&from).is_some_and(|follower| follower.stream == stream)
    };
    // A shutdown waits until each standby has all WAL.
    let delays = |state: &State| state.is_stopping() && !state.is_near(from);
    let must_end = server.when(|it| it.present.gate != gate || !is_current(it) || delays(it));
    let name = server.state().name_of(from);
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
            counter::note_own(server, end);
            reads::until_sendable(server, from, end).await;
        }
        Passage::Pass
    };
    let inward = async |piece: &[u8]| {
        let Some(progress) = receiver.scan(piece) else { return Passage::Pass };
        note_progress(server, from, progress);
        if progress.is_alone
            && now_ns() - passed_ns < REPORT_EVERY_NS
            && !server.state().is_stopping()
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
    if is_current(&server.state()) {
        server.change(|state| state.present.followers.entry(from).or_default().stream = None);
    }
    ended
}

fn note_progress(
    server: &Server,
    from: ServerId,
    Progress { timeline, flushed, applied, .. }: Progress,
) {
    if timeline != server.state().present.flushed.timeline {
        return;
    }
    let before = server.change_quietly(|state| {
        let follower = state.present.followers.entry(from).or_default();
        follower.applied = applied;
        std::mem::replace(&mut follower.flushed, flushed)
    });
    if flushed > before {
        // PostgreSQL sends only what it has flushed.
        counter::note_own(server, flushed);
        server.step(Input::Flushed(from, Position { timeline, lsn: flushed }));
    }
    if server.state().lent_until_ns > 0 {
        server.step(Input::Replayed(from, applied));
    }
    counter::note_applied(server);
}

async fn send_pulses(server: &Server, mut link: Link, to: ServerId, epoch: u64) -> Result<()> {
    link.send(&Reply::Accepted).await?;
    while !server.within(PULSE_EVERY, |state| !is_promoting(state, epoch)).await {
        if !server.state().ailments().hangs {
            link.send(&FromPrimary::Promoting).await?;
        }
    }
    // The WAL that was read before the promotion ends where the new timeline begins.
    let history = server.state().present.wal.0.clone();
    link.send(&FromPrimary::History(history)).await?;
    let (began, mut due, mut served_at) = (Instant::now(), Instant::now(), None);
    loop {
        tokio::select! {
            biased;
            () = server.when(|state| state.present.gate != Gate::Lead { epoch }) => {
                return resign(server, link, epoch).await;
            }
            () = link.readable() => {
                note_answer(server, to, epoch, &link.receive().await?);
                continue;
            }
            () = server.when(|_| server.serves_at() != served_at) => {}
            () = sleep_until(due) => {}
        }
        served_at = server.serves_at();
        // The writers wait for the first answer, which the standby gives only when it follows.
        let is_urgent = served_at.is_none() && began.elapsed() < PULSE_EVERY * 5;
        due = Instant::now() + if is_urgent { PULSE_EVERY / 10 } else { PULSE_EVERY };
        if let Some(pulse) = pulse(server, to) {
            link.send(&pulse).await?;
        }
    }
}

fn pulse(server: &Server, to: ServerId) -> Option<FromPrimary> {
    let State { present, archived, .. } = &*server.state();
    let pulse = present.supervisor.as_ref()?.pulse()?;
    Some(FromPrimary::Pulse {
        sent_ns: now_ns(),
        end: pulse.wal.end(),
        checkpointed: pulse.checkpointed,
        is_established: pulse.is_established,
        archived: *archived,
        lacks_wal: present.backlog.lacking(to).next().is_some(),
        slots: present.slots.clone(),
        serves_at: server.serves_at(),
    })
}

async fn resign(server: &Server, mut link: Link, epoch: u64) -> Result<()> {
    let is_over = |it: &State| it.epoch() != epoch || !it.returns() || it.ailments().hangs;
    while !server.within(PULSE_EVERY, is_over).await {
        link.send(&FromPrimary::Promoting).await?;
    }
    server.when(|state| state.lent().is_zero() || state.epoch() != epoch).await;
    link.send(&FromPrimary::Resigned).await
}

fn note_answer(server: &Server, from: ServerId, epoch: u64, answered: &Answered) {
    let Answered { sent_ns, caught_up, has_pool } = *answered;
    server.change_quietly(|it| it.present.followers.entry(from).or_default().has_pool = has_pool);
    // In the other order, a pause of this process would make the lease longer.
    server.pass_time();
    let age_ms = now_ns().saturating_sub(sent_ns).div_ceil(NS_PER_MS);
    let (age_ms, answer) = (age_ms.try_into().unwrap_or(u32::MAX), Answer { epoch, caught_up });
    server.step_now(Input::Answered { from, age_ms, answer });
}

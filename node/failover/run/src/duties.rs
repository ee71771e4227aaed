//! What is done again and again, whatever the role.

use std::rc::Rc;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{Command, Member, Position, VOTERS_MAX};
use pgraft_supervisor::{PROBE_MS, Phase};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::config::{inspection, jobs};
use crate::gate::segments;
use crate::life::start;
use crate::notes::{Condition, Notes};
use crate::postgres::family;
use crate::postgres::records::PAGE_HEADERS;
use crate::server::{Server, State};
use crate::trouble::{Repeated, Result, Trouble};
use crate::{archive, files, fork, probes, slots, sql};

const TICK: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn start(tasks: &mut JoinSet<()>, server: &Rc<Server>) {
    tasks.spawn_local(tick(Rc::clone(server)));
    tasks.spawn_local(register(Rc::clone(server)));
    tasks.spawn_local(look_up_gates(Rc::clone(server)));
    repeat(tasks, server, SECOND, "probe of the disk", probes::disk);
    repeat(tasks, server, SECOND, "probe for a shutdown", probes::shutdown);
    repeat(
        tasks,
        server,
        Duration::from_millis(PROBE_MS.into()),
        "probe of PostgreSQL",
        probes::postmaster,
    );
    repeat(tasks, server, SECOND, "note of the folders", probes::prove_readiness);
    tasks.spawn_local(jobs::follow_plan(Rc::clone(server)));
    let (mut patience, mut seen) = Default::default();
    let oversee = async move |server: &Server| jobs::oversee(server, &mut patience).await;
    repeat(tasks, server, SECOND, "the settings of the cluster", oversee);
    repeat(tasks, server, SECOND, "the settings of the cluster", jobs::keep_included);
    let refresh = async move |server: &Server| inspection::refresh(server, &mut seen).await;
    repeat(tasks, server, SECOND, "search for pending restarts", refresh);
    tasks.spawn_local(hurry_replay(Rc::clone(server)));
    let mut sightings = 0;
    let watch = async move |server: &Server| fork::watch(server, &mut sightings).await;
    repeat(tasks, server, SECOND, "check of the replay", watch);
    let (mut followed, mut epoch) = (None, 0);
    let follow = async move |server: &Server| slots::follow(server, &mut followed).await;
    repeat(tasks, server, SECOND, "copies of physical slots", follow);
    let advance = async move |server: &Server| slots::advance_originals(server, &mut epoch).await;
    repeat(tasks, server, SECOND, "copies of logical slots", advance);
    repeat(tasks, server, SECOND * 2, "removal of a server", forget_removed);
    repeat(tasks, server, SECOND * 5, "the gate keeps its certificates", reload_certificates);
    repeat(tasks, server, SECOND, "check of the connections", check_peers);
    repeat(tasks, server, SECOND * 5, "delay of the archive", measure_archive_delay);
    repeat(tasks, server, SECOND, "inherited files of the archive", archive::watch);
    repeat(tasks, server, SECOND, "WAL for the primary's archive", offer_wal);
    let mut kept = None;
    let keep = async move |server: &Server| archive::keep_wal(server, &mut kept).await;
    repeat(tasks, server, SECOND, "the slot for the archive", keep);
    let mut inserted = Position::default();
    let watch = async move |server: &Server| watch_replay(server, &mut inserted).await;
    repeat(tasks, server, SECOND, "note of the position", watch);
}

/// Looks up the names of all gates in advance, because DNS may fail together with the primary.
async fn look_up_gates(server: Rc<Server>) {
    loop {
        let cluster = server.state().cluster.clone();
        for member in cluster.iter().flat_map(|it| it.members.values()) {
            let _logged_by_the_one_who_dials = server.resolver.resolve(&member.gate).await;
        }
        sleep(SECOND * 3).await;
    }
}

/// Without a WAL receiver, the replay sleeps for `wal_retrieve_retry_interval`, which would delay a
/// takeover. That setting is also the pause of a failing subscription, so it must stay as it is.
/// SIGUSR2 ends the sleep, and does nothing else without the file `promote`.
async fn hurry_replay(server: Rc<Server>) {
    let mut replay = None;
    loop {
        let sleeps =
            |it: &State| matches!(it.phase, Phase::Waiting | Phase::Standby) && !it.has_receiver;
        let pid = server.until(|it| Some(it.process.as_ref().filter(|_| sleeps(it))?.pid)).await;
        replay = replay.filter(|known| family::parent_of(*known) == Some(pid));
        replay = replay.or_else(|| family::children(pid, "startup").first().copied());
        replay.into_iter().for_each(|pid| family::signal(pid, Signal::USR2));
        sleep(TICK / 2).await;
    }
}

fn repeat(
    tasks: &mut JoinSet<()>,
    server: &Rc<Server>,
    pause: Duration,
    name: &'static str,
    mut duty: impl AsyncFnMut(&Server) -> Result<()> + 'static,
) {
    let (server, mut failures) = (Rc::clone(server), Repeated::default());
    tasks.spawn_local(async move {
        loop {
            sleep(pause).await;
            failures.warn(name, duty(&server).await);
        }
    });
}

/// Lets time pass, notices the end of PostgreSQL, and logs when a primary opens or closes.
async fn tick(server: Rc<Server>) {
    let mut was_open = false;
    loop {
        sleep(TICK).await;
        server.judge_health(TICK);
        let process = server.process().filter(|process| !process.is_stopping());
        if let Some(end) = process.and_then(|process| process.end()) {
            server.interrupt(Trouble::Passing(format!("PostgreSQL has ended ({end})")));
        }
        let leads = server.change(|state| state.leads() && !state.is_stopping());
        let is_open = leads && server.fence.is_open();
        match (std::mem::replace(&mut was_open, is_open), is_open) {
            (false, true) => tracing::info!("this server is the primary, and takes commits"),
            (true, false) if leads => {
                let why = server.state().sickness().unwrap_or("too few standbys answer");
                tracing::warn!("the primary is closed, because {why}");
            }
            _ => {}
        }
    }
}

/// The command that the machine needs from this server about itself, if any.
fn registration(server: &Server, state: &State) -> Option<Command> {
    let (id, cluster, options) = (state.id?, state.cluster.as_ref()?, &server.options);
    let (name, gate) = (options.name.clone(), options.advertised_gate_address.clone());
    let own = Member { name, gate, failover_after_ms: options.failover_after_ms };
    if cluster.members.get(&id) != Some(&own) {
        // A server whose data directory is refused must not appear.
        return state.present.supervisor.is_some().then_some(Command::Register(id, own));
    }
    let is_placed = cluster.wanted_voters.contains(&id) || cluster.copies.contains(&id);
    if options.joins_as_copy && !is_placed {
        return Some(Command::MakeCopy(id));
    }
    let has_room = cluster.wanted_voters.len() < VOTERS_MAX;
    (state.present.caught_up && has_room && !is_placed).then_some(Command::Enlist(id))
}

async fn register(server: Rc<Server>) {
    let mut failures = Repeated::default();
    loop {
        let command = server.until(|state| registration(&server, state)).await;
        failures.warn("registration", server.node.command(&command).await.map(drop));
        let is_done = |state: &State| registration(&server, state).as_ref() != Some(&command);
        server.within(SECOND, is_done).await;
    }
}

/// On the primary: forgets the servers whose nodes have been removed, and drops their slots.
async fn forget_removed(server: &Server) -> Result<()> {
    let cluster = server.state().cluster.clone().filter(|_| server.state().leads());
    let (Some(cluster), Ok(report)) = (cluster, server.node.report(Op::Status).await) else {
        return Ok(());
    };
    let gone = report.members.iter().filter(|member| member.role == "gone");
    for member in gone.filter(|member| cluster.members.contains_key(&member.id)) {
        let index = server.node.command(&Command::Forget(member.id)).await?;
        server.within(SECOND, |state| state.index >= index).await;
        sql::keep_slots(server).await;
    }
    Ok(())
}

async fn reload_certificates(server: &Server) -> Result<()> {
    let Some(tls) = server.state().tls.clone() else {
        return Ok(());
    };
    let reloaded = files::aside(move || tls.reload()).await;
    reloaded.map(drop).map_err(|error| Trouble::Passing(error.to_string()))
}

async fn check_peers(server: &Server) -> Result<()> {
    let state = server.state();
    server.peers.check(state.cluster.as_ref(), state.tls.as_ref());
    Ok(())
}

async fn offer_wal(server: &Server) -> Result<()> {
    let primary = {
        let State { present, cluster, .. } = &*server.state();
        // Before a run has begun, this server does not know its WAL.
        let can_answer = present.is_asked_for_wal && present.supervisor.is_some();
        cluster.as_ref().filter(|_| can_answer).map(|cluster| cluster.primary)
    };
    match primary.filter(|primary| Some(*primary) != server.state().id) {
        Some(primary) => segments::offer(server, primary).await,
        None => Ok(()),
    }
}

/// PostgreSQL marks each file that waits for the archiver. A standby can have old marks.
async fn measure_archive_delay(server: &Server) -> Result<()> {
    if !server.state().leads() {
        server.change_quietly(|state| state.archive_delay = Duration::ZERO);
        return Ok(());
    }
    let folder = server.options.pgdata.join("pg_wal/archive_status");
    let longest = move || {
        let names = files::names(&folder).unwrap_or_default().into_iter();
        let marks = names.filter(|name| name.ends_with(".ready"));
        let age = |name: String| folder.join(name).metadata().ok()?.modified().ok()?.elapsed().ok();
        marks.filter_map(age).max().unwrap_or_default()
    };
    let delay = files::aside(longest).await;
    server.change_quietly(|state| state.archive_delay = delay);
    Ok(())
}

/// Notes a position that every later replay must reach, and notices a replay that has paused or
/// ended. `inserted` is the end of a record on the primary, which may not be flushed yet.
async fn watch_replay(server: &Server, inserted: &mut Position) -> Result<()> {
    let is_abandoned = server.state().phase == Phase::Abandoned;
    let Some(process) = server.process().filter(|_| !is_abandoned) else {
        return Ok(());
    };
    let starts = server.notes().starts;
    let Ok(Ok(report)) = timeout(SECOND, process.report(false)).await else {
        return Ok(());
    };
    if process.is_stopping() || !server.state().phase.is_steady() {
        return Ok(());
    }
    let (leads, timeline) = (server.state().leads(), server.state().present.flushed.timeline);
    let reached = match report.in_recovery {
        true => Position { timeline: report.timeline, lsn: report.replayed },
        false if leads => {
            // At the end of a page, PostgreSQL reports the place after the next header instead.
            let lsn = Some(report.inserted).filter(|it| it % 1024 > PAGE_HEADERS.0).unwrap_or(0);
            let earlier = std::mem::replace(inserted, Position { timeline, lsn });
            let is_flushed = |it: &Position| it.timeline == timeline && it.lsn <= report.flushed;
            [*inserted, earlier].into_iter().find(is_flushed).unwrap_or_default()
        }
        // The supervisor can end its role before the task that stops PostgreSQL begins.
        false if server.state().present.task.is_some() => return Ok(()),
        false => {
            server.note_unusable(Condition::Promoted)?;
            let why = "PostgreSQL was promoted without an appointment; this server will be copied \
                       from the primary, unless you run `pgraft failover abandon`";
            server.interrupt(Trouble::Passing(why.to_owned()));
            return Ok(());
        }
    };
    if report.paused
        && server.state().present.gate != pgraft_supervisor::Gate::Closed
        && start::needs_higher_settings(server, &process).await?
    {
        let why = "PostgreSQL must start again, because the primary has a higher setting";
        server.interrupt(Trouble::Passing(why.to_owned()));
    }
    if server.state().present.supervisor.is_none() {
        return Ok(());
    }
    let (notebook, archived) = (Arc::clone(&server.notebook), server.state().archived);
    let note = move |notes: &mut Notes| {
        notes.archived = archived;
        if (notes.starts, notes.condition) == (starts, Condition::Usable) {
            notes.reached = notes.reached.max(reached);
        }
    };
    files::aside(move || notebook.lock().unwrap_or_else(PoisonError::into_inner).change(note)).await
}

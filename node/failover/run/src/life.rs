//! One run of PostgreSQL after the other. Each run has its own supervisor, whose tasks are carried
//! out here.
//!
//! * `start`: examines the data directory, and starts PostgreSQL as a standby
//! * `refill`: creates and copies the data directory
//! * `rewind`: rewinds it
//! * `switchover`: stops a primary so that a chosen standby takes over
//! * `abandoned`: a server that has left the cluster
//! * `released`: a server whose data directory was given back to the operator

pub(crate) mod abandoned;
mod refill;
pub(crate) mod released;
mod rewind;
pub(crate) mod start;
pub(crate) mod switchover;

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::control::lsn_text;
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::{Config, Contents, Gate, Input, Phase, Start, Task, Wal};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use crate::layout::Layout;
use crate::notes::Condition;
use crate::postgres::family;
use crate::postgres::process::Stop;
use crate::postgres::programs::major_of;
use crate::postgres::timelines::Timelines;
use crate::server::{Server, State};
use crate::trouble::{Result, Trouble, passing, refuse};
use crate::{archive, config, directory, drain, files, fork, sql};

/// The pause after failed runs grows up to this. A run that has lasted longer starts without one.
const PAUSE_MAX: Duration = Duration::from_secs(5);
const PROMOTION_POLL: Duration = Duration::from_millis(2);
const OPENING_LIMIT: Duration = Duration::from_secs(1);
const SLOTS_LIMIT: Duration = Duration::from_millis(200);
/// How long other readers of the WAL may delay a shutdown, and the one for a release.
const READERS_LIMIT: Duration = Duration::from_millis(500);
const LAST_READERS_LIMIT: Duration = Duration::from_secs(30);
/// How long the standbys wait for a shutdown. If they go on without its last WAL, it is rewound.
const RESIGN_LIMIT: Duration = Duration::from_secs(10);
/// A standby is copied when the primary has lacked its next segment this often in a row.
const MISSING_WAL_MAX: u32 = 3;

/// Returns after PostgreSQL has stopped for good.
pub(crate) async fn live(server: &Server) -> Result<()> {
    let mut pause = Duration::ZERO;
    loop {
        let began = Instant::now();
        let ended = tokio::select! {
            biased;
            () = server.when(|state| state.is_ending) => Ok(()),
            trouble = server.until(|state| state.present.trouble.clone()) => Err(trouble),
            ended = one_run(server) => ended,
        };
        let process = server.process();
        pause = if server.state().present.must_restart { Duration::ZERO } else { pause };
        stop(server, Stop::Fast).await;
        if let Err(trouble) = &ended {
            let complaint = process.and_then(|it| it.complaint.get().cloned());
            let why = complaint.unwrap_or_else(|| trouble.to_string());
            server.change(|state| {
                state.config.rollout.on_failed_run(&format!("PostgreSQL does not start: {why}"));
                state.returns_in = None;
            });
        }
        match ended {
            Err(Trouble::Final(why)) => return Err(Trouble::Final(why)),
            Err(Trouble::Passing(why)) => {
                tracing::warn!("{why}");
                server.change(|state| state.note = why);
                pause = if began.elapsed() > PAUSE_MAX { Duration::ZERO } else { pause };
                server.within(pause, |state| state.is_ending).await;
                pause = (pause * 2).clamp(PAUSE_MAX / 20, PAUSE_MAX);
            }
            Ok(()) => {}
        }
        if server.state().is_ending {
            return Ok(());
        }
    }
}

/// Stops PostgreSQL, and ends the run.
async fn stop(server: &Server, how: Stop) {
    // A primary keeps its gate open, so that the standbys get its last WAL.
    if how == Stop::Immediate || !server.state().leads() {
        server.end_run();
    }
    if let Some(process) = server.process() {
        server.fence.open_until(0);
        server.enter(Phase::Stopping);
        let streams =
            |state: &State| state.present.followers.values().any(|it| it.stream.is_some());
        let has_standbys = streams(&server.state());
        // The standbys need not wait for the archiver, which ends last.
        let resign = async {
            let has_sent_all = |state: &State| has_standbys && !streams(state);
            if !server.within(RESIGN_LIMIT, has_sent_all).await && server.state().release.is_some()
            {
                server.when(has_sent_all).await;
            }
            await_loans(server).await;
            server.end_run();
            std::future::pending().await
        };
        tokio::select! {
            () = process.stop(how) => {}
            () = resign => {}
            () = end_readers(server, process.pid) => {}
        }
        await_loans(server).await;
        if major_of(&server.options.pgdata).is_some() {
            let layout = Layout::of(&server.options.pgdata, server.programs.major);
            let _stored_at_the_start_too = layout.store(&server.options);
        }
    }
    server.end_run();
    server.change(|state| state.process = None);
    server.enter(Phase::Waiting);
}

/// Only a primary can take read leases back. Afterwards, it must wait for their end.
async fn await_loans(server: &Server) {
    let limit = server.state().lent();
    server.within(limit, |state| !state.is_draining() || state.lent().is_zero()).await;
}

/// A shutdown waits until every reader has confirmed all WAL. Those that are not our standbys can
/// get the rest from the next primary. This never returns.
async fn end_readers(server: &Server, postmaster: u32) {
    let limit = if server.state().release.is_some() { LAST_READERS_LIMIT } else { READERS_LIMIT };
    loop {
        sleep(limit).await;
        let followers = server.state().present.followers.clone();
        for pid in family::children(postmaster, "walsender") {
            if !followers.values().any(|it| it.stream.is_some() && it.sender == pid) {
                family::signal(pid, Signal::TERM);
            }
        }
    }
}

/// For `pgraft failover reinit`. Nothing is changed before the primary has answered.
pub(crate) fn order_copy(server: &Server) -> Result<()> {
    let (name, phase) = (&server.options.name, server.state().phase);
    match phase {
        Phase::Copying => return Ok(()),
        Phase::Waiting | Phase::Standby | Phase::Rewinding | Phase::Stopping => {}
        _ => return passing(format!("{name} is no standby; see `pgraft failover status`")),
    }
    server.change(|state| state.is_copy_wanted = true);
    if phase != Phase::Standby {
        server.interrupt(Trouble::Passing("the operator has asked for a new copy".to_owned()));
    }
    Ok(())
}

/// The server to copy, if the operator has asked for it.
fn ordered_source(state: &State) -> Option<ServerId> {
    state.cluster.as_ref().filter(|_| state.is_copy_wanted).map(|cluster| cluster.primary)
}

async fn one_run(server: &Server) -> Result<()> {
    released::hold(server).await?;
    directory::finish(&server.options.pgdata)?;
    if abandoned::is_abandoned(server) {
        return abandoned::serve(server).await;
    }
    let id = server.until(|state| state.id).await;
    let source = ordered_source(&server.state());
    if let Some(source) = source {
        return refill::copy(server, source).await;
    }
    let control = start::as_standby(server, id).await?;
    if control.is_some() && config::is_outdated(server)? {
        tracing::info!("starting again, because the settings of the cluster have changed");
        return Ok(());
    }
    let founder = if start::is_founder(server) { id } else { ServerId::default() };
    let (voters, failover_after_ms) = (BTreeSet::from([id]), server.options.failover_after_ms);
    let is_missing = server.state().present.is_missing;
    let start = Start {
        lent_ms: server.state().lent().as_micros().div_ceil(1000).try_into().unwrap_or(u32::MAX),
        run: crate::random(),
        system: control.as_ref().map(|control| control.system()),
        contents: if is_missing { Contents::Blank } else { server.notes().contents },
        is_created: server.state().has_created,
        consistent_at: control.map(|control| control.consistent_at()).unwrap_or_default(),
        cluster: server.state().cluster.clone(),
    };
    server.begin_run(Config { id, founder, voters, failover_after_ms }, start);
    loop {
        let task = server.change_quietly(|state| state.present.task.take());
        let step = async {
            match task {
                Some(task) => perform(server, id, task).await,
                None => idle(server).await,
            }
        };
        tokio::select! {
            biased;
            () = server.when(|state| state.present.task.is_some()) => {}
            goes_on = step => if !goes_on? {
                return Ok(());
            },
        }
    }
}

/// Waits for work that is not the supervisor's. Returns whether the run goes on.
async fn idle(server: &Server) -> Result<bool> {
    let lacks_wal = |state: &State| match state.present.gate {
        Gate::Follow { primary, .. } if state.present.wal_was_missing >= MISSING_WAL_MAX => {
            Some(primary)
        }
        _ => None,
    };
    let is_missing = server.state().present.is_missing;
    tokio::select! {
        () = start::until_disk_appears(server), if is_missing => Ok(false),
        () = server.when(|state| state.present.must_restart) => Ok(false),
        from = server.until(ordered_source) => refill::copy(server, from).await.map(|()| false),
        primary = server.until(lacks_wal) => {
            tracing::warn!("the primary has removed WAL that this server still needs");
            if !start::try_archive(server).await? {
                refill::copy(server, primary).await?;
            }
            Ok(false)
        }
    }
}

/// Returns whether the run goes on.
async fn perform(server: &Server, id: ServerId, task: Task) -> Result<bool> {
    let input = match task {
        Task::ReadWal => Input::WalRead(read_wal(server, id).await?),
        Task::Promote(timeline) => Input::Promoted(promote(server, timeline).await?),
        Task::Checkpoint => {
            checkpoint(server).await;
            Input::Checkpointed
        }
        Task::Prepare => {
            switchover::prepare(server).await;
            Input::Prepared
        }
        Task::Drain => {
            drain::drain(server).await;
            Input::Drained
        }
        Task::HandOver(to) if to == id => return switchover::renew(server).await.map(|()| false),
        Task::HandOver(to) => {
            switchover::hand_over(server, to).await;
            return Ok(false);
        }
        Task::Restart => {
            let obstacle = server.state().readiness.obstacle().map(str::to_owned);
            match obstacle.as_deref().or(server.state().sickness()) {
                Some(why) => tracing::warn!("this server resigns as the primary, because {why}"),
                None => {
                    tracing::warn!(
                        "another appointment has ended this server's time as the primary"
                    );
                }
            }
            // A checkpoint could remove WAL that the rewind needs.
            stop(server, Stop::Immediate).await;
            return Ok(false);
        }
        Task::Create => return refill::create(server).await.map(|()| false),
        Task::Copy(from) => return refill::copy(server, from).await.map(|()| false),
        Task::Rewind(from) => return rewind::rewind(server, from).await.map(|()| false),
        Task::Refuse => return Err(start::foreign(server, server.notes().system)),
        Task::RefuseWal => {
            return refuse(format!(
                "{} has WAL that was not written in this cluster, and that the primary lacks; if \
                 you do not need it, empty the folder to have it copied, and otherwise found the \
                 cluster from this server",
                server.options.pgdata.display()
            ));
        }
    };
    server.step(input);
    Ok(true)
}

/// The whole WAL of a standby whose gate is closed. Its WAL receiver connects only when all WAL on
/// the disk has been replayed. The received position would not do: it can lie inside a record.
async fn read_wal(server: &Server, id: ServerId) -> Result<Wal> {
    let (pgdata, timelines) = (&server.options.pgdata, Timelines::of(&server.options.pgdata));
    let mut progress = (0, Instant::now());
    loop {
        let Some(process) = server.process() else {
            return passing("PostgreSQL does not run");
        };
        let has_replayed = |state: &State| state.receiver_of == Some(process.pid);
        let is_at_end = server.within(Duration::from_millis(200), has_replayed).await;
        let report = process.report(false).await?;
        show_replay(server, Some(report.replayed).filter(|_| !is_at_end), &mut progress);
        let needs_restart = match is_at_end {
            false if report.paused => start::needs_higher_settings(server, &process).await?,
            false => false,
            true if fork::holds_up(server, &report)? => true,
            // The server would stay bound to a timeline of which it has only the history.
            true if timelines.newest()? > report.timeline => {
                timelines.unused(&server.programs.control_data(pgdata).await?)?.is_some()
            }
            true => false,
        };
        if needs_restart {
            // Nothing has reached the data directory since the gate closed, so the run goes on.
            process.stop(Stop::Immediate).await;
            start::postgres(server, id, false).await?;
        } else if is_at_end && report.in_recovery {
            let end = Position { timeline: report.timeline, lsn: report.replayed };
            let wal = timelines.wal(end);
            server.change(|state| {
                state.config.rollout.on_replayed(&state.config.plan);
                state.present.flushed = state.present.flushed.max(end);
                (state.present.wal, state.present.replayed) = (wal.clone(), end.lsn);
            });
            return Ok(wal);
        } else if report.paused {
            process.report(true).await?;
        } else if is_at_end {
            sleep(PROMOTION_POLL).await;
        }
    }
}

/// `progress` is the last position, and since when the replay is there.
fn show_replay(server: &Server, lsn: Option<u64>, progress: &mut (u64, Instant)) {
    let Some(lsn) = lsn else { return server.tell("") };
    if progress.0 != lsn {
        *progress = (lsn, Instant::now());
    }
    let mut text = format!("PostgreSQL replays its WAL, at {}", lsn_text(lsn));
    let end = server.state().present.flushed.max(server.notes().reached);
    if lsn > 0 && end.lsn > lsn {
        text += &format!(", with up to {} to go", files::megabytes(end.lsn - lsn));
    }
    if lsn > 0 && progress.1.elapsed() > Duration::from_secs(2) {
        return server.tell(text + "; if a query holds it up, cancel that query");
    }
    server.change_quietly(|state| state.note = text);
}

async fn promote(server: &Server, timeline: u32) -> Result<Wal> {
    let Some(process) = server.process() else {
        return passing("PostgreSQL does not run");
    };
    server.enter(Phase::Promoting);
    server.change(|state| state.present.promoted_ns = now_ns());
    let (pgdata, from) = (&server.options.pgdata, server.state().present.wal.end());
    tracing::info!(timeline, at = %lsn_text(from.lsn), "promoting PostgreSQL");
    let timelines = Timelines::of(pgdata);
    timelines.skip(from.timeline, timeline)?;
    if timelines.newest()? >= timeline {
        return passing(format!("pg_wal has files of timeline {timeline} or a later one"));
    }
    archive::inherit(server, timeline)?;
    files::write(&pgdata.join("promote"), "")?;
    process.signal(Signal::USR1);
    let promoted = async {
        loop {
            match process.report(true).await {
                Ok(report) if report.in_recovery || report.flushed <= from.lsn => {}
                ended => break ended,
            }
            sleep(PROMOTION_POLL).await;
        }
    };
    // The checkpoint after the promotion would remove WAL that absent servers need. A standby does
    // not always take connections, so `checkpoint` repeats this.
    let (_tried, report) = tokio::join!(timeout(SLOTS_LIMIT, sql::keep_slots(server)), promoted);
    let end = Position { timeline, lsn: report?.flushed };
    let wal = timelines.wal(end);
    if timelines.newest()? != timeline || wal.0.iter().rev().nth(1) != Some(&from) {
        server.note_unusable(Condition::Promoted)?;
        return passing(format!("PostgreSQL has not begun timeline {timeline} where it should"));
    }
    server.change(|state| state.present.flushed = end);
    Ok(wal)
}

async fn checkpoint(server: &Server) {
    // It occupies the disk, so the first commits go first, unless they need a rewound standby.
    sql::keep_slots(server).await;
    if server.within(OPENING_LIMIT, |_| server.fence.is_open()).await {
        sleep(OPENING_LIMIT / 4).await;
    }
    let attempt = async || {
        sql::keep_slots(server).await;
        sql::run(server, "CHECKPOINT").await
    };
    while let Err(trouble) = attempt().await {
        server.tell(format!("the checkpoint after the promotion has failed: {trouble}"));
        sleep(Duration::from_millis(200)).await;
    }
    server.tell("");
}

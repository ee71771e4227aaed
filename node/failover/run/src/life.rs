//! One run of PostgreSQL after the other. Each run has its own supervisor, whose tasks are carried
//! out here.
//!
//! * `start`: examines the data directory, and starts PostgreSQL as a standby
//! * `refill`: creates, copies and rewinds the data directory
//! * `switchover`: stops a primary so that a chosen standby takes over
//! * `abandoned`: a server that has left the cluster
//! * `released`: a server whose data directory was given back to the operator

pub(crate) mod abandoned;
mod refill;
pub(crate) mod released;
pub(crate) mod start;
pub(crate) mod switchover;

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::control::{Role, lsn_text};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::{Config, Gate, Input, Start, Task, Wal};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use crate::notes::Condition;
use crate::postgres::process::Stop;
use crate::postgres::timelines::Timelines;
use crate::server::{Server, State};
use crate::trouble::{Result, Trouble, passing};
use crate::{archive, directory, files, sql};

/// The pause after failed runs grows up to this. A run that has lasted longer starts without one.
const PAUSE_MAX: Duration = Duration::from_secs(5);
const PROMOTION_POLL: Duration = Duration::from_millis(2);
const SLOTS_LIMIT: Duration = Duration::from_millis(200);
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
        stop(server, Stop::Fast).await;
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
        server.change(|state| state.activity = Some(Role::Stopping));
        let streams =
            |state: &State| state.present.followers.values().any(|it| it.stream.is_some());
        let has_standbys = streams(&server.state());
        // The standbys need not wait for the archiver, which ends last.
        let resign = async {
            server.when(|state| has_standbys && !streams(state)).await;
            server.end_run();
            std::future::pending().await
        };
        tokio::select! {
            () = process.stop(how) => {}
            () = resign => {}
        }
    }
    server.end_run();
    server.change(|state| (state.process, state.activity) = (None, None));
}

async fn one_run(server: &Server) -> Result<()> {
    released::hold(server).await?;
    directory::finish(&server.options.pgdata)?;
    if abandoned::is_abandoned(server) {
        return abandoned::serve(server).await;
    }
    let id = server.until(|state| state.id).await;
    let system = start::as_standby(server, id).await?;
    let founder = if start::is_founder(server) { id } else { ServerId::default() };
    let (voters, failover_after_ms) = (BTreeSet::from([id]), server.options.failover_after_ms);
    let (contents, cluster) = (server.notes().contents, server.state().cluster.clone());
    let start = Start { run: crate::random(), system, contents, cluster };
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
    tokio::select! {
        () = switchover::when_asked(server) => switchover::hand_over(server).await,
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
        Task::Restart => {
            tracing::warn!("another appointment has ended this server's time as the primary");
            // A checkpoint could remove WAL that the rewind needs.
            stop(server, Stop::Immediate).await;
            return Ok(false);
        }
        Task::Create => return refill::create(server).await.map(|()| false),
        Task::Copy(from) => return refill::copy(server, from).await.map(|()| false),
        Task::Rewind(from) => return refill::rewind(server, from).await.map(|()| false),
        Task::Refuse => return Err(start::foreign(server, server.notes().system)),
    };
    server.step(input);
    Ok(true)
}

/// The whole WAL of a standby whose gate is closed. Its WAL receiver connects only when all WAL on
/// the disk has been replayed. The received position would not do: it can lie inside a record.
async fn read_wal(server: &Server, id: ServerId) -> Result<Wal> {
    let (pgdata, timelines) = (&server.options.pgdata, Timelines::of(&server.options.pgdata));
    loop {
        let Some(process) = server.process() else {
            return passing("PostgreSQL does not run");
        };
        let has_replayed = |state: &State| state.receiver_of == Some(process.pid);
        let is_at_end = server.within(Duration::from_millis(200), has_replayed).await;
        let report = process.report(false).await?;
        let needs_restart = match is_at_end {
            false if report.paused => start::needs_higher_settings(server, &process).await?,
            false => false,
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

async fn promote(server: &Server, timeline: u32) -> Result<Wal> {
    let Some(process) = server.process() else {
        return passing("PostgreSQL does not run");
    };
    server.change(|state| {
        (state.activity, state.present.promoted_ns) = (Some(Role::Promoting), now_ns());
    });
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
    server.change(|state| (state.present.flushed, state.activity) = (end, None));
    Ok(wal)
}

async fn checkpoint(server: &Server) {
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

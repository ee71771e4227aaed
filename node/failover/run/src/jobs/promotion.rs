//! Reads the WAL of a standby to its end, and promotes the standby.

use std::time::Duration;

use pgraft_failover::Position;
use pgraft_run_types::control::lsn_text;
use pgraft_supervisor::keeper::Outcome;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::Jobs;
use crate::duties::{archive, replay};
use crate::postgres::timelines::Timelines;
use crate::scope::aside;
use crate::trouble::{Result, passing};
use crate::{files, sql};

const POLL: Duration = Duration::from_millis(2);
const REPLAY_POLL: Duration = Duration::from_millis(200);
const OPENING_LIMIT: Duration = Duration::from_secs(1);
const SLOTS_LIMIT: Duration = Duration::from_millis(200);

/// The whole WAL of a standby whose gate is closed. Its WAL receiver connects only when all WAL on
/// the disk has been replayed. The received position would not do: it can lie inside a record.
pub(super) async fn read_wal(server: &Jobs) -> Result<Outcome> {
    let (pgdata, timelines) = (&server.options.pgdata, Timelines::of(&server.options.pgdata));
    let (instance, mut progress) = (server.running()?, (0, Instant::now()));
    server.progress.replace("PostgreSQL replays its WAL".to_owned());
    loop {
        let is_at_end =
            server.within(REPLAY_POLL, |_| server.receiver_of() == Some(instance.pid)).await;
        // The keeper gets the message of a server that has ended, and cancels this job.
        let report = match instance.report(false).await {
            Err(_) if instance.end().is_some() => std::future::pending().await,
            report => report?,
        };
        let needs_start = match is_at_end {
            false if report.paused => replay::needs_higher_settings(server, &instance).await?,
            false => false,
            true if replay::waits_at_fork(server, &instance, &report)? => true,
            // The server would stay bound to a timeline of which it has only the history.
            true if timelines.newest()? > report.timeline => {
                timelines.unused(&server.programs.control_data(pgdata).await?)?.is_some()
            }
            true => false,
        };
        if needs_start {
            return Ok(Outcome::NeedsStart);
        } else if is_at_end && report.in_recovery {
            return Ok(Outcome::Wal(timelines.wal(replay::replayed(&report))?));
        } else if report.paused {
            instance.report(true).await?;
        } else if is_at_end {
            sleep(POLL).await;
        }
        show_replay(server, report.replayed, &mut progress);
    }
}

/// `progress` is the last position, and since when the replay is there.
fn show_replay(server: &Jobs, lsn: u64, progress: &mut (u64, Instant)) {
    if progress.0 != lsn {
        *progress = (lsn, Instant::now());
    }
    let mut text = format!("PostgreSQL replays its WAL, at {}", lsn_text(lsn));
    let end = server.keeper().flushed().max(server.keeper().notes().reached);
    if lsn > 0 && end.lsn > lsn {
        text += &format!(", with up to {} to go", files::megabytes(end.lsn - lsn));
    }
    if lsn > 0 && progress.1.elapsed() > Duration::from_secs(2) {
        return server.tell(text + "; if a query holds it up, cancel that query");
    }
    server.progress.replace(text);
}

pub(super) async fn promote(server: &Jobs, timeline: u32) -> Result<Outcome> {
    let (instance, pgdata) = (server.running()?, &server.surroundings().options.pgdata);
    let (timelines, from) = (Timelines::of(pgdata), server.keeper().wal().end());
    tracing::info!(timeline, at = %lsn_text(from.lsn), "promoting PostgreSQL");
    aside(move || Timelines::of(pgdata).skip(from.timeline, timeline)).await?;
    if timelines.newest()? >= timeline {
        return passing(format!("pg_wal has files of timeline {timeline} or a later one"));
    }
    archive::inherit(server, timeline).await?;
    aside(|| files::write(&pgdata.join("promote"), "")).await?;
    instance.signal(Signal::USR1);
    let promoted = async {
        loop {
            match instance.report(true).await {
                Ok(report) if report.in_recovery || report.flushed <= from.lsn => {}
                ended => break ended,
            }
            sleep(POLL).await;
        }
    };
    // The checkpoint after the promotion would remove WAL that absent servers need. A standby does
    // not always take connections, so `checkpoint` repeats this.
    let (_tried, report) = tokio::join!(timeout(SLOTS_LIMIT, sql::keep_slots(server)), promoted);
    let wal = timelines.wal(Position { timeline, lsn: report?.flushed })?;
    let is_right = timelines.newest()? == timeline && wal.0.iter().rev().nth(1) == Some(&from);
    Ok(if is_right { Outcome::Wal(wal) } else { Outcome::Strayed })
}

pub(super) async fn checkpoint(server: &Jobs) -> Result<()> {
    // It occupies the disk, so the first commits go first, unless they need a rewound standby.
    sql::keep_slots(server).await;
    if server.within(OPENING_LIMIT, |_| server.fence.is_open()).await {
        sleep(OPENING_LIMIT / 4).await;
    }
    sql::keep_slots(server).await;
    sql::run(server, "CHECKPOINT").await
}

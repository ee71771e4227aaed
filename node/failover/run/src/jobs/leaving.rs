//! The two ways out of a cluster. A file keeps `pgraft run` from ever rewinding or replacing the
//! data directory afterwards.
//!
//! A *released* data directory is given back to the operator, after a clean shutdown and with all
//! commits; only the node runs on. A server that has *abandoned* its cluster runs alone.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_failover::{Epoch, Position, Timeline};
use pgraft_run_types::control::FOLDER;
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::release;
use tokio::time::{Instant, sleep};

use crate::archive::{Archive, numbers};
use crate::directory::ABANDONED;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::machine::read_linearizably;
use crate::node::REQUEST_LIMIT;
use crate::options::Options;
use crate::postgres::logical;
use crate::scope::run_blocking;
use crate::{discards, files};

/// How long the stopped primary waits for a majority of the nodes.
const MAJORITY_LIMIT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(100);

fn release_file(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("released")
}

pub(super) fn released_at(options: &Options) -> Result<Option<Position>> {
    files::load(
        &release_file(options),
        "the data directory is released, so start it without pgraft run",
    )
}

/// Returns the start of the last record of the stopped primary. All its commits lie before it.
pub(crate) async fn seal(hub: &Hub, epoch: Epoch) -> Result<Position> {
    let control = hub.programs.control_data(&hub.options.pgdata).await?;
    if !control.is_shut_down() {
        return retryable("PostgreSQL has not shut down cleanly; see its log, and try again");
    }
    let (began, lsn) = (Instant::now(), control.checkpoint_lsn());
    loop {
        let _the_command_fails_too = read_linearizably(hub, REQUEST_LIMIT).await;
        let command = hub.keeper().cluster().and_then(|it| release::last_command(it, epoch));
        let Some(command) = command else {
            return retryable("another server has taken over; try again on that one");
        };
        match hub.node.command(&command).await {
            Ok(_) => return Ok(Position { timeline: control.timeline(), lsn }),
            Err(trouble) if began.elapsed() > MAJORITY_LIMIT => {
                return retryable(format!("this needs a majority of the nodes: {trouble}"));
            }
            Err(_) => sleep(RETRY).await,
        }
    }
}

pub(crate) async fn record_release(options: &Options, position: Position) -> Result<()> {
    let path = release_file(options);
    run_blocking(move || files::store(&path, &position)).await
}

pub(crate) async fn unmark(options: &'static Options) -> Result<()> {
    let pgdata = &options.pgdata;
    // Without the marker, the data directory is no longer ours.
    if files::exists(&pgdata.join(MARKER))? {
        run_blocking(|| {
            logical::prune(pgdata, pgraft_supervisor::slots::SlotPolicy::default())?;
            files::remove(&pgdata.join("pg_wal/pgraft.probe"))?;
            crate::founding::record_release(pgdata)?;
            files::remove(&pgdata.join(MARKER))
        })
        .await?;
    }
    tracing::info!("its data directory is released, and only its node runs");
    Ok(())
}

/// The numbers in the file of an abandoned server: its identity, and the timeline to begin.
pub(super) fn abandoned(pgdata: &Path) -> Result<Option<(u64, Timeline)>> {
    let text = files::text(&pgdata.join(ABANDONED))?;
    let mut words = text.split_whitespace();
    Ok(words.next().and_then(|identity| identity.parse().ok().zip(words.next()?.parse().ok())))
}

pub(crate) async fn abandon(hub: &Hub, archive: &Archive) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    let identity = hub.keeper().persistent_state().marker.identity;
    // This cannot be undone, so a data directory that cannot start is refused first.
    hub.programs.control_data(pgdata).await?;
    let timeline = numbers::after_gap(hub, archive).await?;
    let (holds, drops) = (hub.keeper().holds_subscriptions(), hub.keeper().drops_slots());
    discards::hold_subscriptions(hub.options, holds).await?;
    run_blocking(move || {
        if drops {
            logical::drop_all(pgdata)?;
            // A former primary needs the new timeline, too: a successor's can be in the archive.
            files::update(&pgdata.join("standby.signal"), b"")?;
        }
        let text = format!("{identity} {timeline}\nIt has left its cluster.\n");
        files::write(&pgdata.join(ABANDONED), text)
    })
    .await
}

//! The jobs for the two ways out of a cluster. Each way writes a file that keeps `pgraft run` from
//! ever rewinding or replacing the data directory afterwards.
//!
//! A *released* data directory is given back to the operator, after a clean shutdown and with all
//! commits; only the server's Raft node keeps running. In an emergency, a server can instead
//! *abandon* its cluster, and then runs alone with the commits that it has.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_failover::{Epoch, Position, Timeline};
use pgraft_run_types::control::FOLDER;
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::release;
use tokio::time::{Instant, sleep};

use crate::archive::{Archive, foreign_timelines};
use crate::directory::ABANDONED;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::machine::read_linearizably;
use crate::node::REQUEST_LIMIT;
use crate::options::Options;
use crate::postgres::slot_files;
use crate::scope::run_blocking;
use crate::{discards, files};

/// How long the stopped primary waits for a majority of the nodes.
const MAJORITY_LIMIT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

fn release_file(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("released")
}

/// The WAL position at which the data directory was released, or `None` if it is not released.
pub(super) fn released_at(options: &Options) -> Result<Option<Position>> {
    files::load(
        &release_file(options),
        "the data directory is released, so start it without pgraft run",
    )
}

/// Makes the stopped primary of `epoch` (its term of office) the only voter, so that no standby can
/// be promoted after the release. Returns the start of its shutdown checkpoint; all its commits lie
/// before that.
pub(crate) async fn become_only_voter(hub: &Hub, epoch: Epoch) -> Result<Position> {
    let control = hub.programs.control_data(&hub.options.pgdata).await?;
    if !control.is_shut_down() {
        return retryable("PostgreSQL has not shut down cleanly; see its log, and try again");
    }
    let began = Instant::now();
    let lsn = control.checkpoint_lsn();
    loop {
        let _the_command_fails_too = read_linearizably(hub, REQUEST_LIMIT).await;
        let command = hub.keeper().cluster().and_then(|it| release::last_command(it, epoch));
        let Some(command) = command else {
            return retryable("another server has taken over; try again on that one");
        };
        match hub.node.command(&command).await {
            Ok(_) => return Ok(Position { timeline: control.timeline(), lsn }),
            Err(error) if began.elapsed() > MAJORITY_LIMIT => {
                return retryable(format!("this needs a majority of the nodes: {error}"));
            }
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

pub(crate) async fn record_release(options: &Options, position: Position) -> Result<()> {
    let path = release_file(options);
    run_blocking(move || files::store(&path, &position)).await
}

/// Removes pgraft's replication slots and files from a released data directory.
pub(crate) async fn remove_markers(options: &'static Options) -> Result<()> {
    let pgdata = &options.pgdata;
    // The marker file is removed last. Without it, the data directory belongs to the operator.
    if files::exists(&pgdata.join(MARKER))? {
        run_blocking(|| {
            let keep_none = pgraft_supervisor::slots::SlotPolicy::default();
            slot_files::prune_own_slots(pgdata, keep_none)?;
            files::remove(&pgdata.join("pg_wal/pgraft.probe"))?;
            crate::founding::record_release(pgdata)?;
            files::remove(&pgdata.join(MARKER))
        })
        .await?;
    }
    tracing::info!("its data directory is released, and only its node runs");
    Ok(())
}

/// The content of the file that marks an abandoned data directory.
pub(super) struct Abandonment {
    /// The identity that the server had when it abandoned its cluster.
    pub(super) identity: u64,
    /// The timeline that the server begins when it ends its recovery.
    pub(super) timeline: Timeline,
}

pub(super) fn read_abandonment(pgdata: &Path) -> Result<Option<Abandonment>> {
    let text = files::text(&pgdata.join(ABANDONED))?;
    let mut words = text.split_whitespace();
    let identity = words.next().and_then(|word| word.parse().ok());
    let timeline = words.next().and_then(|word| word.parse().ok());
    Ok(identity.zip(timeline).map(|(identity, timeline)| Abandonment { identity, timeline }))
}

/// Marks the data directory as abandoned, and chooses a timeline well above those of the cluster.
pub(crate) async fn abandon(hub: &Hub, archive: &Archive) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    let identity = hub.keeper().persistent_state().marker.identity;
    // This cannot be undone, so a data directory that cannot start is refused first.
    hub.programs.control_data(pgdata).await?;
    let timeline = foreign_timelines::timeline_for_abandon(hub, archive).await?;
    // Logical replication must not simply continue on a server that may lack commits.
    let holds_subscriptions = hub.keeper().must_block_subscriptions();
    let drops_slots = hub.keeper().must_drop_logical_slots();
    if holds_subscriptions {
        discards::hold_subscriptions(hub.options).await?;
    } else {
        discards::release_subscriptions(hub.options).await?;
    }
    run_blocking(move || {
        if drops_slots {
            slot_files::drop_logical_slots(pgdata)?;
            // A former primary needs the new timeline, too: a successor's can be in the archive.
            // This file makes it go through recovery, at whose end PostgreSQL begins a timeline.
            files::update(&pgdata.join("standby.signal"), b"")?;
        }
        let text = format!("{identity} {timeline}\nIt has left its cluster.\n");
        files::write(&pgdata.join(ABANDONED), text)
    })
    .await
}

//! A server whose data directory was given back to the operator, after a clean shutdown and with
//! all commits. `pgraft run` then runs only the node. A file in the node's folder keeps it from
//! ever starting, rewinding or replacing this data directory.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use pgraft_failover::Position;
use pgraft_run_types::control::FOLDER;
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::{Phase, release};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::machine::read_linearizably;
use crate::node::REQUEST_LIMIT;
use crate::server::{Former, Server};
use crate::trouble::{At, Result, Trouble, passing, refuse};
use crate::{files, sql};

/// How long the stopped primary waits for a majority of the nodes.
const MAJORITY_LIMIT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(100);

fn file(server: &Server) -> PathBuf {
    server.options.data_dir.join(FOLDER).join("released")
}

pub(crate) fn is_released(server: &Server) -> bool {
    file(server).exists()
}

/// Stops PostgreSQL, and releases its data directory. After a failure, the server starts again.
pub(crate) async fn release(server: &Server, former: Former) -> Result<()> {
    let (sender, result) = oneshot::channel();
    server.change(|state| state.release = Some((former, sender)));
    server.interrupt(Trouble::Passing("PostgreSQL has stopped for its release".to_owned()));
    result.await.unwrap_or_else(|_| passing("it was interrupted; see `pgraft failover status`"))
}

/// Called between two runs. Carries out a pending release, and returns only if there is none.
pub(super) async fn hold(server: &Server) -> Result<()> {
    let is_released = match server.change_quietly(|state| state.release.take()) {
        None => finish(server)?,
        Some((former, sender)) => {
            let result = record(server, former).await.and_then(|()| finish(server));
            let _operator_has_left = sender.send(result.clone().map(drop));
            result?
        }
    };
    if is_released { std::future::pending().await } else { Ok(()) }
}

async fn record(server: &Server, former: Former) -> Result<()> {
    let position = match former {
        Former::Standby(end) => end,
        Former::Primary { epoch } => {
            let checkpoint = shutdown_checkpoint(server).await?;
            end_appointments(server, epoch).await?;
            checkpoint
        }
    };
    files::write(&file(server), serde_json::to_string(&position).expect("only numbers"))
}

/// The start of the last record of a primary that has stopped. All its commits lie before it.
async fn shutdown_checkpoint(server: &Server) -> Result<Position> {
    let control = server.programs.control_data(&server.options.pgdata).await?;
    if control.text("Database cluster state") != "shut down" {
        return passing("PostgreSQL has not shut down cleanly; see its log, and try again");
    }
    Ok(Position { timeline: control.timeline(), lsn: control.number("Latest checkpoint location") })
}

async fn end_appointments(server: &Server, epoch: u64) -> Result<()> {
    let began = Instant::now();
    loop {
        let _the_command_fails_too = read_linearizably(server, REQUEST_LIMIT).await;
        let command =
            server.state().cluster.as_ref().and_then(|it| release::last_command(it, epoch));
        let Some(command) = command else {
            return passing("another server has taken over; try again on that one");
        };
        match server.node.command(&command).await {
            Ok(_) => return Ok(()),
            Err(trouble) if began.elapsed() > MAJORITY_LIMIT => {
                return passing(format!("this needs a majority of the nodes: {trouble}"));
            }
            Err(_) => sleep(RETRY).await,
        }
    }
}

/// Removes our files from the data directory, if its release is recorded. Returns whether it is.
fn finish(server: &Server) -> Result<bool> {
    let (path, pgdata) = (file(server), &server.options.pgdata);
    let position = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        bytes => serde_json::from_slice::<Position>(&bytes.at(&path)?)
            .or_else(|error| refuse(format!("{} is damaged: {error}", path.display())))?,
    };
    // Without the marker, the data directory is no longer ours.
    if pgdata.join(MARKER).exists() {
        let slots = pgdata.join("pg_replslot");
        sql::slots(server)?.iter().try_for_each(|name| files::remove(&slots.join(name)))?;
        files::remove(&pgdata.join("pg_wal/pgraft.probe"))?;
        files::remove(&pgdata.join(MARKER))?;
    }
    server.enter(Phase::Released);
    server.change(|state| state.present.flushed = position);
    server.tell("its data directory is released, and only its node runs");
    Ok(true)
}

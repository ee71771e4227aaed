//! A server that has left its cluster for good, and runs as an ordinary one. A file in its data
//! directory keeps every cluster from rewinding or replacing it.

use std::fs;
use std::path::Path;

use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::Phase;

use super::start;
use crate::directory::{ABANDONED, wait_until_unused};
use crate::postgres::settings::Configured;
use crate::postgres::timelines::Timelines;
use crate::postgres::two_phase;
use crate::server::Server;
use crate::trouble::Result;
use crate::{files, sql};

/// Its timeline is this far above the last one known, so that it differs from the next timelines of
/// the other servers, should they continue.
const TIMELINE_GAP: u32 = 100;

/// The numbers in the file: the identity of the notes, and the timeline to begin.
fn numbers(pgdata: &Path) -> Option<(u64, u32)> {
    let text = fs::read_to_string(pgdata.join(ABANDONED)).ok()?;
    let mut words = text.split_whitespace();
    Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?))
}

/// With a new folder for its node, an abandoned server can found a cluster.
pub(crate) fn is_abandoned(server: &Server) -> bool {
    numbers(&server.options.pgdata).is_some_and(|(identity, _)| identity == server.notes().identity)
}

/// The next run is that of an ordinary server.
pub(crate) fn mark(server: &Server) -> Result<()> {
    let pgdata = &server.options.pgdata;
    let known = server.state().cluster.as_ref().map_or(0, |cluster| cluster.timeline);
    let timeline = Timelines::of(pgdata).newest()?.max(known) + TIMELINE_GAP;
    let identity = server.notes().identity;
    files::write(
        &pgdata.join(ABANDONED),
        format!("{identity} {timeline}\nIt has left its cluster.\n"),
    )
}

/// Starts PostgreSQL without gate and fence. It replays all its WAL, and takes commits.
pub(super) async fn serve(server: &Server) -> Result<()> {
    let (options, pgdata) = (&server.options, &server.options.pgdata);
    wait_until_unused(pgdata).await?;
    let configured = Configured::read(&server.programs, options).await?;
    let mut settings = configured.attached(options);
    let (standby, recovery) = (pgdata.join("standby.signal"), pgdata.join("recovery.signal"));
    if standby.exists() {
        files::rename(&standby, &recovery)?;
    }
    if recovery.exists() {
        let timelines = Timelines::of(pgdata);
        let control = server.programs.control_data(pgdata).await?;
        timelines.clean(&control)?;
        two_phase::remove_early_files(pgdata, &control).await?;
        let last = timelines.newest()?;
        timelines.skip(last, numbers(pgdata).map_or(0, |(_, timeline)| timeline))?;
        settings.push(("recovery_target_timeline", last.to_string()));
        settings.push(("restore_command", "false".to_owned()));
        settings.push(("hot_standby", "off".to_owned()));
    }
    // Nothing would move these slots.
    sql::slots(server)?
        .iter()
        .try_for_each(|it| files::remove(&pgdata.join("pg_replslot").join(it)))?;
    files::remove(&pgdata.join(MARKER))?;
    start::spawn(server, &configured, &settings, None)?;
    server.enter(Phase::Abandoned);
    server.tell("this server has abandoned its cluster, and runs as an ordinary one");
    std::future::pending().await
}

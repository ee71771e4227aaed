//! Checks of one server before it changes to another database, in a restore, a major upgrade or
//! their undo. They only read. Each database of the cluster is an *era*, and the one that is
//! replaced moves to an *era folder* beside the data directory.

use pgraft_failover::Position;
use pgraft_supervisor::WalHistory;

use crate::error::{Result, retryable};
use crate::files;
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::options::Options;
use crate::postgres::programs::Programs;
use crate::postgres::scan;
use crate::postgres::settings::ConfiguredSettings;
use crate::postgres::timelines::TimelineFiles;
use crate::scope::run_blocking;

/// Fails if the `other` version rejects this server's configuration files, which the server keeps
/// when it returns to that version.
pub(super) async fn check_own_settings(options: &Options, other: &Programs) -> Result<()> {
    let Err(why) = ConfiguredSettings::read(other, options).await else { return Ok(()) };
    let major = other.major();
    retryable(format!(
        "PostgreSQL {major} rejects the settings of this server; correct them: {why}"
    ))
}

/// Whether no client has changed the database since its upgrade.
pub(crate) async fn is_unchanged(options: &Options, programs: &Programs) -> Result<bool> {
    let control = programs.control_data(&options.pgdata).await?;
    let timelines = TimelineFiles::of(&options.pgdata);
    let end = Position { timeline: timelines.newest()?, lsn: control.checkpoint_lsn() };
    let reader = timelines.reader(end.timeline, control.wal_sizes())?;
    // The first timeline is that of `pg_upgrade`. Clients can write only after its end.
    let WalHistory(timeline_ends) = timelines.wal_history(end)?;
    let start = timeline_ends[0].lsn;
    run_blocking(move || scan::is_unchanged(reader, start, end.lsn)).await
}

/// Fails if the folders to which the present database would move already contain files.
pub(crate) fn check_era_folder_is_free(hub: &Hub) -> Result<()> {
    let live_layout = Layout::with_stored_links(hub.options, hub.programs.major())?;
    let era = hub.keeper().persistent_state().era;
    for folder in live_layout
        .links
        .values()
        .chain([&hub.options.pgdata])
        .map(|it| layout::era_folder(it, era))
    {
        if !files::names(&folder)?.is_empty() {
            return retryable(format!(
                "{} is needed for the present database; move it away",
                folder.display()
            ));
        }
    }
    Ok(())
}

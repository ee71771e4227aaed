//! Says in the status why a recovery from the WAL archive would not reach the primary's timeline:
//! the archive has a *gap* (a file that this server has given up archiving), a file from before the
//! promotion is still waiting, or another server has archived a timeline that a recovery would
//! follow. A gap is recorded on disk.

use std::path::PathBuf;

use pgraft_run_types::control::FOLDER;
use pgraft_supervisor::archive::{ForeignTimeline, GiveUpReason};

use super::{Archive, own_timeline};
use crate::error::Result;
use crate::files;
use crate::hub::Hub;
use crate::options::Options;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::run_blocking;

/// The file that names the last gap. The operator removes it, because only the operator knows when
/// no backup needs the missing WAL any more.
fn gap_file(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("archive-gap")
}

/// Logs and records that the WAL file `name` is given up. If the archive has refused it, and there
/// is no `restore_command` to check with, it is probably archived already, and only a warning is
/// logged.
pub(super) async fn record_gap(
    options: &Options,
    archive: &Archive,
    name: &str,
    reason: GiveUpReason,
) -> Result<()> {
    let why = match reason {
        GiveUpReason::Missing => "no server has",
        GiveUpReason::Refused => "the archive takes other files, but not",
    };
    if reason == GiveUpReason::Refused
        && archive.config.setting("restore_command").await?.is_empty()
    {
        tracing::warn!(
            "{why} {name}; probably a former primary has archived it. If not, make a base backup"
        );
        return Ok(());
    }
    let file = gap_file(options);
    let line = format!("{name}\n");
    run_blocking(move || files::write(&file, line)).await?;
    tracing::error!("{why} {name}, so the archive may lack it; make a new base backup");
    read_gap(options, archive).await
}

/// Loads the recorded gap, or forgets it if the operator has removed the file.
pub(super) async fn read_gap(options: &Options, archive: &Archive) -> Result<()> {
    let file = gap_file(options);
    let text = run_blocking(move || files::text(&file)).await?;
    archive.gap.replace(text.lines().next().map(str::to_owned));
    Ok(())
}

/// The notes for the status. There is none if the archive leads to the primary.
pub(crate) fn status_notes(hub: &Hub, archive: &Archive) -> Vec<String> {
    let mut faults = Vec::from_iter(archive.gap.borrow().as_ref().map(|name| {
        let file = gap_file(hub.options);
        format!("the archive may lack {name} (make a base backup, then remove {})", file.display())
    }));
    // The other notes apply only to a server that writes and archives a timeline of its own.
    let Some(own) = own_timeline(hub) else { return faults };
    let Some(instance) = hub.instance() else { return faults };
    let backlog = archive.backlog.borrow();
    let history = archive.lacks_history.get().then_some(WalFile::History(own));
    // Name the first file of the predecessors that is not archived, or else the own history file.
    faults.extend(backlog.pending().chain(history).next().map(|first| {
        let first = WalFolder::new(&hub.options.pgdata, instance.segment_bytes).file_name(first);
        format!("a recovery does not reach timeline {own} until the archive has {first}")
    }));
    faults.extend(archive.foreign.get().map(|foreign| match foreign {
        // The next promotion begins a timeline above a passable one. That helps only the primary of
        // a cluster (`gate_leads`), not a server that has left its cluster.
        ForeignTimeline::Passable(last) if hub.keeper().gate_leads() => format!(
            "a recovery from the archive follows timeline {last} of another server (end that \
             server's archiving, then run `pgraft failover switch` or `pgraft failover restart`)"
        ),
        ForeignTimeline::Passable(last) => format!(
            "a recovery from the archive follows timeline {last} of another server (stop that \
             server, and move its files out of the archive)"
        ),
        ForeignTimeline::Replacing(last) => format!(
            "a recovery from the archive follows timeline {last} of a take-over or an abandoned \
             server (if that has replaced this server, stop this one; if not, move its files out \
             of the archive)"
        ),
    }));
    faults
}

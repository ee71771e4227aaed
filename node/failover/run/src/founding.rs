//! Reads and writes the files that decide whether a data directory may *found* (bootstrap) a
//! cluster. The crate `pgraft-founding` decides. A former member must not found a second cluster by
//! accident, because that would be a split brain.
//!
//! * [`MARKER`] shows that `pgraft run` manages the directory, and has the server's random
//!   identity.
//! * [`ALONE`] shows that its cluster has never had a second member.
//! * [`RELEASED`] and [`ABANDONED`] show that an operator has taken the server out of its cluster.
//!
//! The commands `pgraft failover release` and `abandon` write the last two. Either file is the
//! operator's *consent* to one founding. A server that has always been alone needs none, because no
//! other member can continue its cluster. The *node* is the server's member of Raft, and the
//! *persistent state* is what `pgraft run` stores outside of the data directory.

use std::path::Path;

use pgraft_client::report::Report as NodeStatus;
use pgraft_failover::{Lsn, Position};
use pgraft_founding::{Database, Files, Report};
use pgraft_run_types::fence::{ALONE, MARKER, RELEASED};
use pgraft_supervisor::keeper::{PersistentState, PgdataCondition};

use crate::directory::{ABANDONED, major_of};
use crate::error::{Result, fatal};
use crate::files;
use crate::options::Options;
use crate::postgres::programs::{ControlData, Programs};
use crate::postgres::scan::end_of_records;
use crate::postgres::timelines::TimelineFiles;
use crate::state_files::describe_pgdata;

/// `describe_pgdata` only copies the system identifier into its result, where nothing here reads
/// it.
const ANY_SYSTEM_ID: u64 = 0;

/// What the files in this data directory show about an earlier cluster.
pub(crate) fn files_in(pgdata: &Path) -> Result<Files> {
    let found = describe_pgdata(pgdata, ANY_SYSTEM_ID)?;
    let has = |name| files::exists(&pgdata.join(name));
    let alone = files::text(&pgdata.join(ALONE))?;
    Ok(Files {
        is_backup: found.has_backup_label,
        is_marked: found.marker.is_some(),
        was_alone: found.marker.is_some_and(|it| has_identity(&alone, it.identity)),
        // A release removes the marker last, so it is complete only without one.
        is_released: has(ABANDONED)? || (has(RELEASED)? && found.marker.is_none()),
    })
}

/// Like [`files_in`], but ignores the marker that an unfinished founding has written. Otherwise a
/// server that crashes during its founding would look like a former member, and could not go on.
pub(crate) fn files_before_founding(pgdata: &Path, state: PersistentState) -> Result<Files> {
    let identity = describe_pgdata(pgdata, ANY_SYSTEM_ID)?.marker.map(|it| it.identity);
    // The marker is this server's own, but no quorum has ever had any of its WAL.
    let is_unfinished = identity == Some(state.marker.identity) && state.commit_lsn == Lsn::INVALID;
    files_in(pgdata).map(|it| Files { is_marked: it.is_marked && !is_unfinished, ..it })
}

/// Records the operator's consent that this data directory founds a new cluster.
pub(crate) fn record_release(pgdata: &Path) -> Result<()> {
    files::remove(&pgdata.join(ALONE))?;
    files::write(&pgdata.join(RELEASED), "It may found a new cluster.\n")
}

/// Removes the operator's consent, which counts for only one founding.
pub(crate) fn remove_consent(pgdata: &Path) -> Result<()> {
    [ABANDONED, RELEASED].into_iter().try_for_each(|name| remove(pgdata, name))
}

fn remove(pgdata: &Path, name: &str) -> Result<()> {
    let path = pgdata.join(name);
    if files::exists(&path)? { files::remove(&path) } else { Ok(()) }
}

/// The part of a node's status that is about founding.
pub(crate) fn report_in(status: &NodeStatus) -> Report {
    let report = status.other.get(Report::FIELD).cloned();
    report.and_then(|it| serde_json::from_value(it).ok()).unwrap_or_default()
}

/// The content of [`ALONE`]. `node` is the status of this server's member of Raft.
fn alone_text(identity: u64, node: &NodeStatus) -> String {
    format!("{identity} {} {}\nIts cluster has one member.\n", node.cluster_id, node.node_id)
}

/// Whether the server with this identity has written this text of [`ALONE`]. The file does not
/// count in a copy on another server.
fn has_identity(alone: &str, identity: u64) -> bool {
    alone.starts_with(&format!("{identity} "))
}

/// Writes or removes `ALONE`. The file is written if the cluster has one member, and did not begin
/// with an operator's command, before which there can have been others. A node that has just
/// started may not know all members yet, so the number of `servers` counts if it is higher.
pub(crate) fn record_if_alone(
    pgdata: &Path,
    identity: u64,
    node: &NodeStatus,
    servers: usize,
) -> Result<()> {
    match report_in(node).origin.is_alone(node.members.len().max(servers)) {
        true => files::update(&pgdata.join(ALONE), alone_text(identity, node).as_bytes()),
        false => remove(pgdata, ALONE),
    }
}

/// On a standby: removes `ALONE` if the cluster that it names has grown. Release 1.2.0 leaves the
/// file behind. That of another cluster stays for [`check_same_cluster`].
pub(crate) fn remove_outdated_alone(pgdata: &Path, identity: u64, node: &NodeStatus) -> Result<()> {
    let is_this_cluster = files::text(&pgdata.join(ALONE))? == alone_text(identity, node);
    if is_this_cluster && node.members.len() > 1 { remove(pgdata, ALONE) } else { Ok(()) }
}

/// Before a server joins a cluster: refuses a data directory that has run as another cluster, of
/// one member. Both clusters may have used the same timeline numbers, and a rewind would remove its
/// commits. A base backup is exempt, because its files describe the server from which it was taken.
pub(crate) fn check_same_cluster(
    options: &Options,
    identity: u64,
    node: &NodeStatus,
) -> Result<()> {
    let alone = files::text(&options.pgdata.join(ALONE))?;
    // This server has written the file, but with another cluster id or node id than it has now.
    let is_other_cluster = has_identity(&alone, identity) && alone != alone_text(identity, node);
    if !is_other_cluster || files_in(&options.pgdata)?.is_backup {
        return Ok(());
    }
    fatal(format!(
        "{} has served as a cluster of its own, and may have commits that this cluster lacks; move \
         it and the folder {}/run away, and start again to have the database copied",
        options.pgdata.display(),
        options.data_dir.display()
    ))
}

/// Describes the database of the stopped server: its system identifier, and the end of its WAL. The
/// founder compares these, and waits while another first member may have commits that it lacks. The
/// WAL is read only if the persistent state records no commit.
pub(crate) async fn database(
    programs: &Programs,
    options: &Options,
    state: PersistentState,
) -> Database {
    let pgdata = &options.pgdata;
    let read = async {
        // A `Ruined` directory cannot be started, for example after half a rewind or base backup.
        if state.condition == PgdataCondition::Ruined || major_of(pgdata)?.is_none() {
            return Result::Ok(Database::Empty);
        }
        let (system, end) = if state.commit_lsn > Lsn::INVALID {
            (state.system_id, state.flushed)
        } else {
            let control = programs.control_data(pgdata).await?;
            (control.system_id(), end_of_wal(pgdata, &control)?)
        };
        let has = |name| files::exists(&pgdata.join(name));
        let is_managed = has(MARKER)? || has(ABANDONED)?;
        // In a managed database, a later timeline has all acknowledged commits of the earlier ones,
        // so its end is enough for the comparison. A recovery by hand can leave commits out. So any
        // other database also reports its forks: the lines of its timeline's history file.
        let forks = if is_managed {
            Vec::new()
        } else {
            TimelineFiles::of(pgdata).history(end.timeline)?
        };
        let convert =
            |it: Position| pgraft_founding::Position { timeline: it.timeline.0, lsn: it.lsn.0 };
        let forks = forks.into_iter().map(convert).collect();
        Ok(Database::Present { system, end: convert(end), is_managed, forks })
    };
    read.await.unwrap_or_else(|why| Database::Unreadable(why.to_string()))
}

/// The end of the newest timeline that has a record.
fn end_of_wal(pgdata: &Path, control: &ControlData) -> Result<Position> {
    let timelines = TimelineFiles::of(pgdata);
    let oldest = control.timeline();
    let checkpoint = control.checkpoint_lsn();
    let end_of = |timeline, from| {
        let end =
            end_of_records(timelines.reader(timeline, control.wal_sizes())?, from, Lsn::INVALID)?;
        Result::Ok(Position { timeline, lsn: end.lsn })
    };
    // A timeline after that of `pg_control` counts only if a record follows its beginning.
    for timeline in (oldest + 1).through(timelines.newest()?).rev() {
        if let Some(fork) = timelines.fork(timeline)?
            && let end = end_of(timeline, fork.lsn)?
            && end.lsn > fork.lsn
        {
            return Ok(end);
        }
    }
    Ok(end_of(oldest, checkpoint)?.max(control.min_recovery_point()))
}

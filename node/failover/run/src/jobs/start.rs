//! The jobs that start PostgreSQL. `configure` checks the data directory and writes the settings,
//! and `start` then prepares the recovery and spawns the process. Both are ordered by the keeper
//! (this server's decision logic).
//!
//! In a cluster, every server starts as a standby, even a former primary. A server that has
//! abandoned its cluster starts *alone*, as an ordinary server. The *marker* is a file that shows
//! that a data directory belongs to this server of a cluster, and counts its starts.

use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_failover::{Position, Timeline};
use pgraft_run_types::fence::MARKER;
use pgraft_supervisor::keeper::{JobId, JobOutcome, StartMode};
use pgraft_supervisor::slots;

use super::launch::{Launch, LaunchMode};
use super::{Jobs, leaving};
use crate::archive::{self, Archive};
use crate::config::{self, Configuration};
use crate::directory::{DELAY_SCHEDULE, control_file_mtime};
use crate::error::{Result, retryable};
use crate::gate::Gateway;
use crate::history::{self, History};
use crate::hub::Hub;
use crate::instance::Instance;
use crate::layout::Layout;
use crate::options::Options;
use crate::postgres::children::{output, run_tool};
use crate::postgres::process::Process;
use crate::postgres::programs::{ControlData, Programs};
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, list_items, show_command};
use crate::postgres::timelines::TimelineFiles;
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::postgres::{own_files, preload, recovery, slot_files, two_phase};
use crate::scope::{run_blocking, with_timeout};
use crate::{discards, files, state_files};

/// The timeout of single-user mode. It is short, because no server takes commits meanwhile.
const SINGLE_USER_TIMEOUT: Duration = Duration::from_secs(15);

async fn read_launch(options: &Options, programs: &Programs, mode: LaunchMode) -> Result<Launch> {
    let configured = ConfiguredSettings::read(programs, options).await?;
    let control = programs.control_data(&options.pgdata).await?;
    Ok(Launch { mode, configured, control })
}

pub(crate) async fn has_archive(options: &Options, programs: &Programs) -> Result<bool> {
    let configured = ConfiguredSettings::read(programs, options).await?;
    Ok(!configured.get("restore_command").is_empty())
}

/// Prepares the settings, the timeline histories and the logical slots, and stores the [`Launch`]
/// for [`start`].
pub(crate) async fn configure(
    hub: &Hub,
    config: &Configuration,
    history: &History,
    gateway: &Gateway,
    jobs: &Jobs,
    mode: StartMode,
) -> Result<JobOutcome> {
    let (options, programs) = (hub.options, hub.programs);
    let pgdata = &options.pgdata;
    // This kills the tools of earlier jobs, and waits until no process uses the directory.
    jobs.claim_directory().await?;
    let layout = run_blocking(|| {
        // The configuration that was saved for a rewind or a base backup is outdated by now.
        files::discard(&own_files::saved_folder(options))?;
        let layout = Layout::of(pgdata, programs.major())?;
        layout.check_complete().map(|()| layout)
    })
    .await;
    if mode == StartMode::Standalone {
        // A `backup_label` without a marker: the operator has replaced the database by a backup.
        if files::exists(&pgdata.join("backup_label"))? && !files::exists(&pgdata.join(MARKER))? {
            recovery::check_finished(programs, options).await?;
        }
        // The last server of a cluster must start even without one of its disks.
        hub.report_result("the check of the folders", layout.map(drop));
        run_blocking(|| files::remove(&pgdata.join(DELAY_SCHEDULE))).await?;
        clear_synchronous_standbys(hub.options, hub.programs).await?;
        jobs.launch.set(Some(read_launch(hub.options, hub.programs, LaunchMode::Alone).await?));
        return Ok(JobOutcome::Done);
    }
    let layout = layout?;
    run_blocking(|| recovery::clean_backup(pgdata)).await?;
    hub.report_result(Layout::NOTE, run_blocking(move || layout.store(options)).await);
    // The schedule says how much of its stored WAL a delayed standby may replay.
    gateway.load_or_create_schedule().await?;
    config::before_start(hub, config).await?;
    // This server's own `shared_preload_libraries` matters only if the cluster's settings have no
    // value for all servers.
    if config.cluster_value(PRELOAD).is_none() {
        hub.report_result(
            "the update of shared_preload_libraries",
            preload::refresh(programs, pgdata).await,
        );
    }
    let uses_archive = mode == StartMode::Archive;
    let launch = read_launch(options, programs, LaunchMode::Standby { uses_archive }).await?;
    launch.control.check_wal_level()?;
    correct_histories(hub, history, &launch.control).await?;
    // After a failed start, tell the keeper if missing WAL is the cause.
    if mode == StartMode::Standby && hub.keeper().has_failed_to_start() {
        let control = launch.control.clone();
        if let Some(file) =
            run_blocking(move || segment_lacking_checkpoint(pgdata, &control)).await?
        {
            return Ok(JobOutcome::LacksCheckpoint(file));
        }
    }
    // After a loss of commits, a file keeps the logical subscriptions from connecting. A standby
    // runs none, so the file is removed; a promotion writes it again if it is still needed.
    discards::release_subscriptions(hub.options).await?;
    prepare_logical_slots(hub, &launch).await?;
    preload::add(programs, pgdata).await?;
    let marker = hub.keeper().persistent_state().next_marker();
    let system_id = launch.control.system_id();
    run_blocking(move || state_files::write_marker(pgdata, marker)).await?;
    jobs.launch.set(Some(launch));
    Ok(JobOutcome::SystemId(system_id))
}

/// Edits the files of the logical slots for a start as a standby. The warning is given only once,
/// when this process has not yet started a PostgreSQL.
async fn prepare_logical_slots(hub: &Hub, launch: &Launch) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    if hub.keeper().must_drop_logical_slots() {
        // The cluster has lost commits, so a subscriber can be ahead of it.
        run_blocking(|| slot_files::drop_logical_slots(pgdata)).await?;
    } else if hub.keeper().delay_ms().is_some() {
        // A delayed standby cannot keep these slots up to date.
        run_blocking(|| slot_files::drop_failover_slots(pgdata)).await?;
    } else if launch.configured.has_failover_slots() {
        // A former primary's own slots would otherwise stop PostgreSQL's synchronization.
        run_blocking(|| slot_files::mark_as_synced(pgdata)).await?;
    } else if launch.configured.get("wal_level") == "logical" && hub.last_instance().is_none() {
        tracing::warn!(
            "before PostgreSQL {}, logical replication slots do not follow the primary; create \
             each subscription anew after a failover",
            slot_files::SLOT_SYNC_FIRST_MAJOR
        );
    }
    Ok(())
}

/// Repairs the timelines' history files from the record in Raft, because `become_standby` would
/// remove the WAL of a timeline without a history as unused. If the Raft node does not answer, the
/// start goes on without the repair. A later job repeats it at the end of the replay.
async fn correct_histories(hub: &Hub, history: &History, control: &ControlData) -> Result<()> {
    let newest = TimelineFiles::of(&hub.options.pgdata).newest()?;
    let flushed_timeline = hub.keeper().persistent_state().flushed.timeline;
    let timelines = BTreeSet::from([control.timeline(), flushed_timeline, newest]);
    // Timeline 1 has no history file.
    for timeline in timelines.into_iter().filter(|timeline| *timeline > Timeline(1)) {
        let Ok(Some(known)) = history::recorded_forks(hub, history, timeline).await else { break };
        history::repair_file(hub, timeline, known).await?;
    }
    Ok(())
}

/// Returns the path of the segment in which the checkpoint or its redo record is missing, if one
/// is. PostgreSQL's own error names no file. A backup is not checked, because its recovery begins
/// at the checkpoint in `backup_label`.
fn segment_lacking_checkpoint(pgdata: &Path, control: &ControlData) -> Result<Option<String>> {
    if files::exists(&pgdata.join("backup_label"))? {
        return Ok(None);
    }
    for lsn in [control.checkpoint_lsn(), control.redo_lsn()] {
        let at = Position { timeline: control.timeline(), lsn };
        if !TimelineFiles::of(pgdata).has_record_after(at, control.wal_sizes())? {
            let file = WalFolder::new(pgdata, control.wal_sizes().segment_bytes)
                .path(WalFile::Segment(at));
            return Ok(Some(file.display().to_string()));
        }
    }
    Ok(None)
}

/// Empties `synchronous_standby_names` when the server leaves its cluster. pgraft has overridden
/// the setting so far, and a value from before would block all commits.
async fn clear_synchronous_standbys(options: &Options, programs: &Programs) -> Result<()> {
    const NAME: &str = "synchronous_standby_names";
    let file = options.pgdata.join("postgresql.auto.conf");
    let old = output(&mut show_command(programs, &options.pgdata, &options.postgres_options, NAME))
        .await?;
    // The first start alone removes the marker. A value that is set after that is meant to stay.
    if old.is_empty() || !files::exists(&options.pgdata.join(MARKER))? {
        return Ok(());
    }
    tracing::warn!("{NAME} was {old:?}, and is emptied in postgresql.auto.conf");
    run_blocking(move || {
        let text = files::read(&file)?.unwrap_or_default();
        files::write(&file, [text.trim_ascii_end(), format!("\n{NAME} = ''\n").as_bytes()].concat())
    })
    .await
}

/// Starts PostgreSQL as [`configure`] has prepared it, and returns its port.
pub(crate) async fn start(hub: &Hub, archive: &Archive, jobs: &Jobs, id: JobId) -> Result<u16> {
    let mut launch = jobs.launch.take().expect("`Configure` comes first");
    let (options, programs) = (hub.options, hub.programs);
    let pgdata = &options.pgdata;
    let sockets = hub.sockets;
    // This applies only to a start outside of the cluster. The slot for unarchived WAL then stays
    // only if it is known how far the archive is complete (`archived`).
    let keeps_wal_for_archive =
        launch.configured.archives() && hub.keeper().persistent_state().archived.is_some();
    if matches!(launch.mode, LaunchMode::Standby { .. }) {
        let result = run_blocking(|| recovery::forget_targets(pgdata)).await;
        hub.report_result("the removal of an old recovery target", result);
    }
    // The policy says which of pgraft's slots stay. `archives` keeps the one for unarchived WAL.
    // `follows` keeps those for the other servers, which a standby can advance only if it hears the
    // primary and can run SQL.
    let slot_policy = match launch.mode {
        LaunchMode::Standby { uses_archive } => slots::SlotPolicy {
            archives: launch.configured.archives(),
            follows: !uses_archive
                && hub.keeper().delay_ms().is_none()
                && launch.configured.get("hot_standby") == "on",
        },
        _ => slots::SlotPolicy { archives: keeps_wal_for_archive, follows: false },
    };
    let launch = run_blocking(move || {
        slot_files::prune_own_slots(pgdata, slot_policy)?;
        match launch.mode {
            LaunchMode::Standby { uses_archive } => become_standby(
                pgdata,
                &launch,
                uses_archive && programs.major() >= two_phase::FIRST_FAULTY_MAJOR,
            )?,
            _ => launch.mode = become_ordinary(pgdata, &launch.control)?,
        }
        remove_locks(pgdata, sockets, &launch.configured).map(|()| launch)
    })
    .await?;
    if let LaunchMode::Standby { uses_archive: true } = launch.mode {
        tracing::info!("PostgreSQL replays WAL from the archive");
    } else if let LaunchMode::LeaveCluster(timeline) = launch.mode {
        archive::before_leaving(hub, archive, timeline, launch.control.wal_sizes().segment_bytes)
            .await?;
    }
    // The fence is shared memory through which pgraft tells its extension whether to serve clients.
    // The new process sets this flag again if its version of the extension supports fresh reads
    // (reads on a standby that see every acknowledged commit).
    hub.fence.knows_fresh_reads.store(false, Ordering::Release);
    let fence = matches!(launch.mode, LaunchMode::Standby { .. }).then_some(&hub.fence_memory);
    let socket = hub.sockets.join(socket_name(&launch.configured));
    let written = run_blocking(|| control_file_mtime(pgdata)).await?;
    let process = Process::start(launch.command(hub)?, fence, socket, pgdata.clone()).await?;
    let last = hub.last_instance();
    let instance =
        Instance::new(id, process, (launch.configured, launch.control), written, last.as_deref());
    let port = instance.port();
    jobs.instance.send_replace(Some(Rc::new(instance)));
    Ok(port)
}

/// Prepares the files for a start as a standby.
///
/// Files in `pg_twophase` that are newer than the checkpoint are removed, because PostgreSQL 17 and
/// 18 can silently lose their prepared transactions. Finding them needs the checkpoint's record. If
/// there are files and `pg_wal` lacks that record, `must_check_prepared` makes this fail.
fn become_standby(pgdata: &Path, launch: &Launch, must_check_prepared: bool) -> Result<()> {
    TimelineFiles::of(pgdata).remove_unused(&launch.control)?;
    TimelineFiles::of(pgdata).write_missing_histories()?;
    if !two_phase::remove_files_after_checkpoint(pgdata, &launch.control)? && must_check_prepared {
        return retryable(
            "a replay of the archive could lose a prepared transaction of this backup; the data \
             directory will be copied from the primary",
        );
    }
    files::update(&pgdata.join("standby.signal"), b"")?;
    files::remove(&pgdata.join("recovery.signal"))
}

/// Prepares the files for a start outside of the cluster. A former standby first recovers to the
/// end of its WAL, and then begins the timeline that was chosen when it abandoned the cluster.
fn become_ordinary(pgdata: &Path, control: &ControlData) -> Result<LaunchMode> {
    let (standby, recovery) = (pgdata.join("standby.signal"), pgdata.join("recovery.signal"));
    if files::exists(&standby)? {
        files::rename(&standby, &recovery)?;
    }
    files::remove(&pgdata.join(MARKER))?;
    if !files::exists(&recovery)? {
        return Ok(LaunchMode::Alone);
    }
    let timelines = TimelineFiles::of(pgdata);
    timelines.remove_unused(control)?;
    two_phase::remove_files_after_checkpoint(pgdata, control)?;
    let last = timelines.newest()?;
    // Placeholder history files make PostgreSQL skip the timelines between `last` and `next`. If
    // none was chosen, timeline 0 makes that range empty.
    let next = leaving::read_abandonment(pgdata)?.map_or(Timeline(0), |it| it.timeline);
    timelines.write_placeholders(last, next)?;
    Ok(LaunchMode::LeaveCluster(last))
}

fn socket_name(configured: &ConfiguredSettings) -> String {
    format!(".s.PGSQL.{}", configured.get("port"))
}

/// Removes this server's stale lock files. The process ids in them can belong to other processes by
/// now, and PostgreSQL would then refuse to start.
fn remove_locks(pgdata: &Path, own_sockets: &Path, configured: &ConfiguredSettings) -> Result<()> {
    let name = socket_name(configured) + ".lock";
    let folders = list_items(configured.get("unix_socket_directories"));
    let shared = folders.map(|it| Path::new(it.trim().trim_matches('"')).join(&name));
    // The second line of a lock file names the data directory. A power cut can leave the file
    // empty.
    let is_ours = |text: String| text.lines().nth(1).is_none_or(|owner| Path::new(owner) == pgdata);
    let shared = shared.filter(|lock| files::text(lock).is_ok_and(is_ours));
    shared
        .chain([own_sockets.join(&name), pgdata.join("postmaster.pid")])
        .try_for_each(|it| files::remove(&it))
}

/// Applies lowered limits, such as `max_connections`, to a stopped primary. It will restart as a
/// standby, which needs at least the values in `pg_control`, and only a primary can lower those. So
/// PostgreSQL first runs briefly in single-user mode, and writes them into its WAL.
pub(crate) async fn lower_limits(hub: &Hub, jobs: &Jobs) -> Result<()> {
    let launch @ Launch { configured, control, .. } =
        &read_launch(hub.options, hub.programs, LaunchMode::SingleUser).await?;
    // `limits(None)` are the values for a primary, and `limits(Some(..))` those for a standby.
    if !control.is_shut_down() || configured.limits(None) == configured.limits(Some(control)) {
        return Ok(());
    }
    let mut command = launch.command(hub)?;
    with_timeout(SINGLE_USER_TIMEOUT, run_tool("postgres --single", jobs.as_writer(&mut command)))
        .await
}

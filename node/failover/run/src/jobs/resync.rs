//! The jobs that fill the data directory: with `initdb`, or with a *copy*, which is a base backup
//! of the primary or the result of the operator's `copy_command`. Some also run around a rewind.
//!
//! For a copy, the keeper (this server's decision logic) orders these steps: check the space,
//! inspect the folders, save the server's own configuration, move the old files aside, copy, and
//! put the configuration back. If the copy fails, two more jobs remove its remains and move the old
//! files back.
//!
//! A crash can interrupt each job. So new content is written to the subfolder `NEW`, and moved up
//! when it is complete. A `Layout` lists the folders of the WAL and the tablespaces, to which the
//! data directory has symbolic links; the parameter `links` is unrelated, and connects to other
//! servers. The primary gives out *turns*, which limit how many servers copy at once.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Clearing, FolderContents, JobOutcome, OldFiles};
use tokio::process::Command;
use tokio::time::sleep;

use super::Jobs;
use crate::directory::{NEW, READY, WAL, contents, major_of, move_ready_content_up};
use crate::error::{Error, Result, fatal, retryable};
use crate::files::{self, megabytes};
use crate::gate::Gateway;
use crate::hub::Hub;
use crate::layout::{self, Layout, MAKE_READABLE, old_folder};
use crate::link::protocol::{CopySize, Purpose, Reply, dial};
use crate::link::{Links, local};
use crate::options::Options;
use crate::postgres::children::run_tool;
use crate::postgres::own_files;
use crate::postgres::programs::{Programs, SHELL};
use crate::scope::{run_blocking, with_timeout};
use crate::{sql, state_files};

/// This flag file lies beside the saved configuration while the old files are being moved aside.
const MOVING: &str = "moving";
/// The flag file has this name once the old files are out of the way.
const MOVED: &str = "restoring";
/// Room for the WAL that arrives during a copy.
const SPARE_BYTES: u64 = 64 << 20;
/// How long the primary may take to measure its size.
const SIZE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a running copy renews its turn.
const TURN_INTERVAL: Duration = Duration::from_secs(2);

/// How the data of a copy reaches this server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyRoute {
    /// Through the gate (pgraft's replication proxy), which counts the bytes.
    Gate,
    /// By the operator's `copy_command`, whose progress is unknown.
    External,
}

/// Where a copy goes.
#[derive(Clone, Default)]
pub(super) struct CopyTarget {
    layout: Layout,
    /// The options that lead `pg_basebackup` to the folders of the WAL and the tablespaces.
    options: Vec<OsString>,
    /// The size of the primary's database.
    bytes: u64,
    /// The error at a file in the primary's `pg_wal` that cannot be read. A rewind would fail at
    /// it, but a copy does not read it.
    pub(super) unreadable_wal: Option<String>,
}

/// Fills the empty data directory with the program that `command` makes for a folder.
async fn fill(
    hub: &Hub,
    jobs: &Jobs,
    layout: &Layout,
    name: &str,
    command: impl FnOnce(&Path) -> Command,
) -> Result<()> {
    let (pgdata, new) = (&hub.options.pgdata, hub.options.pgdata.join(NEW));
    let unfinished = new.clone();
    run_blocking(move || files::remove(&unfinished)).await?;
    fill_in_place(hub.programs, jobs, name, command(&new), &new).await?;
    let (pgdata, layout) = (pgdata.clone(), layout.clone());
    run_blocking(move || {
        // The linked folders of the WAL and the tablespaces come first. The name `READY` then marks
        // the content as complete, so that the move can be finished after a crash.
        layout.move_new_content_up(&new)?;
        files::rename(&new, &pgdata.join(READY))?;
        move_ready_content_up(&pgdata)
    })
    .await
}

/// Runs `command`, and checks that it has made a data directory of the right version at `at`.
async fn fill_in_place(
    programs: &Programs,
    jobs: &Jobs,
    name: &str,
    mut command: Command,
    at: &Path,
) -> Result<()> {
    let folder = at.to_owned();
    run_blocking(move || files::create_private_folder(&folder)).await?;
    run_tool(name, jobs.as_writer(&mut command)).await?;
    if major_of(at)? != Some(programs.major()) {
        let major = programs.major();
        return retryable(format!(
            "{name} has made no data directory of version {major} in $PGDATA"
        ));
    }
    // The command of an operator need not sync.
    if command.as_std().get_program() == SHELL {
        programs.sync(at).await?;
    }
    Ok(())
}

/// Runs the operator's `copy_command`. Backup tools have the path of the data directory in their
/// own configuration, so no subfolder is used. The persistent state keeps an unfinished copy from
/// being started.
pub(crate) async fn run_copy_command(
    hub: &Hub,
    links: &Links,
    gateway: &Gateway,
    jobs: &Jobs,
) -> Result<()> {
    let (pgdata, layout) = (&hub.options.pgdata, jobs.copy_target.borrow().layout.clone());
    let line = hub.options.copy_command.as_ref().expect("the keeper knows that there is one");
    jobs.show_and_log("copying with copy_command");
    let command = hub.programs.shell(line, pgdata);
    let filled = tokio::select! {
        filled = fill_in_place(hub.programs, jobs, "--copy-command", command, pgdata) => filled,
        never = keep_turn(hub, links, gateway, CopyRoute::External) => never,
    };
    run_blocking(move || match filled {
        Ok(()) => layout.link_wal(),
        Err(why) => {
            let _the_first_error_counts = layout.remove_files();
            Err(why)
        }
    })
    .await
}

/// Creates the first database of a cluster, with `initdb` or the operator's `init_command`.
pub(crate) async fn init_db(hub: &Hub, jobs: &Jobs) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    if !contents(pgdata)?.is_empty() {
        let pgdata = pgdata.display();
        return fatal(format!("{pgdata} is unusable; found the cluster from another server"));
    }
    jobs.show_and_log("creating the data directory");
    let filled = match &hub.options.init_command {
        Some(line) => {
            fill(hub, jobs, &Layout::default(), "--init-command", |new| {
                hub.programs.shell(line, new)
            })
            .await
        }
        None => {
            let initdb = |new: &Path| {
                let mut command = hub.programs.command("initdb");
                command.args(["--auth-local=peer", "--auth-host=scram-sha-256"]);
                command.args(["--data-checksums", "--no-instructions", "--pgdata"]).arg(new);
                command
            };
            fill(hub, jobs, &Layout::default(), "initdb", initdb).await
        }
    };
    filled.map_err(|error| {
        Error::Fatal(format!("the creation of the data directory has failed: {error}"))
    })
}

/// Asks the primary for its size and its tablespaces. Fails if that server is no longer the
/// primary, or cannot read a file that it would have to send.
async fn ask_for_size(hub: &Hub, links: &Links, primary: ServerId) -> Result<CopySize> {
    let reads_from_primary =
        hub.options.copy_command.is_none() || hub.keeper().phase() == Phase::Rewinding;
    let epoch = hub.keeper().epoch();
    let request = dial(hub, links, primary, Purpose::Size);
    tokio::select! {
        () = hub.wait_until(|keeper| keeper.epoch() != epoch) => {
            retryable("the primary has changed")
        }
        dialed = with_timeout(SIZE_TIMEOUT, request) => match dialed?.1 {
            // `unreadable` has the error of a file outside of `pg_wal`, and that of one inside.
            Reply::Size(CopySize { unreadable: (Some(why), _), .. }) if reads_from_primary => {
                let name = hub.keeper().name_of(primary);
                retryable(format!("{name} cannot read {why}; {MAKE_READABLE}"))
            }
            Reply::Size(size) => Ok(size),
            other => retryable(format!("the primary has answered {other:?}")),
        },
    }
}

/// Fails unless a copy fits on the disk, its tablespaces have usable folders, and it need not wait
/// for its turn.
pub(crate) async fn check_space(hub: &Hub, links: &Links, primary: ServerId) -> Result<()> {
    let (options, major) = (hub.options, hub.programs.major());
    let (size, pgdata) = (ask_for_size(hub, links, primary).await?, &options.pgdata);
    run_blocking(move || {
        // Two things count as free space, because `clear_folders` deletes them: an unfinished copy,
        // and the files that an earlier copy has moved aside. The latter are deleted only if the
        // data directory has files that take their place.
        let has_present_files = !contents(pgdata)?.is_empty();
        let old_bytes = if has_present_files { files::size(&old_folder(pgdata)) } else { 0 };
        let deleted_bytes = old_bytes + files::size(&pgdata.join(NEW));
        let room = files::space(pgdata)?.free_bytes.saturating_add(deleted_bytes);
        if room >= size.bytes + SPARE_BYTES {
            return prepare_target(Layout::with_stored_links(options, major)?, &size).map(drop);
        }
        let (needed, room) = (megabytes(size.bytes + SPARE_BYTES), megabytes(room));
        let pgdata = pgdata.display();
        retryable(format!(
            "too little room for a copy: it needs {needed}, but {pgdata} has {room}; make room"
        ))
    })
    .await?;
    match ask_for_turn(hub, links).await {
        Some(why) if hub.keeper().needs_turn_to_copy() => retryable(why),
        _ => Ok(()),
    }
}

/// Requests or renews the turn to copy. Returns the reason if this server must wait. A primary of
/// an earlier release gives no answer, which counts as permission.
async fn ask_for_turn(hub: &Hub, links: &Links) -> Option<String> {
    let primary = hub.keeper().cluster()?.primary;
    match with_timeout(TURN_INTERVAL, dial(hub, links, primary, Purpose::CopyTurn)).await {
        Ok((_, Reply::Wait(why))) => Some(why),
        _ => None,
    }
}

/// Renews the turn, unless the copy is seen to stand still. This never returns.
async fn keep_turn<T>(hub: &Hub, links: &Links, gateway: &Gateway, route: CopyRoute) -> T {
    loop {
        let before = gateway.fetched_bytes();
        sleep(TURN_INTERVAL).await;
        if gateway.fetched_bytes() > before || route == CopyRoute::External {
            ask_for_turn(hub, links).await;
        }
    }
}

/// Reports what this server's folders contain, and how far an earlier attempt came. Stores the
/// [`CopyTarget`] for the following jobs.
pub(crate) async fn inspect_folders(
    hub: &Hub,
    links: &Links,
    jobs: &Jobs,
    primary: ServerId,
) -> Result<FolderContents> {
    let (options, major) = (hub.options, hub.programs.major());
    let (pgdata, saved) = (&options.pgdata, own_files::saved_folder(options));
    let is_copy = hub.keeper().phase() == Phase::Copying;
    jobs.claim_directory().await?;
    let size = ask_for_size(hub, links, primary).await?;
    let (folders, copy_target) = run_blocking(move || {
        move_ready_content_up(pgdata)?;
        let layout = Layout::with_stored_links(options, major)?;
        let copy_target = if is_copy {
            prepare_target(layout, &size)?
        } else {
            let (_, unreadable_wal) = size.unreadable;
            CopyTarget { layout, unreadable_wal, ..CopyTarget::default() }
        };
        copy_target.layout.remove_lost_and_found();
        // `links` maps `pg_wal` and the tablespaces to their folders, which can lie inside
        // `pgdata`.
        let has_inner_link = copy_target.layout.links.values().any(|it| it.starts_with(pgdata));
        let folders = FolderContents {
            has_data: !contents(pgdata)?.is_empty() || has_inner_link,
            has_files: copy_target.layout.has_files()?,
            marker: state_files::describe_pgdata(pgdata, 0).unwrap_or_default().marker,
            has_saved_config: files::exists(&saved)?,
            is_moving: files::exists(&saved.join(MOVING))?,
            is_moved: files::exists(&saved.join(MOVED))? && files::exists(&old_folder(pgdata))?,
        };
        Result::Ok((folders, copy_target))
    })
    .await?;
    jobs.copy_target.replace(copy_target);
    Ok(folders)
}

/// Chooses and creates a folder on this server for each of the primary's tablespaces. The options
/// lead `pg_basebackup` to the subfolder `NEW` of each, because it accepts only empty folders.
fn prepare_target(mut layout: Layout, size: &CopySize) -> Result<CopyTarget> {
    let mut options = Vec::new();
    for (link, (primary_folder, identity)) in &size.links {
        // A known tablespace keeps its folder on this server. A new one gets the path that it has
        // on the primary. If both servers share a computer, that can be the primary's own folder,
        // which an equal `identity` reveals.
        let folder = layout.links.get(link).cloned();
        let folder = folder.unwrap_or_else(|| pgraft_client::socket::resolved(primary_folder));
        let is_ours = layout.links.values().any(|known| *known == folder);
        let path = folder.display();
        if identity.is_some() && *identity == layout::folder_identity(&folder) {
            return retryable(format!("the primary uses {path}, too; each server needs its own"));
        } else if !is_ours && !layout.own_names(link, &folder)?.is_empty() {
            return retryable(format!(
                "a copy needs {path} for a tablespace; move its content away"
            ));
        }
        files::create_private_folder(&folder)?;
        let [from, to] =
            [primary_folder, &folder.join(NEW)].map(|it| it.to_string_lossy().replace('=', "\\="));
        options.push(format!("--tablespace-mapping={from}={to}").into());
        // If a dropped tablespace has used the same folder, its link is forgotten.
        layout.links.retain(|other, known| *known != folder || other == WAL);
        layout.links.insert(link.clone(), folder);
    }
    if let Some(folder) = layout.links.get(WAL) {
        files::create_private_folder(folder)?;
        options.extend(["--waldir".into(), folder.join(NEW).into()]);
    }
    Ok(CopyTarget { layout, options, bytes: size.bytes, unreadable_wal: None })
}

/// Empties the data directory and its linked folders. `MoveAside` keeps their files, in place of
/// those that an earlier copy has moved aside, and `Resume` completes an interrupted move. `Remove`
/// deletes the files, which are only the remains of a copy.
pub(crate) async fn clear_folders(
    options: &'static Options,
    jobs: &Jobs,
    how: Clearing,
) -> Result<()> {
    let layout = jobs.copy_target.borrow().layout.clone();
    run_blocking(move || {
        let saved = own_files::saved_folder(options);
        let (moving, moved) = (saved.join(MOVING), saved.join(MOVED));
        layout.store(options)?;
        files::create_private_folder(&saved)?;
        for folder in layout.links.values().chain([&options.pgdata]) {
            files::remove(&folder.join(NEW))?;
        }
        match how {
            Clearing::Remove => {
                return layout.remove_files().and_then(|()| files::write(&moved, ""));
            }
            Clearing::MoveAside => {
                layout.remove_old_files().and_then(|()| files::write(&moving, ""))?
            }
            Clearing::Resume => {}
        }
        layout.move_to(old_folder).and_then(|()| files::rename(&moving, &moved))
    })
    .await
}

/// Copies the primary with `pg_basebackup`.
pub(crate) async fn base_backup(
    hub: &Hub,
    links: &Links,
    gateway: &Gateway,
    jobs: &Jobs,
    primary: ServerId,
) -> Result<()> {
    let CopyTarget { layout, options, bytes, .. } = jobs.copy_target.borrow().clone();
    let slot = sql::slot(hub.keeper().id().unwrap_or_default());
    let name = hub.keeper().name_of(primary);
    tracing::info!("copying {} from {name}", megabytes(bytes));
    let command = |new: &Path| {
        let mut command = hub.programs.tool("pg_basebackup");
        command.args(["--checkpoint=fast", "--no-manifest", "--no-password", "--slot", &slot]);
        command.arg("--dbname").arg(local::connection_string(hub, local::TOOL_PORT));
        command.arg("--pgdata").arg(new).args(options);
        command
    };
    tokio::select! {
        copied = fill(hub, jobs, &layout, "pg_basebackup", command) => copied,
        never = keep_turn(hub, links, gateway, CopyRoute::Gate) => never,
        () = show_progress(gateway, jobs, &name, bytes) => unreachable!("it counts for ever"),
    }
}

/// Updates the status five times a second, and logs it every ten seconds. This never returns.
async fn show_progress(gateway: &Gateway, jobs: &Jobs, name: &str, bytes: u64) {
    let before = gateway.fetched_bytes();
    for round in 1_u64.. {
        let done = (gateway.fetched_bytes() - before).min(bytes);
        let (done, all, percent) = (megabytes(done), megabytes(bytes), done * 100 / bytes.max(1));
        let text = format!("copied {done} of {all} from {name} ({percent}%)");
        if round % 50 == 0 {
            tracing::info!("{text}");
        }
        jobs.progress.replace(text);
        sleep(Duration::from_millis(200)).await;
    }
}

/// Saves this server's configuration files, which a rewind or a copy would overwrite.
pub(crate) async fn save_config(options: &'static Options) -> Result<()> {
    run_blocking(|| own_files::save(options, &own_files::saved_folder(options))).await
}

/// Puts the saved configuration into a rewound or copied data directory, and writes the marker file
/// that identifies it as this server's. Returns its system identifier.
pub(crate) async fn restore_config(hub: &Hub) -> Result<u64> {
    let (options, marker) = (hub.options, hub.keeper().persistent_state().next_marker());
    run_blocking(|| own_files::put_back(&own_files::saved_folder(options), &options.pgdata))
        .await?;
    let system = hub.programs.control_data(&options.pgdata).await?.system_id();
    run_blocking(move || state_files::write_marker(&options.pgdata, marker)).await.map(|()| system)
}

/// The first step of the rollback of a failed copy: empties the folders, but only if the old files
/// still exist. If those were never moved, the rollback ends here.
///
/// Returns `HasOldFiles(true)` if they lie aside, ready for the second step, `HasOldFiles(false)`
/// if they are given up, and `SystemId` if they are still in place.
pub(crate) async fn remove_failed_copy(hub: &Hub, jobs: &Jobs) -> Result<JobOutcome> {
    let (options, major) = (hub.options, hub.programs.major());
    let pgdata = &options.pgdata;
    let old_files_are_aside = hub.keeper().persistent_state().old_files == OldFiles::Aside;
    jobs.claim_directory().await?;
    let names = run_blocking(|| files::names(&own_files::saved_folder(options))).await?;
    let [is_moving, is_moved] = [MOVING, MOVED].map(|name| names.iter().any(|it| it == name));
    // The flag files show how far the old files have got. An interrupted move is completed, so that
    // all return from one place. If no move has begun, they are still in place. Otherwise the data
    // directory has only the remains of the copy.
    let how = if is_moving && (files::exists(&old_folder(pgdata))? || major_of(pgdata)?.is_some()) {
        Clearing::Resume
    } else if !is_moving && !is_moved && !old_files_are_aside {
        return accept_old_files(hub).await;
    } else {
        match run_blocking(|| check_database_present(&old_folder(pgdata))).await {
            Ok(()) => Clearing::Remove,
            Err(why) => return give_up_old_files(hub, why),
        }
    };
    let layout = run_blocking(move || {
        move_ready_content_up(pgdata).and_then(|()| Layout::with_stored_links(options, major))
    })
    .await?;
    jobs.copy_target.replace(CopyTarget { layout, ..CopyTarget::default() });
    clear_folders(hub.options, jobs, how).await.map(|()| JobOutcome::HasOldFiles(true))
}

/// The second step of the rollback: moves the old files back.
pub(crate) async fn restore_old_files(hub: &Hub) -> Result<JobOutcome> {
    let pgdata = &hub.options.pgdata;
    match run_blocking(|| layout::move_old_files_back(pgdata)).await {
        Ok(()) => accept_old_files(hub).await,
        Err(why) => give_up_old_files(hub, why),
    }
}

fn check_database_present(pgdata: &Path) -> Result<()> {
    match major_of(pgdata)? {
        Some(major) => Layout::of(pgdata, major)?.check_complete(),
        None => retryable(format!("{} has no database; mount its disk", pgdata.display())),
    }
}

/// Gives the old files up, but only while a primary can replace them. Otherwise the job fails with
/// `why`, because their disk may still be mounted later.
fn give_up_old_files(hub: &Hub, why: Error) -> Result<JobOutcome> {
    let has_live_primary = hub.keeper().live_primary_wal_end().is_some();
    if !has_live_primary {
        return Err(why);
    }
    tracing::warn!("the old files cannot return, so this server needs another copy: {why}");
    Ok(JobOutcome::HasOldFiles(false))
}

/// Checks that the old files are back in place, and writes a new marker file into them.
async fn accept_old_files(hub: &Hub) -> Result<JobOutcome> {
    let (pgdata, state) = (&hub.options.pgdata, hub.keeper().persistent_state());
    if let Err(why) = run_blocking(|| check_database_present(pgdata)).await {
        return give_up_old_files(hub, why);
    }
    run_blocking(move || state_files::write_marker(pgdata, state.next_marker())).await?;
    Ok(JobOutcome::SystemId(state.system_id))
}

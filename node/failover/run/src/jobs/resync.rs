//! Creates and copies the data directory.
//!
//! New content is written to a folder inside of it, and moved up when it is complete. Old content
//! is moved aside, and only while a primary serves. It returns if the copy fails. The server's own
//! configuration is kept.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::ServerId;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::{Clearing, FolderContents, JobOutcome, OldFiles};
use tokio::process::Command;
use tokio::time::sleep;

use super::Jobs;
use crate::directory::{NEW, READY, WAL, contents, finish, major_of};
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

/// The files that exist while the old content is moved aside, and afterwards until a copy is whole.
const MOVING: &str = "moving";
const RESTORING: &str = "restoring";
/// Room for the WAL that arrives during a copy.
const SPARE_BYTES: u64 = 64 << 20;
const SIZE_LIMIT: Duration = Duration::from_secs(60);
const TURN_EVERY: Duration = Duration::from_secs(2);

/// Where a copy goes.
#[derive(Clone, Default)]
pub(super) struct CopyTarget {
    layout: Layout,
    /// For `pg_basebackup`.
    options: Vec<OsString>,
    bytes: u64,
    /// A rewind would fail at this file of the primary. A copy does not read it.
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
        layout.publish(&new)?;
        files::rename(&new, &pgdata.join(READY))?;
        finish(&pgdata)
    })
    .await
}

async fn fill_in_place(
    programs: &Programs,
    jobs: &Jobs,
    name: &str,
    mut command: Command,
    at: &Path,
) -> Result<()> {
    let folder = at.to_owned();
    run_blocking(move || files::private_folder(&folder)).await?;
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

/// Programs for backups have the path of the data directory in their own configuration, so this
/// command fills the data directory itself. The notes keep its remains from being started.
pub(crate) async fn restore(
    hub: &Hub,
    links: &Links,
    gateway: &Gateway,
    jobs: &Jobs,
) -> Result<()> {
    let (pgdata, layout) = (&hub.options.pgdata, jobs.plan.borrow().layout.clone());
    let line = hub.options.copy_command.as_ref().expect("the keeper knows that there is one");
    jobs.tell("copying with copy_command");
    let command = hub.programs.shell(line, pgdata);
    let filled = tokio::select! {
        filled = fill_in_place(hub.programs, jobs, "--copy-command", command, pgdata) => filled,
        never = keep_turn(hub, links, gateway, false) => never,
    };
    run_blocking(move || match filled {
        Ok(()) => layout.link_wal(),
        failed => failed.and(layout.remove_files()),
    })
    .await
}

pub(crate) async fn create(hub: &Hub, jobs: &Jobs) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    if !contents(pgdata)?.is_empty() {
        let pgdata = pgdata.display();
        return fatal(format!("{pgdata} is unusable; found the cluster from another server"));
    }
    jobs.tell("creating the data directory");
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
    filled.map_err(|trouble| {
        Error::Fatal(format!("the creation of the data directory has failed: {trouble}"))
    })
}

/// This fails unless the server is the primary, and can read the files that are needed.
async fn size_of(hub: &Hub, links: &Links, primary: ServerId) -> Result<CopySize> {
    let is_source = hub.options.copy_command.is_none() || hub.keeper().phase() == Phase::Rewinding;
    let epoch = hub.keeper().epoch();
    tokio::select! {
        () = hub.wait_until(|keeper| keeper.epoch() != epoch) => retryable("the primary has changed"),
        dialed = with_timeout(SIZE_LIMIT, dial(hub, links, primary, Purpose::Size)) => match dialed?.1 {
            Reply::Size(CopySize { unreadable: (Some(why), _), .. }) if is_source => {
                let name = hub.keeper().name_of(primary);
                retryable(format!("{name} cannot read {why}; {MAKE_READABLE}"))
            }
            Reply::Size(size) => Ok(size),
            other => retryable(format!("the primary has answered {other:?}")),
        },
    }
}

pub(crate) async fn measure(hub: &Hub, links: &Links, primary: ServerId) -> Result<()> {
    let (options, major) = (hub.options, hub.programs.major());
    let (size, pgdata) = (size_of(hub, links, primary).await?, &options.pgdata);
    run_blocking(move || {
        // These are removed first.
        let replaced = contents(pgdata)?
            .first()
            .map(|_| old_folder(pgdata))
            .into_iter()
            .chain([pgdata.join(NEW)]);
        let room = replaced.map(|it| files::size(&it)).sum::<u64>() + files::space(pgdata)?.0;
        if room >= size.bytes + SPARE_BYTES {
            return plan(Layout::recall(options, major)?, &size).map(drop);
        }
        let (needed, room) = (megabytes(size.bytes + SPARE_BYTES), megabytes(room));
        let pgdata = pgdata.display();
        retryable(format!(
            "too little room for a copy: it needs {needed}, but {pgdata} has {room}; make room"
        ))
    })
    .await?;
    match ask_for_turn(hub, links).await.filter(|_| hub.keeper().needs_turn_to_copy()) {
        Some(why) => retryable(why),
        None => Ok(()),
    }
}

/// Returns why this server must wait. A primary of an earlier release gives no answer.
async fn ask_for_turn(hub: &Hub, links: &Links) -> Option<String> {
    let primary = hub.keeper().cluster()?.primary;
    match with_timeout(TURN_EVERY, dial(hub, links, primary, Purpose::CopyTurn)).await {
        Ok((_, Reply::Wait(why))) => Some(why),
        _ => None,
    }
}

/// Keeps the turn while a copy gets on, which only the gate can see. This never returns.
async fn keep_turn<T>(hub: &Hub, links: &Links, gateway: &Gateway, passes_gate: bool) -> T {
    loop {
        let before = gateway.fetched();
        sleep(TURN_EVERY).await;
        if gateway.fetched() > before || !passes_gate {
            ask_for_turn(hub, links).await;
        }
    }
}

pub(crate) async fn survey(
    hub: &Hub,
    links: &Links,
    jobs: &Jobs,
    primary: ServerId,
) -> Result<FolderContents> {
    let (options, major) = (hub.options, hub.programs.major());
    let (pgdata, saved) = (&options.pgdata, own_files::saved(options));
    let is_copy = hub.keeper().phase() == Phase::Copying;
    jobs.claim_directory().await?;
    let size = size_of(hub, links, primary).await?;
    let (folders, plan) = run_blocking(move || {
        finish(pgdata)?;
        let layout = Layout::recall(options, major)?;
        let plan = if is_copy {
            plan(layout, &size)?
        } else {
            CopyTarget { layout, unreadable_wal: size.unreadable.1, ..CopyTarget::default() }
        };
        plan.layout.remove_lost_and_found();
        let has_inner_link = plan.layout.links.values().any(|it| it.starts_with(pgdata));
        let folders = FolderContents {
            has_data: !contents(pgdata)?.is_empty() || has_inner_link,
            has_files: plan.layout.has_files()?,
            marker: state_files::found_in(pgdata, 0).unwrap_or_default().marker,
            is_saved: files::exists(&saved)?,
            is_moving: files::exists(&saved.join(MOVING))?,
            is_moved: files::exists(&saved.join(RESTORING))? && files::exists(&old_folder(pgdata))?,
        };
        Result::Ok((folders, plan))
    })
    .await?;
    jobs.plan.replace(plan);
    Ok(folders)
}

/// Adds the primary's tablespaces to the folders of this server. The options lead
/// `pg_basebackup` to their subfolders, because it accepts only empty ones.
fn plan(mut layout: Layout, size: &CopySize) -> Result<CopyTarget> {
    let mut options = Vec::new();
    for (link, (theirs, identity)) in &size.links {
        let folder = layout.links.get(link).cloned();
        let folder = folder.unwrap_or_else(|| pgraft_client::socket::resolved(theirs));
        let is_ours = layout.links.values().any(|known| *known == folder);
        let path = folder.display();
        if identity.is_some() && *identity == layout::identity(&folder) {
            return retryable(format!("the primary uses {path}, too; each server needs its own"));
        } else if !is_ours && !layout.own_names(link, &folder)?.is_empty() {
            return retryable(format!(
                "a copy needs {path} for a tablespace; move its content away"
            ));
        }
        files::private_folder(&folder)?;
        let [from, to] =
            [theirs, &folder.join(NEW)].map(|it| it.to_string_lossy().replace('=', "\\="));
        options.push(format!("--tablespace-mapping={from}={to}").into());
        // The folder may have been that of a tablespace that is dropped.
        layout.links.retain(|other, known| *known != folder || other == WAL);
        layout.links.insert(link.clone(), folder);
    }
    if let Some(folder) = layout.links.get(WAL) {
        files::private_folder(folder)?;
        options.extend(["--waldir".into(), folder.join(NEW).into()]);
    }
    Ok(CopyTarget { layout, options, bytes: size.bytes, unreadable_wal: None })
}

pub(crate) async fn clear(options: &'static Options, jobs: &Jobs, how: Clearing) -> Result<()> {
    let layout = jobs.plan.borrow().layout.clone();
    run_blocking(move || {
        let saved = own_files::saved(options);
        let (moving, restoring) = (saved.join(MOVING), saved.join(RESTORING));
        layout.store(options)?;
        files::private_folder(&saved)?;
        for folder in layout.links.values().chain([&options.pgdata]) {
            files::remove(&folder.join(NEW))?;
        }
        match how {
            Clearing::Remove => {
                return layout.remove_files().and_then(|()| files::write(&restoring, ""));
            }
            Clearing::MoveAside => {
                layout.remove_old_files().and_then(|()| files::write(&moving, ""))?
            }
            Clearing::Resume => {}
        }
        layout.move_to(old_folder).and_then(|()| files::rename(&moving, &restoring))
    })
    .await
}

pub(crate) async fn copy(
    hub: &Hub,
    links: &Links,
    gateway: &Gateway,
    jobs: &Jobs,
    primary: ServerId,
) -> Result<()> {
    let CopyTarget { layout, options, bytes, .. } = jobs.plan.borrow().clone();
    let (slot, name) =
        (sql::slot(hub.keeper().id().unwrap_or_default()), hub.keeper().name_of(primary));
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
        never = keep_turn(hub, links, gateway, true) => never,
        () = show_progress(gateway, jobs, &name, bytes) => unreachable!("it counts for ever"),
    }
}

async fn show_progress(gateway: &Gateway, jobs: &Jobs, name: &str, bytes: u64) {
    let before = gateway.fetched();
    for round in 1_u64.. {
        let done = (gateway.fetched() - before).min(bytes);
        let (done, all, percent) = (megabytes(done), megabytes(bytes), done * 100 / bytes.max(1));
        let text = format!("copied {done} of {all} from {name} ({percent}%)");
        if round % 50 == 0 {
            tracing::info!("{text}");
        }
        jobs.progress.replace(text);
        sleep(Duration::from_millis(200)).await;
    }
}

pub(crate) async fn save(options: &'static Options) -> Result<()> {
    run_blocking(|| own_files::save(options, &own_files::saved(options))).await
}

/// Makes a rewound or copied data directory this server's own. Returns its system identifier.
pub(crate) async fn adopt(hub: &Hub) -> Result<u64> {
    let (options, marker) = (hub.options, hub.keeper().persistent_state().next_marker());
    run_blocking(|| own_files::put_back(&own_files::saved(options), &options.pgdata)).await?;
    let system = hub.programs.control_data(&options.pgdata).await?.system();
    run_blocking(move || state_files::write_marker(&options.pgdata, marker)).await.map(|()| system)
}

pub(crate) async fn withdraw(hub: &Hub, jobs: &Jobs) -> Result<JobOutcome> {
    let (options, major) = (hub.options, hub.programs.major());
    let (pgdata, has_left) =
        (&options.pgdata, hub.keeper().persistent_state().old_files == OldFiles::Aside);
    jobs.claim_directory().await?;
    let names = run_blocking(|| files::names(&own_files::saved(options))).await?;
    let how = match [MOVING, RESTORING].map(|name| names.iter().any(|it| it == name)) {
        [true, _] if files::exists(&old_folder(pgdata))? || major_of(pgdata)?.is_some() => {
            Clearing::Resume
        }
        [false, false] if !has_left => return mark_old(hub).await,
        _ => match run_blocking(|| check_present(&old_folder(pgdata))).await {
            Ok(()) => Clearing::Remove,
            Err(why) => return without_old_files(hub, why),
        },
    };
    let layout =
        run_blocking(move || finish(pgdata).and_then(|()| Layout::recall(options, major))).await?;
    jobs.plan.replace(CopyTarget { layout, ..CopyTarget::default() });
    clear(hub.options, jobs, how).await.map(|()| JobOutcome::HasOldFiles(true))
}

pub(crate) async fn bring_back(hub: &Hub) -> Result<JobOutcome> {
    let pgdata = &hub.options.pgdata;
    match run_blocking(|| layout::bring_back_old(pgdata)).await {
        Ok(()) => mark_old(hub).await,
        Err(why) => without_old_files(hub, why),
    }
}

fn check_present(pgdata: &Path) -> Result<()> {
    match major_of(pgdata)? {
        Some(major) => Layout::of(pgdata, major)?.check_complete(),
        None => retryable(format!("{} has no database; mount its disk", pgdata.display())),
    }
}

/// A disk can be late. So the old files are given up only while a primary can replace them.
fn without_old_files(hub: &Hub, why: Error) -> Result<JobOutcome> {
    hub.keeper().primary_end().ok_or(why.clone())?;
    tracing::warn!("the old files cannot return, so this server needs another copy: {why}");
    Ok(JobOutcome::HasOldFiles(false))
}

async fn mark_old(hub: &Hub) -> Result<JobOutcome> {
    let (pgdata, notes) = (&hub.options.pgdata, hub.keeper().persistent_state());
    if let Err(why) = run_blocking(|| check_present(pgdata)).await {
        return without_old_files(hub, why);
    }
    run_blocking(move || state_files::write_marker(pgdata, notes.next_marker())).await?;
    Ok(JobOutcome::SystemId(notes.system_id))
}

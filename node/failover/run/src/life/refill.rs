//! Creates and copies the data directory.
//!
//! New content is written to a folder inside of it, and moved up when it is complete. Old content
//! is moved aside, and only while a primary serves. The server's own configuration is kept.

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_supervisor::Phase;
use tokio::process::Command;
use tokio::time::sleep;

use super::{start, stop};
use crate::directory::{self, NEW, READY, WAL, contents, finish};
use crate::files::{self, megabytes};
use crate::gate::protocol::{Purpose, Reply, Size, dial, in_time};
use crate::gate::segments;
use crate::layout::{self, Layout, old_folder};
use crate::notes::Condition;
use crate::postgres::own_files;
use crate::postgres::process::Stop;
use crate::postgres::programs::{SHELL, major_of, run_tool};
use crate::server::Server;
use crate::trouble::{Result, Trouble, passing, refuse};
use crate::{gate, sql};

/// The files that exist while the old content is moved aside, and afterwards until a copy is whole.
const MOVING: &str = "moving";
const RESTORING: &str = "restoring";
/// Room for the WAL that arrives during a copy.
const SPARE_BYTES: u64 = 64 << 20;
const SIZE_LIMIT: Duration = Duration::from_secs(60);

/// Fills the empty data directory with the program that `command` makes for a folder.
async fn fill(
    server: &Server,
    layout: &Layout,
    name: &str,
    command: impl FnOnce(&Path) -> Command,
) -> Result<()> {
    let (pgdata, new) = (&server.options.pgdata, server.options.pgdata.join(NEW));
    let unfinished = new.clone();
    files::aside(move || files::remove(&unfinished)).await?;
    fill_in_place(server, name, command(&new), &new).await?;
    let (pgdata, layout) = (pgdata.clone(), layout.clone());
    files::aside(move || {
        layout.publish(&new)?;
        files::rename(&new, &pgdata.join(READY))?;
        finish(&pgdata)
    })
    .await
}

async fn fill_in_place(server: &Server, name: &str, mut command: Command, at: &Path) -> Result<()> {
    files::private_folder(at)?;
    run_tool(name, &mut command).await?;
    if major_of(at) != Some(server.programs.major) {
        let major = server.programs.major;
        return passing(format!("{name} has made no data directory of version {major} in $PGDATA"));
    }
    // The command of an operator need not sync.
    if command.as_std().get_program() == SHELL {
        server.programs.sync(at).await?;
    }
    Ok(())
}

/// Programs for backups have the path of the data directory in their own configuration, so this
/// command fills the data directory itself. The notes keep its remains from being started.
async fn restore(server: &Server, layout: Layout, line: &str) -> Result<()> {
    let pgdata = server.options.pgdata.clone();
    server.note_unusable(Condition::Ruined)?;
    let command = server.programs.shell(line, &pgdata);
    let filled = fill_in_place(server, "--copy-command", command, &pgdata).await;
    files::aside(move || match filled {
        Ok(()) => layout.link_wal(),
        failed => layout.remove_files().and(failed),
    })
    .await
}

pub(super) async fn create(server: &Server) -> Result<()> {
    let pgdata = &server.options.pgdata;
    if !contents(pgdata)?.is_empty() {
        let pgdata = pgdata.display();
        return refuse(format!("{pgdata} is unusable; found the cluster from another server"));
    }
    start::make_blank(server, "it is empty")?;
    server.tell("creating the data directory");
    let filled = match &server.options.init_command {
        Some(line) => {
            fill(server, &Layout::default(), "--init-command", |new| {
                server.programs.shell(line, new)
            })
            .await
        }
        None => {
            let initdb = |new: &Path| {
                let mut command = server.programs.command("initdb");
                command.args(["--auth-local=peer", "--auth-host=scram-sha-256"]);
                command.args(["--data-checksums", "--no-instructions", "--pgdata"]).arg(new);
                command
            };
            fill(server, &Layout::default(), "initdb", initdb).await
        }
    };
    filled.map_err(|trouble| Trouble::Final(trouble.to_string()))?;
    server.change(|state| state.has_created = true);
    server.change_notes(|notes| notes.condition = Condition::Usable)
}

/// This fails unless the server is the primary.
pub(super) async fn size_of(server: &Server, primary: ServerId) -> Result<Size> {
    let epoch = server.state().epoch();
    tokio::select! {
        () = server.when(|state| state.epoch() != epoch) => passing("the primary has changed"),
        dialed = in_time(SIZE_LIMIT, dial(server, primary, Purpose::Size)) => match dialed?.1 {
            Reply::Size(size) => Ok(size),
            other => passing(format!("the primary has answered {other:?}")),
        },
    }
}

/// Waits until a copy fits. Returns its size.
async fn wait_for_room(server: &Server, primary: ServerId) -> Result<Size> {
    let pgdata = &server.options.pgdata;
    loop {
        let size = size_of(server, primary).await?;
        // These are removed first.
        let mut replaced = vec![pgdata.join(NEW)];
        replaced.extend(major_of(pgdata).map(|_| old_folder(pgdata)));
        let freed = files::aside(move || replaced.iter().map(|it| files::size(it)).sum::<u64>());
        let (needed, room) = (size.bytes + SPARE_BYTES, freed.await + files::space(pgdata)?.0);
        if room >= needed {
            return Ok(size);
        }
        let text = format!(
            "too little room for a copy: it needs {}, but {} has {}; make room",
            megabytes(needed),
            pgdata.display(),
            megabytes(room)
        );
        if !server.state().note.starts_with("too little room") {
            tracing::error!("{text}");
        }
        server.change(|state| state.note = text);
        sleep(Duration::from_secs(2)).await;
    }
}

pub(super) async fn copy(server: &Server, from: ServerId) -> Result<()> {
    let (options, pgdata) = (&server.options, &server.options.pgdata);
    server.change(|state| state.is_copy_wanted = false);
    if server.state().id == Some(from) {
        return passing("this server has been appointed, and is not copied");
    }
    let size = wait_for_room(server, from).await?;
    let (layout, mappings) = plan(Layout::recall(options, server.programs.major), &size)?;
    if server.state().present.is_missing {
        start::make_blank(server, "it or its WAL is missing")?;
    }
    // After a failed rewind, the files in the data directory are not this server's own.
    let is_saved =
        server.notes().condition == Condition::Ruined && own_files::saved(&server.options).exists();
    if !contents(pgdata)?.is_empty() || layout.links.values().any(|it| it.starts_with(pgdata)) {
        offer_wal(server, from).await;
        if !is_saved {
            save_own_files(server).await?;
        }
        // No confirmation can pass between this and the stop.
        server.note_unusable(Condition::Ruined)?;
    } else if server.notes().condition == Condition::Usable {
        start::make_blank(server, "it is empty")?;
    }
    stop(server, Stop::Fast).await;
    server.enter(Phase::Copying);
    directory::wait_until_unused(pgdata).await?;
    layout.store(options)?;
    make_room(server, layout.clone()).await?;
    let name = server.state().name_of(from);
    tracing::info!("copying {} from {name}", megabytes(size.bytes));
    server.change(|state| state.fetched = 0);
    match options.copy_command.as_ref().filter(|_| server.change(|it| it.attempts.begin_copy())) {
        Some(line) => restore(server, layout, line).await?,
        None => tokio::select! {
            copied = base_backup(server, &layout, mappings) => copied?,
            () = show_progress(server, &name, size.bytes) => {}
        },
    }
    server.change(|state| state.attempts.after_copy());
    take_over(server).await
}

/// Adds the primary's tablespaces to the folders of this server. Returns the options that lead
/// `pg_basebackup` to their subfolders, because it accepts only empty ones.
fn plan(mut layout: Layout, size: &Size) -> Result<(Layout, Vec<OsString>)> {
    let mut options = Vec::new();
    for (link, (theirs, identity)) in &size.links {
        let folder = layout.links.get(link).cloned();
        let folder = folder.unwrap_or_else(|| pgraft_client::socket::resolved(theirs));
        let is_ours = layout.links.values().any(|known| *known == folder);
        let path = folder.display();
        if identity.is_some() && *identity == layout::identity(&folder) {
            return passing(format!("the primary uses {path}, too; each server needs its own"));
        } else if !is_ours && !layout.own_names(link, &folder)?.is_empty() {
            return passing(format!("a copy needs {path} for a tablespace; move its content away"));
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
    Ok((layout, options))
}

/// Moves the old files aside. A useless or interrupted copy is removed instead, so that it does not
/// replace the server's old data.
async fn make_room(server: &Server, layout: Layout) -> Result<()> {
    let (saved, pgdata) = (own_files::saved(&server.options), server.options.pgdata.clone());
    let is_useless = server.state().attempts.is_useless_copy();
    files::aside(move || {
        let (moving, restoring) = (saved.join(MOVING), saved.join(RESTORING));
        files::private_folder(&saved)?;
        layout.remove_lost_and_found();
        layout.links.values().chain([&pgdata]).try_for_each(|it| files::remove(&it.join(NEW)))?;
        let are_remains = is_useless || (restoring.exists() && old_folder(&pgdata).exists());
        if !moving.exists() && !are_remains && layout.has_files()? {
            layout.remove_old_files()?;
            files::write(&moving, "")?;
        }
        match moving.exists() {
            true => layout.move_aside().and_then(|()| files::rename(&moving, &restoring)),
            false => layout.remove_files().and_then(|()| files::write(&restoring, "")),
        }
    })
    .await
}

async fn base_backup(server: &Server, layout: &Layout, options: Vec<OsString>) -> Result<()> {
    let slot = sql::slot(server.state().id.unwrap_or_default());
    let command = |new: &Path| {
        let mut command = server.programs.tool("pg_basebackup");
        command.args(["--checkpoint=fast", "--no-manifest", "--no-password", "--slot", &slot]);
        command.arg("--dbname").arg(gate::connection_string(server, gate::TOOL_PORT));
        command.arg("--pgdata").arg(new).args(options).stderr(Stdio::piped());
        command
    };
    fill(server, layout, "pg_basebackup", command).await
}

async fn show_progress(server: &Server, name: &str, bytes: u64) {
    for round in 1_u64.. {
        let done = server.state().fetched.min(bytes);
        let (done, all, percent) = (megabytes(done), megabytes(bytes), done * 100 / bytes.max(1));
        let text = format!("copied {done} of {all} from {name} ({percent}%)");
        if round % 50 == 0 {
            tracing::info!("{text}");
        }
        server.change_quietly(|state| state.note = text);
        sleep(Duration::from_millis(200)).await;
    }
}

/// A rewind or a copy removes the files that only this server may have.
pub(super) async fn offer_wal(server: &Server, primary: ServerId) {
    if let Err(trouble) = segments::offer(server, primary).await {
        tracing::warn!("WAL for the primary's archive: {trouble}");
    }
}

pub(super) async fn save_own_files(server: &Server) -> Result<()> {
    let (options, saved) = (server.options.clone(), own_files::saved(&server.options));
    files::aside(move || own_files::save(&options, &saved)).await
}

/// Makes a rewound or copied data directory this server's own.
pub(super) async fn take_over(server: &Server) -> Result<()> {
    let (pgdata, saved) = (&server.options.pgdata, own_files::saved(&server.options));
    let target = pgdata.clone();
    files::aside(move || own_files::put_back(&saved, &target)).await?;
    let system = server.programs.control_data(pgdata).await?.system();
    if server.state().cluster.as_ref().is_some_and(|cluster| cluster.system != system) {
        return Err(start::foreign(server, system));
    }
    server.with_notebook(|notebook| notebook.mark(pgdata, system))?;
    server
        .change_notes(|it| (it.condition, it.reached) = (Condition::Usable, Position::default()))?;
    files::discard(&own_files::saved(&server.options))
}

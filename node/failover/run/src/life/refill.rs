//! Creates, copies and rewinds the data directory.
//!
//! New content is written to a folder inside of it, and moved up when it is complete. Old content
//! is moved aside, and only while a primary serves. The server's own configuration is kept.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::control::{FOLDER, Role};
use tokio::process::Command;
use tokio::time::sleep;

use super::{start, stop};
use crate::directory::{self, NEW, READY, contents, finish};
use crate::files::{self, megabytes};
use crate::gate::protocol::{Purpose, Reply, Size, dial, in_time};
use crate::gate::segments;
use crate::notes::Condition;
use crate::postgres::process::Stop;
use crate::postgres::programs::{SHELL, major_of, run_tool};
use crate::server::{Restore, Server};
use crate::trouble::{At, Result, Trouble, passing, refuse};
use crate::{gate, sql};

/// The end of the name of what was moved aside.
const OLD: &str = ".pgraft-old";
/// The files that belong to this server and not to the cluster.
const OWN_FILES: [&str; 6] = [".conf", "conf.d", ".key", ".crt", ".pem", ".crl"];
/// The list of the folders that a copy has begun to fill.
const TABLESPACES: &str = "tablespaces";
/// The file that exists while `--copy-command` runs.
const RESTORING: &str = "restoring";
/// `pg_rewind` can do nothing although it is needed, if `pg_control` is behind the WAL.
const REWINDS_MAX: u32 = 3;
/// Room for the WAL that arrives during a copy.
const SPARE_BYTES: u64 = 64 << 20;
const SIZE_LIMIT: Duration = Duration::from_secs(60);

/// Fills the empty data directory with the program that `command` makes for a folder.
async fn fill(server: &Server, name: &str, command: impl FnOnce(&Path) -> Command) -> Result<()> {
    let (pgdata, new) = (&server.options.pgdata, server.options.pgdata.join(NEW));
    let unfinished = new.clone();
    files::aside(move || files::remove(&unfinished)).await?;
    fill_in_place(server, name, command(&new), &new).await?;
    files::rename(&new, &pgdata.join(READY))?;
    finish(pgdata)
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
async fn restore(server: &Server, line: &str) -> Result<()> {
    let (pgdata, sign) = (&server.options.pgdata, saved(server).join(RESTORING));
    server.note_unusable(Condition::Ruined)?;
    files::write(&sign, "")?;
    let unfinished = pgdata.join(NEW);
    files::aside(move || files::remove(&unfinished)).await?;
    let command = server.programs.shell(line, pgdata);
    let filled = fill_in_place(server, "--copy-command", command, pgdata).await;
    if filled.is_err() {
        let pgdata = pgdata.clone();
        files::aside(move || move_aside(&pgdata, false)).await?;
    }
    files::remove(&sign).and(filled)
}

pub(super) async fn create(server: &Server) -> Result<()> {
    let pgdata = &server.options.pgdata;
    if !contents(pgdata)?.is_empty() {
        let pgdata = pgdata.display();
        return refuse(format!("{pgdata} is unusable; found the cluster from another server"));
    }
    server.tell("creating the data directory");
    let filled = match &server.options.init_command {
        Some(line) => fill(server, "--init-command", |new| server.programs.shell(line, new)).await,
        None => {
            let initdb = |new: &Path| {
                let mut command = server.programs.command("initdb");
                command.args(["--auth-local=peer", "--auth-host=scram-sha-256"]);
                command.args(["--data-checksums", "--no-instructions", "--pgdata"]).arg(new);
                command
            };
            fill(server, "initdb", initdb).await
        }
    };
    filled.map_err(|trouble| Trouble::Final(trouble.to_string()))?;
    server.change(|state| state.has_created = true);
    server.change_notes(|notes| notes.condition = Condition::Usable)
}

/// This fails unless the server is the primary.
async fn size_of(server: &Server, primary: ServerId) -> Result<Size> {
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
        replaced.extend(major_of(pgdata).map(|_| files::with_suffix(pgdata, OLD)));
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
    let pgdata = &server.options.pgdata;
    let Size { bytes, tablespaces } = wait_for_room(server, from).await?;
    // After a failed rewind, the files in the data directory are not this server's own.
    let is_saved = server.notes().condition == Condition::Ruined && saved(server).exists();
    if !contents(pgdata)?.is_empty() {
        offer_wal(server, from).await;
        if !is_saved {
            save_own_files(server).await?;
        }
        // No confirmation can pass between these two.
        server.note_unusable(Condition::Ruined)?;
        stop(server, Stop::Fast).await;
        // The remains of an interrupted command must not replace the server's old data.
        let are_remains =
            saved(server).join(RESTORING).exists() && files::with_suffix(pgdata, OLD).exists();
        let (pgdata, keeps) = (pgdata.clone(), !server.state().attempts.has_copied && !are_remains);
        files::aside(move || move_aside(&pgdata, keeps)).await?;
    }
    clear_tablespaces(server, &tablespaces)?;
    let name = server.state().name_of(from);
    tracing::info!("copying {} from {name}", megabytes(bytes));
    server.change(|state| (state.activity, state.fetched) = (Some(Role::Copying), 0));
    // The backup that the command has used may be too old, so every other attempt does without.
    let has_used_command = server.state().attempts.has_used_command;
    let line = server.options.copy_command.as_ref().filter(|_| !has_used_command);
    server.change(|state| state.attempts.has_used_command = line.is_some());
    let wal_folder = fs::read_link(saved(server).join("pg_wal")).ok();
    match line {
        Some(line) => restore(server, line).await?,
        None => tokio::select! {
            copied = base_backup(server, wal_folder) => copied?,
            () = show_progress(server, &name, bytes) => {}
        },
    }
    server.change(|it| (it.attempts.has_copied, it.attempts.restore) = (true, Restore::Untried));
    take_over(server).await
}

/// Removes what an earlier attempt has left in the folders of tablespaces. Only a folder that was
/// empty before that attempt is ours.
fn clear_tablespaces(server: &Server, folders: &[PathBuf]) -> Result<()> {
    let list = saved(server).join(TABLESPACES);
    let ours: Vec<PathBuf> =
        serde_json::from_slice(&fs::read(&list).unwrap_or_default()).unwrap_or_default();
    let prefix = format!("PG_{}_", server.programs.major);
    for folder in folders.iter().filter(|folder| ours.contains(folder)) {
        for name in files::names(folder)?.iter().filter(|name| name.starts_with(&prefix)) {
            files::remove(&folder.join(name))?;
        }
    }
    let empty = folders.iter().filter(|it| files::names(it).is_ok_and(|names| names.is_empty()));
    files::private_folder(&saved(server))?;
    files::write(&list, serde_json::to_string(&Vec::from_iter(empty)).expect("they came as JSON"))
}

async fn base_backup(server: &Server, wal_folder: Option<PathBuf>) -> Result<()> {
    // The old one has been moved aside, so this is what an earlier attempt has left.
    wal_folder.iter().try_for_each(|folder| files::remove(folder))?;
    let slot = sql::slot(server.state().id.unwrap_or_default());
    let command = |new: &Path| {
        let mut command = server.programs.command("pg_basebackup");
        command.args(["--checkpoint=fast", "--no-manifest", "--no-password", "--slot", &slot]);
        command.arg("--dbname").arg(gate::connection_string(server, gate::TOOL_PORT));
        command.arg("--pgdata").arg(new);
        if let Some(folder) = wal_folder {
            command.arg("--waldir").arg(folder);
        }
        command
    };
    fill(server, "pg_basebackup", command).await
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

/// Renames the data directory, and the folders of its WAL and tablespaces. Unless it `keeps`
/// them, they are removed, so that a useless copy does not replace the server's old data.
fn move_aside(pgdata: &Path, keeps: bool) -> Result<()> {
    let folders = directory::tablespaces(pgdata).into_iter().chain([pgdata.join("pg_wal")]);
    let targets = folders.filter_map(|folder| fs::canonicalize(folder).ok());
    let outside: Vec<PathBuf> = targets.filter(|target| !target.starts_with(pgdata)).collect();
    for folder in outside.iter().map(PathBuf::as_path).chain([pgdata]) {
        if !keeps {
            files::names(folder)?.iter().try_for_each(|name| files::remove(&folder.join(name)))?;
            continue;
        }
        let old = files::with_suffix(folder, OLD);
        files::remove(&old)?;
        files::rename(folder, &old).or_else(|trouble| {
            passing(format!("a copy must replace {trouble}; move its content away"))
        })?;
        tracing::info!("the old files are in {}", old.display());
    }
    Ok(())
}

pub(super) async fn rewind(server: &Server, from: ServerId) -> Result<()> {
    server.change(|state| state.attempts.rewinds += 1);
    if server.state().attempts.rewinds > REWINDS_MAX {
        server.change(|state| state.attempts.rewinds = 0);
        return copy(server, from).await;
    }
    let name = server.state().name_of(from);
    tracing::info!("rewinding, because this server has WAL that {name} does not have");
    offer_wal(server, from).await;
    stop(server, Stop::Fast).await;
    server.change(|state| state.activity = Some(Role::Rewinding));
    // A rewind that fails ruins the data directory, so it should not begin without a primary.
    size_of(server, from).await?;
    save_own_files(server).await?;
    let mut command = server.programs.command("pg_rewind");
    command.args(["--no-ensure-shutdown", "--source-server"]);
    command.arg(gate::connection_string(server, gate::TOOL_PORT));
    command.arg("--target-pgdata").arg(&server.options.pgdata);
    server.change_notes(|notes| notes.condition = Condition::Ruined)?;
    let rewound = run_tool("pg_rewind", &mut command).await;
    rewound.or_else(|trouble| passing(format!("{trouble}; the data directory will be copied")))?;
    take_over(server).await?;
    // The server is consistent only with WAL that an idle primary does not flush for seconds.
    let _tried = in_time(SIZE_LIMIT / 60, dial(server, from, Purpose::Flush)).await;
    Ok(())
}

/// A rewind or a copy removes the files that only this server may have.
async fn offer_wal(server: &Server, primary: ServerId) {
    if let Err(trouble) = segments::offer(server, primary).await {
        tracing::warn!("WAL for the primary's archive: {trouble}");
    }
}

fn saved(server: &Server) -> PathBuf {
    server.options.data_dir.join(FOLDER).join("saved")
}

fn is_own(name: &str) -> bool {
    OWN_FILES.iter().any(|end| name.ends_with(end))
}

async fn save_own_files(server: &Server) -> Result<()> {
    let (pgdata, saved) = (server.options.pgdata.clone(), saved(server));
    let fill = move |fresh: &Path| {
        files::private_folder(fresh)?;
        copy_own_files(&pgdata, fresh)?;
        match fs::canonicalize(pgdata.join("pg_wal")) {
            Ok(outside) if !outside.starts_with(&pgdata) => {
                std::os::unix::fs::symlink(outside, fresh.join("pg_wal")).at(fresh)
            }
            _ => Ok(()),
        }
    };
    files::aside(move || files::replace(&saved, fill)).await
}

fn copy_own_files(from: &Path, to: &Path) -> Result<()> {
    files::names(from)?.iter().filter(|name| is_own(name)).try_for_each(|name| {
        files::replace(&to.join(name), |fresh| files::copy_tree(&from.join(name), fresh))
    })
}

/// Makes a rewound or copied data directory this server's own.
async fn take_over(server: &Server) -> Result<()> {
    let (pgdata, saved) = (&server.options.pgdata, saved(server));
    copy_own_files(&saved, pgdata)?;
    let system = server.programs.control_data(pgdata).await?.system();
    if server.state().cluster.as_ref().is_some_and(|cluster| cluster.system != system) {
        return Err(start::foreign(server, system));
    }
    server.with_notebook(|notebook| notebook.mark(pgdata, system))?;
    server
        .change_notes(|it| (it.condition, it.reached) = (Condition::Usable, Position::default()))?;
    files::discard(&saved)
}

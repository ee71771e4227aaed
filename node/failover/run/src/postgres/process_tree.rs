//! Observes the processes of a PostgreSQL server through `/proc` and `postmaster.pid`, without a
//! connection. It also kills processes that have outlived their postmaster.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use crate::error::{Result, fatal};
use crate::invariants::require;

/// How long the server of a killed `pgraft run` may take to end.
const EXIT_LIMIT: Duration = Duration::from_secs(3);
const PAGE_BYTES: u64 = 8 << 10;
/// PostgreSQL's `LOCK_FILE_LINE_PID` and `LOCK_FILE_LINE_PM_STATUS`, counted from 0.
const PID_LINE: usize = 0;
const STATUS_LINE: usize = 7;

/// A line of `postmaster.pid`, counted from 0.
fn pid_file_line(pgdata: &Path, line: usize) -> Option<String> {
    let text = fs::read_to_string(pgdata.join("postmaster.pid")).ok()?;
    Some(text.lines().nth(line)?.trim().to_owned())
}

/// Whether the server of this data directory says that it takes connections.
pub(crate) fn is_ready(pgdata: &Path) -> bool {
    pid_file_line(pgdata, STATUS_LINE).as_deref() == Some("ready")
}

/// Whether the server of this data directory has begun a shutdown.
pub(crate) fn is_stopping(pgdata: &Path) -> bool {
    pid_file_line(pgdata, STATUS_LINE).as_deref() == Some("stopping")
}

/// The program is named `postgres` or `postmaster`.
fn is_postgres(pid: i64) -> bool {
    fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with(b"post"))
}

/// The id of a server that runs in this data directory.
pub(crate) fn running_in(pgdata: &Path) -> Option<u32> {
    // In single-user mode, PostgreSQL writes its id as a negative number.
    let pid: u32 = pid_file_line(pgdata, PID_LINE)?.trim_start_matches('-').parse().ok()?;
    // The id can belong to another process by now, and the file can be a copy.
    let its_folder = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    (its_folder == fs::canonicalize(pgdata).ok()? && is_postgres(pid.into())).then_some(pid)
}

/// The invariant of each step that edits the files of a data directory.
pub(crate) fn require_stopped(pgdata: &Path) -> Result<()> {
    let rule = format!("PostgreSQL must not run in {}", pgdata.display());
    require(running_in(pgdata).is_none(), &rule)
}

/// Whether the file of a running program is no longer the one under its name.
pub(crate) fn is_replaced(pid: u32) -> bool {
    let version = |path: &Path| fs::metadata(path).ok().map(|it| (it.len(), it.mtime()));
    let running = format!("/proc/{pid}/exe");
    // Linux appends " (deleted)" to the name of a removed file, which then has no metadata.
    fs::read_link(&running).is_ok_and(|name| version(&name) != version(running.as_ref()))
}

/// Whether a postmaster sleeps in its wait for connections. A process that is stopped, frozen, or
/// blocked by a disk or a pipe does not. False if the kernel does not say where a process sleeps.
pub(crate) fn is_listening(pid: u32) -> bool {
    const WAITS: [&str; 4] = ["ep_poll", "do_epoll_wait", "do_select", "poll_schedule_timeout"];
    let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    // `wchan` names the kernel function, perhaps with a compiler's suffix after a dot. In `stat`,
    // the state follows the name in parentheses, and S is an interruptible sleep.
    WAITS.contains(&read("wchan").split('.').next().unwrap_or_default())
        && read("stat").rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('S'))
}

/// The id of the parent of a process.
pub(crate) fn parent_of(pid: i32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The line begins with `pid (name) state parent`.
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(1)?.parse().ok()
}

/// The processes that a postmaster has started, with their titles.
fn titled_processes() -> impl Iterator<Item = (i32, String)> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        // To read the title of a foreign process can hang.
        let pid = entry
            .file_name()
            .to_str()?
            .parse()
            .ok()
            .filter(|it: &i32| is_postgres((*it).into()))?;
        let title = fs::read(entry.path().join("cmdline")).ok()?;
        Some((pid, String::from_utf8_lossy(title.strip_prefix(b"postgres: ")?).into_owned()))
    })
}

/// The children of a postmaster whose titles begin with this word, after `cluster_name`.
pub(crate) fn children(postmaster: u32, kind: &str) -> Vec<i32> {
    let is_kind = |text: &str| text.split([' ', '\0']).next() == Some(kind);
    let found = titled_processes().filter(|(_, title)| title.split(": ").any(is_kind));
    found.map(|(pid, _)| pid).filter(|pid| parent_of(*pid) == Some(postmaster)).collect()
}

/// Whether the checkpointer or the replay waits for a disk, or has written since the last call.
/// `written` keeps their count of bytes.
pub(crate) fn is_writing(postmaster: u32, written: &mut Option<u64>) -> bool {
    let pids = ["checkpointer", "startup"].map(|kind| children(postmaster, kind)).concat();
    let read = |pid, file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let bytes = |pid: &i32| -> Option<u64> {
        read(*pid, "io").lines().find_map(|it| it.strip_prefix("wchar: "))?.parse().ok()
    };
    // The state D is an uninterruptible sleep.
    let waits_for_disk =
        |pid: &i32| read(*pid, "stat").rsplit_once(") ").is_some_and(|it| it.1.starts_with('D'));
    let now = pids.iter().filter_map(bytes).sum();
    let before = written.replace(now);
    // Less than a page can be a line in the log, which is no progress.
    let has_written = before.is_some_and(|before| now >= before + PAGE_BYTES);
    has_written || pids.iter().any(waits_for_disk)
}

/// Whether the process that replays the WAL has a child.
pub(crate) fn runs_restore_command(postmaster: u32) -> bool {
    let replay = children(postmaster, "startup").first().map(|pid| pid.unsigned_abs());
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut parents = all.filter_map(|it| parent_of(it.file_name().to_str()?.parse().ok()?));
    parents.any(|parent| Some(parent) == replay)
}

pub(crate) fn signal(pid: i32, signal: Signal) {
    let _ended = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
}

/// Kills the processes that have outlived their postmaster, because a busy one does not notice its
/// end, and prevents the next start. Returns whether there were any.
fn kill_orphans(pgdata: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let Some(own) = identity(pgdata) else { return false };
    // All processes of a server work in its data directory. An orphan's new parent does not.
    let is_here =
        |pid: i64| is_postgres(pid) && identity(format!("/proc/{pid}/cwd").as_ref()) == Some(own);
    let is_orphan =
        |pid: &i32| is_here((*pid).into()) && parent_of(*pid).is_some_and(|it| !is_here(it.into()));
    titled_processes()
        .map(|(pid, _)| pid)
        .filter(is_orphan)
        .inspect(|it| signal(*it, Signal::KILL))
        .count()
        > 0
}

/// Waits briefly for an earlier postmaster to exit, and kills its orphans. It is a fatal error if
/// the postmaster keeps running.
pub(crate) async fn wait_until_unused(pgdata: &Path) -> Result<()> {
    let began = tokio::time::Instant::now();
    while let Some(pid) = running_in(pgdata) {
        if began.elapsed() > EXIT_LIMIT {
            let pgdata = pgdata.display();
            return fatal(format!("PostgreSQL runs in {pgdata} as process {pid}; stop it first"));
        }
        sleep(EXIT_LIMIT / 60).await;
    }
    while kill_orphans(pgdata) && began.elapsed() < EXIT_LIMIT * 2 {
        sleep(EXIT_LIMIT / 60).await;
    }
    Ok(())
}

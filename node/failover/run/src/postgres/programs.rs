//! Finds the programs of PostgreSQL, and runs its tools.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use pgraft_failover::Position;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::files;
use crate::trouble::{At, Result, passing, refuse};

/// Where Debian and Ubuntu install each major version.
const DEBIAN: &str = "/usr/lib/postgresql";

/// The program that runs the commands of the operator.
pub(crate) const SHELL: &str = "/bin/sh";

/// One installation of PostgreSQL.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    bindir: PathBuf,
    pub(crate) major: u32,
}

/// The major version that has written a data directory; `None` if there is none.
pub(crate) fn major_of(pgdata: &Path) -> Option<u32> {
    first_number(&fs::read_to_string(pgdata.join("PG_VERSION")).ok()?)
}

fn first_number(text: &str) -> Option<u32> {
    text.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok())
}

impl Programs {
    pub(crate) async fn find(bindir: Option<&Path>, pgdata: &Path) -> Result<Programs> {
        let Some(bindir) = bindir.map(Path::to_owned).or_else(|| search(major_of(pgdata))) else {
            return refuse("the program postgres was not found; name its folder with --bindir");
        };
        let bindir = std::path::absolute(&bindir).at(&bindir)?;
        for name in ["postgres", "pg_controldata", "pg_basebackup", "pg_rewind", "initdb"] {
            if !bindir.join(name).exists() {
                let bindir = bindir.display();
                return refuse(format!("{bindir} has no program {name}; correct --bindir"));
            }
        }
        let mut programs = Programs { bindir, major: 0 };
        let version = output(programs.command("postgres").arg("--version")).await?;
        programs.major = first_number(&version).unwrap_or_default();
        match major_of(pgdata) {
            Some(major) if major != programs.major => refuse(format!(
                "{} is a data directory of PostgreSQL {major}, but {} has version {}; name the \
                 programs of version {major} with --bindir",
                pgdata.display(),
                programs.bindir.display(),
                programs.major
            )),
            _ => Ok(programs),
        }
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bindir.join(program));
        command.stdin(Stdio::null());
        command
    }

    /// A program that connects to the gate. No variable of libpq may lead it elsewhere, and its
    /// messages are in English.
    pub(crate) fn tool(&self, program: &str) -> Command {
        let mut command = self.command(program);
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"PG") {
                command.env_remove(name);
            }
        }
        command.env("LC_ALL", "C");
        command
    }

    /// A command of the operator. It finds the programs, and has the variable `PGDATA`.
    pub(crate) fn shell(&self, line: &str, pgdata: &Path) -> Command {
        let mut path = self.bindir.clone().into_os_string();
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into()));
        let mut command = Command::new(SHELL);
        command.args(["-c", line]).env("PATH", path).env("PGDATA", pgdata).stdin(Stdio::null());
        command
    }

    /// Syncs a data directory that another program has written.
    pub(crate) async fn sync(&self, pgdata: &Path) -> Result<()> {
        output(self.command("initdb").arg("--sync-only").arg(pgdata)).await.map(drop)
    }

    pub(crate) async fn control_data(&self, pgdata: &Path) -> Result<ControlData> {
        let mut command = self.command("pg_controldata");
        let text = output(command.env("LC_ALL", "C").arg("-D").arg(pgdata)).await?;
        let lines = text.lines().filter_map(|line| line.split_once(':'));
        // The id of a transaction follows its epoch and a colon.
        let value = |text: &str| text.rsplit(':').next().unwrap_or_default().trim().to_owned();
        let data = ControlData(lines.map(|(name, text)| (name.to_owned(), value(text))).collect());
        match data.system() == 0 || text.contains("WARNING") {
            true => passing(format!("{}/global/pg_control is damaged", pgdata.display())),
            false => Ok(data),
        }
    }
}

fn search(major: Option<u32>) -> Option<PathBuf> {
    let debian = |major: u32| Path::new(DEBIAN).join(major.to_string()).join("bin");
    let installed = files::names(Path::new(DEBIAN)).unwrap_or_default();
    let mut installed: Vec<u32> = installed.iter().filter_map(|name| name.parse().ok()).collect();
    installed.sort_unstable_by(|one, other| other.cmp(one));
    let beside = std::env::current_exe().ok().and_then(|own| Some(own.parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = beside.into_iter().chain(major.map(debian)).chain(std::env::split_paths(&path));
    folders.chain(installed.into_iter().map(debian)).find(|it| it.join("postgres").exists())
}

/// The values in the file `pg_control`.
#[derive(Clone)]
pub(crate) struct ControlData(BTreeMap<String, String>);

impl ControlData {
    pub(crate) fn number(&self, label: &str) -> u64 {
        self.known(label).unwrap_or_default()
    }

    pub(super) fn known(&self, label: &str) -> Option<u64> {
        self.text(label).parse().ok().or_else(|| parse_lsn(self.text(label)))
    }

    pub(crate) fn text(&self, label: &str) -> &str {
        self.0.get(label).map_or("", String::as_str)
    }

    /// Every start is a start as a standby, which PostgreSQL refuses after this level.
    pub(crate) fn check_wal_level(&self) -> Result<()> {
        match self.text("wal_level setting") {
            "minimal" => refuse(
                "the data directory has last run with wal_level = minimal; set wal_level = \
                 replica, start and stop it once with pg_ctl, and then start pgraft run",
            ),
            _ => Ok(()),
        }
    }

    pub(crate) fn system(&self) -> u64 {
        self.number("Database system identifier")
    }

    /// The sizes of a segment and of a page of the WAL.
    pub(crate) fn sizes(&self) -> (u64, u64) {
        (self.number("Bytes per WAL segment"), self.number("WAL block size"))
    }

    /// Recovery must reach this position. It is the default if there is none.
    pub(crate) fn consistent_at(&self) -> Position {
        let timeline = self.number("Min recovery ending loc's timeline").try_into().unwrap_or(0);
        Position { timeline, lsn: self.number("Minimum recovery ending location") }
    }

    /// The latest timeline that recovery must reach.
    pub(crate) fn timeline(&self) -> u32 {
        let checkpoint = self.number("Latest checkpoint's TimeLineID").try_into().unwrap_or(1);
        self.consistent_at().timeline.max(checkpoint)
    }
}

pub(crate) fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let half = |text| u32::from_str_radix(text, 16).ok().map(u64::from);
    Some(half(high)? << 32 | half(low)?)
}

/// What a quick program prints.
pub(crate) async fn output(command: &mut Command) -> Result<String> {
    let program = PathBuf::from(command.as_std().get_program());
    let output = command.kill_on_drop(true).output().await.at(&program)?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return passing(format!("{} failed: {}", program.display(), why.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// Starts a program in a process group of its own, so that Ctrl-C reaches only `pgraft run`. The
/// program gets the signal `at_our_end` when this thread ends.
#[expect(unsafe_code, reason = "std has no signal masks, and no signal at the parent's end")]
pub(crate) fn spawn(command: &mut Command, at_our_end: i32) -> Result<Child> {
    let program = PathBuf::from(command.as_std().get_program());
    let parent = std::process::id();
    // SAFETY: only system calls are made between fork and exec.
    unsafe {
        command.pre_exec(move || {
            let mut none = std::mem::zeroed();
            libc::sigemptyset(&raw mut none);
            libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
            // A shell starts background jobs with SIGQUIT ignored.
            libc::signal(libc::SIGQUIT, libc::SIG_DFL);
            libc::prctl(libc::PR_SET_PDEATHSIG, at_our_end);
            match std::os::unix::process::parent_id() == parent {
                true => Ok(()),
                false => Err(std::io::ErrorKind::BrokenPipe.into()),
            }
        });
    }
    command.process_group(0).spawn().at(&program)
}

/// Runs a slow program, whose messages go to our log. Dropping the future kills it and its
/// children.
pub(crate) async fn run_tool(name: &str, command: &mut Command) -> Result<()> {
    run_reading(name, command, |_| {}).await
}

/// Like [`run_tool`]. If the messages of the command are piped, `each` sees their lines, and the
/// first error is part of the failure.
pub(crate) async fn run_reading(
    name: &str,
    command: &mut Command,
    mut each: impl FnMut(&str),
) -> Result<()> {
    struct Group(Child);
    impl Drop for Group {
        fn drop(&mut self) {
            if let Some(leader) = pid_of(&self.0) {
                let _ended = rustix::process::kill_process_group(leader, Signal::KILL);
            }
        }
    }
    let mut group = Group(spawn(command.stdout(std::io::stderr()), libc::SIGKILL)?);
    let mut lines = group.0.stderr.take().map(|pipe| BufReader::new(pipe).split(b'\n'));
    let (mut error, leader) = (None, pid_of(&group.0));
    while let Some(lines) = &mut lines {
        let line = match timeout(Duration::from_secs(1), lines.next_segment()).await {
            Ok(line) => line?,
            // A child that has outlived the program keeps the pipe open.
            Err(_) if group.0.try_wait()?.is_some() => {
                let _ended = leader.map(|it| rustix::process::kill_process_group(it, Signal::KILL));
                continue;
            }
            Err(_) => continue,
        };
        let Some(line) = line else { break };
        let line = String::from_utf8_lossy(&line);
        tracing::info!("{line}");
        each(&line);
        let found = line.split_once(": error").or_else(|| line.split_once(": fatal"));
        error = error.or(found.map(|(_, text)| text.to_owned()));
    }
    let error = error.unwrap_or_default();
    let status: ExitStatus = group.0.wait().await?;
    if status.success() { Ok(()) } else { passing(format!("{name} failed ({status}){error}")) }
}

/// `None` after the child has been waited for, when the id can belong to another process.
pub(crate) fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.try_into().ok()?)
}

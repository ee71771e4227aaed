//! Finds the programs of PostgreSQL, and reads `pg_control`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pgraft_failover::Position;
use tokio::process::Command;

use super::children::{ask, output, printed, run_tool};
use crate::directory::{first_number, major_of};
use crate::files;
use crate::trouble::{At, Result, passing, refuse};

/// Where Debian and Ubuntu install each major version.
const DEBIAN: &str = "/usr/lib/postgresql";

/// The program that runs the commands of the operator.
pub(crate) const SHELL: &str = "/bin/sh";

/// One installation of PostgreSQL: its folder, and its major version. Only the job that exchanges
/// the data directory changes that of the server.
#[derive(Debug)]
pub(crate) struct Programs(Mutex<(PathBuf, u32)>);

impl Programs {
    pub(crate) async fn find(bindir: Option<&Path>, pgdata: &Path) -> Result<Programs> {
        let major = major_of(pgdata)?;
        let Some(bindir) = bindir.map(Path::to_owned).or_else(|| search(major)) else {
            return refuse("the program postgres was not found; name its folder with --bindir");
        };
        let programs = Programs::at(&bindir).await?;
        match major {
            Some(major) if major != programs.major() => refuse(format!(
                "{} is a data directory of PostgreSQL {major}, but {} has version {}; name the \
                 programs of version {major} with --bindir, or repair its file PG_VERSION",
                pgdata.display(),
                programs.bindir().display(),
                programs.major()
            )),
            _ => Ok(programs),
        }
    }

    pub(crate) async fn at(bindir: &Path) -> Result<Programs> {
        let bindir = std::path::absolute(bindir).at(bindir)?;
        for name in ["postgres", "pg_controldata", "pg_basebackup", "pg_rewind", "initdb"] {
            if !files::exists(&bindir.join(name))? {
                let bindir = bindir.display();
                return refuse(format!("{bindir} has no program {name}; correct --bindir"));
            }
        }
        let version = output(Command::new(bindir.join("postgres")).arg("--version")).await?;
        Ok(Programs(Mutex::new((bindir, first_number(&version).unwrap_or_default()))))
    }

    fn locked(&self) -> MutexGuard<'_, (PathBuf, u32)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn bindir(&self) -> PathBuf {
        self.locked().0.clone()
    }

    pub(crate) fn major(&self) -> u32 {
        self.locked().1
    }

    pub(crate) fn change_to(&self, other: &Programs) {
        self.locked().clone_from(&other.locked());
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bindir().join(program));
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
        let mut path = self.bindir().into_os_string();
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into()));
        let mut command = Command::new(SHELL);
        command.args(["-c", line]).env("PATH", path).env("PGDATA", pgdata).stdin(Stdio::null());
        command
    }

    /// Syncs a data directory that another program has written.
    pub(crate) async fn sync(&self, pgdata: &Path) -> Result<()> {
        let mut command = self.command("initdb");
        command.arg("--sync-only").arg(pgdata).stderr(Stdio::piped());
        run_tool("initdb --sync-only", &mut command).await
    }

    pub(crate) async fn control_data(&self, pgdata: &Path) -> Result<ControlData> {
        let mut command = self.command("pg_controldata");
        let said = ask(command.env("LC_ALL", "C").arg("-D").arg(pgdata)).await?;
        let text = printed(&said, "pg_controldata".as_ref())?;
        let lines = text.lines().filter_map(|line| line.split_once(':'));
        // The id of a transaction follows its epoch and a colon.
        let value = |text: &str| text.rsplit(':').next().unwrap_or_default().trim().to_owned();
        let data = ControlData(lines.map(|(name, text)| (name.to_owned(), value(text))).collect());
        // Before version 17, the warnings are in the standard output.
        let all = String::from_utf8_lossy(&said.stderr) + &*text;
        let is_warning =
            |it: &&str| it.starts_with("WARNING") || it.contains("controldata: warning");
        match all.lines().find(is_warning).or((data.system() == 0).then_some("no identifier")) {
            Some(why) => passing(format!(
                "{}/global/pg_control is damaged ({why}); run `pgraft failover reinit`",
                pgdata.display()
            )),
            None => Ok(data),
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
    folders.chain(installed.into_iter().map(debian)).find(|it| it.join("postgres").is_file())
}

/// The values in the file `pg_control`.
#[derive(Clone)]
pub(crate) struct ControlData(pub(super) BTreeMap<String, String>);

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

    /// Whether a primary has stopped cleanly.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.text("Database cluster state") == "shut down"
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

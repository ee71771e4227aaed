//! Finds the programs of PostgreSQL, and reads `pg_control` with `pg_controldata`.
//!
//! [`Programs::at`] refuses a major version whose file formats pgraft does not know. That check
//! covers every database, because each one is used only with the programs of its own version.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use pgraft_formats::control::ControlData;
use pgraft_formats::control::WalLevelMinimal;
use pgraft_formats::version::Major;
use tokio::process::Command;

use super::children::{capture, output, run_tool, stdout_of};
use crate::directory::{first_number, major_of};
use crate::error::{AtPath, Error, Result, fatal, retryable};
use crate::files;

/// Where Debian and Ubuntu install each major version.
const DEBIAN: &str = "/usr/lib/postgresql";

/// The program that runs the commands of the operator.
pub(crate) const SHELL: &str = "/bin/sh";

/// One installation of PostgreSQL. A major upgrade, or its undoing, changes it while pgraft runs.
#[derive(Debug)]
pub(crate) struct Programs(Mutex<Installation>);

#[derive(Clone, Debug)]
struct Installation {
    bindir: PathBuf,
    major: Major,
}

impl Programs {
    /// The programs in `bindir`, or else in the usual folders. They must have the major version of
    /// the data directory, if that exists.
    pub(crate) async fn find(bindir: Option<&Path>, pgdata: &Path) -> Result<Programs> {
        let major = major_of(pgdata)?;
        let Some(bindir) = bindir.map(Path::to_owned).or_else(|| search(major)) else {
            return fatal("the program postgres was not found; name its folder with --bindir");
        };
        let programs = Programs::at(&bindir).await?;
        match major {
            Some(major) if major != programs.major() => fatal(format!(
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
                return fatal(format!("{bindir} has no program {name}; correct --bindir"));
            }
        }
        let version = output(Command::new(bindir.join("postgres")).arg("--version")).await?;
        match Major::new(first_number(&version).unwrap_or_default()) {
            Ok(major) => Ok(Programs(Mutex::new(Installation { bindir, major }))),
            Err(unsupported) => fatal(format!("{}: {unsupported}", bindir.display())),
        }
    }

    fn locked(&self) -> MutexGuard<'_, Installation> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn bindir(&self) -> PathBuf {
        self.locked().bindir.clone()
    }

    pub(crate) fn major(&self) -> u32 {
        self.locked().major.number()
    }

    pub(crate) fn change_to(&self, other: &Programs) {
        self.locked().clone_from(&other.locked());
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bindir().join(program));
        command.stdin(Stdio::null());
        command
    }

    /// A client such as `pg_basebackup` that connects to the gate, pgraft's replication proxy. No
    /// variable of libpq may lead it elsewhere, and its messages are in English.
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
        let said = capture(command.env("LC_ALL", "C").arg("-D").arg(pgdata)).await?;
        let text = stdout_of(&said, "pg_controldata".as_ref())?;
        let data = ControlData::parse(self.locked().major, &text);
        // Before version 17, the warnings are in the standard output.
        let all = String::from_utf8_lossy(&said.stderr) + &*text;
        let is_warning =
            |it: &&str| it.starts_with("WARNING") || it.contains("controldata: warning");
        // `pg_controldata` succeeds even with a wrong checksum, and only warns.
        let missing_identifier = (data.system_id() == 0).then_some("no identifier");
        match all.lines().find(is_warning).or(missing_identifier) {
            Some(why) => retryable(format!(
                "{}/global/pg_control is damaged ({why}); run `pgraft failover reinit`",
                pgdata.display()
            )),
            None => Ok(data),
        }
    }
}

/// Looks for `postgres` beside this program, in Debian's folder for `major`, in `PATH`, and then in
/// Debian's other folders, the newest supported version first.
fn search(major: Option<u32>) -> Option<PathBuf> {
    let debian = |major: u32| Path::new(DEBIAN).join(major.to_string()).join("bin");
    let installed = files::names(Path::new(DEBIAN)).unwrap_or_default();
    let mut installed: Vec<u32> = installed.iter().filter_map(|name| name.parse().ok()).collect();
    installed.sort_unstable_by_key(|it| (Major::new(*it).is_err(), std::cmp::Reverse(*it)));
    let beside = std::env::current_exe().ok().and_then(|own| Some(own.parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = beside.into_iter().chain(major.map(debian)).chain(std::env::split_paths(&path));
    folders.chain(installed.into_iter().map(debian)).find(|it| it.join("postgres").is_file())
}

impl From<WalLevelMinimal> for Error {
    fn from(_: WalLevelMinimal) -> Error {
        Error::Fatal(
            "the data directory has last run with wal_level = minimal; set wal_level = \
             replica, start and stop it once with pg_ctl, and then start pgraft run"
                .to_owned(),
        )
    }
}

#[cfg(test)]
mod tests {
    use pgraft_formats::version::SUPPORTED_MAJORS;

    use super::*;

    /// Finds programs that only print this version, for a data directory of the same version.
    async fn find_with_version(major: u32) -> Result<u32> {
        let folder = tempfile::tempdir().unwrap();
        // A file that this process had open for writing could still be busy when it is run.
        let script = format!(
            "printf '#!/bin/sh\necho PostgreSQL {major}.1' > postgres; chmod +x postgres; \
             touch pg_controldata pg_basebackup pg_rewind initdb; echo {major} > PG_VERSION"
        );
        output(Command::new(SHELL).args(["-c", &script]).current_dir(&folder)).await.unwrap();
        Ok(Programs::find(Some(folder.path()), folder.path()).await?.major())
    }

    #[tokio::test]
    async fn an_unknown_major_version_is_refused() {
        let (oldest, newest) = SUPPORTED_MAJORS.into_inner();
        assert_eq!(find_with_version(newest).await, Ok(newest));
        for major in [oldest - 1, newest + 1] {
            let result = find_with_version(major).await;
            let Err(Error::Fatal(why)) = result else { panic!("{result:?}") };
            assert!(why.contains(&format!("files of PostgreSQL {major};")), "{why}");
            assert!(why.contains(&format!("{oldest} to {newest} with --bindir")), "{why}");
        }
    }
}

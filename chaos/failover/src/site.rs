//! What all scenarios of a run share: programs, the network and a temporary folder.

use std::cell::RefCell;
use std::env;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) use pgraft_servers::at;
use pgraft_servers::network::Network;
use pgraft_servers::{Installation, run};
use tempfile::TempDir;

use crate::options::{Input, Options};

/// The number of network namespaces.
const NODES_MAX: u64 = 6;
/// The clients are in the private network of the run, so they need no passwords.
const ACCESS: &str = "local all all trust\nlocal replication all trust\n\
                      host all all samenet trust\nhost replication all samenet trust\n";
const PASSED_ON: [&str; 2] = ["PGRAFT_TEST_CODE", "PGRAFT_MUTANT"];

pub(crate) struct Site {
    pub(crate) installation: Installation,
    /// As `postgres --version` prints it.
    pub(crate) version: String,
    pub(crate) options: Options,
    pub(crate) seconds: Option<u64>,
    pub(crate) seed: u64,
    pub(crate) network: RefCell<Network>,
    folder: TempDir,
}

/// Keeps the settings of the caller's own PostgreSQL and pgraft away from a command.
pub(crate) fn isolated(mut command: Command) -> Command {
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("PG") && !PASSED_ON.contains(&name.as_str())) {
        command.env_remove(name);
    }
    command
}

impl Site {
    pub(crate) fn new(input: &Input<'_>) -> Result<Site, String> {
        let folder = tempfile::tempdir().map_err(|error| format!("temporary folder: {error}"))?;
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).map_err(at(folder.path()))?;
        let installation = Installation::at(input.pg_config, folder.path())?;
        let own = ["pgraft", "pg_amcheck"].map(|name| installation.programs().join(name));
        let older = input.options.upgrade_from.iter().map(|folder| folder.join("postgres"));
        if let Some(missing) = own.into_iter().chain(older).find(|file| !file.exists()) {
            return Err(format!("the scenarios need {}, which is missing", missing.display()));
        }
        let mut network = Network::new()?;
        (1..=NODES_MAX).try_for_each(|node| network.add(node))?;
        let site = Site {
            version: run(installation.command("postgres").arg("--version"))?,
            installation,
            options: input.options.clone(),
            seconds: input.seconds,
            seed: input.seed,
            network: RefCell::new(network),
            folder,
        };
        fs::write(site.hba_file(), ACCESS).map_err(at(&site.hba_file()))?;
        site.installation.own(&site.hba_file());
        Ok(site)
    }

    /// A program of the installation, under the servers' account.
    pub(crate) fn command(&self, program: &str) -> Command {
        isolated(self.installation.command(program))
    }

    /// Runs shell commands under the servers' account, with the variable `PGDATA`.
    pub(crate) fn shell(&self, line: &str, pgdata: &Path) -> Result<String, String> {
        let path = format!("{}:/usr/bin:/bin", self.installation.programs().display());
        run(self.command("/bin/sh").args(["-ec", line]).env("PATH", path).env("PGDATA", pgdata))
    }

    pub(crate) fn hba_file(&self) -> PathBuf {
        self.folder.path().join("pg_hba.conf")
    }

    /// Creates the folder of a node, with the modules that an earlier node has compiled.
    pub(crate) fn create_data_dir(&self, data_dir: &Path) {
        self.installation.folder(data_dir);
        let code = self.folder.path().join("code");
        if code.exists() {
            self.installation.copy(&code, data_dir);
        }
    }

    /// Keeps the compiled modules of a node, because compiling them takes seconds.
    pub(crate) fn keep_code(&self, data_dir: &Path) {
        let mut copy = Command::new("cp");
        copy.args(["--archive", "--no-clobber"]).arg(data_dir.join("code")).arg(self.folder.path());
        let _compiled_again = copy.output();
    }
}

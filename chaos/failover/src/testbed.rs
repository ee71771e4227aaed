//! The testbed, which all scenarios of a run share: the installation of PostgreSQL and pgraft, the
//! network namespaces, and a temporary folder.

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
const HBA_RULES: &str = "local all all trust\nlocal replication all trust\n\
                      host all all samenet trust\nhost replication all samenet trust\n";
/// The variables beginning with `PG` that commands still get, because the tests set them.
const PASSED_ON: [&str; 2] = ["PGRAFT_TEST_CODE", "PGRAFT_MUTANT"];

pub(crate) struct Testbed {
    pub(crate) installation: Installation,
    /// As `postgres --version` prints it.
    pub(crate) version: String,
    pub(crate) options: Options,
    /// The length of a soak, if it is not the default.
    pub(crate) seconds: Option<u64>,
    pub(crate) seed: u64,
    pub(crate) network: RefCell<Network>,
    folder: TempDir,
}

/// Keeps the settings of the caller's own PostgreSQL and pgraft away from a command.
pub(crate) fn without_pg_variables(mut command: Command) -> Command {
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("PG") && !PASSED_ON.contains(&name.as_str())) {
        command.env_remove(name);
    }
    command
}

impl Testbed {
    pub(crate) fn new(input: &Input<'_>) -> Result<Testbed, String> {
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
        let testbed = Testbed {
            version: run(installation.command("postgres").arg("--version"))?,
            installation,
            options: input.options.clone(),
            seconds: input.seconds,
            seed: input.seed,
            network: RefCell::new(network),
            folder,
        };
        fs::write(testbed.hba_file(), HBA_RULES).map_err(at(&testbed.hba_file()))?;
        testbed.installation.own(&testbed.hba_file());
        Ok(testbed)
    }

    /// A program of the installation, under the servers' account.
    pub(crate) fn command(&self, program: &str) -> Command {
        without_pg_variables(self.installation.command(program))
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

    /// Keeps the WebAssembly state machines that a node has compiled, because compiling them takes
    /// seconds.
    pub(crate) fn cache_compiled_modules(&self, data_dir: &Path) {
        let mut copy = Command::new("cp");
        copy.args(["--archive", "--no-clobber"]).arg(data_dir.join("code")).arg(self.folder.path());
        // If the copy fails, the next node only has to compile them again.
        let _best_effort = copy.output();
    }
}

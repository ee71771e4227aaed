//! A private copy of PostgreSQL with the extension that contains the bugs. Other tests use the
//! original at the same time. The programs contain the paths of their files, so the copy is mounted
//! over the original, for one command only.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_servers::{default_major, pg_config};

use crate::planting::LIBRARY;

/// The copy. It is deleted when this value is dropped.
pub struct Postgres {
    folder: PathBuf,
    original: PathBuf,
}

impl Postgres {
    /// Checks whether `pgraft-chaos real --postgres` can run, with the programs in this folder.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub fn can_run(programs: &Path) -> Result<(), String> {
        if !fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0) {
            return Err("PostgreSQL servers under faults need root".to_owned());
        }
        run(Command::new(programs.join("pgraft-chaos")).args(["real", "--check"])).map(drop)
    }

    /// Copies the PostgreSQL from scripts/setup. Installs the extension from the source `tree` and
    /// the folder of its `programs`.
    ///
    /// # Errors
    /// If PostgreSQL is missing, or a file cannot be copied.
    pub fn with_extension(tree: &Path, programs: &Path) -> Result<Postgres, String> {
        let original = pg_config(default_major())?;
        let original = original.ancestors().nth(2).ok_or("pg_config lies in no installation")?;
        // Next to the original, hard links are possible.
        let folder = pgraft_servers::unused_folder(&original.with_file_name(""), "mutants");
        let copy = Postgres { folder, original: original.to_owned() };
        run(Command::new("cp")
            .args(["--archive", "--link", "--no-target-directory"])
            .arg(original)
            .arg(&copy.folder))?;
        copy.install(&programs.join(LIBRARY), "--pkglibdir", "pgraft.so")?;
        for name in ["pgraft", "pgraft-compile"] {
            copy.install(&programs.join(name), "--bindir", name)?;
        }
        let scripts = tree.join("pgrx-ext/sql");
        let found =
            fs::read_dir(&scripts).map_err(|why| format!("{}: {why}", scripts.display()))?;
        let control = tree.join("pgrx-ext/pgraft.control");
        for file in found.flatten().map(|item| item.path()).chain([control]) {
            let name = file.file_name().and_then(OsStr::to_str).unwrap_or_default();
            copy.install(&file, "--sharedir", &format!("extension/{name}"))?;
        }
        Ok(copy)
    }

    /// A command that runs `program` in a mount namespace in which the copy hides the original.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("unshare");
        let script = r#"mount --bind "$0" "$1" && shift && exec "$@""#;
        command.args(["--mount", "--propagation", "private", "sh", "-c", script]);
        command.arg(&self.folder).arg(&self.original).arg(program);
        command
    }

    /// The program pg_config, for such a command.
    pub fn pg_config(&self) -> PathBuf {
        self.original.join("bin/pg_config")
    }

    /// Copies a file into the copy of the folder that pg_config prints for `option`.
    fn install(&self, file: &Path, option: &str, name: &str) -> Result<(), String> {
        let folder = run(Command::new(self.pg_config()).arg(option))?;
        let within = Path::new(&folder).strip_prefix(&self.original);
        let within = within.map_err(|_| format!("{folder} is outside of PostgreSQL's folder"))?;
        let to = self.folder.join(within).join(name);
        // The old file is a link to the original, so it must not be overwritten.
        run(Command::new("cp").arg("--remove-destination").arg(file).arg(to)).map(drop)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        let _left_over = fs::remove_dir_all(&self.folder);
    }
}

/// Runs a command, and returns its output.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

//! A PostgreSQL installation of one major version, with the extension, and the user account of its
//! servers. PostgreSQL refuses to run as root.

use std::ffi::CStr;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

/// A private PostgreSQL installation with the extension. Only one test of a program uses
/// installations at a time.
pub struct Installation {
    /// The major version.
    pub major: u32,
    bin: PathBuf,
    template: PathBuf,
    account: Account,
    // Makes the tests of a program run one after another, to limit the number of servers. `None`
    // for the second installation of a test.
    _guard: Option<MutexGuard<'static, ()>>,
}

static INSTALLATION_LOCK: Mutex<()> = Mutex::new(());

impl Installation {
    /// Uses the major version in the environment variable `PGRAFT_TEST_MAJOR`, or
    /// [`default_major`].
    pub fn default_major() -> Installation {
        let major = std::env::var("PGRAFT_TEST_MAJOR").ok();
        let major = major.map(|text| text.parse().expect("PGRAFT_TEST_MAJOR=17"));
        Installation::of(major.unwrap_or_else(default_major))
    }

    /// Uses the given major version.
    ///
    /// # Panics
    /// If scripts/setup has not downloaded this version, or scripts/install has not built for it.
    pub fn of(major: u32) -> Installation {
        Installation::find(
            major,
            Some(INSTALLATION_LOCK.lock().unwrap_or_else(PoisonError::into_inner)),
        )
    }

    /// Another major version, for the same test.
    ///
    /// # Panics
    /// As [`Installation::of`].
    pub fn other(&self, major: u32) -> Installation {
        Installation::find(major, None)
    }

    /// Uses the PostgreSQL of `pg_config` with the extension that it has. Keeps its own files in
    /// the existing folder `home`, and does not wait for other tests.
    ///
    /// # Errors
    /// If `pg_config` does not run, or the extension is not installed.
    pub fn at(pg_config: &Path, home: &Path) -> Result<Installation, String> {
        let version = ask(pg_config, "--version")?;
        let major = version.split(|c: char| !c.is_ascii_digit()).find_map(|n| n.parse().ok());
        let major = major.ok_or_else(|| format!("{} names no version", pg_config.display()))?;
        if !Path::new(&ask(pg_config, "--pkglibdir")?).join("pgraft.so").exists() {
            let command = format!("scripts/install --pg-config {}", pg_config.display());
            let remedy = format!("install its package, or run {command} in a checkout");
            return Err(format!("{version} does not have the extension; {remedy}"));
        }
        let bin = PathBuf::from(ask(pg_config, "--bindir")?);
        let template = home.join(format!("template-{major}"));
        let account = Account::for_servers();
        let installation = Installation { major, bin, template, account, _guard: None };
        installation.make_template(home);
        Ok(installation)
    }

    fn find(major: u32, turn: Option<MutexGuard<'static, ()>>) -> Installation {
        let pg_config = pg_config(major).unwrap_or_else(|why| panic!("{why}"));
        install(&pg_config);
        let home = pg_config.ancestors().nth(3).expect("bin lies two folders below the home");
        let found = Installation::at(&pg_config, home).unwrap_or_else(|why| panic!("{why}"));
        Installation { _guard: turn, ..found }
    }

    /// The folder of the programs.
    pub fn programs(&self) -> &Path {
        &self.bin
    }

    /// The folder of the extensions' scripts.
    ///
    /// # Panics
    /// If pg_config does not run.
    pub fn scripts(&self) -> PathBuf {
        let shared = ask(&self.bin.join("pg_config"), "--sharedir");
        PathBuf::from(shared.expect("pg_config runs")).join("extension")
    }

    /// A command that runs a program of this PostgreSQL under the servers' account. It ends with
    /// the thread that starts it.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin.join(program));
        // A developer's RUST_BACKTRACE setting must not change the servers' messages.
        command.env_remove("RUST_BACKTRACE").current_dir("/");
        command.env("LD_LIBRARY_PATH", self.libraries());
        self.account.apply(&mut command);
        command
    }

    /// Like [`Installation::command`], in the network namespace of the file `network`. The program
    /// replaces the processes that prepare its start, so it has their process id.
    pub fn command_in(&self, network: &Path, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", network.display())).arg("setpriv");
        if let Account(Some((user, group))) = self.account {
            command.args([format!("--reuid={user}"), format!("--regid={group}")]);
            command.arg("--clear-groups");
        }
        // A shell lets its background jobs ignore SIGQUIT.
        command.args(["--pdeathsig", "QUIT", "env", "--default-signal=QUIT"]);
        // The programs of the system must not load the libraries of this PostgreSQL.
        command.arg(format!("LD_LIBRARY_PATH={}", self.libraries().display()));
        command.arg(self.bin.join(program)).env_remove("RUST_BACKTRACE").current_dir("/");
        command
    }

    /// For replication, the server would load an older libpq of the system without this folder.
    fn libraries(&self) -> PathBuf {
        self.bin.with_file_name("lib")
    }

    /// Creates an empty temporary folder of the servers' account.
    pub fn new_folder(&self) -> PathBuf {
        let folder = unused_folder(&std::env::temp_dir(), "pgraft-test");
        self.own(&folder);
        folder
    }

    /// Creates an empty folder that belongs to the servers' account.
    pub fn folder(&self, path: &Path) {
        std::fs::create_dir(path).unwrap_or_else(|e| panic!("create {}: {e}", path.display()));
        self.account.own(path);
    }

    /// Makes the servers' account the owner of a file or folder.
    pub fn own(&self, path: &Path) {
        self.account.own(path);
    }

    /// Creates a new data directory.
    pub fn copy_template(&self, to: &Path) {
        let _reading = self.lock_template(File::lock_shared);
        self.copy(&self.template, to);
    }

    /// Other test programs copy and change the template at the same time.
    fn lock_template(&self, lock: fn(&File) -> std::io::Result<()>) -> File {
        let template = File::open(&self.template).expect("the template exists");
        lock(&template).expect("a folder can be locked");
        template
    }

    /// Gives later servers the modules that a node has compiled, because compiling takes seconds.
    pub fn keep_compiled_code(&self, data: &Path) {
        let folder = self.template.join("pgraft");
        let _writing = self.lock_template(File::lock);
        let _absent = std::fs::remove_dir_all(&folder);
        self.folder(&folder);
        self.copy(&data.join("pgraft/code"), &folder);
    }

    /// Creates the folder of a node, with the compiled modules that an earlier test has kept.
    pub fn place_compiled_code(&self, folder: &Path) {
        self.folder(folder);
        let _reading = self.lock_template(File::lock_shared);
        copy_compiled_code(&self.template.join("pgraft"), folder);
    }

    /// Copies a folder with its content, under the servers' account.
    pub fn copy(&self, from: &Path, to: &Path) {
        let mut command = Command::new("cp");
        command.args(["--archive", "--reflink=auto"]).arg(from).arg(to).current_dir("/");
        self.account.apply(&mut command);
        let status = command.status().expect("cp exists");
        assert!(status.success(), "cp {} {}", from.display(), to.display());
    }

    /// Runs initdb only once; each server starts with a copy of the result. The folder is moved
    /// into place at the end, because several test programs may create it at the same time.
    fn make_template(&self, home: &Path) {
        if self.template.exists() {
            return;
        }
        let fresh = unused_folder(home, ".template");
        self.own(&fresh);
        let mut initdb = self.command("initdb");
        initdb.args(["--auth=trust", "--username=postgres", "--no-sync", "--encoding=UTF8"]);
        initdb.args(["--locale=C", "--wal-segsize=1", "--pgdata"]).arg(fresh.join("data"));
        let output = initdb.output().expect("initdb starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let _made_by_another = std::fs::rename(fresh.join("data"), &self.template);
        let _left_over = std::fs::remove_dir_all(&fresh);
        assert!(self.template.exists(), "no {}", self.template.display());
    }
}

/// Creates a folder with a new name. A failed test leaves its folders behind, and a later process
/// can get the same id.
pub fn unused_folder(parent: &Path, prefix: &str) -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    loop {
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let folder = parent.join(format!("{prefix}-{}-{count}", std::process::id()));
        match std::fs::create_dir(&folder) {
            Ok(()) => return folder,
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(e) => panic!("create {}: {e}", folder.display()),
        }
    }
}

/// Copies the compiled modules from the folder of a node, if it has any, into that of another one,
/// because compiling takes seconds.
pub fn copy_compiled_code(from: &Path, to: &Path) {
    if from.join("code").exists() && std::fs::create_dir_all(to).is_ok() {
        let mut copy = Command::new("cp");
        let _compiled_again = copy.arg("--archive").arg(from.join("code")).arg(to).output();
    }
}

/// The root folder of the workspace.
pub fn root() -> &'static Path {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    root.expect("this crate lies two folders below the root")
}

/// The major version for tests that do not choose one: the default feature of the extension,
/// unless scripts/setup has found another.
pub fn default_major() -> u32 {
    let text = std::fs::read_to_string(root().join("target/pgrx/major")).unwrap_or_default();
    text.trim().parse().unwrap_or_else(|_| default_feature())
}

fn default_feature() -> u32 {
    let manifest = include_str!("../../../pgrx-ext/Cargo.toml");
    let major =
        |line: &str| line.strip_prefix("default = [\"pg")?.strip_suffix("\"]")?.parse().ok();
    manifest.lines().find_map(major).expect("the extension has a default feature pgNN")
}

/// The path of pg_config that scripts/setup has stored.
///
/// # Errors
/// If it has stored none for this major version.
pub fn pg_config(major: u32) -> Result<PathBuf, String> {
    let text = std::fs::read_to_string(root().join("target/pgrx/config.toml")).unwrap_or_default();
    let key = format!("pg{major} = ");
    let line = text.lines().find_map(|line| line.strip_prefix(&key));
    let line =
        line.ok_or_else(|| format!("PostgreSQL {major} is missing; run scripts/setup {major}"))?;
    Ok(PathBuf::from(line.trim_matches('"')))
}

/// What `pg_config` prints for an option.
fn ask(pg_config: &Path, option: &str) -> Result<String, String> {
    let output = Command::new(pg_config).arg(option).output();
    let output = output.map_err(|error| format!("{}: {error}", pg_config.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// Installs the last build of the extension, unless this process has done so and nobody has
/// replaced a program since. Running servers keep the library that they have loaded.
fn install(pg_config: &Path) {
    static INSTALLED: Mutex<Vec<(PathBuf, Option<SystemTime>)>> = Mutex::new(Vec::new());
    let program = pg_config.with_file_name("pgraft");
    let state = || (program.clone(), program.metadata().and_then(|it| it.modified()).ok());
    let mut installed = INSTALLED.lock().unwrap_or_else(PoisonError::into_inner);
    if installed.contains(&state()) {
        return;
    }
    let mut script = Command::new(root().join("scripts/install"));
    let output = script.args(["--dev", "--no-build", "--pg-config"]).arg(pg_config).output();
    let output = output.expect("scripts/install starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    installed.push(state());
}

/// The folder of the programs that scripts/setup-tools installs for this user.
pub fn tools() -> PathBuf {
    let cache = match std::env::home_dir().filter(|_| !crate::network::is_root()) {
        Some(home) => home.join(".cache"),
        None => "/var/tmp".into(),
    };
    std::env::var_os("PGRAFT_TOOLS").map_or(cache.join("pgraft-tools"), PathBuf::from)
}

/// User and group of the servers. `None` if this process is not root; the servers then run as the
/// same user.
#[derive(Clone, Copy, Debug)]
struct Account(Option<(u32, u32)>);

impl Account {
    /// Selects `postgres` if this account exists, otherwise `nobody`.
    fn for_servers() -> Account {
        // SAFETY: takes no arguments.
        #[expect(unsafe_code, reason = "no wrapper in std")]
        let root = unsafe { libc::geteuid() } == 0;
        if !root {
            return Account(None);
        }
        let found = [c"postgres", c"nobody"].into_iter().find_map(look_up);
        Account(Some(found.expect("every Linux has the account nobody")))
    }

    /// Makes `command` run under this account and end when the thread that starts it ends.
    fn apply(self, command: &mut Command) {
        if let Some((user, group)) = self.0 {
            command.uid(user).gid(group);
        }
        // SAFETY: only a system call is made between fork and exec. It comes after the change of
        // user, which would clear the setting.
        #[expect(unsafe_code, reason = "no wrapper in std")]
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGQUIT);
                Ok(())
            });
        }
    }

    /// Makes the account the owner of a file or folder.
    fn own(self, path: &Path) {
        if let Some((user, group)) = self.0 {
            let owned = std::os::unix::fs::chown(path, Some(user), Some(group));
            owned.unwrap_or_else(|e| panic!("chown {}: {e}", path.display()));
        }
    }
}

fn look_up(name: &CStr) -> Option<(u32, u32)> {
    // SAFETY: the string is null-terminated. The result is read before the next look-up, because
    // tests do this from one thread at a time.
    #[expect(unsafe_code, reason = "no wrapper in std")]
    unsafe {
        let entry = libc::getpwnam(name.as_ptr());
        if entry.is_null() { None } else { Some(((*entry).pw_uid, (*entry).pw_gid)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folders_of_an_earlier_process_with_this_id_are_not_used() {
        let parent = unused_folder(&std::env::temp_dir(), "pgraft-test");
        for count in 0..100 {
            let left = format!("a-{}-{count}/data", std::process::id());
            std::fs::create_dir_all(parent.join(left)).unwrap();
        }
        assert_eq!(unused_folder(&parent, "a").read_dir().unwrap().count(), 0);
        std::fs::remove_dir_all(parent).unwrap();
    }
}

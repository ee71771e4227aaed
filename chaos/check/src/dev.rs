//! `pgraft-check dev`: starts a node, and builds and upgrades a machine whenever a source is saved.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};
use std::{env, fs, thread};

use rustix::process::{Signal, set_parent_process_death_signal};
use sha2::{Digest as _, Sha256};

use crate::operations::Operations;
use crate::project::Project;

const PAUSE: Duration = Duration::from_millis(200);
/// Other files start no build, for example a log of this command.
const SOURCES: [&str; 13] =
    ["c", "cjs", "cts", "h", "js", "json", "mjs", "mts", "rs", "toml", "ts", "zig", "zon"];

/// Arguments of `dev`.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Project folder. The node keeps its data in target/dev there.
    #[arg(default_value = ".")]
    pub project: PathBuf,
    /// Initial configuration of the machine [default: `config` in operations.toml].
    #[arg(long, value_name = "TEXT")]
    pub config: Option<String>,
}

/// Runs until the process is interrupted.
///
/// # Errors
/// When the folder is no project, or the node stops. The error is a message for the user.
pub fn run(arguments: &Arguments, out: &mut dyn Write) -> Result<bool, String> {
    let project = &arguments.project;
    pgraft_build::Language::of(project).map_err(|why| why.to_string())?;
    let mut print = |line: &str| drop(writeln!(out, "{line}"));
    let mut node = Node::start(project)?;
    while node.machine(&["list"]).is_err() {
        node.pause()?;
    }
    print(&format!("in another shell: export PGRAFT_SOCKET={:?}", node.socket));
    let (mut built, mut seen) = (None, sources(project));
    loop {
        node.pause()?;
        // An editor may still be writing, unless two looks find the same.
        let before = std::mem::replace(&mut seen, sources(project));
        if before == seen && built.as_ref() != Some(&seen) {
            built = Some(before);
            match deploy(arguments, &node, &mut print) {
                Ok(name) => print(&format!("ready: {name} runs the saved code")),
                Err(why) => print(&format!("{why}\nfailed: waiting for the next save")),
            }
        }
    }
}

/// Builds the project, and installs or upgrades its machine. Returns the name of the machine.
fn deploy(with: &Arguments, node: &Node, print: &mut dyn FnMut(&str)) -> Result<String, String> {
    let project = Project::of(&with.project, print)?;
    let read = |file: PathBuf| Operations::of(&project.module, Some(&file));
    let operations = project.operations().map(read).transpose()?;
    let stem = project.module.file_stem().unwrap_or_default().to_string_lossy();
    let name = operations.as_ref().map_or(&*stem, Operations::machine);
    let file = project.module.to_string_lossy();
    let module = fs::read(&*file).map_err(|why| format!("{file}: {why}"))?;
    let sha256: [u8; 32] = Sha256::digest(module).into();
    let shown = node.machine(&["show", name]).ok();
    match shown.and_then(|json| serde_json::from_str::<serde_json::Value>(&json).ok()) {
        Some(shown) if shown["sha256"] == pgraft_host::hex(&sha256) => {}
        Some(_) => {
            print(&node.machine(&["upgrade", name, &file, "--any-version"]).map_err(|why| {
                format!("{why}\nto begin without rows, run pgraft machine remove {name}")
            })?)
        }
        None => {
            let own = operations.as_ref().map_or(&[][..], Operations::config);
            let own = str::from_utf8(own).map_err(|why| format!("the configuration: {why}"))?;
            let config = with.config.as_deref().unwrap_or(own);
            print(&node.machine(&["install", name, &file, &format!("--config={config}")])?);
        }
    }
    Ok(name.to_owned())
}

/// The time of the last change and the size of each source.
fn sources(folder: &Path) -> BTreeMap<PathBuf, (Option<SystemTime>, u64)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let (name, path) = (entry.file_name(), entry.path());
        if name == "target" || name == "node_modules" || name.to_string_lossy().starts_with('.') {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|own| SOURCES.iter().any(|known| own == *known))
            && let Ok(facts) = path.metadata()
        {
            found.insert(path, (facts.modified().ok(), facts.len()));
        }
    }
    found
}

/// A cluster of one node, which ends with this process.
struct Node {
    process: Child,
    socket: PathBuf,
    _lock: fs::File,
}

impl Node {
    #[expect(unsafe_code, reason = "only pre_exec can tie a child to its parent")]
    fn start(project: &Path) -> Result<Node, String> {
        let failed = |why| format!("{}: {why}", project.join("target").display());
        let target = project.canonicalize().map_err(failed)?.join("target");
        fs::create_dir_all(&target).map_err(failed)?;
        let lock = fs::File::create(target.join("dev.lock")).map_err(failed)?;
        lock.try_lock().map_err(|_| "pgraft machine dev runs in this project already; stop it")?;
        let mut node = pgraft();
        node.args(["node", "--name=dev", "--client-address="]);
        let free = TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr());
        let free = free.map_err(|why| format!("find a free port: {why}"))?;
        node.arg(format!("--initial-cluster=dev={free}"));
        node.args([&format!("--listen-address={free}"), "--data-dir"]).arg(target.join("dev"));
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { node.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
        let process = node.spawn();
        let process = process.map_err(|why| format!("run pgraft: {why}; see docs/INSTALL.md"))?;
        Ok(Node { process, socket: target.join("dev/pgraft.sock"), _lock: lock })
    }

    /// Waits a moment. Fails if the node has stopped.
    fn pause(&mut self) -> Result<(), String> {
        thread::sleep(PAUSE);
        match self.process.try_wait().map_err(|why| why.to_string())? {
            Some(status) => Err(format!("the node has stopped, {status}")),
            None => Ok(()),
        }
    }

    /// Runs `pgraft machine`, and returns its output.
    fn machine(&self, words: &[&str]) -> Result<String, String> {
        let done = pgraft().env("PGRAFT_SOCKET", &self.socket).arg("machine").args(words).output();
        let done = done.map_err(|why| format!("run pgraft: {why}"))?;
        let text = String::from_utf8_lossy(&[done.stderr, done.stdout].concat()).trim().to_owned();
        if done.status.success() { Ok(text) } else { Err(text) }
    }
}

/// The program `pgraft`, without the settings of a real cluster that the environment may have.
fn pgraft() -> Command {
    let sibling = env::current_exe().ok().map(|own| own.with_file_name("pgraft"));
    let mut command = Command::new(sibling.filter(|it| it.exists()).unwrap_or("pgraft".into()));
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.strip_prefix("PGRAFT_").is_some_and(|it| !["LOG_LEVEL", "TEST_CODE"].contains(&it))
        {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null());
    command
}

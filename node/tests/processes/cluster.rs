//! A test cluster of `pgraft node` processes with free ports and temporary folders. Tests send
//! signals to the processes, and wait for conditions instead of fixed times.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use pgraft_kv::{Command as Change, Put, Query, RangeRequest, Reply};
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Failure, Op};
use pgraft_random::{Rng, test_seed};
pub(crate) use pgraft_servers::free_ports;
use pgraft_servers::{Identity, Process};
use serde_json::Value;

/// Maximum time to wait for a condition on a busy computer.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of a single request.
pub(crate) const DEADLINE: Duration = Duration::from_secs(3);

/// Only one test cluster runs at a time, because three nodes and their clients keep two CPU cores
/// busy.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The nodes of a test. Dropping the cluster kills them.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// The setting `initial_cluster`.
    pub(crate) members: String,
    pub(crate) rng: Rng,
    flags: Vec<String>,
    folder: tempfile::TempDir,
    _alone: MutexGuard<'static, ()>,
}

/// A node: its files, and its process while it runs.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) dir: PathBuf,
    /// The program `pgraft` that runs the node.
    pub(crate) program: PathBuf,
    child: Option<Process>,
}

impl Cluster {
    /// Starts `count` nodes with default settings and waits for a leader.
    pub(crate) fn start(count: usize) -> Cluster {
        Cluster::start_with(count, &[])
    }

    /// Like [`Cluster::start`], with additional flags for every node. `{dir}` in a flag is replaced
    /// by the node's data directory.
    pub(crate) fn start_with(count: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::assemble(count, flags);
        (0..count).for_each(|at| cluster.boot(at));
        cluster.leader();
        cluster.converge();
        cluster.keep_compiled_code();
        cluster
    }

    /// Keeps the code that the first node has compiled, for the next clusters.
    pub(crate) fn keep_compiled_code(&self) {
        copy_files(&self.nodes[0].dir.join("code"), &compiled_code());
    }

    /// Creates a cluster without starting its nodes.
    pub(crate) fn assemble(count: usize, flags: &[&str]) -> Cluster {
        let alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let rng = Rng::new(test_seed(u64::from(std::process::id())));
        let folder = tempfile::tempdir().unwrap();
        let identities = Identity::on_loopback(&free_ports(count));
        let members = identities[0].members.clone();
        let node = |Identity { name, address, .. }| Node {
            dir: folder.path().join(&name),
            name,
            address,
            program: program(),
            child: None,
        };
        let nodes = identities.into_iter().map(node).collect();
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        Cluster { nodes, members, rng, flags, folder, _alone: alone }
    }

    pub(crate) fn boot(&mut self, at: usize) {
        self.nodes[at].boot(&self.members, "new", &self.flags);
    }

    /// Starts a node with `initial_cluster_state = existing`.
    pub(crate) fn boot_existing(&mut self, at: usize) {
        self.nodes[at].boot(&self.members, "existing", &self.flags);
    }

    /// Copies a node that is stopped, with its name and address. Returns the position of the copy.
    pub(crate) fn copy_of(&mut self, at: usize) -> usize {
        let Node { name, address, dir, .. } = &self.nodes[at];
        let (name, address, copy) = (name.clone(), address.clone(), dir.with_file_name("copy"));
        assert!(Command::new("cp").arg("-a").args([dir, &copy]).status().unwrap().success());
        self.nodes.push(Node { name, address, dir: copy, program: program(), child: None });
        self.nodes.len() - 1
    }

    /// Starts a new node that asks to join. The test must also add it as a member.
    pub(crate) fn start_joining_node(&mut self) -> usize {
        let name = format!("node{}", self.nodes.len() + 1);
        let Identity { address, members, .. } = Identity::joining(&name, &self.members);
        let dir = self.folder.path().join(&name);
        let mut node = Node { name, address, dir, program: program(), child: None };
        node.boot(&members, "existing", &self.flags);
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Waits until exactly one running node is the leader, and all running nodes know it.
    pub(crate) fn leader(&self) -> usize {
        let mut found = None;
        wait_until("one leader that everybody knows", || {
            let states: BTreeMap<usize, Value> = (0..self.nodes.len())
                .filter(|at| self.nodes[*at].child.is_some())
                .filter_map(|at| Some((at, self.nodes[at].status()?)))
                .collect();
            let leaders: Vec<usize> =
                states.iter().filter(|(_, s)| s["state"] == "leader").map(|(at, _)| *at).collect();
            let [leader] = leaders[..] else { return false };
            let id = states[&leader]["node_id"].clone();
            found = Some(leader);
            states.len() > self.nodes.len() / 2 && states.values().all(|s| s["leader_id"] == id)
        });
        found.unwrap()
    }

    /// Transfers leadership to a node.
    pub(crate) fn hand_over_to(&self, at: usize) {
        let node = &self.nodes[at];
        wait_until("it is the leader", || {
            let client = Client::connect(&node.socket(), DEADLINE);
            let _refused = client.map(|mut it| it.ask(Op::Transfer { to: at as u64 + 1 }));
            node.status().is_some_and(|status| status["state"] == "leader")
        });
    }

    /// Waits until all running nodes have applied the same index.
    pub(crate) fn converge(&self) {
        wait_until("all nodes applied the same index", || {
            let applied: Vec<Option<u64>> = self
                .nodes
                .iter()
                .filter(|node| node.child.is_some())
                .map(|node| node.status().and_then(|status| status["applied_index"].as_u64()))
                .collect();
            applied.iter().all(|one| one.is_some() && *one == applied[0])
        });
    }
}

/// The program of this build.
fn program() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_pgraft"))
}

/// The built-in modules' compiled code. A node ignores files of another version.
fn compiled_code() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("code")
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

impl Node {
    fn boot(&mut self, members: &str, state: &str, flags: &[String]) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        self.place_compiled_code();
        let (name, address, members) = (self.name.clone(), self.address.clone(), members.into());
        let identity = Identity { name, address, members, joins: state == "existing" };
        let mut command = identity.command(Command::new(&self.program), "node", &self.dir);
        command.args(flags.iter().map(|it| it.replace("{dir}", &self.dir.display().to_string())));
        self.child = Some(Process::start(&mut command, &self.dir.with_extension("log")).unwrap());
    }

    /// Gives a new node the code that an earlier one compiled, because compiling takes seconds.
    fn place_compiled_code(&self) {
        if !self.dir.join("code").exists() && compiled_code().exists() {
            copy_files(&compiled_code(), &self.dir.join("code"));
        }
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.child.take().expect("the node runs").end(libc::SIGKILL);
    }

    /// Stops the process with SIGTERM. Returns whether its exit code was 0.
    pub(crate) fn stop(&mut self) -> bool {
        self.signal("TERM");
        self.child.take().expect("the node runs").wait().success()
    }

    /// Waits until the process ends by itself, and returns its exit code.
    pub(crate) fn wait_for_end(&mut self) -> Option<i32> {
        let status = self.child.take().expect("the node runs").wait();
        assert_eq!(status.signal(), None, "{} crashed: {}", self.name, self.log());
        status.code()
    }

    /// Sends the signal with this name. After "STOP", waits until all threads have stopped: on a
    /// busy computer, some go on for a moment.
    pub(crate) fn signal(&self, name: &str) {
        let process = self.child.as_ref().expect("the node runs");
        match name {
            "STOP" => process.suspend(),
            "CONT" => process.resume(),
            "HUP" => process.signal(libc::SIGHUP),
            "TERM" => process.signal(libc::SIGTERM),
            _ => panic!("unknown signal {name}"),
        }
    }

    /// The node's log.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default()
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("pgraft.sock")
    }

    /// The node's status report; `None` if it does not answer.
    pub(crate) fn status(&self) -> Option<Value> {
        let mut client = Client::connect(&self.socket(), Duration::from_millis(500)).ok()?;
        match client.ask(Op::Status).ok()? {
            Answer::Json(text) => serde_json::from_str(&text).ok(),
            _ => None,
        }
    }

    pub(crate) fn put(&self, key: &str, value: &str) -> Result<(), Failure> {
        put(&self.socket(), key, value)
    }

    /// Reads a key with a linearizable read.
    pub(crate) fn get(&self, key: &str) -> Result<Option<String>, Failure> {
        get(&self.socket(), key, false)
    }

    /// Reads a key from this node's state, which may be out of date.
    pub(crate) fn get_stale(&self, key: &str) -> Result<Option<String>, Failure> {
        get(&self.socket(), key, true)
    }

    /// Sends a command to the membership machine.
    pub(crate) fn change(&self, change: &pgraft_membership::Command) -> Result<(), String> {
        let op = Op::Command { machine: "membership".to_owned(), payload: change.encode() };
        match ask(&self.socket(), op) {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(message)) => Err(message),
            Err(failure) => Err(failure.to_string()),
        }
    }

    /// The role of a member in this node's status report.
    pub(crate) fn role_of(&self, id: u64) -> Option<String> {
        let status = self.status()?;
        let members = status["members"].as_array()?.clone();
        let member = members.iter().find(|member| member["id"] == id)?;
        member["role"].as_str().map(str::to_owned)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.child = None;
            if std::thread::panicking() {
                println!("--- log of {}\n{}", node.name, node.log());
            }
        }
    }
}

/// Writes a key through a node's socket.
pub(crate) fn put(socket: &Path, key: &str, value: &str) -> Result<(), Failure> {
    let payload = Change::Put(Put::new(key, value)).encode();
    let outcome = ask(socket, Op::Command { machine: "kv".to_owned(), payload })?;
    outcome.map(|_| ()).map_err(|why| panic!("put {key} was rejected: {why}"))
}

fn get(socket: &Path, key: &str, stale: bool) -> Result<Option<String>, Failure> {
    let payload = Query::Range(RangeRequest::key(key)).encode();
    let reply = ask(socket, Op::Query { machine: "kv".to_owned(), payload, stale })?.unwrap();
    let Reply::Range(range) = Reply::decode(&reply).unwrap() else { panic!("not a range") };
    Ok(range.kvs.first().map(|kv| String::from_utf8(kv.value.clone()).unwrap()))
}

/// Sends a request. The inner error is a rejection by the machine. A broken connection is a failure
/// of the kind `Unknown`.
fn ask(socket: &Path, op: Op) -> Result<Result<Vec<u8>, String>, Failure> {
    let unknown = |error: pgraft_node::client::ClientError| {
        Failure::new(pgraft_node::rpc::FailureKind::Unknown, error.to_string())
    };
    let mut client = Client::connect(socket, DEADLINE).map_err(unknown)?;
    match client.ask(op).map_err(unknown)? {
        Answer::Outcome { outcome, .. } => Ok(outcome.map_err(|rejection| rejection.message)),
        Answer::Failed(failure) => Err(failure),
        other => panic!("unexpected answer {other:?}"),
    }
}

/// Waits until the condition is true.
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let until = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < until, "waited {WAIT_TIMEOUT:?} for {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

//! A test cluster of `pgraft node` processes with free ports and temporary folders. Tests send
//! signals to the processes, and wait for conditions instead of fixed times.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgraft_kv::{Command as Change, Put, Query, RangeRequest, Reply};
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Failure, Op};
use pgraft_random::{Rng, test_seed};
use pgraft_servers::leaders::{Opinion, wait_for_leader};
use pgraft_servers::{Identity, Launcher, copy_compiled_code};
pub(crate) use pgraft_servers::{free_ports, wait_until};
use serde_json::Value;

/// Maximum time to wait for a condition on a busy computer.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of a single request.
pub(crate) const DEADLINE: Duration = Duration::from_secs(3);
/// Keeps the compiled code of the built-in modules. A node ignores files of another version.
const KEPT_CODE: &str = env!("CARGO_TARGET_TMPDIR");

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
    launcher: Launcher,
}

pgraft_servers::with_launcher!(Node);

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
        copy_compiled_code(&self.nodes[0].dir, Path::new(KEPT_CODE));
    }

    /// Creates a cluster without starting its nodes.
    pub(crate) fn assemble(count: usize, flags: &[&str]) -> Cluster {
        let alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let rng = Rng::new(test_seed(u64::from(std::process::id())));
        let folder = tempfile::tempdir().unwrap();
        let identities = Identity::on_loopback(&free_ports(count));
        let members = identities[0].members.clone();
        let node = |it: Identity| Node::new(&it.name, &it.address, folder.path().join(&it.name));
        let nodes = identities.into_iter().map(node).collect();
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        Cluster { nodes, members, rng, flags, folder, _alone: alone }
    }

    pub(crate) fn boot(&mut self, at: usize) {
        self.nodes[at].boot(&self.members, false, &self.flags);
    }

    /// Starts a node with `initial_cluster_state = existing`.
    pub(crate) fn boot_existing(&mut self, at: usize) {
        self.nodes[at].boot(&self.members, true, &self.flags);
    }

    /// Copies a node that is stopped, with its name and address. Returns the position of the copy.
    pub(crate) fn copy_of(&mut self, at: usize) -> usize {
        let Node { name, address, dir, .. } = &self.nodes[at];
        let copy = Node::new(name, address, dir.with_file_name("copy"));
        assert!(Command::new("cp").arg("-a").args([dir, &copy.dir]).status().unwrap().success());
        self.nodes.push(copy);
        self.nodes.len() - 1
    }

    /// Starts a new node that asks to join. The test must also add it as a member.
    pub(crate) fn start_joining_node(&mut self) -> usize {
        let name = format!("node{}", self.nodes.len() + 1);
        let Identity { address, members, .. } = Identity::joining(&name, &self.members);
        let mut node = Node::new(&name, &address, self.folder.path().join(&name));
        node.boot(&members, true, &self.flags);
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Waits until exactly one running node is the leader, and all running nodes know it.
    pub(crate) fn leader(&self) -> usize {
        let ask = |(position, node): (usize, &Node)| {
            let status = node.is_running().then(|| node.status())??;
            let leads_as = status["node_id"].as_u64().filter(|_| status["state"] == "leader");
            Some(Opinion { position, leads_as, leader_id: status["leader_id"].as_u64() })
        };
        wait_for_leader(|| {
            let all = Vec::from_iter(self.nodes.iter().enumerate().filter_map(ask));
            (all.len() > self.nodes.len() / 2).then_some(all)
        })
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
                .filter(|node| node.is_running())
                .map(|node| node.status().and_then(|status| status["applied_index"].as_u64()))
                .collect();
            applied.iter().all(|one| one.is_some() && *one == applied[0])
        });
    }
}

impl Node {
    fn new(name: &str, address: &str, dir: PathBuf) -> Node {
        let program = env!("CARGO_BIN_EXE_pgraft").into();
        let launcher = Launcher::new(dir.with_extension("log"));
        Node { name: name.to_owned(), address: address.to_owned(), dir, program, launcher }
    }

    fn boot(&mut self, members: &str, joins: bool, flags: &[String]) {
        if !self.dir.join("code").exists() {
            copy_compiled_code(Path::new(KEPT_CODE), &self.dir);
        }
        let (name, address, members) = (self.name.clone(), self.address.clone(), members.into());
        let identity = Identity { name, address, members, joins };
        let mut command = identity.command(Command::new(&self.program), "node", &self.dir);
        command.args(flags.iter().map(|it| it.replace("{dir}", &self.dir.display().to_string())));
        self.start_with(&mut command);
    }

    /// Kills the process with SIGKILL, but not its children.
    pub(crate) fn kill(&mut self) {
        self.end(libc::SIGKILL);
    }

    /// Stops the process with SIGTERM. Returns whether its exit code was 0.
    pub(crate) fn stop(&mut self) -> bool {
        self.process().signal(libc::SIGTERM);
        self.release().wait().success()
    }

    /// Waits until the process ends by itself, and returns its exit code.
    pub(crate) fn wait_for_end(&mut self) -> Option<i32> {
        let status = self.release().wait();
        assert_eq!(status.signal(), None, "{} crashed", self.name);
        status.code()
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("pgraft.sock")
    }

    /// The node's status report; `None` if it does not answer.
    pub(crate) fn status(&self) -> Option<Value> {
        status(&self.socket(), Duration::from_millis(500))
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
        match ask(&self.socket(), op, WAIT_TIMEOUT) {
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

/// The status report of the node with this socket; `None` if it does not answer in time.
pub(crate) fn status(socket: &Path, wait: Duration) -> Option<Value> {
    let answer = Client::connect(socket, wait).ok()?.ask(Op::Status).ok()?;
    let Answer::Json(text) = answer else { return None };
    serde_json::from_str(&text).ok()
}

/// Writes a key through a node's socket.
pub(crate) fn put(socket: &Path, key: &str, value: &str) -> Result<(), Failure> {
    let payload = Change::Put(Put::new(key, value)).encode();
    let outcome = ask(socket, Op::Command { machine: "kv".to_owned(), payload }, DEADLINE)?;
    outcome.map(|_| ()).map_err(|why| panic!("put {key} was rejected: {why}"))
}

fn get(socket: &Path, key: &str, stale: bool) -> Result<Option<String>, Failure> {
    let payload = Query::Range(RangeRequest::key(key)).encode();
    let reply =
        ask(socket, Op::Query { machine: "kv".to_owned(), payload, stale }, DEADLINE)?.unwrap();
    let Reply::Range(range) = Reply::decode(&reply).unwrap() else { panic!("not a range") };
    Ok(range.kvs.first().map(|kv| String::from_utf8(kv.value.clone()).unwrap()))
}

/// Sends a request. The inner error is a rejection by the machine. A broken connection is a failure
/// of the kind `Unknown`.
fn ask(socket: &Path, op: Op, wait: Duration) -> Result<Result<Vec<u8>, String>, Failure> {
    use pgraft_node::rpc::FailureKind::{NoLeader, NoQuorum, Unknown};
    let began = std::time::Instant::now();
    let with_stall = |mut failure: Failure| {
        if matches!(failure.kind, Unknown | NoLeader | NoQuorum) {
            failure.message += &pgraft_servers::stalls::note_for_request(began);
        }
        failure
    };
    let unknown = |error: pgraft_node::client::ClientError| {
        with_stall(Failure::new(Unknown, error.to_string()))
    };
    let mut client = Client::connect(socket, wait).map_err(unknown)?;
    match client.ask(op).map_err(unknown)? {
        Answer::Outcome { outcome, .. } => Ok(outcome.map_err(|rejection| rejection.message)),
        Answer::Failed(failure) => Err(with_stall(failure)),
        other => panic!("unexpected answer {other:?}"),
    }
}

//! A `pgraft node` as a child process, to which servers can attach.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_servers::Process;

use crate::{Installation, free_ports};

/// A node, which may be running or not. Its folder is deleted when it is dropped, unless the test
/// failed.
pub struct Node {
    /// Contains the log, and usually the data directory.
    pub folder: PathBuf,
    /// The command that starts the node. A test may add arguments or change the user.
    pub command: Command,
    process: Option<Process>,
}

impl Node {
    /// A node without settings, which runs under the servers' account.
    pub fn new(installation: &Installation, program: &Path) -> Node {
        let folder = installation.new_folder();
        let mut command = installation.command(program.to_str().expect("a path in UTF-8"));
        command.arg("node").env("PGRAFT_CLIENT_ADDRESS", "");
        Node { folder, command, process: None }
    }

    /// The nodes `node1`, `node2`, ... of a cluster. They are not started.
    pub fn cluster(installation: &Installation, program: &Path, size: usize) -> Vec<Node> {
        let ports = free_ports(size).into_iter().enumerate();
        let members: Vec<String> =
            ports.map(|(at, port)| format!("node{}=127.0.0.1:{port}", at + 1)).collect();
        let node = |member: &String| {
            let (name, address) = member.split_once('=').expect("made above");
            let mut node = Node::new(installation, program);
            let data = node.folder.join("data");
            installation.place_compiled_code(&data);
            node.command.args(["--name", name, "--listen-address", address]);
            node.command.args(["--initial-cluster", &members.join(","), "--data-dir"]).arg(data);
            node
        };
        members.iter().map(node).collect()
    }

    /// The socket of a node from [`Node::cluster`].
    pub fn socket(&self) -> PathBuf {
        self.folder.join("data/pgraft.sock")
    }

    /// Starts the node without waiting until it is ready.
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "the node runs already");
        let process = Process::start(&mut self.command, &self.folder.join("log"));
        self.process = Some(process.expect("pgraft starts"));
    }

    /// Sends a signal that ends the node, and waits for its end.
    pub fn end(&mut self, signal: i32) {
        self.process.take().expect("the node runs").end(signal);
    }

    /// Suspends the node.
    pub fn suspend(&self) {
        self.process.as_ref().expect("the node runs").suspend();
    }

    /// Resumes the node.
    pub fn resume(&self) {
        self.process.as_ref().expect("the node runs").resume();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.process.take());
        if std::thread::panicking() {
            eprintln!("node: kept {}", self.folder.display());
        } else {
            let _left_over = fs::remove_dir_all(&self.folder);
        }
    }
}

//! A `pgraft node` as a child process, to which servers can attach.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::server::{new_folder, send_signal, state};
use crate::{Installation, free_ports, until};

/// A node, which may be running or not. Its folder is deleted when it is dropped, unless the test
/// failed.
pub struct Node {
    /// Contains the log, and usually the data directory.
    pub folder: PathBuf,
    /// The command that starts the node. A test may add arguments or change the user.
    pub command: Command,
    process: Option<Child>,
}

impl Node {
    /// A node without settings, which runs under the servers' account.
    pub fn new(installation: &Installation, program: &Path) -> Node {
        let folder = new_folder(installation);
        let log = OpenOptions::new().create(true).append(true).open(folder.join("log"));
        let mut command = installation.command(program.to_str().expect("a path in UTF-8"));
        command.arg("node").env("PGRAFT_CLIENT_ADDRESS", "").stdin(Stdio::null());
        command.stderr(log.expect("the folder is ours"));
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
        self.process = Some(self.command.spawn().expect("pgraft starts"));
    }

    /// Sends a signal that ends the node, and waits for its end.
    pub fn end(&mut self, signal: i32) {
        let mut process = self.process.take().expect("the node runs");
        send_signal(process.id(), signal);
        process.wait().expect("it is our child");
    }

    /// Suspends the node.
    pub fn suspend(&self) {
        let pid = self.pid();
        send_signal(pid, libc::SIGSTOP);
        until("all threads of the node are held", || {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
            let mut ids = threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok());
            ids.all(|id| state(id) == Some('T')).then_some(())
        });
    }

    /// Resumes the node.
    pub fn resume(&self) {
        send_signal(self.pid(), libc::SIGCONT);
    }

    fn pid(&self) -> u32 {
        self.process.as_ref().expect("the node runs").id()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.process.is_some() {
            self.end(libc::SIGKILL);
        }
        if std::thread::panicking() {
            eprintln!("node: kept {}", self.folder.display());
        } else {
            let _left_over = fs::remove_dir_all(&self.folder);
        }
    }
}

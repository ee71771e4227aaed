//! `pgraft node` or `pgraft run` as a child process, under the servers' account.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Identity, Installation, Launcher, free_ports};

/// A node, which may be running or not. Its folder is deleted when it is dropped, unless the test
/// failed.
pub struct Node {
    /// Contains the log, and usually the data directory.
    pub folder: PathBuf,
    /// The command that starts the node. A test may add arguments or change the user.
    pub command: Command,
    launcher: Launcher,
}

crate::with_launcher!(Node);

impl Node {
    /// A node without settings, which runs under the servers' account.
    pub fn new(installation: &Installation, program: &Path) -> Node {
        let folder = installation.new_folder();
        let mut command = installation.command(program.to_str().expect("a path in UTF-8"));
        command.arg("node").env("PGRAFT_CLIENT_ADDRESS", "");
        Node { launcher: Launcher::new(folder.join("log")), folder, command }
    }

    /// A member of a cluster, with the subcommand `node` or `run`. It is not started.
    pub fn member(
        installation: &Installation,
        program: &Path,
        subcommand: &str,
        identity: &Identity,
    ) -> Node {
        let folder = installation.new_folder();
        installation.place_compiled_code(&folder.join("data"));
        let pgraft = installation.command(program.to_str().expect("a path in UTF-8"));
        let mut command = identity.command(pgraft, subcommand, &folder.join("data"));
        command.env("PGRAFT_CLIENT_ADDRESS", "");
        Node { launcher: Launcher::new(folder.join("log")), folder, command }
    }

    /// The nodes `node1`, `node2`, ... of a cluster. They are not started.
    pub fn cluster(installation: &Installation, program: &Path, size: usize) -> Vec<Node> {
        let all = Identity::on_loopback(&free_ports(size));
        all.iter().map(|identity| Node::member(installation, program, "node", identity)).collect()
    }

    /// The socket of a [member](Node::member).
    pub fn socket(&self) -> PathBuf {
        self.folder.join("data/pgraft.sock")
    }

    /// Starts the node without waiting until it is ready.
    pub fn start(&mut self) {
        self.launcher.start_with(&mut self.command);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.launcher.process = None;
        if std::thread::panicking() {
            eprintln!("node: kept {}", self.folder.display());
        } else {
            let _left_over = fs::remove_dir_all(&self.folder);
        }
    }
}

//! Runs `pgraft etcd` and other programs in a folder with certificates.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

pub(crate) use pgraft_servers::Process;
use tempfile::TempDir;

use crate::cluster::{free_ports, wait_until};
use crate::encryption::cert;

/// A folder with certificates, and the addresses of a node named `a`.
pub(crate) struct Setup {
    pub(crate) folder: TempDir,
    pub(crate) peer: String,
    pub(crate) client: String,
}

impl Setup {
    pub(crate) fn new() -> Setup {
        let folder = tempfile::tempdir().unwrap();
        cert(folder.path(), &["init"]);
        cert(folder.path(), &["issue", "--name", "a", "--host", "127.0.0.1"]);
        let ports = free_ports(2);
        let [peer, client] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
        Setup { folder, peer, client }
    }

    /// Runs `pgraft` with these words. A word like `NAME=value` is an environment variable.
    pub(crate) fn spawn(&self, words: &str) -> Process {
        let words = self.with_addresses(words);
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgraft"));
        for word in words.split_whitespace() {
            match word.split_once('=').filter(|_| word.starts_with(char::is_uppercase)) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(word),
            };
        }
        Process::start(command.current_dir(&self.folder), &self.path("log")).unwrap()
    }

    /// The error message of a command that must fail.
    pub(crate) fn refusal(&self, words: &str) -> String {
        fs::write(self.path("log"), "").unwrap();
        assert_eq!(self.spawn(words).wait().code(), Some(1), "{words}");
        self.log()
    }

    /// Replaces `PEER` and `PORT`, except in the name of a variable.
    fn with_addresses(&self, words: &str) -> String {
        let parts = words.split("PEER_").map(|part| part.replace("PEER", &self.peer));
        parts.collect::<Vec<_>>().join("PEER_").replace("PORT", &self.client)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The log of all processes.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// Runs a program in the folder. Returns what it printed, as an error if it failed.
    pub(crate) fn run(&self, program: &str, words: &str) -> Result<String, String> {
        let words = self.with_addresses(words);
        let mut command = Command::new(program);
        let output = command.args(words.split_whitespace()).current_dir(&self.folder).output();
        let output =
            output.unwrap_or_else(|why| panic!("{program}: {why}; run scripts/setup --test"));
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    /// Repeats a command of `etcdctl` until it succeeds.
    pub(crate) fn etcdctl(&self, words: &str) -> String {
        let mut text = None;
        wait_until(words, || {
            text = self.run("etcdctl", words).ok();
            text.is_some()
        });
        text.unwrap()
    }
}

/// The words for `pgraft etcd`. Of two equal flags, the later one is used.
pub(crate) fn etcd(more: &str) -> String {
    format!(
        "etcd --name a --data-dir data --listen-peer-urls http://PEER --initial-cluster \
         a=http://PEER --listen-client-urls http://PORT {more}"
    )
}

impl Drop for Setup {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.log());
        }
    }
}

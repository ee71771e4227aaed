//! One PostgreSQL server as a child process.

use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{is_held, send_signal, title, wait_gone};
use crate::{Installation, Launcher, Sql, SqlFailure, until};

/// Name and unquoted value of a line in postgresql.conf.
pub type Setting<'a> = (&'a str, &'a str);

/// Words in a server's log that indicate a crash.
const CRASHES: [&str; 4] = ["terminated by signal", "PANIC:", "was terminated", "panicked at"];

/// A server, which may be running or not. Its folder is deleted when it is dropped, unless the test
/// failed.
pub struct Server {
    /// The name shown in messages.
    pub name: String,
    folder: PathBuf,
    data: PathBuf,
    network: Option<PathBuf>,
    launcher: Launcher,
}

crate::with_launcher!(Server);

impl Server {
    /// Creates a data directory with the settings that tests need and with `settings`. Does not
    /// start the server.
    pub fn create(installation: &Installation, name: &str, settings: &[Setting<'_>]) -> Server {
        Server::create_in(installation, &installation.new_folder(), name, settings)
    }

    /// Like [`Server::create`], in an empty folder of the servers' account.
    pub fn create_in(
        installation: &Installation,
        folder: &Path,
        name: &str,
        settings: &[Setting<'_>],
    ) -> Server {
        let server = Server::empty(folder, name);
        installation.copy_template(&server.data());
        server.configure(&[
            ("listen_addresses", ""),
            ("shared_buffers", "16MB"),
            // PostgreSQL's own files are not tested here. The node always syncs its files.
            ("fsync", "off"),
            ("max_connections", "30"),
            ("autovacuum", "off"),
            ("log_line_prefix", "%m [%p] "),
        ]);
        server.place_socket();
        server.configure(settings);
        server
    }

    /// Creates a server whose data directory is a copy of another one, as after a base backup.
    pub fn copy_of(installation: &Installation, original: &Server, name: &str) -> Server {
        let server = Server::empty(&installation.new_folder(), name);
        installation.copy(&original.data(), &server.data());
        let _stale = fs::remove_file(server.data().join("postmaster.pid"));
        server.place_socket();
        server
    }

    /// A server for an existing data directory, which also gets the socket and is never deleted.
    pub fn at(pgdata: &Path) -> Server {
        let mut server = Server::empty(pgdata, &pgdata.display().to_string());
        server.data = pgdata.to_owned();
        server.launcher = Launcher::new(pgdata.with_extension("log"));
        server.place_socket();
        server
    }

    fn empty(folder: &Path, name: &str) -> Server {
        let (data, launcher) = (folder.join("data"), Launcher::new(folder.join("log")));
        Server { name: name.to_owned(), folder: folder.to_owned(), data, network: None, launcher }
    }

    /// Makes the server run in the network namespace of this file, from its next start on.
    pub fn set_network(&mut self, network: &Path) {
        self.network = Some(network.to_owned());
    }

    fn place_socket(&self) {
        let folder = self.folder.display().to_string();
        self.configure(&[("unix_socket_directories", &folder)]);
    }

    /// Appends settings to postgresql.conf. The last value of a setting is used.
    pub fn configure(&self, settings: &[Setting<'_>]) {
        let mut text = String::new();
        for (name, value) in settings {
            let value = value.replace('\'', "''");
            writeln!(text, "{name} = '{value}'").expect("writing to a String cannot fail");
        }
        let path = self.data().join("postgresql.conf");
        let mut file = OpenOptions::new().append(true).open(&path).expect("initdb made it");
        file.write_all(text.as_bytes()).expect("the disk is not full");
    }

    /// The server's data directory.
    pub fn data(&self) -> PathBuf {
        self.data.clone()
    }

    /// Starts the server without waiting until it is ready.
    pub fn start(&mut self, installation: &Installation) {
        let mut command = self.command(installation);
        self.start_with(&mut command);
    }

    /// The command that starts the server.
    pub fn command(&self, installation: &Installation) -> Command {
        let mut command = match &self.network {
            Some(network) => installation.command_in(network, "postgres"),
            None => installation.command("postgres"),
        };
        command.arg("-D").arg(&self.data);
        command
    }

    /// Opens a session in the database `postgres` as soon as the server accepts connections.
    pub fn connect(&self) -> Sql {
        until(&format!("{} accepts connections", self.name), || self.try_connect("postgres").ok())
    }

    /// Tries once to open a session.
    ///
    /// # Errors
    /// If the server does not accept the connection.
    pub fn try_connect(&self, database: &str) -> Result<Sql, SqlFailure> {
        Sql::connect(&self.folder, database)
    }

    /// The folder of the socket for SQL clients.
    pub fn socket_folder(&self) -> &Path {
        &self.folder
    }

    /// Stops the server with a fast shutdown, which disconnects all sessions, and waits for its
    /// end.
    pub fn stop(&mut self) {
        let status = self.release().end(libc::SIGINT);
        assert!(status.success(), "{} stopped with {status}", self.name);
    }

    /// Kills only the postmaster. Its child processes must notice this and end by themselves.
    pub fn kill_postmaster(&mut self) {
        let children = self.process().children();
        self.end(libc::SIGKILL);
        wait_gone(&children);
    }

    /// The process id of the background worker, if it is running.
    pub fn worker(&self) -> Option<u32> {
        let mut children = self.process().children().into_iter();
        children.find(|pid| title(*pid).contains("pgraft worker"))
    }

    /// Sends a signal to the background worker.
    ///
    /// # Panics
    /// If the worker is not running.
    pub fn signal_worker(&self, signal: i32) {
        self.signal_child(self.worker().expect("the worker runs"), signal);
    }

    /// Sends a signal to a child process of the server.
    ///
    /// # Panics
    /// If the process does not belong to this server.
    pub fn signal_child(&self, child: u32, signal: i32) {
        assert!(self.process().children().contains(&child), "{child} is not {}'s", self.name);
        send_signal(child, signal);
        // The other threads go on until one has received the signal.
        if signal == libc::SIGSTOP {
            until("all threads of the process are held", || is_held(child).then_some(()));
        }
    }

    /// Whether a child process has got this signal, but has not handled it, because it blocks the
    /// signal.
    pub fn blocks_signal(&self, child: u32, signal: i32) -> bool {
        let status = fs::read_to_string(format!("/proc/{child}/status")).unwrap_or_default();
        let masks = status.lines().filter_map(|line| line.split_once("Pnd:"));
        let mut masks = masks.filter_map(|(_, mask)| u64::from_str_radix(mask.trim(), 16).ok());
        masks.any(|mask| (mask >> (signal - 1)) & 1 == 1)
    }

    /// # Panics
    /// If a process of the server crashed or panicked.
    pub fn assert_never_crashed(&self) {
        let log = self.log();
        let crash = log.lines().find(|line| CRASHES.iter().any(|crash| line.contains(crash)));
        assert_eq!(crash, None, "{} crashed, see {}", self.name, self.log_path().display());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(postmaster) = self.launcher.process.take() {
            // The processes may be suspended. SIGQUIT ends the server immediately.
            postmaster.resume();
            postmaster.end(libc::SIGQUIT);
        }
        if std::thread::panicking() {
            eprintln!("{}: kept {}", self.name, self.folder.display());
        } else if self.data != self.folder {
            let _left_over = fs::remove_dir_all(&self.folder);
        }
    }
}

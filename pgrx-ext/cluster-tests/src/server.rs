//! One PostgreSQL server as a child process.

use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::{Installation, Sql, SqlFailure, until};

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
    postmaster: Option<Child>,
}

impl Server {
    /// Creates a data directory with the settings that tests need and with `settings`. Does not
    /// start the server.
    pub fn create(installation: &Installation, name: &str, settings: &[Setting<'_>]) -> Server {
        let server = Server::empty(installation, name);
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
        let server = Server::empty(installation, name);
        installation.copy(&original.data(), &server.data());
        let _stale = fs::remove_file(server.data().join("postmaster.pid"));
        server.place_socket();
        server
    }

    fn empty(installation: &Installation, name: &str) -> Server {
        let folder = new_folder(installation);
        Server { name: name.to_owned(), folder, postmaster: None }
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
        self.folder.join("data")
    }

    /// Starts the server without waiting until it is ready.
    pub fn start(&mut self, installation: &Installation) {
        assert!(self.postmaster.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(self.log_path());
        let log = log.expect("the folder is ours");
        let mut command = installation.command("postgres");
        command.arg("-D").arg(self.data()).stdin(Stdio::null());
        command.stdout(log.try_clone().expect("a descriptor is available")).stderr(log);
        self.postmaster = Some(command.spawn().expect("postgres starts"));
    }

    /// Opens a session in the database `postgres` as soon as the server accepts connections.
    pub fn connect(&self) -> Sql {
        until(
            &format!("{} accepts connections, see {}", self.name, self.log_path().display()),
            || self.try_connect("postgres").ok(),
        )
    }

    /// Tries once to open a session.
    ///
    /// # Errors
    /// If the server does not accept the connection.
    pub fn try_connect(&self, database: &str) -> Result<Sql, SqlFailure> {
        Sql::connect(&self.folder, database)
    }

    /// The folder of the socket to which [`Sql`] connects.
    pub(crate) fn socket_folder(&self) -> &Path {
        &self.folder
    }

    /// Whether the server was started and has not been stopped or killed since.
    pub fn is_running(&self) -> bool {
        self.postmaster.is_some()
    }

    fn pid(&self) -> u32 {
        self.postmaster.as_ref().expect("the server runs").id()
    }

    /// Stops the server with a fast shutdown, which disconnects all sessions, and waits for its
    /// end.
    pub fn stop(&mut self) {
        let status = self.signal_and_wait(libc::SIGINT);
        assert!(status.success(), "{} stopped with {status}", self.name);
    }

    /// Kills all processes at once, as in a power failure.
    pub fn kill(&mut self) {
        let processes = suspend_postmaster(self.pid());
        for pid in &processes {
            send_signal(*pid, libc::SIGKILL);
        }
        self.signal_and_wait(libc::SIGKILL);
        wait_gone(&processes);
    }

    /// Kills only the postmaster. Its child processes must notice this and end by themselves.
    pub fn kill_postmaster(&mut self) {
        let children = children(self.pid());
        self.signal_and_wait(libc::SIGKILL);
        wait_gone(&children);
    }

    /// Sends a signal to the postmaster and waits for its end, so that its process id is free for
    /// the next start.
    fn signal_and_wait(&mut self, signal: i32) -> ExitStatus {
        send_signal(self.pid(), signal);
        let mut postmaster = self.postmaster.take().expect("the server runs");
        postmaster.wait().expect("it is our child")
    }

    /// Suspends all processes of the server.
    pub fn suspend(&self) {
        for pid in suspend_postmaster(self.pid()) {
            send_signal(pid, libc::SIGSTOP);
        }
    }

    /// Resumes all processes of the server.
    pub fn resume(&self) {
        for pid in children(self.pid()) {
            send_signal(pid, libc::SIGCONT);
        }
        send_signal(self.pid(), libc::SIGCONT);
    }

    /// The process id of the background worker, if it is running.
    pub fn worker(&self) -> Option<u32> {
        let mut children = children(self.pid()).into_iter();
        children.find(|pid| title(*pid).contains("pgraft worker"))
    }

    /// Sends a signal to the background worker.
    ///
    /// # Panics
    /// If the worker is not running.
    pub fn signal_worker(&self, signal: i32) {
        send_signal(self.worker().expect("the worker runs"), signal);
    }

    /// Sends a signal to a child process of the server.
    ///
    /// # Panics
    /// If the process does not belong to this server.
    pub fn signal_child(&self, child: u32, signal: i32) {
        assert!(children(self.pid()).contains(&child), "{child} is not {}'s", self.name);
        send_signal(child, signal);
    }

    /// Whether a child process has got this signal, but has not handled it, because it blocks the
    /// signal.
    pub fn blocks_signal(&self, child: u32, signal: i32) -> bool {
        let status = fs::read_to_string(format!("/proc/{child}/status")).unwrap_or_default();
        let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
        let pending = pending.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
        pending.is_some_and(|mask| (mask >> (signal - 1)) & 1 == 1)
    }

    fn log_path(&self) -> PathBuf {
        self.folder.join("log")
    }

    /// The server log so far.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Waits until the log contains `words`.
    pub fn wait_logged(&self, words: &str) {
        let what = format!("{} logs \"{words}\", see {}", self.name, self.log_path().display());
        until(&what, || self.log().contains(words).then_some(()));
    }

    /// # Panics
    /// If a process of the server crashed or panicked.
    pub fn assert_never_crashed(&self) {
        let log = self.log();
        let crash = log.lines().find(|line| CRASHES.iter().any(|crash| line.contains(crash)));
        assert_eq!(crash, None, "{} crashed, see {}", self.name, self.log_path().display());
    }
}

/// Creates an empty folder of the servers' account.
pub(crate) fn new_folder(installation: &Installation) -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let folder = format!("pgraft-test-{}-{count}", std::process::id());
    let folder = std::env::temp_dir().join(folder);
    installation.folder(&folder);
    folder
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut postmaster) = self.postmaster.take() {
            // The processes may be suspended. SIGQUIT ends the server immediately.
            for pid in children(postmaster.id()) {
                send_signal(pid, libc::SIGCONT);
            }
            send_signal(postmaster.id(), libc::SIGCONT);
            send_signal(postmaster.id(), libc::SIGQUIT);
            let _status = postmaster.wait();
        }
        if std::thread::panicking() {
            eprintln!("{}: kept {}", self.name, self.folder.display());
        } else {
            let _left_over = fs::remove_dir_all(&self.folder);
        }
    }
}

// Signals to the processes of a server. They are found in /proc, because every process has its own
// session, so there is no common process group.

/// The current child processes of `parent`.
fn children(parent: u32) -> Vec<u32> {
    let path = format!("/proc/{parent}/task/{parent}/children");
    let list = fs::read_to_string(path).unwrap_or_default();
    list.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// The process title as shown by `ps`. PostgreSQL sets it to the role of the process.
fn title(pid: u32) -> String {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', " ").trim().to_owned()
}

/// Sends a signal. Does nothing if the process has ended.
pub(crate) fn send_signal(pid: u32, signal: i32) {
    let pid = i32::try_from(pid).expect("pids are positive and small");
    assert!(pid > 1, "never signal everything");
    // SAFETY: takes no pointers.
    #[expect(unsafe_code, reason = "no wrapper in std")]
    unsafe {
        libc::kill(pid, signal);
    }
}

/// Suspends the postmaster, so that it starts no more processes, and returns its child processes.
fn suspend_postmaster(postmaster: u32) -> Vec<u32> {
    send_signal(postmaster, libc::SIGSTOP);
    until("the postmaster is held", || (state(postmaster)? == 'T').then_some(()));
    children(postmaster)
}

/// Waits until none of these processes is running. Zombies do not count as running.
fn wait_gone(pids: &[u32]) {
    until("the server's processes are gone", || {
        pids.iter().all(|pid| matches!(state(*pid), None | Some('Z' | 'X'))).then_some(())
    });
}

/// The state letter of a process in /proc.
pub(crate) fn state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name before the state may contain any character, even a parenthesis.
    stat.rsplit_once(") ")?.1.chars().next()
}

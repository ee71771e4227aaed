//! Signals to a program and its child processes. The children are found in /proc, because every
//! process of PostgreSQL has its own session, so there is no common process group.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use crate::procfs::{children_of, state_in, threads};
use crate::{stalls, until};

/// How often [`Process::suspend`] looks whether a process has stopped, a millisecond apart. One
/// that waits for a disk stops only afterwards.
const LOOKS_MAX: u32 = 1_000;

/// Adds the path to an error.
pub fn at(path: &Path) -> impl Fn(io::Error) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

/// Runs a command, waits for its end, and returns its output.
///
/// # Errors
/// The command and its error output, if it fails.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// A running program. It is killed when this value is dropped.
pub struct Process(Child);

impl Process {
    /// Starts a program, and appends its output to the file `log`.
    ///
    /// # Errors
    /// If the file cannot be opened or the program does not start.
    pub fn start(command: &mut Command, log: &Path) -> io::Result<Process> {
        stalls::measure();
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn().map(Process)
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// The ids of the current child processes.
    pub fn children(&self) -> Vec<u32> {
        let list = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.id()));
        list.unwrap_or_default().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// The ids of the child processes of all threads, of their children, and so on.
    fn descendants(&self) -> Vec<u32> {
        let mut found = children_of(self.id());
        let mut next = 0;
        while let Some(pid) = found.get(next) {
            found.extend(children_of(*pid));
            next += 1;
        }
        found
    }

    /// Sends a signal to the program, but not to its children.
    pub fn signal(&self, signal: i32) {
        send_signal(self.id(), signal);
    }

    /// Sends a signal to the processes below the program whose titles contain `words`, and returns
    /// their number.
    pub fn signal_titled(&self, words: &str, signal: i32) -> usize {
        let found = self.descendants().into_iter().filter(|pid| title(*pid).contains(words));
        found.inspect(|pid| send_signal(*pid, signal)).count()
    }

    /// The exit status, if the program has ended. It must get no signal afterwards.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("it is our child")
    }

    /// Whether the program has ended. It must get no signal afterwards.
    pub fn has_ended(&mut self) -> bool {
        self.status().is_some()
    }

    /// Waits until the program ends by itself.
    pub fn wait(mut self) -> ExitStatus {
        until("the program ends", || self.status())
    }

    /// Asks the program to stop. For PostgreSQL, this is a fast shutdown.
    pub fn interrupt(&self) {
        send_signal(self.id(), libc::SIGINT);
    }

    /// Sends a signal to the program, but not to its children, and waits for its end.
    pub fn end(mut self, signal: i32) -> ExitStatus {
        send_signal(self.id(), signal);
        self.0.wait().expect("it is our child")
    }

    /// Suspends the program, so that it starts no more processes, then its children, and so on.
    pub fn suspend(&self) {
        let mut generation = vec![self.id()];
        while !generation.is_empty() {
            generation.iter().for_each(|pid| send_signal(*pid, libc::SIGSTOP));
            for _ in (0..LOOKS_MAX).take_while(|_| !generation.iter().all(|pid| is_held(*pid))) {
                std::thread::sleep(Duration::from_millis(1));
            }
            until("all threads of the program are held", || is_held(self.id()).then_some(()));
            generation = generation.into_iter().flat_map(children_of).collect();
        }
    }

    /// Resumes the program and all processes below it.
    pub fn resume(&self) {
        self.descendants().into_iter().rev().for_each(|pid| send_signal(pid, libc::SIGCONT));
        send_signal(self.id(), libc::SIGCONT);
    }

    /// Kills the program and its children at once, as in a power failure.
    pub fn kill(self) {
        drop(self);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.has_ended() {
            return;
        }
        self.suspend();
        let children = self.descendants();
        children.iter().rev().for_each(|child| send_signal(*child, libc::SIGKILL));
        send_signal(self.id(), libc::SIGKILL);
        let _status = self.0.wait();
        wait_gone(&children);
    }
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

/// Waits until none of these processes is running. PostgreSQL does not start while a process of its
/// last run still uses the shared memory.
pub(crate) fn wait_gone(pids: &[u32]) {
    until("the processes are gone", || pids.iter().all(|pid| is_gone(*pid)).then_some(()));
}

/// Whether no thread of a process runs.
pub(crate) fn is_held(pid: u32) -> bool {
    threads(pid).all(|thread| state(thread) == Some('T') || is_gone(thread))
}

/// Zombies do not count as running.
fn is_gone(pid: u32) -> bool {
    matches!(state(pid), None | Some('Z' | 'X'))
}

/// The state letter of a process in /proc.
fn state(pid: u32) -> Option<char> {
    state_in(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// The process title as shown by `ps`. PostgreSQL sets it to the role of the process.
pub(crate) fn title(pid: u32) -> String {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', " ").trim().to_owned()
}

/// Tells scripts/test that a test has left something out. The harness of `cargo test` would hide
/// the output of `eprintln!`.
pub fn report_skip(why: &str) {
    let line = format!("\nSKIPPED: {why}\n");
    let _nobody_listens = io::Write::write_all(&mut io::stderr(), line.as_bytes());
}

//! A running PostgreSQL server: its process, and the worker that reports on its WAL.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pgraft_run_types::fence::{self, Inherited, Question, Report};
use rustix::process::Signal;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::programs::{pid_of, spawn};
use crate::trouble::{Result, passing};

/// How often the end of the process is looked for, while it is expected.
const END_POLL: Duration = Duration::from_millis(2);

/// How a server is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// With a checkpoint. A primary first sends all its WAL to the standbys.
    Fast,
    /// The same for work that needs a clean shutdown, however slow the disk is.
    Patient,
    /// As in a crash.
    Immediate,
}

pub(crate) struct Process {
    pub(crate) pid: u32,
    /// The Unix socket on which only this user can connect.
    pub(crate) socket: PathBuf,
    /// The settings that were raised for its start.
    pub(crate) raised: Vec<(&'static str, String)>,
    /// Its first fatal message, if its messages are piped.
    pub(crate) complaint: Arc<OnceLock<String>>,
    child: RefCell<Child>,
    is_stopping: Cell<bool>,
    worker: Mutex<UnixDatagram>,
}

impl Process {
    /// Starts the server. With `memory`, it has a fence.
    #[expect(unsafe_code, reason = "std cannot let a child inherit a file descriptor")]
    pub(crate) fn start(
        mut command: Command,
        memory: Option<&OwnedFd>,
        socket: PathBuf,
        raised: Vec<(&'static str, String)>,
    ) -> Result<Process> {
        let (ours, theirs) = UnixDatagram::pair()?;
        if let Some(memory) = memory {
            let (memory, socket) = (memory.as_raw_fd(), theirs.as_raw_fd());
            let inherited = Inherited { version: fence::VERSION, memory, socket };
            command.env(fence::VARIABLE, serde_json::to_string(&inherited).expect("only numbers"));
            // SAFETY: only system calls are made between fork and exec.
            unsafe {
                command.pre_exec(move || {
                    libc::fcntl(memory, libc::F_SETFD, 0);
                    libc::fcntl(socket, libc::F_SETFD, 0);
                    Ok(())
                });
            }
        }
        let (mut child, complaint) = (spawn(&mut command, libc::SIGQUIT)?, Arc::default());
        if let Some(pipe) = child.stderr.take() {
            let (pipe, complaint) = (pipe.into_owned_fd()?.into(), Arc::clone(&complaint));
            std::thread::Builder::new().spawn(move || pass_on(pipe, &complaint))?;
        }
        let pid = child.id().expect("nobody has waited for it");
        let (child, worker) = (RefCell::new(child), Mutex::new(ours));
        Ok(Process { pid, socket, raised, complaint, child, is_stopping: Cell::new(false), worker })
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = pid_of(&self.child.borrow()) {
            let _ended = rustix::process::kill_process(pid, signal);
        }
    }

    /// How the process has ended; `None` while it runs.
    pub(crate) fn end(&self) -> Option<String> {
        match self.child.borrow_mut().try_wait() {
            Ok(status) => status.map(|status| status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// Stops the server. A way that takes too long is followed by a harder one.
    pub(crate) async fn stop(&self, how: Stop) {
        self.is_stopping.set(true);
        let first = if how == Stop::Patient { 3_600 } else { 60 };
        let ways = [(Signal::INT, first), (Signal::QUIT, 10), (Signal::KILL, u64::from(u32::MAX))];
        for (signal, seconds) in ways.into_iter().skip(usize::from(how == Stop::Immediate)) {
            self.signal(signal);
            let ended = async {
                while self.end().is_none() {
                    sleep(END_POLL).await;
                }
            };
            if timeout(Duration::from_secs(seconds), ended).await.is_ok() {
                return;
            }
            tracing::warn!("PostgreSQL has not stopped within {seconds} s; using a harder signal");
        }
    }

    /// Asks the worker, and waits for its answer without a limit.
    pub(crate) async fn report(&self, resume: bool) -> Result<Report> {
        let worker = self.worker.lock().await;
        let question = Question { number: crate::random(), resume };
        let mut bytes = [0; fence::DATAGRAM_BYTES_MAX];
        loop {
            worker.send(&serde_json::to_vec(&question).expect("only numbers")).await?;
            // A worker that ends loses the question that it has read.
            while let Ok(length) = timeout(Duration::from_secs(1), worker.recv(&mut bytes)).await {
                match serde_json::from_slice::<Report>(&bytes[..length?]) {
                    Ok(report) if report.number == question.number => return Ok(report),
                    Ok(_earlier) => {}
                    Err(error) => return passing(format!("a report of the extension: {error}")),
                }
            }
        }
    }
}

fn pass_on(pipe: File, complaint: &OnceLock<String>) {
    for line in BufReader::new(pipe).split(b'\n').map_while(std::io::Result::ok) {
        let text = String::from_utf8_lossy(&line);
        let fatal = text.split_once("FATAL:  ").map(|(_, why)| why);
        let why = fatal.or(text.strip_prefix("postgres: "));
        if let Some(why) = why.filter(|why| !why.starts_with("the database system")) {
            complaint.get_or_init(|| why.to_owned());
        }
        let _nobody_reads = std::io::stderr().write_all(&[&line[..], b"\n"].concat());
    }
}

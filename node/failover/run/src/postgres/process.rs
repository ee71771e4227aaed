//! Starts, signals and stops the postmaster, and finds out why it has exited.
//!
//! It also asks the extension's background worker how far the WAL is replayed. This uses an
//! inherited socket instead of SQL, so it works while PostgreSQL takes no connections.

use std::cell::RefCell;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use pgraft_run_types::fence::{self, InheritedFds, WalQuestion, WalReport};
use pgraft_supervisor::keeper::StopMode;
use rustix::process::Signal;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, sleep_until, timeout};

use super::children::{pid_of, spawn};
use super::exit_reason::{self, TAIL_BYTES};
use super::process_tree;
use crate::error::{Result, retryable};
use crate::periods;
use crate::scope::run_blocking;
use crate::steps::{IoStep, Pace};

/// How often the end of the process is looked for, while it is expected.
const END_POLL: Duration = Duration::from_millis(2);
/// The same while it is not expected.
const WATCH_POLL: Duration = Duration::from_millis(50);
/// How long the file of `logging_collector` may take to read.
const LOG_READ_LIMIT: Duration = Duration::from_secs(1);
/// How long a failed question to the worker waits for an exit that would explain the failure.
const EXIT_REASON_LIMIT: Duration = Duration::from_secs(2);

/// What a question to the worker does to a pause of the replay.
enum ReplayPause {
    Keep,
    End,
}

pub(crate) struct Process {
    pub(crate) pid: u32,
    /// The Unix socket on which only this user can connect.
    pub(crate) socket: PathBuf,
    pgdata: PathBuf,
    /// The last bytes of its standard error. The channel closes with the pipe.
    stderr_tail: watch::Receiver<Vec<u8>>,
    child: RefCell<Child>,
    worker: Mutex<UnixDatagram>,
}

impl Process {
    /// Starts the server. `memory` has the *fence*: shared memory that tells the extension whether
    /// it may serve clients. The server inherits it together with the worker's socket.
    #[expect(unsafe_code, reason = "std cannot let a child inherit a file descriptor")]
    pub(crate) async fn start(
        mut command: Command,
        memory: Option<&OwnedFd>,
        socket: PathBuf,
        pgdata: PathBuf,
    ) -> Result<Process> {
        let _step = IoStep::begin("run postgres", Pace::Quick).await?;
        let (ours, theirs) = UnixDatagram::pair()?;
        if let Some(memory) = memory {
            let (memory, socket) = (memory.as_raw_fd(), theirs.as_raw_fd());
            let inherited = InheritedFds { version: fence::VERSION, memory, socket };
            command.env(fence::VARIABLE, serde_json::to_string(&inherited).expect("only numbers"));
            // SAFETY: only system calls are made between fork and exec.
            unsafe {
                command.pre_exec(move || {
                    // This clears close-on-exec, in the child only.
                    libc::fcntl(memory, libc::F_SETFD, 0);
                    libc::fcntl(socket, libc::F_SETFD, 0);
                    Ok(())
                });
            }
        }
        // If `pgraft run` dies, the server gets SIGQUIT, which is an immediate shutdown.
        let mut child = spawn(command.stderr(Stdio::piped()), libc::SIGQUIT)?;
        let pipe = child.stderr.take().expect("it is piped").into_owned_fd()?.into();
        let (sender, stderr_tail) = watch::channel(Vec::new());
        std::thread::Builder::new().spawn(move || forward_stderr(pipe, &sender))?;
        let pid = child.id().expect("nobody has waited for it");
        let (child, worker) = (RefCell::new(child), Mutex::new(ours));
        Ok(Process { pid, socket, pgdata, stderr_tail, child, worker })
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = pid_of(&self.child.borrow()) {
            let _ended = rustix::process::kill_process(pid, signal);
        }
    }

    /// How the process has ended; `None` while it runs.
    pub(crate) fn exit_status(&self) -> Option<String> {
        match self.child.borrow_mut().try_wait() {
            Ok(status) => status.map(|status| status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Waits for the end of the process, and returns the cause from its log.
    pub(crate) async fn exit_reason(&self) -> String {
        let status = loop {
            match self.exit_status() {
                Some(status) => break status,
                None => sleep_until(periods::next(WATCH_POLL)).await,
            }
        };
        // It has had no time for a message, so the last error in its log is that of a session.
        if status.contains("SIGKILL") {
            return format!("PostgreSQL has been killed ({status})");
        }
        let mut stderr_tail = self.stderr_tail.clone();
        let pgdata = self.pgdata.clone();
        // Wait briefly for the pipe to close; a surviving child can keep it open.
        let _a_child_has_the_pipe =
            timeout(WATCH_POLL, stderr_tail.wait_for(|_| false)).await.is_ok();
        let mut log = String::from_utf8_lossy(&stderr_tail.borrow()).into_owned();
        // Without a cause on standard error, look in the file of `logging_collector`. It is not
        // that of an earlier run: the postmaster removes `current_logfiles` before it starts a
        // collector.
        if exit_reason::first_error(&log).is_none() {
            sleep(WATCH_POLL).await;
            let collected = timeout(
                LOG_READ_LIMIT,
                run_blocking(move || exit_reason::collector_log_tail(&pgdata)),
            );
            log += &collected.await.ok().flatten().unwrap_or_default();
        }
        // In another language, the levels of the messages are not recognised.
        let last_lines =
            || Vec::from_iter(log.lines().skip(log.lines().count().saturating_sub(3))).join("; ");
        let why =
            exit_reason::first_error(&log).or_else(|| (!log.contains("LOG")).then(last_lines));
        format!("{} (PostgreSQL has ended, {status})", why.as_deref().unwrap_or("see the log"))
    }

    /// Stops the server with a fast shutdown, then an immediate one, then SIGKILL. Each has a limit
    /// in seconds. That of the fast shutdown begins again whenever PostgreSQL writes data.
    pub(crate) async fn stop(&self, mode: StopMode, on_progress: impl Fn()) {
        // `Patient` is for work that needs a clean shutdown, however slow the disk is.
        let fast_limit_seconds = if mode == StopMode::Patient { 3_600 } else { 60 };
        let escalation =
            [(Signal::INT, fast_limit_seconds), (Signal::QUIT, 10), (Signal::KILL, u32::MAX)];
        let ended = async || {
            while self.exit_status().is_none() {
                sleep(END_POLL).await;
            }
        };
        let first_step = if mode == StopMode::Immediate { 1 } else { 0 };
        for &(signal, limit) in &escalation[first_step..] {
            self.signal(signal);
            let mut idle_seconds = 0;
            let mut written = None;
            while idle_seconds < limit {
                if timeout(Duration::from_secs(1), ended()).await.is_ok() {
                    return;
                }
                idle_seconds += 1;
                if signal == Signal::INT && process_tree::is_writing(self.pid, &mut written) {
                    idle_seconds = 0;
                    on_progress();
                }
            }
            tracing::warn!("PostgreSQL has not stopped within {limit} s; using a harder signal");
        }
    }

    /// Asks the worker about the WAL, and waits without a limit. If PostgreSQL has exited, the
    /// error says why.
    pub(crate) async fn wal_report(&self) -> Result<WalReport> {
        self.report_or_exit_reason(ReplayPause::Keep).await
    }

    /// Like [`Self::wal_report`], but first ends a pause of the replay.
    pub(crate) async fn resume_replay(&self) -> Result<WalReport> {
        self.report_or_exit_reason(ReplayPause::End).await
    }

    async fn report_or_exit_reason(&self, pause: ReplayPause) -> Result<WalReport> {
        let resume = matches!(pause, ReplayPause::End);
        match self.ask_worker(resume).await {
            Err(why) => {
                timeout(EXIT_REASON_LIMIT, self.exit_reason()).await.map_or(Err(why), retryable)
            }
            report => report,
        }
    }

    async fn ask_worker(&self, resume: bool) -> Result<WalReport> {
        let worker = self.worker.lock().await;
        let question = WalQuestion { number: crate::files::random(), resume };
        let mut bytes = [0; fence::DATAGRAM_BYTES_MAX];
        loop {
            worker.send(&serde_json::to_vec(&question).expect("only numbers")).await?;
            // A worker that ends loses the question that it has read.
            while let Ok(length) = timeout(Duration::from_secs(1), worker.recv(&mut bytes)).await {
                match serde_json::from_slice::<WalReport>(&bytes[..length?]) {
                    Ok(report) if report.number == question.number => return Ok(report),
                    Ok(_earlier) => {}
                    Err(error) => return retryable(format!("a report of the extension: {error}")),
                }
            }
        }
    }
}

/// Copies the server's standard error to ours, and keeps its last bytes in `tail`.
fn forward_stderr(pipe: File, tail: &watch::Sender<Vec<u8>>) {
    let (mut pipe, mut line) = (BufReader::new(pipe), Vec::new());
    while pipe.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
        let _nobody_reads = std::io::stderr().write_all(&line);
        tail.send_modify(|tail| {
            tail.append(&mut line);
            if tail.len() > 2 * TAIL_BYTES {
                tail.drain(..tail.len() - TAIL_BYTES);
            }
        });
    }
}

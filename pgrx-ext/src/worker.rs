//! The background worker: starts the node, or attaches to one, and connects it with PostgreSQL.
//!
//! The main thread waits for its latch (signals), for the node's threads (`wakeup`) and for the end
//! of the postmaster. It reloads settings, writes the node's log lines to the server log, and ends
//! the process if the node fails or the server stops. The node's threads block all signals except
//! those caused by the thread itself, so that PostgreSQL's signal handlers never run there.
//!
//! After a failure the worker exits with code 1: the postmaster starts it again after a second, and
//! the server keeps running. With invalid settings it exits with code 0: it does not start again
//! until the server restarts.

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use pgrx::bgworkers::{
    BackgroundWorker, BackgroundWorkerBuilder, BgWorkerStartTime, SignalWakeFlags,
};
use pgrx::prelude::*;

use pgraft_core::settings::{Retention, Settings};
use pgraft_core::status::{Status, StatusSink};
use pgraft_core::{Ended, Node};

use crate::shared_status::{Phase, SharedStatus, shared_status};
use crate::sql_error::SqlError;
use crate::{commit_guard, replication_warning, settings, socket_place};

mod attachment;
mod lease_keeper;
mod log_lines;
mod wakeup;

use log_lines::LogLines;
use wakeup::Wakeup;

/// Time for the node to transfer leadership and close its files when the server stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the postmaster restarts a failed worker.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The running node. Global, so that the exit callback can stop it.
static NODE: Mutex<Option<Node>> = Mutex::new(None);
/// The state of the worker that is shown after the process has ended.
static LAST_PHASE: Mutex<Phase> = Mutex::new(Phase::Stopped);

/// The worker starts together with the postmaster. A node must also vote while its
/// server is in recovery, for example as a standby.
pub(crate) fn description() -> BackgroundWorkerBuilder {
    BackgroundWorkerBuilder::new("pgraft worker")
        .set_type("pgraft worker")
        .set_library("pgraft")
        .set_function("pgraft_worker_main")
        .enable_shmem_access(None)
        .set_start_time(BgWorkerStartTime::PostmasterStart)
        .set_restart_time(Some(RESTART_PAUSE))
}

/// Whether this server has a node, or is attached to one.
pub(crate) fn is_needed() -> bool {
    settings::is_attached() || has_node(&settings::for_node())
}

fn has_node(settings: &Settings) -> bool {
    !settings.name.is_empty() || !settings.initial_cluster.is_empty()
}

/// Entry point of the worker process.
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pgraft_worker_main(_argument: pg_sys::Datum) {
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGHUP | SignalWakeFlags::SIGTERM);
    // SAFETY: the callback is part of the library, which is never unloaded.
    unsafe { pg_sys::before_shmem_exit(Some(at_exit), pg_sys::Datum::from(0usize)) };
    let shared = match shared_status() {
        Ok(shared) => shared,
        Err(not_preloaded) => not_preloaded.raise(),
    };
    shared.worker_starts();
    socket_place::remove_unused();
    let settings = own_node();
    let wakeup = match Wakeup::new() {
        Ok(wakeup) => Arc::new(wakeup),
        Err(e) => fatal(&format!("could not create an event descriptor: {e}")),
    };
    let lines = log_lines::install(Arc::clone(&wakeup), shared.log_level());
    replication_warning::on_start();
    if let Err(unpublished) = with_signals_blocked(socket_place::publish) {
        unpublished.log(PgLogLevel::WARNING);
    }
    let mut threads = Vec::new();
    let mut keep = |started: std::io::Result<JoinHandle<()>>| match started {
        Ok(thread) => threads.push(thread),
        Err(e) => fatal(&format!("could not start a thread: {e}")),
    };
    match settings {
        Some(settings) => start_node(shared, settings, &wakeup, &lines),
        None => {
            keep(with_signals_blocked(|| attachment::start(socket_place::path(), shared, &wakeup)));
            shared.set_phase(Phase::Running);
        }
    }
    keep(with_signals_blocked(|| lease_keeper::start(&wakeup)));
    serve(shared, &wakeup, &lines, &threads);
    lease_keeper::finish();
    // With code 1 the postmaster restarts a worker that an administrator has terminated. If the
    // server is stopping, the postmaster starts no processes anyway.
    exit(1)
}

/// The settings of this server's own node; `None` if it is attached to another one. Ends the worker
/// if they are invalid.
fn own_node() -> Option<Settings> {
    if settings::is_attached() {
        for name in settings::only_for_own_node() {
            let text = format!("pgraft.{name} has no effect, because pgraft.node_socket is set");
            SqlError::new(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, text)
                .hint("The attached node has its own settings. Set it there, and remove it here.")
                .log(PgLogLevel::WARNING);
        }
        return None;
    }
    let mut settings = settings::for_node();
    socket_place::path().clone_into(&mut settings.socket);
    let has_node = has_node(&settings);
    if !has_node && commit_guard::is_on() {
        let text = "pgraft: no node is configured; only pgraft.guard_commits is used";
        SqlError::new(PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, text).log(PgLogLevel::LOG);
        exit_without_restart(Phase::Refused);
    }
    if !has_node {
        refuse(
            "no node is configured; set pgraft.name and pgraft.initial_cluster, unless this server \
             needs none, like a restored backup",
        );
    }
    if let Err(wrong) = settings.validate() {
        refuse(&wrong.to_string());
    }
    if let Err(wrong) = settings::check_restrictions(&settings) {
        refuse(&wrong);
    }
    for line in settings::without_effect() {
        SqlError::new(PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, line).log(PgLogLevel::LOG);
    }
    settings.retention.send_replace(retention().flatten());
    Some(settings)
}

/// How much of the history of keys is kept; `None` if the setting is invalid.
fn retention() -> Option<Option<Retention>> {
    let warn = |why: &_| {
        let text = format!("pgraft: {why}");
        SqlError::new(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, text).log(PgLogLevel::WARNING);
    };
    settings::retention().inspect_err(warn).ok()
}

fn start_node(
    shared: &'static SharedStatus,
    settings: Settings,
    wakeup: &Arc<Wakeup>,
    lines: &LogLines,
) {
    let wake = Arc::clone(wakeup);
    let started = with_signals_blocked(|| {
        Node::start(settings, Arc::new(Publisher(shared)), Box::new(move || wake.notify()))
    });
    write_lines(lines);
    match started {
        Ok(node) => {
            *NODE.lock().expect("only this thread uses it") = Some(node);
            shared.set_phase(Phase::Running);
        }
        Err(e) => fatal(&format!("could not start the node: {e}")),
    }
}

/// The shared status in the form that the node's threads need.
struct Publisher(&'static SharedStatus);

impl StatusSink for Publisher {
    fn publish(&self, status: &Status) {
        self.0.publish(status);
    }
}

/// Runs until SIGTERM. If the node fails, ends the process.
fn serve(shared: &SharedStatus, wakeup: &Wakeup, lines: &LogLines, threads: &[JoinHandle<()>]) {
    loop {
        wait(wakeup);
        // Handles requests from PostgreSQL, such as the barrier of DROP DATABASE.
        pgrx::check_for_interrupts!();
        write_lines(lines);
        if BackgroundWorker::sighup_received() {
            // SAFETY: called on the main thread, outside of a transaction.
            unsafe { pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP) };
            lines.set_level(shared.log_level());
            let retention = retention();
            if let Some(node) = NODE.lock().expect("only this thread uses it").as_ref() {
                node.change_certificates(settings::certificates());
                if let Some(retention) = retention {
                    node.change_retention(retention);
                }
            }
            if !settings::is_attached()
                && let Err(wrong) = settings::check_restrictions(&settings::for_node())
            {
                let text = format!("pgraft: the node will not start again: {wrong}");
                SqlError::new(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, text)
                    .log(PgLogLevel::WARNING);
            }
        }
        if let Some(ended) = threads.iter().find(|thread| thread.is_finished()) {
            fatal(&format!("the thread {} has ended", ended.thread().name().unwrap_or_default()));
        }
        match ended() {
            Some(Ended::Failed(why)) => {
                write_lines(lines);
                fatal(&why);
            }
            Some(Ended::Removed) => {
                write_lines(lines);
                exit_after_removal();
            }
            None => {}
        }
        if BackgroundWorker::sigterm_received() {
            return;
        }
    }
}

fn wait(wakeup: &Wakeup) {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_SOCKET_READABLE | pg_sys::WL_EXIT_ON_PM_DEATH;
    let events = i32::try_from(events).expect("a few low bits");
    // SAFETY: called on the main thread. The eventfd lives as long as the process.
    unsafe {
        let latch = pg_sys::MyLatch;
        let why = pg_sys::PG_WAIT_EXTENSION;
        pg_sys::WaitLatchOrSocket(latch, events, wakeup.descriptor(), -1, why);
        pg_sys::ResetLatch(latch);
    }
    wakeup.reset();
}

fn ended() -> Option<Ended> {
    NODE.lock().expect("only this thread uses it").as_ref().and_then(Node::ended)
}

fn write_lines(lines: &LogLines) {
    while let Some(line) = lines.next() {
        let level = match line.level {
            tracing::Level::ERROR | tracing::Level::WARN => PgLogLevel::WARNING,
            // pgraft.log_level selected this line. LOG is shown regardless of a higher
            // log_min_messages, such as WARNING or ERROR.
            _ => PgLogLevel::LOG,
        };
        let text = match line.level {
            tracing::Level::ERROR => format!("pgraft: error: {}", line.text),
            _ => format!("pgraft: {}", line.text),
        };
        SqlError::new(PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, text).log(level);
    }
    let dropped = lines.take_dropped();
    if dropped > 0 {
        let text = format!(
            "pgraft: {dropped} log lines were dropped because the node wrote them too fast"
        );
        SqlError::new(PgSqlErrorCode::ERRCODE_WARNING, text).log(PgLogLevel::WARNING);
    }
}

/// Ends the worker permanently, because the cluster has removed this node.
fn exit_after_removal() -> ! {
    let message = "pgraft: this node was removed from its cluster";
    SqlError::new(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
        .detail("The node is stopped; the server runs without it.")
        .hint(
            "To use it again, add it, create the empty file rejoin in pgraft.data_dir, and restart \
             the server.",
        )
        .log(PgLogLevel::WARNING);
    exit_without_restart(Phase::Removed)
}

/// Ends the worker permanently, because these settings can only change at server start.
fn refuse(why: &str) -> ! {
    SqlError::new(PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR, format!("pgraft: {why}"))
        .detail("The node is not started; the server runs without it.")
        .hint("Correct the pgraft settings in postgresql.conf and restart the server.")
        .log(PgLogLevel::WARNING);
    exit_without_restart(Phase::Refused)
}

fn exit_without_restart(last: Phase) -> ! {
    *LAST_PHASE.lock().expect("only this thread uses it") = last;
    // After exit code 0 the postmaster does not restart the worker.
    exit(0)
}

#[allow(unreachable_code, reason = "only the bindings of PostgreSQL 18 say that it could return")]
fn exit(code: i32) -> ! {
    // SAFETY: called on the main thread. Ends the process after it has called `at_exit`.
    unsafe { pg_sys::proc_exit(code) };
    unreachable!("the process has ended")
}

/// Ends the worker with an error. The postmaster restarts it after [`RESTART_PAUSE`].
fn fatal(why: &str) -> ! {
    SqlError::new(PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, format!("pgraft: {why}"))
        .log(PgLogLevel::FATAL);
    unreachable!("a fatal error ends the process")
}

#[pg_guard]
unsafe extern "C-unwind" fn at_exit(_code: i32, _argument: pg_sys::Datum) {
    lease_keeper::stop();
    let Ok(shared) = shared_status() else { return };
    let node = NODE.lock().ok().and_then(|mut node| node.take());
    if let Some(node) = node {
        shared.set_phase(Phase::Stopping);
        // The process is ending, and a panic of the node must not interrupt this. `stop` may start
        // another thread, which must also block signals.
        let stop = || with_signals_blocked(|| node.stop(STOP_TIMEOUT));
        let stop = std::panic::AssertUnwindSafe(stop);
        let _panicked = std::panic::catch_unwind(stop);
    }
    shared.set_phase(LAST_PHASE.lock().map_or(Phase::Stopped, |phase| *phase));
}

/// Runs `start` with all signals blocked, except those that a thread causes itself. Threads and
/// processes started by `start` inherit the signal mask. SIGXCPU stays unblocked for the program
/// that compiles modules, because it signals that the CPU time limit is reached.
fn with_signals_blocked<T>(start: impl FnOnce() -> T) -> T {
    // SAFETY: the signal sets are on this stack, and the signal mask belongs to this thread.
    let before = unsafe {
        let mut blocked: libc::sigset_t = std::mem::zeroed();
        let mut before: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut blocked);
        for caused_by_itself in [
            libc::SIGSEGV,
            libc::SIGBUS,
            libc::SIGILL,
            libc::SIGFPE,
            libc::SIGTRAP,
            libc::SIGABRT,
            libc::SIGSYS,
            libc::SIGXCPU,
        ] {
            libc::sigdelset(&raw mut blocked, caused_by_itself);
        }
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const blocked, &raw mut before);
        before
    };
    let started = start();
    // SAFETY: as above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut()) };
    started
}

//! The part of automatic failover that runs inside PostgreSQL. The supervisor `pgraft run` starts
//! the server and passes on two file descriptors: a socket for its questions, and shared memory,
//! the *fence*. The fence says whether the server is *open* for clients, or *closed* because its
//! data may be out of date. This file takes both over in the postmaster, and reads the fence for
//! the rest of the extension.
//!
//! * `closed` has the checks with which the hooks in `crate::fence` keep clients away.
//! * `idle` ends the sessions that send no statement, and so reach none of these checks.
//! * `fresh`, `messages` and `port` keep old data from the clients of a standby.
//! * `reporter` tells `pgraft run` the positions in the WAL.
//! * `postmaster` tells a session whether the postmaster still runs.
//! * `marker` refuses to start a data directory of a failover cluster without `pgraft run`.
//! * `barman` keeps a server that Barman has restored out of the archive.
//! * `limits` gives a backup of such a directory the limits that its recovery needs.

use std::io;
use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::bgworkers::BackgroundWorkerBuilder;
use pgrx::prelude::*;

use pgraft_run_types::fence::{Fence, InheritedFds, VARIABLE, VERSION};

pub(crate) use self::postmaster::has_postmaster;
use crate::sql_error::SqlError;

mod barman;
pub(crate) mod closed;
pub(crate) mod fresh;
pub(crate) mod idle;
mod limits;
mod marker;
pub(crate) mod messages;
pub(crate) mod port;
mod postmaster;
mod reporter;

/// What this server has inherited from `pgraft run`.
struct Inheritance {
    fence: &'static Fence,
    socket: UnixDatagram,
}

static INHERITANCE: OnceLock<Inheritance> = OnceLock::new();
/// Whether this process must obey the fence. It must if it serves a client, except for a superuser
/// on the Unix socket.
pub(crate) static IS_FENCED: AtomicBool = AtomicBool::new(false);

/// Whether this process must obey the fence now. One that is already exiting need not.
fn is_fenced() -> bool {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    IS_FENCED.load(Ordering::Relaxed) && !unsafe { pg_sys::proc_exit_inprogress }
}

/// Whether `pgraft run` has started this server.
pub(crate) fn is_active() -> bool {
    INHERITANCE.get().is_some()
}

/// Whether `pgraft run` forbids this server to serve clients now.
pub(crate) fn is_closed() -> bool {
    INHERITANCE.get().is_some_and(|inheritance| !inheritance.fence.is_open())
}

/// Whether `pgraft run` stops this server, and releases no more commits.
pub(crate) fn is_stopping() -> bool {
    shared_fence().is_some_and(|fence| fence.is_stopping.load(Ordering::Acquire))
}

/// Whether commits on this primary wait for the replay of standbys that serve fresh reads.
pub(crate) fn has_readers() -> bool {
    shared_fence().is_some_and(|fence| fence.has_readers.load(Ordering::Relaxed))
}

/// Whether the WAL sender that releases the commits need not announce each flush. Its peer is the
/// gate, the replication proxy in `pgraft run`.
pub(crate) fn counts_quietly() -> bool {
    shared_fence().is_some_and(|fence| fence.counts_quietly.load(Ordering::Relaxed))
}

/// Refuses requests to the cluster on a delayed standby, because the cluster may have revoked any
/// privilege that this standby still shows.
///
/// # Errors
/// If this process must not pass requests to the node or to `pgraft run`.
pub(crate) fn check_rights_are_current() -> Result<(), SqlError> {
    // A parallel worker (number 0 or more) is never exempt, because it can work for a fenced
    // session without being fenced itself.
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let is_exempt = || !is_fenced() && unsafe { pg_sys::ParallelWorkerNumber } < 0;
    let is_delayed = shared_fence().is_some_and(|fence| fence.is_delayed.load(Ordering::Acquire));
    if !is_delayed || is_exempt() {
        return Ok(());
    }
    let message = "a delayed standby passes no requests to the cluster";
    Err(SqlError::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message)
        .detail("Its roles and privileges can be outdated.")
        .hint("Connect to another server, or as a superuser on the Unix socket."))
}

fn shared_fence() -> Option<&'static Fence> {
    INHERITANCE.get().map(|inheritance| inheritance.fence)
}

/// The end of the WAL that this primary has flushed.
pub(crate) fn flush_lsn() -> pg_sys::XLogRecPtr {
    // SAFETY: only reads shared memory.
    unsafe {
        #[cfg(feature = "pg14")]
        return pg_sys::GetFlushRecPtr();
        #[cfg(not(feature = "pg14"))]
        return pg_sys::GetFlushRecPtr(std::ptr::null_mut());
    }
}

/// The background worker that `pgraft run` needs.
pub(crate) fn reporter() -> Option<BackgroundWorkerBuilder> {
    is_active().then(reporter::description)
}

/// Tells `pgraft run` how many background workers were registered up to ours. This is the lowest
/// `max_worker_processes` with which ours start.
pub(crate) fn note_workers(count: usize) {
    if let Some(fence) = shared_fence() {
        fence.workers_needed.store(count as u64, Ordering::Relaxed);
    }
}

/// Called by the postmaster while it loads libraries. Without `pgraft run`, it only prepares the
/// start of a backup, and the check that the data directory belongs to no failover cluster.
pub(crate) fn install() {
    let Some(value) = std::env::var_os(VARIABLE) else {
        limits::raise_for_recovery();
        return marker::install();
    };
    // SAFETY: the postmaster has only one thread.
    unsafe { std::env::remove_var(VARIABLE) };
    match inherit(&value.to_string_lossy()) {
        Ok(inheritance) => {
            // `pgraft run` can be of another release. These flags tell it that this extension can
            // keep old data from the clients of a standby, and can make them wait for the replay.
            inheritance.fence.knows_fresh_reads.store(true, Ordering::Release);
            inheritance.fence.knows_read_index.store(true, Ordering::Release);
            INHERITANCE.get_or_init(|| inheritance);
            postmaster::hold_mutex();
        }
        Err(error) => error.log(PgLogLevel::FATAL),
    }
}

/// Maps the fence and takes the socket. `value` is JSON with the numbers of their descriptors.
fn inherit(value: &str) -> Result<Inheritance, SqlError> {
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let invalid = |why: &dyn std::fmt::Display| {
        SqlError::new(code, format!("pgraft: the variable {VARIABLE} is \"{value}\": {why}"))
            .hint("Only \"pgraft run\" sets this variable. Remove it from the environment.")
    };
    // Another version may have other fields.
    let fields: serde_json::Value = serde_json::from_str(value).map_err(|why| invalid(&why))?;
    if let Some(version) = fields["version"].as_u64().filter(|it| *it != u64::from(VERSION)) {
        let message = format!(
            "pgraft: \"pgraft run\" has version {version} of the fence, the extension has {VERSION}"
        );
        let hint = "Install the program and the extension of one release, and restart pgraft run.";
        return Err(SqlError::new(code, message).hint(hint));
    }
    let inherited: InheritedFds = serde_json::from_value(fields).map_err(|why| invalid(&why))?;
    let memory = take_descriptor(inherited.memory).map_err(|why| invalid(&why))?;
    let fence = Fence::map(memory.as_fd()).map_err(|why| invalid(&why))?;
    drop(memory);
    let socket = take_descriptor(inherited.socket).map_err(|why| invalid(&why))?.into();
    Ok(Inheritance { fence, socket })
}

/// Takes an inherited descriptor. Programs such as the `archive_command` do not inherit it.
fn take_descriptor(descriptor: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: takes no pointers. The descriptor is open if the call succeeds, and PostgreSQL does
    // not know it.
    unsafe {
        match libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) {
            0 => Ok(OwnedFd::from_raw_fd(descriptor)),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

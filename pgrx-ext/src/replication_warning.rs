//! Warns once per server start if the server replicates while the node's folder is inside its data
//! directory. Every copy of such a server contains a copy of the node.

use std::ffi::c_int;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::prelude::*;

use crate::sql_error::SqlError;
use crate::{settings, socket_place};

type Hook = Option<unsafe extern "C-unwind" fn(port: *mut std::ffi::c_void, status: c_int)>;

unsafe extern "C" {
    static mut ClientAuthentication_hook: Hook;
}

/// The hook of a library that was loaded earlier.
static NEXT: OnceLock<Hook> = OnceLock::new();
/// Whether a process has logged the warning. It is not in PostgreSQL's shared memory, because that
/// is cleared after a crash of a process. Not set if there is nothing to warn about.
static IS_LOGGED: OnceLock<&'static AtomicBool> = OnceLock::new();

/// Registers the hook in the postmaster. All processes inherit it.
pub(crate) fn install() {
    if !socket_place::is_folder_inside() || settings::for_node().name.is_empty() {
        return;
    }
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let shared = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
    // SAFETY: the new page contains zeros, which are a valid `false`, and is never unmapped. The
    // postmaster is loading libraries, and never unloads them.
    unsafe {
        let page = libc::mmap(std::ptr::null_mut(), 1, access, shared, -1, 0);
        if page != libc::MAP_FAILED {
            IS_LOGGED.get_or_init(|| &*page.cast::<AtomicBool>());
            NEXT.get_or_init(|| ClientAuthentication_hook);
            ClientAuthentication_hook = Some(on_authentication);
        }
    }
}

/// Warns on a standby, and on a server that archives its WAL. Called by the worker.
pub(crate) fn on_start() {
    // SAFETY: a setting that cannot change, read on PostgreSQL's thread.
    if Path::new("standby.signal").exists() || unsafe { pg_sys::XLogArchiveMode } != 0 {
        warn_once();
    }
}

/// Warns when a standby or `pg_basebackup` connects. PostgreSQL sends no warning to a client
/// during its authentication, so it appears only in the log.
///
/// An error of the next hook exits this function with `longjmp`. This is sound, because the
/// function has no destructors.
unsafe extern "C-unwind" fn on_authentication(port: *mut std::ffi::c_void, status: c_int) {
    // SAFETY: called by PostgreSQL, on its thread, with the arguments for the next hook.
    unsafe {
        if let Some(Some(next)) = NEXT.get() {
            next(port, status);
        }
        if status == 0 && pg_sys::am_walsender && !pg_sys::am_db_walsender {
            pg_sys::panic::pgrx_extern_c_guard(warn_once);
        }
    }
}

fn warn_once() {
    if IS_LOGGED.get().is_none_or(|is_logged| is_logged.swap(true, Ordering::Relaxed)) {
        return;
    }
    let message = "pgraft: this server replicates, and pgraft.data_dir is among the files that \
                   PostgreSQL's tools copy";
    SqlError::new(PgSqlErrorCode::ERRCODE_WARNING, message)
        .detail(format!(
            "pg_basebackup and backups copy the folder {}, and pg_rewind overwrites it. A node \
             does not start from such a copy.",
            settings::data_dir().display()
        ))
        .hint(
            "Stop the server, move the folder out of the data directory and the tablespaces, set \
             pgraft.data_dir to its new path, and start the server.",
        )
        .log(PgLogLevel::WARNING);
}

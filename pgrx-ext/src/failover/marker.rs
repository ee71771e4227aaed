//! Refuses to start a data directory of a failover cluster without `pgraft run`. Such a server
//! would have no fence, and could become a second primary.

use std::fs::{self, File};
use std::sync::OnceLock;

use pgrx::prelude::*;

use pgraft_run_types::fence::MARKER;

use crate::settings;
use crate::sql_error::SqlError;

/// With one of these files, the data directory is a copy that was made for another purpose.
const SIGNS_OF_A_BACKUP: [&str; 2] = ["backup_label", "recovery.signal"];

/// The hook of a library that was loaded earlier.
static NEXT: OnceLock<pg_sys::shmem_startup_hook_type> = OnceLock::new();

/// The check waits until shared memory is created, because `postgres -C` ends before that.
pub(super) fn install() {
    // SAFETY: called by the postmaster while it loads libraries. The library is never unloaded.
    unsafe {
        NEXT.get_or_init(|| pg_sys::shmem_startup_hook);
        pg_sys::shmem_startup_hook = Some(on_start);
    }
}

/// An error of the next hook exits this function with `longjmp`. This is sound, because the
/// function has no destructors.
unsafe extern "C-unwind" fn on_start() {
    check();
    if let Some(Some(next)) = NEXT.get() {
        // SAFETY: called by PostgreSQL, on its thread.
        unsafe { next() };
    }
}

#[pg_guard]
extern "C-unwind" fn check() {
    let server = settings::server_dir();
    let marker = server.join(MARKER);
    if !marker.exists() {
        return;
    }
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let Some(sign) = SIGNS_OF_A_BACKUP.into_iter().find(|name| server.join(name).exists()) else {
        return SqlError::new(code, "pgraft: this data directory belongs to a failover cluster")
            .detail("Without \"pgraft run\", the server could become a second primary.")
            .hint(format!(
                "Start it with \"pgraft run\". To take it out of the cluster for good, use \
                 \"pgraft failover release\". If the cluster is lost, use \
                 \"pgraft failover abandon\", or remove the files {MARKER} and standby.signal \
                 from {}.",
                server.display()
            ))
            .log(PgLogLevel::FATAL);
    };
    // Synchronized, because the sign disappears during recovery.
    match fs::remove_file(&marker).and_then(|()| File::open(&server)?.sync_all()) {
        Ok(()) => {
            let message = "pgraft: this backup of a failover cluster starts as an ordinary server";
            SqlError::new(PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, message)
                .detail(format!("The file {MARKER} was removed, because {sign} exists."))
                .log(PgLogLevel::LOG);
        }
        Err(why) => {
            SqlError::new(code, format!("pgraft: could not remove {}: {why}", marker.display()))
                .log(PgLogLevel::FATAL);
        }
    }
}

//! Refuses to start a data directory of a failover cluster without the supervisor `pgraft run`.
//! Nothing would fence such a server, so it could become a second primary. The file [`MARKER`]
//! identifies such a directory.
//!
//! A restored backup may start. It loses the marker and the other [`STATE_FILES`], which describe
//! its former server. The check is installed only if the postmaster has inherited no fence, the
//! shared memory through which `pgraft run` admits clients.

use std::fs::{self, File};
use std::path::Path;
use std::sync::OnceLock;

use pgrx::prelude::*;

use pgraft_run_types::fence::{MARKER, STATE_FILES};

use crate::settings;
use crate::sql_error::SqlError;

/// With one of these files, the data directory is a copy that was made for another purpose.
const SIGNS_OF_A_BACKUP: [&str; 2] = ["backup_label", "recovery.signal"];

const WRONG_STATE: PgSqlErrorCode = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;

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
    let pgdata = settings::server_dir();
    let sign = SIGNS_OF_A_BACKUP.into_iter().find(|name| pgdata.join(name).exists());
    // A backup without the marker can still have other state files. But a server without the
    // marker that `pgraft run` itself recovers is no backup.
    if let Some(sign) = sign
        && (pgdata.join(MARKER).exists() || !is_started_by_run())
    {
        clean_backup(&pgdata, sign);
    } else if pgdata.join(MARKER).exists() {
        SqlError::new(WRONG_STATE, "pgraft: this data directory belongs to a failover cluster")
            .detail("Without \"pgraft run\", the server could become a second primary.")
            .hint(format!(
                "Start it with \"pgraft run\". To take it out of the cluster for good, use \
                 \"pgraft failover release\". If the cluster is lost, use \
                 \"pgraft failover abandon\", or remove the files {MARKER} and standby.signal \
                 from {}.",
                pgdata.display()
            ))
            .log(PgLogLevel::FATAL);
    }
}

/// `pgraft failover abandon` takes a server out of a lost cluster. `pgraft run` then recovers it
/// without a fence, and it must keep its files. Every release gives it this option.
fn is_started_by_run() -> bool {
    let line = fs::read("/proc/self/cmdline").unwrap_or_default();
    line.split(|byte| *byte == 0).any(|word| word.starts_with(b"--pgraft.node_socket="))
}

/// Turns a backup into an ordinary server. `sign` is the file that shows it to be a backup.
fn clean_backup(pgdata: &Path, sign: &str) {
    if let Err(why) = super::barman::stop_archiving(pgdata) {
        let message =
            format!("pgraft: could not change archive_command in pgraft.cluster.conf: {why}");
        SqlError::new(WRONG_STATE, message).log(PgLogLevel::FATAL);
    }
    let names = Vec::from_iter(STATE_FILES.into_iter().filter(|it| pgdata.join(it).exists()));
    for file in names.iter().map(|name| pgdata.join(name)) {
        // The removal must be durable, because the file `sign` disappears during recovery.
        if let Err(why) = fs::remove_file(&file).and_then(|()| File::open(pgdata)?.sync_all()) {
            let message = format!("pgraft: could not remove {}: {why}", file.display());
            SqlError::new(WRONG_STATE, message).log(PgLogLevel::FATAL);
        }
    }
    if !names.is_empty() {
        let message = "pgraft: this backup of a failover cluster starts as an ordinary server";
        SqlError::new(PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, message)
            .detail(format!("Removed {}, because {sign} exists.", names.join(" and ")))
            .log(PgLogLevel::LOG);
    }
}

//! Lets a backup, or a standby that has left its cluster, start without the supervisor `pgraft
//! run`. A recovery with `hot_standby` needs at least the primary's limits, such as
//! `max_connections`. `pgraft run` gives some of them on the command line, so the configuration
//! files lack them. This module takes them from the control file.

use std::ffi::{CStr, CString};

use pgrx::pg_sys::GucContext::PGC_POSTMASTER;
use pgrx::pg_sys::GucSource::PGC_S_OVERRIDE;
use pgrx::prelude::*;

use crate::settings;

/// Raises only the limits with which PostgreSQL would refuse to start. The postmaster calls this
/// while it loads libraries, and so before it computes the size of the shared memory.
pub(super) fn raise_for_recovery() {
    let has = |name| settings::server_dir().join(name).exists();
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let takes_queries = unsafe { pg_sys::EnableHotStandby };
    if !(takes_queries && (has("recovery.signal") || has("standby.signal"))) {
        return;
    }
    // SAFETY: as above. PostgreSQL has already checked the file; the function returns a copy of it.
    let limits = unsafe {
        let mut is_valid = false;
        let control = &*pg_sys::get_controlfile(pg_sys::DataDir, &raw mut is_valid);
        [
            (c"max_connections", control.MaxConnections),
            (c"max_worker_processes", control.max_worker_processes),
            (c"max_wal_senders", control.max_wal_senders),
            (c"max_prepared_transactions", control.max_prepared_xacts),
            (c"max_locks_per_transaction", control.max_locks_per_xact),
        ]
    };
    for (name, needed) in limits {
        // SAFETY: the setting exists, and its value is parsed before the next call replaces it.
        let text = unsafe { CStr::from_ptr(pg_sys::GetConfigOption(name.as_ptr(), false, false)) };
        let configured: i32 = text.to_string_lossy().parse().expect("a limit is a number");
        if configured < needed {
            let value = CString::new(needed.to_string()).expect("a number has no zero byte");
            // SAFETY: both strings are null-terminated, and PostgreSQL copies them.
            unsafe {
                pg_sys::SetConfigOption(
                    name.as_ptr(),
                    value.as_ptr(),
                    PGC_POSTMASTER,
                    PGC_S_OVERRIDE,
                );
            }
            let name = name.to_string_lossy();
            log!("pgraft: {name} is raised from {configured} to {needed} for the recovery");
        }
    }
}

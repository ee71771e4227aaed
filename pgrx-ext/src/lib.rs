//! The extension `pgraft`: runs a node of the cluster in a PostgreSQL background worker and
//! provides SQL functions to use it.
//!
//! This crate only connects PostgreSQL with the crate `pgraft_core`, which contains consensus,
//! storage and state machines.
//!
//! ```text
//!  backends                                   worker process
//!
//!  sql functions ──▶ client ──── socket ────▶ threads of the node (crate pgraft_core)
//!       ▲                                        │ status       │ log lines, wakeup
//!       └────────────── shared_status ◀──────────┘              ▼
//!                      (shared memory)                 main thread (worker) ──▶ server log
//! ```
//!
//! * The postmaster calls [`_PG_init`], which defines the settings, the shared memory and the
//!   background worker.
//! * The main thread of the worker starts and stops the node. It is the only thread of this process
//!   that calls PostgreSQL.
//! * The threads of the node write the status to `shared_status` and log lines to
//!   `worker::log_lines`, without calling PostgreSQL.
//! * In backends, the functions in `sql` read `shared_status` or send a request through `client`.
//!   Every failure is an `sql_error`.
//! * With `pgraft.node_socket`, the worker starts no node, and the socket is that of a
//!   `pgraft node` (`attached`).
//! * If `pgraft run` has started the server, it takes part in automatic failover (`failover`).

#![expect(unsafe_code, reason = "PostgreSQL is C: hooks, latches, datums")]

use pgrx::prelude::*;

mod attached;
mod client;
mod commit_guard;
mod encoding;
mod failover;
mod fence;
mod foreign_table;
mod held_leases;
mod kv_client;
mod locks;
mod monitoring;
mod notifier;
mod pages;
mod registration;
mod replication_warning;
mod role;
mod settings;
mod shared_status;
mod socket_place;
mod sql;
mod sql_error;
mod user_code;
mod utility_hook;
mod watches;
mod worker;

/// The version that `pg_get_loaded_modules()` shows. Without a value, the macro of pgrx 0.18 would
/// write the version into the field of the name.
const VERSION: &std::ffi::CStr = match std::ffi::CStr::from_bytes_with_nul(
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_bytes(),
) {
    Ok(version) => version,
    Err(_) => panic!("a version contains no zero byte"),
};

::pgrx::pg_module_magic!(name = c"pgraft", version = VERSION);

/// Called by PostgreSQL when it loads the library.
///
/// Does nothing unless the library is loaded by `shared_preload_libraries`, so that
/// `pg_upgrade --check` and a plain `LOAD` succeed. The SQL functions then report the missing
/// setting.
#[pg_guard]
pub extern "C-unwind" fn _PG_init() {
    // SAFETY: the postmaster has only one thread. Without this setting, an error such as a
    // statement timeout would send about forty lines of Rust stack trace to the client if
    // RUST_BACKTRACE is set.
    unsafe { std::env::set_var("RUST_LIB_BACKTRACE", "0") };
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    if !unsafe { pg_sys::process_shared_preload_libraries_in_progress } {
        return;
    }
    // First, because `settings::define` reserves the prefix of the settings.
    commit_guard::define();
    failover::fresh::settings::define();
    foreign_table::parallel::define();
    settings::define();
    socket_place::path();
    shared_status::request();
    attached::request();
    held_leases::request();
    locks::wait_event::request();
    watches::request();
    // SAFETY: as above. pg_upgrade starts the old and the new server. Neither may take part in the
    // cluster.
    if !unsafe { pg_sys::IsBinaryUpgrade } {
        failover::install();
        foreign_table::running::install();
        if failover::is_active() {
            fence::install();
        }
        let workers = failover::reporter().into_iter().chain([worker::description()]);
        registration::register(workers.collect(), failover::is_active() || worker::is_needed());
        failover::note_workers(registration::count());
        commit_guard::install();
        utility_hook::install();
        replication_warning::install();
    }
}

//! The watches of all sessions of this server, in shared memory.
//!
//! `pgraft_watch` adds a watch. One background worker per database (`notifier`) delivers the
//! changes and removes the watches of ended sessions. It ends when its database has no watches. The
//! lock of this list makes sure that a database with watches always has exactly one such worker.

use std::time::Duration;

use pgrx::bgworkers::{BackgroundWorkerBuilder, BgWorkerStartTime};
use pgrx::prelude::*;
use pgrx::{PGRXSharedMemory, PgLwLock, pg_shmem_init};

use pgraft_kv::KEY_BYTES_MAX;

use crate::sql_error::SqlError;

/// Maximum number of watches of one server. They need 560 KiB of shared memory.
const WATCHES_MAX: usize = 512;
/// Maximum length of a channel name, as in PostgreSQL.
pub(crate) const CHANNEL_BYTES_MAX: usize = 63;

/// A text in shared memory.
#[derive(Clone, Copy)]
struct FixedString<const MAX: usize> {
    length: usize,
    bytes: [u8; MAX],
}

impl<const MAX: usize> FixedString<MAX> {
    const EMPTY: FixedString<MAX> = FixedString { length: 0, bytes: [0; MAX] };

    fn new(text: &str) -> FixedString<MAX> {
        let mut short = FixedString::EMPTY;
        short.length = text.len();
        short.bytes[..text.len()].copy_from_slice(text.as_bytes());
        short
    }

    fn is(&self, text: &str) -> bool {
        self.bytes[..self.length] == *text.as_bytes()
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes[..self.length]).into_owned()
    }
}

#[derive(Clone, Copy)]
struct Slot {
    /// Process id of the session; 0 if the slot is free.
    pid: i32,
    database: u32,
    next_revision: i64,
    prefix: FixedString<KEY_BYTES_MAX>,
    channel: FixedString<CHANNEL_BYTES_MAX>,
}

pub(crate) struct Watches([Slot; WATCHES_MAX]);

impl Default for Watches {
    fn default() -> Watches {
        let (prefix, channel) = (FixedString::EMPTY, FixedString::EMPTY);
        Watches([Slot { pid: 0, database: 0, next_revision: 0, prefix, channel }; WATCHES_MAX])
    }
}

// SAFETY: contains no pointers.
unsafe impl PGRXSharedMemory for Watches {}

// SAFETY: no other lock has this name.
static WATCHES: PgLwLock<Watches> = unsafe { PgLwLock::new(c"pgraft_watches") };

/// Requests the shared memory.
#[expect(unexpected_cfgs, reason = "the macro also knows PostgreSQL 13")]
pub(crate) fn request() {
    pg_shmem_init!(WATCHES);
}

/// A watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Watch {
    /// Process id of the session.
    pub(crate) pid: i32,
    /// Object id of the database.
    pub(crate) database: u32,
    /// The first revision that was not delivered yet.
    pub(crate) next_revision: i64,
    pub(crate) prefix: String,
    pub(crate) channel: String,
}

impl Watch {
    fn of(slot: &Slot) -> Watch {
        let Slot { pid, database, next_revision, prefix, channel } = slot;
        Watch {
            pid: *pid,
            database: *database,
            next_revision: *next_revision,
            prefix: prefix.text(),
            channel: channel.text(),
        }
    }

    fn is_same(&self, slot: &Slot) -> bool {
        self.pid == slot.pid && self.has_same_changes(slot)
    }

    /// Whether `slot` has the same database, channel and prefix. Its session may differ.
    fn has_same_changes(&self, slot: &Slot) -> bool {
        self.database == slot.database
            && slot.channel.is(&self.channel)
            && slot.prefix.is(&self.prefix)
    }
}

/// Adds a watch, or changes the next revision of the same watch. Starts the worker of the database
/// if this is its first watch.
///
/// # Errors
/// If there are too many watches, or no free background worker.
pub(crate) fn add(watch: &Watch) -> Result<(), SqlError> {
    let mut watches = WATCHES.exclusive();
    if let Some(slot) = watches.0.iter_mut().find(|slot| watch.is_same(slot)) {
        slot.next_revision = watch.next_revision;
        return Ok(());
    }
    let is_first = !watches.0.iter().any(|one| one.pid != 0 && one.database == watch.database);
    let Some(slot) = watches.0.iter_mut().find(|slot| slot.pid == 0) else {
        let message = format!("this server has {WATCHES_MAX} watches, which is the maximum");
        return Err(SqlError::new(PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, message)
            .hint("Use fewer watches with shorter prefixes, or pgraft_kv_history()."));
    };
    if is_first && !start_notifier(watch.database) {
        return Err(SqlError::new(
            PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
            "no background worker is free to deliver the changes",
        )
        .hint("Raise max_worker_processes and restart the server."));
    }
    *slot = Slot {
        pid: watch.pid,
        database: watch.database,
        next_revision: watch.next_revision,
        prefix: FixedString::new(&watch.prefix),
        channel: FixedString::new(&watch.channel),
    };
    Ok(())
}

fn start_notifier(database: u32) -> bool {
    BackgroundWorkerBuilder::new("pgraft notifier")
        .set_type("pgraft notifier")
        .set_library("pgraft")
        .set_function("pgraft_notifier_main")
        .set_argument(Some(pg_sys::Datum::from(database)))
        .enable_spi_access()
        .set_start_time(BgWorkerStartTime::RecoveryFinished)
        .set_restart_time(Some(Duration::from_secs(1)))
        .load_dynamic()
        .is_ok()
}

/// Ends a watch. Returns whether there was one.
pub(crate) fn remove(watch: &Watch) -> bool {
    // Only marks the watch as ended. The worker of the database removes it in `of_database`, and
    // ends if no watch is left.
    let mut watches = WATCHES.exclusive();
    let found = watches.0.iter_mut().find(|slot| watch.is_same(slot));
    found.map(|slot| slot.pid = ENDED).is_some()
}

/// Ends all watches of this session.
pub(crate) fn remove_all() {
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let own = unsafe { pg_sys::MyProcPid };
    let mut watches = WATCHES.exclusive();
    watches.0.iter_mut().filter(|slot| slot.pid == own).for_each(|slot| slot.pid = ENDED);
}

/// Process id of a watch whose session has ended it.
const ENDED: i32 = -1;

/// All watches of running sessions.
pub(crate) fn all() -> Vec<Watch> {
    let watches = WATCHES.share();
    watches.0.iter().filter(|slot| slot.pid > 0).map(Watch::of).collect()
}

/// Removes the ended watches of a database and returns the others. Called only by the worker of the
/// database, which must end if the result is empty.
pub(crate) fn of_database(database: u32) -> Vec<Watch> {
    let mut watches = WATCHES.exclusive();
    let own = watches.0.iter_mut().filter(|slot| slot.pid != 0 && slot.database == database);
    let mut kept = Vec::new();
    for slot in own {
        // SAFETY: looks a process up in shared memory.
        let is_running = slot.pid > 0 && !unsafe { pg_sys::BackendPidGetProc(slot.pid) }.is_null();
        if is_running {
            kept.push(Watch::of(slot));
        } else {
            slot.pid = 0;
        }
    }
    kept
}

/// Stores how far the changes of a prefix were delivered to a channel.
pub(crate) fn delivered(watch: &Watch, next_revision: i64) {
    let mut watches = WATCHES.exclusive();
    for slot in &mut watches.0 {
        // A session may have asked for earlier changes meanwhile.
        if slot.pid != 0
            && slot.next_revision >= watch.next_revision
            && watch.has_same_changes(slot)
        {
            slot.next_revision = slot.next_revision.max(next_revision);
        }
    }
}

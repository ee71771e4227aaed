//! The background worker that delivers changes of keys to the sessions of one database, with
//! PostgreSQL's NOTIFY.
//!
//! It waits until the node has applied new entries, and reads the history of the watched keys from
//! the node's own state. So it also works while the cluster has no leader.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use pgrx::bgworkers::{BackgroundWorker, SignalWakeFlags};
use pgrx::fcinfo::direct_function_call_as_datum;
use pgrx::prelude::*;

use pgraft_core::rpc::Op;
use pgraft_kv::{Event, EventKind};

use crate::client::{call_node_within, outcome, pause};
use crate::encoding::UTF8;
use crate::kv_client::{self, refused};
use crate::sql::kv::key_of;
use crate::sql::kv_rows;
use crate::sql::types::Text;
use crate::sql_error::SqlError;
use crate::watches::{self, Watch};

/// How long to wait for a change before looking at the watches again.
const WAIT: Duration = Duration::from_secs(1);
/// Pause after the node did not answer.
const PAUSE: Duration = Duration::from_millis(200);

unsafe extern "C" {
    // Declared again, because the function in `pg_sys` cannot be a signal handler.
    fn die(signal: std::ffi::c_int);
}

/// Entry point of the process. The argument is the object id of the database.
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pgraft_notifier_main(database: pg_sys::Datum) {
    let database = u32::try_from(database.value()).expect("an object id has 32 bits");
    // With this handler, SIGTERM also ends a wait for the node, which would delay a shutdown. The
    // exit code is then 1, so the postmaster starts another worker, unless the server stops.
    // SAFETY: PostgreSQL's handler for sessions. Signals are still blocked.
    unsafe { libc::signal(libc::SIGTERM, die as *const () as libc::sighandler_t) };
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGHUP);
    // Checked before connecting: the postmaster restarts this worker even if its database was
    // dropped.
    if watches::of_database(database).is_empty() {
        return;
    }
    BackgroundWorker::connect_worker_to_spi_by_oid(Some(pg_sys::Oid::from(database)), None);
    let mut applied = 0;
    loop {
        let mut watches = watches::of_database(database);
        if watches.is_empty() {
            // The postmaster does not restart a worker that returns.
            return;
        }
        // A channel gets each change once, even if several sessions watch the same prefix.
        watches.sort_by_key(|watch| watch.next_revision);
        let mut deliveries: BTreeMap<(String, String), Watch> = BTreeMap::new();
        for watch in watches {
            deliveries.entry((watch.prefix.clone(), watch.channel.clone())).or_insert(watch);
        }
        let outcome = next_change(applied).and_then(|index| {
            applied = index;
            deliveries.values().try_for_each(deliver)
        });
        if outcome.is_err() {
            pause(PAUSE, pg_sys::PG_WAIT_EXTENSION);
        }
        pgrx::check_for_interrupts!();
    }
}

/// Waits until the node has applied an entry above `applied`, at most one second, because DROP
/// DATABASE waits for this process. Returns the applied index.
fn next_change(applied: u64) -> Result<u64, SqlError> {
    Ok(outcome(call_node_within(Op::Wait { above: applied }, WAIT)?, refused)?.0)
}

/// Delivers the changes since the last delivery.
fn deliver(watch: &Watch) -> Result<(), SqlError> {
    let mut watch = watch.clone();
    let mut next = watch.next_revision;
    loop {
        let page = match kv_rows::page(&watch.prefix, next, true) {
            Ok(page) => page,
            Err(error) => {
                let oldest = kv_client::oldest_revision(true)?;
                if next >= oldest {
                    return Err(error);
                }
                // A compaction has deleted changes. The later ones are delivered.
                let gap = serde_json::json!({ "operation": "compacted", "revision": oldest });
                notify(&watch.channel, vec![gap.to_string()]);
                next = oldest;
                continue;
            }
        };
        if !page.events.is_empty() {
            let payloads: Vec<String> = page.events.iter().map(payload).collect();
            notify(&watch.channel, payloads);
        }
        next = page.next_revision;
        watches::delivered(&watch, next);
        // A watch that was added meanwhile, and begins before this page, gets its changes later.
        watch.next_revision = next;
        if next > page.revision {
            return Ok(());
        }
    }
}

fn payload(event: &Event) -> String {
    let operation = match event.kind {
        EventKind::Put => "put",
        EventKind::Delete => "delete",
    };
    let (revision, key) = (event.kv.mod_revision, key_of(&event.kv));
    let text = |key: Option<String>| -> String {
        let json = serde_json::json!({ "revision": revision, "operation": operation, "key": key });
        // SAFETY: reads a variable of this process.
        match unsafe { pg_sys::GetDatabaseEncoding() } == UTF8 {
            true => json.to_string(),
            false => json.to_string().encode_utf16().map(ascii).collect(),
        }
    };
    // A long key with many escaped characters does not fit into a notification.
    Some(text(Some(key))).filter(|text| text.len() < 8000).unwrap_or_else(|| text(None))
}

/// Escapes a UTF-16 unit for JSON, because the encoding of the database may lack the character.
fn ascii(unit: u16) -> String {
    match u8::try_from(unit) {
        Ok(byte) if byte.is_ascii() => char::from(byte).to_string(),
        _ => format!("\\u{unit:04x}"),
    }
}

fn notify(channel: &str, payloads: Vec<String>) {
    BackgroundWorker::transaction(AssertUnwindSafe(|| {
        for payload in payloads {
            let arguments = [Text(channel.to_owned()).into_datum(), Text(payload).into_datum()];
            // SAFETY: pg_notify takes two texts.
            unsafe { direct_function_call_as_datum(pg_sys::pg_notify, &arguments) };
        }
    }));
}

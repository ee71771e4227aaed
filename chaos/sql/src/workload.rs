//! The transactions of the clients, in SQL. The caller brings the threads and the connections.

mod bank;
mod client;
mod ending;
mod keys;
mod prepared;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgraft_servers::SqlFailure;
use pgraft_transactions::Model;
use pgraft_transactions::check::Level;

use crate::recorder::Recorder;
pub(crate) use bank::BANK_TOTAL;
pub use client::{Acknowledged, Client, Job};
use keys::Keys;

/// The remark of a commit that the client was ready to cancel.
pub(crate) const CANCELLED: &str = "COMMIT was cancelled if it waited";

/// A connection to a server.
pub trait Session {
    /// Sends statements in one message, and cancels them if they take longer than `cancel_after`.
    /// Returns one line for each row, with `|` between the columns.
    ///
    /// # Errors
    /// The first error, or that no answer came in time.
    fn send(&mut self, sql: &str, cancel_after: Option<Duration>) -> Result<String, SqlFailure>;

    /// Runs statements in a transaction of their own, whatever the default isolation level is.
    ///
    /// # Errors
    /// As [`Session::send`]. The transaction is then still open.
    fn ask(&mut self, sql: &str) -> Result<String, SqlFailure> {
        self.send(&format!("BEGIN ISOLATION LEVEL READ COMMITTED; {sql}; COMMIT"), None)
    }
}

/// What all clients of a test share.
pub struct Workload {
    /// Their history.
    pub recorder: Recorder,
    schema: String,
    isolation: Level,
    is_bank: bool,
    keys: Mutex<Keys>,
    sessions: AtomicU64,
    /// The places of the transactions whose `PREPARE TRANSACTION` was acknowledged.
    prepared: Mutex<Vec<usize>>,
}

impl Workload {
    /// A workload whose transactions ask for this level. The schema's name must need no quotes.
    pub fn new(schema: &str, isolation: Level) -> Workload {
        Workload::of(Model::ListAppend, schema, isolation)
    }

    /// The workload with lists, or the bank.
    pub(crate) fn of(model: Model, schema: &str, isolation: Level) -> Workload {
        let (keys, sessions, prepared) = Default::default();
        let (schema, is_bank) = (schema.to_owned(), model == Model::Bank);
        Workload {
            recorder: Recorder::new(model),
            is_bank,
            schema,
            isolation,
            keys,
            sessions,
            prepared,
        }
    }

    /// The statements that create the table and the sequence.
    pub fn tables(&self) -> String {
        if self.is_bank {
            return bank::tables(&self.schema);
        }
        format!(
            "CREATE TABLE {0}.lists (key bigint PRIMARY KEY, list text NOT NULL); \
             CREATE SEQUENCE {0}.numbers",
            self.schema
        )
    }

    /// A number that no other session has.
    pub fn new_session(&self) -> u64 {
        self.sessions.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn prepared(&self) -> MutexGuard<'_, Vec<usize>> {
        self.prepared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin_sql(level: Level) -> String {
        let level = match level {
            Level::ReadCommitted => "READ COMMITTED",
            Level::RepeatableRead => "REPEATABLE READ",
            Level::Serializable | Level::StrictSerializable => "SERIALIZABLE",
        };
        format!("BEGIN ISOLATION LEVEL {level}")
    }

    fn append_sql(&self, key: i64, value: i64) -> String {
        format!(
            "INSERT INTO {}.lists AS l VALUES ({key}, '{value}') \
             ON CONFLICT (key) DO UPDATE SET list = l.list || ' {value}'",
            self.schema
        )
    }

    /// An expression.
    fn read_sql(&self, key: i64) -> String {
        let (column, table) =
            if self.is_bank { ("balance", "accounts") } else { ("list", "lists") };
        format!("(SELECT {column} FROM {}.{table} WHERE key = {key})", self.schema)
    }
}

//! Clients that use SQL instead of pgraft's own protocol.
//!
//! [`translate`] turns the operations of the workloads `register` and `bank` into statements, which
//! call the functions or use the table `pgraft.kv`. A result contains no log index, and often no
//! revision; `judging::sql::places` finds both. The clients in [`locks`], [`changes`] and
//! [`binary_keys`] try what only SQL has, and write what they see into the history ([`Seen`]).

mod binary_keys;
mod changes;
pub(crate) mod locks;
mod session;
mod translate;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use pgraft_judge::history::{Call, EventKind, Message, Reply};
use pgraft_servers::{Connection, Output, SqlFailure};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::roster::Roster;
use crate::journal::Journal;
use crate::seed::{Rng, Seed};
use crate::workload::{End, Operation};
use session::{Session, is_one_of, json};
pub(crate) use translate::Way;

/// The role of all sessions. It is the sender of their commands in the log.
pub(crate) const ROLE: &str = "postgres";
/// The sender of an operation on the table, in the history. The extension chooses the commands for
/// it, so the log does not contain the operation itself.
pub(crate) const TABLE: &str = "pgraft.kv";
/// Time that a client waits after `pgraft.request_timeout`. A statement can send several requests,
/// or wait for a lock.
const GRACE: Duration = Duration::from_secs(2);
/// Maximum pause before a client opens another session, in milliseconds.
const PAUSE_MS_MAX: u64 = 200;

/// SQLSTATEs that say that the statement has changed nothing.
const NOT_DONE: [&str; 5] = ["57P03", "40001", "23505", "53000", "55P03"];
/// SQLSTATEs after which a change may have taken effect.
const PERHAPS_DONE: [&str; 4] = ["40003", "57014", "57P01", "57P02"];

/// A change of a key: revision, `put` or `delete`, and the key.
pub(crate) type Change = (i64, String, String);

/// What a client has seen. It is the payload of a message in the history, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Seen {
    /// A session has released a lock, and has then read `pgraft.locks`, all within `took_ms`.
    Release { token: i64, took_ms: u64, is_still_shown: bool },
    /// The next notifications of the watch that the stream stands for.
    Notified { prefix: String, since: i64, changes: Vec<Change> },
    /// The result of `pgraft_kv_history`.
    Page { prefix: String, since: i64, changes: Vec<Change> },
    /// A `DELETE` of all `keys` keys with this prefix has succeeded, and has counted `rows`.
    Deleted { prefix: String, keys: u64, rows: u64 },
}

/// State that the SQL clients share.
pub(crate) struct Sql {
    /// The folder of the socket of the server at a place.
    folder: Box<dyn Fn(u64) -> PathBuf>,
    roster: Rc<Roster>,
    journal: Journal,
    /// The value of `pgraft.request_timeout`.
    deadline: Duration,
    /// The value of `pgraft.read_consistency`.
    consistency: &'static str,
    /// The sessions that no operation of the workloads uses now, by place.
    idle: RefCell<BTreeMap<u64, Vec<Session>>>,
    sessions: Cell<u64>,
    /// The additional clients that have not done their work since the end of the faults.
    behind: RefCell<BTreeSet<u64>>,
}

impl Sql {
    pub(crate) fn new(
        folder: impl Fn(u64) -> PathBuf + 'static,
        roster: &Rc<Roster>,
        journal: &Journal,
        deadline: Duration,
        lease_reads: bool,
    ) -> Rc<Sql> {
        Rc::new(Sql {
            folder: Box::new(folder),
            roster: Rc::clone(roster),
            journal: journal.clone(),
            deadline,
            consistency: if lease_reads { "lease" } else { "linearizable" },
            idle: RefCell::default(),
            sessions: Cell::default(),
            behind: RefCell::default(),
        })
    }

    /// Starts the additional clients.
    pub(crate) fn start_clients(self: &Rc<Sql>, seed: Seed) -> Vec<JoinHandle<()>> {
        let start = |(task, number): (Task, u64)| {
            self.behind.borrow_mut().insert(number);
            let rng = seed.stream(&format!("sql client {number}"));
            spawn_local(Client { sql: Rc::clone(self), rng, number, next: 1 }.run(task))
        };
        TASKS.into_iter().zip(1..).map(start).collect()
    }

    /// The additional clients that have not done their work since the end of the faults.
    pub(crate) fn behind(&self) -> Vec<u64> {
        self.behind.borrow().iter().copied().collect()
    }

    /// Carries out an operation of `kv`. In the result, the log index is 0, and so is every number
    /// that SQL does not show.
    pub(super) async fn carry_out(&self, node: u64, operation: &Operation, way: Way) -> End {
        let idle = self.idle.borrow_mut().get_mut(&node).and_then(Vec::pop);
        let opened = match idle {
            Some(session) => Ok(session),
            None => self.open(node).await,
        };
        let session = match opened {
            Ok(session) => session,
            Err(failure) => return End::Fail(format!("connect: {failure}")),
        };
        let statement = translate::statement(operation, way);
        let result = self.run(&session, &statement.text).await;
        match &result {
            // The other sessions of this server have probably ended, too.
            Err(failure) if !failure.keeps_session => drop(self.idle.borrow_mut().remove(&node)),
            _ => self.idle.borrow_mut().entry(node).or_default().push(session),
        }
        match result.map(|output| statement.reply(&output)) {
            Ok(Ok(Some(reply))) => End::Ok { index: 0, reply: Reply::Accepted(reply.encode()) },
            Ok(Ok(None)) => End::Fail("no row was changed".to_owned()),
            Ok(Err(why)) => {
                self.violation(&statement.text, &why);
                End::Unknown(why)
            }
            Err(failure) if operation.call != Call::Command || is_one_of(&failure, &NOT_DONE) => {
                End::Fail(failure.to_string())
            }
            Err(failure) => End::Unknown(failure.to_string()),
        }
    }

    /// Opens a session. The first one on a server creates the extension.
    async fn open(&self, node: u64) -> Result<Session, SqlFailure> {
        self.sessions.set(self.sessions.get() + 1);
        let (number, limit) = (self.sessions.get(), (self.deadline + GRACE).as_secs());
        let folder = (self.folder)(node);
        let keywords = format!("host={} user={ROLE} connect_timeout={limit}", folder.display());
        let session = Session { number, node, connection: Connection::open(&keywords).await? };
        let setup = format!(
            "SELECT pg_advisory_lock(1); CREATE EXTENSION IF NOT EXISTS pgraft; \
             SELECT pg_advisory_unlock(1); SET pgraft.request_timeout = {}; \
             SET pgraft.read_consistency = {}",
            self.deadline.as_millis(),
            self.consistency
        );
        self.run(&session, &setup).await?;
        Ok(session)
    }

    /// Runs a statement. An error that faults do not explain is a violation.
    async fn run(&self, session: &Session, statement: &str) -> Result<Output, SqlFailure> {
        let result = session.connection.script(statement, self.deadline + GRACE).await;
        if let Err(failure) = &result
            && failure.keeps_session
            && !is_one_of(failure, &NOT_DONE)
            && !is_one_of(failure, &PERHAPS_DONE)
        {
            self.violation(statement, &failure.to_string());
        }
        result
    }

    fn violation(&self, statement: &str, result: &str) {
        self.journal.violation("SQL answers as documented", format!("{statement}: {result}"));
    }
}

/// The work of an additional client.
#[derive(Clone, Copy)]
enum Task {
    Lock,
    Listen,
    Page,
    DeleteBinaryKeys,
}

/// The additional clients. Three want the lock, so that a waiter can have two predecessors.
const TASKS: [Task; 6] =
    [Task::Lock, Task::Lock, Task::Lock, Task::Listen, Task::Page, Task::DeleteBinaryKeys];

/// An additional client. It has one session at a time.
struct Client {
    sql: Rc<Sql>,
    rng: Rng,
    number: u64,
    /// The first revision that it has not seen, if it follows changes.
    next: i64,
}

impl Client {
    /// Opens one session after the other until the run ends.
    async fn run(mut self, task: Task) {
        while !self.sql.roster.is_over() {
            self.pause(PAUSE_MS_MAX).await;
            let Some(node) = self.sql.roster.pick(&mut self.rng) else { continue };
            let Ok(session) = self.sql.open(node).await else { continue };
            let _failed = match task {
                Task::Lock => self.take_locks(&session).await,
                Task::Listen => self.listen(&session).await,
                Task::Page => self.read_pages(&session).await,
                Task::DeleteBinaryKeys => self.delete_binary_keys(&session).await,
            };
        }
    }

    /// Whether the client uses its session for another round.
    fn goes_on(&mut self) -> bool {
        !self.sql.roster.is_over() && self.rng.permille(970)
    }

    async fn pause(&mut self, milliseconds_max: u64) {
        sleep(Duration::from_millis(self.rng.below(milliseconds_max + 1))).await;
    }

    /// Runs a statement. `None` if it fails.
    async fn ask(&self, session: &Session, statement: &str) -> Option<Output> {
        self.sql.run(session, statement).await.ok()
    }

    /// Runs a statement that returns one JSON value. `None` if it fails.
    async fn value<T: for<'a> Deserialize<'a>>(
        &self,
        session: &Session,
        statement: &str,
    ) -> Option<T> {
        let value = json(&self.ask(session, statement).await?);
        value.inspect_err(|why| self.sql.violation(statement, why)).ok()
    }

    fn note(&self, session: &Session, seen: &Seen) {
        let payload = serde_json::to_vec(seen).expect("only texts and numbers");
        let message = Message { stream: session.number, node: session.node, sent: false, payload };
        self.sql.journal.note(EventKind::Message(message));
    }

    /// Notes that the client has done its work once.
    fn has_worked(&self) {
        if self.sql.roster.have_faults_ended() {
            self.sql.behind.borrow_mut().remove(&self.number);
        }
    }
}

//! The SQL client of all tests: a session whose calls block, each with a time limit.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio_postgres::types::FromSqlOwned;
use tokio_postgres::{Error, NoTls, Row};

use crate::{Connection, Output, PATIENCE, SqlFailure};

/// A database session. The calling thread reads and writes the socket itself, so the times before
/// and after a call are close to those of the request and its answer.
pub struct Sql {
    connection: Arc<Connection>,
    runtime: Arc<Runtime>,
    pending: Option<mpsc::Receiver<Result<Output, SqlFailure>>>,
}

impl Sql {
    /// Opens a session through the socket in a folder.
    ///
    /// # Errors
    /// If the server does not accept the connection.
    pub fn connect(folder: &Path, database: &str) -> Result<Sql, SqlFailure> {
        Sql::connect_to(&format!("host={} dbname='{database}'", folder.display()))
    }

    /// Opens a session with the keywords of [`Connection::open`].
    ///
    /// # Errors
    /// If no server accepts the connection.
    pub fn connect_to(keywords: &str) -> Result<Sql, SqlFailure> {
        let runtime = Arc::new(new_runtime());
        let connection = Arc::new(runtime.block_on(Connection::open(keywords))?);
        Ok(Sql { connection, runtime, pending: None })
    }

    /// The host that has accepted the session.
    pub fn host(&self) -> &str {
        &self.connection.host
    }

    fn wait<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, SqlFailure> {
        self.runtime.block_on(self.connection.within(PATIENCE, request))
    }

    /// Runs a [script](Connection::script), and returns its rows as [text](Output::text).
    ///
    /// # Errors
    /// The first error, or that the limit was reached, which ends the session.
    pub fn ask_within(&mut self, script: &str, limit: Duration) -> Result<String, SqlFailure> {
        Ok(self.runtime.block_on(self.connection.script(script, limit))?.text)
    }

    /// Like [`Sql::ask_within`], but with one message, which is cancelled if it takes longer than
    /// `cancel_after`.
    ///
    /// # Errors
    /// The first error, or that the limit was reached.
    pub fn ask_at_once(
        &mut self,
        sql: &str,
        limit: Duration,
        cancel_after: Option<Duration>,
    ) -> Result<String, SqlFailure> {
        let cancel = cancel_after.map(|delay| {
            let token = self.connection.client.cancel_token();
            self.runtime.spawn(async move {
                tokio::time::sleep(delay).await;
                token.cancel_query(NoTls).await
            })
        });
        let output = self.runtime.block_on(self.connection.messages(&[sql], limit));
        cancel.inspect(|task| task.abort());
        Ok(output?.text)
    }

    /// Like [`Sql::ask_within`], for a script that should succeed.
    ///
    /// # Errors
    /// The script and its first error.
    pub fn ask(&mut self, script: &str) -> Result<String, String> {
        self.ask_within(script, PATIENCE).map_err(|why| format!("{script}: {why}"))
    }

    /// Starts a script in another thread.
    pub fn send(&mut self, script: &str) {
        let (connection, runtime) = (Arc::clone(&self.connection), Arc::clone(&self.runtime));
        let ((sender, result), script) = (mpsc::channel(), script.to_owned());
        self.pending = Some(result);
        std::thread::spawn(move || {
            let _unwanted =
                sender.send(runtime.block_on(connection.script(&script, Duration::MAX)));
        });
    }

    /// Waits for the result of [`Sql::send`].
    ///
    /// # Errors
    /// The first error, or that the limit was reached.
    pub fn receive(&mut self, limit: Duration) -> Result<String, SqlFailure> {
        let result = self.pending.take().expect("a script was sent").recv_timeout(limit);
        Ok(result.map_err(|_| SqlFailure::late(limit))??.text)
    }

    /// Sends one or more statements in one message, so they are one transaction.
    ///
    /// # Errors
    /// The SQL error.
    pub fn run(&mut self, statements: &str) -> Result<(), SqlFailure> {
        self.wait(self.connection.client.batch_execute(statements))
    }

    /// Returns the first column of the only row.
    ///
    /// # Errors
    /// The SQL error.
    pub fn one<T: FromSqlOwned>(&mut self, statement: &str) -> Result<T, SqlFailure> {
        Ok(self.wait(self.connection.client.query_one(statement, &[]))?.get(0))
    }

    /// Returns all rows.
    ///
    /// # Errors
    /// The SQL error.
    pub fn rows(&mut self, statement: &str) -> Result<Vec<Row>, SqlFailure> {
        self.wait(self.connection.client.query(statement, &[]))
    }

    /// Returns a function that sends a request to cancel the running statement, also from another
    /// thread.
    pub fn canceler(&self) -> impl Fn() + Send + use<> {
        let token = self.connection.client.cancel_token();
        let runtime = new_runtime();
        move || runtime.block_on(token.cancel_query(NoTls)).expect("the server accepts connections")
    }

    /// Returns the payloads of the notifications that have arrived.
    ///
    /// # Panics
    /// If the connection broke.
    pub fn notifications(&mut self) -> Vec<String> {
        // A statement makes the client read what the server has sent.
        self.run("SELECT 1").expect("the session is open");
        self.connection.notifications()
    }

    /// Runs a statement that must fail, and returns its error.
    ///
    /// # Panics
    /// If the statement succeeds.
    pub fn refused(&mut self, statement: &str) -> SqlFailure {
        match self.run(statement) {
            Ok(()) => panic!("{statement} was not refused"),
            Err(failure) => failure,
        }
    }

    /// Writes a key.
    ///
    /// # Errors
    /// The SQL error.
    pub fn put(&mut self, key: &str, value: &str) -> Result<(), SqlFailure> {
        let row = self.wait(
            self.connection.client.query_one("SELECT pgraft_kv_put($1, $2)", &[&key, &value]),
        )?;
        assert!(row.get::<_, bool>(0), "true means success, anything else is an error");
        Ok(())
    }

    /// Reads a key.
    ///
    /// # Errors
    /// The SQL error.
    pub fn get(&mut self, key: &str) -> Result<Option<String>, SqlFailure> {
        Ok(self.wait(self.connection.client.query_one("SELECT pgraft_kv_get($1)", &[&key]))?.get(0))
    }
}

impl Drop for Sql {
    fn drop(&mut self) {
        // Ends the thread of `send`, which shares the connection.
        self.connection.task.abort();
    }
}

fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("there are free descriptors")
}

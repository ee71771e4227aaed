//! A database session with one server.

use std::path::Path;

use postgres::fallible_iterator::FallibleIterator as _;
use postgres::types::FromSqlOwned;
use postgres::{Client, Config, NoTls};

/// Statement timeout of all tests, so that a server that hangs does not block the test.
const STATEMENT_TIMEOUT_MS: u32 = 60_000;

/// A database session.
pub struct Sql {
    client: Client,
}

/// The error of a failed statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqlFailure {
    /// SQLSTATE; empty if the connection broke.
    pub code: String,
    /// Primary message.
    pub message: String,
    /// Detail; empty if there is none.
    pub detail: String,
    /// Hint; empty if there is none.
    pub hint: String,
}

impl std::fmt::Display for SqlFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let SqlFailure { code, message, detail, hint } = self;
        write!(f, "{code}: {message} / {detail} / {hint}")
    }
}

impl From<postgres::Error> for SqlFailure {
    fn from(error: postgres::Error) -> SqlFailure {
        match error.as_db_error() {
            Some(db) => SqlFailure {
                code: db.code().code().to_owned(),
                message: db.message().to_owned(),
                detail: db.detail().unwrap_or_default().to_owned(),
                hint: db.hint().unwrap_or_default().to_owned(),
            },
            None => SqlFailure {
                code: String::new(),
                message: error.to_string(),
                detail: String::new(),
                hint: String::new(),
            },
        }
    }
}

impl Sql {
    pub(crate) fn connect(folder: &Path, database: &str) -> Result<Sql, SqlFailure> {
        let mut config = Config::new();
        config.host_path(folder).port(5432).user("postgres").dbname(database);
        Sql::with(config)
    }

    /// Opens a session with a connection string.
    ///
    /// # Errors
    /// If the server does not accept the connection.
    pub fn connect_to(connection: &str) -> Result<Sql, SqlFailure> {
        Sql::with(connection.parse()?)
    }

    fn with(mut config: Config) -> Result<Sql, SqlFailure> {
        config.options(&format!("-c statement_timeout={STATEMENT_TIMEOUT_MS}"));
        config.connect_timeout(std::time::Duration::from_secs(10));
        Ok(Sql { client: config.connect(NoTls)? })
    }

    /// Runs one or more statements.
    ///
    /// # Errors
    /// The SQL error.
    pub fn run(&mut self, statements: &str) -> Result<(), SqlFailure> {
        Ok(self.client.batch_execute(statements)?)
    }

    /// Returns the first column of the only row.
    ///
    /// # Errors
    /// The SQL error.
    pub fn one<T: FromSqlOwned>(&mut self, statement: &str) -> Result<T, SqlFailure> {
        Ok(self.client.query_one(statement, &[])?.get(0))
    }

    /// Returns all rows.
    ///
    /// # Errors
    /// The SQL error.
    pub fn rows(&mut self, statement: &str) -> Result<Vec<postgres::Row>, SqlFailure> {
        Ok(self.client.query(statement, &[])?)
    }

    /// Returns a function that sends a request to cancel the running statement, also from another
    /// thread.
    pub fn canceler(&self) -> impl Fn() + Send + use<> {
        let token = self.client.cancel_token();
        move || token.cancel_query(NoTls).expect("the server accepts connections")
    }

    /// Returns the payloads of the notifications that have arrived.
    ///
    /// # Panics
    /// If the connection broke.
    pub fn notifications(&mut self) -> Vec<String> {
        // A statement makes the client read what the server has sent.
        self.client.batch_execute("SELECT 1").expect("the session is open");
        let mut notifications = self.client.notifications();
        let mut pending = notifications.iter();
        let mut payloads = Vec::new();
        while let Some(notification) = pending.next().expect("the session is open") {
            payloads.push(notification.payload().to_owned());
        }
        payloads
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
        let row = self.client.query_one("SELECT pgraft_kv_put($1, $2)", &[&key, &value])?;
        assert!(row.get::<_, bool>(0), "true means success, anything else is an error");
        Ok(())
    }

    /// Reads a key.
    ///
    /// # Errors
    /// The SQL error.
    pub fn get(&mut self, key: &str) -> Result<Option<String>, SqlFailure> {
        Ok(self.client.query_one("SELECT pgraft_kv_get($1)", &[&key])?.get(0))
    }
}

//! The asynchronous part of the SQL client. Tests with threads use it through [`crate::Sql`].

use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::{AsyncMessage, Client, Config, Error, NoTls, SimpleQueryMessage};

use crate::{PATIENCE, stalls};

/// The SQLSTATEs of a server that has missed a time limit: the outcome is unknown, the statement is
/// canceled, the session is ended, or there is no leader or primary.
const TIMEOUT_CODES: [&str; 4] = ["40003", "57014", "57P01", "57P03"];

/// The error of a failed statement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SqlFailure {
    /// SQLSTATE; empty if the connection broke, or the server did not answer in time.
    pub code: String,
    /// Primary message.
    pub message: String,
    /// Detail; empty if there is none.
    pub detail: String,
    /// Hint; empty if there is none.
    pub hint: String,
    /// Whether the session can be used again.
    pub keeps_session: bool,
    /// The [note](stalls::note) if a stall explains the failure.
    pub stall: Box<str>,
}

impl SqlFailure {
    pub(crate) fn late(limit: Duration) -> SqlFailure {
        let message = format!("no answer within {limit:?}");
        SqlFailure { message, stall: stalls::note(limit).into(), ..SqlFailure::default() }
    }

    fn with_stall(mut self, began: Instant) -> SqlFailure {
        if TIMEOUT_CODES.contains(&self.code.as_str()) {
            self.stall = stalls::note_for_request(began).into();
        }
        self
    }
}

impl fmt::Display for SqlFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SqlFailure { code, message, detail, hint, stall, .. } = self;
        write!(f, "{code}{}{message}", if code.is_empty() { "" } else { ": " })?;
        [detail, hint]
            .iter()
            .filter(|it| !it.is_empty())
            .try_for_each(|it| write!(f, " / {it}"))?;
        f.write_str(stall)
    }
}

impl From<SqlFailure> for String {
    fn from(failure: SqlFailure) -> String {
        failure.to_string()
    }
}

impl From<Error> for SqlFailure {
    fn from(error: Error) -> SqlFailure {
        let Some(db) = error.as_db_error() else {
            let detail = std::error::Error::source(&error).map(ToString::to_string);
            let (message, detail) = (error.to_string(), detail.unwrap_or_default());
            return SqlFailure { message, detail, ..SqlFailure::default() };
        };
        SqlFailure {
            code: db.code().code().to_owned(),
            message: db.message().to_owned(),
            detail: db.detail().unwrap_or_default().to_owned(),
            hint: db.hint().unwrap_or_default().to_owned(),
            keeps_session: db.parsed_severity() == Some(tokio_postgres::error::Severity::Error),
            stall: Box::default(),
        }
    }
}

/// The result of a script.
#[derive(Debug, Default)]
pub struct Output {
    /// The returned rows, one in each line. `|` separates the columns, and NULL is empty.
    pub text: String,
    /// The number of rows that the last statement has returned or changed.
    pub rows: u64,
}

/// A connection to one server. It is closed when this value is dropped.
pub struct Connection {
    pub(crate) host: String,
    pub(crate) client: Client,
    /// Reads and writes the socket.
    pub(crate) task: JoinHandle<()>,
    notifications: Mutex<mpsc::Receiver<String>>,
    /// The error that has ended the connection.
    end: Arc<OnceLock<SqlFailure>>,
}

impl Connection {
    /// Connects to the first host that accepts the session. `keywords` are those of libpq; the user
    /// and the database are `postgres` by default.
    ///
    /// # Errors
    /// The error of the last host.
    pub async fn open(keywords: &str) -> Result<Connection, SqlFailure> {
        // The library's `connect_timeout` ends with TCP's handshake, which also succeeds with a
        // suspended server. So each host gets an attempt of its own.
        let list = |name: &str, default: &'static str| {
            let value = keywords.rsplit(' ').find_map(|word| word.strip_prefix(name));
            value.unwrap_or(default).trim_matches('\'').split(',').collect::<Vec<_>>()
        };
        let is_shared = |word: &&str| !word.starts_with("host=") && !word.starts_with("port=");
        let shared = keywords.split(' ').filter(is_shared).collect::<Vec<_>>().join(" ");
        let mut failure = SqlFailure::default();
        for (host, port) in list("host=", "").iter().zip(list("port=", "5432").iter().cycle()) {
            let config: Config =
                format!("user=postgres dbname=postgres host='{host}' port={port} {shared}")
                    .parse()?;
            let limit = config.get_connect_timeout().copied().unwrap_or(PATIENCE);
            let began = Instant::now();
            failure = match timeout(limit, Connection::open_one(host, &config)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => SqlFailure::from(error).with_stall(began),
                Err(_) => SqlFailure::late(limit),
            };
        }
        Err(failure)
    }

    async fn open_one(host: &str, config: &Config) -> Result<Connection, Error> {
        let (client, mut socket) = config.connect(NoTls).await?;
        let (sender, payloads) = mpsc::channel();
        let end = Arc::new(OnceLock::new());
        let reason = Arc::clone(&end);
        let task = tokio::spawn(async move {
            while let Some(message) = poll_fn(|context| socket.poll_message(context)).await {
                match message {
                    Ok(AsyncMessage::Notification(it)) => drop(sender.send(it.payload().into())),
                    Ok(_) => {}
                    Err(error) => return drop(reason.set(error.into())),
                }
            }
        });
        Ok(Connection { host: host.to_owned(), client, task, notifications: payloads.into(), end })
    }

    /// Waits for a request of the client. Closes the connection if the limit is reached.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, SqlFailure> {
        let began = Instant::now();
        let Ok(result) = timeout(limit, request).await else {
            self.task.abort();
            return Err(SqlFailure::late(limit));
        };
        result.map_err(|error| match self.end.get() {
            Some(reason) if error.is_closed() => reason.clone().with_stall(began),
            _ => SqlFailure::from(error).with_stall(began),
        })
    }

    /// Sends the statements of a script one by one, as psql does. So each is a transaction, unless
    /// the script contains `BEGIN`.
    ///
    /// # Errors
    /// The first error, or that the script has taken longer than `limit`.
    pub async fn script(&self, script: &str, limit: Duration) -> Result<Output, SqlFailure> {
        self.messages(&statements(script), limit).await
    }

    pub(crate) async fn messages(
        &self,
        messages: &[&str],
        limit: Duration,
    ) -> Result<Output, SqlFailure> {
        let request = async {
            let (mut lines, mut rows) = (Vec::new(), 0);
            for statement in messages {
                for message in self.client.simple_query(statement).await? {
                    match message {
                        SimpleQueryMessage::Row(row) => {
                            let columns = (0..row.len()).map(|at| row.get(at).unwrap_or(""));
                            lines.push(columns.collect::<Vec<_>>().join("|"));
                        }
                        SimpleQueryMessage::CommandComplete(count) => rows = count,
                        _ => {}
                    }
                }
            }
            Ok(Output { text: lines.join("\n"), rows })
        };
        self.within(limit, request).await
    }

    /// The payloads of the notifications that have arrived since the last call.
    pub fn notifications(&self) -> Vec<String> {
        self.notifications.lock().expect("no holder panics").try_iter().collect()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Splits a script at the semicolons outside of quotes and comments. Dollar quotes must have no
/// tag, and a backslash does not escape a quote.
fn statements(script: &str) -> Vec<&str> {
    let pairs = [("'", "'"), ("\"", "\""), ("$$", "$$"), ("/*", "*/"), ("--", "\n")];
    let (mut found, mut start, mut rest) = (Vec::new(), 0, script);
    while let Some(next) = rest.chars().next() {
        let at = script.len() - rest.len();
        if next == ';' {
            found.push(&script[start..at]);
            start = at + 1;
        }
        rest = match pairs.iter().find(|(open, _)| rest.starts_with(open)) {
            Some((open, close)) => rest[open.len()..].split_once(close).map_or("", |it| it.1),
            None => &rest[next.len_utf8()..],
        };
    }
    found.push(&script[start..]);
    found.into_iter().map(str::trim).filter(|it| !it.is_empty()).collect()
}

#[test]
fn quotes_and_comments_keep_their_semicolons() {
    let all = ["SELECT 'é'';' AS \";\"", "DO $$ ; $$", "END /* ';*/", "-- ;\nEND"];
    assert_eq!(statements(&format!("; {};", all.join("; "))), all);
}

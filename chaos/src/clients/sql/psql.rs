//! A session of the program psql, and so of libpq.

use std::fmt;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use super::ROLE;

/// Time that a client waits after `pgraft.request_timeout`. A statement can send several requests,
/// or wait for a lock.
pub(super) const GRACE: Duration = Duration::from_secs(2);
/// The beginning of the line that follows the output of a statement.
const END: &str = "END ";

/// A running psql. It is killed when this value is dropped.
pub(super) struct Psql {
    /// The number of the session in the run.
    pub(super) number: u64,
    /// The place of the server.
    pub(super) node: u64,
    /// The payloads of the notifications that have arrived.
    pub(super) notifications: Vec<String>,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

/// The result of a statement.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// The returned rows, without line breaks.
    pub(super) text: String,
    /// The number of returned or changed rows.
    pub(super) rows: u64,
}

/// Why a statement has no result.
#[derive(Debug)]
pub(super) enum Failure {
    /// The server has sent an error with this SQLSTATE.
    Error { code: String, message: String },
    /// There is no answer. The session cannot be used again.
    Lost(String),
}

impl Psql {
    /// `command` starts psql, and names the server.
    pub(super) fn start(
        command: std::process::Command,
        number: u64,
        node: u64,
    ) -> Result<Psql, Failure> {
        let mut command = Command::from(command);
        command.args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only"]);
        command.args(["--username", ROLE, "--dbname", "postgres"]).env("LC_ALL", "C");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.kill_on_drop(true).spawn()?;
        let input = process.stdin.take().expect("it is a pipe");
        let output = BufReader::new(process.stdout.take().expect("it is a pipe")).lines();
        Ok(Psql { number, node, notifications: Vec::new(), input, output, _process: process })
    }

    /// Runs a statement. Of several statements, only the last one's failure is noticed.
    pub(super) async fn run(
        &mut self,
        statement: &str,
        limit: Duration,
    ) -> Result<Output, Failure> {
        let late = |_elapsed| Failure::Lost("no answer in time".to_owned());
        timeout(limit, self.exchange(statement)).await.map_err(late)?
    }

    async fn exchange(&mut self, statement: &str) -> Result<Output, Failure> {
        let script =
            format!("{statement};\n\\echo {END}:SQLSTATE :ROW_COUNT :LAST_ERROR_MESSAGE\n");
        self.input.write_all(script.as_bytes()).await?;
        let mut text = String::new();
        while let Some(line) = self.output.next_line().await? {
            if let Some(end) = line.strip_prefix(END) {
                return result(text, end);
            }
            match notification(&line) {
                Some(payload) => self.notifications.push(payload.to_owned()),
                None => text.push_str(&line),
            }
        }
        Err(Failure::Lost("the session has ended".to_owned()))
    }
}

/// `end` contains the SQLSTATE, the number of rows and the last error message.
fn result(text: String, end: &str) -> Result<Output, Failure> {
    let mut words = end.splitn(3, ' ');
    let [code, rows, message] = [(); 3].map(|()| words.next().unwrap_or_default());
    match code {
        "00000" => Ok(Output { text, rows: rows.parse().unwrap_or(0) }),
        // The error is libpq's own.
        "" => Err(Failure::Lost(message.to_owned())),
        _ => Err(Failure::Error { code: code.to_owned(), message: message.to_owned() }),
    }
}

/// The payload, if psql shows a notification in this line.
fn notification(line: &str) -> Option<&str> {
    let (_, rest) = line.strip_prefix("Asynchronous notification")?.split_once("payload \"")?;
    Some(rest.rsplit_once("\" received")?.0)
}

impl Output {
    /// The only returned value, which is JSON.
    pub(super) fn json<T: for<'a> Deserialize<'a>>(&self) -> Result<T, String> {
        serde_json::from_str(&self.text).map_err(|error| format!("{:?}: {error}", self.text))
    }
}

impl Failure {
    /// Whether this is an error with one of these SQLSTATEs.
    pub(super) fn is_one_of(&self, codes: &[&str]) -> bool {
        matches!(self, Failure::Error { code, .. } if codes.contains(&code.as_str()))
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Lost(format!("psql: {error}"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Error { code, message } => write!(f, "{code}: {message}"),
            Failure::Lost(why) => f.write_str(why),
        }
    }
}

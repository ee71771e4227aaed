//! The protocol of the Unix socket on which `pgraft run` answers operators and monitoring. A client
//! sends one [`Request`] as a line of JSON, and gets one [`Response`] in the same form. Later
//! versions may add fields, requests and roles.

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::status::Overview;

/// The folder of `pgraft run` in the data directory of its node.
pub const FOLDER: &str = "run";

/// The control socket for this data directory of a node.
pub fn socket_in(data_dir: &Path) -> PathBuf {
    data_dir.join(FOLDER).join("control.sock")
}

/// Sends a request and waits at most `limit` for the response.
///
/// # Errors
/// `NotFound` or `ConnectionRefused` if no `pgraft run` uses this data directory.
pub fn ask(data_dir: &Path, request: &Request, limit: Duration) -> io::Result<Response> {
    let mut stream = pgraft_client::socket::connect(&socket_in(data_dir), limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(format!("{}\n", serde_json::to_string(request)?).as_bytes())?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// What a client can ask. A server is given by the name of its node, which is its Raft member.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// All servers. Needs no majority, and waits half a second for those that do not answer.
    Servers,
    /// Like `Servers`, but lists only this server, and waits for nothing.
    Own,
    /// Makes another server the primary.
    Switch {
        /// `None` selects one.
        to: Option<String>,
        /// Answer only when the new primary is open. Otherwise when the old one has been asked.
        wait: bool,
    },
    /// Standbys wait for a silent primary without a limit.
    Pause,
    /// Ends `Pause`.
    Resume,
    /// Makes a server a voter, which counts for commits, or an asynchronous standby.
    Role {
        /// The server.
        name: String,
        /// Whether it is to be a voter.
        is_voter: bool,
    },
    /// Sets the delay of an asynchronous standby, or moves its replay.
    Delay {
        /// The server.
        name: String,
        /// What it is to do.
        order: crate::delay::DelayRequest,
    },
    /// Names the server that is appointed if several are equally far.
    Prefer(Option<String>),
    /// Appoints a server although commits can be lost.
    Force {
        /// The server.
        name: String,
        /// Without this, the request is refused with what would be lost.
        lose_commits: bool,
    },
    /// Replaces this standby's data directory by a base backup. The answer does not wait for it.
    Reinit(String),
    /// Makes this server an ordinary one, outside of the cluster.
    Abandon,
    /// Only says what `Abandon` would lose.
    CheckAbandon,
    /// Stops PostgreSQL for good, and leaves an ordinary data directory with all commits.
    Release,
    /// Like `Servers`, but each server first looks for pending restarts.
    Pending,
    /// Restarts PostgreSQL on this server, and answers when it is back. It keeps its role.
    Restart(String),
    /// The changes of the primary, oldest first.
    History,
    /// Shows or changes the settings of the cluster. The answer can contain secrets.
    Config(crate::config::ConfigRequest),
    /// A restore to a time, or a major upgrade.
    Era(crate::eras::EraRequest),
    /// Moves the primary, the voters and the votes of the nodes to this site.
    Move(String),
    /// Continues with the servers at this site that are left. The answer does not wait for it.
    TakeOver {
        /// Without this, the request is refused with what would be lost.
        lose_commits: bool,
    },
    /// Admits servers that a take-over has closed. The answer does not wait for them.
    Rejoin {
        /// These servers.
        names: Vec<String>,
        /// And those of this site.
        site: Option<String>,
    },
    /// Removes a server or a witness.
    Remove(String),
    /// Carries out the steps of a request, and answers with [`StartedCommand`]. The value is
    /// `null`, or the consent to a plan that was shown. A plan with other losses is then refused.
    Begin(Box<Request>, serde_json::Value),
    /// Asks for the [progress](crate::eras::CommandProgress) towards this [`StartedCommand::goal`].
    Watch(serde_json::Value),
}

impl Request {
    /// Whether it can change something.
    pub fn changes(&self) -> bool {
        use crate::config::ConfigRequest::{Change, Rollback};
        match self {
            Request::Config(request) => matches!(request, Change { .. } | Rollback { .. }),
            Request::Era(request) => *request != crate::eras::EraRequest::Progress,
            Request::Servers | Request::Own | Request::Pending | Request::History => false,
            Request::Watch(_) | Request::CheckAbandon => false,
            _ => true,
        }
    }
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "each connection has one, for a moment")]
pub enum Response {
    /// For `Servers` and `Own`.
    Servers(Overview),
    /// The request was carried out.
    Done {
        /// What happened, in lower case and without a full stop.
        message: String,
        /// The server that the request has selected or changed.
        name: Option<String>,
    },
    /// The request was refused, or its outcome is unknown. The text names the remedy.
    Refused(String),
    /// For `History`, and for those of `Config` that change nothing.
    Data(serde_json::Value),
}

/// The answer to [`Request::Begin`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct StartedCommand {
    /// What the plan does and loses.
    pub message: String,
    /// The client sends this value in a second [`Request::Begin`] to agree to these losses.
    pub consent: serde_json::Value,
    /// The client sends this value in [`Request::Watch`] to follow the command.
    pub goal: serde_json::Value,
}

/// Milliseconds since 1970 as in RFC 3339, for example `2026-01-31T09:30:00+00:00`.
pub fn time_text(ms: u64) -> String {
    let at = time::OffsetDateTime::from_unix_timestamp((ms / 1000).cast_signed());
    let at = at.unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    format!("{}T{:02}:{:02}:{:02}+00:00", at.date(), at.hour(), at.minute(), at.second())
}

//! `pgraft failover`: sends a request to the control socket of `pgraft run`, and prints the answer.

mod eras;
mod history;
mod removal;
mod restart;

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use pgraft_run_types::control::{self, Overview, Postgres, Request, Response, Server, lsn_text};
use serde_json::json;
use tokio::time::Instant;

use super::{Connection, Error};

/// Least time to wait for a request that stops or promotes a server. A checkpoint comes first.
const PROMOTION_TIME: Duration = Duration::from_secs(15 * 60);
/// Least time to wait for another change. `pgraft run` explains a missing majority before it ends.
const CHANGE_TIME: Duration = Duration::from_secs(30);
/// The same for a restart or a trial of settings, which `pgraft run` ends before.
pub(super) const JOB_TIME: Duration = Duration::from_mins(25);
/// The usual limit of `status --wait`, the limit of each question, and the pause between two.
const WAIT_TIME: Duration = Duration::from_secs(180);
const QUESTION_TIME: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the role, position and lag of each server. This needs no majority.
    Status {
        /// First wait until a primary takes commits, or with `running` only until `pgraft run`
        /// answers. Fails after 3 minutes, or after --timeout if it is given.
        #[arg(long, value_name = "UNTIL", num_args = 0..=1, default_missing_value = "primary")]
        wait: Option<Until>,
    },
    /// Make another server the primary, and wait until it takes commits.
    Switch {
        /// Name of the new primary. Without it, a voter is selected.
        name: Option<String>,
    },
    /// Restart PostgreSQL on all servers, one at a time, with a switchover.
    ///
    /// It stops at the first failure. If it is interrupted, run it again.
    Restart {
        /// Only the servers on which a restart would change a setting.
        #[arg(long)]
        pending: bool,
    },
    /// List the last 200 changes of the primary. This needs no majority.
    History,
    /// Turn automatic failover off: standbys wait for a silent primary without a limit.
    Pause,
    /// Turn automatic failover on again.
    Resume,
    /// Make a server a voter or a copy.
    Role {
        /// Name of the server.
        name: String,
        /// A voter counts for commits and can become the primary. A copy only follows the primary.
        role: Kind,
    },
    /// Remove a server or a witness permanently. Its program ends, and its files are kept.
    ///
    /// A primary first hands over, and a voter first becomes a copy. If the command is
    /// interrupted, run it again.
    Remove {
        /// Name of the server. It need not run.
        name: String,
    },
    /// Name the server that becomes the primary if several have the same WAL.
    Prefer {
        /// Name of the server. Without it, no server is preferred.
        name: Option<String>,
    },
    /// Replace the data directory of a standby by a new copy of the primary.
    ///
    /// The old files are moved aside, and the server keeps its own configuration. The command does
    /// not wait for the copy.
    Reinit {
        /// Name of the standby.
        name: String,
    },
    /// Set the database back to an earlier time, or only look at it as it was then.
    ///
    /// Keys, state machines, roles and settings stay. The work goes on if the command is
    /// interrupted.
    Restore(eras::Restore),
    /// Upgrade all servers to a new major version of PostgreSQL.
    ///
    /// After a failure, the old version serves. The work goes on if the command is interrupted.
    Upgrade(eras::Upgrade),
    /// Appoint a server although acknowledged commits can be lost.
    ///
    /// Use it only if the servers that have these commits will never return.
    Force {
        /// Name of the new primary.
        name: String,
        /// Accept the loss. Without this flag, the command only says what can be lost.
        #[arg(long)]
        lose_commits: bool,
    },
    /// Promote this server as an ordinary one, outside of the cluster. This cannot be undone.
    ///
    /// Use it only if the majority of the nodes will never return.
    Abandon,
    /// Stop this PostgreSQL server, and give its data directory back. This cannot be undone.
    ///
    /// Use it on the primary first, to run PostgreSQL with another program. No
    /// server takes over, and no commit is lost. The node continues to run.
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Voter,
    Copy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Until {
    Primary,
    Running,
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    let (request, time) = match command {
        Command::Status { wait: Some(until) } => return wait(connection, until),
        Command::Status { wait: None } => (Request::Servers, Duration::from_secs(1)),
        Command::Switch { name } => (Request::Switch { to: name, wait: true }, PROMOTION_TIME),
        Command::Restart { pending } => return restart::run(connection, pending),
        Command::History => return history::run(connection),
        Command::Restore(arguments) => return eras::restore(connection, arguments),
        Command::Upgrade(arguments) => return eras::upgrade(connection, &arguments),
        Command::Pause => (Request::Pause, CHANGE_TIME),
        Command::Resume => (Request::Resume, CHANGE_TIME),
        Command::Role { name, role } => {
            (Request::Role { name, is_voter: role == Kind::Voter }, CHANGE_TIME)
        }
        Command::Remove { name } => return removal::run(connection, &name),
        Command::Prefer { name } => (Request::Prefer(name), CHANGE_TIME),
        Command::Reinit { name } => (Request::Reinit(name), CHANGE_TIME),
        Command::Force { name, lose_commits } => {
            (Request::Force { name, lose_commits }, PROMOTION_TIME)
        }
        Command::Abandon => (Request::Abandon, PROMOTION_TIME),
        Command::Release => (Request::Release, PROMOTION_TIME),
    };
    carry_out(connection, &request, time)
}

/// A refusal is an error.
fn send(connection: &Connection, request: &Request, time: Duration) -> Result<Response, Error> {
    let time = time.max(Duration::from_millis(connection.timeout.into()));
    match ask(&connection.socket, request, time) {
        Ok(Response::Refused(why)) if why.starts_with("unknown message") => Err(Error::Other(
            "the running `pgraft run` is older than this command; restart its service".to_owned(),
        )),
        Ok(Response::Refused(why)) | Err(why) => Err(Error::Other(why)),
        Ok(response) => Ok(response),
    }
}

fn unexpected(response: &Response) -> Error {
    Error::Other(format!("`pgraft run` answered {response:?}"))
}

pub(super) fn data<T: serde::de::DeserializeOwned>(
    connection: &Connection,
    request: &Request,
) -> Result<T, Error> {
    match &send(connection, request, CHANGE_TIME)? {
        all @ Response::Data(data) => T::deserialize(data).map_err(|_| unexpected(all)),
        other => Err(unexpected(other)),
    }
}

pub(super) fn carry_out(
    connection: &Connection,
    request: &Request,
    time: Duration,
) -> Result<(), Error> {
    match send(connection, request, time)? {
        Response::Servers(overview) => connection.print(&json!(overview), &text(&overview)),
        Response::Done { message, name } => {
            connection.print(&json!({ "message": message, "name": name }), &message);
        }
        other => return Err(unexpected(&other)),
    }
    Ok(())
}

fn wait(connection: &Connection, until: Until) -> Result<(), Error> {
    let limit = if connection.has_timeout {
        Duration::from_millis(connection.timeout.into())
    } else {
        WAIT_TIME
    };
    let began = Instant::now();
    loop {
        let why = match ask(&connection.socket, &Request::Servers, QUESTION_TIME) {
            Ok(Response::Servers(overview)) => match &overview.problem {
                Some(problem) if until == Until::Primary => problem.clone(),
                _ => {
                    connection.print(&json!(overview), &text(&overview));
                    return Ok(());
                }
            },
            Ok(Response::Done { message: why, .. } | Response::Refused(why)) | Err(why) => why,
            Ok(other) => return Err(unexpected(&other)),
        };
        if began.elapsed() >= limit {
            return Err(Error::Other(format!("after waiting for {limit:?}: {why}")));
        }
        std::thread::sleep(PAUSE);
    }
}

/// Asks the `pgraft run` whose node has this socket.
fn ask(socket: &Path, request: &Request, time: Duration) -> Result<Response, String> {
    let data_dir = socket.parent().unwrap_or(socket);
    let path = control::socket_in(data_dir);
    let path = path.display();
    let unknown = match request.changes() {
        false => "",
        true => ". The request may still take effect; see `pgraft failover status`",
    };
    control::ask(data_dir, request, time).map_err(|error| match error.kind() {
        ErrorKind::NotFound if socket.exists() => format!(
            "the node at {} was not started by `pgraft run`; it may be a witness. Use this \
             command on one of the servers, with the pgraft.sock in its data_dir",
            socket.display()
        ),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => format!(
            "no `pgraft run` listens at {path}; start it, or set --socket to the pgraft.sock in \
             its data_dir"
        ),
        ErrorKind::PermissionDenied => {
            format!("connect to {path}: {error}; use this command as the user of `pgraft run`")
        }
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            format!("`pgraft run` did not answer within {time:?}{unknown}")
        }
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
            format!("`pgraft run` ended before it answered{unknown}")
        }
        _ => format!("ask {path}: {error}"),
    })
}

fn text(overview: &Overview) -> String {
    let after = Duration::from_millis(overview.failover_after_ms.into());
    let failover = if overview.paused { "paused".to_owned() } else { format!("after {after:?}") };
    let mut lines = vec![
        format!("primary          {}", overview.primary.as_deref().unwrap_or("-")),
        format!("epoch            {}", overview.epoch),
        format!("standbys needed  {}", overview.standbys_needed),
        format!("failover         {failover}"),
    ];
    let expires = overview.servers.iter().filter_map(|it| it.certificate_expires).min();
    lines.extend(expires.map(|it| format!("certificates     until {}", pgraft_tls::date(it))));
    lines.extend(overview.operation.iter().map(|text| format!("operation        {text}")));
    lines.extend(overview.problem.iter().map(|problem| format!("problem          {problem}")));
    lines.push(String::new());
    let titles = ["id", "name", "role", "open", "voter", "timeline", "position", "lag", "note"];
    lines.push(table(titles, overview.servers.iter().map(row)));
    lines.join("\n")
}

pub(super) fn table<const N: usize>(
    titles: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows = Vec::from_iter([titles.map(str::to_owned)].into_iter().chain(rows));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    // One long value must not widen every line.
    let widths: [usize; N] = std::array::from_fn(|column| width(column).unwrap_or(0).min(64));
    let lines = rows.iter().map(|row| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  "));
        cells.collect::<String>().trim_end().to_owned()
    });
    Vec::from_iter(lines).join("\n")
}

fn row(server: &Server) -> [String; 9] {
    let yes = |is_so: bool| if is_so { "yes" } else { "no" }.to_owned();
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let is_unfit = !server.fit && !server.blank && server.note.is_empty();
    let delay = server
        .fresh_delay_us
        .map(|us| format!("fresh reads add {:.1} ms to a commit", us as f64 / 1e3));
    let Postgres { pending_restart, not_in_force, .. } = &server.postgres;
    let pending = format!("restart pending for {}", pending_restart.join(", "));
    let overruled = format!("not in force: {}", not_in_force.join(", "));
    let expiry = server.certificate_expires.and_then(crate::cert::warning);
    let notes = [
        (server.fresh == Some(true), "fresh"),
        (server.fresh == Some(false), "not fresh"),
        (delay.is_some(), delay.as_deref().unwrap_or_default()),
        (server.preferred, "preferred"),
        (server.blank && !server.note.contains("blank"), "blank"),
        (is_unfit && server.voter && server.running, "not fit"),
        (!pending_restart.is_empty(), &pending),
        (!not_in_force.is_empty(), &overruled),
        (server.pool_failure.as_deref() == Some("resume"), "switchover_command fails, see the log"),
        (server.settings_failed, "new settings have failed, see `pgraft config show --diff`"),
        (expiry.is_some(), expiry.as_deref().unwrap_or_default()),
        (!server.note.is_empty(), &server.note),
    ];
    let notes: Vec<&str> = notes.iter().filter(|(is_so, _)| *is_so).map(|note| note.1).collect();
    [
        server.id.to_string(),
        server.name.clone(),
        server.role.name().to_owned(),
        yes(server.open),
        yes(server.voter),
        or_dash(server.timeline.map(|timeline| timeline.to_string())),
        or_dash(server.position.map(lsn_text)),
        or_dash(server.lag_bytes.map(size)),
        notes.join("; "),
    ]
}

/// As PostgreSQL's `pg_size_pretty`.
fn size(mut bytes: u64) -> String {
    for unit in ["bytes", "kB", "MB"] {
        if bytes < 10 * 1024 {
            return format!("{bytes} {unit}");
        }
        bytes = bytes.saturating_add(512) / 1024;
    }
    format!("{bytes} GB")
}

//! The subcommands of `pgraft failover`. Each sends a request to the control socket of `pgraft
//! run`, the program that supervises the local PostgreSQL server, and prints the answer. Commands
//! that need several requests have their own modules, which share the functions here.

mod abandon;
mod delay;
mod eras;
pub(super) mod help;
mod history;
mod removal;
mod restart;
mod status;
mod steps;
mod switchover;
mod take_over;

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use pgraft_run_types::control::{self, Request, Response, StartedCommand};
use pgraft_run_types::delay::DelayRequest;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::status::text;
use super::{Connection, Error};

/// Least time to wait for a request that stops or promotes a server. A checkpoint comes first.
const PROMOTION_TIME: Duration = Duration::from_secs(15 * 60);
/// Least time to wait for another change. `pgraft run` explains a missing majority before it ends.
const CHANGE_TIME: Duration = Duration::from_secs(30);
/// Least time to wait for a restart or a trial of settings. `pgraft run` gives up earlier.
pub(super) const JOB_TIME: Duration = Duration::from_mins(25);
/// Least time to wait for the checks and steps of a command. The checks of an upgrade load the
/// whole schema into the new version.
const CHECK_TIME: Duration = Duration::from_mins(65);
/// The default limit of `status --wait`, and the limit of the wait after a take-over.
const WAIT_TIME: Duration = Duration::from_secs(180);
/// The limit of one request for the status.
const QUESTION_TIME: Duration = Duration::from_secs(3);
/// The pause between two such requests.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the role, position and lag of each server. This needs no majority.
    Status {
        /// First wait until a primary takes commits; with `all`, until all servers work and have
        /// their roles; with `running`, only until `pgraft run` answers. Fails after 3 minutes, or
        /// after --timeout if it is given.
        #[arg(long, value_name = "UNTIL", num_args = 0..=1, default_missing_value = "primary")]
        wait: Option<Until>,
    },
    /// Make another server the primary, and wait until it takes commits.
    Switch {
        /// Name of the new primary. Without it, a voter is selected.
        name: Option<String>,
        /// Move the primary, the voters and the votes of the nodes to this site instead. No commit
        /// is lost, and the same command leads back.
        #[arg(long, conflicts_with = "name")]
        site: Option<String>,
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
        /// The copy replays nothing that is younger, for example 4h. 0 ends the delay. Without this
        /// flag, a copy keeps its delay.
        #[arg(long, value_name = "TIME", value_parser = delay::parse)]
        delay: Option<u64>,
        /// Accept that a shorter delay replays the WAL in between.
        #[arg(long, requires = "delay")]
        apply: bool,
    },
    /// Hold the replay of a delayed standby, or advance it to a time. This needs no majority.
    Replay(delay::Replay),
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
    /// Replace the data directory of a standby by a new copy.
    ///
    /// The old files are moved aside, and the server keeps its own configuration. The command does
    /// not wait for the copy, which comes from `copy_command` or else from the primary.
    Reinit {
        /// Name of the standby.
        name: String,
    },
    /// Set the database back to an earlier time, or only look at it as it was then.
    ///
    /// PostgreSQL's roles and passwords go back with the tables. Keys, state machines and settings
    /// stay. The work goes on if the command is interrupted.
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
    /// Continue with the servers that are left, after the loss of a majority or of a site.
    ///
    /// Keys and settings are kept. Commits that have not reached these servers are lost. If the
    /// others still run, both sides can commit until they meet again.
    TakeOver {
        /// Accept the loss. Without this flag, the command only says what is known to be lost.
        #[arg(long)]
        lose_commits: bool,
    },
    /// Bring servers back that a take-over has closed. Run it on a server that has taken over.
    ///
    /// They become copies. Each first saves the WAL that the take-over has given up.
    Rejoin {
        /// Names of the servers.
        #[arg(required_unless_present = "site")]
        names: Vec<String>,
        /// All servers of this site.
        #[arg(long)]
        site: Option<String>,
    },
    /// Promote this server as an ordinary one, outside of the cluster. This cannot be undone.
    ///
    /// Use it to leave pgraft if the majority of the nodes will never return; `take-over` keeps
    /// the cluster. If the input is a terminal, it shows what can be lost, and asks first.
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
    All,
}

pub(super) fn run(connection: &Connection, command: Command) -> Result<(), Error> {
    let (request, time) = match command {
        Command::Status { wait: Some(until) } => return wait_for_status(connection, until),
        Command::Status { wait: None } => (Request::Servers, QUESTION_TIME),
        Command::Switch { site: Some(site), .. } => (Request::Move(site), PROMOTION_TIME),
        Command::TakeOver { lose_commits } => return take_over::run(connection, lose_commits),
        Command::Rejoin { names, site } => (Request::Rejoin { names, site }, PROMOTION_TIME),
        Command::Switch { name, .. } => (Request::Switch { to: name, wait: true }, PROMOTION_TIME),
        Command::Restart { pending } => return restart::run(connection, pending),
        Command::History => return history::run(connection),
        Command::Restore(arguments) => return eras::restore(connection, arguments),
        Command::Upgrade(arguments) => return eras::upgrade(connection, &arguments),
        Command::Pause => (Request::Pause, CHANGE_TIME),
        Command::Resume => (Request::Resume, CHANGE_TIME),
        Command::Role { role: Kind::Voter, delay: Some(_), .. } => {
            return Err(Error::Other("only a copy can have a delay; write `copy`".to_owned()));
        }
        Command::Role { name, delay: Some(ms), apply, .. } => {
            (Request::Delay { name, order: DelayRequest::Delay { ms, apply } }, JOB_TIME)
        }
        Command::Replay(arguments) => (arguments.request(), JOB_TIME),
        Command::Role { name, role, .. } => {
            (Request::Role { name, is_voter: role == Kind::Voter }, CHANGE_TIME)
        }
        Command::Remove { name } => return removal::run(connection, &name),
        Command::Prefer { name } => (Request::Prefer(name), CHANGE_TIME),
        Command::Reinit { name } => (Request::Reinit(name), CHANGE_TIME),
        Command::Force { name, lose_commits } => {
            (Request::Force { name, lose_commits }, PROMOTION_TIME)
        }
        Command::Abandon => return abandon::run(connection),
        Command::Release => (Request::Release, PROMOTION_TIME),
    };
    carry_out(connection, &request, time)
}

/// The error for a request that `pgraft run` does not know.
pub(super) const OLDER_RUN: &str =
    "the running `pgraft run` is older than this command; restart its service";

/// Sends a request, and waits for `time` or `--timeout`, whichever is longer. A refusal is an
/// error.
fn send(connection: &Connection, request: &Request, time: Duration) -> Result<Response, Error> {
    let time = time.max(Duration::from_millis(connection.timeout.into()));
    let answer = match request {
        Request::Switch { .. } | Request::Move(_) | Request::Remove(_) => {
            switchover::ask_with_progress(connection, request, time)
        }
        _ => ask(&connection.socket, request, time),
    };
    match answer {
        // `pgraft run` answers this if it cannot decode the request.
        Ok(Response::Refused(why)) if why.starts_with("unknown message") => {
            Err(Error::Other(OLDER_RUN.to_owned()))
        }
        Ok(Response::Refused(why)) | Err(why) => Err(Error::Other(why)),
        Ok(response) => Ok(response),
    }
}

fn unexpected(response: &Response) -> Error {
    Error::Other(format!("`pgraft run` answered {response:?}"))
}

/// Sends a request that is answered with JSON data, and parses that.
pub(super) fn data<T: serde::de::DeserializeOwned>(
    connection: &Connection,
    request: &Request,
) -> Result<T, Error> {
    parse_data(&send(connection, request, CHANGE_TIME)?)
}

/// Lets `pgraft run` take the steps of a request, without waiting for their result. `consent` is
/// null, or comes from an earlier answer whose losses the operator has accepted.
fn begin(
    connection: &Connection,
    request: Request,
    consent: Value,
) -> Result<StartedCommand, Error> {
    parse_data(&send(connection, &Request::Begin(request.into(), consent), CHECK_TIME)?)
}

/// Fails unless the person at the terminal agrees.
fn confirm() -> Result<(), Error> {
    eprint!("continue? [y/N] ");
    let answer = std::io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::Other("nothing was changed".to_owned())),
    }
}

fn parse_data<T: serde::de::DeserializeOwned>(response: &Response) -> Result<T, Error> {
    match response {
        all @ Response::Data(data) => T::deserialize(data).map_err(|_| unexpected(all)),
        other => Err(unexpected(other)),
    }
}

/// Sends a request, and prints the answer.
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

/// Runs `status --wait`: polls the status until the condition holds, and prints it.
fn wait_for_status(connection: &Connection, until: Until) -> Result<(), Error> {
    let limit = if connection.has_timeout {
        Duration::from_millis(connection.timeout.into())
    } else {
        WAIT_TIME
    };
    let began = Instant::now();
    loop {
        let why = match ask(&connection.socket, &Request::Servers, QUESTION_TIME) {
            // `problem` says why no server takes commits. `awaited` lists what `--wait=all` still
            // waits for; release 1.1.0 does not report it.
            Ok(Response::Servers(overview)) => match (&overview.problem, &overview.awaited) {
                (Some(problem), _) if until != Until::Running => problem.clone(),
                (_, None) if until == Until::All => return Err(Error::Other(OLDER_RUN.to_owned())),
                (_, Some(names)) if until == Until::All && !names.is_empty() => {
                    format!("not ready: {}; see `pgraft failover status`", names.join(", "))
                }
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
    // Without an answer, the outcome of a request that changes something is unknown.
    let unknown = match request.changes() {
        false => "",
        true => ". The request may still take effect; see `pgraft failover status`",
    };
    control::ask(data_dir, request, time).map_err(|error| match error.kind() {
        // The node's socket exists, but the control socket beside it does not.
        ErrorKind::NotFound if socket.exists() => format!(
            "the node at {} was not started by `pgraft run`; it may be a witness. Use this \
             command on one of the servers, with the pgraft.sock in its data_dir",
            socket.display()
        ),
        ErrorKind::NotFound if data_dir.as_os_str().is_empty() => format!(
            "the current folder has no {}; set PGRAFT_SOCKET or --socket to the pgraft.sock in \
             the data_dir of `pgraft run`",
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

/// Formats rows as aligned columns below their titles.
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

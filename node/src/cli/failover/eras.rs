//! `pgraft failover restore` and `upgrade`: their flags, and the requests that these become. Both
//! commands replace the cluster's database, which begins a new *era*. The servers do the work, also
//! if the command is interrupted; the command only begins it, and prints its progress.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use pgraft_run_types::control::{self, StartedCommand};
use pgraft_run_types::eras::{CommandProgress, EraRequest, is_pgbackrest_label};
use serde_json::{Value, json};

use super::steps::{ProgressPrinter, progress_bar};
use super::{Connection, Error, begin, confirm, data};

const PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true)))]
pub(crate) struct Restore {
    /// Recover a backup up to this time or position, beside the running cluster. A time without a
    /// zone has that of PostgreSQL's log.
    #[arg(long, value_name = "TIME|LSN", group = "action")]
    to: Option<String>,
    /// The server that recovers it. The default is this one.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["accept", "cancel", "undo", "finish"])]
    on: Option<String>,
    /// On that server: a backup of `pg_basebackup`, or a folder of such backups. It is not needed
    /// if `restore_command` calls pgBackRest, but can then be the label of a backup.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["accept", "cancel", "undo", "finish"])]
    from: Option<PathBuf>,
    /// Replace the cluster's database by the recovered one.
    #[arg(long, group = "action")]
    accept: bool,
    #[command(flatten)]
    shared: Shared,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true)))]
pub(crate) struct Upgrade {
    /// The folder of the new version's programs. It must be the same on all servers.
    #[arg(long, value_name = "DIR", group = "action")]
    bindir: Option<PathBuf>,
    /// Leave out the check that loads the schema into the new version.
    #[arg(long, conflicts_with_all = ["cancel", "undo", "finish"])]
    no_rehearsal: bool,
    #[command(flatten)]
    shared: Shared,
}

#[derive(Debug, Args)]
struct Shared {
    /// End the operation before it has replaced the database, or take back an undo whose database
    /// does not start.
    #[arg(long, group = "action")]
    cancel: bool,
    /// Return to the database from before the operation.
    #[arg(long, group = "action")]
    undo: bool,
    /// Delete the databases that the servers have kept. Afterwards, nothing can be undone.
    #[arg(long, group = "action")]
    finish: bool,
    /// Only say what would stop the command, and what it would lose.
    #[arg(long, conflicts_with_all = ["cancel", "finish"])]
    check: bool,
    /// Take commits before a standby has copied the new database. A lost disk then loses them.
    #[arg(long, conflicts_with_all = ["cancel", "undo", "finish"])]
    alone: bool,
    /// Accept the loss of commits without a question. With --finish, accept the loss of those that
    /// the archive lacks.
    #[arg(long, conflicts_with = "cancel")]
    lose_commits: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EraCommand {
    Restore,
    Upgrade,
}

/// Makes a path absolute, because `pgraft run` has another working directory.
fn absolute(path: &PathBuf) -> Result<String, Error> {
    let text = std::path::absolute(path).ok().and_then(|it| it.into_os_string().into_string().ok());
    text.ok_or_else(|| Error::Other(format!("{} is no path in UTF-8; rename it", path.display())))
}

pub(super) fn restore(connection: &Connection, arguments: Restore) -> Result<(), Error> {
    let Restore { to, on, from, accept, shared } = arguments;
    match to {
        Some(_) if shared.alone || shared.check || shared.lose_commits => Err(Error::Other(
            "--to loses nothing; give --alone, --check and --lose-commits with --accept".to_owned(),
        )),
        Some(to) => {
            // `--from` is the label of a pgBackRest backup, which stays as it is, or a path.
            let label =
                from.as_ref().and_then(|it| it.to_str()).filter(|it| is_pgbackrest_label(it));
            let from = label.map(str::to_owned).or(from.as_ref().map(absolute).transpose()?);
            carry_out(connection, EraRequest::Restore { to, on, from })
        }
        None if accept => shared.confirm(connection, |check| EraRequest::Accept {
            alone: shared.alone,
            check,
            lose_commits: shared.lose_commits,
        }),
        None => shared.run(connection, EraCommand::Restore),
    }
}

pub(super) fn upgrade(connection: &Connection, arguments: &Upgrade) -> Result<(), Error> {
    let Some(bindir) = &arguments.bindir else {
        return arguments.shared.run(connection, EraCommand::Upgrade);
    };
    let Shared { alone, check, .. } = &arguments.shared;
    let bindir = absolute(bindir)?;
    print_message(connection, "each server tries the new version; the cluster goes on serving");
    let rehearsal = !arguments.no_rehearsal;
    carry_out(connection, EraRequest::Upgrade { bindir, alone: *alone, check: *check, rehearsal })
}

impl Shared {
    /// Runs `--undo`, `--finish` or `--cancel` of this command.
    fn run(&self, connection: &Connection, command: EraCommand) -> Result<(), Error> {
        let of_upgrade = command == EraCommand::Upgrade;
        if self.undo {
            let lose_commits = self.lose_commits;
            return self.confirm(connection, |check| EraRequest::Undo {
                of_upgrade,
                lose_commits,
                check,
            });
        }
        if self.finish {
            return carry_out(
                connection,
                EraRequest::Finish { of_upgrade, lose_commits: self.lose_commits },
            );
        }
        carry_out(connection, EraRequest::Cancel { of_upgrade })
    }

    /// Sends a request twice: as a check that says what it loses, and then for real. In between, a
    /// person at a terminal must agree. The argument of `request` is true for the check.
    fn confirm(
        &self,
        connection: &Connection,
        request: impl Fn(bool) -> EraRequest,
    ) -> Result<(), Error> {
        let shown = begin_and_print(connection, request(true))?;
        if self.check {
            return Ok(());
        } else if std::io::stdin().is_terminal() && !self.lose_commits {
            confirm()?;
        }
        // `consent` tells `pgraft run` to which losses the operator has agreed.
        let begun = begin(connection, control::Request::Era(request(false)), shown.consent)?;
        follow(connection, &begun.goal)
    }
}

fn print_message(connection: &Connection, message: &str) {
    connection.print(&json!({ "message": message.trim() }), message);
}

fn begin_and_print(connection: &Connection, request: EraRequest) -> Result<StartedCommand, Error> {
    let begun = begin(connection, control::Request::Era(request), Value::Null)?;
    print_message(connection, &begun.message);
    Ok(begun)
}

fn carry_out(connection: &Connection, request: EraRequest) -> Result<(), Error> {
    follow(connection, &begin_and_print(connection, request)?.goal)
}

/// Polls and prints the progress until the cluster has reached the goal, or has failed.
/// `goal` is an opaque value from `pgraft run` that describes the end of the command.
fn follow(connection: &Connection, goal: &Value) -> Result<(), Error> {
    let mut printer = ProgressPrinter::default();
    let began = tokio::time::Instant::now();
    let has_bar = !connection.json && std::io::stderr().is_terminal();
    let draw = |text: &str| {
        if has_bar {
            eprint!("\r{text:79}\r");
        }
    };
    loop {
        let lost =
            |why| Error::Other(format!("{why}. The work goes on; see `pgraft failover status`"));
        let progress = data(connection, &control::Request::Watch(goal.clone()));
        // This erases the progress bar before anything else is printed.
        draw("");
        let progress: CommandProgress = progress.map_err(lost)?;
        if let Some(why) = progress.failure {
            return Err(Error::Other(why));
        }
        printer
            .new_lines(&progress, connection.json)
            .iter()
            .for_each(|line| print_message(connection, line));
        if !progress.is_running {
            break;
        }
        draw(&progress_bar(&progress, began.elapsed().as_secs()));
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

//! The program `pgraft`: runs a node outside PostgreSQL, and sends requests to any node.

/// As in std, but without a panic if the reader has ended, for example `head`.
macro_rules! println {
    ($($text:tt)*) => { $crate::print_line(format_args!($($text)*)) };
}

mod amounts;
mod bench;
mod cert;
mod config;
mod etcd;
mod failover;
mod import;
mod kv;
mod lease;
mod log_lines;
mod machine;
mod member;
mod packaged;
#[cfg(test)]
mod reference;
mod run;
mod serve;
mod show;
mod snapshot;
mod txn;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use pgraft_node::client::{Client, ClientError};
use pgraft_node::rpc::{Answer, Failure, Op};
use serde_json::Value;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Consensus for PostgreSQL: runs a node, or sends requests to one.
#[derive(Debug, Parser)]
#[command(name = "pgraft", version, long_version = pgraft_version::text(), about)]
struct Cli {
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    command: Command,
}

/// How to reach the node.
#[derive(Clone, Debug, Args)]
struct Connection {
    /// Unix socket of the node (pgraft.sock in its data directory). If the current folder has
    /// none, `failover`, `config`, `member`, `leader`, `snapshot save` and `status`
    /// use the only cluster in /etc/pgraft/run.toml or /etc/postgresql.
    #[arg(long, global = true, env = "PGRAFT_SOCKET", default_value = "pgraft.sock")]
    socket: PathBuf,
    /// Time to wait for an answer, for example 5s. A time without a unit is milliseconds.
    #[arg(long, global = true, env = "PGRAFT_TIMEOUT", default_value_t = 5000)]
    #[arg(value_parser = amounts::milliseconds)]
    timeout: u32,
    /// Whether `timeout` was given.
    #[arg(skip)]
    has_timeout: bool,
    /// Print the result as JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node.
    Node(Box<serve::Arguments>),
    /// Run a node and a PostgreSQL server, with automatic failover.
    ///
    /// Give all servers the same `initial_cluster`. The first of them creates the database, or
    /// uses the one in its `pgdata`. The others copy it. Unlike `pgraft node`, it serves clients
    /// of etcd only if `client_address` is set.
    Run(Box<run::Arguments>),
    /// Show and control the servers of `pgraft run`.
    #[command(subcommand)]
    Failover(failover::Command),
    /// Show and change the settings of PostgreSQL for all servers of `pgraft run`.
    #[command(subcommand)]
    Config(config::Command),
    /// Run a node with the command-line flags of etcd.
    Etcd {
        /// Flags as for the program etcd. Harmless ones are ignored; others that pgraft cannot
        /// obey stop the start.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Show the status of the node and its peers.
    Status,
    /// Read and write the key-value store.
    #[command(subcommand)]
    Kv(kv::Command),
    /// Create, renew and end leases. When a lease ends, its keys are deleted.
    #[command(subcommand)]
    Lease(lease::Command),
    /// List, add, remove and promote members.
    #[command(subcommand)]
    Member(member::Command),
    /// Create, test, install and call state machines.
    #[command(subcommand)]
    Machine(machine::Command),
    /// Copy the keys, leases, users and roles of etcd into a cluster that has no keys.
    Import(import::Arguments),
    /// Make certificates, with which nodes encrypt their connections.
    #[command(subcommand)]
    Cert(cert::Command),
    /// Save all data in a file, check such a file, and begin a new cluster with it.
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Transfer leadership.
    #[command(subcommand)]
    Leader(LeaderCommand),
    /// Measure the performance of puts or gets.
    #[command(subcommand)]
    Bench(bench::Command),
    /// Print the script with which a shell completes the commands and flags of pgraft.
    ///
    /// For bash, add `source <(pgraft completions bash)` to ~/.bashrc.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
enum LeaderCommand {
    /// Transfer leadership to another node.
    Transfer {
        /// Id of the new leader. Default: the current leader selects it.
        to: Option<u64>,
    },
}

/// Reason why a command failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{0}")]
    Failed(Failure),
    #[error("{message} (code {code}){}", pgraft_host::hint_for_trap(message))]
    Rejected { code: u32, message: String },
    /// The node has ended permanently.
    #[error("this node was removed from the cluster")]
    Removed,
    #[error("{0}")]
    Other(String),
}

/// Exit code of a node that was removed from its cluster. `pgraft.service` contains it.
const REMOVED: u8 = 3;

fn print_line(text: std::fmt::Arguments<'_>) {
    use std::io::Write as _;
    exit_if_unwritten(writeln!(std::io::stdout(), "{text}"));
}

fn exit_if_unwritten(written: std::io::Result<()>) {
    if let Err(error) = written {
        if error.kind() != std::io::ErrorKind::BrokenPipe {
            eprintln!("pgraft: write the output: {error}");
        }
        std::process::exit(1);
    }
}

/// The exit code is 0 for success, 1 for a failure, 2 for invalid arguments, or [`REMOVED`].
fn main() -> ExitCode {
    let arguments = std::env::args_os();
    let program = Cli::command().mut_subcommand("failover", failover::help::with_groups);
    let matches = program.get_matches_from(etcd::with_command(arguments));
    let Cli { mut connection, command } =
        Cli::from_arg_matches(&matches).unwrap_or_else(|it| it.exit());
    connection.has_timeout = matches.value_source("timeout") != Some(ValueSource::DefaultValue);
    let administers = matches!(
        command,
        Command::Failover(_)
            | Command::Config(_)
            | Command::Member(_)
            | Command::Status
            | Command::Leader(_)
            | Command::Snapshot(snapshot::Command::Save { .. })
    );
    let is_default = matches.value_source("socket") == Some(ValueSource::DefaultValue);
    // In the folder of a stopped node, the command is meant for that node.
    let is_here = connection.socket.exists() || std::path::Path::new("raft.db").exists();
    let found = match administers && is_default && !is_here {
        true => packaged::socket("/etc".as_ref()),
        false => Ok(None),
    };
    let found = found.map(|it| it.into_iter().for_each(|socket| connection.socket = socket));
    let result = match command {
        _ if found.is_err() => found,
        Command::Node(arguments) => serve::run(&arguments),
        Command::Run(arguments) => run::run(&connection, &arguments),
        Command::Config(command) => config::run(&connection, command),
        Command::Failover(command) => failover::run(&connection, command),
        Command::Etcd { flags } => etcd::run(&flags),
        Command::Status => status(&connection),
        Command::Kv(command) => kv::run(&connection, command),
        Command::Lease(command) => lease::run(&connection, command),
        Command::Member(command) => member::run(&connection, command),
        Command::Machine(command) => machine::run(&connection, command),
        Command::Import(arguments) => import::run(&connection, &arguments),
        Command::Cert(command) => cert::run(connection.json, command),
        Command::Snapshot(command) => snapshot::run(&connection, command),
        Command::Leader(LeaderCommand::Transfer { to }) => transfer(&connection, to),
        Command::Bench(command) => bench::run(&connection, command),
        Command::Completions { shell } => {
            print_completions(shell);
            Ok(())
        }
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    match connection.json {
        true => println!("{}", serde_json::json!({ "error": error.to_string() })),
        false => eprintln!("pgraft: {error}"),
    }
    if matches!(error, Error::Removed) { ExitCode::from(REMOVED) } else { ExitCode::FAILURE }
}

fn print_completions(shell: clap_complete::Shell) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "pgraft", &mut script);
    println!("{}", String::from_utf8_lossy(&script).trim_end());
}

impl Connection {
    /// Prints a result, as JSON if the user has asked for it.
    fn print(&self, json: &Value, text: &str) {
        match self.json {
            true => println!("{json}"),
            false => println!("{text}"),
        }
    }

    fn ask(&self, op: Op) -> Result<Answer, Error> {
        self.ask_within(self.timeout, op)
    }

    /// Sends a request with a different deadline, in milliseconds.
    fn ask_within(&self, timeout: u32, op: Op) -> Result<Answer, Error> {
        let deadline = Duration::from_millis(u64::from(timeout));
        match Client::connect(&self.socket, deadline)?.ask(op)? {
            Answer::Failed(failure) => Err(Error::Failed(failure)),
            answer => Ok(answer),
        }
    }

    /// Sends a request to a machine. A rejection by the machine is returned as an error.
    fn ask_machine(&self, op: Op) -> Result<(u64, Vec<u8>), Error> {
        outcome(self.ask(op)?)
    }
}

/// Index and reply of an outcome. A rejection by the machine is returned as an error.
fn outcome(answer: Answer) -> Result<(u64, Vec<u8>), Error> {
    match answer {
        Answer::Outcome { index, outcome: Ok(reply) } => Ok((index, reply)),
        Answer::Outcome { outcome: Err(rejection), .. } => {
            Err(Error::Rejected { code: rejection.code, message: rejection.message })
        }
        other => Err(Error::Other(format!("the node answered {other:?}"))),
    }
}

/// Transfers leadership to the node `to`, or to the one that the leader selects.
fn transfer(connection: &Connection, to: Option<u64>) -> Result<(), Error> {
    match connection.ask(Op::Transfer { to: to.unwrap_or(0) })? {
        Answer::Done if connection.json => println!("{{\"transferred\":true}}"),
        Answer::Done => println!("transferred"),
        other => return Err(Error::Other(format!("the node answered {other:?}"))),
    }
    Ok(())
}

/// Shows the status of a node and its peers.
fn status(connection: &Connection) -> Result<(), Error> {
    let Answer::Json(text) = connection.ask(Op::Status)? else {
        return Err(Error::Other("the node answered something else than a report".to_owned()));
    };
    if connection.json {
        println!("{text}");
        return Ok(());
    }
    let report: Value =
        serde_json::from_str(&text).map_err(|error| Error::Other(error.to_string()))?;
    for name in [
        "node_id",
        "state",
        "term",
        "leader_id",
        "commit_index",
        "applied_index",
        "last_index",
        "encryption",
    ] {
        println!("{name:14} {}", plain(&report[name]));
    }
    for name in ["finding", "upgrade", "warning"] {
        if let Some(text) = report[name].as_str() {
            println!("{name:14} {text}");
        }
    }
    let titles = ["id", "name", "address", "role", "match", "connected", "encrypted"];
    let [id, name, address, role, index, connected, encrypted] = titles;
    println!("{id:>4} {name:12} {address:22} {role:9} {index:>10} {connected} {encrypted}");
    for member in report["members"].as_array().into_iter().flatten() {
        let mark = if member["leader"] == true { "*" } else { " " };
        println!(
            "{:>3}{mark} {:12} {:22} {:9} {:>10} {:9} {}",
            plain(&member["id"]),
            plain(&member["name"]),
            plain(&member["address"]),
            plain(&member["role"]),
            plain(&member["match_index"]),
            plain(&member["connected"]),
            plain(&member["encrypted"]),
        );
    }
    Ok(())
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

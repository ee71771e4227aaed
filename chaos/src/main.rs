//! The program `pgraft-chaos`: parses the command line. The subcommands are in `commands`.

mod commands;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use pgraft_chaos::origin::failures_folder;
use pgraft_chaos::seed::Seed;

/// Tests whole clusters of real nodes under simulated or real faults.
///
/// The exit code is 0 if every check passed, 1 if a check failed or could not be decided, and 2 if
/// the program could not run the test.
#[derive(Parser)]
#[command(name = "pgraft-chaos", version, long_version = pgraft_version::text())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Lists the scenarios.
    List,
    /// Runs one scenario once and judges the result.
    Run(RunArguments),
    /// Runs real nodes as processes, cuts their network links, and kills, pauses and restarts them.
    Real(RealArguments),
    /// Runs all or some scenarios, with a new seed in each round.
    Sweep(SweepArguments),
    /// Simulates the failover of PostgreSQL, with one seed or many.
    FailoverSim(commands::failover_sim::Arguments),
    /// Repeats a saved case (case.json, smallest.json), or replays a node's recording (made by `run
    /// --record` or `pgraft node --record`) and compares the results.
    Replay(ReplayArguments),
    /// Reduces a failing case to the fewest faults and operations that still fail.
    Shrink(ShrinkArguments),
    /// Judges a saved history again, or with --model one of Jepsen.
    Judge(JudgeArguments),
    /// Runs transactions on your own PostgreSQL servers, and judges their answers.
    Sql(SqlArguments),
}

#[derive(clap::Args)]
struct SqlArguments {
    #[command(flatten)]
    options: pgraft_sql_chaos::trial::Options,
    /// Determines the faults, but not the order of the transactions [default: random].
    #[arg(long)]
    seed: Option<Seed>,
    /// Saves the history and the report in a subfolder of this folder.
    #[arg(long, default_value_os_t = failures_folder(), value_name = "FOLDER")]
    keep: PathBuf,
}

/// A state machine that is not built into the program.
#[derive(clap::Args)]
struct MachineArguments {
    /// WASM module of a state machine that replaces `kv`; it is also the specification for the
    /// checkers.
    #[arg(long, value_name = "FILE.wasm", requires = "operations")]
    machine: Option<PathBuf>,
    /// Templates of the operations that clients send to this state machine (docs/TESTING.md).
    #[arg(long, value_name = "FILE.toml", requires = "machine")]
    operations: Option<PathBuf>,
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("servers").args(["postgres", "failover"]))]
struct RealArguments {
    /// Name of the scenario (see `list`); faults that need the simulation are left out [default:
    /// outages]. With --failover: names, numbers and ranges, as in 1-3,witness [default: all].
    scenario: Option<String>,
    /// Number of nodes at the start [default: the scenario's].
    #[arg(long)]
    nodes: Option<u64>,
    /// Length of the phase with faults, in seconds [default: drawn from the seed]. With --failover:
    /// of the scenario soak [default: 90].
    #[arg(long, value_parser = pgraft_units::seconds)]
    seconds: Option<u64>,
    /// Determines the faults and the operations, but not their exact timing [default: random].
    #[arg(long)]
    seed: Option<Seed>,
    /// Runs PostgreSQL servers with the extension instead of `pgraft node`, and clients that use
    /// SQL; needs root.
    #[arg(long)]
    postgres: bool,
    /// Runs the scenarios of failover (docs/TESTING.md) on PostgreSQL servers under `pgraft run`;
    /// needs root.
    #[arg(long, conflicts_with_all = ["nodes", "target", "check", "history"])]
    failover: bool,
    #[command(flatten)]
    failover_options: pgraft_failover_chaos::Options,
    /// The program pg_config of this PostgreSQL [default: in a checkout, that of scripts/setup].
    #[arg(long, value_name = "FILE", requires = "servers")]
    pg_config: Option<PathBuf>,
    /// Tests a cluster that is already running, without faults: the client sockets of its nodes.
    #[arg(
        long,
        value_name = "SOCKET,...",
        value_delimiter = ',',
        conflicts_with_all = ["nodes", "postgres"]
    )]
    target: Vec<PathBuf>,
    /// Only checks whether this computer allows the test.
    #[arg(long)]
    check: bool,
    /// Writes the history to this file during the run.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// If the run fails, and always with --failover, saves its files in a subfolder of this folder.
    #[arg(long, default_value_os_t = failures_folder(), value_name = "FOLDER")]
    keep: PathBuf,
}

#[derive(clap::Args)]
struct RunArguments {
    /// Name of the scenario (see `list`).
    scenario: String,
    #[command(flatten)]
    machine: MachineArguments,
    /// Determines all random choices of the run [default: random].
    #[arg(long)]
    seed: Option<Seed>,
    /// Writes the history to this file during the run.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Writes the nodes' log lines to this file.
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Records the inputs and outputs of each node in this folder, and replays them after the run.
    #[arg(long, value_name = "FOLDER")]
    record: Option<PathBuf>,
    /// Writes an HTML report to this file, also if the run passes.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Maximum number of runs to reduce a failing case; 0 disables this.
    #[arg(long, default_value_t = 200, value_name = "RUNS")]
    shrink: u64,
    /// If the run fails, saves its files in a new subfolder of this folder.
    #[arg(long, default_value_os_t = failures_folder(), value_name = "FOLDER")]
    keep: PathBuf,
}

#[derive(clap::Args)]
struct SweepArguments {
    /// Names of the scenarios [default: all].
    scenarios: Vec<String>,
    #[command(flatten)]
    machine: MachineArguments,
    /// Starts no new run after this many seconds.
    #[arg(long, required_unless_present = "seeds", value_parser = pgraft_units::seconds)]
    seconds: Option<u64>,
    /// Number of seeds to run each scenario with.
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed; each round adds 1 to it [default: random].
    #[arg(long)]
    seed: Option<Seed>,
    /// Stops after this many failed runs.
    #[arg(long, default_value_t = 5, value_name = "RUNS")]
    failures: u64,
    /// Maximum number of runs to reduce each failing case; 0 disables this.
    #[arg(long, default_value_t = 50, value_name = "RUNS")]
    shrink: u64,
    /// Saves the files of each failed run in a new subfolder of this folder.
    #[arg(long, default_value_os_t = failures_folder(), value_name = "FOLDER")]
    keep: PathBuf,
}

#[derive(clap::Args)]
struct ReplayArguments {
    /// The saved case or the recording.
    file: PathBuf,
    #[command(flatten)]
    machine: MachineArguments,
    /// Writes an HTML report about a case to this file.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

#[derive(clap::Args)]
struct ShrinkArguments {
    /// The saved case.
    file: PathBuf,
    #[command(flatten)]
    machine: MachineArguments,
    /// Maximum number of runs.
    #[arg(long, default_value_t = 1_000)]
    runs: u64,
    /// Saves the result in a new subfolder of this folder.
    #[arg(long, default_value_os_t = failures_folder(), value_name = "FOLDER")]
    keep: PathBuf,
}

#[derive(clap::Args)]
struct JudgeArguments {
    /// The history.
    file: PathBuf,
    #[command(flatten)]
    jepsen: pgraft_sql_chaos::file::Options,
    #[command(flatten)]
    machine: MachineArguments,
    /// Writes an HTML report to this file.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Prints the judgement as JSON.
    #[arg(long)]
    json: bool,
}

fn carry_out(command: Command) -> Result<bool, String> {
    match command {
        Command::List => {
            commands::list();
            Ok(true)
        }
        Command::Real(arguments) if arguments.failover => commands::real::failover(&arguments),
        Command::Real(arguments) => commands::real::nodes(&arguments),
        Command::Run(arguments) => commands::run(&arguments),
        Command::Sweep(arguments) => commands::sweep::sweep(&arguments),
        Command::FailoverSim(arguments) => commands::failover_sim::run(&arguments),
        Command::Replay(arguments) => commands::replay(&arguments),
        Command::Shrink(arguments) => commands::shrink(&arguments),
        Command::Judge(arguments) => commands::judge(&arguments),
        Command::Sql(arguments) => commands::sql(&arguments),
    }
}

fn main() -> ExitCode {
    let command = Arguments::parse().command;
    // Modules run on this thread. The stack of the main thread depends on `ulimit -s`.
    let builder = std::thread::Builder::new().stack_size(2 * pgraft_host::STACK_BYTES_MAX);
    let passed = match builder.spawn(move || carry_out(command)) {
        Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        Err(why) => Err(format!("cannot start a thread: {why}")),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("error: {why}");
            ExitCode::from(2)
        }
    }
}

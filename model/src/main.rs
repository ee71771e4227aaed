//! The program `pgraft-model`: lists the models, checks them, or shows one in a browser.

use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use pgraft_model::bounds::{Bounds, Search};
use pgraft_model::machine::{self, file::MachineFile};
use pgraft_model::report::{End, Expected, Report};
use pgraft_model::search::ListedModel;
use pgraft_model::stack::with_large_stacks;

/// The page of a checkout to which `check --record` writes.
const RESULTS_PAGE: &str = "docs/BENCHMARKS.md";

/// Checks the shipped replica, store and machines with a model checker.
#[derive(Parser)]
#[command(name = "pgraft-model", version, long_version = pgraft_version::text())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Lists the models and their default bounds.
    List,
    /// Checks models; fails if a property is violated or an expected event never happens.
    Check {
        /// Names of models, or `all`.
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        limits: Limits,
        /// Writes the results to the table in docs/BENCHMARKS.md; needs a checkout of pgraft.
        #[arg(long)]
        record: bool,
    },
    /// Checks a machine from a file: runs every order of its clients' commands on four hosts.
    ///
    /// For example: pgraft-model machine counter.wasm --client a,b --client a
    Machine {
        #[command(flatten)]
        machine: MachineFile,
        #[command(flatten)]
        limits: Limits,
    },
    /// Serves stateright's Explorer for one model and prints its address.
    Explore {
        /// Name of a model.
        name: String,
        #[command(flatten)]
        limits: Limits,
        /// Address to listen on; port 0 selects any free port.
        #[arg(long, default_value = "127.0.0.1:0")]
        address: SocketAddr,
    },
}

/// Options that replace the default bounds of a model.
#[derive(Args)]
struct Limits {
    /// Number of nodes in the modelled cluster, or of clients in a model of a machine.
    #[arg(long)]
    size: Option<usize>,
    /// Maximum number of actions from the initial state; 0 means no limit.
    #[arg(long)]
    depth: Option<usize>,
    /// Stops after this many generated states.
    #[arg(long)]
    states: Option<usize>,
    /// Stops after this many seconds.
    #[arg(long, value_parser = pgraft_units::seconds)]
    seconds: Option<u64>,
    /// Number of search threads; only a single thread finds the shortest paths.
    #[arg(long)]
    threads: Option<usize>,
    /// Takes random walks from this seed until --states or --seconds, instead of searching breadth
    /// first.
    #[arg(long, value_name = "SEED")]
    walks: Option<u64>,
}

impl Limits {
    fn apply_to(&self, defaults: &Bounds) -> Bounds {
        let depth = match self.depth {
            None => defaults.depth,
            Some(0) => None,
            some => some,
        };
        Bounds {
            size: self.size.unwrap_or(defaults.size),
            depth,
            // `--seconds` removes the model's own limit on states, so that the run uses the given
            // time.
            states: self.states.or(defaults.states.filter(|_| self.seconds.is_none())),
            seconds: self.seconds.unwrap_or(defaults.seconds),
            threads: self.threads.unwrap_or(defaults.threads),
            search: self.walks.map_or(defaults.search, |seed| Search::Walks { seed }),
        }
    }
}

fn main() -> ExitCode {
    match with_large_stacks(|| carry_out(Arguments::parse().command)) {
        Ok(code) => code,
        Err(what) => {
            eprintln!("error: {what}");
            ExitCode::from(2)
        }
    }
}

fn carry_out(command: Command) -> Result<ExitCode, String> {
    match command {
        Command::List => {
            for model in pgraft_model::models() {
                let ListedModel { name, about, default_bounds, expected, .. } = model;
                let Bounds { size, depth, .. } = default_bounds;
                let depth = depth.map_or("none".to_owned(), |depth| depth.to_string());
                print(&format!("{name:<28} {about}\n"))?;
                print(&format!("{:28} size {size}, depth {depth}{}\n", "", canary(expected)))?;
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Check { names, limits, record } => check(&names, &limits, record),
        Command::Machine { machine, limits } => {
            let (name, subject) = (machine.name()?, machine.subject()?);
            let bounds = limits.apply_to(&Bounds::everything(machine.clients()?.len()));
            let (report, gaps) =
                machine::check_commands(&format!("machine-{name}"), subject, &bounds);
            let code = print_result(&report, Expected::Holds)?;
            for gap in gaps.iter().filter(|_| code == ExitCode::SUCCESS) {
                print(&format!("  but {gap}\n"))?;
            }
            Ok(code)
        }
        Command::Explore { name, limits, address } => {
            let model = pgraft_model::find(&name)?;
            (model.explore)(&limits.apply_to(&model.default_bounds), address);
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn canary(expected: Expected) -> String {
    match expected {
        Expected::Holds => String::new(),
        Expected::Refuted(property) => format!("; a canary, must violate {property:?}"),
    }
}

fn check(names: &[String], limits: &Limits, record: bool) -> Result<ExitCode, String> {
    let models: Vec<ListedModel> = match names {
        [all] if all == "all" => pgraft_model::models(),
        names => names.iter().map(|name| pgraft_model::find(name)).collect::<Result<_, _>>()?,
    };
    let page = record.then(results_page).transpose()?;
    let mut code = ExitCode::SUCCESS;
    for model in models {
        let report = (model.check)(&limits.apply_to(&model.default_bounds));
        if print_result(&report, model.expected)? != ExitCode::SUCCESS {
            code = ExitCode::FAILURE;
        }
        if let Some(page) = &page {
            std::fs::read_to_string(page)
                .and_then(|text| std::fs::write(page, report.record_on(&text)))
                .map_err(|why| format!("{}: {why}", page.display()))?;
        }
    }
    Ok(code)
}

/// Finds the page of results in the checkout that contains the current folder.
fn results_page() -> Result<PathBuf, String> {
    let here = std::env::current_dir().map_err(|why| format!("the current folder: {why}"))?;
    let checkout = here.ancestors().find(|folder| folder.join("model/src/report.rs").is_file());
    let page = checkout.map(|checkout| checkout.join(RESULTS_PAGE));
    page.ok_or_else(|| format!("--record writes to {RESULTS_PAGE}: run it in a checkout of pgraft"))
}

/// Prints the report and the verdict.
fn print_result(report: &Report, expected: Expected) -> Result<ExitCode, String> {
    let result = report.verdict(expected);
    let verdict = match &result {
        Ok(()) if report.end == End::Refuted => "PASSED: refuted, as it must be".to_owned(),
        Ok(()) if report.finished() => "PASSED".to_owned(),
        Ok(()) => format!("PASSED as far as it went: {} states", report.generated),
        // The report contains the path.
        Err(what) => format!("FAILED: {}", what.lines().next().unwrap_or_default()),
    };
    print(&format!("{report}  {verdict}\n"))?;
    Ok(if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Like `print!`, but a reader such as `head` may end early.
fn print(text: &str) -> Result<(), String> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(why) if why.kind() != ErrorKind::BrokenPipe => Err(format!("write the output: {why}")),
        _ => Ok(()),
    }
}

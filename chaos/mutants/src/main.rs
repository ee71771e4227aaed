//! The program `pgraft-mutants`: lists the planted bugs, and checks that the verifiers find them.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, Subcommand};
use pgraft_mutants::bug::{self, Bug};
use pgraft_mutants::planting;
use pgraft_mutants::postgres::Postgres;
use pgraft_mutants::record::Record;
use pgraft_mutants::trial::{Runner, Trial};

/// Checks that the verifiers find planted bugs.
///
/// The exit code is 0 if every bug was found and every verifier passes without the bug, 1
/// otherwise, and 2 if the test could not run.
#[derive(Parser)]
#[command(name = "pgraft-mutants", version, long_version = pgraft_version::text())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Lists the bugs and the commands that must find them.
    List,
    /// Builds the programs with the bugs, and runs the commands that must find them.
    Run {
        /// Names of the bugs.
        #[arg(required_unless_present = "all")]
        names: Vec<String>,
        /// Tries all bugs.
        #[arg(long)]
        all: bool,
        /// Number of commands that run at the same time; 0 means one per CPU core.
        #[arg(long, default_value_t = 0)]
        jobs: usize,
        /// Saves the results in chaos/mutants/results.json.
        #[arg(long)]
        record: bool,
    },
    /// Builds the programs with the bugs, and prints their folder.
    Build,
}

fn main() -> ExitCode {
    let passed = match Arguments::parse().command {
        Command::List => list(),
        Command::Run { names, all, jobs, record } => run(&names, all, jobs, record),
        Command::Build => build(false).map(|_| true),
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

fn bugs() -> Result<Vec<Bug>, String> {
    bug::all(&planting::root()).map_err(|error| error.to_string())
}

fn list() -> Result<bool, String> {
    for bug in bugs()? {
        println!("{:32} {:9} {}", bug.name, bug.area, bug.command());
        println!("{:42} {}", "", bug.about.trim());
    }
    Ok(true)
}

/// The folders of a build.
struct Built {
    tree: PathBuf,
    programs: PathBuf,
    scratch: PathBuf,
}

/// Builds the programs with all bugs.
fn build(with_extension: bool) -> Result<Built, String> {
    let (root, begun) = (planting::root(), Instant::now());
    let folder = root.join("target/mutants");
    let (tree, scratch) = (folder.join("tree"), folder.join("scratch"));
    for place in [&tree, &scratch] {
        std::fs::create_dir_all(place).map_err(|error| format!("{}: {error}", place.display()))?;
    }
    let bugs = bugs()?;
    planting::plant(&root, &tree, &bugs)?;
    println!("{} bugs planted in {}; building", bugs.len(), tree.display());
    let programs = planting::build(&root, &tree, &folder, with_extension)?;
    for bug in bugs.iter().filter(|bug| bug.finder[0] == "test") {
        planting::build_test(&root, &tree, &folder, [&bug.finder[1], &bug.finder[2]])?;
    }
    println!("built in {:.0} s: {}", begun.elapsed().as_secs_f64(), programs.display());
    Ok(Built { tree, programs, scratch })
}

fn run(names: &[String], all: bool, jobs: usize, record: bool) -> Result<bool, String> {
    let known = bugs()?;
    let mut chosen: Vec<Bug> = match all {
        true => known.clone(),
        false => names.iter().map(|name| find(&known, name)).collect::<Result<_, _>>()?,
    };
    let needs_postgres = chosen.iter().any(Bug::needs_postgres);
    let Built { tree, programs, scratch } = build(needs_postgres)?;
    let mut postgres = None;
    match needs_postgres.then(|| Postgres::can_run(&programs)) {
        None => {}
        Some(Ok(())) => postgres = Some(Postgres::with_extension(&tree, &programs)?),
        Some(Err(why)) => {
            for bug in chosen.extract_if(.., |bug| bug.needs_postgres()) {
                println!("{:32} {:9} SKIPPED: {why}", bug.name, bug.area);
            }
        }
    }
    let runner = Runner::new(&programs, &scratch, postgres);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = if jobs == 0 { cores } else { jobs };
    let begun = Instant::now();
    let trials = runner.try_all(&chosen, jobs, print_trial)?;
    let missed: Vec<&Trial> = trials.iter().filter(|trial| trial.failure.is_some()).collect();
    let (found, seconds) = (trials.len() - missed.len(), begun.elapsed().as_secs_f64());
    println!("{found} of {} bugs found in {seconds:.0} s", trials.len());
    for trial in &missed {
        println!("  {}: {}", trial.name, trial.failure.as_deref().unwrap_or_default());
    }
    if record {
        let root = planting::root();
        let mut record = Record::read(&root)?;
        // A skipped bug keeps its last result.
        record.found.retain(|name, _| find(&known, name).is_ok());
        record.update(pgraft_version::commit(), &trials);
        record.write(&root)?;
    }
    Ok(missed.is_empty())
}

fn find(known: &[Bug], name: &str) -> Result<Bug, String> {
    let bug = known.iter().find(|bug| bug.name == name);
    bug.cloned().ok_or_else(|| format!("no bug is called {name:?}; see `list`"))
}

fn print_trial(bug: &Bug, trial: &Trial) {
    let verdict = trial.failure.as_deref().unwrap_or(&trial.says);
    let (area, seconds) = (&bug.area, trial.with.seconds);
    println!("{:32} {area:9} {seconds:5.1} s  {:44} {verdict}", bug.name, bug.command());
}

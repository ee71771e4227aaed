//! `pgraft-chaos failover-sim`: simulates the failover of PostgreSQL with one seed after another.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pgraft_chaos::origin::failures_folder;
use pgraft_chaos::progress::{Stopwatch, Ticker};
use pgraft_chaos::seed::Seed;
use pgraft_chaos::suite::Suite;
use pgraft_failover_sim::{Event, Outcome};

use super::write;

/// No run starts after this number of failed ones.
const FAILURES_MAX: u64 = 5;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// First seed; each run adds 1 to it [default: random].
    #[arg(long)]
    seed: Option<Seed>,
    /// Number of runs [default: 1, or no limit with --seconds].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Starts no new run after this many seconds.
    #[arg(long, value_parser = pgraft_units::seconds)]
    seconds: Option<u64>,
    /// Writes the faults, commands and tasks of the run to this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "seconds"])]
    log: Option<PathBuf>,
    /// Saves the log of each failed run in this folder.
    #[arg(long, default_value_os_t = failures_folder(), value_name = "FOLDER")]
    keep: PathBuf,
}

/// Runs until the time is over, all seeds were used, or too many runs failed.
pub(crate) fn run(arguments: &Arguments) -> Result<bool, String> {
    let (suite, first) = (Suite::new(), arguments.seed.unwrap_or_else(Seed::fresh).number());
    let repeats = |options: String| {
        format!("{} {options}  ({})", suite.program("failover-sim"), suite.build())
    };
    let seeds = arguments.seeds.unwrap_or(if arguments.seconds.is_some() { u64::MAX } else { 1 });
    let (watch, mut ticker) = (Stopwatch::start(), Ticker::new());
    let (mut runs, mut failed, mut events) = (0, 0, BTreeMap::<Event, u64>::new());
    while runs < seeds && failed < FAILURES_MAX {
        let seed = first.wrapping_add(runs);
        let outcome = pgraft_failover_sim::run(seed, None);
        runs += 1;
        for (event, count) in &outcome.events {
            *events.entry(*event).or_default() += count;
        }
        if let Some(file) = &arguments.log {
            write(file, &outcome.trace)?;
        }
        if !outcome.violations.is_empty() {
            failed += 1;
            ticker.end();
            report_failure(arguments, seed, &outcome)?;
            println!("{}", repeats(format!("--seed {seed}")));
        }
        if arguments.seconds.is_some_and(|seconds| watch.elapsed().as_secs() >= seconds) {
            break;
        }
        if runs < seeds {
            ticker.show(&format!("seed {seed}: {failed} of {runs} runs failed"));
        }
    }
    ticker.end();
    for (event, name) in Event::ALL {
        println!("{:9} {name}", events.get(&event).unwrap_or(&0));
    }
    println!("{} of {runs} runs passed in {:.1} s", runs - failed, watch.elapsed().as_secs_f64());
    let has_worked = events.contains_key(&Event::Acknowledgement);
    if !has_worked {
        println!("UNKNOWN: no commit was acknowledged; try more seeds");
    }
    println!("{}", repeats(format!("--seed {first} --seeds {runs}")));
    Ok(failed == 0 && has_worked)
}

fn report_failure(arguments: &Arguments, seed: u64, outcome: &Outcome) -> Result<(), String> {
    for (property, how) in &outcome.violations {
        println!("seed {seed} violates \"{property}\": {how}");
    }
    let folder = &arguments.keep;
    std::fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let file = folder.join(format!("failover-sim-{seed}.log"));
    write(&file, &outcome.trace)?;
    println!("log saved in {}", file.display());
    Ok(())
}

//! `pgraft-chaos sweep`: runs all chosen scenarios with one seed, then with the next seed, and so
//! on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgraft_chaos::progress::{Stopwatch, Ticker};
use pgraft_chaos::scenario::{Scenario, mark};
use pgraft_chaos::seed::Seed;
use pgraft_chaos::suite::{Suite, Trial};
use pgraft_judge::Rank;

use super::{keep_failure, with_log};
use crate::SweepArguments;

/// The results of one scenario so far.
#[derive(Default)]
struct Tally {
    runs: u64,
    failed: Vec<Seed>,
    unknown: Vec<Seed>,
    marks: BTreeSet<String>,
}

struct Sweep<'a> {
    arguments: &'a SweepArguments,
    suite: Suite,
    scenarios: Vec<Scenario>,
    tallies: BTreeMap<String, Tally>,
    /// How often each mark has occurred in all runs.
    marks: BTreeMap<String, u64>,
    ticker: Ticker,
    watch: Stopwatch,
}

/// Runs until the time is over, all seeds were used, or too many runs failed.
pub(crate) fn sweep(arguments: &SweepArguments) -> Result<bool, String> {
    let first = arguments.seed.unwrap_or_else(Seed::fresh);
    let scenarios = if arguments.scenarios.is_empty() {
        // A short sweep reaches only some scenarios, so each seed begins with another one.
        let mut all = Scenario::all();
        let place = first.number() % all.len() as u64;
        all.rotate_left(place as usize);
        all
    } else {
        let find = |name: &String| Scenario::find(name).map_err(|error| error.to_string());
        arguments.scenarios.iter().map(find).collect::<Result<_, _>>()?
    };
    let suite = super::suite(&arguments.machine)?;
    let repeat = format!("{}  ({})", repeats(arguments, &suite, first), suite.build());
    println!("{repeat}");
    let mut sweep = Sweep {
        arguments,
        suite,
        scenarios,
        tallies: BTreeMap::new(),
        marks: BTreeMap::new(),
        ticker: Ticker::new(),
        watch: Stopwatch::start(),
    };
    sweep.run(first)?;
    let passed = sweep.summary();
    println!("{repeat}");
    Ok(passed)
}

fn repeats(arguments: &SweepArguments, suite: &Suite, first: Seed) -> String {
    let mut text = suite.program("sweep");
    for scenario in &arguments.scenarios {
        text = format!("{text} {scenario}");
    }
    for (name, value) in [("seconds", arguments.seconds), ("seeds", arguments.seeds)] {
        if let Some(value) = value {
            text = format!("{text} --{name} {value}");
        }
    }
    format!("{text} --seed {first}{}", suite.machine_options)
}

impl Sweep<'_> {
    fn run(&mut self, first: Seed) -> Result<(), String> {
        for round in 0.. {
            for place in 0..self.scenarios.len() {
                if self.is_over(round) {
                    self.ticker.end();
                    return Ok(());
                }
                let seed = Seed::new(first.number().wrapping_add(round));
                self.try_one(place, seed)?;
            }
        }
        Ok(())
    }

    fn is_over(&self, round: u64) -> bool {
        let seconds = self.arguments.seconds.map_or(u64::MAX, |seconds| seconds);
        let failed: usize = self.tallies.values().map(|tally| tally.failed.len()).sum();
        self.watch.elapsed() >= Duration::from_secs(seconds)
            || self.arguments.seeds.is_some_and(|seeds| round >= seeds)
            || failed as u64 >= self.arguments.failures
    }

    fn try_one(&mut self, place: usize, seed: Seed) -> Result<(), String> {
        let scenario = self.scenarios[place].clone();
        let line = self.progress(&scenario.name);
        self.ticker.show(&line);
        let (case, trial) = self.suite.run_until_struck(&scenario, seed)?;
        let (seed, rank) = (Seed::new(case.seed), trial.judgement.overall);
        self.count(&scenario.name, seed, &trial);
        if rank == Rank::Pass {
            return Ok(());
        }
        self.ticker.end();
        println!("{}\n{}", self.suite.repeats(&scenario.name, seed), trial.judgement);
        if rank == Rank::Fail {
            let trial = with_log(&self.suite, &scenario, &case, trial)?;
            let arguments = self.arguments;
            let failed_run = (&case, &trial);
            keep_failure(&self.suite, &scenario, failed_run, arguments.shrink, &arguments.keep)?;
        }
        Ok(())
    }

    fn count(&mut self, scenario: &str, seed: Seed, trial: &Trial) {
        let tally = self.tallies.entry(scenario.to_owned()).or_default();
        tally.runs += 1;
        tally.marks.extend(trial.marks.keys().cloned());
        for (name, count) in &trial.marks {
            *self.marks.entry(name.clone()).or_default() += count;
        }
        match trial.judgement.overall {
            Rank::Pass => {}
            Rank::Unknown => tally.unknown.push(seed),
            Rank::Fail => tally.failed.push(seed),
        }
    }

    /// The results so far in one line: `partitions  12/90 runs, 1 failed, 0 unknown, 41 of 60 s`.
    fn progress(&self, scenario: &str) -> String {
        let all = || self.tallies.values();
        let runs: u64 = all().map(|tally| tally.runs).sum();
        let failed: usize = all().map(|tally| tally.failed.len()).sum();
        let unknown: usize = all().map(|tally| tally.unknown.len()).sum();
        let seeds = self.arguments.seeds.map(|seeds| seeds * self.scenarios.len() as u64);
        let runs_max = seeds.map_or(String::new(), |runs| format!("/{runs}"));
        let seconds_max = self.arguments.seconds.map_or(String::new(), |max| format!(" of {max}"));
        let seconds = self.watch.elapsed().as_secs();
        format!(
            "{scenario}  {runs}{runs_max} runs, {failed} failed, {unknown} unknown, \
             {seconds}{seconds_max} s"
        )
    }

    /// Prints the results of each scenario. Returns whether everything passed.
    fn summary(&self) -> bool {
        let mut passed = !self.tallies.is_empty();
        println!("{:18} {:>5} {:>6} {:>7}", "scenario", "runs", "failed", "unknown");
        for scenario in &self.scenarios {
            let Some(tally) = self.tallies.get(&scenario.name) else { continue };
            let Tally { runs, failed, unknown, .. } = tally;
            println!("{:18} {runs:>5} {:>6} {:>7}", scenario.name, failed.len(), unknown.len());
            for (seeds, word) in [(failed, "failed"), (unknown, "unknown")] {
                for seed in seeds {
                    println!("    {word}: {}", self.suite.repeats(&scenario.name, *seed));
                }
            }
            let wanted = scenario.sometimes.sweep.iter();
            let never: Vec<&String> = wanted.filter(|mark| !tally.marks.contains(*mark)).collect();
            if *runs >= scenario.sometimes.sweep_runs && !never.is_empty() {
                println!("    never happened in {runs} runs: {never:?}");
                passed = false;
            }
            passed &= failed.is_empty() && unknown.is_empty();
        }
        let names = self.scenarios.iter().map(|scenario| scenario.name.as_str());
        let missed: Vec<&str> = names.filter(|name| !self.tallies.contains_key(*name)).collect();
        if !missed.is_empty() {
            println!("not run before the sweep ended: {}", missed.join(", "));
        }
        self.suite.print_gaps();
        println!("{}\n{}", mark::summary(&self.marks), self.progress("all"));
        passed
    }
}

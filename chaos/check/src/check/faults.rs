//! Runs the module in simulated clusters (pgraft-chaos) with process crashes, network partitions
//! and power loss. The histories are checked by pgraft-judge, with the module itself as the
//! specification.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use pgraft_chaos::judging::{INVARIANT, KEYS, TIMER};
use pgraft_chaos::modules::Modules;
use pgraft_chaos::progress::{Stopwatch, Ticker};
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::Seed;
use pgraft_chaos::suite::failure_folder;
use pgraft_chaos::suite::{Smallest, Suite, Trial};
use pgraft_chaos::workload::{Name, Operation};
use pgraft_host::{Command, EntryContext};
use pgraft_judge::Rank;
use pgraft_judge::history::Call;
use pgraft_judge::inputs::Caller;
use pgraft_judge::prepared::log::{Log, LogCommand};
use pgraft_replica::Index;

use super::shortest::{Reducer, Violation};
use crate::candidate::Candidate;
use crate::facts::grouped;
use crate::operations::Operations;
use crate::outcomes::Outcomes;
use crate::run::{EntryKind, Property, Sent, Step};
use crate::verdicts::{Part, VerdictPrinter};

/// The scenarios that run by default, in this order. Each uses three or five nodes.
pub const SCENARIOS: [&str; 9] = [
    "quiet",
    "crashes",
    "partitions",
    "pauses",
    "power-loss",
    "mid-commit-crash",
    "snapshots",
    "clocks",
    "noisy-network",
];

/// Limits of this part.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The first seed; the others follow it.
    pub seed: Seed,
    /// Number of seeds per scenario.
    pub seeds: u64,
    /// Time for all scenarios together.
    pub time: Duration,
    /// Whether scenarios are left out to keep to the time. The first one always runs.
    pub may_skip: bool,
    /// Maximum number of runs for reducing a failure to its smallest case; 0 turns this off.
    pub shrink: u64,
}

/// Simulated clusters that run one module.
pub struct Clusters<'a> {
    suite: Suite,
    reducer: &'a Reducer<'a>,
    machine: &'a str,
    /// The folder of the report.
    folder: &'a Path,
    /// The command that repeats a part, without `--only` and `--seed`.
    reproduce: &'a str,
    /// The machine's replies in all runs.
    pub outcomes: Outcomes,
    /// For each claim of the module (its invariant, and `keyed`): the worst verdict, the reason for
    /// that verdict, and the number of runs.
    claims_checked: BTreeMap<&'static str, (Rank, String, u64)>,
}

/// The runs of one scenario.
#[derive(Default)]
struct Runs {
    runs: u64,
    operations: u64,
    faults: u64,
    page: Option<String>,
}

impl<'a> Clusters<'a> {
    /// Creates the clusters for a module. Pages are written to `folder`.
    ///
    /// # Errors
    /// When the machine has the name of a built-in one. The error is a message for the user.
    pub fn new(
        candidate: &Candidate,
        reducer: &'a Reducer<'a>,
        operations: &'a Operations,
        folder: &'a Path,
        reproduce: &'a str,
    ) -> Result<Clusters<'a>, String> {
        let (machine, module) = (operations.machine(), &candidate.module);
        let mut ticker = Ticker::new();
        ticker.show("compiling the built-in machines");
        let modules = Modules::with(machine, &module.component, &module.compiled);
        ticker.end();
        let suite = Suite::of(modules?, operations.templates.clone());
        let (outcomes, claims_checked) = (Outcomes::default(), BTreeMap::new());
        Ok(Clusters { suite, reducer, machine, folder, reproduce, outcomes, claims_checked })
    }

    /// Runs the scenarios until one fails or the module traps. Adds a part for each scenario, then
    /// one for the module's invariant and one for `keyed`, if the module has them.
    ///
    /// # Errors
    /// When a run is impossible, or the report cannot be written. The error is a message for the
    /// user.
    pub fn check(
        &mut self,
        scenarios: &[&str],
        limits: Limits,
        printer: &mut VerdictPrinter<'_>,
    ) -> Result<(), String> {
        let watch = Stopwatch::start();
        for (done, name) in scenarios.iter().enumerate() {
            let (left, rest) = (limits.time.saturating_sub(watch.elapsed()), &scenarios[done..]);
            // At the average speed so far, the next scenario would end too late.
            if limits.may_skip && done > 0 && left < watch.elapsed() / done as u32 {
                printer.remark(&format!("--seconds left no time for {}", rest.join(", ")));
                break;
            }
            let scenario = Scenario::find(name).map_err(|why| why.to_string())?;
            let share = left / rest.len() as u32;
            let part = self.scenario(&scenario, limits, share)?;
            printer.add(part).map_err(|why| format!("standard output: {why}"))?;
            if printer.has_failed() || self.outcomes.part().rank == Rank::Fail {
                break;
            }
        }
        for (name, (rank, says, runs)) in &self.claims_checked {
            let part = Part::new(name, *rank, format!("{says}; runs with this verdict: {runs}"));
            printer.add(part).map_err(|why| format!("standard output: {why}"))?;
        }
        Ok(())
    }

    fn scenario(
        &mut self,
        scenario: &Scenario,
        limits: Limits,
        share: Duration,
    ) -> Result<Part, String> {
        let (watch, mut ticker) = (Stopwatch::start(), Ticker::new());
        let mut all = Runs::default();
        for offset in 0..limits.seeds {
            if offset > 0 && watch.elapsed() + watch.elapsed() / offset as u32 > share {
                break;
            }
            let seed = Seed::new(limits.seed.number().wrapping_add(offset));
            ticker.show(&format!(
                "{}: seed {seed}, run {} of {}",
                scenario.name,
                offset + 1,
                limits.seeds
            ));
            let (case, trial) = self.suite.run_until_struck(scenario, seed)?;
            let seed = Seed::new(case.seed);
            self.note(&trial);
            all.runs += 1;
            all.operations += trial.operations;
            all.faults += trial.marks.get("fault_began").unwrap_or(&0);
            let reproduce =
                format!("{} --only {} --seed {seed} --seeds 1", self.reproduce, scenario.name);
            if trial.judgement.overall != Rank::Pass {
                if let Some(violation) = self.without_cluster(&trial, &mut ticker)? {
                    ticker.end();
                    let part = violation.part(&scenario.name);
                    let trace = Some(part.detail.join("\n"));
                    let page = Some(self.page(seed, &trial, reproduce.clone(), trace)?);
                    return Ok(Part { repeat: Some(reproduce), page, ..part });
                }
                let mut progress = |runs: u64| {
                    ticker.show(&format!("{}: reducing the case, run {runs}", scenario.name));
                };
                let smallest = match limits.shrink {
                    0 => None,
                    most => self.suite.shrink(scenario, (&case, &trial), most, &mut progress)?,
                };
                ticker.end();
                return self.failed(seed, &trial, smallest.as_ref(), reproduce);
            }
            if all.page.is_none() {
                all.page = Some(self.page(seed, &trial, reproduce, None)?);
            }
        }
        ticker.end();
        let Runs { runs, operations, faults, page } = all;
        let operations = grouped(operations);
        let says = format!(
            "{runs} cluster{} of {}, {faults} faults, {operations} operations, judged by the \
             module",
            if runs == 1 { "" } else { "s" },
            scenario.nodes
        );
        Ok(Part { page, ..Part::pass(&scenario.name, says) })
    }

    /// If a run has violated a property of the machine, repeats its log on the module alone and
    /// reduces it. Returns `None` if the violation needs more than its commands and wake-ups.
    fn without_cluster(
        &self,
        trial: &Trial,
        ticker: &mut Ticker,
    ) -> Result<Option<Violation>, String> {
        let fails = |name| trial.judgement.verdict(name).is_some_and(|it| it.rank == Rank::Fail);
        let properties = [(INVARIANT, Property::Invariant), (TIMER, Property::Rests)];
        let Some((_, property)) = properties.into_iter().find(|it| fails(it.0)) else {
            return Ok(None);
        };
        let log = Log::of(&trial.history).map_err(|why| why.to_string())?;
        // A client may send a command again, but the cluster applies it only once.
        let mut applied = BTreeSet::new();
        let steps = log.commands.into_iter().zip(0..).filter_map(|(logged, id)| {
            let LogCommand { index, term, time_ms, entropy, command, .. } = logged;
            let kind = match command {
                Command::Wake { machine } if machine == self.machine => EntryKind::Wake,
                Command::Machine { machine, principal, session, seq, payload, .. }
                    if machine == self.machine
                        && (session == 0 || applied.insert((session, seq))) =>
                {
                    let (workload, call, payload) = (Name::Custom, Call::Command, payload.to_vec());
                    let (key, says, facts, template, source) = Default::default();
                    let operation =
                        Operation { workload, machine, call, payload, key, says, facts };
                    let caller = Caller { principal, session, seq };
                    EntryKind::Commands(vec![Sent { id, template, operation, caller, source }])
                }
                _ => return None,
            };
            let turn = EntryContext { index: Index(index), term, time_ms, entropy };
            Some(Step { turn, kind, queries: Vec::new() })
        });
        self.reducer.reduce(&Vec::from_iter(steps), property, ticker).map_err(|why| why.to_string())
    }

    /// Counts the replies of a run, and stores the verdicts on the invariant and on `keyed`.
    fn note(&mut self, trial: &Trial) {
        self.outcomes.add(&trial.history, self.machine);
        for name in [INVARIANT, KEYS] {
            let Some(verdict) = trial.judgement.verdict(name) else { continue };
            let first = || (verdict.rank, verdict.says.clone(), 0);
            let known = self.claims_checked.entry(name).or_insert_with(first);
            if verdict.rank > known.0 {
                (known.0, known.1) = (verdict.rank, verdict.says.clone());
            }
            known.2 += 1;
        }
    }

    fn failed(
        &self,
        seed: Seed,
        trial: &Trial,
        smallest: Option<&Smallest>,
        reproduce: String,
    ) -> Result<Part, String> {
        let name = &trial.judgement.run.scenario;
        let (checker, verdict) = trial.judgement.worst().expect("a verdict was worse than a pass");
        let says = format!("seed {seed}: {checker}: {}", verdict.says);
        let trace = smallest.map(failure_folder::trace);
        let page = self.page(seed, trial, reproduce.clone(), trace.clone())?;
        // If there is a smallest case, its trace replaces the checker's lines.
        let mut detail = if trace.is_some() { Vec::new() } else { verdict.window.clone() };
        detail.extend(trace.iter().flat_map(|trace| trace.lines()).map(str::to_owned));
        let part = Part::new(name, verdict.rank, says);
        Ok(Part { detail, repeat: Some(reproduce), page: Some(page), ..part })
    }

    /// Writes the page of a run and returns its file name.
    fn page(
        &self,
        seed: Seed,
        trial: &Trial,
        reproduce: String,
        trace: Option<String>,
    ) -> Result<String, String> {
        let name = format!("{}-{seed}.html", trial.judgement.run.scenario);
        let page = failure_folder::page(&trial.history.events, &trial.judgement, reproduce, trace);
        let file = self.folder.join(&name);
        fs::write(&file, page).map_err(|why| format!("{}: {why}", file.display()))?;
        Ok(name)
    }
}

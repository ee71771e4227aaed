//! Runs one case, judges it, and reduces a failing case to a smaller one. `commands` chooses the
//! cases, and [`failure_folder`] saves the results.

pub mod failure_folder;
mod shrink;

use std::any::Any;
use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pgraft_judge::history::{EventKind, History, HistoryEvent, Violation};
use pgraft_judge::{Judgement, Rank};

use crate::judging;
use crate::modules::{IsNeeded, Modules};
use crate::origin;
use crate::plan::budget::Budget;
use crate::plan::{Plan, RunCase, draw};
use crate::progress::Stopwatch;
use crate::real;
use crate::scenario::Scenario;
use crate::seed::Seed;
use crate::sim::{self, CustomMachine};
use crate::workload::Custom;
use shrink::{Limits, shrink};

/// Maximum number of further runs in place of one whose faults did not strike.
const SPARE_RUNS: usize = 10;

/// Settings that all runs of one program call share.
pub struct Suite {
    modules: Modules,
    /// A state machine that is not built in, and its workload.
    custom_machine: Option<CustomMachine>,
    /// The command line options that select this state machine.
    pub machine_options: String,
    /// Commit of the source tree.
    pub commit: String,
}

/// Optional outputs of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunOutputs<'a> {
    /// File to which the history is written during the run.
    pub history: Option<&'a Path>,
    /// Whether to keep the nodes' log lines.
    pub logs: bool,
    /// Folder for the recordings of the nodes; it is created if it does not exist.
    pub record: Option<&'a Path>,
}

/// A case that was run and judged.
pub struct Trial {
    /// The history.
    pub history: History,
    /// The verdicts of the checkers.
    pub judgement: Judgement,
    /// Log lines of all nodes; empty unless [`RunOutputs::logs`] was set.
    pub log: String,
    /// How often each mark (see [`crate::scenario::mark`]) occurred.
    pub marks: BTreeMap<String, u64>,
    /// Simulated time.
    pub simulated: Duration,
    /// Real time of the simulation.
    pub ran: Duration,
    /// Real time of the judgement.
    pub judged: Duration,
    /// Number of operations that clients invoked.
    pub operations: u64,
}

/// The smallest case found that still fails.
pub struct Smallest {
    /// The case.
    pub case: RunCase,
    /// The run of the case.
    pub trial: Trial,
    /// Number of cases that were tried.
    pub runs: u64,
}

impl Suite {
    /// A suite with the built-in modules.
    pub fn new() -> Suite {
        Suite::with_modules(Modules::built_in())
    }

    /// A suite that can only judge this history. Without a log, it compiles only the modules that
    /// the history names. `files` are those of [`Suite::with_machine`].
    ///
    /// # Errors
    /// If one of the files cannot be read or is invalid.
    pub fn for_history(history: &History, files: Option<(&Path, &Path)>) -> Result<Suite, String> {
        let (has_log, genesis) = (has_log(history), &history.run().genesis);
        let is_needed = |name: &str| has_log || genesis.iter().any(|it| it.machine == name);
        match files {
            Some((machine, operations)) => Suite::of_files(machine, operations, &is_needed),
            None => Ok(Suite::with_modules(Modules::only(&is_needed))),
        }
    }

    fn with_modules(modules: Modules) -> Suite {
        Suite {
            modules,
            custom_machine: None,
            machine_options: String::new(),
            commit: origin::commit(),
        }
    }

    /// Adds the module in the file `machine`. Clients send only the operations of the template file
    /// `operations` ([`Custom`]).
    ///
    /// # Errors
    /// If one of the files cannot be read or is invalid.
    pub fn with_machine(machine: &Path, operations: &Path) -> Result<Suite, String> {
        Suite::of_files(machine, operations, &|_| true)
    }

    fn of_files(
        machine: &Path,
        operations: &Path,
        is_needed: IsNeeded<'_>,
    ) -> Result<Suite, String> {
        let shown = operations.display();
        let text = fs::read_to_string(operations).map_err(|why| format!("{shown}: {why}"))?;
        let templates = Custom::parse(&text).map_err(|why| format!("{shown}: {why}"))?;
        let modules = Modules::with_file(templates.machine(), machine, is_needed)?;
        let machine_options = format!(" --machine {} --operations {shown}", machine.display());
        Ok(Suite { machine_options, ..Suite::of(modules, templates) })
    }

    /// A suite whose clients send only the operations of the templates. `modules` must contain the
    /// state machine that the templates name.
    pub fn of(modules: Modules, templates: Custom) -> Suite {
        let modules = modules.configured(&templates);
        let custom_machine = CustomMachine {
            modules: Arc::clone(modules.embedded()),
            workload: Box::new(move || Box::new(templates.clone())),
        };
        let machine_options = String::new();
        let commit = origin::commit();
        Suite { modules, custom_machine: Some(custom_machine), machine_options, commit }
    }

    /// Prints what of the user's state machine never ran.
    pub fn print_gaps(&self) {
        self.modules.evidence.gaps().iter().for_each(|it| println!("{it}"));
    }

    /// The command that repeats a run of a scenario.
    pub fn repeats(&self, scenario: &str, seed: Seed) -> String {
        format!("{} {scenario} --seed {seed}{}", self.program("run"), self.machine_options)
    }

    /// The first words of a shell command that runs a subcommand of this program.
    pub fn program(&self, command: &str) -> String {
        format!("{} {command}", origin::program())
    }

    /// The commit or version of this program, for the line that repeats a run.
    pub fn build(&self) -> String {
        origin::build(&self.commit)
    }

    /// The case that the seed gives for a scenario.
    pub fn case(&self, scenario: &Scenario, seed: Seed) -> RunCase {
        let plan = draw::plan(scenario, seed);
        RunCase { scenario: scenario.name.clone(), seed: seed.number(), plan }
    }

    /// Runs a case and judges it. A panic of a node or of the simulation is a violation.
    ///
    /// # Errors
    /// If a file cannot be written, the simulator fails, or the history is invalid.
    pub fn run(
        &self,
        scenario: &Scenario,
        case: &RunCase,
        keep: RunOutputs<'_>,
    ) -> Result<Trial, String> {
        let seed = Seed::new(case.seed);
        let simulated = |keep: RunOutputs<'_>| {
            let input = sim::RunInput {
                scenario,
                seed,
                plan: &case.plan,
                load: draw::load(scenario, seed),
                commit: self.commit.clone(),
                history: keep.history,
                logs: keep.logs,
                record: keep.record,
                custom_machine: self.custom_machine.as_ref(),
            };
            catch_unwind(AssertUnwindSafe(|| sim::run(&input)))
        };
        let watch = Stopwatch::start();
        let outcome = match simulated(keep) {
            Ok(outcome) => outcome?,
            Err(panic) => sim::Outcome {
                events: history_until(&panic_message(panic.as_ref()), simulated)?,
                log: String::new(),
                marks: BTreeMap::new(),
                simulated: Duration::ZERO,
                operations: 0,
            },
        };
        let ran = watch.elapsed();
        let sim::Outcome { events, log, marks, simulated, operations } = outcome;
        let history = judging::history(events);
        let mut required = scenario.clone();
        if case.plan != draw::plan(scenario, seed) {
            // A reduced plan may lack the faults that cause the required marks.
            required.sometimes.run.clear();
            required.faults.clear();
        }
        let judgement = judging::judge_history(&history, Some(&required), &self.modules)?;
        let judged = watch.elapsed().saturating_sub(ran);
        Ok(Trial { history, judgement, log, marks, simulated, ran, judged, operations })
    }

    /// Runs the case of a seed. If its faults did not strike, and all else has passed, a run with a
    /// derived seed takes its place.
    ///
    /// # Errors
    /// As [`Suite::run`].
    pub fn run_until_struck(
        &self,
        scenario: &Scenario,
        mut seed: Seed,
    ) -> Result<(RunCase, Trial), String> {
        let mut spare = 0..SPARE_RUNS;
        loop {
            let case = self.case(scenario, seed);
            let trial = self.run(scenario, &case, RunOutputs::default())?;
            let open = trial.judgement.verdicts.iter().filter(|(_, it)| it.rank != Rank::Pass);
            if open.map(|(name, _)| name).ne([judging::FAULTS]) || spare.next().is_none() {
                return Ok((case, trial));
            }
            seed = seed.derive("spare");
        }
    }

    /// Judges a history of a simulation or of real nodes.
    ///
    /// # Errors
    /// If the history is invalid or was made with other modules.
    pub fn judge(&self, history: &History) -> Result<Judgement, String> {
        let scenario = Scenario::find(&history.run().scenario).ok();
        if scenario.is_none() && !has_log(history) {
            // Another program has made the history, and has seen only requests and answers.
            return judging::judge_history(history, None, &self.modules).map(real::without_log);
        }
        if !real::is_real(history.run()) {
            return judging::judge_history(history, scenario.as_ref(), &self.modules);
        }
        // The roles of the nodes are recorded only if this program started the cluster.
        let is_ours = history.events.iter().any(|event| matches!(event.kind, EventKind::Role(_)));
        let scenario = scenario.map(|scenario| real::adapt_to_real_nodes(scenario, is_ours));
        let judgement = judging::judge_history(history, scenario.as_ref(), &self.modules)?;
        Ok(if is_ours { judgement } else { real::without_log(judgement) })
    }

    /// Looks for the smallest case that fails in the same way as `trial`, within `runs_max` runs.
    /// `on_run` is called with the number of each run. Returns `None` if the trial did not fail, or
    /// failed only because something did not happen (checkers `sometimes` and `progress`).
    ///
    /// # Errors
    /// As [`Suite::run`].
    pub fn shrink(
        &self,
        scenario: &Scenario,
        (case, trial): (&RunCase, &Trial),
        runs_max: u64,
        on_run: &mut dyn FnMut(u64),
    ) -> Result<Option<Smallest>, String> {
        let Some(checker) = first_reducible_checker(&trial.judgement) else { return Ok(None) };
        let wanted = trial.judgement.verdict(&checker).map(|one| subject_of(&checker, &one.says));
        let fails = |trial: &Trial| {
            trial.judgement.verdict(&checker).is_some_and(|verdict| {
                let subject = subject_of(&checker, &verdict.says);
                verdict.rank == Rank::Fail && Some(subject) == wanted
            })
        };
        let limits = Limits { runs_max, budget: Some(Budget::of(scenario)) };
        let mut runs = 0;
        let with = |plan: &Plan| RunCase { plan: plan.clone(), ..case.clone() };
        let smallest = shrink(&case.plan, &limits, &mut |plan| {
            runs += 1;
            on_run(runs);
            self.run(scenario, &with(plan), RunOutputs::default()).is_ok_and(|trial| fails(&trial))
        });
        let Some(plan) = smallest else { return Ok(None) };
        let case = with(&plan);
        let trial =
            self.run(scenario, &case, RunOutputs { logs: true, ..RunOutputs::default() })?;
        Ok(Some(Smallest { case, trial, runs }))
    }
}

fn has_log(history: &History) -> bool {
    history.events.iter().any(|event| matches!(event.kind, EventKind::Committed(_)))
}

impl Default for Suite {
    fn default() -> Suite {
        Suite::new()
    }
}

/// Checkers that fail because something did not happen. A smaller case cannot explain such a
/// failure.
const NOT_REDUCIBLE: [&str; 2] = ["sometimes", "progress"];

/// The first failed checker for which a smaller case is useful.
fn first_reducible_checker(judgement: &Judgement) -> Option<String> {
    let found = judgement.verdicts.iter().find(|(name, verdict)| {
        verdict.rank == Rank::Fail && !NOT_REDUCIBLE.contains(&name.as_str())
    });
    found.map(|(name, _)| name.clone())
}

/// The subject of a failure. It distinguishes two different failures of the same checker.
fn subject_of(checker: &str, says: &str) -> String {
    match checker {
        // The text without its numbers, which differ from run to run.
        judging::INVARIANT => says.chars().filter(|one| !one.is_ascii_digit()).collect(),
        // The name of the state machine.
        judging::LINEARIZABILITY => says.split(':').next().unwrap_or_default().to_owned(),
        _ => String::new(),
    }
}

/// The history of a run that panicked. The panic destroyed the history in memory, so this repeats
/// the run, which panics in the same way, and writes the history to a file.
fn history_until(
    panic: &str,
    run: impl Fn(RunOutputs<'_>) -> std::thread::Result<Result<sim::Outcome, String>>,
) -> Result<Vec<HistoryEvent>, String> {
    let folder = tempfile::tempdir().map_err(|error| format!("temporary folder: {error}"))?;
    let file = folder.path().join("history.jsonl");
    drop(run(RunOutputs { history: Some(&file), ..RunOutputs::default() }));
    let mut events = History::read(&file).map_err(|error| error.to_string())?.events;
    let at_us = events.last().map_or(0, |event| event.at_us);
    let violation = Violation { of: "nothing panics".to_owned(), says: panic.to_owned() };
    events.push(HistoryEvent { at_us, kind: EventKind::Violation(violation) });
    Ok(events)
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}

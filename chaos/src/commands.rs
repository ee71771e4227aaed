//! The subcommands of the program. Each returns whether everything passed.

pub(crate) mod failover_sim;
pub(crate) mod real;
pub(crate) mod sweep;

use std::fs;
use std::path::Path;

use pgraft_chaos::judging::recordings::{self, Replayed};
use pgraft_chaos::plan::RunCase;
use pgraft_chaos::progress::Ticker;
use pgraft_chaos::scenario::{Scenario, mark};
use pgraft_chaos::seed::Seed;
use pgraft_chaos::suite::failure_folder::{self, FailureFolder};
use pgraft_chaos::suite::{RunOutputs, Smallest, Suite, Trial};
use pgraft_judge::history::ReadError;
use pgraft_judge::{History, Judgement, Rank};

use crate::{
    JudgeArguments, MachineArguments, ReplayArguments, RunArguments, ShrinkArguments, SqlArguments,
};

/// The suite with the state machine of the command line.
fn suite(arguments: &MachineArguments) -> Result<Suite, String> {
    match (&arguments.machine, &arguments.operations) {
        (Some(machine), Some(operations)) => Suite::with_machine(machine, operations),
        _ => Ok(Suite::new()),
    }
}

/// Prints the scenarios.
pub(crate) fn list() {
    for Scenario { name, about, .. } in Scenario::all() {
        println!("{name:18} {about}");
    }
}

/// Runs and judges a case, and saves it if it fails.
pub(crate) fn run(arguments: &RunArguments) -> Result<bool, String> {
    let scenario = Scenario::find(&arguments.scenario).map_err(|error| error.to_string())?;
    let seed = arguments.seed.unwrap_or_else(Seed::fresh);
    let suite = suite(&arguments.machine)?;
    let repeat = format!("{}  ({})", suite.repeats(&scenario.name, seed), suite.build());
    println!("{repeat}");
    let case = suite.case(&scenario, seed);
    println!("{}", case.plan);
    let (history, record) = (arguments.history.as_deref(), arguments.record.as_deref());
    let keep = RunOutputs { history, logs: arguments.log.is_some(), record };
    let trial = suite.run(&scenario, &case, keep)?;
    println!("{}\n{}", mark::summary(&trial.marks), trial.judgement);
    let (simulated, ran, judged) =
        [trial.simulated, trial.ran, trial.judged].map(|time| time.as_secs_f64()).into();
    println!("simulated in {ran:.2} s ({:.0} s/s), judged in {judged:.2} s", simulated / ran);
    if let Some(file) = &arguments.log {
        write(file, &trial.log)?;
    }
    if let Some(file) = &arguments.report {
        let reproduce = suite.repeats(&scenario.name, seed);
        let page = failure_folder::page(&trial.history.events, &trial.judgement, reproduce, None);
        write(file, &page)?;
    }
    suite.print_gaps();
    let passed = has_passed(&trial.judgement);
    if !passed {
        let trial = with_log(&suite, &scenario, &case, trial)?;
        keep_failure(&suite, &scenario, (&case, &trial), arguments.shrink, &arguments.keep)?;
    }
    let same = match record {
        Some(folder) => print_replays(&recordings::replay_folder(folder)?),
        None => true,
    };
    println!("{repeat}");
    Ok(passed && same)
}

/// Repeats a saved case, or replays a recording.
pub(crate) fn replay(arguments: &ReplayArguments) -> Result<bool, String> {
    if recordings::is_recording(&arguments.file)? {
        return Ok(print_replays(&[recordings::replay_file(&arguments.file)?]));
    }
    let (scenario, case) = read_case(&arguments.file)?;
    let suite = suite(&arguments.machine)?;
    println!("{}\n{}", repeats_file("replay", &arguments.file, &suite), case.plan);
    let trial = suite.run(&scenario, &case, RunOutputs::default())?;
    println!("{}", trial.judgement);
    if let Some(file) = &arguments.report {
        let reproduce = repeats_file("replay", &arguments.file, &suite);
        let page = failure_folder::page(&trial.history.events, &trial.judgement, reproduce, None);
        write(file, &page)?;
    }
    println!("{}", repeats_file("replay", &arguments.file, &suite));
    Ok(has_passed(&trial.judgement))
}

/// Reduces a saved case.
pub(crate) fn shrink(arguments: &ShrinkArguments) -> Result<bool, String> {
    let (scenario, case) = read_case(&arguments.file)?;
    let suite = suite(&arguments.machine)?;
    let trial = suite.run(&scenario, &case, RunOutputs { logs: true, ..RunOutputs::default() })?;
    println!("{}", trial.judgement);
    if has_passed(&trial.judgement) {
        println!("the case passed, so there is nothing to reduce");
        return Ok(true);
    }
    keep_failure(&suite, &scenario, (&case, &trial), arguments.runs, &arguments.keep)?;
    Ok(false)
}

/// Tests the user's own servers with transactions.
pub(crate) fn sql(arguments: &SqlArguments) -> Result<bool, String> {
    let (seed, mut ticker) = (arguments.seed.unwrap_or_else(Seed::fresh).number(), Ticker::new());
    let mut show = |line: Option<&str>| match line {
        Some(line) => ticker.show(line),
        None => ticker.end(),
    };
    pgraft_sql_chaos::trial::run(&arguments.options, seed, &arguments.keep, &mut show)
}

/// Judges a saved history.
pub(crate) fn judge(arguments: &JudgeArguments) -> Result<bool, String> {
    let JudgeArguments { file, jepsen, machine, report, json } = arguments;
    pgraft_sql_chaos::file::check_size(file)?;
    report.iter().try_for_each(|it| pgraft_sql_chaos::file::check_report(file, it))?;
    if *jepsen != Default::default() {
        return pgraft_sql_chaos::file::judge(file, jepsen, report.as_deref(), *json);
    }
    let shown = file.display();
    let history = History::read(file).map_err(|error| match error {
        ReadError::Line { line: 1, .. } | ReadError::NoRun { .. } => {
            format!("{shown}: {error}\nA history of Jepsen needs --model, for example list-append.")
        }
        _ => format!("{shown}: {error}"),
    })?;
    let files = machine.machine.as_deref().zip(machine.operations.as_deref());
    let suite = Suite::for_history(&history, files)?;
    let judgement = suite.judge(&history).map_err(|why| format!("{shown}: {why}"))?;
    if history.cut_short {
        println!("{shown}: the last line was cut short; judged without it");
    }
    if arguments.json {
        let text = serde_json::to_string_pretty(&judgement).map_err(|error| error.to_string())?;
        println!("{text}");
    } else {
        println!("{judgement}");
    }
    if let Some(file) = &arguments.report {
        let run = history.run();
        let reproduce = suite.repeats(&run.scenario, Seed::new(run.seed));
        write(file, &failure_folder::page(&history.events, &judgement, reproduce, None))?;
    }
    Ok(has_passed(&judgement))
}

/// Prints the results of replays. Returns whether all gave the same outputs.
fn print_replays(replays: &[Replayed]) -> bool {
    replays.iter().for_each(|replayed| println!("{replayed}"));
    replays.iter().all(Replayed::is_same)
}

fn read_case(file: &Path) -> Result<(Scenario, RunCase), String> {
    let shown = file.display();
    let text = fs::read_to_string(file).map_err(|error| format!("{shown}: {error}"))?;
    let case = RunCase::from_json(&text).map_err(|error| format!("{shown}: {error}"))?;
    let scenario = Scenario::find(&case.scenario).map_err(|error| format!("{shown}: {error}"))?;
    Ok((scenario, case))
}

fn repeats_file(command: &str, file: &Path, suite: &Suite) -> String {
    let (program, options) = (suite.program(command), &suite.machine_options);
    format!("{program} {}{options}  ({})", file.display(), suite.build())
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    fs::write(file, text).map_err(|error| format!("{}: {error}", file.display()))
}

fn has_passed(judgement: &Judgement) -> bool {
    judgement.overall == Rank::Pass
}

/// Repeats the run to get the nodes' log lines, unless the trial already has them.
fn with_log(
    suite: &Suite,
    scenario: &Scenario,
    case: &RunCase,
    trial: Trial,
) -> Result<Trial, String> {
    match trial.log.is_empty() {
        true => suite.run(scenario, case, RunOutputs { logs: true, ..RunOutputs::default() }),
        false => Ok(trial),
    }
}

/// Saves the files of a failed run in a folder, reduces the case, and prints and saves the smallest
/// case. Returns that case, if one was found.
fn keep_failure(
    suite: &Suite,
    scenario: &Scenario,
    (case, trial): (&RunCase, &Trial),
    runs_max: u64,
    parent: &Path,
) -> Result<Option<Smallest>, String> {
    let wrong = |error: std::io::Error| format!("{}: {error}", parent.display());
    let folder = FailureFolder::create(parent, &scenario.name, case.seed).map_err(wrong)?;
    folder.save(case, trial).map_err(wrong)?;
    let reproduce = suite.repeats(&scenario.name, Seed::new(case.seed));
    let mut ticker = Ticker::new();
    let mut show_run =
        |runs: u64| ticker.show(&format!("reducing the case: run {runs} of at most {runs_max}"));
    let smallest = match runs_max {
        0 => None,
        _ => suite.shrink(scenario, (case, trial), runs_max, &mut show_run)?,
    };
    ticker.end();
    if let Some(smallest) = &smallest {
        folder.save_smallest(smallest).map_err(wrong)?;
        println!("\n{}", failure_folder::trace(smallest));
    }
    let report = folder.report(trial, smallest.as_ref(), reproduce).map_err(wrong)?;
    println!("files saved in {}; open {}", folder.path().display(), report.display());
    Ok(smallest)
}

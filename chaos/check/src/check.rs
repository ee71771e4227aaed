//! `pgraft-check check`: runs all parts of the check on one module and writes the report.

pub mod faults;
pub mod orders;
pub mod sequences;
pub mod shortest;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_chaos::progress::Stopwatch;
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::Seed;

use self::faults::{Clusters, SCENARIOS};
use self::shortest::Reducer;
use crate::candidate::Candidate;
use crate::generator::Rounds;
use crate::operations::Operations;
use crate::project::Project;
use crate::test::upgrade;
use crate::verdicts::VerdictPrinter;
use crate::{facts, outcomes};

/// Number of entries in the first log of the upgrade test.
const UPGRADE_ENTRIES: u64 = 300;

/// Arguments of `check`.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Module file (a component or a core module), or project folder, which is built first.
    #[arg(default_value = ".")]
    pub project: PathBuf,
    /// Templates of the commands and queries to send [default: operations.toml beside the module].
    #[arg(long, value_name = "FILE.toml")]
    pub operations: Option<PathBuf>,
    /// Initial configuration of the machine [default: `config` in the file of the operations].
    #[arg(long, value_name = "TEXT")]
    pub config: Option<String>,
    /// Number of seeds with which each scenario is run.
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub seeds: u64,
    /// Time limit in seconds, after the module is compiled. Scenarios that do not fit are left
    /// out, except the first one and those of --only [default: 60, but each scenario runs].
    #[arg(long, value_name = "S", value_parser = pgraft_units::seconds)]
    pub seconds: Option<u64>,
    /// The first seed; the others follow it [default: random].
    #[arg(long)]
    pub seed: Option<Seed>,
    /// Run only this part: facts, sequences, orders, or the name of a scenario (see `pgraft-chaos
    /// list`). May be repeated.
    #[arg(long, value_name = "PART")]
    pub only: Vec<String>,
    /// Maximum number of runs for reducing a failure to its smallest case; 0 turns this off.
    #[arg(long, default_value_t = 100, value_name = "RUNS")]
    pub shrink: u64,
    /// An older module whose rows the new module must be able to use.
    #[arg(long, value_name = "OLD.wasm")]
    pub from: Option<PathBuf>,
    /// Folder for the report [default: target/pgraft-check/NAME].
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

impl Arguments {
    fn time(&self) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(60))
    }

    /// The random logs of a part. Only `--seconds` makes their number depend on the computer.
    fn rounds(&self, per_seed: u64) -> Rounds {
        let time = self.seconds.map_or(Duration::MAX, |_| self.time() / 4);
        Rounds { least: 6, most: self.seeds.saturating_mul(per_seed), time }
    }
}

/// Checks a module, up to the first part that fails. Returns whether everything passed.
///
/// # Errors
/// When the check could not run. The error is a message for the user.
pub fn run(arguments: &Arguments, out: &mut dyn Write) -> Result<bool, String> {
    let parts = Parts::of(&arguments.only)?;
    if arguments.seeds == 0 {
        return Err("--seeds 0: must be at least 1".to_owned());
    }
    let output_error = |why: std::io::Error| format!("standard output: {why}");
    let mut printer = VerdictPrinter::new(out);
    let project = Project::of(&arguments.project, &mut |line| drop(printer.print_line(line)))?;
    let (operations, candidate) = project.load(&arguments.operations, &arguments.config)?;
    let seed = arguments.seed.unwrap_or_else(Seed::fresh);
    let default = || Path::new("target/pgraft-check").join(operations.machine());
    let folder = arguments.out.clone().unwrap_or_else(default);
    fs::create_dir_all(&folder).map_err(|why| format!("{}: {why}", folder.display()))?;
    let reproduce = reproduce(&project, &operations);
    let head = format!(
        "module {} as machine {}, operations from {}, seed {seed}",
        project.module.display(),
        operations.machine(),
        operations.path.display()
    );
    printer.print_line(&head).map_err(output_error)?;
    if parts.facts {
        printer.add(facts::check(&candidate)).map_err(output_error)?;
    }
    if let Some(from) = &arguments.from {
        let (file, seeds) = (from.display(), arguments.seeds);
        let repeat =
            format!("{reproduce} --from {file} --only facts --seed {seed} --seeds {seeds}");
        let old = Candidate::read(from, operations.machine())?;
        let (modules, rounds) = ([&old, &candidate], arguments.rounds(10));
        let part = upgrade::check(modules, &operations, seed, rounds, UPGRADE_ENTRIES, &repeat)?;
        printer.add(part).map_err(output_error)?;
    } else if arguments.only.is_empty() {
        upgrade::skip(&candidate, upgrade::NO_OLD_MODULE, &mut printer).map_err(output_error)?;
    }
    let subject =
        Subject { candidate: &candidate, operations: &operations, seed, reproduce: &reproduce };
    subject.search(arguments, &parts, &folder, &mut printer)?;
    printer.remark_gaps(&operations.templates.evidence.gaps());
    if !candidate.has_invariant {
        let says = facts::invariant(&candidate);
        printer
            .print_line(&format!("invariant          not checked: {says}"))
            .map_err(output_error)?;
        printer.remark(says);
    }
    let whole = format!("{reproduce} --seed {seed} --seeds {}", arguments.seeds);
    let title = format!("{} {}", candidate.manifest().name, candidate.manifest().version);
    let overview = printer.overview(title, facts::list(&candidate), whole);
    let report = folder.join("report.html");
    fs::write(&report, pgraft_report::overview(&overview))
        .map_err(|why| format!("{}: {why}", report.display()))?;
    printer.print_line(&format!("report: {}", report.display())).map_err(output_error)?;
    printer.end().map_err(output_error)
}

/// The input of the parts that search for a failure.
struct Subject<'a> {
    candidate: &'a Candidate,
    operations: &'a Operations,
    seed: Seed,
    reproduce: &'a str,
}

impl Subject<'_> {
    /// Runs these parts, the fastest first.
    fn search(
        &self,
        arguments: &Arguments,
        parts: &Parts,
        folder: &Path,
        printer: &mut VerdictPrinter<'_>,
    ) -> Result<(), String> {
        let Subject { candidate, operations, seed, reproduce } = *self;
        let Arguments { seeds, shrink, seconds, .. } = *arguments;
        let output_error = |why: std::io::Error| format!("standard output: {why}");
        let (watch, time) = (Stopwatch::start(), arguments.time());
        let reducer = Reducer::new(&candidate.function, operations, seed, shrink > 0);
        let reducer = reducer.map_err(|why| why.to_string())?;
        if parts.sequences && !printer.has_failed() {
            let repeat = format!("{reproduce} --only {}", sequences::NAME);
            let part = sequences::check(&reducer, operations, seed, arguments.rounds(25), &repeat);
            printer.add(part.map_err(|why| why.to_string())?).map_err(output_error)?;
        }
        if parts.orders && !printer.has_failed() {
            let limits = orders::Limits { rounds: 2 * seeds, time: time / 4 };
            let only = orders::NAME;
            let repeat = format!("{reproduce} --only {only} --seed {seed} --seeds {seeds}");
            let part = orders::check(candidate, &reducer, operations, seed, limits, repeat)?;
            printer.add(part).map_err(output_error)?;
        }
        if !parts.scenarios.is_empty() && !printer.has_failed() {
            let mut clusters = Clusters::new(candidate, &reducer, operations, folder, reproduce)?;
            let scenarios: Vec<&str> = parts.scenarios.iter().map(String::as_str).collect();
            let time = time.saturating_sub(watch.elapsed());
            let may_skip = seconds.is_some() && arguments.only.is_empty();
            let limits = faults::Limits { seed, seeds, time, may_skip, shrink };
            clusters.check(&scenarios, limits, printer)?;
            if !clusters.outcomes.is_empty() {
                printer.add(clusters.outcomes.part()).map_err(output_error)?;
            }
        }
        Ok(())
    }
}

/// The command that repeats the check, without the seed.
fn reproduce(project: &Project, operations: &Operations) -> String {
    format!("pgraft-check check {} {}", project.module.display(), operations.options())
}

struct Parts {
    facts: bool,
    sequences: bool,
    orders: bool,
    scenarios: Vec<String>,
}

impl Parts {
    fn of(only: &[String]) -> Result<Parts, String> {
        if only.is_empty() {
            let scenarios = SCENARIOS.map(str::to_owned).into();
            return Ok(Parts { facts: true, sequences: true, orders: true, scenarios });
        }
        let mut parts =
            Parts { facts: false, sequences: false, orders: false, scenarios: Vec::new() };
        for part in only {
            match part.as_str() {
                facts::NAME => parts.facts = true,
                sequences::NAME => parts.sequences = true,
                orders::NAME => parts.orders = true,
                upgrade::NAME => {
                    return Err(format!("--only {part}: use --only facts with --from OLD.wasm"));
                }
                outcomes::NAME => {
                    return Err(format!("--only {part}: name a scenario; outcomes are part of it"));
                }
                scenario => {
                    Scenario::find(scenario).map_err(|why| {
                        format!("--only {scenario}: not facts, sequences or orders, and {why}")
                    })?;
                    parts.scenarios.push(scenario.to_owned());
                }
            }
        }
        Ok(parts)
    }
}

//! The subcommand `real`, which tests real processes. A run that has only missed a time limit
//! within a stall of the computer is repeated, and then skipped.

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft_chaos::judging;
use pgraft_chaos::judging::recordings::Replayed;
use pgraft_chaos::plan::{RunCase, draw};
use pgraft_chaos::progress::Stopwatch;
use pgraft_chaos::real::{self, Outcome, Program};
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::Seed;
use pgraft_chaos::suite::failure_folder::FailureFolder;
use pgraft_chaos::suite::{Suite, Trial};
use pgraft_judge::{Rank, Verdict};
use pgraft_servers::stalls;

use super::{has_passed, print_replays};
use crate::RealArguments;

/// Tests the failover of real PostgreSQL servers.
pub(crate) fn failover(arguments: &RealArguments) -> Result<bool, String> {
    let suite = Suite::new();
    pgraft_failover_chaos::run(&pgraft_failover_chaos::Input {
        scenarios: arguments.scenario.as_deref(),
        options: &arguments.failover_options,
        pg_config: &real::pg_config(arguments.pg_config.as_deref())?,
        seconds: arguments.seconds,
        seed: arguments.seed.unwrap_or_else(Seed::fresh).number(),
        keep: &arguments.keep,
        command: &suite.program("real --failover"),
        commit: &suite.commit,
    })
}

/// Tests real processes.
pub(crate) fn nodes(arguments: &RealArguments) -> Result<bool, String> {
    if arguments.failover_options != pgraft_failover_chaos::Options::default() {
        return Err("--quick, --full, --repeat and --upgrade-from need --failover".to_owned());
    }
    let is_ours = arguments.target.is_empty();
    let scenario = Scenario::find(arguments.scenario.as_deref().unwrap_or("outages"))
        .and_then(|found| found.resized(arguments.nodes, arguments.seconds))
        .map_err(|error| error.to_string())?;
    if is_ours {
        real::check_faults(&scenario)?;
    }
    let scenario = real::adapt_to_real_nodes(scenario, is_ours);
    let program = match (is_ours && !arguments.check, arguments.postgres) {
        (true, false) => Some(Program::pgraft()?),
        (true, true) => Some(Program::Postgres(real::pg_config(arguments.pg_config.as_deref())?)),
        (false, _) => None,
    };
    if is_ours {
        real::enter()?;
    }
    if arguments.check {
        real::check()?;
        println!("this computer can run `pgraft-chaos real`");
        return Ok(true);
    }
    let (suite, seed) = (Suite::new(), arguments.seed.unwrap_or_else(Seed::fresh));
    let repeat = repeats_real(&suite, arguments, &scenario.name, seed);
    let mut case = suite.case(&scenario, seed);
    real::as_loss(&mut case.plan);
    println!("{repeat}\n{}", case.plan);
    let input = real::RunInput {
        scenario: &scenario,
        seed,
        plan: &case.plan,
        load: draw::load(&scenario, seed),
        commit: suite.commit.clone(),
        history: arguments.history.as_deref(),
    };
    let test = Test { arguments, suite: &suite, case: &case, input, program, repeat: &repeat };
    let mut passed = false;
    for attempt in 1..=stalls::ATTEMPTS {
        match test.run() {
            Err(why) if stalls::is_noted(&why) => {
                let verdict = if attempt < stalls::ATTEMPTS { "REPEATED" } else { "SKIPPED" };
                println!("{verdict}: {}", why.lines().next().unwrap_or_default());
            }
            result => {
                passed = result?;
                break;
            }
        }
    }
    println!("{repeat}");
    Ok(passed)
}

/// All that a run needs.
struct Test<'a> {
    arguments: &'a RealArguments,
    suite: &'a Suite,
    case: &'a RunCase,
    input: real::RunInput<'a>,
    /// `None` for a cluster that runs already.
    program: Option<Program>,
    /// The command that repeats the run.
    repeat: &'a str,
}

impl Test<'_> {
    /// Returns whether the run has passed. A stall that leaves this open is an error.
    fn run(&self) -> Result<bool, String> {
        let Test { arguments, suite, case, input, program, repeat } = self;
        let watch = Stopwatch::start();
        let Outcome { events, log, replays, stall } = match program {
            Some(program) => real::run(input, program)?,
            None => {
                let events = real::test_running_cluster(input, &arguments.target)?;
                Outcome { events, log: String::new(), replays: Vec::new(), stall: None }
            }
        };
        let ran = watch.elapsed();
        let history = judging::history(events);
        let judgement = suite.judge(&history)?;
        let judged = watch.elapsed().saturating_sub(ran);
        let is_right = replays.iter().all(Replayed::is_same) && !has_finding(&judgement.verdicts);
        if let Some(stall) = stall.filter(|_| is_right) {
            return Err(stall);
        }
        println!("{judgement}");
        println!("ran {:.1} s, judged in {:.2} s", ran.as_secs_f64(), judged.as_secs_f64());
        let (same, passed) = (print_replays(&replays), has_passed(&judgement));
        if !passed {
            let (simulated, marks, operations) = (Duration::ZERO, BTreeMap::new(), 0);
            let trial =
                Trial { history, judgement, log, marks, simulated, ran, judged, operations };
            let wrong = |error: std::io::Error| format!("{}: {error}", arguments.keep.display());
            let name = format!("real-{}", input.scenario.name);
            let folder = FailureFolder::create(&arguments.keep, &name, input.seed.number())
                .map_err(wrong)?;
            folder.save(case, &trial).map_err(wrong)?;
            let report = folder.report(&trial, None, (*repeat).to_owned()).map_err(wrong)?;
            println!("files saved in {}; open {}", folder.path().display(), report.display());
        }
        Ok(passed && same)
    }
}

/// Whether a checker has found what no stall explains. If the nodes do not recover although nothing
/// stalls them, the run records a violation, so `liveness` and `progress` are not needed for that.
fn has_finding(verdicts: &[(String, Verdict)]) -> bool {
    let mut failed = verdicts.iter().filter(|(_, verdict)| verdict.rank == Rank::Fail);
    failed.any(|(checker, _)| checker != "liveness" && checker != "progress")
}

fn repeats_real(suite: &Suite, arguments: &RealArguments, name: &str, seed: Seed) -> String {
    let mut words = format!("{} {name} --seed {seed}", suite.program("real"));
    for (flag, value) in [("nodes", arguments.nodes), ("seconds", arguments.seconds)] {
        words += &value.map_or(String::new(), |value| format!(" --{flag} {value}"));
    }
    words += if arguments.postgres { " --postgres" } else { "" };
    if let Some(file) = &arguments.pg_config {
        words += &format!(" --pg-config {}", file.display());
    }
    if !arguments.target.is_empty() {
        let sockets = arguments.target.iter().map(|socket| socket.display().to_string());
        words += &format!(" --target {}", sockets.collect::<Vec<String>>().join(","));
    }
    format!("{words}  ({})", suite.build())
}

#[test]
fn canary_a_stall_excuses_no_wrong_answer() {
    let is_finding = |checker: &str| {
        has_finding(&["liveness", checker].map(|it| (it.to_owned(), Verdict::fail("", vec![]))))
    };
    assert!(!is_finding("progress"));
    assert_eq!(["linearizability", "durability", "violations"].map(is_finding), [true; 3]);
}

//! Runs every seed that failed in the past. All must pass. They are listed in
//! chaos/seeds/regressions.txt, one per line:
//!
//! ```text
//! # scenario   seed    # why it is here
//! partitions   0x2a    # acknowledged before persisted, 1a2b3c4
//! ```

use std::collections::BTreeSet;

use pgraft_chaos::plan::{Fault, Plan, Point, RunCase, Step, Target};
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::Seed;
use pgraft_chaos::suite::{RunOutputs, Suite};
use pgraft_judge::Rank;

const FILE: &str = include_str!("../seeds/regressions.txt");

/// A seed that failed in the past.
#[derive(Debug)]
struct Regression {
    scenario: Scenario,
    seed: Seed,
    /// The bug that was found with it.
    why: String,
}

/// Reads a list of regressions. Empty lines and lines that begin with `#` are ignored. The error
/// names the first line that is not `scenario seed # why`, or that repeats an earlier line.
fn parse(text: &str) -> Result<Vec<Regression>, String> {
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    for (place, line) in text.lines().enumerate() {
        let wrong = |why: String| format!("regressions.txt, line {}: {why}", place + 1);
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (run, why) = line.split_once('#').unwrap_or((line, ""));
        let words: Vec<&str> = run.split_whitespace().collect();
        let [scenario, seed] = words[..] else {
            return Err(wrong(format!("\"{}\" is not a scenario and a seed", run.trim())));
        };
        let scenario = Scenario::find(scenario).map_err(|error| wrong(error.to_string()))?;
        let seed: Seed = seed.parse().map_err(|error| wrong(format!("{error}")))?;
        let run = format!("{} {seed}", scenario.name);
        if why.trim().is_empty() {
            return Err(wrong(format!("{run} does not say why it is here (# ...)")));
        }
        if !seen.insert(run.clone()) {
            return Err(wrong(format!("{run} is listed twice")));
        }
        found.push(Regression { scenario, seed, why: why.trim().to_owned() });
    }
    Ok(found)
}

#[test]
fn seeds_that_once_failed_pass() {
    let suite = Suite::new();
    let mut failed = Vec::new();
    for Regression { scenario, seed, why } in parse(FILE).unwrap() {
        println!("run {} --seed {seed}  # {why}", scenario.name);
        let (_, trial) = suite.run_until_struck(&scenario, seed).unwrap();
        if trial.judgement.overall != Rank::Pass {
            println!("{}", trial.judgement);
            failed.push(format!("{} --seed {seed}", scenario.name));
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

#[test]
fn a_line_is_scenario_seed_and_why() {
    let found = parse("# heading\n\ncrashes 7 # lost # twice\n  quiet\t0x10\t#a\n").unwrap();
    let lines = found.iter().map(|one| (&one.scenario.name[..], one.seed.number(), &one.why[..]));
    assert_eq!(lines.collect::<Vec<_>>(), [("crashes", 7, "lost # twice"), ("quiet", 16, "a")]);
}

#[test]
fn canary_errors_name_line_and_value() {
    for (text, why) in [
        ("\ncrashes", "\"crashes\" is not a scenario and a seed"),
        ("\ncrashes 1 2 # a", "\"crashes 1 2\" is not a scenario and a seed"),
        ("\ncrash 1 # a", "there is no scenario \"crash\""),
        ("\ncrashes one # a", "\"one\" is not a seed"),
        ("\ncrashes 1", "crashes 1 does not say why"),
        ("crashes 1 # a\ncrashes 0x1 # b", "crashes 1 is listed twice"),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.starts_with(&format!("regressions.txt, line 2: {why}")), "{error}");
    }
}

/// Faults that a node must notice, each with a scenario that causes them for some seeds.
#[test]
fn a_leader_without_a_working_disk_steps_down() {
    let suite = Suite::new();
    let noticed =
        [("long-queries", "stuck_applier_noticed"), ("hanging-disk", "node_left_hanging_disk")];
    for (name, mark) in noticed {
        let scenario = Scenario::find(name).unwrap();
        let has_mark = |seed| {
            println!("run {name} --seed {seed}");
            let case = suite.case(&scenario, Seed::new(seed));
            suite.run(&scenario, &case, RunOutputs::default()).unwrap().marks.contains_key(mark)
        };
        assert!((1..=20).any(has_mark), "{mark} never happened");
    }
}

/// The checker `faults` requires the rare state of each point.
#[test]
fn the_named_points_reach_their_rare_states() {
    let suite = Suite::new();
    for name in ["late-reads", "migration-races", "idle-timer", "rotten-entries"] {
        let scenario = Scenario::find(name).unwrap();
        let (_, trial) = suite.run_until_struck(&scenario, Seed::new(1)).unwrap();
        assert_eq!(trial.judgement.overall, Rank::Pass, "{}", trial.judgement);
    }
}

#[test]
fn canary_a_run_whose_faults_did_not_strike_does_not_pass() {
    let (suite, target) = (Suite::new(), Target::Leader);
    let crash = |after| Fault::CrashAt { target, point: Point::Disk, after, power: true };
    let cut = |to| Fault::Cut { shape: "partition".to_owned(), pairs: vec![(1, to), (to, 1)] };
    for (name, fault, operations, rank) in [
        ("mid-commit-crash", crash(0), 20, Rank::Pass),
        ("mid-commit-crash", crash(1 << 30), 20, Rank::Unknown),
        ("partitions", cut(2), 20, Rank::Pass),
        ("partitions", cut(99), 20, Rank::Unknown),
        ("partitions", cut(2), 0, Rank::Unknown),
    ] {
        let steps = vec![Step { at_ms: 200, for_ms: 1500, fault }];
        let plan = Plan { steps, operations, clients: 3, safety_ms: 3000 };
        let case = RunCase { scenario: name.to_owned(), seed: 1, plan };
        let trial = suite.run(&Scenario::find(name).unwrap(), &case, RunOutputs::default());
        let judgement = suite.judge(&trial.unwrap().history).unwrap();
        assert_eq!(judgement.overall, rank, "{}\n{judgement}", case.plan);
    }
}

//! All checkers on the variants of one machine: each must pass the correct ones, find the mistakes
//! with few commands, and say what never ran.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

#[expect(dead_code, reason = "other tests use the rest")]
mod home;

use std::sync::LazyLock;
use std::time::Duration;

use pgraft_chaos::judging::TIMER;
use pgraft_chaos::modules::Modules;
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::Seed;
use pgraft_chaos::suite::Suite;
use pgraft_chaos::workload::Custom;
use pgraft_check::candidate::Candidate;
use pgraft_check::check::sequences;
use pgraft_check::check::shortest::Reducer;
use pgraft_check::generator::Rounds;
use pgraft_check::operations::Operations;
use pgraft_check::test::log::Log;
use pgraft_check::test::{hosts, upgrade};
use pgraft_check::verdicts::Part;
use pgraft_judge::Rank;
use pgraft_model::bounds::Bounds;
use pgraft_model::machine::{self, INVARIANT, RESTS, Subject};
use pgraft_model::report::{End, Expected};

use self::home::Home;

const SEED: Seed = Seed::new(7);
const ISSUE: &str = "json = { issue = 5 }";
const REDEEM: &str = "json = { redeem = '{reply.id}', token = '{reply.token}' }";

static MODULE: LazyLock<Candidate> = LazyLock::new(|| build("1, 1]"));

/// `factors` are those of the stored and of the paid worth.
fn build(factors: &str) -> Candidate {
    let home = Home::new();
    home.write("built/machine.js", include_str!("findings/machine.js"));
    home.edit("built/machine.js", "1, 1]", factors);
    home.build("built")
}

fn operations(variant: &str, commands: &[&str]) -> Operations {
    let head = format!("machine = 'built'\nconfig = {{ variant = '{variant}' }}");
    let text = [&[&*head], commands].concat().join("\n[[operation]]\ncall = 'command'\n");
    Operations { path: "operations.toml".into(), templates: Custom::parse(&text).unwrap() }
}

fn rounds(count: u64) -> Rounds {
    Rounds { least: count, most: count, time: Duration::ZERO }
}

fn sequences(operations: &Operations, count: u64) -> Part {
    let reducer = Reducer::new(&MODULE.function, operations, SEED, true).unwrap();
    let part = sequences::check(&reducer, operations, SEED, rounds(count), "").unwrap();
    println!("{}\n{}", part.says, part.detail.join("\n"));
    part
}

#[test]
fn correct_timers_pass_and_gaps_are_named() {
    let refused = "the machine never accepted operation 3 ({\"issue\":0})";
    for (variant, more, gap) in [
        ("periodic", ISSUE, ""),
        ("strict", "json = { issue = 0 }", refused),
        ("plain", "text = '{reply.no}'", "the machine never got operation 3 ({reply.no})"),
        ("busy", ISSUE, "the timer was still due after 500 wake-ups in a row"),
    ] {
        let operations = operations(variant, &[ISSUE, REDEEM, more]);
        assert_eq!(sequences(&operations, 3).rank, Rank::Pass, "{variant}");
        assert_eq!(operations.templates.evidence.gaps().concat(), gap);
    }
}

#[test]
fn canary_mistakes_are_found_and_reduced() {
    let guess = "json = { redeem = '{random 5..9}' }";
    for (variant, redeem, says, last_ms) in [
        ("restless", REDEEM, "the timer never rests after 1 command:", 7321),
        ("failing", REDEEM, "after 1 command: the wake-up failed: not today", 7321),
        ("boundary", REDEEM, "after 2 commands: redeemed too late", 7321),
        ("kept", REDEEM, "after 3 commands: redeemed twice", 0),
        ("kept", guess, "after 3 commands: redeemed twice", 0),
    ] {
        let part = sequences(&operations(variant, &[ISSUE, redeem]), 75);
        assert!(part.rank == Rank::Fail && part.says.contains(says), "{part:?}");
        let last = part.detail.iter().rfind(|it| it.ends_with(" ms)")).unwrap();
        assert!(last.ends_with(&format!("+{last_ms} ms)")), "{part:?}");
    }
}

#[test]
fn the_model_completes_with_a_periodic_timer_and_finds_wrong_ones() {
    for (variant, expected) in [
        ("periodic", Expected::Holds),
        ("strict", Expected::Holds),
        ("restless", Expected::Refuted(RESTS)),
        ("boundary", Expected::Refuted(INVARIANT)),
    ] {
        let client = [r#"{"issue":0}"#, r#"{"issue":5}"#, r#"{"redeem":1}"#].map(Vec::from);
        let operations = operations(variant, &[ISSUE]);
        let subject = Subject::new(&MODULE.module, operations.config(), vec![client.into()]);
        let subject = subject.unwrap().without_hosts().repeating(0);
        let report = machine::check(variant, subject, &Bounds::everything(1));
        assert!(report.end == End::Complete || !report.refuted.is_empty(), "{report}");
        report.verdict(expected).unwrap();
    }
}

#[test]
#[ignore = "compiles QuickJS several times; scripts/test --all runs it"]
fn canary_an_upgrade_is_compared_on_commands_with_tokens() {
    let upgrade = |new: &Candidate, commands: &[&str]| {
        let operations = operations("plain", commands);
        upgrade::check([&MODULE, new], &operations, SEED, rounds(2), 60, "").unwrap()
    };
    let same = upgrade(&MODULE, &[ISSUE, REDEEM, "text = '{reply.no}'"]);
    assert_eq!(same.rank, Rank::Pass, "{same:?}");
    assert_eq!(same.gaps, ["in the upgrade the machine never got operation 3 ({reply.no})"]);
    for (factors, cause) in [("100, 1]", 0), ("1, 100]", 1)] {
        let (new, mut commands) = (build(factors), [ISSUE, REDEEM]);
        let part = upgrade(&new, &commands);
        assert!(part.rank == Rank::Fail && part.says.contains("gives {\"paid\":500}"), "{part:?}");
        let declared = format!("{}\nchanged_in = '{}'", commands[cause], new.manifest().version);
        commands[cause] = &declared;
        let part = upgrade(&new, &commands);
        assert!(part.rank == Rank::Pass && part.gaps.is_empty(), "{part:?}");
    }
    // No reply to a command shows these differences.
    let issue_and_count = format!("{ISSUE}\n[[operation]]\ncall = 'query'\njson = {{}}");
    let new = build("1, 100]");
    for (variant, rank, gap) in [
        ("plain", Rank::Pass, ""),
        ("forgetful", Rank::Fail, ""),
        ("draining", Rank::Fail, ""),
        ("sending", Rank::Pass, "in the upgrade the machine sends other commands"),
        ("emitting", Rank::Pass, "in the upgrade the machine emits other events"),
    ] {
        let operations = operations(variant, &[&issue_and_count]);
        let part = upgrade::check([&MODULE, &new], &operations, SEED, rounds(2), 60, "").unwrap();
        assert_eq!((part.rank, &*part.gaps.concat()), (rank, gap), "{variant}: {part:?}");
    }
}

#[test]
#[ignore = "simulates clusters with QuickJS; scripts/test --all runs it"]
fn hosts_and_clusters_give_the_same_inputs_and_verdicts() {
    let log = Log::generate(&MODULE, &operations("plain", &[ISSUE, REDEEM]), SEED, 200).unwrap();
    for part in hosts::check(&MODULE, &log, "").unwrap() {
        assert_eq!(part.rank, Rank::Pass, "{part:?}");
    }
    for (variant, rank) in
        [("strict", Rank::Pass), ("restless", Rank::Fail), ("failing", Rank::Fail)]
    {
        let modules = Modules::with("built", &MODULE.module.component, &MODULE.module.compiled);
        let suite = Suite::of(modules.unwrap(), operations(variant, &[ISSUE, REDEEM]).templates);
        let (_, trial) = suite.run_until_struck(&Scenario::find("quiet").unwrap(), SEED).unwrap();
        let timer = trial.judgement.verdict(TIMER).map(|it| it.rank);
        assert_eq!((trial.judgement.overall, timer), (rank, Some(rank)), "{}", trial.judgement);
    }
}

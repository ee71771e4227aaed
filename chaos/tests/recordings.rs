//! Records the nodes of simulated runs with crashes, power failures, partitions, snapshots and
//! membership changes. A fresh replica must give the same outputs for the same inputs.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;

use pgraft_chaos::judging::recordings::{is_recording, replay_file, replay_folder};
use pgraft_chaos::plan::draw;
use pgraft_chaos::scenario::Scenario;
use pgraft_chaos::seed::Seed;
use pgraft_chaos::sim;
use pgraft_replay::{RecordContent, Recorder, Records, ReplayError, ReplayErrorKind, Report};
use pgraft_replica::Input;
use tempfile::TempDir;

/// Runs a scenario, records its nodes and replays the recordings. Returns the sum of all reports.
fn recorded(name: &str, seed: u64, folder: &Path) -> Report {
    println!("reproduce: pgraft-chaos run {name} --seed {seed} --record FOLDER");
    let (scenario, seed) = (Scenario::find(name).unwrap(), Seed::new(seed));
    let plan = draw::plan(&scenario, seed);
    let input = sim::RunInput {
        scenario: &scenario,
        seed,
        plan: &plan,
        load: draw::load(&scenario, seed),
        commit: String::new(),
        history: None,
        logs: false,
        record: Some(folder),
        custom_machine: None,
    };
    sim::run(&input).unwrap();
    let mut sum = Report::default();
    for replayed in replay_folder(folder).unwrap() {
        println!("{replayed}");
        let report = replayed.outcome.unwrap_or_else(|stopped| panic!("{stopped}"));
        sum.runs += report.runs;
        sum.ended += report.ended;
        sum.steps += report.steps;
    }
    sum
}

#[test]
#[ignore = "slow, and the canary also replays; scripts/test --all runs it"]
fn simulated_nodes_replay_alike() {
    let mut killed = 0;
    for (name, seed) in [
        ("crashes", 1),
        ("power-loss", 3),
        ("partitions", 4),
        ("membership", 5),
        ("snapshots", 6),
        ("everything", 7),
    ] {
        let folder = TempDir::new().unwrap();
        let sum = recorded(name, seed, folder.path());
        assert!(sum.ended >= 3 && sum.steps > 1000, "{name}: {sum}");
        killed += sum.runs - sum.ended;
    }
    assert!(killed > 5, "hardly any node was killed: {killed}");
}

/// Changes one client command in a recording, with valid checksums. The replay must notice it at
/// the first entry of the node that proposed the command.
#[test]
fn canary_an_altered_command_is_noticed() {
    let folder = TempDir::new().unwrap();
    recorded("quiet", 8, folder.path());
    let mut noticed = 0;
    for node in 1..=3 {
        let file = folder.path().join(format!("n{node}.record"));
        assert!(is_recording(&file).unwrap());
        let bytes = fs::read(&file).unwrap();
        let (mut records, mut copy) = (Records::open(&bytes[..]).unwrap(), Recorder::new());
        let mut altered = None;
        while let Some(mut record) = records.read_next().unwrap() {
            if let RecordContent::Step(step) = &mut record.content
                && let Input::Propose(proposals) = &mut step.input
                && !step.view.is_empty()
                && altered.is_none()
            {
                proposals[0].command = b"another command".to_vec().into();
                altered = Some(record.number);
            }
            copy.append_record(&record.content);
        }
        let Some(altered) = altered else { continue };
        fs::write(&file, copy.take()).unwrap();
        let Err(stopped) = replay_file(&file).unwrap().outcome else { panic!("not noticed") };
        let ReplayError { why: ReplayErrorKind::Different(difference), .. } = *stopped else {
            panic!("{stopped}")
        };
        println!("{difference}");
        assert_eq!(difference.record, altered);
        assert!(difference.to_string().contains("another command"));
        noticed += 1;
    }
    assert!(noticed > 0, "no node became leader");
}

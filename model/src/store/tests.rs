//! Runs every model of the store within its default bounds, and tests the parts of the model.

use pgraft_sim_disk::{Image, LossOutcome, SimDisk};

use super::node::{self, PlantedBug};
use super::properties::AGREES;
use super::run::{FailingCall, Process, Step};
use super::spec::{Found, FoundLog, Op, Spec};
use super::state::{Faults, StoreModel};
use super::{models, power_loss};
use crate::bounds::Bounds;
use crate::report::{End, Expected};
use crate::search;

/// Checks a model within its default bounds.
fn check_model(name: &str) -> String {
    let model = models().into_iter().find(|model| model.name == name).unwrap();
    model.assert_expected_result().to_string()
}

#[test]
fn store_survives_every_power_loss() {
    check_model("store");
}

#[test]
fn store_survives_power_losses_in_its_starts() {
    check_model("store-starts");
}

#[test]
fn store_survives_failed_calls_full_disks_and_killed_processes() {
    check_model("store-errors");
}

#[test]
fn store_survives_long_walks() {
    check_model("store-walks");
}

/// Tries the faults at each call of a path that has every operation before and after a snapshot.
fn check_long_path(faults: Faults, bug: PlantedBug, expected: Expected) {
    use Op::*;
    let path = &[
        Vote, Extend, Extend, Append, Apply, Vote, Overwrite, Extend, Append, Apply, Checkpoint,
        Append, Commit, Apply, Restart, Idle, Checkpoint, Idle, Vote, Install, Extend, Append,
        Apply, Overwrite, Commit, Apply, Checkpoint, Append, Commit, Apply, Checkpoint, Idle,
        Restart, Vote, Restart,
    ];
    let model = StoreModel { faults, bug, entries_max: u64::MAX, term_max: u64::MAX, path };
    let report = search::run("", model, &Bounds::to_depth(1, path.len() + super::ERRORS_DEPTH));
    report.verdict(expected).unwrap_or_else(|what| panic!("{what}\n{report}"));
    assert!(report.finished() || report.end == End::Refuted, "{report}");
}

/// In the C extension, files were not synced, and a node could forget its vote.
#[test]
fn a_long_path_survives_a_power_loss_at_every_call() {
    check_long_path(Faults::Power { prefixes_only: false }, PlantedBug::None, Expected::Holds);
}

#[test]
fn a_long_path_survives_a_failure_and_a_kill_at_every_call() {
    let faults = Faults::Errors { successful_steps: usize::MAX };
    check_long_path(faults, PlantedBug::None, Expected::Holds);
}

#[test]
fn canary_the_long_path_finds_lost_entries() {
    use PlantedBug::{EarlyAcknowledgement, SynchronousNormal, TruncatesAboveDurable};
    for bug in [SynchronousNormal, EarlyAcknowledgement, TruncatesAboveDurable] {
        check_long_path(Faults::Power { prefixes_only: true }, bug, Expected::Refuted(AGREES));
    }
}

#[test]
fn canary_commit_without_sync_is_refuted() {
    let shown = check_model("store-canary-normal");
    assert!(shown.contains("raft.db-wal"), "{shown}");
}

#[test]
fn canary_early_acknowledgement_is_refuted() {
    check_model("store-canary-early");
}

#[test]
fn canary_applied_index_outside_the_transaction_is_refuted() {
    let shown = check_model("store-canary-outside");
    assert!(shown.contains("the state says it has applied"), "{shown}");
}

#[test]
fn canary_truncation_above_durable_state_is_refuted() {
    check_model("store-canary-truncation");
}

#[test]
fn canary_snapshot_installed_too_early_is_refuted() {
    check_model("store-canary-install");
}

#[test]
fn canary_wrong_specification_is_refuted() {
    check_model("store-canary-spec");
}

/// A canary for the simulated power losses: without them, a missing sync is not noticed.
#[test]
fn canary_without_power_losses_a_missing_sync_goes_unseen() {
    let bounds = Bounds::to_depth(1, 1);
    let faults = Faults::Power { prefixes_only: true };
    let stores = StoreModel {
        faults,
        bug: PlantedBug::SynchronousNormal,
        entries_max: 5,
        term_max: 3,
        path: &[],
    };
    let report = search::run("", stores, &bounds);
    assert!(report.refuted.is_empty(), "{report}");
}

/// The disk images between the calls of a step after some appends.
fn moments(appends: usize, bug: PlantedBug) -> Vec<Image> {
    let sim = SimDisk::new(1);
    node::create(&sim);
    let base = sim.image().settled();
    let steps = vec![Step { op: Op::Append, full_at: None }; appends];
    let process = Process { base: &base, allowed: &[Spec::new()], steps: &steps, bug };
    let ended = process.step(Step { op: Op::Vote, full_at: None });
    ended.moments.into_iter().map(|moment| moment.image).chain([ended.image]).collect()
}

#[test]
fn power_loss_tries_all_subsets_of_few_writes_and_torn_pages() {
    let page = |image: &Image| image.unsynced().iter().any(|one| one.what.sectors() > 8);
    let images = moments(1, PlantedBug::None);
    let image = images.iter().find(|image| page(image) && image.unsynced().len() < 5).unwrap();
    let unsynced = image.unsynced();
    let all: Vec<Vec<LossOutcome>> = power_loss::outcomes(image, false);
    for set in 0..1 << unsynced.len() {
        let kept = |place: usize| {
            if set >> place & 1 == 1 { LossOutcome::Kept } else { LossOutcome::Lost }
        };
        let subset: Vec<LossOutcome> = (0..unsynced.len()).map(kept).collect();
        assert!(all.contains(&subset), "{subset:?} is not among {all:?}");
    }
    for (place, _) in unsynced.iter().enumerate().filter(|(_, one)| one.what.sectors() > 1) {
        for mask in [0x00ff, 0xff00, 0x5555] {
            let torn = |outcomes: &&Vec<LossOutcome>| outcomes[place] == LossOutcome::Torn(mask);
            assert!(all.iter().filter(torn).count() > 0, "write {place} is not torn {mask:#x}");
        }
    }
    assert!(power_loss::outcomes(image, true).len() < all.len());
}

#[test]
fn power_loss_tries_representative_subsets_of_many_writes() {
    let images = moments(4, PlantedBug::SynchronousNormal);
    let image = images.last().unwrap();
    let count = image.unsynced().len();
    let found = power_loss::outcomes(image, false);
    println!("{} fates of {count} writes", found.len());
    assert!(count > 15 && (60..400).contains(&found.len()));
    assert!(found.iter().all(|outcomes| outcomes.len() == count));
    for fate in [LossOutcome::Lost, LossOutcome::Kept] {
        assert!(found.contains(&vec![fate; count]));
    }
}

#[test]
fn every_failed_call_of_every_operation_ends_the_process() {
    let sim = SimDisk::new(1);
    node::create(&sim);
    let base = sim.image().settled();
    let steps = [Op::Extend, Op::Append].map(|op| Step { op, full_at: None });
    let allowed = [Spec::new()];
    let process = Process { base: &base, allowed: &allowed, steps: &steps, bug: PlantedBug::None };
    for op in [Op::Vote, Op::Apply, Op::Install, Op::Restart] {
        let count = |failing: fn(u64) -> FailingCall| {
            let dead = |at: &u64| {
                let dead = process.fail(op, failing(*at));
                dead.map(|dead| dead.map(|_| ()).unwrap_or_else(|what| panic!("{what}"))).is_some()
            };
            (0..).take_while(dead).count()
        };
        let (writes, syncs) = (count(FailingCall::Write), count(FailingCall::Sync));
        println!("{op:?}: {writes} writes, {syncs} syncs");
        assert!(writes > 0 && (syncs > 0 || op == Op::Apply));
    }
}

type Change<'a> = &'a dyn Fn(&mut Found, &mut FoundLog);

fn found(spec: &Spec) -> Found {
    let truncated = spec.truncated_min;
    let log = FoundLog {
        term: spec.term,
        vote: spec.vote,
        commit: spec.commit,
        generation: spec.generation,
        truncated: (truncated, spec.term_at(truncated)),
    };
    let tail = (truncated + 1..=spec.last()).map(|index| (index, spec.term_at(index))).collect();
    Found { log: Some(log), tail, applied: (spec.applied, spec.term_at(spec.applied)) }
}

#[test]
fn specification_accepts_only_the_expected_content() {
    let ops = [Op::Extend, Op::Append, Op::Apply, Op::Vote, Op::Overwrite, Op::Checkpoint];
    let spec = ops.iter().fold(Spec::new(), |spec, op| spec.after(*op));
    assert_eq!(format!("{spec:?}"), "t3 v0 c2 log [1, 1, 3] truncated 0..=2 applied 2..=2 gen 0");
    let good = found(&spec);
    assert_eq!(spec.check(&good).unwrap().truncated_max, 0);
    let changed = |change: Change<'_>| {
        let (mut found, mut log) = (good.clone(), good.log.unwrap());
        change(&mut found, &mut log);
        found.log = Some(log);
        spec.check(&found)
    };
    // The log may be truncated up to the requested index and not further.
    let cut = changed(&|found, log| {
        found.tail.drain(..2);
        log.truncated = (2, 1);
    });
    assert_eq!(cut.unwrap().truncated_min, 2);
    let wrong: [Change<'_>; 8] = [
        &|_, log| log.vote = 1,
        &|_, log| log.term = 2,
        &|_, log| log.commit = 3,
        &|_, log| log.generation = 1,
        &|_, log| log.truncated = (3, 3),
        &|found, _| found.tail.truncate(2),
        &|found, _| found.tail[2].1 = 1,
        &|found, _| found.applied = (1, 1),
    ];
    for (case, change) in wrong.iter().enumerate() {
        assert!(changed(change).is_err(), "case {case}");
    }
}

//! Tests of a power loss at every call. Acknowledged data must survive, the hard state must never
//! go back, and exactly one state.db must match the log.
//!
//! A run carries out the steps of a workload like a driver, on a disk that freezes at its k-th
//! call. Then the power fails. The test compares what the next start finds with what the run
//! acknowledged. Canary tests plant bugs in the test driver or the disk, and check that this
//! comparison finds them.

mod acknowledged;
mod node;
mod steps;

use pgraft_sim_disk::{Failure, SimDisk};

use acknowledged::Acknowledged;
use node::{Bug, Node, Peer, recover};
use steps::{Step, random_workload, workload};

/// How a run ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CrashKind {
    PowerLoss,
    /// The process crashes, a new one reads the page cache, and then the power fails.
    ProcessThenPower,
    /// One call fails instead of the disk freezing. The rest is like `ProcessThenPower`. A failed
    /// sync has lost its pages, and no later sync reports this.
    FailedCall,
}

/// The inputs of a run.
struct Plan<'a> {
    steps: &'a [Step],
    peer: &'a Peer,
    bug: Bug,
}

/// Runs the workload on a disk that fails at call `at`. Returns `Err` with a description if a
/// guarantee was violated, and `Ok(false)` if the workload ended before that call.
fn run(seed: u64, at: u64, end: CrashKind, plan: &Plan<'_>) -> Result<bool, String> {
    let Plan { bug, .. } = *plan;
    let disk = SimDisk::new(seed ^ (at << 20));
    if bug == Bug::WalNotSynced {
        disk.defer_syncs("/node/raft.db-wal", "/node/raft.db");
    }
    match end {
        CrashKind::FailedCall => disk.fail_in(at, Failure::Io),
        CrashKind::PowerLoss | CrashKind::ProcessThenPower => disk.freeze_in(at),
    }
    let mut acknowledged = Acknowledged::default();
    let crashed = drive(&disk, plan, &mut acknowledged).is_err();
    let reached = match end {
        CrashKind::FailedCall => !disk.has_planned_failure(),
        CrashKind::PowerLoss | CrashKind::ProcessThenPower => disk.frozen(),
    };
    assert!(reached || !crashed, "a run ends only with the disk: {acknowledged:?}");
    if crashed && end != CrashKind::PowerLoss {
        disk.process_crash();
        if let Some(found) = recover(&disk)? {
            acknowledged.check(&found)?;
            // A node may tell others what it found at its start, so this must be durable.
            acknowledged.settle(&found);
        }
    }
    disk.power_loss();
    let first = recover(&disk)?;
    match &first {
        Some(found) => acknowledged.check(found)?,
        None if acknowledged.created() => return Err("the log is gone".to_owned()),
        None => {}
    }
    disk.power_loss();
    let second = recover(&disk)?;
    match (&first, &second) {
        (Some(first), Some(second)) => {
            acknowledged.settle(first);
            acknowledged.check(second)?;
        }
        (Some(_), None) => return Err("the log is gone after a second power loss".to_owned()),
        (None, _) => {}
    }
    Ok(reached)
}

fn drive(disk: &SimDisk, plan: &Plan<'_>, acknowledged: &mut Acknowledged) -> Result<(), String> {
    let mut node = Node::create(disk, plan.bug, acknowledged)?;
    for step in plan.steps {
        node.execute(step, plan.peer, acknowledged)?;
    }
    Ok(())
}

/// Repeats the workload with a failure at each of its calls. Returns the number of calls, or a
/// description of the violated guarantee.
fn explore(seed: u64, end: CrashKind, bug: Bug, steps: &[Step]) -> Result<u64, String> {
    let peer = Peer::new();
    let plan = Plan { steps, peer: &peer, bug };
    let mut at = 0;
    while run(seed, at, end, &plan)
        .map_err(|broken| format!("seed {seed}, disk ends at call {at}: {broken}"))?
    {
        at += 1;
    }
    Ok(at)
}

/// In the C extension, files were not synced, and a node could forget its vote.
#[test]
fn power_loss_at_every_call_loses_nothing_acknowledged() {
    for seed in 1..=4 {
        let calls = explore(seed, CrashKind::PowerLoss, Bug::None, &workload()).unwrap();
        assert!(calls > 150, "the workload has only {calls} calls");
    }
}

#[test]
fn data_recovered_from_the_page_cache_is_made_durable() {
    for seed in 11..=12 {
        explore(seed, CrashKind::ProcessThenPower, Bug::None, &workload()).unwrap();
    }
}

#[test]
fn any_failed_call_ends_the_process_and_nothing_acknowledged_is_lost() {
    for seed in 31..=32 {
        explore(seed, CrashKind::FailedCall, Bug::None, &workload()).unwrap();
    }
}

#[test]
fn random_workloads_survive_power_loss_at_every_call() {
    for seed in 100..109 {
        let steps = random_workload(seed);
        let end = [CrashKind::PowerLoss, CrashKind::ProcessThenPower, CrashKind::FailedCall]
            [(seed % 3) as usize];
        if let Err(broken) = explore(seed, end, Bug::None, &steps) {
            panic!("{broken}\n{steps:#?}");
        }
    }
}

#[test]
fn workload_covers_every_kind_of_call() {
    let disk = SimDisk::new(3);
    let mut acknowledged = Acknowledged::default();
    let (steps, peer) = (workload(), Peer::new());
    let plan = Plan { steps: &steps, peer: &peer, bug: Bug::None };
    drive(&disk, &plan, &mut acknowledged).unwrap();
    println!("{} calls, {} syncs", disk.calls(), disk.syncs());
    assert!(disk.syncs() > 30, "{} syncs", disk.syncs());
    assert_eq!(disk.files().iter().filter(|name| name.ends_with(".db")).count(), 2);
    disk.power_loss();
    let found = recover(&disk).unwrap().unwrap();
    acknowledged.check(&found).unwrap();
    assert_eq!(found.generation(), 1);
    assert!(found.truncated() > node::SNAPSHOT_INDEX, "the log was truncated after the snapshot");
}

fn first_violation(end: CrashKind, bug: Bug) -> String {
    (1..=10)
        .find_map(|seed| explore(seed, end, bug, &workload()).err())
        .expect("the planted bug is caught")
}

#[test]
fn canary_log_without_sync_at_commit_is_caught() {
    let broken = first_violation(CrashKind::PowerLoss, Bug::WalNotSynced);
    assert!(broken.contains("entries") || broken.contains("hard state"), "{broken}");
}

#[test]
fn canary_acknowledgement_before_commit_is_caught() {
    let broken = first_violation(CrashKind::PowerLoss, Bug::AcknowledgesBeforeCommit);
    assert!(broken.contains("entries") || broken.contains("hard state"), "{broken}");
}

#[test]
fn canary_truncation_above_durable_state_is_caught() {
    let broken = first_violation(CrashKind::PowerLoss, Bug::TruncatesAboveDurable);
    assert!(broken.contains("truncated"), "{broken}");
}

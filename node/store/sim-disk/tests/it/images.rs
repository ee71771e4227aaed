//! Tests of disk images and counters.

use pgraft_sim_disk::{Call, Change, LossOutcome, SimDisk};
use pgraft_store::LogStore;

use crate::log;

#[test]
fn older_disk_comes_back_as_it_was() {
    let sim = SimDisk::new(1);
    let mut store = log::appended(&sim, 3);
    let older = sim.image();
    (4..=6).for_each(|index| log::append(&mut store, index).unwrap());
    sim.restore(&older);
    assert!(log::append(&mut store, 7).is_err(), "a process does not survive its disk");
    drop(store);
    assert_eq!(sim.image(), older);
    assert_eq!(log::recover(&sim).unwrap(), 3);
}

/// Checks what a commit guarantees, for every combination of surviving writes. Before the sync of
/// the commit, the new entry may be present or missing. After the sync, it is always present.
#[test]
fn log_recovers_from_any_subset_of_the_writes_of_a_commit() {
    let sim = SimDisk::new(1);
    drop(log::appended(&sim, 2));
    let before = sim.image().settled();
    let (mut images, mut third) = (0, 0);
    for calls in 0.. {
        sim.restore(&before);
        let mut store = LogStore::open(&log::on(&sim)).unwrap().0;
        sim.freeze_in(calls);
        let acknowledged = log::append(&mut store, 3).is_ok();
        let reached = sim.frozen();
        sim.freeze();
        drop(store);
        let image = sim.image();
        let unsynced = image.unsynced();
        assert!(unsynced.len() <= 8, "{unsynced:?}");
        if acknowledged {
            assert!(unsynced.iter().all(|one| one.what == Change::Create), "{unsynced:?}");
        }
        for mask in 0..1_u32 << unsynced.len() {
            let outcomes: Vec<LossOutcome> = (0..unsynced.len())
                .map(
                    |place| {
                        if mask >> place & 1 == 1 { LossOutcome::Kept } else { LossOutcome::Lost }
                    },
                )
                .collect();
            sim.restore(&image.after_power_loss(&outcomes));
            let found = log::recover(&sim).unwrap();
            assert!(
                found == 3 || !acknowledged && found == 2,
                "call {calls}, {outcomes:?}: {found}"
            );
            images += 1;
            third += u32::from(found == 3);
        }
        if !reached {
            break;
        }
    }
    println!("{images} images, the entry under way was in {third}");
    assert!(images > 20 && third > 1 && third < images);
}

#[test]
fn a_commit_takes_a_few_writes_and_one_sync() {
    let sim = SimDisk::new(1);
    let mut store = log::appended(&sim, 3);
    let before = sim.counters();
    log::append(&mut store, 4).unwrap();
    let after = sim.counters();
    assert_eq!(after.syncs - before.syncs, 1, "{before:?} {after:?}");
    assert!(after.writes - before.writes >= 2, "{before:?} {after:?}");
}

/// A single run with recorded moments gives the same disks as one run per frozen call.
#[test]
fn recorded_moments_are_the_disks_that_a_freeze_leaves() {
    let sim = SimDisk::new(1);
    drop(log::appended(&sim, 2));
    let before = sim.image().settled();
    let open = |sim: &SimDisk| {
        sim.restore(&before);
        LogStore::open(&log::on(sim)).unwrap().0
    };
    let mut store = open(&sim);
    sim.record_moments();
    log::append(&mut store, 3).unwrap();
    let moments = sim.take_moments();
    assert_eq!(moments.last().unwrap().call, Call::Sync);
    for (at, moment) in moments.iter().enumerate() {
        let mut store = open(&sim);
        sim.freeze_in(at as u64);
        log::append(&mut store, 3).unwrap_err();
        sim.freeze();
        // The images differ only in the salts of the WAL.
        assert_eq!(sim.image().unsynced(), moment.image.unsynced(), "call {at}");
        assert_eq!(sim.image().files(), moment.image.files(), "call {at}");
    }
    assert!(sim.take_moments().is_empty());
}

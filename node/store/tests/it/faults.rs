//! Tests of disk failures. A fault disables a store, but a full disk does not. Also counts fsyncs.

use pgraft_replica::Index;
use pgraft_sim_disk::{Call, Failure, SimDisk};
use pgraft_store::{
    Checkpointer, Disk, Fault, LogStore, SnapshotSink, SnapshotSource, StateStore,
    remove_other_generations,
};

use crate::fixtures::{commit_row, entries, entry, hard, identity, meta, task};

fn log_on(sim: &SimDisk) -> (Disk, LogStore) {
    let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
    LogStore::create(&disk, &identity(), b"genesis").unwrap();
    let store = LogStore::open(&disk).unwrap().0;
    (disk, store)
}

#[test]
fn steady_write_costs_one_sync_and_waiting_tasks_share_it() {
    let sim = SimDisk::new(1);
    let (_, mut store) = log_on(&sim);
    store.write(&[task(entries(1..=1, 1), Some(hard(1, 0, 0)))]).unwrap();
    for round in 0..200_u64 {
        let first = 2 + 3 * round;
        let before = sim.syncs();
        let tasks: Vec<_> = (first..first + 3)
            .map(|index| task(vec![entry(index, 1, &[7; 300])], Some(hard(1, 0, index - 1))))
            .collect();
        store.truncate_up_to(Index((first - 1).saturating_sub(50)));
        store.write(&tasks).unwrap();
        assert_eq!(sim.syncs() - before, 1, "round {round}");
    }
    let before = (sim.syncs(), sim.calls());
    store.write(&[task(Vec::new(), None)]).unwrap();
    assert_eq!((sim.syncs(), sim.calls()), before, "an empty write costs nothing");
}

#[test]
fn state_commits_without_sync() {
    let sim = SimDisk::new(2);
    let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
    let mut state = StateStore::open(&disk, 0).unwrap();
    let mut checkpointer = Checkpointer::open(&disk, 0).unwrap();
    let mut before = 0;
    for applied in 1..=100 {
        if applied == 2 {
            // SQLite syncs the header once when it restarts a WAL.
            before = sim.syncs();
        }
        commit_row(&mut state, &[1], &[applied as u8], applied);
    }
    assert_eq!(sim.syncs(), before);
    assert_eq!(checkpointer.run().unwrap(), Index(100));
    assert!((1..=3).contains(&(sim.syncs() - before)), "{} syncs", sim.syncs() - before);
}

/// Makes each call of a write fail, one per run.
#[test]
fn failed_write_or_sync_ends_the_use_of_the_log() {
    for call in 0.. {
        let sim = SimDisk::new(call);
        let (disk, mut store) = log_on(&sim);
        store.write(&[task(entries(1..=2, 1), Some(hard(1, 2, 1)))]).unwrap();
        let calls = sim.calls();
        sim.fail_in(call, Failure::Io);
        let next = task(entries(3..=4, 1), Some(hard(1, 2, 2)));
        let outcome = store.write(std::slice::from_ref(&next));
        if outcome.is_ok() {
            assert!(call >= 3, "a write has a header, pages and a sync, not {call} calls");
            break;
        }
        assert!(matches!(outcome, Err(Fault::Io { .. })), "{outcome:?}");
        // The store must not use the disk again, not even when it is dropped.
        let calls_at_fault = sim.calls();
        assert!(calls_at_fault > calls);
        let again = store.write(&[next]);
        assert!(matches!(again, Err(Fault::Broken { .. })), "{again:?}");
        assert!(matches!(store.idle(), Err(Fault::Broken { .. })));
        assert!(matches!(store.tail(Index(0), 10), Err(Fault::Broken { .. })));
        drop(store);
        assert_eq!(sim.calls(), calls_at_fault, "closing wrote to a disk that failed");
        // A restart must report only data that it has made durable itself.
        sim.process_crash();
        let (store, opened) = LogStore::open(&disk).unwrap();
        drop(store);
        sim.power_loss();
        let (_, later) = LogStore::open(&disk).unwrap();
        assert_eq!((opened.last, opened.hard_state), (later.last, later.hard_state));
        assert!(later.last >= Index(2));
    }
}

#[test]
fn failed_call_ends_the_use_of_the_state() {
    for call in 0..40 {
        let sim = SimDisk::new(call);
        let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
        let mut state = StateStore::open(&disk, 0).unwrap();
        sim.fail_in(call, Failure::Io);
        let mut apply = || -> Result<(), Fault> {
            state.begin()?;
            state.put(1, b"key", &[5; 9_000])?;
            state.set_meta(meta(1, 1));
            state.commit()
        };
        let Err(fault) = apply() else {
            assert!(call > 3, "a commit has more than {call} calls");
            return;
        };
        assert!(matches!(fault, Fault::Io { .. }), "{fault:?}");
        assert!(matches!(state.get(1, b"key"), Err(Fault::Broken { .. })));
    }
    panic!("the workload has more than 40 calls");
}

#[test]
fn full_disk_leaves_the_log_usable_once_there_is_space() {
    let sim = SimDisk::new(4);
    let (disk, mut store) = log_on(&sim);
    store.write(&[task(entries(1..=2, 1), Some(hard(1, 2, 1)))]).unwrap();
    sim.set_capacity(Some(120_000));
    let big = task(vec![entry(3, 1, &[1; 500_000])], Some(hard(1, 2, 2)));
    for _ in 0..3 {
        let outcome = store.write(std::slice::from_ref(&big));
        assert!(outcome.as_ref().is_err_and(Fault::is_full), "{outcome:?}");
    }
    assert_eq!(store.tail(Index(0), 0).unwrap().len(), 2);
    sim.set_capacity(None);
    store.write(&[big]).unwrap();
    drop(store);
    sim.power_loss();
    let (_, opened) = LogStore::open(&disk).unwrap();
    assert_eq!((opened.last, opened.hard_state), (Index(3), hard(1, 2, 2)));
}

#[test]
fn full_disk_undoes_a_transaction_of_the_state() {
    let sim = SimDisk::new(5);
    let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
    let mut state = StateStore::open(&disk, 0).unwrap();
    commit_row(&mut state, b"small", b"1", 1);
    let digest = state.digest(1);
    // The transaction is larger than the page cache, so the disk is full before the commit.
    sim.set_capacity(Some(4 << 20));
    let apply = |state: &mut StateStore| -> Result<(), Fault> {
        state.begin()?;
        for key in 0..20_u8 {
            state.savepoint()?;
            state.put(1, &[key], &vec![key; 1 << 20])?;
            state.release()?;
        }
        state.set_meta(meta(2, 1));
        state.commit()
    };
    for _ in 0..2 {
        let outcome = apply(&mut state);
        assert!(outcome.as_ref().is_err_and(Fault::is_full), "{outcome:?}");
        // The whole transaction must be rolled back. Rolling back only a savepoint is not possible.
        assert!(state.get(1, b"small").is_err_and(|fault| fault.is_full()));
        assert!(state.rollback_to().is_err_and(|fault| fault.is_full()));
        state.rollback().unwrap();
        assert_eq!((state.digest(1), state.meta().applied), (digest, Index(1)));
        state.verify_digests().unwrap();
    }
    sim.set_capacity(None);
    apply(&mut state).unwrap();
    state.verify_digests().unwrap();
    assert_eq!(state.meta().applied, Index(2));
}

/// SQLite records the old pages of a savepoint. They must not stay in memory, because a machine may
/// be larger than the memory.
#[test]
fn large_deletion_in_a_savepoint_uses_a_temporary_file() {
    let sim = SimDisk::new(7);
    let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
    let mut state = StateStore::open(&disk, 0).unwrap();
    state.begin().unwrap();
    for key in 0..2_000_u16 {
        state.put(1, &key.to_be_bytes(), &[7; 1_000]).unwrap();
    }
    state.set_meta(meta(1, 1));
    state.commit().unwrap();
    let (digest, files) = (state.digest(1), sim.files());
    let delete = |state: &mut StateStore| {
        state.begin().unwrap();
        state.savepoint().unwrap();
        state.delete_range(1, &[], &[])
    };

    sim.record_moments();
    assert_eq!(delete(&mut state).unwrap(), 2_000);
    let moments = sim.take_moments();
    let created = moments.iter().filter(|moment| moment.call == Call::Create).count();
    assert_eq!((created, sim.files()), (1, files));
    state.rollback_to().unwrap();
    assert_eq!(state.digest(1), digest);
    state.verify_digests().unwrap();
    state.rollback().unwrap();

    sim.fail_in(0, Failure::Full);
    let outcome = delete(&mut state);
    assert!(outcome.as_ref().is_err_and(Fault::is_full), "{outcome:?}");
    state.rollback().unwrap();
    state.verify_digests().unwrap();
    sim.fail_in(0, Failure::Io);
    let outcome = delete(&mut state);
    assert!(matches!(outcome, Err(Fault::Io { .. })), "{outcome:?}");
}

/// Makes each call of a checkpoint fail, one per run. Every index that a checkpointer has reported
/// as durable must be found again.
#[test]
fn failed_checkpoint_reports_nothing_as_durable() {
    for call in 0..40 {
        let sim = SimDisk::new(call);
        let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
        let mut state = StateStore::open(&disk, 0).unwrap();
        let mut checkpointer = Checkpointer::open(&disk, 0).unwrap();
        commit_row(&mut state, b"key", &[5; 9_000], 1);
        sim.fail_in(call, Failure::Io);
        let Err(fault) = checkpointer.run() else {
            assert!(call >= 4, "a checkpoint has more than {call} calls");
            return;
        };
        assert!(matches!(fault, Fault::Io { .. }), "{fault:?}");
        assert!(matches!(checkpointer.run(), Err(Fault::Broken { .. })));
        sim.process_crash();
        let state = StateStore::open(&disk, 0).unwrap();
        let durable = Checkpointer::open(&disk, 0).unwrap().run().unwrap();
        assert_eq!(durable, state.meta().applied);
        sim.power_loss();
        assert!(StateStore::open(&disk, 0).unwrap().meta().applied >= durable);
    }
    panic!("a checkpoint has more than 40 calls");
}

#[test]
fn write_is_acknowledged_when_only_the_checkpoint_finds_no_space() {
    let sim = SimDisk::new(6);
    let (disk, mut store) = log_on(&sim);
    sim.set_capacity(Some(40 << 20));
    let big = |index| task(vec![entry(index, 1, &vec![9; 1 << 20])], Some(hard(1, 0, index)));
    // The last entry makes the WAL larger than 32 MiB.
    for index in 1..=32 {
        store.write(&[big(index)]).unwrap();
    }
    assert!(store.idle().is_err_and(|fault| fault.is_full()));
    sim.set_capacity(None);
    store.write(&[big(33)]).unwrap();
    assert!(!store.idle().unwrap());
    drop(store);
    sim.power_loss();
    assert_eq!(LogStore::open(&disk).unwrap().1.last, Index(33));
}

/// Reports a full disk at each call, one per run. The same write must succeed when it is repeated.
#[test]
fn write_that_found_no_space_may_be_repeated() {
    for call in 0..200 {
        let sim = SimDisk::new(call);
        let (disk, mut store) = log_on(&sim);
        sim.fail_in(call, Failure::Full);
        let mut refused = 0;
        for index in 1..=12 {
            let next = task(vec![entry(index, 1, &[3; 2_000])], Some(hard(1, 0, index - 1)));
            store.truncate_up_to(Index(index.saturating_sub(6)));
            while let Err(fault) = store.write(std::slice::from_ref(&next)) {
                assert!(fault.is_full(), "{fault:?}");
                refused += 1;
            }
        }
        assert!(refused <= 1);
        drop(store);
        if sim.has_planned_failure() {
            assert!(call > 40, "twelve writes have more than {call} calls");
            return;
        }
        sim.power_loss();
        let (mut store, opened) = LogStore::open(&disk).unwrap();
        assert_eq!((opened.last, opened.hard_state), (Index(12), hard(1, 0, 11)));
        let tail = store.tail(Index(0), 0).unwrap();
        assert_eq!(tail.len() as u64, 12 - opened.truncated.0.0, "call {call}");
    }
    panic!("twelve writes have more than 200 calls");
}

/// A disk with a received snapshot whose state.db was not opened yet.
fn received(seed: u64) -> (SimDisk, Disk) {
    let sim = SimDisk::new(seed);
    let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
    let mut state = StateStore::open(&disk, 0).unwrap();
    commit_row(&mut state, b"key", b"value", 1);
    let mut source = SnapshotSource::open(&disk, 0).unwrap();
    let mut sink = SnapshotSink::create(&disk, 1).unwrap();
    while let Some(chunk) = source.next_chunk().unwrap() {
        sink.write(&chunk).unwrap();
    }
    sink.finish(&meta(1, 1).snapshot()).unwrap();
    (sim, disk)
}

/// The first open of a received state.db switches it to WAL mode. Makes each write and sync of that
/// switch fail, one per run. The open must report the failure, and the next start must find the
/// state complete.
#[test]
fn failed_first_open_of_a_received_state_is_noticed() {
    let mut noticed = [0, 0];
    for (sync, at) in (0..20).flat_map(|at| [(false, at), (true, at)]) {
        let (sim, disk) = received(at);
        if sync {
            sim.fail_sync_in(at);
        } else {
            sim.fail_write_in(at, Failure::Io);
        }
        let outcome = StateStore::open(&disk, 1);
        if sim.has_planned_failure() {
            continue;
        }
        assert!(outcome.is_err(), "sync {sync}, number {at}: failed, and nobody noticed");
        noticed[usize::from(sync)] += 1;
        sim.process_crash();
        drop(StateStore::open(&disk, 1).unwrap());
        sim.power_loss();
        let state = StateStore::open(&disk, 1).unwrap();
        state.verify_digests().unwrap();
        assert_eq!(state.get(1, b"key").unwrap().as_deref(), Some(&b"value"[..]));
    }
    assert!(noticed[0] > 4 && noticed[1] > 1, "{noticed:?}");
}

/// The power fails at each call of the deletion, one per run. A state.db without its WAL would lack
/// the newest changes.
#[test]
fn interrupted_deletion_leaves_no_state_without_its_wal() {
    for (seed, call) in (0..8).flat_map(|seed| (0..5).map(move |call| (seed, call))) {
        let sim = SimDisk::new(seed);
        let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
        drop(StateStore::open(&disk, 0).unwrap());
        sim.freeze_in(call);
        remove_other_generations(&disk, 1).unwrap_err();
        sim.power_loss();
        let files = sim.files();
        let has = |name: &str| files.iter().any(|file| file == name);
        assert!(!has("/node/state-0.db") || has("/node/state-0.db-wal"), "call {call}: {files:?}");
    }
}

/// The models of the store begin with files that exist. They try the faults of all later calls.
#[test]
fn an_interrupted_creation_leaves_no_log_or_a_whole_one() {
    let start = |disk: &Disk| {
        let (_log, opened) = LogStore::open(disk)?;
        StateStore::open(disk, opened.generation).map(|state| (opened.last, state.meta().applied))
    };
    for seed in 0..12 {
        for at in 0.. {
            println!("seed {seed}, call {at}");
            let sim = SimDisk::new(seed ^ (at << 20));
            let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
            match seed % 3 {
                0 => sim.fail_in(at, Failure::Io),
                _ => sim.freeze_in(at),
            }
            let mut must_exist = LogStore::create(&disk, &identity(), b"genesis").is_ok();
            let has_started = must_exist && start(&disk).is_ok();
            let has_struck = if seed % 3 == 0 { !sim.has_planned_failure() } else { sim.frozen() };
            if !has_struck {
                assert!(has_started && at > 10);
                break;
            }
            // In two of three cases, the first start reads the page cache.
            for loses_power in [seed % 3 == 2, true, true] {
                match loses_power {
                    true => sim.power_loss(),
                    false => sim.process_crash(),
                }
                must_exist |= LogStore::exists(&disk);
                if must_exist {
                    assert_eq!(start(&disk).unwrap(), (Index::ZERO, Index::ZERO));
                }
            }
        }
    }
}

//! Tests that state.db returns the space of deleted rows, also if the power fails meanwhile.

use pgraft_sim_disk::SimDisk;
use pgraft_store::{Checkpointer, Disk, Fault, ReadTables, StateStore};

use crate::fixtures::meta;

/// Number of rows that are written. Each has 3000 bytes, so a page holds only one.
const ROWS: u32 = 1500;
/// Number of rows that are not deleted.
const KEPT: u32 = 100;

/// Writes the rows, deletes most of them, and makes this durable.
fn with_unused_space(disk: &Disk) -> (StateStore, Checkpointer) {
    let mut store = StateStore::open(disk, 0).unwrap();
    store.begin().unwrap();
    (0..ROWS).for_each(|row| store.put(1, &row.to_be_bytes(), &[row as u8; 3000]).unwrap());
    store.set_meta(meta(1, 1));
    store.commit().unwrap();
    store.begin().unwrap();
    // The rows that stay are at the end of the file, so they must be moved.
    store.delete_range(1, b"", &(ROWS - KEPT).to_be_bytes()).unwrap();
    store.set_meta(meta(2, 1));
    store.commit().unwrap();
    let mut checkpointer = Checkpointer::open(disk, 0).unwrap();
    checkpointer.run().unwrap();
    (store, checkpointer)
}

fn shrink(store: &mut StateStore, checkpointer: &mut Checkpointer) -> Result<u32, Fault> {
    let mut steps = 1;
    while store.shrink()? {
        steps += 1;
    }
    checkpointer.run()?;
    Ok(steps)
}

fn check(store: &StateStore) {
    store.verify_digests().unwrap();
    assert_eq!(store.count(1, b"", b"", u32::MAX).unwrap(), KEPT);
}

#[test]
fn the_file_becomes_shorter_in_steps() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, mut checkpointer) = with_unused_space(&Disk::new(dir.path()));
    let file_bytes = || dir.path().join("state-0.db").metadata().unwrap().len();
    let (before, used) = (file_bytes(), store.used_bytes().unwrap());
    assert!(before > 4_000_000 && used < 1_000_000, "{before} bytes, {used} used");
    let steps = shrink(&mut store, &mut checkpointer).unwrap();
    assert!(steps > 10, "{steps} steps");
    let after = file_bytes();
    assert!(after < 2_000_000, "{after} bytes");
    // A part of the space is kept, so that the next writes need not enlarge the file.
    assert!(after > used + 500_000, "{after} bytes, {used} used");
    assert!(!store.shrink().unwrap());
    check(&store);
}

#[test]
fn power_loss_while_the_file_is_shortened_loses_no_row() {
    for at in (0..).step_by(13) {
        let sim = SimDisk::new(at);
        let disk = Disk { dir: "/node".into(), vfs: Some(sim.vfs()) };
        let (mut store, mut checkpointer) = with_unused_space(&disk);
        sim.freeze_in(at);
        let ended = shrink(&mut store, &mut checkpointer);
        assert_eq!(ended.is_err(), sim.frozen());
        sim.power_loss();
        drop((store, checkpointer));
        check(&StateStore::open(&disk, 0).unwrap());
        if ended.is_ok() {
            assert!(at > 300, "only {at} calls");
            return;
        }
    }
}

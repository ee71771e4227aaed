//! Tests of state.db: rows, transactions, savepoints, digests, and readers next to the writer.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use pgraft_replica::Index;
use pgraft_store::{Checkpointer, Disk, Page, ReadTables, StateReader, StateStore};
use tempfile::TempDir;

use crate::fixtures::{commit_row, meta, seeded};

fn opened() -> (TempDir, Disk, StateStore) {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(dir.path());
    let store = StateStore::open(&disk, 0).unwrap();
    (dir, disk, store)
}

fn rows(page: &Page) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rest = &page.rows[..];
    let mut rows = Vec::new();
    while !rest.is_empty() {
        let length = |at: usize| u32::from_le_bytes(rest[at..at + 4].try_into().unwrap()) as usize;
        let (key, value) = (length(0), length(4));
        rows.push((rest[8..8 + key].to_vec(), rest[8 + key..8 + key + value].to_vec()));
        rest = &rest[8 + key + value..];
    }
    assert_eq!(rows.len(), page.count as usize);
    rows
}

#[test]
fn the_written_keys_are_complete_or_unknown() {
    let (_dir, _disk, mut store) = opened();
    store.begin().unwrap();
    assert_eq!(store.take_written(1, b'c'), None);
    for (machine, key) in [(1, b"ca"), (1, b"rb"), (2, b"cb")] {
        store.put(machine, key, b"").unwrap();
    }
    assert_eq!(store.take_written(1, b'c'), Some(vec![b"a".to_vec()]));
    store.delete(1, b"ca").unwrap();
    assert_eq!(store.take_written(1, b'c'), Some(vec![b"a".to_vec()]));
    (0..3000).for_each(|_| store.put(1, b"ca", b"").unwrap());
    assert_eq!(store.take_written(1, b'c'), None);
    store.delete_range(1, b"", b"").unwrap();
    assert_eq!(store.take_written(1, b'c'), None);
}

#[test]
fn rows_and_meta_are_found_after_reopening() {
    let (_dir, disk, mut store) = opened();
    assert_eq!(store.meta().applied, Index(0));
    store.begin().unwrap();
    store.put(1, b"a", b"1").unwrap();
    store.put(2, b"a", b"").unwrap();
    store.put(2, b"", b"empty key").unwrap();
    assert!(store.delete(1, b"a").unwrap());
    assert!(!store.delete(1, b"a").unwrap());
    store.put(1, b"b", &[5; 10_000]).unwrap();
    store.set_meta(meta(7, 3));
    store.commit().unwrap();
    let (digest, size) = (store.digest(1), store.size(1));
    drop(store);
    let store = StateStore::open(&disk, 0).unwrap();
    assert_eq!(*store.meta(), meta(7, 3));
    assert_eq!((store.digest(1), store.size(1), store.size(2)), (digest, size, 10));
    assert_eq!(size, 10_001);
    assert_eq!(store.get(2, b"a").unwrap(), Some(Vec::new()));
    assert_eq!(store.get(1, b"a").unwrap(), None);
    assert_eq!(store.size_of(1, b"b").unwrap(), Some(10_000));
    store.verify_digests().unwrap();
}

/// Version 1 has long values in the table `kv`.
#[test]
fn a_file_of_version_1_is_upgraded() {
    let (dir, disk, mut store) = opened();
    let long = [7; 5_000];
    store.begin().unwrap();
    store.put(1, b"changes", &long).unwrap();
    store.put(1, b"stays", &long).unwrap();
    store.commit().unwrap();
    drop(store);
    let file = rusqlite::Connection::open(dir.path().join("state-0.db")).unwrap();
    let downgrade = "UPDATE kv SET v=(SELECT l.v FROM large l WHERE l.id=kv.large);
        ALTER TABLE kv DROP COLUMN large; DROP TABLE large; PRAGMA user_version=1";
    file.execute_batch(downgrade).unwrap();
    drop(file);
    let mut store = StateStore::open(&disk, 0).unwrap();
    store.verify_digests().unwrap();
    store.begin().unwrap();
    store.put(1, b"changes", &[8; 6_000]).unwrap();
    store.commit().unwrap();
    assert_eq!(store.get(1, b"changes").unwrap(), Some(vec![8; 6_000]));
    assert_eq!(store.get(1, b"stays").unwrap(), Some(long.to_vec()));
    store.verify_digests().unwrap();
}

#[test]
fn the_version_rises_with_the_commit() {
    let (dir, disk, mut store) = opened();
    for (commits, expected) in [(false, 2), (true, 3)] {
        store.begin().unwrap();
        store.raise_version().unwrap();
        if commits { store.commit() } else { store.rollback() }.unwrap();
        let file = rusqlite::Connection::open(dir.path().join("state-0.db")).unwrap();
        let version: u32 = file.query_row("PRAGMA user_version", [], |row| row.get(0)).unwrap();
        assert_eq!(version, expected);
    }
    drop(store);
    StateStore::open(&disk, 0).unwrap().verify_digests().unwrap();
}

#[test]
fn digest_is_a_function_of_the_rows_alone() {
    let (_dir, _disk, mut store) = opened();
    store.begin().unwrap();
    assert_eq!(store.digest(9), 0);
    store.put(9, b"x", b"1").unwrap();
    let one = store.digest(9);
    store.put(9, b"y", b"2").unwrap();
    let both = store.digest(9);
    store.put(9, b"x", b"other").unwrap();
    store.put(9, b"x", b"1").unwrap();
    assert_eq!(store.digest(9), both);
    store.delete(9, b"y").unwrap();
    assert_eq!(store.digest(9), one);
    // A row has another digest if its bytes are split differently, or if it belongs to another
    // machine.
    store.put(8, b"x1", b"").unwrap();
    store.put(7, b"x", b"1").unwrap();
    assert_ne!(store.digest(8), one);
    assert_ne!(store.digest(7), one);
    assert_eq!(store.delete_range(9, b"", b"").unwrap(), 1);
    assert_eq!((store.digest(9), store.size(9)), (0, 0));
    store.commit().unwrap();
}

#[test]
fn rollback_puts_back_rows_meta_and_digests() {
    let (_dir, _disk, mut store) = opened();
    commit_row(&mut store, b"k", b"old", 1);
    let before = (store.digest(1), store.size(1), store.digest(2));
    store.begin().unwrap();
    store.put(1, b"k", b"new").unwrap();
    store.put(2, b"k", b"new").unwrap();
    store.set_meta(meta(2, 1));
    store.rollback().unwrap();
    assert_eq!((store.digest(1), store.size(1), store.digest(2)), before);
    assert_eq!(*store.meta(), meta(1, 1));
    assert_eq!(store.get(1, b"k").unwrap().unwrap(), b"old");
    store.verify_digests().unwrap();
}

#[test]
fn savepoints_nest_and_undo_one_by_one() {
    let (_dir, _disk, mut store) = opened();
    store.begin().unwrap();
    store.savepoint().unwrap();
    store.savepoint().unwrap();
    store.put(1, b"a", b"1").unwrap();
    store.savepoint().unwrap();
    store.put(1, b"b", b"2").unwrap();
    store.set_meta(meta(5, 5));
    store.rollback_to().unwrap();
    assert_eq!(store.meta().applied, Index(0));
    assert_eq!(store.get(1, b"b").unwrap(), None);
    store.savepoint().unwrap();
    store.put(3, b"c", b"3").unwrap();
    store.release().unwrap();
    store.release().unwrap();
    assert_eq!(store.get(3, b"c").unwrap().unwrap(), b"3");
    store.rollback_to().unwrap();
    assert_eq!(store.get(1, b"a").unwrap(), None);
    assert_eq!((store.digest(1), store.digest(3), store.size(3)), (0, 0, 0));
    store.commit().unwrap();
    store.verify_digests().unwrap();
}

/// The rows are larger than the memory limit of a savepoint, so savepoints of SQLite are used.
#[test]
fn savepoints_with_large_rows_nest_and_undo() {
    let (_dir, _disk, mut store) = opened();
    let large = |byte: u8| vec![byte; 600 << 10];
    store.begin().unwrap();
    for key in 0..4_u8 {
        store.put(1, &[key], &large(key)).unwrap();
    }
    let digest = store.digest(1);
    store.savepoint().unwrap();
    store.put(1, b"small", b"1").unwrap();
    store.savepoint().unwrap();
    for key in 0..4_u8 {
        store.put(1, &[key], &large(9)).unwrap();
    }
    store.savepoint().unwrap();
    assert!(store.delete(1, &[3]).unwrap());
    store.put(1, &[0], b"0").unwrap();
    store.rollback_to().unwrap();
    assert_eq!(store.get(1, &[3]).unwrap(), Some(large(9)));
    store.savepoint().unwrap();
    assert!(store.delete(1, &[2]).unwrap());
    store.release().unwrap();
    store.release().unwrap();
    store.put(1, b"small", b"2").unwrap();
    store.verify_digests().unwrap();
    store.rollback_to().unwrap();
    assert_eq!(store.digest(1), digest);
    store.verify_digests().unwrap();
    store.commit().unwrap();
    store.begin().unwrap();
    assert_eq!(store.get(1, &[2]).unwrap(), Some(large(2)));
    store.rollback().unwrap();
}

#[test]
fn scan_pages_forward_backward_and_keys_only() {
    let (_dir, _disk, mut store) = opened();
    store.begin().unwrap();
    for key in 0..20_u8 {
        store.put(4, &[b'k', key], &[key; 10]).unwrap();
    }
    store.put(5, b"k", b"other machine").unwrap();
    let page = store.scan(4, b"k\x05", b"k\x0a", 100, 10_000, false, false).unwrap();
    assert_eq!(rows(&page)[0], (b"k\x05".to_vec(), vec![5; 10]));
    assert_eq!((page.count, page.more), (5, false));
    let page = store.scan(4, b"", b"", 3, 10_000, true, true).unwrap();
    assert_eq!(rows(&page)[0], (b"k\x13".to_vec(), Vec::new()));
    assert_eq!((page.count, page.more), (3, true));
    let page = store.scan(4, b"", b"", 100, 45, false, false).unwrap();
    assert_eq!((page.count, page.rows.len(), page.more), (2, 40, true));
    let page = store.scan(4, b"k\x13", b"", 100, 1, false, false).unwrap();
    assert_eq!((page.count, page.more), (1, false), "one row, however small the page");
    let page = store.scan(4, b"", b"", 0, 100, false, false).unwrap();
    assert_eq!((page.count, page.more), (0, true));
    let page = store.scan(4, b"z", b"a", 100, 100, true, false).unwrap();
    assert_eq!(page, Page::default());
    assert_eq!(store.count(4, b"", b"", 1_000).unwrap(), 20);
    assert_eq!(store.count(4, b"k\x02", b"k\x05", 1_000).unwrap(), 3);
    assert_eq!(store.count(4, b"", b"", 7).unwrap(), 7);
    assert_eq!(store.count(4, b"", b"", 0).unwrap(), 0);
    assert_eq!(store.delete_range(4, b"k\x02", b"k\x05").unwrap(), 3);
    assert_eq!(store.delete_range(4, b"k\x02", b"k\x05").unwrap(), 0);
    assert_eq!(store.count(4, b"", b"", 1_000).unwrap(), 17);
    store.commit().unwrap();
    store.verify_digests().unwrap();
}

#[test]
fn reader_sees_what_it_pinned_while_the_writer_goes_on() {
    let (_dir, disk, mut store) = opened();
    commit_row(&mut store, b"k", b"one", 1);
    let mut reader = StateReader::open(&disk, 0).unwrap();
    assert_eq!(reader.begin().unwrap(), meta(1, 1));
    commit_row(&mut store, b"k", b"two", 2);
    assert_eq!(reader.get(1, b"k").unwrap().unwrap(), b"one");
    assert_eq!(reader.count(1, b"", b"", 9).unwrap(), 1);
    reader.end().unwrap();
    reader.end().unwrap();
    assert_eq!(reader.begin().unwrap(), meta(2, 1));
    assert_eq!(reader.get(1, b"k").unwrap().unwrap(), b"two");
    reader.end().unwrap();
    reader.verify().unwrap();
}

#[test]
fn checkpointer_reports_only_synced_data_as_durable() {
    let (_dir, disk, mut store) = opened();
    let write = |store: &mut StateStore, applied: u64| {
        commit_row(store, b"k", &applied.to_le_bytes(), applied);
    };
    let mut checkpointer = Checkpointer::open(&disk, 0).unwrap();
    write(&mut store, 5);
    assert!(checkpointer.wal_bytes().unwrap() > 0);
    assert_eq!(checkpointer.run().unwrap(), Index(5));
    assert_eq!(checkpointer.wal_bytes().unwrap(), 0);
    let mut reader = StateReader::open(&disk, 0).unwrap();
    write(&mut store, 6);
    reader.begin().unwrap();
    write(&mut store, 7);
    assert_eq!(checkpointer.run().unwrap(), Index(7), "it moves a part, and syncs the whole WAL");
    write(&mut store, 8);
    assert_eq!(checkpointer.run().unwrap(), Index(7), "the reader holds the rest back");
    reader.end().unwrap();
    assert_eq!(checkpointer.run().unwrap(), Index(8));
    // An open transaction does not block the checkpointer. Its changes are not reported as durable.
    store.begin().unwrap();
    store.put(1, b"k", b"9").unwrap();
    store.set_meta(meta(9, 1));
    assert_eq!(checkpointer.run().unwrap(), Index(8));
    store.commit().unwrap();
    assert_eq!(checkpointer.run().unwrap(), Index(9));
}

/// The rows of all machines.
type Rows = BTreeMap<(u32, Vec<u8>), Vec<u8>>;

fn compare(store: &StateStore, model: &Rows) {
    for machine in 0..3 {
        let page = store.scan(machine, b"", b"", 100, 1 << 20, false, false).unwrap();
        let of_model = model.iter().filter(|((owner, _), _)| *owner == machine);
        let of_model: Vec<_> =
            of_model.map(|((_, key), value)| (key.clone(), value.clone())).collect();
        assert_eq!(rows(&page), of_model);
    }
}

/// Runs random operations on the store and on a map with a stack of copies, and compares the two.
#[test]
fn random_operations_agree_with_a_map() {
    for seed in 0..20 {
        let mut rng = seeded(seed);
        let (_dir, disk, mut store) = opened();
        let mut model: Rows = Rows::new();
        for _ in 0..6 {
            let mut stack = vec![model.clone()];
            store.begin().unwrap();
            for _ in 0..40 {
                let top = stack.last_mut().unwrap();
                let (machine, key) = (rng.below(3) as u32, vec![rng.below(6) as u8]);
                match rng.below(10) {
                    0..=3 => {
                        let length = [0, 1, 2, 2_000][rng.below(4) as usize];
                        let value = vec![rng.below(4) as u8; length];
                        if rng.below(2) == 0 {
                            let old = store.get(machine, &key).unwrap();
                            assert_eq!(old.as_ref(), top.get(&(machine, key.clone())));
                        }
                        store.put(machine, &key, &value).unwrap();
                        top.insert((machine, key), value);
                    }
                    4 => {
                        let was = store.delete(machine, &key).unwrap();
                        assert_eq!(was, top.remove(&(machine, key)).is_some());
                    }
                    5 => {
                        let end = [key[0] + 2];
                        let gone = store.delete_range(machine, &key, &end).unwrap();
                        let before = top.len();
                        let range = (machine, key)..(machine, end.to_vec());
                        top.retain(|row, _| !range.contains(row));
                        assert_eq!(gone, (before - top.len()) as u64);
                    }
                    6 | 7 => {
                        let copy = top.clone();
                        stack.push(copy);
                        store.savepoint().unwrap();
                    }
                    8 if stack.len() > 1 => {
                        let kept = stack.pop().unwrap();
                        *stack.last_mut().unwrap() = kept;
                        store.release().unwrap();
                    }
                    9 if stack.len() > 1 => {
                        stack.pop();
                        store.rollback_to().unwrap();
                    }
                    _ => {}
                }
            }
            while stack.len() > 1 {
                let kept = stack.pop().unwrap();
                *stack.last_mut().unwrap() = kept;
                store.release().unwrap();
            }
            if rng.below(4) == 0 {
                store.rollback().unwrap();
            } else {
                store.commit().unwrap();
                model = stack.pop().unwrap();
            }
            store.verify_digests().unwrap();
            compare(&store, &model);
        }
        drop(store);
        StateStore::open(&disk, 0).unwrap().verify_digests().unwrap();
    }
}

#[test]
#[should_panic(expected = "a transaction is open")]
fn begin_inside_a_transaction_is_a_panic() {
    let (_dir, _disk, mut store) = opened();
    store.begin().unwrap();
    let _ = store.begin();
}

#[test]
#[should_panic(expected = "rows change inside a transaction")]
fn put_outside_a_transaction_is_a_panic() {
    let (_dir, _disk, mut store) = opened();
    let _ = store.put(1, b"k", b"v");
}

#[test]
fn the_wal_stays_small_while_a_transaction_is_always_open() {
    let (dir, disk, mut store) = opened();
    let mut checkpointer = Checkpointer::open(&disk, 0).unwrap();
    let value = vec![7; 1 << 20];
    let mut wal_bytes_max = 0;
    for round in 1..=200_u8 {
        store.begin().unwrap();
        store.put(1, &[round % 16], &[&value[..], &[round]].concat()).unwrap();
        // Constant load: a transaction is always open when the checkpointer runs.
        checkpointer.run().unwrap();
        store.set_meta(meta(u64::from(round), 1));
        store.commit().unwrap();
        if checkpointer.is_wal_large() {
            assert!(store.restart_wal().unwrap());
        }
        let wal = dir.path().join("state-0.db-wal");
        wal_bytes_max = wal_bytes_max.max(std::fs::metadata(wal).unwrap().len());
    }
    assert!(wal_bytes_max < 80 << 20, "{wal_bytes_max} bytes");
}

/// At each checkpoint, both queries are older than the last commit.
#[test]
fn the_wal_stays_small_while_queries_overlap() {
    const INTERVAL: Duration = Duration::from_millis(30);
    let (dir, disk, mut store) = opened();
    let mut checkpointer = Checkpointer::open(&disk, 0).unwrap();
    let mut queries = [0, 1].map(|_| StateReader::open(&disk, 0).unwrap());
    let begin_next = |queries: &mut [StateReader; 2], number: usize| {
        queries[number % 2].end().unwrap();
        queries[number % 2].begin().unwrap();
    };
    let value = vec![7; 1 << 20];
    let mut wal_bytes_max = 0;
    for round in 1..=200_u8 {
        begin_next(&mut queries, usize::from(round));
        commit_row(&mut store, &[round % 16], &[&value[..], &[round]].concat(), u64::from(round));
        // Queries that began on an empty WAL prevent the next two checkpoints.
        let durable = checkpointer.run().unwrap();
        assert!(durable.0 + 2 >= u64::from(round), "{durable} in round {round}");
        if checkpointer.is_wal_large() {
            let (restarted, waiting) = channel::<()>();
            let queries = &mut queries;
            std::thread::scope(|scope| {
                scope.spawn(move || {
                    let mut number = 0;
                    while waiting.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                        begin_next(queries, number);
                        number += 1;
                    }
                });
                // On a busy computer, the first attempt may fail.
                store.restart_wal().unwrap();
                drop(restarted);
            });
        }
        let wal = dir.path().join("state-0.db-wal");
        wal_bytes_max = wal_bytes_max.max(std::fs::metadata(wal).unwrap().len());
    }
    assert!(wal_bytes_max < 150 << 20, "{wal_bytes_max} bytes");
}

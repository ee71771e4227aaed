//! Makes the same calls on a [`MemoryTables`] and on state.db and compares the results.

use pgraft_random::{Rng, test_seed};
use pgraft_store::{Disk, ReadTables, StateStore};
use tempfile::TempDir;

use super::MemoryTables;
use crate::tables::access::WriteTables;
use crate::tests::{Mistake, with};

const MACHINE: u32 = 7;
const STEPS: u64 = 4_000;
/// The seed if `PGRAFT_SEED` is not set.
const SEED: u64 = 0x5eed_0010;

fn bytes(number: u64, length_max: u64) -> Vec<u8> {
    (0..number % (length_max + 1)).map(|at| (number >> (8 * (at % 3)) & 3) as u8).collect()
}

/// Makes random calls on both. The error describes the first difference.
fn compare(seed: u64) -> Result<(), String> {
    let folder = TempDir::new().unwrap();
    let disk = Disk { dir: folder.path().to_owned(), vfs: None };
    let mut store = StateStore::open(&disk, 1).unwrap();
    store.begin().unwrap();
    let mut memory = MemoryTables::default();
    let (mut rng, mut depth) = (Rng::new(seed), 0);
    for step in 0..STEPS {
        let (key, end) = (bytes(rng.number(), 3), bytes(rng.number(), 3));
        let told = match rng.below(10) {
            0..=2 => {
                let value = bytes(rng.number(), 40);
                let put = |tables: &mut dyn WriteTables| tables.put(MACHINE, &key, &value);
                both(&mut store, &mut memory, put)
            }
            3 => both(&mut store, &mut memory, |tables| tables.delete(MACHINE, &key)),
            4 => both(&mut store, &mut memory, |tables| tables.delete_range(MACHINE, &key, &end)),
            5 if depth < 8 => {
                depth += 1;
                both(&mut store, &mut memory, |tables| tables.savepoint())
            }
            6 if depth > 0 => {
                depth -= 1;
                both(&mut store, &mut memory, |tables| tables.rollback_to())
            }
            7 if depth > 0 => {
                depth -= 1;
                both(&mut store, &mut memory, |tables| tables.release())
            }
            _ => {
                let (limit, bytes_max) = (rng.below(6) as u32, rng.below(200) as u32);
                let (reverse, keys) = (rng.below(2) == 0, rng.below(2) == 0);
                let ask = |tables: &dyn ReadTables| {
                    let page =
                        tables.scan(MACHINE, &key, &end, limit, bytes_max, reverse, keys).unwrap();
                    let count = tables.count(MACHINE, &key, &end, limit).unwrap();
                    let size = tables.size_of(MACHINE, &key).unwrap();
                    format!("{page:?} {count} {size:?} {:?}", tables.get(MACHINE, &key).unwrap())
                };
                (ask(&store), ask(&memory))
            }
        };
        let kept = (store.digest(MACHINE), store.size(MACHINE));
        let ours = (memory.totals().digest, memory.totals().bytes);
        if told.0 != told.1 || kept != ours {
            return Err(format!("step {step}: {told:?}, {kept:?} {ours:?}"));
        }
    }
    Ok(())
}

fn both<T: std::fmt::Debug>(
    store: &mut StateStore,
    memory: &mut MemoryTables,
    call: impl Fn(&mut dyn WriteTables) -> Result<T, pgraft_store::Fault>,
) -> (String, String) {
    (format!("{:?}", call(store).unwrap()), format!("{:?}", call(memory).unwrap()))
}

#[test]
fn memory_tables_do_what_state_db_does() {
    let seed = test_seed(SEED);
    for round in 0..5 {
        compare(seed + round).unwrap();
    }
}

#[test]
fn canary_a_forgotten_rollback_is_noticed() {
    let told = with(Some(Mistake::RowsKeptAfterRollback), || compare(test_seed(SEED)));
    assert!(told.is_err(), "the comparison is blind");
}

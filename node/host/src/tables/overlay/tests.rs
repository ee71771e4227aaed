//! Compares [`Overlay`] with an ordered map.

use std::collections::BTreeMap;

use pgraft_random::{Rng, test_seed};
use pgraft_store::{Disk, ReadTables, StateReader, StateStore};
use tempfile::TempDir;

use super::Overlay;
use crate::tables::access::{Row, WriteTables, rows_of};

const MACHINE: u32 = 3;

fn random_key(rng: &mut Rng) -> Vec<u8> {
    let length = rng.below(4);
    (0..length).map(|_| u8::try_from(rng.below(4)).unwrap()).collect()
}

/// The end of a range; empty = no end.
fn random_end(rng: &mut Rng) -> Vec<u8> {
    if rng.below(4) == 0 { Vec::new() } else { random_key(rng) }
}

fn range(map: &BTreeMap<Vec<u8>, Vec<u8>>, start: &[u8], end: &[u8]) -> Vec<Row> {
    let rows =
        map.iter().filter(|(key, _)| key[..] >= *start && (end.is_empty() || key[..] < *end));
    rows.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// An overlay on these rows, and what must outlive it.
fn overlay_on(rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> (Overlay, impl Sized + use<>) {
    let folder = TempDir::new().unwrap();
    let disk = Disk { dir: folder.path().to_owned(), vfs: None };
    let mut store = StateStore::open(&disk, 1).unwrap();
    store.begin().unwrap();
    for (key, value) in rows {
        store.put(MACHINE, key, value).unwrap();
        store.put(MACHINE + 1, key, b"not ours").unwrap();
    }
    store.commit().unwrap();
    let mut reader = StateReader::open(&disk, 1).unwrap();
    let (_, totals) = reader.begin_with_totals().unwrap();
    (Overlay::new(reader, MACHINE, totals[&MACHINE]), (store, folder))
}

#[test]
fn rows_that_were_deleted_in_any_order_become_one_range() {
    let key = |number: u32| (number * 7 % 3000).to_be_bytes().to_vec();
    let (mut overlay, _files) = overlay_on(&(0..3000).map(|n| (key(n), Vec::new())).collect());
    for number in 0..3000 {
        assert!(overlay.delete(MACHINE, &key(number)).unwrap());
        if number % 100 == 0 {
            let page = overlay.scan(MACHINE, &[], &[], 3000, 1 << 20, number % 200 == 0, true);
            assert_eq!(page.unwrap().count, 2999 - number);
        }
    }
    assert_eq!((overlay.changes.hidden.len(), overlay.rows()), (1, 0));
}

#[test]
fn scratch_tables_do_what_a_map_does() {
    let mut rng = Rng::new(test_seed(1));
    (0..30).for_each(|_| compare_with_a_map(&mut rng));
}

fn compare_with_a_map(rng: &mut Rng) {
    let mut map = (0..60).map(|_| (random_key(rng), random_key(rng))).collect();
    let (mut overlay, _files) = overlay_on(&map);
    let mut saved = Vec::new();
    for _ in 0..300 {
        let (key, value) = (random_key(rng), random_key(rng));
        let end = random_end(rng);
        match rng.below(9) {
            0 | 1 => {
                overlay.put(MACHINE, &key, &value).unwrap();
                map.insert(key, value);
            }
            2 => {
                assert_eq!(overlay.delete(MACHINE, &key).unwrap(), map.remove(&key).is_some());
            }
            3 if rng.below(6) == 0 => {
                let gone = range(&map, &key, &end);
                assert_eq!(overlay.delete_range(MACHINE, &key, &end).unwrap(), gone.len() as u64);
                gone.iter().for_each(|(key, _)| drop(map.remove(key)));
            }
            4 if saved.len() < 4 => {
                overlay.savepoint().unwrap();
                saved.push(map.clone());
            }
            5 => {
                if let Some(before) = saved.pop() {
                    if rng.below(2) == 0 {
                        overlay.rollback_to().unwrap();
                        map = before;
                    } else {
                        overlay.release().unwrap();
                    }
                }
            }
            6 => assert_eq!(overlay.get(MACHINE, &key).unwrap(), map.get(&key).cloned()),
            _ => {
                let (limit, reverse) = (1 + rng.below(9), rng.below(2) == 0);
                let mut wanted = range(&map, &key, &end);
                if reverse {
                    wanted.reverse();
                }
                let limit = u32::try_from(limit).unwrap();
                let page =
                    overlay.scan(MACHINE, &key, &end, limit, 1 << 20, reverse, false).unwrap();
                assert_eq!(page.more, wanted.len() > limit as usize);
                wanted.truncate(limit as usize);
                assert_eq!(rows_of(&page).unwrap(), wanted);
                let counted = overlay.count(MACHINE, &key, &end, limit).unwrap();
                assert_eq!(counted as usize, wanted.len());
            }
        }
        let bytes: usize = map.iter().map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!(overlay.size(MACHINE), bytes as u64);
    }
    let mut below = overlay.into_below();
    below.end().unwrap();
}

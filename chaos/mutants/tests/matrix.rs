//! Checks the planted bugs without building them: every patch fits, every area has bugs, and
//! docs/TESTING.md matches results.json. `scripts/test` checks that the bugs are found.

use std::collections::BTreeSet;
use std::fs;

use pgraft_mutants::bug::{self, AREAS};
use pgraft_mutants::planting;
use pgraft_mutants::record::{PAGE, Record};

/// Minimum number of bugs.
const BUGS_MIN: usize = 30;

#[test]
fn every_patch_fits_the_shipped_sources_once() {
    let root = planting::root();
    let bugs = bug::all(&root).unwrap();
    bug::patched(&bugs, |file| fs::read_to_string(root.join(file))).unwrap();
}

#[test]
fn enough_bugs_in_every_area() {
    let bugs = bug::all(&planting::root()).unwrap();
    let found = bugs.iter().filter(|bug| bug.missed.is_none()).count();
    assert!(found >= BUGS_MIN, "{found} bugs");
    let areas: BTreeSet<&str> = bugs.iter().map(|bug| &bug.area[..]).collect();
    assert_eq!(areas, AREAS.into());
}

#[test]
fn every_bug_has_a_recorded_result_and_the_page_names_the_missed_ones() {
    let root = planting::root();
    let bugs = bug::all(&root).unwrap();
    let record = Record::read(&root).unwrap();
    let wanted = bugs.iter().filter(|bug| bug.missed.is_none());
    let names: BTreeSet<&String> = wanted.map(|bug| &bug.name).collect();
    assert_eq!(record.found.keys().collect::<BTreeSet<_>>(), names, "run --all --record");
    let page = fs::read_to_string(root.join(PAGE)).unwrap();
    assert_eq!(record.into_page(&page, &bugs).unwrap(), page, "run --all --record");
}

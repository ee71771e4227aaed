//! Checks the planted bugs without building them: every patch fits, every area has bugs, and
//! results.json has every bug. `scripts/test planted-bugs` checks that the bugs are found.

use std::collections::BTreeSet;
use std::fs;

use pgraft_mutants::bug::{self, AREAS};
use pgraft_mutants::planting;
use pgraft_mutants::record::Record;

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
    let found = bugs.len();
    assert!(found >= BUGS_MIN, "{found} bugs");
    let areas: BTreeSet<&str> = bugs.iter().map(|bug| &bug.area[..]).collect();
    assert_eq!(areas, AREAS.into());
}

#[test]
fn every_bug_was_found() {
    let root = planting::root();
    let bugs = bug::all(&root).unwrap();
    let record = Record::read(&root).unwrap();
    let names: BTreeSet<&String> = bugs.iter().map(|bug| &bug.name).collect();
    assert_eq!(record.found.keys().collect::<BTreeSet<_>>(), names, "run --all --record");
}

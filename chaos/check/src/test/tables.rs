//! Tests the descriptions of the tables on the rows that a module writes.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_host::{Comparison, State};

use crate::candidate::Candidate;
use crate::test::log::Log;
use crate::verdicts::Part;

const NAME: &str = "tables";
/// The line for a module without a description.
pub(super) const SKIPPED: &str = "tables             skipped: the module does not describe its \
    tables, so a node cannot check an upgrade (docs/MACHINES.md)";
/// Number of the states of a log whose rows are read.
const STATES_MAX: usize = 50;

/// Each row must belong to a table, and have its format.
pub(super) fn check(candidate: &Candidate, log: &Log) -> Option<Part> {
    let layout = candidate.layout.as_ref()?;
    let comparison = Comparison::new(None, layout);
    let entries = log.entries.iter().rev().step_by(log.entries.len().div_ceil(STATES_MAX));
    let mut rows = entries.flat_map(|entry| entry.state.rows());
    let names: Vec<&str> = layout.tables().iter().map(|table| table.name.as_str()).collect();
    Some(match rows.try_for_each(|(key, value)| comparison.new_row(key, value)) {
        Ok(()) => Part::pass(NAME, format!("all rows fit: {}", names.join(", "))),
        Err(why) => Part::fail(NAME, why),
    })
}

/// Makes the checks of a node on the rows before and after an upgrade.
pub(super) fn check_upgrade(
    (old, before): (&Candidate, &State),
    (new, after): (&Candidate, &State),
) -> Result<(), String> {
    let Some(layout) = &new.layout else { return Ok(()) };
    let comparison = Comparison::new(old.layout.as_deref(), layout);
    let converts = old.manifest().schema != new.manifest().schema;
    if let Some((_, why)) = comparison.misread_by_conversion().next().filter(|_| converts) {
        return Err(why);
    }
    // A converted row can have its old bytes by chance, so one changed row counts for its table.
    let before: BTreeMap<&[u8], &[u8]> = before.rows().collect();
    let changed = after.rows().filter(|(key, value)| before.get(key) != Some(value));
    let converted: BTreeSet<_> = changed.map(|(key, _)| layout.place_of(key)).collect();
    after.rows().try_for_each(|(key, value)| match converted.contains(&layout.place_of(key)) {
        true => comparison.new_row(key, value),
        false => comparison.kept_row(key, value),
    })
}

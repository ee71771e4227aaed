//! Counts the violations of each kind, and keeps the first one as an example.

use std::collections::BTreeMap;

use pgraft_judge::Verdict;

use super::failure;
use crate::history::History;

/// For each name: the count, and the places and the explanation of the example.
#[derive(Default)]
pub(crate) struct Violations(BTreeMap<&'static str, (usize, Vec<u32>, String)>);

impl Violations {
    pub(crate) fn add(&mut self, name: &'static str, places: &[u32], why: impl FnOnce() -> String) {
        self.0.entry(name).or_insert_with(|| (0, places.to_vec(), why())).0 += 1;
    }

    /// A failure, or without violations a pass that says `otherwise`.
    pub(crate) fn verdict(self, history: &History, otherwise: String) -> Verdict {
        let (mut names, mut lines, mut numbers) = (vec![], vec![], vec![]);
        for (name, (count, places, why)) in self.0 {
            let shown = failure(history, String::new(), &places);
            names.push(format!("{name}: {count}"));
            lines.push(format!("{name}: {why}"));
            lines.extend(shown.window.iter().map(|line| format!("  {line}")));
            numbers.extend(shown.operations);
        }
        match names.is_empty() {
            true => Verdict::pass(otherwise),
            false => Verdict::fail(names.join(", "), numbers).with_window(lines),
        }
    }
}

//! Injects faults into single I/O steps of `pgraft run`, the *fault points*. Only a development
//! build has them.
//!
//! The harness and the server communicate through files in the member's folder. The server lists
//! each point that it passes in `passed`. The harness describes a fault in `fault`. The server
//! counts the passes of that point in `counted`, and adds a line to `struck` each time that the
//! fault hits.

use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::Cluster;
use crate::testbed::at;

/// Whether a point only reads. It changes nothing, so scenarios let it fail, but neither hang nor
/// kill the process.
pub(crate) fn is_read(point: &str) -> bool {
    point.contains(": read in ")
}

impl Cluster<'_> {
    pub(crate) fn points_file(&self, node: u64, name: &str) -> PathBuf {
        self.members[&node].home.join(name)
    }

    /// Returns whether the first server has listed fault points. If not, the scenario is skipped.
    pub(crate) fn has_fault_points_or_skip(&mut self) -> bool {
        self.is_skipped = !self.points_file(1, "passed").exists();
        if self.is_skipped {
            self.add_to_report("this needs the programs of scripts/install --dev".to_owned());
        }
        !self.is_skipped
    }

    /// Causes a fault at these passes of a point, counted from 1. `kind` is `fail`, `hang` or
    /// `kill`.
    pub(crate) fn inject_fault(
        &self,
        node: u64,
        point: &str,
        kind: &str,
        passes: RangeInclusive<usize>,
    ) -> Result<(), String> {
        for name in ["counted", "struck"] {
            let _absent = fs::remove_file(self.points_file(node, name));
        }
        let file = self.points_file(node, "fault");
        let (first, last) = passes.into_inner();
        fs::write(&file, format!("{point}\n{kind}\n{first}\n{last}\n")).map_err(at(&file))
    }

    /// Removes the injected fault. A step that hangs then continues.
    pub(crate) fn remove_fault(&mut self, node: u64) {
        self.record_event(&format!("the step of n{node} works again"));
        let _absent = fs::remove_file(self.points_file(node, "fault"));
    }

    /// How often the last injected fault has hit.
    pub(crate) fn fault_hits(&self, node: u64) -> usize {
        fs::read_to_string(self.points_file(node, "struck")).map_or(0, |it| it.lines().count())
    }

    /// Whether a member has ended by itself since the last call. It can then be started again.
    pub(crate) fn has_just_ended(&mut self, node: u64) -> bool {
        let has_ended = self.processes.get_mut(&node).is_some_and(|it| it.has_ended());
        if has_ended {
            self.processes.remove(&node);
        }
        has_ended
    }
}

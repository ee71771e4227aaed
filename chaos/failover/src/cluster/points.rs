//! Makes single steps of `pgraft run` fail. `node/failover/run/src/steps/faults.rs` describes the
//! files.

use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::Cluster;
use crate::site::at;

/// A read changes nothing, so the sweeps only let it fail.
pub(crate) fn is_read(point: &str) -> bool {
    point.contains(": read in ")
}

impl Cluster<'_> {
    pub(crate) fn points_file(&self, node: u64, name: &str) -> PathBuf {
        self.members[&node].home.join(name)
    }

    /// Skips the scenario unless the first server has listed points.
    pub(crate) fn require_points(&mut self) -> bool {
        self.is_skipped = !self.points_file(1, "passed").exists();
        if self.is_skipped {
            self.note("this needs the programs of scripts/install --dev".to_owned());
        }
        !self.is_skipped
    }

    /// `kind` is `fail`, `hang` or `kill`.
    pub(crate) fn arm(
        &self,
        node: u64,
        point: &str,
        kind: &str,
        passes: RangeInclusive<usize>,
    ) -> Result<(), String> {
        for name in ["counted", "struck"] {
            let _absent = fs::remove_file(self.points_file(node, name));
        }
        let (file, (first, last)) = (self.points_file(node, "fault"), passes.into_inner());
        fs::write(&file, format!("{point}\n{kind}\n{first}\n{last}\n")).map_err(at(&file))
    }

    /// This also ends a hang.
    pub(crate) fn disarm(&mut self, node: u64) {
        self.event(&format!("the step of n{node} works again"));
        let _absent = fs::remove_file(self.points_file(node, "fault"));
    }

    pub(crate) fn strikes(&self, node: u64) -> usize {
        fs::read_to_string(self.points_file(node, "struck")).map_or(0, |it| it.lines().count())
    }

    /// Whether a member has ended by itself since the last call. It can then be started again.
    pub(crate) fn has_just_ended(&mut self, node: u64) -> bool {
        self.processes.get_mut(&node).is_some_and(|it| it.has_ended())
            && self.processes.remove(&node).is_some()
    }
}

//! The effect of a power loss on unsynced changes, and counters of a disk.

/// The effect of a power loss on one unsynced change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LossOutcome {
    /// The change is lost.
    Lost,
    /// The change survives completely.
    Kept,
    /// For a write: the n-th touched sector survives if bit n (modulo 64) is set. Any other change
    /// survives completely.
    Torn(u64),
}

/// The total effect of one power loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// Writes and truncations lost.
    pub lost: u64,
    /// Writes and truncations kept whole.
    pub kept: u64,
    /// Writes of which only some sectors were kept.
    pub torn: u64,
    /// Writes that survived at least in part, although an earlier write to the same file was lost.
    pub reordered: u64,
    /// New files that are gone because the directory was not synced.
    pub names_lost: u64,
    /// Deleted files that exist again because the directory was not synced.
    pub names_revived: u64,
}

impl Loss {
    /// Counts one write. `gap` is true if an earlier write to the same file was lost.
    pub(crate) fn count(&mut self, outcome: LossOutcome, gap: bool) {
        match outcome {
            LossOutcome::Lost => self.lost += 1,
            LossOutcome::Kept => self.kept += 1,
            LossOutcome::Torn(_) => self.torn += 1,
        }
        self.reordered += u64::from(gap && outcome != LossOutcome::Lost);
    }
}

/// Counts of all events on a disk. Tests use them to check that a scenario really occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Completed writes.
    pub writes: u64,
    /// Syncs of files and of the directory that reported success, including those that did nothing.
    pub syncs: u64,
    /// Syncs that reported success but did nothing.
    pub lies: u64,
    /// Calls that failed on request.
    pub failures: u64,
    /// Writes that failed because the disk was full.
    pub full: u64,
    /// Misdirected writes.
    pub misdirected: u64,
    /// Flipped bits.
    pub flips: u64,
    /// Power losses.
    pub power_losses: u64,
    /// Effect of the last power loss.
    pub last_loss: Loss,
}

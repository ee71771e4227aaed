//! Compaction: deletes old revisions of keys.
//!
//! Reads below the compacted revision are refused immediately. The rows that are no longer needed
//! are deleted later, in small steps. Each step is a log entry of its own, so that all replicas do
//! the same.
//!
//! For each key, compaction keeps the newest change at or below the compacted revision, unless it
//! is a deletion. It also keeps deletions exactly at that revision, so that a watcher that starts
//! there sees them. Later changes are never deleted.

use pgraft_sdk::{Rows, storage};

use super::{Store, compaction_progress, current};
use crate::api::Reply;
use crate::limits::{COMPACTION_PAUSE_MS, COMPACTION_STEP_BYTES_MAX, COMPACTION_STEP_ROWS_MAX};
use crate::rejection::Rejection;
use crate::rows::{COMPACTION, Change, ChangeId, Compaction, current_row};

impl Store<'_> {
    /// Sets the compacted revision and runs the first step.
    pub(crate) fn compact(&mut self, revision: i64) -> Result<Reply, Rejection> {
        let now = self.revision();
        let before = compaction_progress();
        let compacted = before.map_or(0, |compaction| compaction.revision);
        let Some(revision) = u64::try_from(revision).ok().filter(|wish| *wish > compacted) else {
            return Err(Rejection::Compacted);
        };
        if revision > now {
            return Err(Rejection::FutureRevision);
        }
        // If an earlier compaction is not finished, continue at its position with the new revision.
        // Start no later than the earlier revision, because the deletions at it were kept.
        let cursor = before.map_or(ChangeId::first_of(0), |compaction| {
            compaction.cursor.min(ChangeId::first_of(compaction.revision))
        });
        self.compaction_step(Compaction { revision, cursor, resume_at_ms: None });
        super::lease::set_timer();
        Ok(Reply::Compact { revision: self.header() })
    }

    /// Runs the next step if its time has come.
    pub(crate) fn continue_compaction(&mut self) {
        let due = |compaction: &Compaction| {
            compaction.resume_at_ms.is_some_and(|time_ms| time_ms <= self.context.time_ms)
        };
        if let Some(compaction) = compaction_progress().filter(due) {
            self.compaction_step(compaction);
        }
    }

    fn compaction_step(&self, mut compaction: Compaction) {
        let end = ChangeId::first_of(compaction.revision + 1);
        let page = storage::scan(
            &compaction.cursor.row(),
            &end.row(),
            COMPACTION_STEP_ROWS_MAX,
            COMPACTION_STEP_BYTES_MAX,
            false,
            false,
        );
        let mut last = compaction.cursor;
        for (row, change) in Rows::new(&page.rows) {
            last = ChangeId::of_row(row);
            delete_unneeded(last, &Change::decode(change), compaction.revision);
        }
        if page.more {
            compaction.cursor = ChangeId { sub: last.sub + 1, ..last };
            compaction.resume_at_ms = Some(self.context.time_ms + COMPACTION_PAUSE_MS);
        } else {
            // Deletions exactly at this revision were kept, so the next compaction must start here.
            compaction.cursor = ChangeId::first_of(compaction.revision);
            compaction.resume_at_ms = None;
        }
        storage::put(COMPACTION, &compaction.encode());
    }
}

/// Deletes the rows that nobody can read any more because of `change`. The revision of `change`
/// must not be greater than the compacted revision.
fn delete_unneeded(id: ChangeId, change: &Change<'_>, compacted: u64) {
    assert!(id.main <= compacted, "changes above the compacted revision stay");
    if let Some(prev) = change.prev {
        assert!(prev < id, "a change follows the one before it");
        storage::delete(&prev.row());
    }
    if change.exists() || id.main == compacted {
        return;
    }
    storage::delete(&id.row());
    if current(change.key).is_some_and(|current| current.change == id) {
        storage::delete(&current_row(change.key));
    }
}

//! Scans WAL records to find where a replay must stop, where the valid WAL or its last commit ends,
//! and whether clients have changed anything.
//!
//! For a point-in-time restore and for a delayed standby, pgraft chooses the end of the replay
//! itself, and gives PostgreSQL only the WAL up to there. That LSN is called the *cut*. For a
//! target time, it follows the last commit up to that time. PostgreSQL's `recovery_target_time`
//! would go on to the next commit, and so replay the first steps of a `DROP DATABASE`, or the lock
//! of a `DROP TABLE`.

use pgraft_failover::{Lsn, RecoveryTarget};
use pgraft_formats::changes;
use pgraft_formats::locks::{LockTracker, PossibleDrop};
use pgraft_formats::record::{Record, RecordKind};
use serde::{Deserialize, Serialize};

use super::records::WalReader;
use crate::error::{Result, retryable};

/// A cut, and what the WAL before it contains.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct RestoreEnd {
    pub(crate) lsn: Lsn,
    /// The time of the last commit before it, in microseconds since 1970.
    pub(crate) commit_us: Option<u64>,
    /// The highest values that the WAL records for `max_connections` and the four other settings
    /// that must be at least as high in a hot standby as on the primary.
    pub(crate) limits: [u32; 5],
    /// Set if a transaction has locked a table or a database at the cut, which could then not be
    /// read. It is the last LSN without such a lock, and is offered to the operator as a target.
    #[serde(default)]
    pub(crate) before_lock: Option<Lsn>,
}

/// Why a [`TargetSearch`] has stopped.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TargetSearchOutcome {
    /// The cut for the target is found.
    Reached,
    /// The readable WAL ends before the target.
    NeedsMoreWal,
    /// The backup has ended after the target.
    BackupTooNew,
    /// The WAL creates a tablespace, so the replay would write into the running server's folder.
    NewTablespace,
}

/// Searches the WAL that follows a base backup for the cut, while its segments are being fetched.
pub(crate) struct TargetSearch {
    pub(crate) reader: WalReader,
    pub(crate) target: RecoveryTarget,
    pub(crate) backup_start: Lsn,
    /// Where the backup ends, once that is known.
    backup_end: Option<Lsn>,
    /// Where the next record to read begins.
    pub(crate) next_lsn: Lsn,
    /// The best cut so far.
    pub(crate) cut: RestoreEnd,
    /// Follows the locks in the records that have been read.
    locks: LockTracker,
    /// The last record before the cut that may have begun a `DROP DATABASE`.
    possible_drop: Option<PossibleDrop>,
}

fn is_after_target(record: &Record, target: RecoveryTarget) -> bool {
    match target {
        RecoveryTarget::Time(us) => record.commit_time_us().is_some_and(|commit_us| commit_us > us),
        RecoveryTarget::Lsn(lsn) => record.next > lsn,
    }
}

fn may_cut_after(record: &Record, target: RecoveryTarget) -> bool {
    match target {
        RecoveryTarget::Time(_) => record.commit_time_us().is_some(),
        RecoveryTarget::Lsn(_) => true,
    }
}

/// The result of [`cut_after`].
#[derive(Debug)]
pub(crate) struct FoundCut {
    pub(crate) cut: RestoreEnd,
    /// Whether the stored WAL shows that all commits before the target have arrived.
    pub(crate) is_target_reached: bool,
}

/// Finds the next cut for a delayed standby, whose WAL pgraft stores and gives to PostgreSQL only
/// later. `start` is the previous cut, and `end` is the end of the stored WAL.
///
/// Unless `bytes_max` is `u64::MAX`, this reads only a batch of about that size. In a full batch
/// without a commit, the cut follows the last record.
pub(crate) fn cut_after(
    mut reader: WalReader,
    start: Lsn,
    end: Lsn,
    target: RecoveryTarget,
    bytes_max: u64,
    describe_damage: impl Fn(Lsn) -> String,
) -> Result<FoundCut> {
    let is_batch = bytes_max < u64::MAX;
    let mut at = start;
    let mut cut = RestoreEnd { lsn: start, ..RestoreEnd::default() };
    let mut locks = LockTracker::default();
    let mut possible_drop = None;
    let mut is_reached = false;
    while at < end && at - start < bytes_max && target != RecoveryTarget::Lsn(at) {
        let record = match reader.record_at(at) {
            Ok(Some(record)) if record.next <= end => record,
            // No whole record is readable here. A batch that has advanced the cut returns that
            // progress. If the cause is damage, the next batch reports it.
            _ if is_batch && cut.lsn != start => break,
            Err(why) => return Err(why),
            // An invalid record is damage, unless it may only lack its part after `end`.
            Ok(None) if !reader.may_continue(at, end) => return retryable(describe_damage(at)),
            // The rest of the record has not arrived yet.
            Ok(_) => break,
        };
        if is_after_target(&record, target) {
            is_reached = true;
            break;
        }
        locks.apply(&record, at);
        at = record.next;
        cut.commit_us = record.commit_time_us().or(cut.commit_us);
        let is_full_without_cut = cut.lsn == start && at - start >= bytes_max;
        if may_cut_after(&record, target) || is_full_without_cut {
            cut.lsn = at;
            cut.before_lock = locks.locked_since();
            possible_drop = locks.possible_drop();
        }
    }
    if !is_batch {
        cut.before_lock = before_drop(&mut reader, cut.lsn, possible_drop).or(cut.before_lock);
    }
    Ok(FoundCut { cut, is_target_reached: is_reached || target == RecoveryTarget::Lsn(at) })
}

impl TargetSearch {
    pub(crate) fn new(
        reader: WalReader,
        target: RecoveryTarget,
        backup_start: Lsn,
        backup_end: Option<Lsn>,
    ) -> TargetSearch {
        TargetSearch {
            reader,
            target,
            backup_start,
            backup_end,
            next_lsn: backup_start,
            cut: RestoreEnd::default(),
            locks: LockTracker::default(),
            possible_drop: None,
        }
    }

    /// Reads as far as the files reach. Between two calls, a file may be replaced by a longer one.
    pub(crate) fn advance(&mut self) -> Result<TargetSearchOutcome> {
        self.reader.source.clear_cache();
        while let Some(record) = self.reader.record_at(self.next_lsn)? {
            if is_after_target(&record, self.target) {
                return Ok(self.finish());
            }
            match record.kind {
                RecordKind::BackupEnd if record.backup_start() == Some(self.backup_start) => {
                    self.backup_end.get_or_insert(record.next);
                }
                RecordKind::TablespaceCreate => return Ok(TargetSearchOutcome::NewTablespace),
                RecordKind::ParameterChange => {
                    let new = record.standby_limits().unwrap_or_default();
                    self.cut.limits.iter_mut().zip(new).for_each(|(it, new)| *it = new.max(*it));
                }
                _ => {}
            }
            self.locks.apply(&record, self.next_lsn);
            // The replay must reach the end of the backup, even if no commit follows it.
            if may_cut_after(&record, self.target) || !self.is_consistent() {
                self.cut.lsn = record.next;
                self.cut.before_lock = self.locks.locked_since();
                self.possible_drop = self.locks.possible_drop();
            }
            self.next_lsn = record.next;
            self.cut.commit_us = record.commit_time_us().or(self.cut.commit_us);
            if self.target == RecoveryTarget::Lsn(self.next_lsn) {
                return Ok(self.finish());
            }
        }
        Ok(TargetSearchOutcome::NeedsMoreWal)
    }

    /// Whether the search has stopped at a bad record, although the files reach up to `end`.
    pub(crate) fn is_stuck_before(&mut self, end: Lsn) -> bool {
        self.next_lsn < end && !self.reader.may_continue(self.next_lsn, end)
    }

    /// Whether a replay up to the cut would reach the end of the backup.
    pub(crate) fn is_consistent(&self) -> bool {
        self.backup_end.is_some_and(|end| end <= self.cut.lsn)
    }

    /// Ends the search at the present cut.
    pub(crate) fn finish(&mut self) -> TargetSearchOutcome {
        let before = before_drop(&mut self.reader, self.cut.lsn, self.possible_drop);
        self.cut.before_lock = before.or(self.cut.before_lock);
        if self.is_consistent() {
            TargetSearchOutcome::Reached
        } else {
            TargetSearchOutcome::BackupTooNew
        }
    }
}

/// Whether the WAL between two positions consists only of a shutdown checkpoint. An archive can
/// lack such WAL: with archiving on, PostgreSQL writes that record into a new segment, which it
/// does not archive before it exits.
pub(crate) fn is_only_shutdown(reader: &mut WalReader, start: Lsn, end: Lsn) -> Result<bool> {
    Ok(reader
        .record_at(start)?
        .is_some_and(|it| it.kind == RecordKind::CheckpointShutdown && end <= it.next))
}

pub(crate) struct RecordsEnd {
    pub(crate) lsn: Lsn,
    pub(crate) is_undamaged: bool,
}

/// Returns the end of the valid records from `at` on, and whether the WAL is undamaged up to `end`.
/// A last record that continues after `end` is no damage.
pub(crate) fn end_of_records(mut reader: WalReader, mut at: Lsn, end: Lsn) -> Result<RecordsEnd> {
    while let Some(record) = reader.record_at(at)? {
        at = record.next;
    }
    Ok(RecordsEnd { lsn: at, is_undamaged: end <= at || reader.may_continue(at, end) })
}

pub(crate) struct LastCommit {
    /// Where the record ends; `None` if there is no commit.
    pub(crate) end: Option<Lsn>,
    /// Whether all records that were flushed completely could be read.
    pub(crate) is_wal_complete: bool,
}

/// Finds the last commit from `at` on, in WAL that was flushed at least up to `flushed`.
pub(crate) fn last_commit(mut reader: WalReader, mut at: Lsn, flushed: Lsn) -> Result<LastCommit> {
    let mut last = None;
    while let Some(record) = reader.record_at(at)? {
        at = record.next;
        if record.kind.is_commit() {
            last = Some(at);
        }
    }
    // The valid records may end before `flushed` only if the flush has split a record.
    // `is_incomplete` is a stricter test for that than `may_continue`: it also requires that
    // `flushed` is a page boundary, and that the record has a plausible header.
    let is_wal_complete = flushed <= at || reader.is_incomplete(at, flushed);
    Ok(LastCommit { end: last, is_wal_complete })
}

/// Whether all WAL between two positions is there, and changes no rows but those of the statistics.
/// A logical message of a client is a change. The WAL must be of PostgreSQL 15 or later.
pub(crate) fn is_unchanged(mut reader: WalReader, at: Lsn, until: Lsn) -> Result<bool> {
    changes::is_unchanged(&mut reader, at, until)
}

/// If a `DROP DATABASE` is unfinished at `cut`: the last position at which nothing was locked.
/// The first step of a drop looks like an update by `VACUUM`, so `confirm` reads on after the cut.
fn before_drop(
    reader: &mut WalReader,
    cut: Lsn,
    possible_drop: Option<PossibleDrop>,
) -> Option<Lsn> {
    possible_drop?.confirm(reader, cut)
}

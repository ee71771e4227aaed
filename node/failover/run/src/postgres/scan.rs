//! Answers questions from the records of the WAL: where a restore must end, where the last commit
//! is, and whether clients have changed anything.

use pgraft_failover::{Lsn, RecoveryTarget};
use pgraft_formats::changes;
use pgraft_formats::locks::{LockTracker, PossibleDrop};
use pgraft_formats::record::{Record, RecordKind};
use serde::{Deserialize, Serialize};

use super::records::Reader;
use crate::error::{Result, retryable};

/// A place at which a restored database can end.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct RestoreEnd {
    pub(crate) lsn: Lsn,
    /// The time of the last commit before it, in microseconds since 1970.
    pub(crate) commit_us: Option<u64>,
    /// The highest `max_connections` and similar values in the WAL.
    pub(crate) limits: [u32; 5],
    /// If a table or a database is locked there: the last position at which none was.
    #[serde(default)]
    pub(crate) before_lock: Option<Lsn>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Reached,
    NeedsMore,
    /// The backup has ended after the target.
    TooNew,
    /// The replay would write into the folder of the running server.
    NewTablespace,
}

/// For a time, the cut follows the last commit until then. PostgreSQL itself goes on to the next
/// commit, and so replays the first steps of a `DROP DATABASE`, and the lock of a `DROP TABLE`.
pub(crate) struct Search {
    pub(crate) reader: Reader,
    pub(crate) target: RecoveryTarget,
    /// Where the backup begins, and where it ends if that is known.
    pub(crate) backup: (Lsn, Option<Lsn>),
    pub(crate) at: Lsn,
    pub(crate) cut: RestoreEnd,
    locks: LockTracker,
    /// The last record before the cut that may have begun a `DROP DATABASE`.
    possible_drop: Option<PossibleDrop>,
}

/// The time of a commit, whether the record lies after the target, and whether a cut may follow it.
fn judge(record: &Record, target: RecoveryTarget) -> (Option<u64>, bool, bool) {
    let commit_us = record.commit_time_us();
    match target {
        RecoveryTarget::Time(us) => (commit_us, commit_us > Some(us), commit_us.is_some()),
        RecoveryTarget::Lsn(lsn) => (commit_us, record.next > lsn, true),
    }
}

/// Like a [`Search`], for a running server that has the WAL before `start`. The WAL is valid before
/// `end`. Also returns whether the target is reached. `damaged` describes a damaged record.
/// After `bytes_max` without a commit, the cut follows any record.
pub(crate) fn cut_after(
    mut reader: Reader,
    start: Lsn,
    (end, target): (Lsn, RecoveryTarget),
    bytes_max: u64,
    damaged: impl Fn(Lsn) -> String,
) -> Result<(RestoreEnd, bool)> {
    let (mut at, mut cut) = (start, RestoreEnd { lsn: start, ..RestoreEnd::default() });
    // A batch ends before a damaged or unreadable record, which the next batch reports.
    let (is_batch, mut locks) = (bytes_max < u64::MAX, LockTracker::default());
    let (mut possible_drop, mut is_reached) = (None, false);
    while at < end && at - start < bytes_max && target != RecoveryTarget::Lsn(at) {
        let record = match reader.record_at(at) {
            Ok(Some(record)) if record.next <= end => record,
            _ if is_batch && cut.lsn != start => break,
            Err(why) => return Err(why),
            Ok(None) if !reader.may_continue(at, end) => return retryable(damaged(at)),
            Ok(_) => break,
        };
        let (commit_us, is_late, may_end) = judge(&record, target);
        if is_late {
            is_reached = true;
            break;
        }
        locks.apply(&record, at);
        (at, cut.commit_us) = (record.next, commit_us.or(cut.commit_us));
        if may_end || (cut.lsn == start && at - start >= bytes_max) {
            cut.lsn = at;
            cut.before_lock = locks.locked_since();
            possible_drop = locks.possible_drop();
        }
    }
    if !is_batch {
        cut.before_lock = before_drop(&mut reader, cut.lsn, possible_drop).or(cut.before_lock);
    }
    Ok((cut, is_reached || target == RecoveryTarget::Lsn(at)))
}

impl Search {
    pub(crate) fn new(
        reader: Reader,
        target: RecoveryTarget,
        backup: (Lsn, Option<Lsn>),
    ) -> Search {
        Search {
            reader,
            target,
            backup,
            at: backup.0,
            cut: RestoreEnd::default(),
            locks: LockTracker::default(),
            possible_drop: None,
        }
    }

    /// Reads as far as the files reach. Between two calls, a file may be replaced by a longer one.
    pub(crate) fn advance(&mut self) -> Result<Finding> {
        self.reader.records.source.clear_cache();
        while let Some(record) = self.reader.record_at(self.at)? {
            let (commit_us, is_late, may_end) = judge(&record, self.target);
            if is_late {
                return Ok(self.end());
            }
            match record.kind {
                RecordKind::BackupEnd if record.backup_start() == Some(self.backup.0) => {
                    self.backup.1.get_or_insert(record.next);
                }
                RecordKind::TablespaceCreate => return Ok(Finding::NewTablespace),
                RecordKind::ParameterChange => {
                    let new = record.standby_limits().unwrap_or_default();
                    self.cut.limits.iter_mut().zip(new).for_each(|(it, new)| *it = new.max(*it));
                }
                _ => {}
            }
            self.locks.apply(&record, self.at);
            if may_end || !self.is_consistent() {
                self.cut.lsn = record.next;
                self.cut.before_lock = self.locks.locked_since();
                self.possible_drop = self.locks.possible_drop();
            }
            (self.at, self.cut.commit_us) = (record.next, commit_us.or(self.cut.commit_us));
            if self.target == RecoveryTarget::Lsn(self.at) {
                return Ok(self.end());
            }
        }
        Ok(Finding::NeedsMore)
    }

    /// Whether the search has stopped at a bad record, although the files reach up to `end`.
    pub(crate) fn is_stuck_before(&mut self, end: Lsn) -> bool {
        self.at < end && !self.reader.may_continue(self.at, end)
    }

    pub(crate) fn is_consistent(&self) -> bool {
        self.backup.1.is_some_and(|end| end <= self.cut.lsn)
    }

    pub(crate) fn end(&mut self) -> Finding {
        let before = before_drop(&mut self.reader, self.cut.lsn, self.possible_drop);
        self.cut.before_lock = before.or(self.cut.before_lock);
        if self.is_consistent() { Finding::Reached } else { Finding::TooNew }
    }
}

/// Whether the WAL between two positions is the checkpoint of a shutdown. With an archive, that
/// record begins a segment, which is never archived.
pub(crate) fn is_only_shutdown(reader: &mut Reader, start: Lsn, end: Lsn) -> Result<bool> {
    Ok(reader
        .record_at(start)?
        .is_some_and(|it| it.kind == RecordKind::CheckpointShutdown && end <= it.next))
}

/// The end of the good records, and whether only a record that goes on after `end` follows them.
pub(crate) fn end_of_records(mut reader: Reader, mut at: Lsn, end: Lsn) -> Result<(Lsn, bool)> {
    while let Some(record) = reader.record_at(at)? {
        at = record.next;
    }
    Ok((at, end <= at || reader.may_continue(at, end)))
}

/// The end of the last commit after a position, and whether the WAL is whole up to `flushed`.
pub(crate) fn last_commit(
    mut reader: Reader,
    mut at: Lsn,
    flushed: Lsn,
) -> Result<(Option<Lsn>, bool)> {
    let mut last = None;
    while let Some(record) = reader.record_at(at)? {
        at = record.next;
        last = record.kind.is_commit().then_some(at).or(last);
    }
    Ok((last, flushed <= at || reader.is_incomplete(at, flushed)))
}

/// Whether all WAL between two positions is there, and changes no rows but those of the statistics.
/// A logical message of a client is a change. The WAL must be of PostgreSQL 15 or later.
pub(crate) fn is_unchanged(mut reader: Reader, at: Lsn, until: Lsn) -> Result<bool> {
    changes::is_unchanged(&mut reader.records, at, until)
}

/// If a `DROP DATABASE` is unfinished at `cut`: the last position at which nothing was locked.
fn before_drop(reader: &mut Reader, cut: Lsn, possible_drop: Option<PossibleDrop>) -> Option<Lsn> {
    possible_drop?.confirm(&mut reader.records, cut)
}

//! Answers questions from the records of the WAL: where a restore must end, where the last commit
//! is, and whether clients have changed anything.

use pgraft_failover::Target;
use serde::{Deserialize, Serialize};

use super::locks::{Locks, Mark, before_drop};
use super::records::{Reader, Record};
use crate::trouble::{Result, passing};

/// The microseconds from 1970 to 2000, where PostgreSQL's times begin.
const EPOCH_US: u64 = 946_684_800_000_000;
/// Kinds of records, without the bit that only flags more data.
const SHUTDOWN: (u8, u8) = (0, 0);
const BACKUP_END: (u8, u8) = (0, 0x50);
const NEW_LIMITS: (u8, u8) = (0, 0x60);
const COMMITS: [(u8, u8); 2] = [(1, 0), (1, 0x30)];
const MESSAGE: (u8, u8) = (21, 0);
const NEW_TABLESPACE: (u8, u8) = (5, 0);
/// In tables and in sequences.
const CHANGES_OF_ROWS: [(u8, u8); 6] =
    [(10, 0), (10, 0x10), (10, 0x20), (10, 0x40), (9, 0x50), (15, 0)];
/// The files that `ANALYZE` writes: those of two catalogs, and of their TOAST tables.
const STATISTICS: [u32; 4] = [2619, 2840, 3429, 3430];

/// A place at which a restored database can end.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Cut {
    pub(crate) lsn: u64,
    /// The time of the last commit before it, in microseconds since 1970.
    pub(crate) commit_us: Option<u64>,
    /// The highest `max_connections` and similar values in the WAL.
    pub(crate) limits: [u32; 5],
    /// If a table or a database is locked there: the last position at which none was.
    #[serde(default)]
    pub(crate) before_lock: Option<u64>,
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
    pub(crate) target: Target,
    /// Where the backup begins, and where it ends if that is known.
    pub(crate) backup: (u64, Option<u64>),
    pub(crate) at: u64,
    pub(crate) cut: Cut,
    locks: Locks,
    /// The last one before the cut.
    mark: Option<Mark>,
}

/// The time of a commit, whether the record lies after the target, and whether a cut may follow it.
fn judge(record: &Record, target: Target) -> (Option<u64>, bool, bool) {
    let first = record.main_data().first_chunk().copied().map(u64::from_ne_bytes);
    let commit_us = first.filter(|_| COMMITS.contains(&record.action())).map(|us| us + EPOCH_US);
    match target {
        Target::Time(us) => (commit_us, commit_us > Some(us), commit_us.is_some()),
        Target::Lsn(lsn) => (commit_us, record.next > lsn, true),
    }
}

/// Like a [`Search`], for a running server that has the WAL before `start`. The WAL is valid before
/// `end`. Also returns whether the target is reached. `damaged` describes a damaged record.
/// After `bytes_max` without a commit, the cut follows any record.
pub(crate) fn cut_after(
    mut reader: Reader,
    start: u64,
    (end, target): (u64, Target),
    bytes_max: u64,
    damaged: impl Fn(u64) -> String,
) -> Result<(Cut, bool)> {
    let (mut at, mut cut) = (start, Cut { lsn: start, ..Cut::default() });
    // A batch ends before a damaged or unreadable record, which the next batch reports.
    let (is_batch, mut locks) = (bytes_max < u64::MAX, Locks::default());
    let (mut mark, mut is_reached) = (None, false);
    while at < end && at - start < bytes_max && target != Target::Lsn(at) {
        let record = match reader.record_at(at) {
            Ok(Some(record)) if record.next <= end => record,
            _ if is_batch && cut.lsn != start => break,
            Err(why) => return Err(why),
            Ok(None) if !reader.may_continue(at, end) => return passing(damaged(at)),
            Ok(_) => break,
        };
        let (commit_us, is_late, may_end) = judge(&record, target);
        if is_late {
            is_reached = true;
            break;
        }
        locks.note(&record, at);
        (at, cut.commit_us) = (record.next, commit_us.or(cut.commit_us));
        if may_end || (cut.lsn == start && at - start >= bytes_max) {
            (cut.lsn, cut.before_lock, mark) = (at, locks.since(), locks.marked);
        }
    }
    if !is_batch {
        cut.before_lock = before_drop(&mut reader, cut.lsn, mark).or(cut.before_lock);
    }
    Ok((cut, is_reached || target == Target::Lsn(at)))
}

impl Search {
    pub(crate) fn new(reader: Reader, target: Target, backup: (u64, Option<u64>)) -> Search {
        Search {
            reader,
            target,
            backup,
            at: backup.0,
            cut: Cut::default(),
            locks: Locks::default(),
            mark: None,
        }
    }

    /// Reads as far as the files reach. Between two calls, a file may be replaced by a longer one.
    pub(crate) fn advance(&mut self) -> Result<Finding> {
        self.reader.forget_page();
        while let Some(record) = self.reader.record_at(self.at)? {
            let (kind, data) = (record.action(), record.main_data());
            let first = data.first_chunk().copied().map(u64::from_ne_bytes);
            let (commit_us, is_late, may_end) = judge(&record, self.target);
            if is_late {
                return Ok(self.end());
            }
            match kind {
                BACKUP_END if first == Some(self.backup.0) => {
                    self.backup.1.get_or_insert(record.next);
                }
                NEW_TABLESPACE => return Ok(Finding::NewTablespace),
                NEW_LIMITS => {
                    let new = data.as_chunks().0.iter().copied().map(u32::from_ne_bytes);
                    self.cut.limits.iter_mut().zip(new).for_each(|(it, new)| *it = new.max(*it));
                }
                _ => {}
            }
            self.locks.note(&record, self.at);
            if may_end || !self.is_consistent() {
                self.cut.lsn = record.next;
                (self.cut.before_lock, self.mark) = (self.locks.since(), self.locks.marked);
            }
            (self.at, self.cut.commit_us) = (record.next, commit_us.or(self.cut.commit_us));
            if self.target == Target::Lsn(self.at) {
                return Ok(self.end());
            }
        }
        Ok(Finding::NeedsMore)
    }

    /// Whether the search has stopped at a bad record, although the files reach up to `end`.
    pub(crate) fn is_stuck_before(&mut self, end: u64) -> bool {
        self.at < end && !self.reader.may_continue(self.at, end)
    }

    pub(crate) fn is_consistent(&self) -> bool {
        self.backup.1.is_some_and(|end| end <= self.cut.lsn)
    }

    pub(crate) fn end(&mut self) -> Finding {
        let before = before_drop(&mut self.reader, self.cut.lsn, self.mark);
        self.cut.before_lock = before.or(self.cut.before_lock);
        if self.is_consistent() { Finding::Reached } else { Finding::TooNew }
    }
}

/// Whether the WAL between two positions is the checkpoint of a shutdown. With an archive, that
/// record begins a segment, which is never archived.
pub(crate) fn is_only_shutdown(reader: &mut Reader, start: u64, end: u64) -> Result<bool> {
    Ok(reader.record_at(start)?.is_some_and(|it| it.action() == SHUTDOWN && end <= it.next))
}

/// The end of the good records, and whether only a record that goes on after `end` follows them.
pub(crate) fn end_of_records(mut reader: Reader, mut at: u64, end: u64) -> Result<(u64, bool)> {
    while let Some(record) = reader.record_at(at)? {
        at = record.next;
    }
    Ok((at, end <= at || reader.may_continue(at, end)))
}

/// The end of the last commit after a position, and whether the WAL is whole up to `flushed`.
pub(crate) fn last_commit(
    mut reader: Reader,
    mut at: u64,
    flushed: u64,
) -> Result<(Option<u64>, bool)> {
    let mut last = None;
    while let Some(record) = reader.record_at(at)? {
        at = record.next;
        last = COMMITS.contains(&record.action()).then_some(at).or(last);
    }
    Ok((last, flushed <= at || reader.is_incomplete(at, flushed)))
}

/// Whether all WAL between two positions is there, and changes no rows but those of the statistics.
/// A logical message of a client is a change. The WAL must be of PostgreSQL 15 or later.
pub(crate) fn is_unchanged(mut reader: Reader, mut at: u64, until: u64) -> Result<bool> {
    let file_of = |data: &[u8]| {
        let image_bytes = match data {
            [_, flags, ..] if flags & 0x10 == 0 => 0,
            // A compressed image with a hole has the length of the hole, too.
            [_, _, _, _, _, _, _, _, info, ..] if info & 1 != 0 && info & 0x1c != 0 => 7,
            _ => 5,
        };
        Some(u32::from_ne_bytes(*data.get(12 + image_bytes..)?.first_chunk()?))
    };
    while let Some(record) = reader.record_at(at)? {
        let is_statistics = || file_of(&record.data).is_some_and(|it| STATISTICS.contains(&it));
        let is_ours = || record.main_data().get(24..31) == Some(b"pgraft\0");
        if (CHANGES_OF_ROWS.contains(&record.action()) && !is_statistics())
            || (record.action() == MESSAGE && !is_ours())
        {
            return Ok(false);
        }
        at = record.next;
    }
    Ok(at >= until)
}

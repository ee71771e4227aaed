//! Makes a new primary archive the WAL files that it has *inherited*: those of earlier timelines
//! that the archive may lack. It also computes how far the archive is complete. The *driver* does
//! the I/O: it polls `pg_stat_archiver`, fetches files from other servers, and looks files up in
//! the archive.
//!
//! A file is *lacking* if this primary's `pg_wal` does not have it. A *lookup* asks whether the
//! archive has it. A *placeholder* is an empty history file for a skipped timeline number, without
//! which a recovery to `latest` would stop at the gap.
//!
//! The former primary may have archived an inherited file after its last heartbeat, and many
//! commands for archiving fail if the file exists. So an inherited file that fails is deferred, and
//! is looked up in the archive. If that does not find it, the file is given up when it has failed
//! again and again while the archive took other files.
//!
//! The former primary can have failed because these very files have filled its disk. So lacking
//! segments are fetched only a few at a time, and archived ones are removed to make room for more.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Lsn, Position, ServerId, Timeline};

use super::{ArchiveStatus, PgWalFolder, WalFile, whole_segments};
use crate::wal::WalHistory;

/// An inherited file is given up at this number of failures.
const FAILURES_MAX: u32 = 3;
/// An archiver that is never idle tries a failed segment again after it has archived so many files.
const RETRY_AFTER_FILES: u64 = 16;
/// After so many polls, a file that is still waiting is tried or looked up again.
const RETRY_AFTER_POLLS: u64 = 30;
/// After so many polls without a failure, the archiver counts as working.
const HEALTHY_POLLS_MIN: u8 = 3;
/// The fetched segments may use the free space divided by this.
const FREE_SPACE_DIVISOR: u64 = 8;
/// Fetched segments are removed when the disk has room for fewer segments than this.
const SPARE_SEGMENTS: u64 = 4;

/// What a primary knows about the files that it must still archive.
#[derive(Clone, Debug, Default)]
pub struct ArchiveBacklog {
    inherited: BTreeMap<WalFile, FileState>,
    /// The inherited files to look up, because the archive may have them already.
    lookups: BTreeSet<WalFile>,
    /// The skipped timelines for which the archive had no history file.
    absent_timelines: BTreeSet<Timeline>,
    /// The segments from other servers that are on this disk. PostgreSQL does not need them.
    fetched: BTreeSet<WalFile>,
    /// The beginning of the first segment of its own timeline that may not be archived.
    own_unarchived: Lsn,
    /// Whether the disk cannot keep all WAL after the first file that the archive lacks.
    is_disk_tight: bool,
    /// The last `failed_count` of `pg_stat_archiver`.
    failed_count: u64,
    /// The number of polls of `pg_stat_archiver` so far.
    polls: u64,
    /// The polls in a row at which no file that still waits had failed.
    healthy_polls: u8,
    must_wake: bool,
}

/// Where an inherited file is.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FileState {
    /// The file is neither here, nor on these servers, which have been asked.
    Lacking(BTreeSet<ServerId>),
    /// The file is a placeholder, and is archived only if its lookup finds nothing. The archive can
    /// have a real history file of that number, from a database that the cluster has discarded, and
    /// pgBackRest would overwrite that.
    Placeholder,
    /// A history file from before the cluster's bootstrap, which waits for its lookup, too.
    OldHistory,
    /// Marked for the archiver.
    Ready { failures: u32 },
    /// The file has failed at this `archived_count`, and is tried again when that has grown. It has
    /// no archive status, so no checkpoint removes it.
    Deferred { failures: u32, archived_count: u64 },
    /// The file will not be archived. It waits for a last lookup, which may still find it.
    GivenUp(GiveUpReason),
}

/// Why a file is given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GiveUpReason {
    /// No server has it.
    Missing,
    /// The archive takes other files, but not this one.
    Refused,
}

/// A file that the archive may have already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingLookup {
    /// The file.
    pub name: WalFile,
    /// False if earlier lookups have already shown that the archive lacks the file.
    pub needs_lookup: bool,
}

/// A row of `pg_stat_archiver`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ArchiverStats {
    /// The number of its successes.
    pub archived_count: u64,
    /// The number of its failures.
    pub failed_count: u64,
    /// The file of the last failure.
    pub last_failed: Option<WalFile>,
    /// Whether neither `archive_command` nor `archive_library` is set.
    pub is_off: bool,
}

impl ArchiveBacklog {
    /// Takes on the files between the end of the archive, `from`, and a `timeline` that begins at
    /// the end of `wal`. The history files up to `look_up_until` are archived only if a lookup does
    /// not find them.
    pub fn inherit<W: PgWalFolder>(
        &mut self,
        folder: &mut W,
        wal: &WalHistory,
        from: Position,
        timeline: Timeline,
        look_up_until: Timeline,
    ) -> Result<(), W::Error> {
        let bytes = folder.segment_bytes();
        self.own_unarchived = wal.end().lsn.align_down(bytes);
        let histories = (from.timeline + 1).until(timeline).map(WalFile::History);
        for name in histories.chain(whole_segments(wal, from.lsn, bytes)) {
            if self.inherited.contains_key(&name) {
                continue;
            }
            match name {
                WalFile::History(it) if it <= look_up_until && !folder.has_placeholder(it)? => {
                    self.schedule_lookup(name, FileState::OldHistory);
                }
                _ => self.offer(folder, name)?,
            }
        }
        Ok(())
    }

    /// Gives a file to the archiver, but looks a placeholder up first.
    fn offer<W: PgWalFolder>(&mut self, folder: &mut W, name: WalFile) -> Result<(), W::Error> {
        match name {
            WalFile::History(it) if folder.has_placeholder(it)? => {
                self.schedule_lookup(name, FileState::Placeholder);
                Ok(())
            }
            _ => self.mark_ready(folder, name, 0),
        }
    }

    fn schedule_lookup(&mut self, name: WalFile, state: FileState) {
        self.inherited.insert(name, state);
        self.lookups.insert(name);
    }

    /// Marks a file for the archiver, or records it as lacking if it is not in `pg_wal`.
    fn mark_ready<W: PgWalFolder>(
        &mut self,
        folder: &mut W,
        name: WalFile,
        failures: u32,
    ) -> Result<(), W::Error> {
        let mut state = FileState::Lacking(BTreeSet::new());
        if folder.has(name)? {
            folder.set_archive_status(name, Some(ArchiveStatus::Ready))?;
            state = FileState::Ready { failures };
            self.must_wake = true;
        }
        self.inherited.insert(name, state);
        Ok(())
    }

    fn files_where(&self, is_wanted: impl Fn(&FileState) -> bool) -> impl Iterator<Item = WalFile> {
        self.inherited.iter().filter(move |(_, state)| is_wanted(state)).map(|(name, _)| *name)
    }

    /// The inherited files without which a recovery does not reach the primary's timeline.
    pub fn pending(&self) -> impl ExactSizeIterator<Item = WalFile> {
        self.inherited.keys().copied()
    }

    /// Whether any inherited file is still pending.
    pub fn has_inherited(&self) -> bool {
        !self.inherited.is_empty()
    }

    /// Whether nothing inherited is pending, or the last few polls have shown no failing file.
    pub fn archiver_works(&self) -> bool {
        self.healthy_polls >= HEALTHY_POLLS_MIN || !self.has_inherited()
    }

    /// Whether an archive status has changed since the last call. The driver then wakes the
    /// archiver, which can sleep for a minute.
    pub fn take_wake_up(&mut self) -> bool {
        std::mem::take(&mut self.must_wake)
    }

    /// The files that this primary lacks, and has not asked this server for.
    pub fn lacking(&self, id: ServerId) -> impl Iterator<Item = WalFile> {
        self.files_where(
            move |state| matches!(state, FileState::Lacking(asked) if !asked.contains(&id)),
        )
    }

    fn all_lacking(&self) -> impl Iterator<Item = WalFile> {
        self.files_where(|state| matches!(state, FileState::Lacking(_)))
    }

    /// The number of further segments that may be fetched now.
    pub fn fetchable_segments<W: PgWalFolder>(&self, folder: &W) -> Result<usize, W::Error> {
        let free = folder.free_bytes()? / folder.segment_bytes();
        let held = self.fetched.len();
        // The fetched segments count as free space, so that the share does not shrink as they come.
        let share = usize::try_from(free.saturating_add(held as u64) / FREE_SPACE_DIVISOR);
        Ok(share.unwrap_or(usize::MAX).saturating_sub(held))
    }

    /// A server has sent a lacking file, or does not have it.
    pub fn on_fetch_result<W: PgWalFolder>(
        &mut self,
        folder: &mut W,
        name: WalFile,
        from: ServerId,
    ) -> Result<(), W::Error> {
        let is_here = folder.has(name)?;
        if is_here && matches!(name, WalFile::Segment(_)) {
            self.fetched.insert(name);
        }
        match self.inherited.get_mut(&name) {
            Some(FileState::Lacking(_)) if is_here => self.offer(folder, name)?,
            Some(FileState::Lacking(asked)) => drop(asked.insert(from)),
            _ => {}
        }
        Ok(())
    }

    /// Removes fetched segments: the archived ones if more must come, and all if the disk is nearly
    /// full. Returns how many of them must be fetched again.
    pub fn make_room<W: PgWalFolder>(&mut self, folder: &mut W) -> Result<usize, W::Error> {
        let free_bytes = folder.free_bytes()?;
        let first = self.pending().find_map(WalFile::lsn).unwrap_or(self.own_unarchived);
        // The disk is tight if the WAL from the first pending segment to the end of the own
        // archived WAL exceeds half of the free space. This stays set, and changes `slot_lsn`.
        if self.own_unarchived.bytes_since(first) > free_bytes / 2 {
            self.is_disk_tight = true;
        }
        // The disk also counts as full if the fetched segments take more room than is left.
        let free_segments = free_bytes / folder.segment_bytes();
        let is_full = free_segments < SPARE_SEGMENTS.max(self.fetched.len() as u64);
        let needs_more = self.all_lacking().next().is_some();
        let mut count = 0;
        for name in self.fetched.clone() {
            let is_pending = self.inherited.contains_key(&name);
            if is_full || (needs_more && !is_pending) {
                folder.remove(name)?;
                self.fetched.remove(&name);
                if is_pending {
                    self.inherited.insert(name, FileState::Lacking(BTreeSet::new()));
                    count += 1;
                }
            }
        }
        Ok(count)
    }

    /// Whether a segment that this primary has written and not archived counts as fetched, so that
    /// [`Self::make_room`] could remove it. That would be a bug.
    pub fn would_remove_own_wal(&self) -> bool {
        self.fetched.iter().any(|file| file.lsn().is_some_and(|lsn| lsn >= self.own_unarchived))
    }

    /// The LSN of the slot that keeps WAL for the archive. Usually that is `archived`, up to which
    /// the archive is complete. But a lacking file that only an absent server has keeps `archived`
    /// from advancing, and the slot would fill the disk with later WAL that is long archived. So on
    /// a tight disk, the slot begins at the first unarchived segment that is here and not fetched.
    pub fn slot_lsn(&self, archived: Lsn) -> Lsn {
        let here = self.files_where(|state| !matches!(state, FileState::Lacking(_)));
        let first = here.filter(|it| !self.fetched.contains(it)).find_map(WalFile::lsn);
        if self.is_disk_tight { first.unwrap_or(self.own_unarchived) } else { archived }
    }

    /// The next file to look up in the archive. Not each placeholder needs a real lookup. Whoever
    /// begins a timeline archives a history file for each lower number, at worst one of them late.
    /// So if the archive lacks both 11 and 12, nobody has begun 13, which counts as absent, too.
    pub fn next_lookup(&self) -> Option<PendingLookup> {
        let name = *self.lookups.first()?;
        let is_absent = match (name, self.inherited.get(&name)) {
            (WalFile::History(it), Some(FileState::Placeholder)) => {
                self.absent_timelines.range(it.saturating_sub(2)..it).count() == 2
            }
            _ => false,
        };
        Some(PendingLookup { name, needs_lookup: !is_absent })
    }

    /// Why this file is given up unless its lookup finds it. The driver reports the reason before
    /// it calls [`Self::on_lookup_result`].
    pub fn give_up_reason(&self, name: WalFile) -> Option<GiveUpReason> {
        if let FileState::GivenUp(reason) = self.inherited.get(&name)? {
            Some(*reason)
        } else {
            None
        }
    }

    /// Takes the result of a lookup. If the former primary has archived this file, it may also have
    /// archived the next one. So that is looked up now, before the archiver fails at it.
    pub fn on_lookup_result<W: PgWalFolder>(
        &mut self,
        folder: &mut W,
        name: WalFile,
        is_found: bool,
    ) -> Result<(), W::Error> {
        match (self.inherited.get(&name), name) {
            _ if is_found => {
                self.mark_done(folder, name)?;
                self.lookups.extend(self.inherited.range(name..).next().map(|(name, _)| *name));
                self.must_wake = true;
            }
            (Some(FileState::Placeholder), WalFile::History(timeline)) => {
                self.mark_ready(folder, name, 0)?;
                self.absent_timelines.insert(timeline);
            }
            (Some(FileState::OldHistory), _) => self.mark_ready(folder, name, 0)?,
            (Some(FileState::GivenUp(GiveUpReason::Refused)), _) => self.mark_done(folder, name)?,
            // No recovery passes the first missing file, so the others need no lookup.
            (Some(FileState::GivenUp(GiveUpReason::Missing)), _) => {
                self.inherited
                    .retain(|_, state| *state != FileState::GivenUp(GiveUpReason::Missing));
                self.lookups.retain(|name| self.inherited.contains_key(name));
            }
            _ => {}
        }
        self.lookups.remove(&name);
        Ok(())
    }

    fn mark_done<W: PgWalFolder>(&mut self, folder: &mut W, name: WalFile) -> Result<(), W::Error> {
        folder.set_archive_status(name, folder.has(name)?.then_some(ArchiveStatus::Done))?;
        self.inherited.remove(&name);
        Ok(())
    }

    /// Reacts to what the archiver has done. The driver calls this once a second.
    pub fn on_archiver_stats<W: PgWalFolder>(
        &mut self,
        folder: &mut W,
        stats: ArchiverStats,
    ) -> Result<(), W::Error> {
        let ArchiverStats { archived_count, failed_count, last_failed, is_off } = stats;
        let has_new_failure = self.failed_count != failed_count;
        self.failed_count = failed_count;
        // PostgreSQL keeps naming the last failed file, so check whether that one still waits.
        let is_stuck = match last_failed {
            Some(it) => {
                self.inherited.contains_key(&it)
                    || folder.archive_status(it)? == Some(ArchiveStatus::Ready)
            }
            None => false,
        };
        self.healthy_polls =
            if is_stuck || is_off { 0 } else { self.healthy_polls.saturating_add(1) };
        // Whether a file that had failed is now archived. All deferred ones are then worth a try.
        let mut has_recovered = false;
        for (name, state) in self.inherited.clone() {
            let (FileState::Ready { failures } | FileState::Deferred { failures, .. }) = state
            else {
                continue;
            };
            // A checkpoint can mark a deferred file as ready. Such an attempt does not count.
            let is_own_attempt = matches!(state, FileState::Ready { .. });
            match folder.archive_status(name)? {
                // It has just failed. Without its status, the archiver goes on to later files.
                Some(ArchiveStatus::Ready) if has_new_failure && last_failed == Some(name) => {
                    folder.set_archive_status(name, None)?;
                    let state = match failures + u32::from(is_own_attempt) {
                        FAILURES_MAX => FileState::GivenUp(GiveUpReason::Refused),
                        failures => FileState::Deferred { failures, archived_count },
                    };
                    self.schedule_lookup(name, state);
                    self.must_wake = true;
                }
                Some(ArchiveStatus::Ready) => {}
                // It is still deferred.
                None if !is_own_attempt && folder.has(name)? => {}
                // It is archived, and a checkpoint may already have removed it with its status.
                Some(ArchiveStatus::Done) | None => {
                    has_recovered |= failures > 0 || last_failed.is_some_and(|it| it == name);
                    self.inherited.remove(&name);
                }
            }
        }
        // A server that is down may have archived the first lacking file.
        if self.polls.is_multiple_of(RETRY_AFTER_POLLS) {
            let first_lacking = self.all_lacking().next();
            self.lookups.extend(first_lacking);
        }
        self.polls += 1;
        self.retry(folder, archived_count, has_recovered)
    }

    /// Gives deferred files back to the archiver. Each failure holds it up for seconds, and it
    /// takes old files first, so retries could starve new WAL. Hence only one file is tried at a
    /// time, and only while no other inherited file waits. After a success (`has_recovered`), all
    /// are.
    fn retry<W: PgWalFolder>(
        &mut self,
        folder: &mut W,
        archived_count: u64,
        has_recovered: bool,
    ) -> Result<(), W::Error> {
        let is_trying = self.inherited.values().any(|it| matches!(it, FileState::Ready { .. }));
        let is_idle = folder.is_idle()?;
        // A retry usually waits until another file has been archived, which shows that the archive
        // works. An idle archiver has no other file, so then it is due after some polls.
        let is_overdue = is_idle && self.polls.is_multiple_of(RETRY_AFTER_POLLS);
        let due = self.inherited.clone().into_iter().filter_map(|(name, state)| {
            let FileState::Deferred { failures, archived_count: count_at_failure } = state else {
                return None;
            };
            let is_history = matches!(name, WalFile::History(_));
            let is_urgent = is_idle || has_recovered || is_history;
            // The number of files archived since the failure. A reset of the statistics can lower
            // the count.
            match count_at_failure.abs_diff(archived_count) {
                // The whole archive may be down, so the last failure is not held against this file.
                0 => is_overdue.then_some((name, failures - 1)),
                others => (is_urgent || others >= RETRY_AFTER_FILES).then_some((name, failures)),
            }
        });
        let count = if has_recovered {
            usize::MAX
        } else if is_trying {
            0
        } else {
            1
        };
        due.take(count).try_for_each(|(name, failures)| self.mark_ready(folder, name, failures))
    }

    /// Gives up the files that none of the `others` has. Returns the number that are still lacking.
    pub fn give_up_missing(&mut self, others: &BTreeSet<ServerId>) -> usize {
        let is_lost = |state: &FileState| match state {
            FileState::Lacking(asked) => asked.is_superset(others),
            _ => false,
        };
        for name in Vec::from_iter(self.files_where(is_lost)) {
            self.schedule_lookup(name, FileState::GivenUp(GiveUpReason::Missing));
        }
        self.all_lacking().count()
    }

    /// Moves `own_unarchived` past the archived segments, and returns how far the archive is
    /// complete. It stops at `confirmed`, the end of the WAL that a quorum has, because a later
    /// primary may not share the WAL beyond that.
    pub fn advance_archive_end<W: PgWalFolder>(
        &mut self,
        folder: &W,
        confirmed: Position,
    ) -> Result<Position, W::Error> {
        let (timeline, bytes) = (confirmed.timeline, folder.segment_bytes());
        let waits = |name| folder.archive_status(name).map(|it| it == Some(ArchiveStatus::Ready));
        while self.own_unarchived + bytes <= confirmed.lsn
            && !waits(WalFile::Segment(Position { timeline, lsn: self.own_unarchived }))?
        {
            self.own_unarchived += bytes;
        }
        let history = waits(WalFile::History(timeline))?.then_some(WalFile::History(timeline));
        Ok(self
            .pending()
            .chain(history)
            .fold(Position { timeline, lsn: self.own_unarchived }, WalFile::limit_archive_end))
    }
}

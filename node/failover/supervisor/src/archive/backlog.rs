//! The files that a primary has inherited, and how far its archive is complete.
//!
//! The former primary may have archived an inherited file after its last pulse, and many commands
//! for archiving fail if the file exists. So an inherited file that fails is set aside, and is
//! looked up in the archive. If that does not find it, the file is given up when it has failed
//! again and again while the archive took other files.
//!
//! The former primary can have failed because these very files have filled its disk. So those that
//! must come from other servers pass through a small part of the free space.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Lsn, Position, ServerId, Timeline};

use super::{ArchiveStatus, PgWal, WalFile, segments};
use crate::wal::WalHistory;

/// An inherited file is given up at this number of failures.
const FAILURES_MAX: u32 = 3;
/// An archiver that is never idle tries a failed segment again after it has archived so many files.
const OTHERS_MAX: u64 = 16;
/// After so many reviews, a file that nothing else has moved is tried or looked up again.
const ROUND: u64 = 30;
/// The fetched segments may use one of so many parts of the free space.
const SHARES: u64 = 8;
/// They are removed when the disk has room for fewer segments than this.
const SPARE_SEGMENTS: u64 = 4;

/// What a primary knows about the files that it must still archive.
#[derive(Clone, Debug, Default)]
pub struct ArchiveBacklog {
    inherited: BTreeMap<WalFile, FileState>,
    /// The inherited files that the archive may have already.
    doubts: BTreeSet<WalFile>,
    /// The skipped timelines for which the archive had no history file.
    absent: BTreeSet<Timeline>,
    /// The segments from other servers that are on this disk. PostgreSQL does not need them.
    fetched: BTreeSet<WalFile>,
    /// The beginning of the first segment of its own timeline that may not be archived.
    own: Lsn,
    /// Whether the disk cannot keep all WAL after the first file that the archive lacks.
    is_tight: bool,
    /// The last `failed_count` of `pg_stat_archiver`.
    failed_count: u64,
    reviews: u64,
    /// The reviews in a row at which no file that still waits had failed.
    calm_reviews: u8,
    must_wake: bool,
}

/// Where an inherited file is.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FileState {
    /// Neither here, nor on these servers.
    Lacking(BTreeSet<ServerId>),
    /// It stands for a skipped timeline, and waits for its lookup. The archive can have the real
    /// history file of a database that was given up, and pgBackRest would overwrite that.
    Placeholder,
    /// An old history file of a founder, which waits for its lookup, too.
    OldHistory,
    /// Marked for the archiver.
    Ready { failures: u32 },
    /// It has failed at this `archived_count`, and is tried again when that has grown. It has no
    /// mark, so no checkpoint removes it.
    Aside { failures: u32, archived_count: u64 },
    /// It waits for a last lookup.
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
    /// Otherwise, earlier lookups have shown that the archive lacks it.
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
    /// Whether it has neither a command nor a library.
    pub is_off: bool,
}

impl ArchiveBacklog {
    /// Takes on the files between the end of the archive, `from`, and a `timeline` that begins at
    /// the end of `wal`. The history files up to `doubted` are offered only if the archive lacks
    /// them.
    pub fn inherit<W: PgWal>(
        &mut self,
        folder: &mut W,
        wal: &WalHistory,
        from: Position,
        timeline: Timeline,
        doubted: Timeline,
    ) -> Result<(), W::Error> {
        let bytes = folder.segment_bytes();
        self.own = wal.end().lsn.align_down(bytes);
        let histories = (from.timeline + 1).until(timeline).map(WalFile::History);
        for name in histories.chain(segments(wal, from.lsn, bytes)) {
            match name {
                _ if self.inherited.contains_key(&name) => {}
                WalFile::History(it) if it <= doubted && !folder.has_placeholder(it)? => {
                    self.doubt(name, FileState::OldHistory);
                }
                _ => self.offer(folder, name)?,
            }
        }
        Ok(())
    }

    fn offer<W: PgWal>(&mut self, folder: &mut W, name: WalFile) -> Result<(), W::Error> {
        match name {
            WalFile::History(it) if folder.has_placeholder(it)? => {
                self.doubt(name, FileState::Placeholder);
                Ok(())
            }
            _ => self.queue(folder, name, 0),
        }
    }

    fn doubt(&mut self, name: WalFile, stage: FileState) {
        self.inherited.insert(name, stage);
        self.doubts.insert(name);
    }

    fn queue<W: PgWal>(
        &mut self,
        folder: &mut W,
        name: WalFile,
        failures: u32,
    ) -> Result<(), W::Error> {
        let mut stage = FileState::Lacking(BTreeSet::new());
        if folder.has(name)? {
            folder.set_mark(name, Some(ArchiveStatus::Ready))?;
            (stage, self.must_wake) = (FileState::Ready { failures }, true);
        }
        self.inherited.insert(name, stage);
        Ok(())
    }

    fn names(&self, is_so: impl Fn(&FileState) -> bool) -> impl Iterator<Item = WalFile> {
        self.inherited.iter().filter(move |(_, stage)| is_so(stage)).map(|(name, _)| *name)
    }

    /// The inherited files without which a recovery does not reach the primary's timeline.
    pub fn pending(&self) -> impl ExactSizeIterator<Item = WalFile> {
        self.inherited.keys().copied()
    }

    /// Whether there is such a file.
    pub fn has_inherited(&self) -> bool {
        !self.inherited.is_empty()
    }

    /// Whether the archiver has had the time to fail, and has not.
    pub fn archiver_works(&self) -> bool {
        self.calm_reviews >= 3 || !self.has_inherited()
    }

    /// Whether marks have changed since the last call. The archiver can sleep for a minute.
    pub fn take_wake_up(&mut self) -> bool {
        std::mem::take(&mut self.must_wake)
    }

    /// The files that this primary lacks, and has not asked this server for.
    pub fn lacking(&self, id: ServerId) -> impl Iterator<Item = WalFile> {
        self.names(move |stage| matches!(stage, FileState::Lacking(by) if !by.contains(&id)))
    }

    fn all_lacking(&self) -> impl Iterator<Item = WalFile> {
        self.names(|stage| matches!(stage, FileState::Lacking(_)))
    }

    /// The number of further segments that may be fetched now.
    pub fn room<W: PgWal>(&self, folder: &W) -> Result<usize, W::Error> {
        let (free, held) = (folder.free_bytes()? / folder.segment_bytes(), self.fetched.len());
        let share = usize::try_from(free.saturating_add(held as u64) / SHARES);
        Ok(share.unwrap_or(usize::MAX).saturating_sub(held))
    }

    /// A server has sent a lacking file, or does not have it.
    pub fn note_answer<W: PgWal>(
        &mut self,
        folder: &mut W,
        name: WalFile,
        from: ServerId,
    ) -> Result<(), W::Error> {
        let is_here = folder.has(name)?;
        self.fetched.extend(name.lsn().filter(|_| is_here).and(Some(name)));
        match self.inherited.get_mut(&name) {
            Some(FileState::Lacking(_)) if is_here => self.offer(folder, name)?,
            Some(FileState::Lacking(asked)) => drop(asked.insert(from)),
            _ => {}
        }
        Ok(())
    }

    /// Removes fetched segments: the archived ones if more must come, and all if the disk is nearly
    /// full. Returns how many of them must be fetched again.
    pub fn make_room<W: PgWal>(&mut self, folder: &mut W) -> Result<usize, W::Error> {
        let free_bytes = folder.free_bytes()?;
        let first = self.pending().find_map(WalFile::lsn).unwrap_or(self.own);
        self.is_tight |= self.own.bytes_since(first) > free_bytes / 2;
        let is_full =
            free_bytes / folder.segment_bytes() < SPARE_SEGMENTS.max(self.fetched.len() as u64);
        let (needs_more, mut count) = (self.all_lacking().next().is_some(), 0);
        for name in self.fetched.clone() {
            let is_pending = self.inherited.contains_key(&name);
            if is_full || (needs_more && !is_pending) {
                folder.remove(name)?;
                self.fetched.remove(&name);
                self.inherited
                    .entry(name)
                    .and_modify(|it| *it = FileState::Lacking(BTreeSet::new()));
                count += usize::from(is_pending);
            }
        }
        Ok(count)
    }

    /// Where the primary's slot stands if the archive is complete up to `archived`. A file that
    /// only an absent server has must not make it fill its disk with archived WAL.
    pub fn slot_position(&self, archived: Lsn) -> Lsn {
        let here = self.names(|stage| !matches!(stage, FileState::Lacking(_)));
        let first = here.filter(|it| !self.fetched.contains(it)).find_map(WalFile::lsn);
        if self.is_tight { first.unwrap_or(self.own) } else { archived }
    }

    /// The next file to look up in the archive. Every server fills the numbers below its timeline,
    /// at worst one of them late. So two unused numbers settle the rest of a gap.
    pub fn next_lookup(&self) -> Option<PendingLookup> {
        let name = *self.doubts.first()?;
        let is_absent = match (name, self.inherited.get(&name)) {
            (WalFile::History(it), Some(FileState::Placeholder)) => {
                self.absent.range(it.saturating_sub(2)..it).count() == 2
            }
            _ => false,
        };
        Some(PendingLookup { name, needs_lookup: !is_absent })
    }

    /// What the driver must report before it says that a lookup has not found this file.
    pub fn give_up_reason(&self, name: WalFile) -> Option<GiveUpReason> {
        if let FileState::GivenUp(loss) = self.inherited.get(&name)? { Some(*loss) } else { None }
    }

    /// Files are archived in their order, so the next one is looked up before it can fail, too.
    pub fn note_lookup<W: PgWal>(
        &mut self,
        folder: &mut W,
        name: WalFile,
        is_found: bool,
    ) -> Result<(), W::Error> {
        match (self.inherited.get(&name), name) {
            _ if is_found => {
                self.finish(folder, name)?;
                self.doubts.extend(self.inherited.range(name..).next().map(|(name, _)| *name));
                self.must_wake = true;
            }
            (Some(FileState::Placeholder), WalFile::History(timeline)) => {
                self.queue(folder, name, 0)?;
                self.absent.insert(timeline);
            }
            (Some(FileState::OldHistory), _) => self.queue(folder, name, 0)?,
            (Some(FileState::GivenUp(GiveUpReason::Refused)), _) => self.finish(folder, name)?,
            // One gap is as bad as many.
            (Some(FileState::GivenUp(GiveUpReason::Missing)), _) => {
                self.inherited
                    .retain(|_, stage| *stage != FileState::GivenUp(GiveUpReason::Missing));
                self.doubts.retain(|name| self.inherited.contains_key(name));
            }
            _ => {}
        }
        self.doubts.remove(&name);
        Ok(())
    }

    fn finish<W: PgWal>(&mut self, folder: &mut W, name: WalFile) -> Result<(), W::Error> {
        folder.set_mark(name, folder.has(name)?.then_some(ArchiveStatus::Done))?;
        self.inherited.remove(&name);
        Ok(())
    }

    /// Reacts to what the archiver has done. The driver calls this once a second.
    pub fn on_archiver_stats<W: PgWal>(
        &mut self,
        folder: &mut W,
        seen: ArchiverStats,
    ) -> Result<(), W::Error> {
        let ArchiverStats { archived_count, failed_count, last_failed, is_off } = seen;
        let is_new = std::mem::replace(&mut self.failed_count, failed_count) != failed_count;
        let is_stuck = match last_failed {
            Some(it) => {
                self.inherited.contains_key(&it) || folder.mark(it)? == Some(ArchiveStatus::Ready)
            }
            None => false,
        };
        self.calm_reviews =
            if is_stuck || is_off { 0 } else { self.calm_reviews.saturating_add(1) };
        let mut has_recovered = false;
        for (name, stage) in self.inherited.clone() {
            let (FileState::Ready { failures } | FileState::Aside { failures, .. }) = stage else {
                continue;
            };
            // An attempt that a checkpoint has caused does not count.
            let counts = matches!(stage, FileState::Ready { .. });
            match folder.mark(name)? {
                Some(ArchiveStatus::Ready) if is_new && last_failed == Some(name) => {
                    folder.set_mark(name, None)?;
                    let stage = match failures + u32::from(counts) {
                        FAILURES_MAX => FileState::GivenUp(GiveUpReason::Refused),
                        failures => FileState::Aside { failures, archived_count },
                    };
                    self.doubt(name, stage);
                    self.must_wake = true;
                }
                Some(ArchiveStatus::Ready) => {}
                None if !counts && folder.has(name)? => {}
                Some(ArchiveStatus::Done) | None => {
                    has_recovered |= failures > 0 || last_failed.is_some_and(|it| it == name);
                    self.inherited.remove(&name);
                }
            }
        }
        // An absent server may have archived it.
        let lacking = self.all_lacking().next().filter(|_| self.reviews.is_multiple_of(ROUND));
        self.doubts.extend(lacking);
        self.reviews += 1;
        self.retry(folder, archived_count, has_recovered)
    }

    /// Each failure holds the archiver up for seconds, and it takes old files first. So only one
    /// file is tried again at a time, after the newer ones, until such an attempt succeeds.
    fn retry<W: PgWal>(
        &mut self,
        folder: &mut W,
        archived_count: u64,
        has_recovered: bool,
    ) -> Result<(), W::Error> {
        let is_trying = self.inherited.values().any(|it| matches!(it, FileState::Ready { .. }));
        let is_idle = folder.is_idle()?;
        // Without other files, nothing shows that the archive works again.
        let is_overdue = is_idle && self.reviews.is_multiple_of(ROUND);
        let due = self.inherited.clone().into_iter().filter_map(|(name, stage)| {
            let FileState::Aside { failures, archived_count: then } = stage else { return None };
            let is_urgent = is_idle || has_recovered || name.lsn().is_none();
            match then.abs_diff(archived_count) {
                0 => is_overdue.then_some((name, failures - 1)),
                others => (is_urgent || others >= OTHERS_MAX).then_some((name, failures)),
            }
        });
        let count = if has_recovered { usize::MAX } else { usize::from(!is_trying) };
        due.take(count).try_for_each(|(name, failures)| self.queue(folder, name, failures))
    }

    /// Gives up the files that none of the `others` has. Returns the number that are still lacking.
    pub fn give_up(&mut self, others: &BTreeSet<ServerId>) -> usize {
        let is_lost =
            |stage: &FileState| matches!(stage, FileState::Lacking(by) if by.is_superset(others));
        for name in Vec::from_iter(self.names(is_lost)) {
            self.doubt(name, FileState::GivenUp(GiveUpReason::Missing));
        }
        self.all_lacking().count()
    }

    /// How far the archive is complete. Only the WAL up to `confirmed` is in every later primary.
    pub fn advance<W: PgWal>(
        &mut self,
        folder: &W,
        confirmed: Position,
    ) -> Result<Position, W::Error> {
        let (timeline, bytes) = (confirmed.timeline, folder.segment_bytes());
        let waits = |name| folder.mark(name).map(|it| it == Some(ArchiveStatus::Ready));
        while self.own + bytes <= confirmed.lsn
            && !waits(WalFile::Segment(Position { timeline, lsn: self.own }))?
        {
            self.own += bytes;
        }
        let history = waits(WalFile::History(timeline))?.then_some(WalFile::History(timeline));
        Ok(self.pending().chain(history).fold(Position { timeline, lsn: self.own }, WalFile::limit))
    }
}

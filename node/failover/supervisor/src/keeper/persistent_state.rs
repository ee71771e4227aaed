//! What a server remembers about its data directory, in a file outside of it. With this
//! [`PersistentState`], the server notices after a crash that WAL is missing, or that a rewind or a
//! *copy* (a new base backup) was interrupted. [`StateWriter`] does no I/O: it decides when the
//! state is written, and knows which versions a crash could leave on disk.

use pgraft_failover::{Era, Lsn, Position, Timeline};

use crate::directory::{ExpectedDirectory, Marker};
use crate::interface::Contents;
use crate::wal::WalHistory;

/// The time until a failed write is repeated.
const RETRY_MS: u64 = 500;
/// How long a write is put off if only the WAL positions have changed.
const POSITION_WRITE_DELAY_MS: u64 = 800;

/// Whether the data directory can be started in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PgdataCondition {
    /// The data directory can be started.
    #[default]
    Usable,
    /// A rewind, a copy or a move of its files has begun and not ended.
    Ruined,
    /// It was promoted against the cluster's choice, so another server may use the same timeline.
    Promoted,
}

/// An accepted command that is not yet carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PendingRequest {
    /// `pgraft failover reinit`.
    Reinit,
    /// `pgraft failover release`.
    Release,
}

/// Where the files are that a copy replaces. They are kept, so that they can return if it fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OldFiles {
    /// No files need to return.
    #[default]
    Unneeded,
    /// They are being moved aside.
    MovingAside,
    /// All of them lie aside.
    Aside,
    /// The remains of the copy are gone, and the files are being moved back.
    MovingBack,
}

/// What survives the end of `pgraft run`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PersistentState {
    /// The marker that was written into the data directory for the last start. A data directory
    /// with another marker was exchanged, or restored from a backup.
    pub marker: Marker,
    /// The system identifier at the last start.
    pub system_id: u64,
    /// Whether the data directory has all commits that this server has confirmed (`Complete`), is
    /// being rewound or copied (`Rewound`), or may lack commits (`Blank`).
    pub contents: Contents,
    /// Its WAL was flushed up to this position, which can lie inside of a record.
    pub flushed: Position,
    /// A quorum has had its WAL up to here.
    pub commit_lsn: Lsn,
    /// Where the files are that the last copy has replaced.
    pub old_files: OldFiles,
    /// Whether a `reinit` has replaced those files. If they return, the `reinit` is due again.
    pub are_old_files_damaged: bool,
    /// Whether the data directory can be started.
    pub condition: PgdataCondition,
    /// Whether it is a copy that has neither caught up nor been promoted.
    pub is_new_copy: bool,
    /// How far the WAL archive is complete.
    pub archived: Option<Position>,
    /// What the operator has asked for.
    pub pending_request: Option<PendingRequest>,
    /// How often this server was chosen as the primary since it last saw any primary take commits.
    pub failed_appointments: u8,
    /// One bit for each thing, such as a library, that the last serving primary lacked.
    pub primary_defect_mask: u64,
    /// Which database of the cluster this is. A restore or a major upgrade begins a new era.
    pub era: Era,
    /// While the databases are exchanged: the era that moves into the data directory. If it equals
    /// `era`, the former database has already moved out.
    pub next_era: Option<Era>,
    /// The timeline of the last [loss of commits](pgraft_failover::Discards::timeline) after which
    /// this server has dropped its logical slots.
    pub slots_dropped_for: Timeline,
}

impl PersistentState {
    /// What the status calls the writing of this state.
    pub const DESCRIPTION: &str = "the note about the data directory";

    /// The marker that the next start, rewind or copy writes into the data directory.
    pub fn next_marker(&self) -> Marker {
        Marker { starts: self.marker.starts + 1, ..self.marker }
    }

    /// Whether the data directory can become the primary.
    pub fn is_usable(&self) -> bool {
        (self.contents, self.condition) == (Contents::Complete, PgdataCondition::Usable)
    }

    /// Whether files that a `reinit` has replaced can still return.
    pub fn keeps_damaged_files(&self) -> bool {
        self.are_old_files_damaged && self.old_files != OldFiles::Unneeded
    }

    pub(super) fn expected_directory(&self) -> ExpectedDirectory {
        let PersistentState { marker, system_id, contents, flushed, .. } = *self;
        ExpectedDirectory { marker, system_id, contents, flushed }
    }

    /// Whether a crash that leaves this state on disk instead of the `wanted` one does no harm.
    fn is_safe_substitute_for(&self, wanted: &PersistentState) -> bool {
        // Only these fields may be out of date on disk.
        let updated = PersistentState {
            flushed: wanted.flushed,
            commit_lsn: wanted.commit_lsn,
            archived: wanted.archived,
            pending_request: wanted.pending_request,
            failed_appointments: wanted.failed_appointments,
            primary_defect_mask: wanted.primary_defect_mask,
            ..*self
        };
        // An older `flushed` is a safe lower bound, with one exception. While the old files lie
        // aside, the default position says that the copy has confirmed no WAL. If that were out of
        // date after a crash, the old files could replace a copy that has newer commits.
        let claims_no_wal =
            self.old_files == OldFiles::Aside && self.flushed == Position::default();
        let is_lower_bound = self.flushed < wanted.flushed && !claims_no_wal;
        (self.flushed == wanted.flushed || is_lower_bound) && *wanted == updated
    }

    /// Whether `later` is the same state, apart from WAL positions that have advanced.
    fn only_lags_behind(&self, later: &PersistentState) -> bool {
        let advanced = PersistentState {
            flushed: self.flushed.max(later.flushed),
            commit_lsn: self.commit_lsn.max(later.commit_lsn),
            archived: self.archived.max(later.archived),
            ..*self
        };
        advanced == *later
    }

    /// Records that the WAL is flushed up to `end`. A new timeline overwrites an incomplete last
    /// record of the old one, so the commit LSN goes back to the fork in `history`.
    pub(super) fn on_flushed(&mut self, end: Position, history: &WalHistory) {
        if end.timeline > self.flushed.timeline
            && let Some(fork) = history.0.iter().find(|it| it.timeline == self.flushed.timeline)
        {
            self.commit_lsn = self.commit_lsn.min(fork.lsn);
        }
        self.flushed = self.flushed.max(end);
        // During a copy, `Rewound` holds the end of the old files' WAL. Once the copy has flushed
        // more, their return could lose commits.
        let old_files_have_all =
            matches!(self.contents, Contents::Rewound(kept) if self.flushed <= kept);
        if !old_files_have_all {
            self.old_files = OldFiles::Unneeded;
        }
    }

    /// Makes the server *blank*: it vouches for no WAL until it has caught up with a primary.
    pub(super) fn forget_wal(&mut self) {
        self.contents = Contents::Blank;
        self.flushed = Position::default();
        self.commit_lsn = Lsn::default();
        self.old_files = OldFiles::Unneeded;
    }
}

/// Schedules the writes. One runs at a time, so an older state never replaces a newer one.
#[derive(Debug, Default)]
pub(super) struct StateWriter {
    /// The state in memory.
    pub(super) latest: PersistentState,
    /// The state of the last successful write.
    pub(super) stored: PersistentState,
    /// The states of the writes since then, oldest first. Each may be on disk instead of `stored`.
    uncertain: Vec<PersistentState>,
    is_writing: bool,
    /// After a failed write, the next one waits until this time.
    retry_at_ms: u64,
    /// When `latest` first differed from the state of the last write.
    changed_at_ms: Option<u64>,
}

impl StateWriter {
    pub(super) fn new(stored: PersistentState) -> StateWriter {
        StateWriter { latest: stored, stored, ..StateWriter::default() }
    }

    /// Whether the write can be put off: only the WAL positions have changed, and less than
    /// `POSITION_WRITE_DELAY_MS` ago. The first call that sees a change starts that time.
    pub(super) fn can_defer_write(&mut self, now_ms: u64) -> bool {
        let last = self.uncertain.last().copied().unwrap_or(self.stored);
        let PersistentState { flushed, commit_lsn, .. } = self.latest;
        if last == self.latest {
            return false;
        }
        let changed_at_ms = *self.changed_at_ms.get_or_insert(now_ms);
        let is_recent = now_ms < changed_at_ms + POSITION_WRITE_DELAY_MS;
        let only_positions_differ = self.latest == PersistentState { flushed, commit_lsn, ..last };
        is_recent && only_positions_differ && self.is_safely_stored()
    }

    /// Returns the state to write now, if a write is needed and may begin.
    pub(super) fn begin_write(&mut self, now_ms: u64) -> Option<PersistentState> {
        if self.is_writing || now_ms < self.retry_at_ms || self.is_on_disk(|it| *it == self.latest)
        {
            return None;
        }
        self.is_writing = true;
        // The positions can advance for as long as the writes fail. The first and the last state of
        // such a series stand for those in between, so that the list stays short.
        if let [.., before, last] = &self.uncertain[..]
            && before.only_lags_behind(last)
            && last.only_lags_behind(&self.latest)
        {
            self.uncertain.pop();
        }
        self.uncertain.push(self.latest);
        self.changed_at_ms = None;
        Some(self.latest)
    }

    pub(super) fn end_write(&mut self, now_ms: u64, has_succeeded: bool) {
        assert!(self.is_writing, "nothing was to be stored");
        self.is_writing = false;
        if has_succeeded && let Some(written) = self.uncertain.pop() {
            self.stored = written;
            self.uncertain.clear();
        } else {
            self.retry_at_ms = now_ms + RETRY_MS;
        }
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Whether a condition holds for each state that a crash could leave.
    pub(super) fn is_on_disk(&self, holds: impl Fn(&PersistentState) -> bool) -> bool {
        holds(&self.stored) && self.uncertain.iter().all(holds)
    }

    /// Whether enough of the latest state is on disk that work on the data directory may begin.
    pub(super) fn is_safely_stored(&self) -> bool {
        self.is_on_disk(|it| it.is_safe_substitute_for(&self.latest))
    }

    /// Whether the latest `contents` are on disk, so that other servers may rely on them.
    pub(super) fn has_stored_contents(&self) -> bool {
        self.is_on_disk(|it| it.contents == self.latest.contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_write_cannot_replace_a_later_note() {
        let mut writer = StateWriter::default();
        let at = |lsn| Some(Position { timeline: Timeline(1), lsn });
        writer.latest.archived = at(Lsn(9));
        assert!(writer.begin_write(0).is_some());
        writer.latest.archived = at(Lsn(5));
        assert_eq!(writer.begin_write(0), None);
        writer.end_write(0, true);
        assert_eq!(writer.begin_write(0).unwrap().archived, at(Lsn(5)));
        assert!(!writer.is_on_disk(|it| it.archived == at(Lsn(5))));
        writer.end_write(0, true);
        assert!(writer.is_on_disk(|it| it.archived == at(Lsn(5))));
    }

    #[test]
    fn a_confirmation_ends_with_its_timeline() {
        let at = |timeline, lsn| Position { timeline: Timeline(timeline), lsn: Lsn(lsn) };
        // Timeline 1 ends at LSN 50, so a server that leaves it keeps a commit LSN of at most 50.
        let history = WalHistory(vec![at(1, 50), at(2, 55), at(3, 70)]);
        for (flushed, commit_lsn, end, expected) in [
            (at(1, 90), 90, at(2, 52), 50),
            (at(1, 90), 90, at(3, 60), 50),
            (at(1, 90), 40, at(2, 52), 40),
            // This server is still on timeline 1, so it remembers the commits beyond the fork.
            (at(1, 90), 90, at(1, 95), 90),
            (Position::default(), 50, at(1, 20), 50),
        ] {
            let mut state = PersistentState {
                flushed,
                commit_lsn: Lsn(commit_lsn),
                ..PersistentState::default()
            };
            state.on_flushed(end, &history);
            assert_eq!((state.flushed, state.commit_lsn), (end, Lsn(expected)), "from {flushed:?}");
        }
    }

    #[test]
    fn a_failed_write_may_have_reached_the_disk() {
        let mut writer = StateWriter::default();
        writer.latest.contents = Contents::Complete;
        assert!(writer.begin_write(0).is_some());
        writer.end_write(0, false);
        // This restores the initial state, which must nevertheless be written again.
        writer.latest.contents = Contents::Blank;
        assert!(!writer.is_safely_stored() && writer.begin_write(1).is_none());
        assert_eq!(writer.begin_write(RETRY_MS), Some(PersistentState::default()));
    }

    #[test]
    fn a_failed_write_counts_until_a_later_one_has_succeeded() {
        let mut writer = StateWriter::default();
        writer.latest.contents = Contents::Complete;
        for attempt in 0..10 {
            writer.latest.flushed.lsn = Lsn(attempt);
            assert!(writer.begin_write(attempt * RETRY_MS).is_some());
            assert!(!writer.has_stored_contents(), "attempt {attempt}");
            writer.end_write(attempt * RETRY_MS, false);
            writer.latest.contents = Contents::Blank;
        }
        assert_eq!(Vec::from_iter(writer.uncertain.iter().map(|it| it.flushed.lsn.0)), [0, 1, 9]);
        assert!(writer.begin_write(10 * RETRY_MS).is_some());
        writer.end_write(10 * RETRY_MS, true);
        assert!(writer.is_on_disk(|it| *it == writer.latest));
    }
}

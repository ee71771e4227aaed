//! What a server stores outside of its data directory, and how much of it is on disk.

use pgraft_failover::{Era, Lsn, Position, Timeline};

use crate::directory::{ExpectedDirectory, Marker};
use crate::interface::Contents;
use crate::wal::WalHistory;

/// The time until a failed write is repeated.
const RETRY_MS: u64 = 500;
/// How long a later position waits for its write.
const POSITION_MS: u64 = 800;

/// Whether the data directory can be started in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PgdataCondition {
    /// It can.
    #[default]
    Usable,
    /// A rewind or a copy has begun and not ended.
    Ruined,
    /// It was promoted without an appointment, so its timeline is not its own.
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

/// Where the files are that can return if their copy fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OldFiles {
    /// There are none.
    #[default]
    Unneeded,
    /// They are being moved aside.
    Leaving,
    /// All of them lie aside.
    Aside,
    /// The remains of the copy are gone, and the files are being moved back.
    Returning,
}

/// What survives the end of `pgraft run`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PersistentState {
    /// The marker of the last start.
    pub marker: Marker,
    /// The system identifier at the last start.
    pub system_id: u64,
    /// What the data directory is known to contain.
    pub contents: Contents,
    /// Its WAL was flushed up to this position, which can lie inside of a record.
    pub flushed: Position,
    /// A quorum has had its WAL up to here.
    pub commit_lsn: Lsn,
    /// The files that it has replaced.
    pub old_files: OldFiles,
    /// Whether a `reinit` has replaced those files. If they return, it is due again.
    pub are_old_files_damaged: bool,
    /// Whether it can be started.
    pub condition: PgdataCondition,
    /// Whether it is a copy that has neither caught up nor been promoted.
    pub is_new_copy: bool,
    /// How far the WAL archive is complete.
    pub archived: Option<Position>,
    /// What the operator has asked for.
    pub pending_request: Option<PendingRequest>,
    /// How often this server was appointed since it last knew of a primary that took commits.
    pub failed_appointments: u8,
    /// One bit for each defect of the last primary that has served.
    pub usual_defects: u64,
    /// The era of the data directory.
    pub era: Era,
    /// While its files are moved: the era that it gets. The old files are gone if that is `era`.
    pub next_era: Option<Era>,
    /// The last [discard](pgraft_failover::Discards::timeline) for which it has lost its slots.
    pub discarded: Timeline,
}

impl PersistentState {
    /// The name of their writing in the status.
    pub const DESCRIPTION: &str = "the note about the data directory";

    /// The marker that `Configure` and `Adopt` write.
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
        let PersistentState { marker, system_id: system, contents, flushed: reached, .. } = *self;
        ExpectedDirectory { marker, system_id: system, contents, flushed: reached }
    }

    /// Whether a crash that leaves these notes instead of the `wanted` ones does no harm.
    fn can_stand_for(&self, wanted: &PersistentState) -> bool {
        let PersistentState {
            flushed: reached,
            commit_lsn: quorum,
            archived,
            pending_request: wish,
            failed_appointments: failed_turns,
            usual_defects,
            ..
        } = *wanted;
        let later = PersistentState {
            flushed: reached,
            commit_lsn: quorum,
            archived,
            pending_request: wish,
            failed_appointments: failed_turns,
            usual_defects,
            ..*self
        };
        // Without a position, the notes say that a copy has confirmed nothing.
        let is_first = self.old_files == OldFiles::Aside && self.flushed == Position::default();
        (self.flushed == reached || (self.flushed < reached && !is_first)) && *wanted == later
    }

    /// The WAL is flushed up to `end`. A later timeline of the `history` replaces a cut record, so
    /// the confirmation of that record no longer counts.
    pub(super) fn on_flushed(&mut self, end: Position, history: &WalHistory) {
        if end.timeline > self.flushed.timeline
            && let Some(fork) = history.0.iter().find(|it| it.timeline == self.flushed.timeline)
        {
            self.commit_lsn = self.commit_lsn.min(fork.lsn);
        }
        self.flushed = self.flushed.max(end);
        if !matches!(self.contents, Contents::Rewound(kept) if self.flushed <= kept) {
            self.old_files = OldFiles::Unneeded;
        }
    }

    /// The data directory may have any WAL.
    pub(super) fn forget_wal(&mut self) {
        (self.contents, self.flushed, self.commit_lsn, self.old_files) = Default::default();
    }
}

/// One write runs at a time, and has the newest notes. So an older note never replaces a newer one.
#[derive(Debug, Default)]
pub(super) struct StateWriter {
    pub(super) latest: PersistentState,
    pub(super) stored: PersistentState,
    /// Those of a write that runs or has failed. They may be on disk instead.
    uncertain: Option<PersistentState>,
    is_writing: bool,
    retry_ms: u64,
    /// When the notes first differed from those of the last write.
    changed_ms: Option<u64>,
}

impl StateWriter {
    pub(super) fn new(stored: PersistentState) -> StateWriter {
        StateWriter { latest: stored, stored, ..StateWriter::default() }
    }

    /// Whether only the positions have grown, and only a moment ago.
    pub(super) fn can_wait(&mut self, now_ms: u64) -> bool {
        let (last, PersistentState { flushed: reached, commit_lsn: quorum, .. }) =
            (self.uncertain.unwrap_or(self.stored), self.latest);
        last != self.latest
            && now_ms < *self.changed_ms.get_or_insert(now_ms) + POSITION_MS
            && self.latest == PersistentState { flushed: reached, commit_lsn: quorum, ..last }
            && self.is_settled()
    }

    pub(super) fn begin_write(&mut self, now_ms: u64) -> Option<PersistentState> {
        if self.is_writing || now_ms < self.retry_ms || self.is_on_disk(|it| *it == self.latest) {
            return None;
        }
        (self.is_writing, self.uncertain, self.changed_ms) = (true, Some(self.latest), None);
        self.uncertain
    }

    pub(super) fn end_write(&mut self, now_ms: u64, has_succeeded: bool) {
        assert!(std::mem::take(&mut self.is_writing), "nothing was to be stored");
        match self.uncertain.take_if(|_| has_succeeded) {
            Some(written) => self.stored = written,
            None => self.retry_ms = now_ms + RETRY_MS,
        }
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Whether a condition holds for all notes that a crash could leave.
    pub(super) fn is_on_disk(&self, holds: impl Fn(&PersistentState) -> bool) -> bool {
        holds(&self.stored) && self.uncertain.iter().all(holds)
    }

    /// Whether a job may rely on the notes.
    pub(super) fn is_settled(&self) -> bool {
        self.is_on_disk(|it| it.can_stand_for(&self.latest))
    }

    /// Whether other servers may rely on them.
    pub(super) fn has_stored_contents(&self) -> bool {
        self.is_on_disk(|it| it.contents == self.latest.contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_write_cannot_replace_a_later_note() {
        let (mut ledger, at) =
            (StateWriter::default(), |lsn| Some(Position { timeline: Timeline(1), lsn }));
        ledger.latest.archived = at(Lsn(9));
        assert!(ledger.begin_write(0).is_some());
        ledger.latest.archived = at(Lsn(5));
        assert_eq!(ledger.begin_write(0), None);
        ledger.end_write(0, true);
        assert_eq!(ledger.begin_write(0).unwrap().archived, at(Lsn(5)));
        assert!(!ledger.is_on_disk(|it| it.archived == at(Lsn(5))));
        ledger.end_write(0, true);
        assert!(ledger.is_on_disk(|it| it.archived == at(Lsn(5))));
    }

    #[test]
    fn a_confirmation_ends_with_its_timeline() {
        let at = |timeline, lsn| Position { timeline: Timeline(timeline), lsn: Lsn(lsn) };
        let history = WalHistory(vec![at(1, 50), at(2, 55), at(3, 70)]);
        for (reached, quorum, end, expected) in [
            (at(1, 90), 90, at(2, 52), 50),
            (at(1, 90), 90, at(3, 60), 50),
            (at(1, 90), 40, at(2, 52), 40),
            // This server needs a rewind, which must raise the alarm.
            (at(1, 90), 90, at(1, 95), 90),
            (Position::default(), 50, at(1, 20), 50),
        ] {
            let mut notes = PersistentState {
                flushed: reached,
                commit_lsn: Lsn(quorum),
                ..PersistentState::default()
            };
            notes.on_flushed(end, &history);
            assert_eq!((notes.flushed, notes.commit_lsn), (end, Lsn(expected)), "from {reached:?}");
        }
    }

    #[test]
    fn a_failed_write_may_have_reached_the_disk() {
        let mut ledger = StateWriter::default();
        ledger.latest.contents = Contents::Complete;
        assert!(ledger.begin_write(0).is_some());
        ledger.end_write(0, false);
        ledger.latest.contents = Contents::Blank;
        assert!(!ledger.is_settled() && ledger.begin_write(1).is_none());
        assert_eq!(ledger.begin_write(RETRY_MS), Some(PersistentState::default()));
    }
}

//! How far the WAL of this server must reach. PostgreSQL takes a damaged record for the end of its
//! WAL, so only this knowledge tells the two apart.
//!
//! The position is in the notes within a second, and in a [`FlushWatermark`] before any other server or
//! client hears of it. A power cut loses the `Reach`, so the position is then only a lower bound.

use pgraft_failover::{Cluster, Command, Fitness, LeaveReport, Lsn, Position, Statement, Timeline};

use super::Keeper;
use super::job::EndOfWal;
use super::persistent_state::{OldFiles, PgdataCondition};
use crate::directory::Marker;
use crate::interface::{Contents, Input, WalDamage};

/// The part of the notes that changes with each commit. It outlasts the process without a sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlushWatermark {
    /// The marker in the notes. A rewind, a copy and a new era change it.
    pub marker: Marker,
    /// See [`Notes::flushed`](super::Notes::flushed).
    pub flushed: Position,
    /// See [`Notes::commit_lsn`](super::Notes::commit_lsn).
    pub commit_lsn: Lsn,
}

impl Keeper {
    /// Before the first event: adds the last [`Orders::watermark`](super::Orders::watermark).
    pub fn restore_watermark(
        &mut self,
        FlushWatermark { marker, flushed: reached, commit_lsn: quorum }: FlushWatermark,
    ) {
        let notes = &mut self.persistent.latest;
        if [notes.marker, notes.next_marker()].contains(&marker) {
            let later = (notes.flushed.timeline, notes.commit_lsn).max((reached.timeline, quorum));
            (notes.flushed, notes.commit_lsn) = (notes.flushed.max(reached), later.1);
            self.knows_flush_lsn = true;
        }
    }

    /// Whether this server has confirmed nothing after the position in its notes.
    pub fn knows_flush_lsn(&self) -> bool {
        self.knows_flush_lsn
    }

    /// What is wrong with the WAL, until it is repaired.
    pub fn wal_damage(&self) -> Option<&str> {
        self.run.damage.as_deref().filter(|_| self.supervisor().is_none_or(|it| it.is_damaged()))
    }

    /// The running rewind removes WAL that a quorum has confirmed, between these positions.
    pub fn removes_confirmed(&self) -> Option<[Lsn; 2]> {
        Some([self.resync.fork, self.persistent.latest.commit_lsn])
            .filter(|[fork, quorum]| fork < quorum)
    }

    /// Whether the data directory got this timeline in the cluster, if it has the timeline.
    pub fn has_followed(&self, timeline: Timeline) -> bool {
        let notes = self.persistent.latest;
        (notes.contents != Contents::Blank || notes.is_new_copy)
            && timeline <= notes.flushed.timeline
            && !self.awaits_reinit()
    }

    /// The position after which this server has confirmed nothing; the default if it is not known.
    pub(super) fn confirmed(&self) -> Position {
        if self.knows_flush_lsn { self.persistent.latest.flushed } else { Position::default() }
    }

    /// A server that cannot finish its replay still counts for an appointment that others wait for,
    /// when its leases and promises are over. The next run takes the statement back.
    pub(super) fn leave_without_replay(&self) -> Option<Command> {
        let (from, cluster, notes) = (self.id?, self.cluster.as_ref()?, self.persistent.latest);
        let is_due = (self.has_failed_to_start() || self.uses_archive())
            && self.era_switch.absent_ms > cluster.failover_after_ms
            && (self.read_lease_ms() == 0 && self.primary_end().is_none())
            && (self.rollback_job().is_some()
                || (self.knows_flush_lsn && notes.condition == PgdataCondition::Usable))
            && !(self.is_leaving() || self.is_in_other_era() || self.is_replaced)
            && cluster.leave_report(from).is_none()
            && cluster.rule.voters.iter().any(|id| cluster.leave_report(*id).is_some());
        let Contents::Rewound(position) = notes.contents.given_up(notes.flushed) else {
            return None;
        };
        let left = LeaveReport { position, fitness: Fitness::Unfit, run: self.setup.first_run };
        let (ticket, statement) = (cluster.ticket(from), Statement::Leave(left));
        is_due.then_some(Command::State { from, ticket, statement })
    }

    /// Returns the input for the supervisor.
    pub(super) fn check_end_of_wal(&mut self, replay: EndOfWal) -> Input {
        let end = replay.wal.end();
        self.persistent.latest.on_flushed(end.max(replay.written), &replay.wal);
        let found = self.find_damage(&replay);
        if let Some(why) = found.clone().filter(|_| found != self.run.damage) {
            self.warn(why);
        }
        self.run.damage = found;
        if self.run.damage.is_some() {
            self.run.flushed = end;
            let bound = self.knows_flush_lsn.then(|| WalDamage::Before(self.confirmed()));
            return Input::WalDamaged(replay.wal, bound.unwrap_or(WalDamage::Unbounded));
        }
        (self.run.flushed, self.knows_flush_lsn) = (self.run.flushed.max(end), true);
        let notes = &mut self.persistent.latest;
        let has_all = matches!(notes.contents, Contents::Rewound(kept) if kept <= end);
        if notes.is_new_copy && replay.is_consistent && has_all && self.run.supervisor.is_none() {
            // The copy can take the place of the old files before it has caught up.
            (notes.contents, notes.is_new_copy) = (Contents::Complete, false);
            notes.old_files = OldFiles::Unneeded;
        }
        Input::WalRead(replay.wal)
    }

    fn find_damage(&self, EndOfWal { wal, file, is_cut, .. }: &EndOfWal) -> Option<String> {
        let (end, reached) = (wal.end(), self.persistent.latest.flushed);
        // Only the timelines from before the founding can be without a parent.
        let is_ours = |it: &Cluster| u64::from(end.timeline.0) + it.epoch.0 > it.timeline.0.into();
        if end < reached && !is_cut {
            let (end, reached) = (end.lsn, reached.lsn);
            Some(format!("{file} is damaged: the WAL ends at {end}, but had reached {reached}"))
        } else if wal.0.len() == 1
            && self.has_followed(end.timeline)
            && self.cluster.as_ref().is_some_and(is_ours)
        {
            Some(format!("{}/pg_wal/{:08X}.history is damaged", self.setup.pgdata, end.timeline))
        } else {
            None
        }
    }

    /// This server has flushed more WAL.
    pub(super) fn note_flush(&mut self, mut end: Position) {
        let mut is_enough = false;
        if let (Some(cluster), Some(_)) = (&self.cluster, self.followed_primary()) {
            // A WAL receiver names a new timeline before it has a record of that timeline.
            end.timeline = end.timeline.min(self.source.1.timeline_at(end.lsn));
            is_enough = cluster.rule.standbys == 1 && end.timeline == cluster.timeline;
        }
        self.persistent.latest.on_flushed(end, &self.source.1);
        if is_enough && self.id.is_some_and(|id| self.is_voter(id)) {
            self.persistent.latest.commit_lsn = self.persistent.latest.commit_lsn.max(end.lsn);
        }
    }

    /// The primary has said how far a quorum has its WAL.
    pub(super) fn on_commit_lsn(&mut self, lsn: Lsn) {
        if self.followed_primary().is_some()
            && self.run.flushed.timeline == self.source.1.end().timeline
        {
            let quorum = &mut self.persistent.latest.commit_lsn;
            *quorum = lsn.min(self.run.flushed.lsn).max(*quorum);
        }
    }

    pub(super) fn changed_watermark(&mut self) -> Option<FlushWatermark> {
        self.persistent.latest.commit_lsn =
            self.persistent.latest.commit_lsn.max(self.commit_lsn());
        let notes = &self.persistent.latest;
        let reach = FlushWatermark {
            marker: notes.marker,
            flushed: notes.flushed,
            commit_lsn: notes.commit_lsn,
        };
        (self.knows_flush_lsn && std::mem::replace(&mut self.watermark, reach) != reach)
            .then_some(reach)
    }
}

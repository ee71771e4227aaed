//! Remembers how far this server has flushed its WAL, and detects damaged WAL with that. PostgreSQL
//! takes a damaged record for the end of the WAL, so a server could otherwise report too low a
//! position in a failover, and acknowledged commits could be lost.
//!
//! The position is saved in a [`FlushWatermark`], without a sync, before any other server or client
//! hears of it. It reaches the synced persistent state within a second. A power cut loses the
//! watermark, so the stored position is then only a lower bound. The *commit LSN*, up to which a
//! quorum has had the WAL, is kept in the same way.
//!
//! `knows_flush_lsn` says whether the position is exact. The persistent state also has the
//! `Contents` of the data directory, which decide how the server counts in a failover:
//!
//! - `Complete`: it has every commit that it has confirmed, and can be promoted.
//! - `Rewound(position)`: a rewind or a base backup has begun to replace its files. It still counts
//!   with that position of its former WAL, but cannot be promoted.
//! - `Blank`: it may have lost confirmed commits, and does not count.

use pgraft_failover::{Cluster, Command, Fitness, LeaveReport, Lsn, Position, Statement, Timeline};

use super::Keeper;
use super::job::EndOfWal;
use super::persistent_state::{OldFiles, PgdataCondition};
use crate::directory::Marker;
use crate::interface::{Contents, Input, WalDamage};

/// The part of the persistent state that changes with each commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlushWatermark {
    /// Identifies the data directory and its last start, so an outdated watermark is ignored.
    pub marker: Marker,
    /// The WAL was flushed up to this position.
    pub flushed: Position,
    /// A quorum has had the WAL up to here.
    pub commit_lsn: Lsn,
}

impl Keeper {
    /// Merges the watermark of the last process into the state. Called before the first event.
    pub fn restore_watermark(&mut self, watermark: FlushWatermark) {
        let FlushWatermark { marker, flushed, commit_lsn } = watermark;
        let state = &mut self.persistent.latest;
        // The last process may have ended before the marker of its last start was in the state
        // file.
        if [state.marker, state.next_marker()].contains(&marker) {
            // The commit LSN of the later timeline wins, even if it is lower: a new timeline
            // overwrites an incomplete last record of the old one, which a quorum may have had.
            let (_, newest_commit_lsn) =
                (state.flushed.timeline, state.commit_lsn).max((flushed.timeline, commit_lsn));
            state.flushed = state.flushed.max(flushed);
            state.commit_lsn = newest_commit_lsn;
            self.knows_flush_lsn = true;
        }
    }

    /// Whether the remembered flush position is exact: this server has confirmed nothing later.
    pub fn knows_flush_lsn(&self) -> bool {
        self.knows_flush_lsn
    }

    /// What is wrong with the WAL, until it is repaired.
    pub fn wal_damage(&self) -> Option<&str> {
        let is_repaired = self.supervisor().is_some_and(|it| !it.is_damaged());
        if is_repaired { None } else { self.run.damage.as_deref() }
    }

    /// The WAL that the running rewind removes although a quorum had it.
    pub fn committed_wal_lost_by_rewind(&self) -> Option<std::ops::Range<Lsn>> {
        Some(self.resync.fork..self.persistent.latest.commit_lsn).filter(|lost| !lost.is_empty())
    }

    /// Whether WAL of this timeline in the data directory is known to come from this cluster.
    pub fn has_followed_timeline(&self, timeline: Timeline) -> bool {
        let state = self.persistent.latest;
        // A blank directory can come from anywhere, unless it is a base backup that this server
        // took.
        (state.contents != Contents::Blank || state.is_new_copy)
            && timeline <= state.flushed.timeline
            && !self.awaits_reinit()
    }

    /// The position after which this server has confirmed nothing; the default if it is not known.
    pub(super) fn exact_flush_position(&self) -> Position {
        if self.knows_flush_lsn { self.persistent.latest.flushed } else { Position::default() }
    }

    /// The command by which a server that cannot finish its replay *leaves* a silent primary: it
    /// reports its remembered position to the failover state machine, as unfit for promotion. The
    /// other voters may need this report for a failover. The next successful start takes it back.
    pub(super) fn leave_without_replay(&self) -> Option<Command> {
        let from = self.id?;
        let cluster = self.cluster.as_ref()?;
        let state = self.persistent.latest;
        let cannot_replay = self.has_failed_to_start() || self.uses_archive();
        // `absent_ms` is the time for which this server has taken no part in the failover protocol.
        // Its last answer to a heartbeat has promised not to leave for `failover_after`. As a
        // primary, it may also have allowed standbys to serve reads for a time (a read lease).
        let have_leases_expired =
            self.era_switch.absent_ms > cluster.failover_after_ms && self.read_lease_ms() == 0;
        let is_primary_silent = self.live_primary_wal_end().is_none();
        // With a rollback due, the files from before a failed base backup are about to return.
        let knows_position = self.rollback_job().is_some()
            || (self.knows_flush_lsn && state.condition == PgdataCondition::Usable);
        let takes_part = !(self.is_leaving_cluster() || self.is_in_other_era() || self.is_replaced);
        let do_others_wait = cluster.leave_report(from).is_none()
            && cluster.rule.voters.iter().any(|id| cluster.leave_report(*id).is_some());
        let is_due = cannot_replay
            && have_leases_expired
            && is_primary_silent
            && knows_position
            && takes_part
            && do_others_wait;
        // `given_up` changes nothing here. It only computes the position with which the server
        // counts: `flushed`, or that in `Rewound` if it is higher. A blank server has none.
        let Contents::Rewound(position) = state.contents.given_up(state.flushed) else {
            return None;
        };
        let report = LeaveReport { position, fitness: Fitness::Unfit, run: self.setup.first_run };
        let ticket = cluster.ticket(from);
        let statement = Statement::Leave(report);
        is_due.then_some(Command::State { from, ticket, statement })
    }

    /// Compares the end of a replay with the remembered position. Returns the input that tells the
    /// failover protocol where the WAL ends, and whether it is damaged.
    pub(super) fn check_end_of_wal(&mut self, replay: EndOfWal) -> Input {
        let end = replay.wal.end();
        // The files can show that WAL was `written` beyond the record at which the replay has
        // ended.
        self.persistent.latest.on_flushed(end.max(replay.written), &replay.wal);
        let damage = self.find_damage(&replay);
        if damage != self.run.damage
            && let Some(why) = &damage
        {
            self.log_warning(why);
        }
        self.run.damage = damage;
        if self.run.damage.is_some() {
            self.run.flushed = end;
            let bound = if self.knows_flush_lsn {
                WalDamage::Before(self.exact_flush_position())
            } else {
                WalDamage::Unbounded
            };
            return Input::WalDamaged(replay.wal, bound);
        }
        self.run.flushed = self.run.flushed.max(end);
        self.knows_flush_lsn = true;
        let state = &mut self.persistent.latest;
        // `is_new_copy` marks a base backup that has not caught up yet. The supervisor, which runs
        // the failover protocol, is absent only in the first replay after a start.
        let has_all_old_wal = matches!(state.contents, Contents::Rewound(kept) if kept <= end);
        if state.is_new_copy
            && replay.is_consistent
            && has_all_old_wal
            && self.run.supervisor.is_none()
        {
            // The new base backup has all WAL of the files that it has replaced. So it can take
            // their place before it has caught up.
            state.contents = Contents::Complete;
            state.is_new_copy = false;
            state.old_files = OldFiles::Unneeded;
        }
        Input::WalRead(replay.wal)
    }

    /// Returns a message if the WAL ends too early, or if its timeline history is missing.
    fn find_damage(
        &self,
        EndOfWal { wal, file, is_record_incomplete: is_cut, .. }: &EndOfWal,
    ) -> Option<String> {
        let end = wal.end();
        let flushed = self.persistent.latest.flushed;
        // A timeline that began in this cluster has a parent, which its history file must name.
        // `epoch` counts the choices of a primary, and each takes at least one new timeline. So in
        // epoch 3 on timeline 10, at least the timelines 8 to 10 are from the cluster's time.
        let began_in_cluster =
            |it: &Cluster| u64::from(end.timeline.0) + it.epoch.0 > it.timeline.0.into();
        let has_no_parent = wal.0.len() == 1;
        // A flush can end inside of a record. The replay then ends before it, which is no damage.
        if end < flushed && !is_cut {
            let end = end.lsn;
            let flushed = flushed.lsn;
            Some(format!("{file} is damaged: the WAL ends at {end}, but had reached {flushed}"))
        } else if has_no_parent
            && self.has_followed_timeline(end.timeline)
            && self.cluster.as_ref().is_some_and(began_in_cluster)
        {
            Some(format!("{}/pg_wal/{:08X}.history is damaged", self.setup.pgdata, end.timeline))
        } else {
            None
        }
    }

    /// Records that this server has flushed its WAL up to `end`.
    pub(super) fn note_flush(&mut self, mut end: Position) {
        let mut completes_quorum = false;
        if let Some(cluster) = &self.cluster
            && self.followed_primary().is_some()
        {
            // A WAL receiver names a new timeline before it has a record of that timeline.
            end.timeline = end.timeline.min(self.primary_wal.history.timeline_at(end.lsn));
            // If a commit needs one standby, this voter and the primary are a quorum.
            completes_quorum = cluster.rule.standbys == 1 && end.timeline == cluster.timeline;
        }
        self.persistent.latest.on_flushed(end, &self.primary_wal.history);
        if completes_quorum && self.id.is_some_and(|id| self.is_voter(id)) {
            self.persistent.latest.commit_lsn = self.persistent.latest.commit_lsn.max(end.lsn);
        }
    }

    /// Records the primary's commit LSN, as far as this standby has the same WAL.
    pub(super) fn on_commit_lsn(&mut self, lsn: Lsn) {
        if self.followed_primary().is_some()
            && self.run.flushed.timeline == self.primary_wal.history.end().timeline
        {
            let commit_lsn = &mut self.persistent.latest.commit_lsn;
            *commit_lsn = lsn.min(self.run.flushed.lsn).max(*commit_lsn);
        }
    }

    /// On a primary, first records the present commit LSN in the state. Then returns the watermark
    /// that must be saved, if it is exact and has changed.
    pub(super) fn changed_watermark(&mut self) -> Option<FlushWatermark> {
        self.persistent.latest.commit_lsn =
            self.persistent.latest.commit_lsn.max(self.commit_lsn());
        let state = &self.persistent.latest;
        let watermark = FlushWatermark {
            marker: state.marker,
            flushed: state.flushed,
            commit_lsn: state.commit_lsn,
        };
        if !self.knows_flush_lsn || self.watermark == watermark {
            return None;
        }
        self.watermark = watermark;
        Some(watermark)
    }
}

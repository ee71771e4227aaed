//! Chooses the timelines, the base backup and the WAL files of a point-in-time restore, without
//! I/O. The *path* is the chain of timelines that leads to the target. It comes from history files,
//! and from the *appointments*: the failover state machine's record of each new primary. An *era*
//! is the time in which the cluster uses one database. A restore, a major upgrade, or the *undo* of
//! one begins the next era, and is recorded as an appointment, too.
//!
//! The machine gives out a timeline before the promotion, which can fail. A timeline can therefore
//! lack its history file, its first segment, or both. The earlier commits must still be restorable.
//! So the fork is then taken from the appointment, and the WAL up to the fork from the parent
//! timeline's file of that segment.

use std::cmp::Reverse;
use std::ops::Range;

use pgraft_failover::{Appointment, AppointmentReason, Lsn, Position, RecoveryTarget, Timeline};

use crate::WalHistory;

/// A restore, and what the machine knows about the past.
#[derive(Clone, Debug)]
pub struct Restore {
    /// Where the restored database shall end.
    pub target: RecoveryTarget,
    /// The recorded changes of the primary, oldest first.
    pub appointments: Vec<Appointment>,
    /// The last timeline that the machine has given out.
    pub timeline: Timeline,
}

/// Which side a restore follows if an operator has discarded commits after the target, by a forced
/// promotion or by the take-over of another site.
///
/// For example, a standby with the commits up to 10:00 is forced to become the primary at 10:10. A
/// restore to 10:05 needs the old primary's WAL beyond the fork, which the archive may still have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Branch {
    /// The discarded commits, if there are any. A restore tries this first.
    Discarded,
    /// The history that the cluster has continued.
    Kept,
}

/// A base backup.
#[derive(Clone, Debug)]
pub struct Backup {
    /// The folder, or the label of pgBackRest.
    pub name: String,
    /// Where its replay begins.
    pub start: Position,
    /// When it began, in microseconds since 1970.
    pub start_us: u64,
    /// Whether pgBackRest has found damaged pages while it made the backup.
    pub has_errors: bool,
}

/// How far the WAL after a backup reaches, if it ends before the target.
#[derive(Clone, Copy, Debug)]
pub struct Shortfall {
    /// The end of the last record.
    pub end_lsn: Lsn,
    /// The last LSN in this WAL at which the restore could stop its replay.
    pub cut_lsn: Lsn,
    /// Whether the WAL has the end of the backup.
    pub is_consistent: bool,
}

/// What a restore does after a [`Shortfall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// The WAL that was found has no discarded commit, so the restore follows [`Branch::Kept`].
    KeptBranch,
    /// The path leaves the backup's timeline before the backup's end, as after a failover during
    /// the backup. It can never become consistent on this path, so the next backup is tried.
    NextBackup,
    /// It fails, and names the last possible target.
    Refuse,
}

fn discards_commits(appointment: &Appointment) -> bool {
    matches!(appointment.reason, AppointmentReason::Forced | AppointmentReason::TakeOver)
}

impl Restore {
    /// An LSN as the target refers to the present database, so no appointment counts as after it.
    fn appointments_after_target(&self) -> impl Iterator<Item = &Appointment> {
        let all = self.appointments.iter();
        all.filter(|it| matches!(self.target, RecoveryTarget::Time(us) if us < it.time_ms * 1_000))
    }

    /// The last timeline of the target's era, if that era is over.
    pub fn last_of_era(&self) -> Option<Timeline> {
        self.appointments_after_target().find(|it| it.begins_era()).map(|it| it.timeline - 1)
    }

    /// The timeline of the discarded commits, and the LSN after which they lie. `None` for the kept
    /// branch, or if nothing was discarded between the target and the end of its era.
    pub fn discarded(&self, branch: Branch) -> Option<Position> {
        let next =
            self.appointments_after_target().find(|it| it.begins_era() || discards_commits(it))?;
        if branch == Branch::Kept || !discards_commits(next) {
            return None;
        }
        // `position` is the end of the appointed server's WAL. That server may never have received
        // the timeline of the primary before it, on which the discarded commits lie.
        let before = self.appointments.iter().rfind(|it| it.epoch < next.epoch && !it.begins_era());
        let timeline = before.map_or(Timeline(0), |it| it.timeline).max(next.position.timeline);
        Some(Position { timeline, ..next.position })
    }

    /// Begins the search for the timelines that lead to the target. After an earlier restore or
    /// undo, they need not lead to the present.
    pub fn path(&self, branch: Branch) -> PathSearch<'_> {
        let last = self.discarded(branch).map(|it| it.timeline).or(self.last_of_era());
        let end = Position { timeline: last.unwrap_or(self.timeline), lsn: Lsn::MAX };
        PathSearch { appointments: &self.appointments, ends: vec![end] }
    }

    /// The backups from which this path can lead to the target, the best one first.
    pub fn backups<'a>(&self, path: &WalHistory, all: &'a [Backup]) -> Vec<&'a Backup> {
        let starts_before_target = |backup: &&Backup| match self.target {
            RecoveryTarget::Time(us) => backup.start_us <= us,
            RecoveryTarget::Lsn(lsn) => backup.start.lsn < lsn,
        };
        let mut found = Vec::from_iter(all.iter().filter(starts_before_target));
        found.retain(|backup| path.leads_to(backup.start));
        found.sort_by_key(|backup| (backup.has_errors, Reverse(backup.start)));
        found
    }

    /// Decides how to go on when the WAL of a path ends before the target.
    pub fn fallback(
        &self,
        branch: Branch,
        path: &WalHistory,
        backup: &Backup,
        wal: Shortfall,
    ) -> Fallback {
        // A path lists the end of each timeline, so this is where it leaves that of the backup.
        let fork = path.0.iter().find(|it| it.timeline == backup.start.timeline);
        if self.discarded(branch).is_some_and(|it| wal.cut_lsn <= it.lsn) {
            Fallback::KeptBranch
        } else if !wal.is_consistent && fork.is_some_and(|it| it.lsn <= wal.end_lsn) {
            Fallback::NextBackup
        } else {
            Fallback::Refuse
        }
    }
}

/// Goes back from the last timeline of a path, until the caller finds the history file of one. For
/// example, if that of 8 is missing, and the appointment says that 8 has forked from 4, the path is
/// the history of 4, then 4 up to that fork, and then 8.
#[derive(Debug)]
pub struct PathSearch<'a> {
    appointments: &'a [Appointment],
    /// The last timelines of the path, as far as they are known, each with its end; oldest first.
    ends: Vec<Position>,
}

/// The state of a [`PathSearch`].
#[derive(Debug, PartialEq, Eq)]
pub enum PathStep {
    /// The path is complete. Its last timeline ends at `Lsn::MAX`.
    Found(WalHistory),
    /// Another history is wanted.
    Next,
    /// Nothing can replace the history that was wanted last.
    Missing,
}

impl PathSearch<'_> {
    /// The timeline whose history the caller must look for.
    pub fn wanted(&self) -> Timeline {
        self.ends[0].timeline
    }

    /// Takes the lines of that history, or none if it was not found.
    pub fn answer(&mut self, history: &[Position]) -> PathStep {
        let timeline = self.wanted();
        // Timeline 1 has no history file. It completes a path if a later timeline forks from it.
        if !history.is_empty() || (timeline == Timeline(1) && self.ends.len() > 1) {
            return PathStep::Found(WalHistory([history, &self.ends].concat()));
        }
        // Without the file, the appointment tells the parent timeline and the fork.
        let given = self.appointments.iter().find(|it| it.timeline == timeline && !it.begins_era());
        let has_earlier_timeline =
            |fork: &Position| (Timeline(1)..timeline).contains(&fork.timeline);
        match given.map(|appointment| appointment.position).filter(has_earlier_timeline) {
            Some(fork) => self.ends.insert(0, fork),
            // The last number was skipped, so try the one below it. A path cannot end on timeline
            // 1, because even the cluster's first primary began with a promotion.
            None if self.ends.len() == 1 && timeline > Timeline(2) => self.ends[0].timeline -= 1,
            None => return PathStep::Missing,
        }
        PathStep::Next
    }
}

/// The timelines of a path that end within a segment, newest first. Their files have the first part
/// of that segment, too. What they have after their end belongs to another history.
pub fn forks_within(path: &WalHistory, segment: Range<Lsn>) -> impl Iterator<Item = Position> {
    path.0.iter().rev().copied().filter(move |it| segment.start < it.lsn && it.lsn < segment.end)
}

#[cfg(test)]
mod tests {
    use pgraft_failover::Epoch;

    use super::*;

    const fn at(timeline: u32, lsn: u64) -> Position {
        Position { timeline: Timeline(timeline), lsn: Lsn(lsn) }
    }

    /// The promotions to the timelines 6 and 8 have left no file.
    /// They took place at 6 and 8 ms, and forked from timeline 4 at the LSNs 80 and 70. `reason` is
    /// that of the second.
    fn after_failed_promotions(target: RecoveryTarget, reason: &str) -> Restore {
        let row = |timeline: Timeline, reason: &str, position| Appointment {
            epoch: Epoch(timeline.0.into()),
            time_ms: timeline.0.into(),
            reason: reason.into(),
            timeline,
            position,
            ..Appointment::default()
        };
        let appointments =
            vec![row(Timeline(6), "failover", at(4, 80)), row(Timeline(8), reason, at(4, 70))];
        Restore { target, appointments, timeline: Timeline(9) }
    }

    fn path(restore: &Restore, history_of_4: &[Position]) -> PathStep {
        let mut search = restore.path(Branch::Discarded);
        loop {
            match search.answer(if search.wanted() == Timeline(4) { history_of_4 } else { &[] }) {
                PathStep::Next => {}
                end => return end,
            }
        }
    }

    #[test]
    fn an_appointment_replaces_only_the_history_of_its_own_timeline() {
        // The path ends on 6 if the second promotion has given up the history of the target time.
        for (reason, target, fork, last) in [
            ("failover", RecoveryTarget::Time(0), 70, 8),
            ("failover", RecoveryTarget::Time(9_000), 70, 8),
            ("forced", RecoveryTarget::Lsn(Lsn(75)), 70, 8),
            ("forced", RecoveryTarget::Time(0), 80, 6),
            ("take-over", RecoveryTarget::Time(7_999), 80, 6),
            ("take-over", RecoveryTarget::Time(8_000), 70, 8),
            ("restore", RecoveryTarget::Time(0), 80, 6),
        ] {
            let restore = after_failed_promotions(target, reason);
            let expected = WalHistory(vec![at(1, 5), at(4, fork), at(last, u64::MAX)]);
            assert_eq!(path(&restore, &[at(1, 5)]), PathStep::Found(expected), "{restore:?}");
            assert_eq!(path(&restore, &[]), PathStep::Missing, "{restore:?}");
        }
    }

    #[test]
    fn the_newest_intact_backup_on_the_path_comes_first() {
        // The backup at 6 lies after the fork at 5, that at 20 is damaged, and that at 30 too late.
        let all = [at(1, 2), at(1, 6), at(4, 10), at(4, 20), at(4, 30)].map(|start| Backup {
            name: String::new(),
            start,
            start_us: start.lsn.0,
            has_errors: start.lsn == Lsn(20),
        });
        for target in [RecoveryTarget::Lsn(Lsn(30)), RecoveryTarget::Time(29)] {
            let restore = after_failed_promotions(target, "failover");
            let found = restore.backups(&WalHistory(vec![at(1, 5), at(4, u64::MAX)]), &all);
            assert_eq!(Vec::from_iter(found.iter().map(|it| it.start.lsn.0)), [10, 2, 20]);
        }
    }
}

//! The files that a primary has inherited, and how far its archive is complete.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Position, ServerId};

use crate::postgres::marks::{Marks, Name};
use crate::trouble::Result;

/// An inherited file is given up at this number of failures.
const FAILURES_MAX: u32 = 3;

/// What a primary knows about the files that it must still archive.
#[derive(Clone, Default)]
pub(crate) struct Backlog {
    inherited: BTreeMap<Name, Stage>,
    /// The beginning of the first segment of its own timeline that may not be archived.
    own: u64,
    /// The last `failed_count` of `pg_stat_archiver`.
    failed_count: u64,
    /// Whether the archiver must be told that marks have changed.
    pub(super) must_wake: bool,
}

/// Where an inherited file is.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// Neither here, nor on these servers.
    Lacking(BTreeSet<ServerId>),
    /// Marked for the archiver.
    Ready { failures: u32 },
    /// It has failed at this `archived_count`, and is tried again when that has grown.
    Aside { failures: u32, archived_count: u64 },
}

impl Backlog {
    /// For a primary whose own timeline begins in the segment at `own`.
    pub(super) fn new(own: u64) -> Backlog {
        Backlog { own, ..Backlog::default() }
    }

    pub(super) fn has_inherited(&self) -> bool {
        !self.inherited.is_empty()
    }

    /// The files that this primary lacks, and has not asked this server for.
    pub(crate) fn lacking(&self, id: ServerId) -> impl Iterator<Item = Name> {
        let is_wanted =
            move |stage: &Stage| matches!(stage, Stage::Lacking(by) if !by.contains(&id));
        self.inherited.iter().filter(move |(_, stage)| is_wanted(stage)).map(|(name, _)| *name)
    }

    /// A server has sent a lacking file, or does not have it.
    pub(crate) fn note_answer(&mut self, marks: &Marks, name: Name, from: ServerId) -> Result<()> {
        match self.inherited.get_mut(&name) {
            Some(Stage::Lacking(_)) if marks.file(name).exists() => self.queue(marks, name, 0)?,
            Some(Stage::Lacking(asked)) => drop(asked.insert(from)),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn queue(&mut self, marks: &Marks, name: Name, failures: u32) -> Result<()> {
        let mut stage = Stage::Lacking(BTreeSet::new());
        if marks.file(name).exists() {
            marks.set_ready(name)?;
            (stage, self.must_wake) = (Stage::Ready { failures }, true);
        }
        self.inherited.insert(name, stage);
        Ok(())
    }

    /// Reacts to the archiver's counts, and to the file of its last failure.
    pub(super) fn review(&mut self, marks: &Marks, counts: [u64; 2], failed: &str) -> Result<()> {
        let [archived_count, failed_count] = counts;
        let is_new = std::mem::replace(&mut self.failed_count, failed_count) != failed_count;
        for (name, stage) in self.inherited.clone() {
            match stage {
                Stage::Ready { .. } if !marks.is_ready(name) => drop(self.inherited.remove(&name)),
                Stage::Ready { failures } if is_new && marks.text(name) == failed => {
                    marks.set_done(failed)?;
                    let failures = failures + 1;
                    self.inherited.insert(name, Stage::Aside { failures, archived_count });
                    self.must_wake = true;
                    if failures == FAILURES_MAX {
                        self.inherited.remove(&name);
                        tracing::warn!(
                            "the archive takes other files, but not {failed}; probably a former \
                             primary has archived it. If not, make a new base backup"
                        );
                    }
                }
                Stage::Aside { failures, archived_count: then } if then != archived_count => {
                    self.queue(marks, name, failures)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Gives up the files that none of the `others` has. Returns the number that are still lacking.
    pub(super) fn give_up(&mut self, marks: &Marks, others: &BTreeSet<ServerId>) -> usize {
        let is_lost = |stage: &Stage| matches!(stage, Stage::Lacking(by) if by.is_superset(others));
        let lost: Vec<_> = self.inherited.extract_if(.., |_, stage| is_lost(stage)).collect();
        if let Some((first, _)) = lost.first() {
            let (first, count) = (marks.text(*first), lost.len());
            tracing::error!(
                "no server has {first}, so the archive may lack it ({count} such files in all); \
                 make a new base backup"
            );
        }
        self.inherited.values().filter(|stage| matches!(stage, Stage::Lacking(_))).count()
    }

    /// How far the archive is complete. Only the WAL up to `confirmed` is in every later primary.
    pub(super) fn advance(&mut self, marks: &Marks, confirmed: Position) -> Position {
        let timeline = confirmed.timeline;
        while self.own + marks.segment_bytes <= confirmed.lsn
            && !marks.is_ready(Name::Segment(Position { timeline, lsn: self.own }))
        {
            self.own += marks.segment_bytes;
        }
        let history = Some(Name::History(timeline)).filter(|name| marks.is_ready(*name));
        let pending = self.inherited.keys().copied().chain(history);
        pending.fold(Position { timeline, lsn: self.own }, Name::limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Name = Name::Segment(Position { timeline: 2, lsn: 0x300 });
    const CONFIRMED: Position = Position { timeline: 4, lsn: 0x780 };

    fn prepared(exists: bool) -> (tempfile::TempDir, Marks, Backlog) {
        let pgdata = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(pgdata.path().join("pg_wal/archive_status")).unwrap();
        let marks = Marks::new(pgdata.path(), 0x100);
        if exists {
            std::fs::write(marks.file(FILE), "").unwrap();
        }
        let mut backlog = Backlog::new(0x500);
        backlog.queue(&marks, FILE, 0).unwrap();
        (pgdata, marks, backlog)
    }

    #[test]
    fn a_file_is_given_up_only_if_the_archive_takes_others() {
        let (_pgdata, marks, mut backlog) = prepared(true);
        let mut review = |counts| {
            backlog.review(&marks, counts, &marks.text(FILE)).unwrap();
            (marks.is_ready(FILE), backlog.advance(&marks, CONFIRMED).lsn)
        };
        for failures in 1..20 {
            assert_eq!(review([0, failures]), (false, 0x300), "the archive is down");
        }
        assert_eq!(review([1, 19]), (true, 0x300));
        assert_eq!(review([1, 19]), (true, 0x300), "the failure is not new");
        assert_eq!(review([1, 20]), (false, 0x300));
        assert_eq!(review([2, 22]), (true, 0x300));
        assert_eq!(review([2, 23]), (false, 0x700));
    }

    #[test]
    fn a_lacking_file_is_given_up_only_if_no_server_has_it() {
        let (_pgdata, marks, mut backlog) = prepared(false);
        backlog.note_answer(&marks, FILE, 2).unwrap();
        assert_eq!([2, 3].map(|id| backlog.lacking(id).count()), [0, 1]);
        assert_eq!(backlog.give_up(&marks, &BTreeSet::from([2, 3])), 1);
        assert_eq!(backlog.advance(&marks, CONFIRMED).lsn, 0x300);
        assert_eq!(backlog.give_up(&marks, &BTreeSet::from([2])), 0);
        assert_eq!(backlog.advance(&marks, CONFIRMED).lsn, 0x700);
    }

    #[test]
    fn the_archive_ends_before_the_first_marked_file() {
        let (_pgdata, marks, mut backlog) = prepared(true);
        marks.set_ready(Name::History(4)).unwrap();
        marks.set_ready(Name::Segment(Position { timeline: 4, lsn: 0x600 })).unwrap();
        marks.set_done(&marks.text(FILE)).unwrap();
        backlog.review(&marks, [1, 0], "").unwrap();
        assert_eq!(backlog.advance(&marks, CONFIRMED), Position { timeline: 3, lsn: 0x600 });
    }
}

//! The files that a primary has inherited, and how far its archive is complete.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Position, ServerId};

use crate::files;
use crate::postgres::marks::{Marks, Name};
use crate::trouble::Result;

/// An inherited file is given up at this number of failures.
const FAILURES_MAX: u32 = 3;
/// An archiver that is never idle tries a failed file again after it has archived so many others.
const OTHERS_MAX: u64 = 16;

/// What a primary knows about the files that it must still archive.
#[derive(Clone, Default)]
pub(crate) struct Backlog {
    inherited: BTreeMap<Name, Stage>,
    /// The inherited files that the archive may have already.
    doubts: BTreeSet<Name>,
    /// The beginning of the first segment of its own timeline that may not be archived.
    own: u64,
    /// The last `failed_count` of `pg_stat_archiver`.
    failed_count: u64,
    /// The reviews in a row at which no file that still waits had failed.
    pub(super) calm_reviews: u8,
    /// Whether the archiver must be told that marks have changed.
    pub(super) must_wake: bool,
}

/// Where an inherited file is.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// Neither here, nor on these servers.
    Lacking(BTreeSet<ServerId>),
    /// It stands for a skipped timeline, or is an old history of a founder, and waits for its
    /// lookup. After an undo, the archive has the real history files of the database that was
    /// given up, and these must stay.
    Placeholder,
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

    /// Whether the archiver has had the time to fail, and has not.
    pub(crate) fn works(&self) -> bool {
        self.calm_reviews >= 3 || !self.has_inherited()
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
            Some(Stage::Lacking(_)) if files::exists(&marks.file(name))? => {
                self.inherit(marks, name)?
            }
            Some(Stage::Lacking(asked)) => drop(asked.insert(from)),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn inherit(&mut self, marks: &Marks, name: Name) -> Result<()> {
        let has_no_parent = |text: Vec<u8>| matches!(text.first(), Some(b'0' | b'#'));
        if matches!(name, Name::History(_))
            && files::read(&marks.file(name))?.is_some_and(has_no_parent)
        {
            self.doubt(name);
            return Ok(());
        }
        self.queue(marks, name, 0)
    }

    /// This file is offered only if the archive lacks it.
    pub(super) fn doubt(&mut self, name: Name) {
        self.inherited.insert(name, Stage::Placeholder);
        self.doubts.insert(name);
    }

    fn queue(&mut self, marks: &Marks, name: Name, failures: u32) -> Result<()> {
        let mut stage = Stage::Lacking(BTreeSet::new());
        if files::exists(&marks.file(name))? {
            marks.set_ready(name)?;
            (stage, self.must_wake) = (Stage::Ready { failures }, true);
        }
        self.inherited.insert(name, stage);
        Ok(())
    }

    /// The next file to look up in the archive.
    pub(super) fn next_doubt(&self) -> Option<Name> {
        self.doubts.first().copied()
    }

    /// Files are archived in their order, so the next one is looked up before it can fail, too.
    pub(super) fn note_lookup(&mut self, marks: &Marks, name: Name, is_found: bool) -> Result<()> {
        if is_found {
            marks.set_done(&marks.text(name))?;
            self.inherited.remove(&name);
            let mut later = self.inherited.range(name..);
            let next = later.find(|(_, stage)| !matches!(stage, Stage::Lacking(_)));
            self.doubts.extend(next.map(|(name, _)| *name));
            self.must_wake = true;
        } else if self.inherited.get(&name) == Some(&Stage::Placeholder) {
            self.queue(marks, name, 0)?;
        }
        self.doubts.remove(&name);
        Ok(())
    }

    /// Reacts to the archiver's counts, and to the file of its last failure.
    pub(super) fn review(&mut self, marks: &Marks, counts: [u64; 2], failed: &str) -> Result<()> {
        let [archived_count, failed_count] = counts;
        let is_new = std::mem::replace(&mut self.failed_count, failed_count) != failed_count;
        let waits = |name| marks.is_ready(name) || self.inherited.contains_key(&name);
        let is_stuck = marks.parse(failed).is_some_and(waits);
        self.calm_reviews = if is_stuck { 0 } else { self.calm_reviews.saturating_add(1) };
        let mut has_recovered = false;
        for (name, stage) in self.inherited.clone() {
            let Stage::Ready { failures } = stage else { continue };
            if !marks.is_ready(name) {
                has_recovered |= failures > 0;
                self.inherited.remove(&name);
            } else if is_new && marks.text(name) == failed {
                marks.set_done(failed)?;
                let failures = failures + 1;
                self.inherited.insert(name, Stage::Aside { failures, archived_count });
                self.doubts.insert(name);
                self.must_wake = true;
                if failures == FAILURES_MAX {
                    self.inherited.remove(&name);
                    tracing::warn!(
                        "the archive takes other files, but not {failed}; probably a former \
                         primary has archived it. If not, make a new base backup"
                    );
                }
            }
        }
        self.retry(marks, archived_count, has_recovered)
    }

    /// Each failure holds the archiver up for seconds, and it takes old files first. So only one
    /// file is tried again at a time, after the newer ones, until such an attempt succeeds.
    fn retry(&mut self, marks: &Marks, archived_count: u64, has_recovered: bool) -> Result<()> {
        let is_trying = self.inherited.values().any(|it| matches!(it, Stage::Ready { .. }));
        let is_idle = marks.ready()?.is_empty();
        let others = if is_idle || has_recovered { 1 } else { OTHERS_MAX };
        let due = self.inherited.clone().into_iter().filter_map(|(name, stage)| match stage {
            Stage::Aside { failures, archived_count: then } => {
                (then.abs_diff(archived_count) >= others).then_some((name, failures))
            }
            _ => None,
        });
        let count = if has_recovered { usize::MAX } else { usize::from(!is_trying) };
        due.take(count).try_for_each(|(name, failures)| self.queue(marks, name, failures))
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
    use std::fs;

    use super::*;

    const FILE: Name = Name::Segment(Position { timeline: 2, lsn: 0x300 });
    const CONFIRMED: Position = Position { timeline: 4, lsn: 0x780 };

    fn prepared(exists: bool) -> (tempfile::TempDir, Marks, Backlog) {
        let pgdata = tempfile::tempdir().unwrap();
        fs::create_dir_all(pgdata.path().join("pg_wal/archive_status")).unwrap();
        let marks = Marks::new(pgdata.path(), 0x100);
        if exists {
            fs::write(marks.file(FILE), "").unwrap();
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

    /// Adds the next segment and a third one, and lets the first `failing` ones fail.
    fn with_three(failing: u64) -> (tempfile::TempDir, Marks, Backlog, [Name; 3]) {
        let (pgdata, marks, mut backlog) = prepared(true);
        let names = [0x300, 0x400, 0x500].map(|lsn| Name::Segment(Position { timeline: 2, lsn }));
        for name in names {
            fs::write(marks.file(name), "").unwrap();
            backlog.inherit(&marks, name).unwrap();
        }
        for (failures, name) in (1..=failing).zip(names) {
            backlog.review(&marks, [0, failures], &marks.text(name)).unwrap();
        }
        (pgdata, marks, backlog, names)
    }

    #[test]
    fn one_failure_settles_all_files_that_the_archive_has() {
        let (_pgdata, marks, mut backlog, names) = with_three(1);
        for (name, is_found) in names.into_iter().zip([true, true, false]) {
            assert_eq!(backlog.next_doubt(), Some(name));
            backlog.note_lookup(&marks, name, is_found).unwrap();
        }
        assert_eq!((backlog.next_doubt(), marks.ready().unwrap()), (None, vec![names[2]]));
        assert_eq!(backlog.advance(&marks, CONFIRMED).lsn, 0x500);
    }

    #[test]
    fn failed_files_wait_for_newer_ones_and_are_tried_singly_until_one_succeeds() {
        let (_pgdata, marks, mut backlog, names) = with_three(3);
        let own = Name::Segment(Position { timeline: 4, lsn: 0x600 });
        marks.set_ready(own).unwrap();
        let mut review = |archived_count| {
            backlog.review(&marks, [archived_count, 3], "").unwrap();
            names.map(|name| marks.is_ready(name))
        };
        assert_eq!(review(1), [false; 3]);
        assert_eq!(review(OTHERS_MAX), [true, false, false]);
        assert_eq!(review(OTHERS_MAX + 1), [true, false, false]);
        marks.set_done(&marks.text(names[0])).unwrap();
        assert_eq!(review(OTHERS_MAX + 2), [false, true, true]);
    }

    #[test]
    fn a_placeholder_is_archived_only_if_its_timeline_has_no_history_there() {
        for is_found in [false, true] {
            let ((_pgdata, marks, mut backlog), name) = (prepared(false), Name::History(3));
            fs::write(marks.file(name), "0\t0/0\tskipped\n").unwrap();
            backlog.inherit(&marks, name).unwrap();
            assert_eq!((marks.is_ready(name), backlog.next_doubt()), (false, Some(name)));
            assert_eq!(backlog.advance(&marks, CONFIRMED).timeline, 2);
            backlog.note_lookup(&marks, name, is_found).unwrap();
            assert_eq!(marks.is_ready(name), !is_found);
        }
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

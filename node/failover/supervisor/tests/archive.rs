//! Tests how a new primary archives the WAL that it has *inherited* from earlier timelines, and how
//! it searches the archive. A *lookup* asks whether the archive has a file. A *placeholder* is the
//! empty history file of a skipped timeline; a take-over after a disaster leaves a *gap* of 100.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::archive::{
    ArchiveBacklog, ArchiveStatus, ArchiverStats, EndSearch, ForeignTimeline, GiveUpReason,
    PgWalFolder, TimelineSearch, WalFile,
};

/// A `pg_wal` in memory. Each file has the size 1, and each history file is a placeholder.
struct Folder {
    files: BTreeMap<WalFile, Option<ArchiveStatus>>,
    /// The capacity of the disk.
    size: u64,
}

impl PgWalFolder for Folder {
    type Error = Infallible;

    fn segment_bytes(&self) -> u64 {
        1
    }

    fn free_bytes(&self) -> Result<u64, Infallible> {
        Ok(self.size.saturating_sub(self.files.len() as u64))
    }

    fn has(&self, name: WalFile) -> Result<bool, Infallible> {
        Ok(self.files.contains_key(&name))
    }

    fn has_placeholder(&self, timeline: Timeline) -> Result<bool, Infallible> {
        self.has(WalFile::History(timeline))
    }

    fn is_idle(&self) -> Result<bool, Infallible> {
        Ok(!self.files.values().any(|it| *it == Some(ArchiveStatus::Ready)))
    }

    fn archive_status(&self, name: WalFile) -> Result<Option<ArchiveStatus>, Infallible> {
        Ok(self.files.get(&name).copied().flatten())
    }

    fn set_archive_status(
        &mut self,
        name: WalFile,
        mark: Option<ArchiveStatus>,
    ) -> Result<(), Infallible> {
        self.files.entry(name).and_modify(|it| *it = mark);
        Ok(())
    }

    fn remove(&mut self, name: WalFile) -> Result<(), Infallible> {
        self.files.remove(&name);
        Ok(())
    }
}

fn at(timeline: u32, lsn: u64) -> Position {
    Position { timeline: Timeline(timeline), lsn: Lsn(lsn) }
}

fn old_segment(lsn: u64) -> WalFile {
    WalFile::Segment(at(2, lsn))
}

/// Where the inherited segments are at first.
#[derive(Clone, Copy)]
enum Segments {
    Here,
    Elsewhere,
}

/// A primary that has inherited the first segments of timeline 2, and has written up to 500.
struct Primary {
    folder: Folder,
    backlog: ArchiveBacklog,
    timeline: Timeline,
}

impl Primary {
    fn new(count: u64, segments: Segments, timeline: Timeline) -> Primary {
        let count_here = if matches!(segments, Segments::Here) { count } else { 0 };
        let names = (0..count_here)
            .map(old_segment)
            .chain(Timeline(3).until(timeline).map(WalFile::History));
        let mut folder = Folder { files: names.map(|it| (it, None)).collect(), size: 40 };
        let mut backlog = ArchiveBacklog::default();
        let Ok(()) = backlog.inherit(
            &mut folder,
            &WalHistory(vec![at(2, count)]),
            at(2, 0),
            timeline,
            Timeline(0),
        );
        Primary { folder, backlog, timeline }
    }

    /// Reports a row of `pg_stat_archiver`, in which the segment at `failed` has failed last.
    /// Returns the files that then wait for the archiver.
    fn poll(&mut self, archived_count: u64, failed_count: u64, failed: u64) -> Vec<WalFile> {
        let last_failed = Some(old_segment(failed));
        let seen = ArchiverStats { archived_count, failed_count, last_failed, is_off: false };
        let Ok(()) = self.backlog.on_archiver_stats(&mut self.folder, seen);
        self.ready()
    }

    fn ready(&self) -> Vec<WalFile> {
        self.folder
            .files
            .iter()
            .filter(|(_, status)| **status == Some(ArchiveStatus::Ready))
            .map(|(name, _)| *name)
            .collect()
    }

    /// Answers all lookups from an archive with these files, and returns their number.
    fn look_up(&mut self, archived: &[WalFile]) -> usize {
        let mut count = 0;
        while let Some(it) = self.backlog.next_lookup() {
            let is_found = it.needs_lookup && archived.contains(&it.name);
            let Ok(()) = self.backlog.on_lookup_result(&mut self.folder, it.name, is_found);
            count += usize::from(it.needs_lookup);
        }
        count
    }

    /// Fetches from server 1 as many lacking files as there is room for, and returns their number.
    fn fetch(&mut self) -> usize {
        let Ok(room) = self.backlog.fetchable_segments(&self.folder);
        let names = Vec::from_iter(self.backlog.lacking(1).take(room));
        for name in &names {
            self.folder.files.insert(*name, None);
            let Ok(()) = self.backlog.on_fetch_result(&mut self.folder, *name, 1);
        }
        names.len()
    }

    /// How far the archive is complete. LSN 500 means that no segment holds it back.
    fn archive_end(&mut self) -> Position {
        let Ok(end) = self.backlog.advance_archive_end(&self.folder, at(self.timeline.0, 500));
        end
    }
}

#[test]
fn a_file_is_given_up_only_if_the_archive_takes_others() {
    let mut it = Primary::new(1, Segments::Here, Timeline(3));
    // While nothing is archived, the file is tried once in 30 polls, so 6 times in 199.
    let attempts: usize = (1..200).map(|failures| it.poll(0, failures, 0).len()).sum();
    assert_eq!(
        (attempts, it.backlog.give_up_reason(old_segment(0))),
        (6, None),
        "the archive is down"
    );
    assert_eq!(it.folder.files[&old_segment(0)], None, "a checkpoint would remove it");
    // Now each success of another file causes a retry. The third counted failure gives it up.
    let counts = [(1, 199), (1, 199), (1, 200), (2, 202), (2, 203)];
    assert_eq!(counts.map(|(good, bad)| it.poll(good, bad, 0).len()), [1, 1, 0, 1, 0]);
    assert_eq!(
        (it.backlog.give_up_reason(old_segment(0)), it.archive_end().lsn),
        (Some(GiveUpReason::Refused), Lsn(0))
    );
    // Only after a last lookup does the archive's end pass the file.
    assert_eq!((it.look_up(&[]), it.archive_end().lsn), (1, Lsn(500)));
}

#[test]
fn one_failure_settles_all_files_that_the_archive_has() {
    let mut it = Primary::new(4, Segments::Here, Timeline(3));
    it.poll(0, 1, 0);
    // Each hit causes a lookup of the next file, until segment 2 is not found.
    assert_eq!(it.look_up(&[old_segment(0), old_segment(1)]), 3);
    assert_eq!((it.ready(), it.archive_end().lsn), (vec![old_segment(2), old_segment(3)], Lsn(2)));
}

#[test]
fn failed_files_wait_for_newer_ones_and_are_tried_singly_until_one_succeeds() {
    let mut it = Primary::new(3, Segments::Here, Timeline(3));
    let own = WalFile::Segment(at(3, 6));
    (0..3).for_each(|lsn| drop(it.poll(0, lsn + 1, lsn)));
    it.folder.files.insert(own, Some(ArchiveStatus::Ready));
    assert_eq!(it.poll(1, 3, 2), [own]);
    // A busy archiver tries a failed segment again after 16 other files.
    assert_eq!([it.poll(16, 3, 2), it.poll(17, 3, 2)], [[old_segment(0), own]; 2]);
    it.folder.files.insert(old_segment(0), Some(ArchiveStatus::Done));
    assert_eq!(it.poll(18, 3, 2), [old_segment(1), old_segment(2), own]);
}

#[test]
fn a_gap_needs_few_lookups_and_replaces_no_history_in_the_archive() {
    let mut it = Primary::new(0, Segments::Here, Timeline(104));
    assert_eq!((it.ready(), it.archive_end().timeline), (vec![], Timeline(2)));
    // 3 to 7 are looked up. After two absent files in a row, the rest count as absent.
    assert_eq!(it.look_up(&[3, 5].map(Timeline).map(WalFile::History)), 5);
    assert_eq!(
        it.ready(),
        Vec::from_iter([4].into_iter().chain(6..104).map(Timeline).map(WalFile::History))
    );
}

#[test]
fn a_lacking_file_is_given_up_only_if_no_server_has_it() {
    let mut it = Primary::new(1, Segments::Elsewhere, Timeline(3));
    // Server 2 has not sent the file, and server 3 has not been asked. `give_up_missing` takes all
    // other servers, and returns how many files may still come.
    let Ok(()) = it.backlog.on_fetch_result(&mut it.folder, old_segment(0), 2);
    assert_eq!([2, 3].map(|id| it.backlog.lacking(id).count()), [0, 1]);
    assert_eq!(it.backlog.give_up_missing(&BTreeSet::from([2, 3])), 1);
    assert_eq!(it.backlog.give_up_missing(&BTreeSet::from([2])), 0);
    assert_eq!(
        (it.backlog.give_up_reason(old_segment(0)), it.archive_end().lsn),
        (Some(GiveUpReason::Missing), Lsn(0))
    );
    assert_eq!((it.look_up(&[]), it.archive_end().lsn), (1, Lsn(500)));
}

#[test]
fn an_absent_server_holds_up_neither_files_that_it_has_archived_nor_the_slot() {
    let mut it = Primary::new(3, Segments::Elsewhere, Timeline(3));
    it.poll(0, 0, 0);
    it.look_up(&[old_segment(0), old_segment(1)]);
    assert_eq!(it.archive_end().lsn, Lsn(2));
    // The slot keeps the 498 segments after LSN 2 only if they fit into half of the free space.
    for (size, position) in [(1_000, 2), (900, 500)] {
        it.folder.size = size;
        assert_eq!(it.backlog.make_room(&mut it.folder), Ok(0));
        assert_eq!(it.backlog.slot_lsn(Lsn(2)), Lsn(position));
    }
}

#[test]
fn more_wal_than_the_disk_holds_passes_through_it() {
    let mut it = Primary::new(100, Segments::Elsewhere, Timeline(3));
    for round in 0..20 {
        // Fetched segments may use an eighth of the 40 free places.
        assert_eq!([it.fetch(), it.fetch(), it.folder.files.len()], [5, 0, 5]);
        it.folder.files.values_mut().for_each(|mark| *mark = Some(ArchiveStatus::Done));
        it.poll(round, 0, 0);
        assert_eq!(it.backlog.make_room(&mut it.folder), Ok(0));
    }
    assert_eq!(it.archive_end().lsn, Lsn(500));
}

#[test]
fn a_full_disk_removes_only_fetched_files_and_they_stay_owed() {
    for (segments, removed, kept) in [(Segments::Elsewhere, 5, 0), (Segments::Here, 0, 5)] {
        let mut it = Primary::new(5, segments, Timeline(3));
        it.fetch();
        // This leaves room for 2 segments, and a disk with room for fewer than 4 is full.
        it.folder.size = 7;
        assert_eq!(it.backlog.make_room(&mut it.folder), Ok(removed));
        assert_eq!((it.fetch(), it.ready().len(), it.backlog.pending().len()), (0, kept, 5));
    }
}

#[test]
fn the_archive_ends_before_the_first_marked_file() {
    let mut it = Primary::new(0, Segments::Here, Timeline(3));
    let names = [WalFile::History(Timeline(3)), WalFile::Segment(at(3, 6))];
    it.folder.files.extend(names.map(|name| (name, Some(ArchiveStatus::Ready))));
    assert_eq!(it.archive_end(), at(2, 6));
}

#[test]
fn the_next_primary_passes_all_timelines_but_those_of_a_take_over() {
    use ForeignTimeline::{Passable, Replacing};
    // The cluster is on timeline 200. Each case has the archive's later real timelines with their
    // parents, its last history file, the timeline above which the next primary must begin, and
    // where a recovery would end. The other history files are placeholders. At the end, or before
    // a timeline that is at least 100 above its parent, they are the sign of a take-over.
    for (real, last, taken, foreign) in [
        (&[][..], 200, 200, None),
        (&[(201, 200)], 201, 201, Some(Passable(Timeline(201)))),
        (&[(201, 2)], 201, 201, Some(Passable(Timeline(201)))),
        (&[(201, 2), (211, 201)], 211, 211, Some(Passable(Timeline(211)))),
        (&[], 205, 200, Some(Replacing(Timeline(205)))),
        (&[(300, 200)], 300, 200, Some(Replacing(Timeline(300)))),
        (&[(201, 200), (290, 188), (292, 290)], 292, 201, Some(Replacing(Timeline(292)))),
    ] {
        // The result is the same if the cluster already skips the numbers up to `taken`.
        for known in [200, taken] {
            let mut search = TimelineSearch::new(Timeline(200), Timeline(known));
            while search.wanted() <= Timeline(last) {
                let parent = real.iter().find(|(number, _)| Timeline(*number) == search.wanted());
                search.on_history_found(parent.map(|(_, parent)| at(*parent, 1)).as_slice());
            }
            assert_eq!(
                (search.timeline_to_pass(), search.foreign()),
                (Timeline(taken), foreign),
                "{real:?}"
            );
        }
    }
}

#[test]
fn the_end_of_two_gaps_is_found_with_few_lookups() {
    for end in 5..250 {
        let (mut search, mut lookups) = (EndSearch::new(5), 0);
        while let Some(number) = search.wanted() {
            search.on_lookup_result(number < end);
            lookups += 1;
        }
        // The search doubles its step in at most 8 lookups, and then halves it in 7.
        assert!(search.end() == end && lookups <= 15, "{search:?} after {lookups} for {end}");
    }
}

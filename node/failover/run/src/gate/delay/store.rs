//! The files of a delayed standby. They lie in `pg_wal`, so they move with their data directory.
//!
//! The WAL is one sequence of bytes, whatever its timelines are, so all segments have the timeline
//! 0 in their names. Bytes after the end in the schedule mean nothing. All functions that touch a
//! file must run on another thread than the driver's.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use pgraft_failover::{Lsn, Position, RecoveryTarget, Timeline};
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::delay::DelaySchedule;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::directory::SCHEDULE;
use crate::error::{AtPath, Result, never_fatal, retryable};
use crate::files;
use crate::hub::NS_PER_MS;
use crate::postgres::records::Reader;
use crate::postgres::scan::{self, RestoreEnd};
use crate::postgres::wal_folder::{WalFile, WalFolder};

#[derive(Deserialize, Serialize)]
#[serde(remote = "DelaySchedule")]
struct StoredSchedule {
    delay_ms: u64,
    hold: Option<Lsn>,
    clock_ms: u64,
    stored: Vec<Position>,
    released: Lsn,
    commit_us: u64,
    arrivals: Vec<(Lsn, u64)>,
}

#[derive(Deserialize, Serialize)]
struct Content(#[serde(with = "StoredSchedule")] DelaySchedule);

pub(crate) struct Store {
    pgdata: PathBuf,
    pub(super) folder: PathBuf,
    /// The schedule on disk.
    pub(super) written: watch::Sender<Option<DelaySchedule>>,
    /// Held during each change. It has the time up to which the clock of the schedule has counted.
    counted_ms: Mutex<u64>,
}

impl Store {
    pub(crate) fn of(pgdata: &Path) -> Store {
        let (mut folder, (written, counted_ms)) = (pgdata.join(SCHEDULE), Default::default());
        folder.pop();
        Store { pgdata: pgdata.to_owned(), folder, written, counted_ms }
    }

    pub(crate) fn schedule(&self) -> Option<DelaySchedule> {
        self.written.borrow().clone()
    }

    pub(super) fn delay_ms(&self) -> Option<u64> {
        self.written.borrow().as_ref().map(|it| it.delay_ms)
    }

    fn lock(&self) -> MutexGuard<'_, u64> {
        self.counted_ms.lock().expect("a panic ends the driver")
    }

    fn write(&self, schedule: DelaySchedule) -> Result<()> {
        let content = Content(schedule);
        files::store(&self.pgdata.join(SCHEDULE), &content)?;
        self.written.send_replace(Some(content.0));
        Ok(())
    }

    /// Reads the schedule. Without one, `new_ms` begins a delay.
    pub(super) fn load(&self, new_ms: Option<u64>) -> Result<()> {
        let (mut counted_ms, file) = (self.lock(), self.pgdata.join(SCHEDULE));
        *counted_ms = now_ns() / NS_PER_MS;
        let found: Option<Content> = never_fatal(files::load(&file, "remove it"))?;
        self.written.send_replace(found.map(|it| it.0));
        let Some(delay_ms) = new_ms.filter(|_| self.delay_ms().is_none()) else { return Ok(()) };
        files::remove(&self.folder).and_then(|()| files::private_folder(&self.folder))?;
        self.write(DelaySchedule { delay_ms, ..DelaySchedule::default() })
    }

    /// A change takes effect when it is on disk.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut DelaySchedule) -> Result<T>,
    ) -> Result<T> {
        let (mut counted_ms, now_ms) = (self.lock(), now_ns() / NS_PER_MS);
        let Some(old) = self.schedule() else { return retryable("its delay has not begun") };
        let mut new =
            DelaySchedule { clock_ms: old.clock_ms + (now_ms - *counted_ms), ..old.clone() };
        let result = change(&mut new)?;
        if new.must_replace(&old) {
            self.write(new)?;
            *counted_ms = now_ms;
        }
        Ok(result)
    }

    /// Removes all files, unless a command has changed the schedule since the last release.
    pub(super) fn end_at(&self, released: Lsn) -> Result<()> {
        let _turn = self.lock();
        if self.schedule().is_some_and(|it| (it.delay_ms, it.released) == (0, released)) {
            files::discard(&self.folder)?;
            self.written.send_replace(None);
        }
        Ok(())
    }

    /// The file that has a position.
    pub(crate) fn segment(&self, lsn: Lsn, segment_bytes: u64) -> PathBuf {
        let name = WalFile::Segment(Position { timeline: Timeline(0), lsn });
        self.folder.join(WalFolder::new(&self.pgdata, segment_bytes).file_name(name))
    }

    /// Copies the stored WAL after `fork` into a new folder, because it can be the last copy of
    /// acknowledged commits.
    pub(super) fn save(
        &self,
        wal: &WalHistory,
        fork: Lsn,
        bytes: u64,
        folder: &Path,
    ) -> Result<()> {
        let (marks, end) = (WalFolder::new(&self.pgdata, bytes), wal.end().lsn);
        if files::exists(folder)? {
            return Ok(());
        } else if files::space(folder.parent().unwrap_or(folder))?.0 / 2 < end - fork {
            return retryable(format!(
                "{} needs {}",
                folder.display(),
                files::megabytes(end - fork)
            ));
        }
        files::replace(folder, |new| {
            files::private_folder(new)?;
            fork.starts_until(end, bytes).try_for_each(|lsn| {
                let timeline = wal.until(end.min(lsn + bytes)).end().timeline;
                let name = marks.file_name(WalFile::Segment(Position { timeline, lsn }));
                files::copy_tree(&self.segment(lsn, bytes), &new.join(name))
            })
        })?;
        tracing::warn!("the WAL that the primary lacks is saved in {}", folder.display());
        Ok(())
    }

    /// Copies PostgreSQL's own segment in which its WAL ends.
    pub(super) fn adopt(&self, end: Position, segment_bytes: u64) -> Result<()> {
        if end.lsn.is_multiple_of(segment_bytes) {
            return Ok(());
        }
        let own = WalFolder::new(&self.pgdata, segment_bytes).path(WalFile::Segment(end));
        files::replace(&self.segment(end.lsn, segment_bytes), |it| files::copy_tree(&own, it))
    }

    pub(super) fn append(&self, mut lsn: Lsn, mut wal: &[u8], segment_bytes: u64) -> Result<()> {
        while !wal.is_empty() {
            let (offset, piece) =
                (lsn.offset_in(segment_bytes), &wal[..within(lsn, segment_bytes, wal.len())]);
            files::write_at(&self.segment(lsn, segment_bytes), segment_bytes, offset, piece)?;
            (lsn, wal) = (lsn + piece.len() as u64, &wal[piece.len()..]);
        }
        Ok(())
    }

    /// Reads at most `length` bytes, up to the end of the segment.
    pub(super) fn read(&self, lsn: Lsn, length: usize, segment_bytes: u64) -> Result<Vec<u8>> {
        let path = self.segment(lsn, segment_bytes);
        let mut wal = vec![0; within(lsn, segment_bytes, length)];
        File::open(&path)
            .and_then(|it| it.read_exact_at(&mut wal, lsn.offset_in(segment_bytes)))
            .at(&path)?;
        Ok(wal)
    }

    /// PostgreSQL asks for a segment from its beginning, so that of `lsn` stays.
    pub(super) fn remove_before(&self, lsn: Lsn, segment_bytes: u64) -> Result<()> {
        let starts = (0..lsn.segment_number(segment_bytes))
            .rev()
            .map(|number| Lsn::of_segment(number, segment_bytes));
        let old = starts
            .map(|it| self.segment(it, segment_bytes))
            .take_while(|it| files::exists(it) != Ok(false));
        Vec::from_iter(old).iter().rev().try_for_each(|it| files::remove(it))
    }

    fn reader(&self, sizes: (u64, u64)) -> Reader {
        Reader::new(
            self.folder.clone(),
            WalHistory(vec![Position { timeline: Timeline(0), lsn: Lsn::MAX }]),
            sizes,
        )
    }

    /// Whether the record that begins here can be whole before `end`. PostgreSQL ends a message
    /// inside of a record only at the end of a page.
    pub(super) fn has_record(&self, lsn: Lsn, end: Lsn, sizes: (u64, u64)) -> bool {
        !(end.is_multiple_of(sizes.1) && self.reader(sizes).may_continue(lsn, end))
    }

    /// Calls [`scan::cut_after`] for the WAL that is not released.
    pub(crate) fn cut(
        &self,
        schedule: &DelaySchedule,
        sizes: (u64, u64),
        bounds: (Lsn, RecoveryTarget),
        bytes_max: u64,
    ) -> Result<(RestoreEnd, bool)> {
        scan::cut_after(self.reader(sizes), schedule.released, bounds, bytes_max, |lsn| {
            let file = self.segment(lsn, sizes.0);
            format!("{} is damaged at {lsn}; only `reinit` gets past it", file.display())
        })
    }
}

/// How many of `length` bytes from a position on lie in its segment.
fn within(lsn: Lsn, segment_bytes: u64, length: usize) -> usize {
    usize::try_from(segment_bytes - lsn.offset_in(segment_bytes))
        .map_or(length, |rest| rest.min(length))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_unreadable_segment_is_neither_damage_nor_the_end_of_the_wal() {
        let pgdata = tempfile::tempdir().unwrap();
        let (store, sizes, target) =
            (Store::of(pgdata.path()), (4096, 1024), RecoveryTarget::Lsn(Lsn(2048)));
        // Not even root can read a folder as a file.
        fs::create_dir_all(store.segment(Lsn::INVALID, sizes.0)).unwrap();

        let results = [
            format!(
                "{:?}",
                store.cut(&DelaySchedule::default(), sizes, (Lsn(2048), target), u64::MAX)
            ),
            format!("{:?}", scan::is_unchanged(store.reader(sizes), Lsn::INVALID, Lsn::INVALID)),
            format!(
                "{:?}",
                scan::Search::new(store.reader(sizes), target, (Lsn::INVALID, None)).advance()
            ),
        ];
        assert!(results.iter().all(|it| it.contains("0000: Is a directory")), "{results:#?}");
    }

    #[test]
    fn a_damaged_length_does_not_hide_the_wal_that_follows() {
        let pgdata = tempfile::tempdir().unwrap();
        let store = Store::of(pgdata.path());
        fs::create_dir_all(&store.folder).unwrap();
        // The second page says that 5,000 bytes of a record remain.
        store.append(Lsn(1024 + 8), &1024_u64.to_ne_bytes(), 4096).unwrap();
        store.append(Lsn(1024 + 16), &5000_u32.to_ne_bytes(), 4096).unwrap();
        let has_record = |(length, end): (u32, u64)| {
            store.append(Lsn(512), &length.to_ne_bytes(), 4096).unwrap();
            store.has_record(Lsn(512), Lsn(end), (4096, 1024))
        };
        assert_eq!([(5512, 1024), (5512, 2048)].map(has_record), [false; 2]);
        assert_eq!([(64, 1024), (9000, 2048), (9000, 800)].map(has_record), [true; 3]);
    }
}

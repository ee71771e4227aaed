//! The files in which a delayed standby keeps the primary's WAL until it is *released* to
//! PostgreSQL for replay. Beside the segments lies the *schedule*, which records how far the WAL is
//! stored and released, and when it arrived. All lie below `pg_wal`, so they move with their data
//! directory.
//!
//! The WAL is one sequence of bytes, whatever its timelines are, so all segments have the timeline
//! 0 in their names. Bytes after the end in the schedule mean nothing. All functions that touch a
//! file must run on another thread than the event loop.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use pgraft_failover::{Lsn, Position, RecoveryTarget, Timeline};
use pgraft_formats::page::WalSizes;
use pgraft_run_types::fence::now_ns;
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::delay::DelaySchedule;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::directory::DELAY_SCHEDULE;
use crate::error::{AtPath, Result, never_fatal, retryable};
use crate::files;
use crate::hub::NS_PER_MS;
use crate::postgres::records::{WalReader, wal_reader};
use crate::postgres::scan::{self, FoundCut};
use crate::postgres::wal_folder::{WalFile, WalFolder};

/// The format of [`DelaySchedule`] on disk.
#[derive(Deserialize, Serialize)]
#[serde(remote = "DelaySchedule")]
struct StoredSchedule {
    /// With 0, the delay has been turned off, and all stored WAL is released.
    delay_ms: u64,
    /// The LSN at which the operator wants the replay to stay. It overrules the delay.
    hold: Option<Lsn>,
    /// How long the server has run since its delay began. The age of WAL is measured on this clock,
    /// so that no change of the time of day can release it early.
    clock_ms: u64,
    /// The end of each timeline in the stored WAL, oldest first.
    stored: Vec<Position>,
    /// PostgreSQL may have the WAL up to this end of a record.
    released: Lsn,
    /// The time of the last released commit, in microseconds since 1970.
    commit_us: u64,
    /// LSNs, each with the `clock_ms` at which all WAL before it had arrived.
    arrivals: Vec<(Lsn, u64)>,
}

#[derive(Deserialize, Serialize)]
struct ScheduleFile(#[serde(with = "StoredSchedule")] DelaySchedule);

pub(crate) struct DelayStore {
    pgdata: PathBuf,
    pub(super) folder: PathBuf,
    /// The schedule on disk.
    pub(super) schedule_on_disk: watch::Sender<Option<DelaySchedule>>,
    /// The system's monotonic time that corresponds to `clock_ms` on disk. The lock is held during
    /// each change.
    counted_ms: Mutex<u64>,
}

impl DelayStore {
    pub(crate) fn of(pgdata: &Path) -> DelayStore {
        let mut folder = pgdata.join(DELAY_SCHEDULE);
        folder.pop();
        DelayStore {
            pgdata: pgdata.to_owned(),
            folder,
            schedule_on_disk: watch::Sender::default(),
            counted_ms: Mutex::default(),
        }
    }

    pub(crate) fn schedule(&self) -> Option<DelaySchedule> {
        self.schedule_on_disk.borrow().clone()
    }

    pub(super) fn delay_ms(&self) -> Option<u64> {
        self.schedule_on_disk.borrow().as_ref().map(|it| it.delay_ms)
    }

    fn lock(&self) -> MutexGuard<'_, u64> {
        self.counted_ms.lock().expect("a panic ends the driver")
    }

    fn write(&self, schedule: DelaySchedule) -> Result<()> {
        let content = ScheduleFile(schedule);
        files::store(&self.pgdata.join(DELAY_SCHEDULE), &content)?;
        self.schedule_on_disk.send_replace(Some(content.0));
        Ok(())
    }

    /// Reads the schedule. If there is none, and `new_ms` is given, creates one with that delay.
    pub(super) fn load(&self, new_ms: Option<u64>) -> Result<()> {
        let mut counted_ms = self.lock();
        let file = self.pgdata.join(DELAY_SCHEDULE);
        *counted_ms = now_ns() / NS_PER_MS;
        let found: Option<ScheduleFile> = never_fatal(files::load(&file, "remove it"))?;
        self.schedule_on_disk.send_replace(found.map(|it| it.0));
        if self.delay_ms().is_some() {
            return Ok(());
        }
        let Some(delay_ms) = new_ms else { return Ok(()) };
        // Segments that are left over mean nothing without their schedule.
        files::remove(&self.folder)?;
        files::create_private_folder(&self.folder)?;
        self.write(DelaySchedule { delay_ms, ..DelaySchedule::default() })
    }

    /// Advances the schedule's clock, and applies `change`. The result takes effect when it is on
    /// disk.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut DelaySchedule) -> Result<T>,
    ) -> Result<T> {
        let mut counted_ms = self.lock();
        let now_ms = now_ns() / NS_PER_MS;
        let Some(old) = self.schedule() else { return retryable("its delay has not begun") };
        let mut new =
            DelaySchedule { clock_ms: old.clock_ms + (now_ms - *counted_ms), ..old.clone() };
        let result = change(&mut new)?;
        // If only the clock has changed, the write is mostly skipped. `counted_ms` then stays too,
        // so the next call counts that time.
        if new.must_replace(&old) {
            self.write(new)?;
            *counted_ms = now_ms;
        }
        Ok(result)
    }

    /// Removes all files if the delay is still turned off, and the released WAL still ends at
    /// `released`. A command can have set a new delay since the caller has looked.
    pub(super) fn remove_if_unchanged(&self, released: Lsn) -> Result<()> {
        let _guard = self.lock();
        if self.schedule().is_some_and(|it| it.delay_ms == 0 && it.released == released) {
            files::discard(&self.folder)?;
            self.schedule_on_disk.send_replace(None);
        }
        Ok(())
    }

    /// The path of the segment that contains `lsn`.
    pub(crate) fn segment_path(&self, lsn: Lsn, segment_bytes: u64) -> PathBuf {
        let name = WalFile::Segment(Position { timeline: Timeline(0), lsn });
        self.folder.join(WalFolder::new(&self.pgdata, segment_bytes).file_name(name))
    }

    /// Copies the stored WAL after `fork` into a new folder, because it can be the last copy of
    /// acknowledged commits.
    pub(super) fn save_diverged_wal(
        &self,
        wal: &WalHistory,
        fork: Lsn,
        segment_bytes: u64,
        folder: &Path,
    ) -> Result<()> {
        let pg_wal = WalFolder::new(&self.pgdata, segment_bytes);
        let end = wal.end().lsn;
        // The folder appears only when it is complete, so an earlier attempt has saved the WAL.
        if files::exists(folder)? {
            return Ok(());
        }
        let free_bytes = files::space(folder.parent().unwrap_or(folder))?.free_bytes;
        // The copy may take at most half of the free space.
        if free_bytes / 2 < end - fork {
            return retryable(format!(
                "{} needs {} of free space",
                folder.display(),
                files::megabytes(2 * (end - fork))
            ));
        }
        files::replace(folder, |new| {
            files::create_private_folder(new)?;
            fork.starts_until(end, segment_bytes).try_for_each(|lsn| {
                // As in `pg_wal`, the name has the timeline at the segment's end.
                let timeline = wal.until(end.min(lsn + segment_bytes)).end().timeline;
                let name = pg_wal.file_name(WalFile::Segment(Position { timeline, lsn }));
                files::copy_tree(&self.segment_path(lsn, segment_bytes), &new.join(name))
            })
        })?;
        tracing::warn!("the WAL that the primary lacks is saved in {}", folder.display());
        Ok(())
    }

    /// Copies PostgreSQL's own segment in which its WAL ends.
    pub(super) fn copy_last_segment(&self, end: Position, segment_bytes: u64) -> Result<()> {
        if end.lsn.is_multiple_of(segment_bytes) {
            return Ok(());
        }
        let own = WalFolder::new(&self.pgdata, segment_bytes).path(WalFile::Segment(end));
        files::replace(&self.segment_path(end.lsn, segment_bytes), |it| files::copy_tree(&own, it))
    }

    pub(super) fn append(&self, mut lsn: Lsn, mut wal: &[u8], segment_bytes: u64) -> Result<()> {
        while !wal.is_empty() {
            let offset = lsn.offset_in(segment_bytes);
            let piece = &wal[..length_in_segment(lsn, segment_bytes, wal.len())];
            files::write_at(&self.segment_path(lsn, segment_bytes), segment_bytes, offset, piece)?;
            lsn += piece.len() as u64;
            wal = &wal[piece.len()..];
        }
        Ok(())
    }

    /// Reads at most `length` bytes, up to the end of the segment.
    pub(super) fn read(&self, lsn: Lsn, length: usize, segment_bytes: u64) -> Result<Vec<u8>> {
        let path = self.segment_path(lsn, segment_bytes);
        let mut wal = vec![0; length_in_segment(lsn, segment_bytes, length)];
        File::open(&path)
            .and_then(|it| it.read_exact_at(&mut wal, lsn.offset_in(segment_bytes)))
            .at(&path)?;
        Ok(wal)
    }

    /// Removes the segments before the one that contains `lsn`, oldest first. That one stays,
    /// because PostgreSQL asks for a segment from its beginning.
    pub(super) fn remove_before(&self, lsn: Lsn, segment_bytes: u64) -> Result<()> {
        // The search goes back to the first missing file. Removing the oldest first leaves no gap
        // that would end the next search early.
        let starts = (0..lsn.segment_number(segment_bytes))
            .rev()
            .map(|number| Lsn::of_segment(number, segment_bytes));
        let old = starts
            .map(|it| self.segment_path(it, segment_bytes))
            .take_while(|it| files::exists(it) != Ok(false));
        Vec::from_iter(old).iter().rev().try_for_each(|it| files::remove(it))
    }

    /// Reads the store as one endless timeline 0, which matches the names of its files.
    fn reader(&self, sizes: WalSizes) -> WalReader {
        wal_reader(
            self.folder.clone(),
            WalHistory(vec![Position { timeline: Timeline(0), lsn: Lsn::MAX }]),
            sizes,
        )
    }

    /// Whether the WAL from `lsn` to `end` may contain a whole record, and so a commit. It is false
    /// only for the plausible beginning of a longer record. Damage counts as a record, because
    /// commits can follow it.
    pub(super) fn has_record(&self, lsn: Lsn, end: Lsn, sizes: WalSizes) -> bool {
        // PostgreSQL ends a message inside of a record only at the end of a page.
        if !end.is_multiple_of(sizes.page_bytes) {
            return true;
        }
        let is_only_a_beginning = self.reader(sizes).may_continue(lsn, end);
        !is_only_a_beginning
    }

    /// Finds the record boundary up to which more WAL can be released, and says whether the target
    /// is reached there. See [`scan::cut_after`].
    pub(crate) fn find_release_end(
        &self,
        schedule: &DelaySchedule,
        sizes: WalSizes,
        end: Lsn,
        target: RecoveryTarget,
        bytes_max: u64,
    ) -> Result<FoundCut> {
        scan::cut_after(self.reader(sizes), schedule.released, end, target, bytes_max, |lsn| {
            let file = self.segment_path(lsn, sizes.segment_bytes);
            format!("{} is damaged at {lsn}; only `reinit` gets past it", file.display())
        })
    }
}

/// How many of `length` bytes from a position on lie in its segment.
fn length_in_segment(lsn: Lsn, segment_bytes: u64, length: usize) -> usize {
    usize::try_from(segment_bytes - lsn.offset_in(segment_bytes))
        .map_or(length, |rest| rest.min(length))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pgraft_formats::pg::XLogPageHeaderData;

    use super::*;

    #[test]
    fn an_unreadable_segment_is_neither_damage_nor_the_end_of_the_wal() {
        let pgdata = tempfile::tempdir().unwrap();
        let store = DelayStore::of(pgdata.path());
        let sizes = WalSizes { segment_bytes: 4096, page_bytes: 1024 };
        let target = RecoveryTarget::Lsn(Lsn(2048));
        // Not even root can read a folder as a file.
        fs::create_dir_all(store.segment_path(Lsn::INVALID, sizes.segment_bytes)).unwrap();

        let results = [
            format!(
                "{:?}",
                store.find_release_end(
                    &DelaySchedule::default(),
                    sizes,
                    Lsn(2048),
                    target,
                    u64::MAX
                )
            ),
            format!("{:?}", scan::is_unchanged(store.reader(sizes), Lsn::INVALID, Lsn::INVALID)),
            format!(
                "{:?}",
                scan::TargetSearch::new(store.reader(sizes), target, Lsn::INVALID, None).advance()
            ),
        ];
        assert!(results.iter().all(|it| it.contains("0000: Is a directory")), "{results:#?}");
    }

    #[test]
    fn a_damaged_length_does_not_hide_the_wal_that_follows() {
        let pgdata = tempfile::tempdir().unwrap();
        let store = DelayStore::of(pgdata.path());
        fs::create_dir_all(&store.folder).unwrap();
        // The second page says that 5,000 bytes of a record remain.
        let mut page = [0; 1024];
        XLogPageHeaderData::xlp_pageaddr.write(&mut page, 1024);
        XLogPageHeaderData::xlp_rem_len.write(&mut page, 5000);
        store.append(Lsn(1024), &page, 4096).unwrap();
        // A record with this `length` begins 512 bytes before that page; the store ends at `end`.
        let has_record = |(length, end): (u32, u64)| {
            store.append(Lsn(512), &length.to_ne_bytes(), 4096).unwrap();
            store.has_record(Lsn(512), Lsn(end), WalSizes { segment_bytes: 4096, page_bytes: 1024 })
        };
        // The length 512 + 5,000 agrees with the second page, so the record is only incomplete.
        assert_eq!([(5512, 1024), (5512, 2048)].map(has_record), [false; 2]);
        // The cases are a record that fits, a length that the second page contradicts, and an end
        // in the middle of a page.
        assert_eq!([(64, 1024), (9000, 2048), (9000, 800)].map(has_record), [true; 3]);
    }
}

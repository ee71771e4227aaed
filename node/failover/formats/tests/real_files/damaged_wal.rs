//! Cuts and changes the WAL of real servers at random places. No parser may panic or accept a
//! damaged record, and no decision may become one that loses data. `PGRAFT_SEED` sets the seed.
//!
//! One such decision is which files in `pg_twophase` to delete before a recovery, because replay
//! creates them again. Each recording has a base backup and three prepared transactions. The one
//! named `before` was prepared before the backup's checkpoint, so its file must never be deleted.
//! A recording's `dump` has the line of `pg_waldump` for each record.

use pgraft_failover::Lsn;
use pgraft_formats::control::ControlData;
use pgraft_formats::locks::LockTracker;
use pgraft_formats::pg::{self, XLogRecord};
use pgraft_formats::record::Record;
use pgraft_random::{Rng, test_seed};

use crate::recording::{DumpLine, Pages, Recording, SIZES, recordings};

const ROUNDS: usize = 100;
/// The size of the pieces in which WAL is streamed to the validator.
const PIECE_BYTES: usize = 1000;

/// Checks WAL whose first damaged or incomplete record is the one with this index.
fn assert_safe(recording: &Recording, originals: &[Record], wal: &Pages, index: usize) {
    let line = &recording.dump[index];
    assert!(wal.records_from(recording.start()) == originals[..index], "{}", line.text);
    let objection = recording.first_invalid_in_stream(wal, PIECE_BYTES);
    assert!(objection.is_some_and(|lsn| lsn <= line.lsn()), "{}", line.text);
    // Unreadable WAL must not pass as proof that no client has changed anything.
    assert!(!wal.is_unchanged(&(line.lsn()..originals[index].next)), "{}", line.text);
    let deleted = recording.deleted_transactions(wal, &recording.backup_label).unwrap_or_default();
    assert!(!deleted.contains(&"before".to_owned()), "{}", line.text);
}

/// A copy of the WAL in which `change` has edited one record, whose checksum is then right again.
fn with_rewritten_record(wal: &Pages, line: &DumpLine, change: impl FnOnce(&mut [u8])) -> Pages {
    let mut wal = wal.clone();
    let positions = line.byte_positions();
    let mut record = Vec::from_iter(positions.iter().map(|lsn| *wal.byte(*lsn)));
    change(&mut record);
    // PostgreSQL's checksum covers the body first, and then the header up to the checksum.
    let covered = [&record[pg::SizeOfXLogRecord..], &record[..XLogRecord::xl_crc.offset]].concat();
    XLogRecord::xl_crc.write(&mut record, crc32c::crc32c(&covered));
    for (lsn, byte) in positions.into_iter().zip(record) {
        *wal.byte(lsn) = byte;
    }
    wal
}

#[test]
fn the_wal_ends_before_a_changed_or_cut_record() {
    let mut rng = Rng::new(test_seed(1));
    for recording in recordings() {
        let originals = recording.wal.records_from(recording.start());
        for _ in 0..ROUNDS {
            let index = rng.index(originals.len());
            let lsn = rng.pick(&recording.dump[index].byte_positions()).unwrap();
            let mut wal = recording.wal.clone();
            // A cut writes zeros, and so damages the record only if it hits another value.
            if rng.coin() && *wal.byte(lsn) != 0 {
                wal = wal.cut_at(lsn);
            } else {
                *wal.byte(lsn) ^= rng.within(1..256) as u8;
            }
            assert_safe(&recording, &originals, &wal, index);
        }
    }
}

#[test]
#[should_panic(expected = "desc: INSERT")]
fn canary_an_accepted_change_is_found() {
    let recording = recordings().next().unwrap();
    // The first record is an INSERT. The reader accepts this change, so `assert_safe` must panic
    // with that record's line.
    let wal = with_rewritten_record(&recording.wal, &recording.dump[0], |record| {
        XLogRecord::xl_xid.write(record, 1);
    });
    assert_safe(&recording, &recording.wal.records_from(recording.start()), &wal, 0);
}

#[test]
fn a_record_is_incomplete_only_if_the_end_of_a_page_cuts_it() {
    for recording in recordings() {
        let mut cut_records = 0;
        for line in &recording.dump[1..] {
            let end = line.lsn().align_up(SIZES.page_bytes);
            let is_cut = line.byte_positions().last().is_some_and(|last| *last >= end);
            let wal = recording.wal.cut_at(end);
            assert_eq!(wal.reader().is_incomplete(line.lsn(), end), is_cut, "{}", line.text);
            cut_records += usize::from(is_cut);
        }
        assert!(cut_records > 0);
    }
}

#[test]
fn nonsense_behind_a_right_checksum_causes_no_panic() {
    let mut rng = Rng::new(test_seed(2));
    for recording in recordings() {
        let mut tracker = LockTracker::default();
        for line in &recording.dump {
            let wal = with_rewritten_record(&recording.wal, line, |record| {
                for byte in record.iter_mut().skip(pg::SizeOfXLogRecord).take(64) {
                    if rng.chance(20) {
                        *byte = if rng.coin() { u8::MAX } else { rng.number() as u8 };
                    }
                }
            });
            let record =
                wal.reader().record_at(line.lsn()).unwrap().expect("the checksum is right");
            tracker.apply(&record, line.lsn());
            assert!(tracker.locked_since().is_none_or(|since| since <= line.lsn()));
            record.commit_time_us();
            record.checkpoint(recording.major);
            record.backup_start();
            record.standby_limits();
            record.message_prefix();
            record.first_relfilenode();
        }
    }
}

/// The largest size that this process's address space has had. It includes untouched allocations.
fn peak_virtual_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kilobytes: u64 = status.split_once("VmPeak:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kilobytes * 1024)
}

#[test]
fn a_huge_length_or_count_is_not_allocated() {
    for recording in recordings() {
        let commit = recording.first_line_with("; subxacts:");
        let wal = with_rewritten_record(&recording.wal, commit, |record| {
            XLogRecord::xl_tot_len.write(record, u32::MAX);
        });
        assert_eq!(wal.records_from(commit.lsn()), []);
        assert!(recording.first_invalid_in_stream(&wal, PIECE_BYTES).is_some());
        let wal = with_rewritten_record(&recording.wal, commit, |record| {
            record[pg::SizeOfXLogRecord..].fill(u8::MAX);
        });
        assert_eq!(wal.records_from(commit.lsn())[0].subtransactions(), None);
    }
    // An allocation of the forged size would have raised the peak to at least 4 GB.
    assert!(peak_virtual_bytes().unwrap() < u32::MAX.into());
}

#[test]
fn a_commit_can_be_older_than_the_year_2000() {
    let recording = recordings().next().unwrap();
    let commit = recording.first_line_with("desc: COMMIT");
    let wal = with_rewritten_record(&recording.wal, commit, |record| {
        let main_data = &mut record[pg::SizeOfXLogRecord + pg::SizeOfXLogRecordDataHeaderShort..];
        pg::xl_xact_commit::xact_time.write(main_data, (-1_i64).cast_unsigned());
    });
    // PostgreSQL counts microseconds from 2000, which is second 946,684,800 of Unix time.
    assert_eq!(wal.records_from(commit.lsn())[0].commit_time_us(), Some(946_684_799_999_999));
}

#[test]
fn a_record_that_begins_after_the_given_end_may_continue() {
    let recording = recordings().next().unwrap();
    let last = recording.dump.last().unwrap().lsn();
    assert!(recording.wal.reader().may_continue(last, recording.start()));
}

#[test]
fn no_file_is_deleted_if_the_label_points_to_no_checkpoint() {
    for recording in recordings() {
        // Only the lines of checkpoints name a redo LSN.
        let others = recording.dump.iter().filter(|line| !line.text.contains(" redo "));
        for lsn in others.filter_map(|line| line.word("lsn:")).chain(["0/0", "FFFFFFFF/FFFFFFFF"]) {
            let label = format!("CHECKPOINT LOCATION: {lsn}");
            assert_eq!(recording.deleted_transactions(&recording.wal, &label), None, "{label}");
        }
    }
}

#[test]
fn no_file_is_deleted_because_lines_of_the_control_data_are_missing_or_garbled() {
    let mut rng = Rng::new(test_seed(3));
    for mut recording in recordings() {
        let output = std::fs::read_to_string(recording.folder.join("controldata.txt")).unwrap();
        for _ in 0..ROUNDS {
            let mut lines = Vec::from_iter(output.lines().map(str::to_owned));
            lines.truncate(rng.index(lines.len()));
            for line in &mut lines {
                if rng.chance(20) {
                    // A character of two bytes also finds a parser that slices text at a fixed
                    // offset.
                    line.insert(rng.index(line.len()), 'é');
                }
            }
            recording.control = ControlData::parse(recording.major, &lines.join("\n"));
            assert!(recording.control.checkpoint().is_none_or(|it| it.redo != Lsn::INVALID));
            // Without a backup label, recovery begins at the control file's checkpoint. That one
            // follows all three transactions, so it needs all their files.
            let deleted = recording.deleted_transactions(&recording.wal, "").unwrap_or_default();
            assert_eq!(deleted, [""; 0], "{lines:#?}");
        }
    }
}

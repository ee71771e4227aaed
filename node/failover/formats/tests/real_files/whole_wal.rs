//! Compares what the parsers read in undamaged WAL of real servers with the output of `pg_waldump`
//! and `pg_controldata`, and with the SQL that has written this WAL.
//!
//! That SQL consists of named steps, in `record.py`. A name begins with `change-` if a client
//! changes data in the step, and with `none-` otherwise, as in `none-vacuum`.

use pgraft_failover::Lsn;
use pgraft_formats::locks::LockTracker;
use pgraft_formats::page;
use pgraft_formats::record::{Checkpoint, Record, RecordKind};
use pgraft_formats::version::Major;

use crate::recording::{DumpLine, SIZES, recordings};

/// The resource manager and the operation, as `pg_waldump` names them.
const KINDS: [(&str, RecordKind); 21] = [
    ("XLOG CHECKPOINT_SHUTDOWN", RecordKind::CheckpointShutdown),
    ("XLOG CHECKPOINT_ONLINE", RecordKind::CheckpointOnline),
    ("XLOG SWITCH", RecordKind::Switch),
    ("XLOG BACKUP_END", RecordKind::BackupEnd),
    ("XLOG PARAMETER_CHANGE", RecordKind::ParameterChange),
    ("Transaction COMMIT", RecordKind::Commit),
    ("Transaction PREPARE", RecordKind::Prepare),
    ("Transaction ABORT", RecordKind::Abort),
    ("Transaction COMMIT_PREPARED", RecordKind::CommitPrepared),
    ("Transaction ABORT_PREPARED", RecordKind::AbortPrepared),
    ("Storage CREATE", RecordKind::SmgrCreate),
    ("Tablespace CREATE", RecordKind::TablespaceCreate),
    ("Standby LOCK", RecordKind::StandbyLock),
    ("Heap INSERT", RecordKind::HeapInsert),
    ("Heap2 MULTI_INSERT", RecordKind::HeapMultiInsert),
    ("Heap DELETE", RecordKind::HeapDelete),
    ("Heap UPDATE", RecordKind::HeapUpdate),
    ("Heap HOT_UPDATE", RecordKind::HeapHotUpdate),
    ("Heap INPLACE", RecordKind::HeapInplace),
    ("Sequence LOG", RecordKind::SequenceLog),
    ("LogicalMessage MESSAGE", RecordKind::LogicalMessage),
];

fn kind_in(line: &DumpLine) -> Option<RecordKind> {
    let name = format!("{} {}", line.word("rmgr:")?, line.word("desc:")?.trim_end_matches("+INIT"));
    KINDS.iter().find(|(known, _)| *known == name).map(|(_, kind)| *kind)
}

fn checkpoint_in(line: &DumpLine) -> Option<Checkpoint> {
    // The recorded servers are in epoch 3 of the transaction ids.
    Some(Checkpoint { redo: Lsn::parse(line.word(" redo ")?)?, next_xid: line.number("; xid 3:")? })
}

/// For example, `18:33:29.806113 UTC`.
fn time_of_day(us: u64) -> String {
    let seconds = us / 1_000_000;
    let [hour, minute, second] = [seconds / 3600 % 24, seconds / 60 % 60, seconds % 60];
    format!("{hour:02}:{minute:02}:{second:02}.{:06} UTC", us % 1_000_000)
}

fn assert_agrees(record: &Record, line: &DumpLine, major: Major) {
    let text = &line.text;
    let relfilenode = |label| line.word(label)?.rsplit('/').next()?.parse::<u32>().ok();
    assert_eq!(record.kind, kind_in(line).unwrap_or(RecordKind::Other), "{text}");
    assert_eq!(Some(record.xid), line.number("tx:"), "{text}");
    assert_eq!(record.checkpoint(major), checkpoint_in(line), "{text}");
    assert_eq!(record.backup_start(), line.word("BACKUP_END").and_then(Lsn::parse), "{text}");
    assert_eq!(record.created_relfilenode(), relfilenode("CREATE base"), "{text}");
    let prefix = line.word(" prefix ").map(|quoted| quoted.trim_matches('"').as_bytes());
    assert_eq!(record.message_prefix(), prefix, "{text}");
    let has_right_time = record.commit_time_us().is_some_and(|us| text.contains(&time_of_day(us)));
    assert_eq!(has_right_time, text.contains("desc: COMMIT"), "{text}");
    // Version 14 has other flags for full-page images, which the parser need not understand.
    if text.contains("blkref #0") && major.number() >= 15 {
        assert_eq!(record.first_relfilenode(), relfilenode("blkref #0: rel"), "{text}");
    }
    match record.kind {
        RecordKind::Commit | RecordKind::Abort => {
            // No transaction of the workload has more than one subtransaction.
            let xids = line.number("subxacts:").map(|xid| vec![xid]);
            assert_eq!(record.subtransactions(), xids, "{text}");
        }
        RecordKind::StandbyLock => {
            assert_eq!(record.locked_relation(), line.number(" rel "), "{text}");
        }
        RecordKind::HeapInplace | RecordKind::HeapDelete => {
            // 1664 is the tablespace `pg_global`, which has the shared catalogs.
            assert_eq!(record.shared_relfilenode(), line.number("rel 1664/0/"), "{text}");
        }
        RecordKind::ParameterChange => {
            let labels = ["connections=", "processes=", "senders=", "xacts=", "per_xact="];
            let limits = labels.map(|label| line.number(label).expect("the limit is printed"));
            assert_eq!(record.standby_limits(), Some(limits), "{text}");
        }
        _ => {}
    }
}

#[test]
fn each_record_is_read_as_pg_waldump_prints_it() {
    for recording in recordings() {
        let records = recording.wal.records_from(recording.start());
        assert_eq!(records.len(), recording.dump.len());
        for (record, line) in records.iter().zip(&recording.dump) {
            assert_eq!(recording.wal.reader().record_at(line.lsn()), Ok(Some(record.clone())));
            assert_agrees(record, line, recording.major);
        }
        for (name, kind) in KINDS {
            assert!(records.iter().any(|record| record.kind == kind), "the workload lacks {name}");
        }
    }
}

#[test]
fn the_control_data_agree_with_the_wal() {
    for recording in recordings() {
        let control = &recording.control;
        let (_, first_page) = recording.wal.0.first_key_value().unwrap();
        assert_eq!(page::system_identifier(first_page), Some(control.system_id()));
        assert_eq!(page::sizes(first_page), Some(SIZES));
        assert_eq!(control.wal_sizes(), SIZES);
        let line = recording.dump.iter().find(|it| it.lsn() == control.checkpoint_lsn()).unwrap();
        assert_eq!(control.checkpoint().unwrap(), checkpoint_in(line).unwrap());
    }
}

/// A label that a new version has renamed would silently be read as 0.
#[test]
fn pg_controldata_prints_each_label_that_is_read() {
    let source = include_str!("../../src/control.rs");
    // Each string literal that is the first argument of a call there is taken for a label.
    let labels = Vec::from_iter(source.split("(\"").skip(1).filter_map(|it| it.split('"').next()));
    assert!(labels.contains(&"WAL block size"), "{labels:?}");
    for recording in recordings() {
        for label in labels.iter().filter(|label| !label.is_empty()) {
            assert_ne!(recording.control.text(label), "", "{label}");
        }
    }
}

#[test]
fn a_stream_is_valid_in_pieces_of_any_size() {
    for recording in recordings() {
        for piece_bytes in [3, 100, 8192] {
            assert_eq!(recording.first_invalid_in_stream(&recording.wal, piece_bytes), None);
        }
    }
}

#[test]
fn only_the_writes_of_clients_count_as_changes() {
    for recording in recordings() {
        for (name, range) in recording.steps() {
            assert!(!range.is_empty(), "{name} has written no WAL");
            // No upgrade leads to version 14, so its flags for images need not be understood.
            if recording.major.number() > 14 || !name.ends_with("-image") {
                assert_eq!(recording.wal.is_unchanged(&range), name.starts_with("none-"), "{name}");
            }
        }
    }
}

/// Replay creates these files in `pg_twophase` again. Of the three recorded transactions, `before`
/// was prepared before the backup's checkpoint, `across` had only begun, and `after` began later.
#[test]
fn only_the_files_of_transactions_prepared_after_the_checkpoint_are_deleted() {
    for recording in recordings() {
        let deleted = |label| recording.deleted_transactions(&recording.wal, label).unwrap();
        assert_eq!(deleted(&recording.backup_label), ["across", "after"]);
        // Without a label, recovery begins at a later checkpoint, and needs all three files.
        assert_eq!(deleted(""), [""; 0]);
    }
}

#[test]
fn an_exclusive_lock_is_held_until_its_transaction_ends() {
    for recording in recordings() {
        for (name, range) in recording.steps() {
            let mut tracker = LockTracker::default();
            let mut was_locked_before_last_record = false;
            let mut has_confirmed_drop = false;
            let mut lsn = range.start;
            for record in recording.wal.cut_at(range.end).records_from(lsn) {
                was_locked_before_last_record = tracker.locked_since().is_some();
                tracker.apply(&record, lsn);
                lsn = record.next;
                // DROP DATABASE begins with an in-place update of `pg_database`, which VACUUM also
                // makes. `confirm` reads ahead for the delete that tells them apart.
                if let Some(drop) = tracker.possible_drop() {
                    has_confirmed_drop |= drop.confirm(&mut recording.wal.reader(), lsn).is_some();
                }
            }
            // These steps take an ACCESS EXCLUSIVE lock, and their last record releases it.
            let takes_lock = ["-lock-", "truncate", "drop"].iter().any(|it| name.contains(it));
            assert_eq!(was_locked_before_last_record, takes_lock, "{name}");
            assert_eq!(has_confirmed_drop, name == "change-drop-database", "{name}");
            assert_eq!(tracker.locked_since(), None, "{name}");
        }
    }
}

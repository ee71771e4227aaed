//! Compares the state files of real replication slots with their rows in `pg_replication_slots`.
//! This also checks the structure `ReplicationSlotOnDisk`, which no header of PostgreSQL defines.
//! Each recorded slot is named after its property, for example `failover`.

use pgraft_failover::Lsn;
use pgraft_formats::pg::{ReplicationSlotOnDisk, ReplicationSlotPersistentData};
use pgraft_formats::slot::SlotFile;
use pgraft_random::{Rng, test_seed};

use crate::recording::{Recording, recordings};

fn load(recording: &Recording, name: &str) -> SlotFile {
    let path = recording.folder.join("pg_replslot").join(name);
    SlotFile(std::fs::read(path).expect("the slot was recorded"))
}

fn slot_data(file: &SlotFile) -> &[u8] {
    &file.0[ReplicationSlotOnDisk::slotdata.offset..]
}

#[test]
fn each_file_agrees_with_the_view() {
    for recording in recordings() {
        for [name, slot_type, temporary, wal_status, xmin, lsn] in recording.rows("slots.tsv") {
            let file = load(&recording, &name);
            assert!(file.is_intact(), "{name}");
            assert_eq!(file.is_logical(), slot_type == "logical", "{name}");
            assert_eq!(file.is_persistent(), temporary == "f", "{name}");
            assert_eq!(file.is_invalidated(), wal_status == "lost", "{name}");
            assert_eq!(file.restart_lsn(), Lsn::parse(&lsn), "{name}");
            assert_eq!(file.has_failover(), name == "failover", "{name}");
            // An edit returns `None` if it has nothing to change. Only a failover slot can be
            // marked as synced.
            assert_eq!(file.clone().marked_as_synced().is_some(), name == "failover", "{name}");
            assert_eq!(file.without_xmins().is_none(), xmin.is_empty(), "{name}");
        }
    }
}

#[test]
fn an_edit_changes_only_its_field_and_the_checksum() {
    for recording in recordings() {
        let file = load(&recording, "logical");
        let mut expected = slot_data(&file).to_vec();
        ReplicationSlotPersistentData::catalog_xmin.write(&mut expected, 0);
        let edited = file.without_xmins().unwrap();
        assert!(edited.is_intact() && slot_data(&edited) == expected);

        // Failover slots exist since PostgreSQL 17.
        if recording.major.number() >= 17 {
            let file = load(&recording, "failover");
            let mut expected = slot_data(&file).to_vec();
            ReplicationSlotPersistentData::synced.write(&mut expected, 1);
            let edited = file.marked_as_synced().unwrap();
            assert!(edited.is_intact() && slot_data(&edited) == expected);
            assert_eq!(edited.marked_as_synced(), None);
        }
    }
}

#[test]
fn a_cut_or_changed_file_is_not_intact_and_gets_no_new_checksum() {
    let mut rng = Rng::new(test_seed(4));
    for recording in recordings() {
        for [name, ..] in recording.rows::<6>("slots.tsv") {
            let SlotFile(whole) = load(&recording, &name);
            for offset in 0..whole.len() {
                let mut changed = whole.clone();
                changed[offset] ^= rng.within(1..256) as u8;
                for file in [SlotFile(changed), SlotFile(whole[..offset].to_vec())] {
                    assert!(!file.is_intact(), "{name} at {offset}");
                    assert_eq!(file.clone().without_xmins(), None, "{name} at {offset}");
                    assert_eq!(file.marked_as_synced(), None, "{name} at {offset}");
                }
            }
        }
    }
}

//! Reads the files of replication slots in `pg_replslot`, and edits or removes them before a start
//! of PostgreSQL.
//!
//! pgraft has physical slots of its own: one that keeps unarchived WAL, and *server slots*, each of
//! which keeps the WAL that one other server needs. `slots::server_of` recognizes the names of
//! those. Standbys have server slots, too, because they can become the primary.
//!
//! This file also has the settings that let logical slots with the option `failover` survive a
//! change of the primary, from PostgreSQL 17 on: each standby synchronizes these slots, and the
//! primary sends subscribers only WAL that a quorum of the servers has.

use std::path::Path;

use pgraft_failover::Lsn;
use pgraft_formats::slot::SlotFile;
use pgraft_supervisor::slots::{self, SlotKind, SlotPolicy, StoredSlot};

use crate::error::{Result, retryable};
use crate::files;
use crate::postgres::process_tree::require_stopped;

/// The first version that copies slots to standbys.
pub(crate) const SLOT_SYNC_FIRST_MAJOR: u32 = 17;
/// The temporary slot on the primary that pgraft advances to the WAL that the quorum has.
pub(crate) const CONFIRMED_SLOT: &str = slots::CONFIRMED;

pub(crate) const SLOT_SYNC_SETTINGS: [(&str, &str); 3] = [
    ("sync_replication_slots", "on"),
    ("hot_standby_feedback", "on"),
    ("synchronized_standby_slots", CONFIRMED_SLOT),
];

/// The names of all slots. Like PostgreSQL, this ignores plain files and the remains of dropped
/// slots.
pub(crate) fn all_slot_names(pgdata: &Path) -> Result<Vec<String>> {
    let folder = pgdata.join("pg_replslot");
    let mut names = files::names(&folder)?;
    names.retain(|it| !it.ends_with(".tmp") && !folder.join(it).is_file());
    Ok(names)
}

/// The name and the file `state` of each slot, except the server slots.
fn state_files(pgdata: &Path) -> Result<Vec<(String, SlotFile)>> {
    let mut all = Vec::new();
    for name in all_slot_names(pgdata)?.into_iter().filter(|it| slots::server_of(it).is_none()) {
        let path = pgdata.join("pg_replslot").join(&name).join("state");
        all.extend(files::read(&path)?.map(|bytes| (name, SlotFile(bytes))));
    }
    Ok(all)
}

/// The file `state` of a slot, or `None` if there is no such slot. PostgreSQL creates and drops a
/// slot by renaming its folder, so a folder without an intact file is damaged.
pub(crate) fn read_slot(pgdata: &Path, slot: &str) -> Result<Option<StoredSlot>> {
    let folder = pgdata.join("pg_replslot").join(slot);
    let path = folder.join("state");
    match files::read(&path).map(|bytes| bytes.map(SlotFile)) {
        Ok(Some(state)) if state.is_intact() => Ok(parse(&state)),
        // The folder is tested after the read, because the slot can be dropped at any time.
        _ if !folder.is_dir() => Ok(None),
        Err(why) => Err(why),
        Ok(_) => retryable(format!("{} is missing or damaged", path.display())),
    }
}

/// Returns `None` for a damaged or empty file. A `Local` slot is a logical one that stays on its
/// server, and a `Useless` one is temporary or can no longer be read from.
fn parse(state: &SlotFile) -> Option<StoredSlot> {
    let restart_lsn = state.restart_lsn()?;
    let kind = if !state.is_persistent() {
        SlotKind::Useless
    } else if !state.is_logical() {
        SlotKind::Physical
    } else if restart_lsn == Lsn::INVALID || state.is_invalidated() {
        SlotKind::Useless
    } else if state.has_failover() {
        SlotKind::Failover
    } else {
        SlotKind::Local
    };
    state.is_intact().then_some(StoredSlot { kind, restart_lsn })
}

/// Removes those of pgraft's slots that nothing would advance after this start, because they would
/// hold WAL for ever. PostgreSQL must not run. `policy.keeps` decides:
///
/// * A server slot stays if its file is valid, and this server will follow the primary.
/// * The slot for the archive stays if this server keeps WAL for the archive.
/// * The operator's slots always stay.
///
/// It also clears `xmin` in the remaining server slots, so that they do not hold back `VACUUM`. SQL
/// could do that only by dropping them.
pub(crate) fn prune_own_slots(pgdata: &Path, policy: SlotPolicy) -> Result<()> {
    require_stopped(pgdata)?;
    for name in all_slot_names(pgdata)? {
        let folder = pgdata.join("pg_replslot").join(&name);
        // Only the file of a server slot that may stay is read. For all others, `state` is empty,
        // so `parse` and `without_xmins` return `None`, and nothing is rewritten.
        let mut state = SlotFile::default();
        if policy.follows && slots::server_of(&name).is_some() {
            // An unreadable file fails this start. Its slot is removed, so that the next succeeds.
            let read = files::read(&folder.join("state"));
            let bytes = read.or_else(|why| files::remove(&folder).and(Err(why)))?;
            state = SlotFile(bytes.unwrap_or_default());
        }
        if !policy.keeps(&name, parse(&state)) {
            files::remove(&folder)?;
        } else if let Some(SlotFile(bytes)) = state.without_xmins() {
            files::write(&folder.join("state"), bytes)?;
        }
    }
    Ok(())
}

/// The position from which a slot keeps WAL, as of the last checkpoint.
pub(crate) fn stored_restart_lsn(pgdata: &Path, slot: &str) -> Result<Option<Lsn>> {
    let state = files::read(&pgdata.join("pg_replslot").join(slot).join("state"))?;
    let lsn = state.and_then(|bytes| SlotFile(bytes).restart_lsn());
    Ok(lsn.filter(|it| *it > Lsn::INVALID))
}

/// Sets `synced` in the failover slots that were created while this server was the primary. As a
/// standby, it would stop synchronizing all slots if one of the primary's existed here without that
/// flag. To drop that slot would leave the server without it for a while, and SQL cannot change the
/// flag. PostgreSQL must not run.
pub(crate) fn mark_as_synced(pgdata: &Path) -> Result<()> {
    require_stopped(pgdata)?;
    for (name, state) in state_files(pgdata)? {
        if let Some(SlotFile(bytes)) = state.marked_as_synced() {
            files::write(&pgdata.join("pg_replslot").join(name).join("state"), bytes)?;
        }
    }
    Ok(())
}

/// The names of the slots with the option `failover`.
fn failover_slots(pgdata: &Path) -> Result<Vec<String>> {
    Ok(state_files(pgdata)?
        .into_iter()
        .filter(|(_, state)| state.has_failover())
        .map(|it| it.0)
        .collect())
}

/// The names of all logical slots.
pub(crate) fn logical_slot_names(pgdata: &Path) -> Result<Vec<String>> {
    Ok(state_files(pgdata)?
        .into_iter()
        .filter(|(_, state)| state.is_logical())
        .map(|it| it.0)
        .collect())
}

/// Drops the failover slots, which a delayed standby cannot keep up to date. PostgreSQL must not
/// run.
pub(crate) fn drop_failover_slots(pgdata: &Path) -> Result<()> {
    drop_named(pgdata, &failover_slots(pgdata)?)
}

/// Drops all logical slots. After a loss of commits, a subscriber can be ahead of the new primary,
/// and would skip its commits up to there without an error. PostgreSQL must not run.
pub(crate) fn drop_logical_slots(pgdata: &Path) -> Result<()> {
    drop_named(pgdata, &logical_slot_names(pgdata)?)
}

fn drop_named(pgdata: &Path, names: &[String]) -> Result<()> {
    require_stopped(pgdata)?;
    names.iter().try_for_each(|name| {
        tracing::warn!("dropping the slot {name}, whose subscriber can be ahead of this server");
        // PostgreSQL removes the remains of a folder with this suffix.
        let folder = pgdata.join("pg_replslot").join(name);
        let remains = files::with_suffix(&folder, ".tmp");
        files::remove(&remains).and_then(|()| files::rename(&folder, &remains))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_unreadable_slot_is_not_overlooked() {
        let pgdata = tempfile::tempdir().unwrap();
        let folder = pgdata.path().join("pg_replslot");
        fs::create_dir_all(folder.join("unfinished")).unwrap();
        fs::create_dir_all(folder.join("dropped.tmp/state")).unwrap();
        fs::write(folder.join("README"), "").unwrap();
        assert_eq!(failover_slots(pgdata.path()), Ok(Vec::new()));
        // A folder in the place of the file `state` makes its read fail.
        fs::create_dir_all(folder.join("orders/state")).unwrap();
        for result in [drop_failover_slots(pgdata.path()), mark_as_synced(pgdata.path())] {
            assert!(result.unwrap_err().to_string().contains("orders/state"));
        }
    }
}

//! Lets logical replication slots with the option `failover` follow the primary. PostgreSQL can do
//! this from version 17 on: each standby keeps a copy of them, and the primary sends subscribers
//! only the WAL that the slot of the counting connection has reached.

use std::path::Path;

use crate::files;
use crate::trouble::{Result, passing};

/// The first version that copies slots to standbys.
pub(crate) const FIRST_MAJOR: u32 = 17;
/// The temporary slot of the counting connection.
pub(crate) const CONFIRMED_SLOT: &str = "pgraft_confirmed";

pub(crate) const SETTINGS: [(&str, &str); 3] = [
    ("sync_replication_slots", "on"),
    ("hot_standby_feedback", "on"),
    ("synchronized_standby_slots", CONFIRMED_SLOT),
];

/// The file `state` of a slot in PostgreSQL 17 and 18: its length, its version, and the places of
/// checksum, version and the flags `synced` and `failover`.
const STATE_BYTES: usize = 200;
const STATE_VERSION: u32 = 5;
const CHECKSUM: usize = 4;
const VERSION: usize = 8;
const SYNCED: usize = 193;
const FAILOVER: usize = 194;
/// The place of the database, in PostgreSQL 14 to 18. It is 0 in a physical slot.
const DATABASE: usize = 80;
/// The place of `restart_lsn`, in the same versions.
const RESTART: usize = 96;
/// The first bytes in the same versions, which also have the same checksum.
const MAGIC: u32 = 0x0105_1CA1;

/// The name and the file `state` of each slot. Like PostgreSQL, this ignores plain files and the
/// remains of dropped slots.
pub(crate) fn states(pgdata: &Path) -> Result<Vec<(String, Vec<u8>)>> {
    let (folder, mut all) = (pgdata.join("pg_replslot"), Vec::new());
    for name in files::names(&folder)? {
        let slot = folder.join(&name);
        if !slot.is_file() && slot.extension().is_none_or(|it| it != "tmp") {
            all.extend(files::read(&slot.join("state"))?.map(|state| (name, state)));
        }
    }
    Ok(all)
}

/// The file `state` of a slot, or `None` if there is no such slot. PostgreSQL creates and drops a
/// slot by renaming its folder, so a folder without an intact file is damaged.
pub(crate) fn intact_state(pgdata: &Path, slot: &str) -> Result<Option<Vec<u8>>> {
    let folder = pgdata.join("pg_replslot").join(slot);
    let path = folder.join("state");
    match files::read(&path) {
        Ok(Some(state)) if is_intact(&state) => Ok(Some(state)),
        _ if !folder.is_dir() => Ok(None),
        read => read.and_then(|_| passing(format!("{} is missing or damaged", path.display()))),
    }
}

fn is_intact(state: &[u8]) -> bool {
    state.len() > RESTART
        && state.starts_with(&MAGIC.to_ne_bytes())
        && state[CHECKSUM..VERSION] == checksum(state)
}

fn checksum(state: &[u8]) -> [u8; 4] {
    crc32c::crc32c(&state[VERSION..]).to_ne_bytes()
}

/// The position from which a slot keeps WAL, as of the last checkpoint.
pub(crate) fn stored_start(pgdata: &Path, slot: &str) -> Result<Option<u64>> {
    let state = files::read(&pgdata.join("pg_replslot").join(slot).join("state"))?;
    let lsn = state.and_then(|it| Some(u64::from_ne_bytes(*it.get(RESTART..)?.first_chunk()?)));
    Ok(lsn.filter(|it| *it > 0))
}

/// Marks the failover slots that were created on this server as copies. A standby stops copying all
/// slots if it has an original of the same name. To drop that would leave the server without the
/// slot for a while, and SQL cannot change the flag. PostgreSQL must not run.
pub(crate) fn mark_as_copies(pgdata: &Path) -> Result<()> {
    for (name, state) in states(pgdata)? {
        if let Some(state) = as_copy(state) {
            files::write(&pgdata.join("pg_replslot").join(name).join("state"), state)?;
        }
    }
    Ok(())
}

/// The names of the slots that follow the primary.
fn following(pgdata: &Path) -> Result<Vec<String>> {
    let follows = |state: &[u8]| state.len() == STATE_BYTES && state[FAILOVER] == 1;
    Ok(states(pgdata)?.into_iter().filter(|(_, state)| follows(state)).map(|it| it.0).collect())
}

/// The names of all logical slots.
pub(crate) fn names(pgdata: &Path) -> Result<Vec<String>> {
    let is_logical =
        |state: &[u8]| state.get(DATABASE..DATABASE + 4).is_some_and(|it| it != [0; 4]);
    Ok(states(pgdata)?.into_iter().filter(|(_, state)| is_logical(state)).map(|it| it.0).collect())
}

/// A delayed standby cannot keep these slots up to date. PostgreSQL must not run.
pub(crate) fn drop_following(pgdata: &Path) -> Result<()> {
    drop_named(pgdata, &following(pgdata)?)
}

/// After a loss of commits, a subscriber can have a later position than the new primary, and would
/// skip its commits up to there without an error. PostgreSQL must not run.
pub(crate) fn drop_all(pgdata: &Path) -> Result<()> {
    drop_named(pgdata, &names(pgdata)?)
}

fn drop_named(pgdata: &Path, names: &[String]) -> Result<()> {
    names.iter().try_for_each(|name| {
        tracing::warn!("dropping the slot {name}, whose subscriber can be ahead of this server");
        // PostgreSQL removes the remains of a folder with this suffix.
        let folder = pgdata.join("pg_replslot").join(name);
        let remains = files::with_suffix(&folder, ".tmp");
        files::remove(&remains).and_then(|()| files::rename(&folder, &remains))
    })
}

/// `None` if the slot needs no change, or has an unknown format.
fn as_copy(mut state: Vec<u8>) -> Option<Vec<u8>> {
    let is_original = state.len() == STATE_BYTES
        && state[VERSION..].starts_with(&STATE_VERSION.to_ne_bytes())
        && is_intact(&state)
        && (state[SYNCED], state[FAILOVER]) == (0, 1);
    is_original.then(|| {
        state[SYNCED] = 1;
        let checksum = checksum(&state);
        state[CHECKSUM..VERSION].copy_from_slice(&checksum);
        state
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
        assert_eq!(following(pgdata.path()), Ok(Vec::new()));
        fs::create_dir_all(folder.join("orders/state")).unwrap();
        for result in [drop_following(pgdata.path()), mark_as_copies(pgdata.path())] {
            assert!(result.unwrap_err().to_string().contains("orders/state"));
        }
    }
}

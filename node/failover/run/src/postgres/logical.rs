//! Lets logical replication slots with the option `failover` follow the primary. PostgreSQL can do
//! this from version 17 on: each standby keeps a copy of them, and the primary sends subscribers
//! only the WAL that the slot of the counting connection has reached.

use std::path::Path;

use pgraft_supervisor::slots::{self, Kind, Launch, Stored};

use crate::files;
use crate::trouble::{Result, passing};

/// The first version that copies slots to standbys.
pub(crate) const FIRST_MAJOR: u32 = 17;
/// The temporary slot of the counting connection.
pub(crate) const CONFIRMED_SLOT: &str = slots::CONFIRMED;

pub(crate) const SETTINGS: [(&str, &str); 3] = [
    ("sync_replication_slots", "on"),
    ("hot_standby_feedback", "on"),
    ("synchronized_standby_slots", CONFIRMED_SLOT),
];

/// The file `state` of a slot in PostgreSQL 17 and 18: its length, its version, and the places of
/// checksum, version, the cause of an invalidation, and the flags `synced` and `failover`.
const STATE_BYTES: usize = 200;
const STATE_VERSION: u32 = 5;
const CHECKSUM: usize = 4;
const VERSION: usize = 8;
const INVALIDATED: usize = 104;
const SYNCED: usize = 193;
const FAILOVER: usize = 194;
/// The place of the database, in PostgreSQL 14 to 18. It is 0 in a physical slot.
const DATABASE: usize = 80;
/// In the same versions: the places of the persistency, which is 0 in a permanent slot, of `xmin`
/// with `catalog_xmin`, and of `restart_lsn`.
const PERSISTENCY: usize = 84;
const XMINS: usize = 88;
const RESTART: usize = 96;
/// The first bytes in the same versions, which also have the same checksum.
const MAGIC: u32 = 0x0105_1CA1;

/// The names of all slots. Like PostgreSQL, this ignores plain files and the remains of dropped
/// slots.
pub(crate) fn folders(pgdata: &Path) -> Result<Vec<String>> {
    let folder = pgdata.join("pg_replslot");
    let mut names = files::names(&folder)?;
    names.retain(|it| !it.ends_with(".tmp") && !folder.join(it).is_file());
    Ok(names)
}

/// The name and the file `state` of each slot that can be a logical one.
fn states(pgdata: &Path) -> Result<Vec<(String, Vec<u8>)>> {
    let mut all = Vec::new();
    for name in folders(pgdata)?.into_iter().filter(|it| slots::server_of(it).is_none()) {
        let path = pgdata.join("pg_replslot").join(&name).join("state");
        all.extend(files::read(&path)?.map(|state| (name, state)));
    }
    Ok(all)
}

/// The file `state` of a slot, or `None` if there is no such slot. PostgreSQL creates and drops a
/// slot by renaming its folder, so a folder without an intact file is damaged.
pub(crate) fn stored(pgdata: &Path, slot: &str) -> Result<Option<Stored>> {
    let folder = pgdata.join("pg_replslot").join(slot);
    let path = folder.join("state");
    match files::read(&path) {
        Ok(Some(state)) if is_intact(&state) => Ok(parse(&state)),
        _ if !folder.is_dir() => Ok(None),
        read => read.and_then(|_| passing(format!("{} is missing or damaged", path.display()))),
    }
}

fn parse(state: &[u8]) -> Option<Stored> {
    let start = u64::from_ne_bytes(*state.get(RESTART..)?.first_chunk()?);
    let is_zero = |at: usize| state[at..].starts_with(&[0; 4]);
    let kind = match (is_zero(PERSISTENCY), is_zero(DATABASE)) {
        (true, true) => Kind::Physical,
        (false, _) => Kind::Useless,
        _ if start == 0 || !is_zero(INVALIDATED) => Kind::Useless,
        _ if state.len() == STATE_BYTES && state[FAILOVER] == 1 => Kind::Failover,
        _ => Kind::Local,
    };
    is_intact(state).then_some(Stored { kind, start })
}

/// Removes those of our slots that would hold WAL for ever. The servers' slots that stay let go of
/// their old rows, which SQL could do only by giving up their WAL. PostgreSQL must not run.
pub(crate) fn prune(pgdata: &Path, launch: Launch) -> Result<()> {
    for name in folders(pgdata)? {
        let folder = pgdata.join("pg_replslot").join(&name);
        let mut state = Vec::new();
        if launch.follows && slots::server_of(&name).is_some() {
            // An unreadable file fails only one start.
            let read = files::read(&folder.join("state"));
            state = read.or_else(|why| files::remove(&folder).and(Err(why)))?.unwrap_or_default();
        }
        if !launch.keeps(&name, parse(&state)) {
            files::remove(&folder)?;
        } else if state.get(XMINS..RESTART).is_some_and(|it| it != [0; 8]) {
            state[XMINS..RESTART].fill(0);
            files::write(&folder.join("state"), sealed(state))?;
        }
    }
    Ok(())
}

fn sealed(mut state: Vec<u8>) -> Vec<u8> {
    let checksum = checksum(&state);
    state[CHECKSUM..VERSION].copy_from_slice(&checksum);
    state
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
        sealed(state)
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

//! Prepares the files of a stopped node for the cluster that a take-over founds. One node restores
//! its own snapshot, and the others join it under their old ids. The former files are kept in a
//! folder `old-N`.
//!
//! Both functions first look at the genesis in raft.db, so they can be repeated after a crash.

use std::path::Path;
use std::{fs, io};

use pgraft_store::{Disk, LogStore};

use crate::node::address::Address;
use crate::node::data_dir;
use crate::node::finding::Finding;
use crate::node::genesis::Genesis;
use crate::node::new_log::new_incarnation;
use crate::node::rejoin::{REQUEST_FILE, requested_take_over, set_aside};
use crate::node::restore::{fill, move_files};
use crate::node::settings::{InitialMember, Settings};

/// The folder for the new files, until they are complete.
const UNFINISHED: &str = "take-over.new";

fn belongs_to(dir: &Path, take_over: u64) -> bool {
    let disk = Disk::new(dir);
    let opened = LogStore::exists(&disk).then(|| LogStore::open(&disk).ok()).flatten();
    let genesis = opened.and_then(|(_, opened)| Genesis::decode(&opened.genesis).ok());
    genesis.is_some_and(|it| it.take_over == Some(take_over))
}

/// Makes this node, with this id and address, the only member of the new cluster.
///
/// # Errors
/// A message for the operator.
pub fn found(
    settings: &Settings,
    take_over: u64,
    (id, address): (u64, &str),
    snapshot: &Path,
) -> Result<(), String> {
    let (dir, unfinished) = (&settings.data_dir, settings.data_dir.join(UNFINISHED));
    if belongs_to(dir, take_over) {
        return Ok(());
    }
    let failed = |error: io::Error| format!("replace the files in {}: {error}", dir.display());
    let address = Address::parse(address).map_err(|why| format!("{address}: {why}"))?;
    data_dir::access::restrict_new_files();
    if unfinished.exists() {
        fs::remove_dir_all(&unfinished).map_err(failed)?;
    }
    fs::create_dir(&unfinished).map_err(failed)?;
    let own = [InitialMember { id, name: settings.name.clone(), address }];
    fill(&Disk::new(&unfinished), snapshot, settings, &own, Some(take_over))?;
    set_aside(dir)
        .and_then(|_| Finding::forget(dir))
        .and_then(|()| data_dir::remove(dir, REQUEST_FILE))
        .and_then(|()| data_dir::clear_state_damaged(dir))
        .and_then(|()| move_files(&unfinished, dir))
        .and_then(|()| fs::remove_dir(&unfinished))
        .map_err(failed)
}

/// Makes the next start of this node join the new cluster.
///
/// # Errors
/// A message for the operator.
pub fn join(settings: &Settings, take_over: u64) -> Result<(), String> {
    let dir = &settings.data_dir;
    if requested_take_over(dir).is_some_and(|it| it.0 == take_over) || belongs_to(dir, take_over) {
        return Ok(());
    }
    let incarnation = new_incarnation(|| getrandom::u64().map_err(|error| error.to_string()))?;
    let written =
        data_dir::replace(dir, REQUEST_FILE, &format!("take-over {take_over} {incarnation}"));
    written.map_err(|error| format!("write {}: {error}", dir.join(REQUEST_FILE).display()))
}

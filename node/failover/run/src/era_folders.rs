//! Keeps track of the databases that a server has besides the running one. An era is one database
//! of the cluster; a restore or a major upgrade begins the next.
//!
//! The files of such a database lie in an *era folder* beside or inside the data directory
//! ([`layout::era_folder`]). Its *metadata folder*, in pgraft's `data_dir`, has the persistent
//! state with which the server would run it. One more file records which PostgreSQL programs each
//! era needs.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pgraft_failover::Era;
use pgraft_run_types::control::FOLDER;
use pgraft_supervisor::keeper::{PersistentState, PgdataCondition};

use crate::directory::major_of;
use crate::error::{Result, fatal};
use crate::invariants::require;
use crate::layout::{self, Layout};
use crate::options::Options;
use crate::postgres::programs::Programs;
use crate::{files, state_files};

/// For each era: the major version, and the folder of its programs.
pub(crate) type Installations = BTreeMap<Era, (u32, PathBuf)>;

fn metadata_root(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("eras")
}

/// The metadata folder is created before the era folder, and removed after it.
pub(crate) fn metadata_folder(options: &Options, era: Era) -> PathBuf {
    metadata_root(options).join(era.to_string())
}

/// The eras that have a metadata folder.
pub(crate) fn recorded_eras(options: &Options) -> Result<Vec<Era>> {
    Ok(files::names(&metadata_root(options))?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// The persistent state of an era's database, or `None` until that database is complete.
pub(crate) fn stored_state(options: &Options, era: Era) -> Result<Option<PersistentState>> {
    let state = state_files::read(&metadata_folder(options, era))?;
    // Without a stored state, the count of PostgreSQL's starts reads as 0.
    let is_stored = state.marker.starts > 0;
    Ok(is_stored.then_some(state))
}

/// Whether a kept database still has its data directory, its WAL and its tablespaces.
pub(crate) fn has_files(options: &Options, era: Era) -> Result<bool> {
    let era_folder = layout::era_folder(&options.pgdata, era);
    let Some(major) = major_of(&era_folder)? else { return Ok(false) };
    Ok(Layout::of(&era_folder, major)?.check_complete().is_ok())
}

/// Finds an era folder that lies inside a folder of the running database, as it does under a mount
/// point. `pg_rewind` would delete it. A database that is ruined anyway does not count.
pub(crate) fn nested_era_folder(options: &Options) -> Result<Option<PathBuf>> {
    let is_ruined = |it: PersistentState| it.condition == PgdataCondition::Ruined;
    let mut eras = recorded_eras(options)?;
    eras.retain(|era| !stored_state(options, *era).ok().flatten().is_some_and(is_ruined));
    let folders = Layout::without_major(&options.pgdata)?.links.into_values();
    Ok(folders.chain([options.pgdata.clone()]).find_map(|folder| {
        let mut parts = eras.iter().map(|era| layout::era_folder(&folder, *era));
        parts.find(|it| it.starts_with(&folder) && files::exists(it) != Ok(false))
    }))
}

/// Declares a database complete that this server has made.
pub(crate) fn mark_complete(options: &Options, state: PersistentState) -> Result<()> {
    state_files::write_marker(&layout::era_folder(&options.pgdata, state.era), state.marker)?;
    state_files::write(&metadata_folder(options, state.era), state)
}

/// Deletes the database of an era, with its WAL, tablespaces and metadata. `major` is the version
/// of the running database.
pub(crate) fn delete(options: &Options, era: Era, major: u32) -> Result<()> {
    let era_folder = layout::era_folder(&options.pgdata, era);
    let era_major = major_of(&era_folder)?.unwrap_or(major);
    let era_layout = Layout::of(&era_folder, era_major)?;
    let live = Layout::with_stored_links(options, major)?;
    // First the targets of the era's links for WAL and tablespaces. `remove_unused` refuses a
    // folder that the running database uses.
    for (link, folder) in &era_layout.links {
        let is_named_after_era = layout::live_folder(folder, era).is_some();
        if is_named_after_era {
            live.remove_unused(folder)?;
        } else if era_major > major && link.starts_with("pg_tblspc") {
            // `pg_upgrade` writes into the folders of the running tablespaces, so only the
            // subfolder of the new version is removed.
            let is_in_use = major_of(&options.pgdata)? == Some(era_major);
            require(!is_in_use, "the tablespaces of the present version must stay")?;
            era_layout
                .own_names(link, folder)?
                .iter()
                .try_for_each(|it| files::remove(&folder.join(it)))?;
        }
    }
    // Then the era's folders beside the running WAL and tablespaces, even if no link leads there.
    let rest = live
        .links
        .values()
        .map(|it| layout::era_folder(it, era))
        .chain([era_folder, metadata_folder(options, era)]);
    rest.into_iter().try_for_each(|it| live.remove_unused(&it))
}

fn installations_file(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("programs")
}

pub(crate) fn installations(options: &Options) -> Result<Installations> {
    Ok(files::load(&installations_file(options), "remove it, and set bindir")?.unwrap_or_default())
}

pub(crate) fn store_installations(options: &Options, all: &Installations) -> Result<()> {
    files::store(&installations_file(options), all)
}

/// Finds the programs for an era. If its installation is `known`, the configured `bindir` is used
/// only if it has that major version, and otherwise the recorded folder.
pub(crate) async fn find_programs(
    options: &Options,
    known: Option<&(u32, PathBuf)>,
) -> Result<Programs> {
    let bindir = options.bindir.as_deref();
    let Some((major, recorded_bindir)) = known else {
        return Programs::find(bindir, &options.pgdata).await;
    };
    // The loop runs at least once, and replaces this placeholder.
    let mut found = fatal("");
    for folder in bindir.into_iter().chain([&**recorded_bindir]) {
        found = Programs::at(folder).await;
        if found.as_ref().is_ok_and(|it| it.major() == *major) {
            return found;
        }
    }
    let why = found.map_or_else(|why| why.to_string(), |_| "set bindir".to_owned());
    fatal(format!(
        "the database needs PostgreSQL {major}, which was in {}: {why}",
        recorded_bindir.display()
    ))
}

//! Finds, checks and moves the folders of a database: the data directory, and the folders of the
//! WAL and the tablespaces to which it links. Each can be a mount point, so only their content is
//! ever moved.
//!
//! Content moves aside to two places. The *old folder* keeps it while a *copy* (a base backup of
//! the primary) replaces it. An *era folder* keeps the database of another era. An era is one
//! database of the cluster; a restore or a major upgrade begins the next.
//!
//! For `/pg/data`, these are `/pg/data.pgraft-old` and, for era 7, `/pg/data.pgraft-7`. If it is a
//! mount point, they are `pgsql_tmp` and `pgsql_tmp.7` in `/pg/data/pgraft.old`. Each linked folder
//! outside of the data directory has its own.
//!
//! The links are also stored in `data_dir`, which is pgraft's own folder and not PostgreSQL's,
//! because an emptied data directory has lost them.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft_client::socket::resolved;
use pgraft_failover::Era;
use pgraft_run_types::control::FOLDER;
use serde::{Deserialize, Serialize};

use crate::directory::{NEW, OLD, WAL, contents, is_immovable};
use crate::error::{Result, never_fatal, retryable};
use crate::files::{self, LOST_AND_FOUND};
use crate::invariants::require;
use crate::options::Options;

/// The remedy for a failure of [`Layout::check_readable`].
pub(crate) const MAKE_READABLE: &str = "make it readable, or move it away";
/// The names in a data directory that are PostgreSQL's data, and never a server's own
/// configuration.
pub(crate) const SHARED: &str = "base global PG_VERSION backup_label tablespace_map standby.signal \
    recovery.signal promote postmaster.pid pg_commit_ts pg_dynshmem pg_logical pg_multixact \
    pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_tblspc \
    pg_twophase pg_wal pg_xact";
/// PostgreSQL's subfolders in the folders of [`SHARED`], except in `base` and `pg_replslot`.
const SUBFOLDERS: [&str; 6] =
    ["archive_status", "mappings", "members", "offsets", "snapshots", "summaries"];

/// A data directory, and the folders to which it links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Layout {
    pgdata: PathBuf,
    /// The major version selects the subfolder in each tablespace. It is 0 after
    /// [`Layout::without_major`].
    pub(crate) major: u32,
    /// Each link in the data directory, and the folder to which it leads.
    pub(crate) links: BTreeMap<String, PathBuf>,
}

impl Layout {
    /// The name under which the status reports a failure of [`Layout::store`].
    pub(crate) const NOTE: &str = "the note of the folders";

    /// The links that exist now.
    pub(crate) fn of(pgdata: &Path, major: u32) -> Result<Layout> {
        let tablespaces = files::names(&pgdata.join("pg_tblspc"))?.into_iter();
        let mut links = BTreeMap::new();
        for name in tablespaces.map(|oid| format!("pg_tblspc/{oid}")).chain([WAL.to_owned()]) {
            let link = pgdata.join(&name);
            let target =
                files::link_text(&link)?.map(|it| link.parent().unwrap_or(pgdata).join(it));
            links.extend(target.map(|it| (name, resolved(&it))));
        }
        Ok(Layout { pgdata: pgdata.to_owned(), major, links })
    }

    /// Like [`Layout::of`], for a caller that needs nothing that depends on the major version.
    pub(crate) fn without_major(pgdata: &Path) -> Result<Layout> {
        Layout::of(pgdata, 0)
    }

    fn file(options: &Options) -> PathBuf {
        options.data_dir.join(FOLDER).join("layout")
    }

    /// Reads what [`Layout::store`] has written. Without that file, the layout is empty.
    pub(crate) fn stored(options: &Options) -> Result<Layout> {
        let remedy = "remove it, and make sure that pgdata has its links to other disks";
        never_fatal(files::load(&Layout::file(options), remedy)).map(Option::unwrap_or_default)
    }

    pub(crate) fn with_major(self, major: u32) -> Layout {
        Layout { major, ..self }
    }

    /// Where the database of another era has the content of a linked folder.
    pub(crate) fn folder_in_era(&self, folder: &Path, era: Era) -> PathBuf {
        let inside =
            folder.strip_prefix(&self.pgdata).map(|it| era_folder(&self.pgdata, era).join(it));
        inside.unwrap_or_else(|_| era_folder(folder, era))
    }

    /// Like [`Layout::of`], with the links that an emptied or half moved data directory had.
    pub(crate) fn with_stored_links(options: &Options, major: u32) -> Result<Layout> {
        let mut layout = Layout::of(&options.pgdata, major)?;
        let stored = Layout::stored(options)?;
        if (&stored.pgdata, stored.major) == (&layout.pgdata, major) {
            // An existing link replaces a stored one of the same name.
            layout.links = stored.links.into_iter().chain(layout.links).collect();
        }
        Ok(layout)
    }

    pub(crate) fn store(&self, options: &Options) -> Result<()> {
        // JSON has no paths that are not UTF-8.
        let Ok(json) = serde_json::to_vec(self) else { return Ok(()) };
        files::update(&Layout::file(options), &files::seal(&json))
    }

    /// The names that belong to this server in the folder of a link: all for the WAL, but only
    /// `PG_17_*` in a tablespace of version 17, because major versions can share that folder.
    pub(crate) fn own_names(&self, link: &str, folder: &Path) -> Result<Vec<String>> {
        let (mut names, prefix) = (contents(folder)?, format!("PG_{}_", self.major));
        names.retain(|name| link == WAL || name.starts_with(&prefix));
        Ok(names)
    }

    /// Fails if the disk of a link is not there.
    pub(crate) fn check_complete(&self) -> Result<()> {
        for (link, folder) in &self.links {
            let is_empty = || {
                // A restored backup may come without any WAL.
                let is_backup = link == WAL && files::exists(&self.pgdata.join("backup_label"))?;
                Result::Ok(!is_backup && self.own_names(link, folder)?.is_empty())
            };
            if is_empty()
                .or_else(|why| retryable(format!("the check of {link} has failed: {why}")))?
            {
                return retryable(format!(
                    "{link} leads to {}, which has no files of this server; mount its disk, or \
                     run `pgraft failover reinit` if they are lost",
                    folder.display()
                ));
            }
        }
        Ok(())
    }

    /// Removes each empty `lost+found` that cannot be read, because `pg_basebackup` and `pg_rewind`
    /// fail at it. `fsck` creates it again if it needs it.
    pub(crate) fn remove_lost_and_found(&self) {
        for lost in self.links.values().chain([&self.pgdata, &self.pgdata.join(WAL)]) {
            let lost = lost.join(LOST_AND_FOUND);
            if files::names(&lost).is_err() {
                match (files::remove_empty(&lost), lost.display()) {
                    (Ok(()), lost) => tracing::info!("removed the empty folder {lost}"),
                    (Err(_), lost) => tracing::warn!("copies and rewinds fail at {lost}; move it"),
                }
            }
        }
    }

    /// Fails at a file outside of `pg_wal` at which a copy of this server would fail.
    pub(crate) fn check_readable(&self, depth: u32) -> Result<()> {
        let is_left_out =
            |name: &str| [WAL, LOST_AND_FOUND].contains(&name) || name.starts_with("pgsql_tmp");
        let tablespaces =
            self.links.iter().filter(|(link, _)| *link != WAL).map(|(_, folder)| folder);
        tablespaces
            .chain([&self.pgdata])
            .try_for_each(|it| files::check_readable(it, depth, is_left_out))
    }

    /// Fails at an unreadable file in `pg_wal`, which a rewind reads, unlike a base backup.
    pub(crate) fn check_wal_readable(&self) -> Result<()> {
        let inner = self.pgdata.join(WAL);
        let is_left_out = |name: &str| name == LOST_AND_FOUND || name.starts_with("pgsql_tmp");
        files::check_readable(self.links.get(WAL).unwrap_or(&inner), 1, is_left_out)
    }

    /// Fails at a folder of PostgreSQL in which no file may be created. The folder of each database
    /// is checked, but its entries are not read, because there can be millions.
    pub(crate) fn check_writable(&self) -> Result<()> {
        // `files::check_writable` takes a depth, and a test for the names that it skips.
        let is_foreign: fn(&str) -> bool = |name| !SUBFOLDERS.contains(&name);
        let is_no_database: fn(&str) -> bool =
            |name| name.parse::<u32>().is_err() && name != "pgsql_tmp";
        files::check_writable(&self.pgdata, 0, is_foreign)?;
        for name in SHARED.split_whitespace() {
            let is_left_out = if name == "base" { is_no_database } else { is_foreign };
            files::check_writable(&self.pgdata.join(name), 1, is_left_out)?;
        }
        for (link, folder) in self.links.iter().filter(|(link, _)| *link != WAL) {
            for name in self.own_names(link, folder)? {
                files::check_writable(&folder.join(name), 1, is_no_database)?;
            }
        }
        Ok(())
    }

    /// Each folder, with its names that belong to the server. The data directory is the last.
    fn owned_entries(&self) -> Result<Vec<(&Path, Vec<String>)>> {
        let outside = self.links.iter().filter(|(_, folder)| !folder.starts_with(&self.pgdata));
        let outside = outside.map(|(link, it)| Ok((it.as_path(), self.own_names(link, it)?)));
        outside.chain([contents(&self.pgdata).map(|names| (&*self.pgdata, names))]).collect()
    }

    pub(crate) fn has_files(&self) -> Result<bool> {
        Ok(self.owned_entries()?.iter().any(|(_, names)| !names.is_empty()))
    }

    pub(crate) fn remove_files(&self) -> Result<()> {
        self.owned_entries()?.iter().try_for_each(|(folder, names)| {
            names.iter().try_for_each(|name| files::clear(&folder.join(name)))
        })
    }

    /// Removes what an earlier copy has moved aside.
    pub(crate) fn remove_old_files(&self) -> Result<()> {
        self.owned_entries()?
            .iter()
            .try_for_each(|(folder, _)| self.remove_unused(&old_folder(folder)))
    }

    /// Removes a folder of another database, unless this database has its WAL or a tablespace in
    /// it. A link can lead there after an operator has moved or copied folders.
    pub(crate) fn remove_unused(&self, doomed: &Path) -> Result<()> {
        // The links are read anew, because `self` can include stored ones that no longer exist. So
        // the removal succeeds as soon as the operator has corrected the real link.
        for used in Layout::of(&self.pgdata, self.major)?.links.values().chain([&self.pgdata]) {
            let is_inside = resolved(used).starts_with(resolved(doomed));
            let rule = format!("no link in the data directory may lead to {}", doomed.display());
            require(!is_inside, &rule)?;
        }
        files::remove(doomed)
    }

    /// Moves the content of each folder to its `destination`, and corrects the links, so that the
    /// moved files form a complete data directory. It can be repeated after an interruption.
    pub(crate) fn move_to(&self, destination: impl Fn(&Path) -> PathBuf) -> Result<()> {
        for (folder, names) in
            self.owned_entries()?.into_iter().filter(|(_, names)| !names.is_empty())
        {
            let old = destination(folder);
            files::create_private_folder(&old)?;
            files::move_names(folder, &names, &old)?;
            tracing::info!("the old files are in {}", old.display());
        }
        // The moved links still lead to the emptied folders, and must follow their content. If the
        // link `pg_wal` was lost, it is created anew.
        let old = destination(&self.pgdata);
        let lacks_wal = files::exists(&old)? && !files::exists(&old.join(WAL))?;
        let is_link = |name: &str| old.join(name).is_symlink() || (name == WAL && lacks_wal);
        // `self` can lack a link that `old` has: if the primary has dropped tablespace 1 and reused
        // its folder for tablespace 2, `self` knows only link 2, and `old` only link 1. So each
        // link in `old` that leads to a moved folder is corrected, too.
        let mut links = Layout::of(&old, self.major)?.links;
        links.retain(|_, folder| self.links.values().any(|moved| moved == folder));
        links.extend(self.links.clone());
        for (link, folder) in links.iter().filter(|(link, _)| is_link(link)) {
            let inside = folder.strip_prefix(&self.pgdata).map(|rest| old.join(rest));
            files::link(&old.join(link), &inside.unwrap_or_else(|_| destination(folder)))?;
        }
        Ok(())
    }

    /// Moves up what `pg_basebackup` has written to a subfolder of each folder, and corrects the
    /// links in the `new` data directory.
    pub(crate) fn move_new_content_up(&self, new: &Path) -> Result<()> {
        for (link, folder) in self.links.iter().filter(|(link, _)| new.join(link).is_symlink()) {
            // A primary with an early version of pgraft (486c60c) does not report its tablespaces.
            // `pg_basebackup` has then written to the folder itself, and nothing needs to move.
            if !files::exists(&folder.join(NEW))? {
                continue;
            }
            files::move_tree(&folder.join(NEW), folder)?;
            files::link(&new.join(link), folder)?;
        }
        Ok(())
    }

    /// Moves the WAL to its own folder, if the operator's command that has filled the data
    /// directory has made `pg_wal` a plain folder.
    pub(crate) fn link_wal(&self) -> Result<()> {
        let link = self.pgdata.join(WAL);
        let Some(folder) = self.links.get(WAL) else { return Ok(()) };
        if link.is_symlink() {
            return Ok(());
        }
        files::move_tree(&link, folder)?;
        files::link(&link, folder)
    }
}

/// Where the old content of a folder is kept: beside the folder if a rename can move it there, and
/// otherwise inside. There it is named `pgsql_tmp`, which base backups leave out.
pub(crate) fn old_folder(folder: &Path) -> PathBuf {
    let beside = files::with_suffix(folder, ".pgraft-old");
    let parent = folder.join("..");
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    let must_stay_inside = files::are_on_two_mounts(folder, &parent)
        || device(folder) != device(&parent)
        || rustix::fs::access(&parent, rustix::fs::Access::WRITE_OK).is_err();
    // A missing folder has no device, and so only looks like a mount point.
    if must_stay_inside && files::exists(folder) != Ok(false) {
        folder.join(OLD).join("pgsql_tmp")
    } else {
        beside
    }
}

/// Where the content of a folder lies while it belongs to another era.
pub(crate) fn era_folder(folder: &Path, era: Era) -> PathBuf {
    let old = old_folder(folder);
    if old.starts_with(folder) {
        files::with_suffix(&old, &format!(".{era}"))
    } else {
        files::with_suffix(folder, &format!(".pgraft-{era}"))
    }
}

/// The inverse of [`era_folder`]: `/pg/data` for `/pg/data.pgraft-7`. `None` if the path is no
/// folder of this era.
pub(crate) fn live_folder(era_folder: &Path, era: Era) -> Option<PathBuf> {
    without_suffix(era_folder, [format!("/{OLD}/pgsql_tmp.{era}"), format!(".pgraft-{era}")])
}

fn without_suffix(path: &Path, suffixes: [String; 2]) -> Option<PathBuf> {
    suffixes.iter().find_map(|end| path.to_str()?.strip_suffix(end)).map(PathBuf::from)
}

/// Moves the database of an era into the empty folders of the server. It can be repeated.
pub(crate) fn move_era_in(pgdata: &Path, era: Era) -> Result<()> {
    move_back(pgdata, era_folder(pgdata, era), |folder| live_folder(folder, era))
}

/// Moves the files back that were moved aside for a copy. It can be repeated.
pub(crate) fn move_old_files_back(pgdata: &Path) -> Result<()> {
    let suffixes = || [format!("/{OLD}/pgsql_tmp"), ".pgraft-old".to_owned()];
    // The content of each linked folder is still aside, or back already. Otherwise its disk is
    // missing.
    let old = old_folder(pgdata);
    for folder in
        Layout::without_major(&old)?.links.into_values().filter(|it| !it.starts_with(&old))
    {
        let live = without_suffix(&folder, suffixes());
        if !files::exists(&folder)? && live.is_some_and(|it| contents(&it) == Ok(Vec::new())) {
            return retryable(format!("{} is missing; mount its disk", folder.display()));
        }
    }
    move_back(pgdata, old, |folder| without_suffix(folder, suffixes()))
}

/// Moves a kept database into `pgdata`. `live` maps each of its linked folders to the folder into
/// which that content returns.
fn move_back(
    pgdata: &Path,
    kept_pgdata: PathBuf,
    live: impl Fn(&Path) -> Option<PathBuf>,
) -> Result<()> {
    let move_if_present = |from: &Path, to: &Path| {
        if files::exists(from)? { files::move_tree(from, to) } else { Ok(()) }
    };
    // The linked folders return first. One inside the data directory moves with that, and only
    // needs its link corrected.
    for (link, folder) in Layout::without_major(&kept_pgdata)?.links {
        if let Ok(inner) = folder.strip_prefix(&kept_pgdata) {
            files::link(&kept_pgdata.join(link), &pgdata.join(inner))?;
        } else if let Some(live) = live(&folder) {
            move_if_present(&folder, &live)
                .and_then(|()| files::link(&kept_pgdata.join(link), &live))?;
        }
    }
    // Two kinds of entries have stayed in `pgdata` and cannot be replaced: `OLD`, which holds the
    // old folder and the era folders, and read-only folders of other users. The kept database's
    // entries of the same names are therefore deleted instead of moved.
    for name in
        files::names(&kept_pgdata)?.iter().filter(|it| *it == OLD || is_immovable(pgdata, it))
    {
        files::remove(&kept_pgdata.join(name))?;
    }
    move_if_present(&kept_pgdata, pgdata)
}

/// Tells a folder from one with the same path on another computer, or in another container.
pub(crate) fn folder_identity(folder: &Path) -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    folder.metadata().ok().map(|it| format!("{} {} {}", boot.trim(), it.dev(), it.ino()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn old_files_stay_while_a_link_of_the_database_leads_to_them() {
        let root = tempfile::tempdir().unwrap();
        let pgdata = root.path().join("data");
        fs::create_dir(&pgdata).unwrap();
        let old_wal = old_folder(&pgdata).join(WAL);
        fs::create_dir_all(&old_wal).unwrap();
        std::os::unix::fs::symlink(&old_wal, pgdata.join(WAL)).unwrap();

        let error = Layout::of(&pgdata, 17).unwrap().remove_old_files().unwrap_err();
        assert!(error.to_string().contains("no link in the data directory"), "{error}");
        assert!(old_wal.exists());

        fs::remove_file(pgdata.join(WAL)).unwrap();
        Layout::of(&pgdata, 17).unwrap().remove_old_files().unwrap();
        assert!(!old_wal.exists());
    }
}

//! The folders outside of the data directory that belong to it: that of the WAL, and those of the
//! tablespaces. Each can be a mount point, so only their content is ever moved.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft_failover::Era;
use pgraft_run_types::control::FOLDER;
use serde::{Deserialize, Serialize};

use crate::directory::{NEW, OLD, WAL, contents, is_fixed};
use crate::error::{Result, never_fatal, retryable};
use crate::files::{self, LOST};
use crate::options::Options;

/// The remedy for a failure of [`Layout::check_readable`].
pub(crate) const MAKE_READABLE: &str = "make it readable, or move it away";
/// What belongs to the cluster in a data directory, whatever a setting says.
pub(crate) const SHARED: &str = "base global PG_VERSION backup_label tablespace_map standby.signal \
    recovery.signal promote postmaster.pid pg_commit_ts pg_dynshmem pg_logical pg_multixact \
    pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_tblspc \
    pg_twophase pg_wal pg_xact";
/// PostgreSQL's folders inside of those, except for `base` and `pg_replslot`.
const INNER: [&str; 6] =
    ["archive_status", "mappings", "members", "offsets", "snapshots", "summaries"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Layout {
    pgdata: PathBuf,
    pub(crate) major: u32,
    /// Each link in the data directory, and the folder to which it leads.
    pub(crate) links: BTreeMap<String, PathBuf>,
}

impl Layout {
    /// The name of [`Layout::store`] in the status.
    pub(crate) const NOTE: &str = "the note of the folders";

    /// The links that exist now.
    pub(crate) fn of(pgdata: &Path, major: u32) -> Result<Layout> {
        let spaces = files::names(&pgdata.join("pg_tblspc"))?.into_iter();
        let mut links = BTreeMap::new();
        for name in spaces.map(|oid| format!("pg_tblspc/{oid}")).chain([WAL.to_owned()]) {
            let link = pgdata.join(&name);
            let target =
                files::link_text(&link)?.map(|it| link.parent().unwrap_or(pgdata).join(it));
            links.extend(target.map(|it| (name, pgraft_client::socket::resolved(&it))));
        }
        Ok(Layout { pgdata: pgdata.to_owned(), major, links })
    }

    fn file(options: &Options) -> PathBuf {
        options.data_dir.join(FOLDER).join("layout")
    }

    pub(crate) fn stored(options: &Options) -> Result<Layout> {
        let remedy = "remove it, and make sure that pgdata has its links to other disks";
        never_fatal(files::load(&Layout::file(options), remedy)).map(Option::unwrap_or_default)
    }

    pub(crate) fn with_major(self, major: u32) -> Layout {
        Layout { major, ..self }
    }

    /// Where the database of another era has the content of a linked folder.
    pub(crate) fn place(&self, folder: &Path, era: Era) -> PathBuf {
        let inside =
            folder.strip_prefix(&self.pgdata).map(|it| era_folder(&self.pgdata, era).join(it));
        inside.unwrap_or_else(|_| era_folder(folder, era))
    }

    /// Like [`Layout::of`], with the links that an emptied or half moved data directory had.
    pub(crate) fn recall(options: &Options, major: u32) -> Result<Layout> {
        let mut layout = Layout::of(&options.pgdata, major)?;
        let stored = Layout::stored(options)?;
        if (&stored.pgdata, stored.major) == (&layout.pgdata, major) {
            layout.links = stored.links.into_iter().chain(layout.links).collect();
        }
        Ok(layout)
    }

    pub(crate) fn store(&self, options: &Options) -> Result<()> {
        // JSON has no paths that are not UTF-8.
        let Ok(json) = serde_json::to_vec(self) else { return Ok(()) };
        files::update(&Layout::file(options), &files::seal(&json))
    }

    /// What belongs to this server in the folder of a link. Major versions can share a tablespace.
    pub(crate) fn own_names(&self, link: &str, folder: &Path) -> Result<Vec<String>> {
        let (mut names, prefix) = (contents(folder)?, format!("PG_{}_", self.major));
        names.retain(|name| link == WAL || name.starts_with(&prefix));
        Ok(names)
    }

    /// Fails if the disk of a link is not there.
    pub(crate) fn check_complete(&self) -> Result<()> {
        for (link, folder) in &self.links {
            let is_empty = || {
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

    /// `pg_basebackup` and `pg_rewind` fail at a folder that they cannot read. `fsck` creates this
    /// one again if it needs it.
    pub(crate) fn remove_lost_and_found(&self) {
        for lost in self.links.values().chain([&self.pgdata, &self.pgdata.join(WAL)]) {
            let lost = lost.join(LOST);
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
        let is_left_out = |name: &str| [WAL, LOST].contains(&name) || name.starts_with("pgsql_tmp");
        let spaces = self.links.iter().filter(|(link, _)| *link != WAL).map(|(_, folder)| folder);
        spaces
            .chain([&self.pgdata])
            .try_for_each(|it| files::check_readable(it, depth, is_left_out))
    }

    /// A rewind also reads these files.
    pub(crate) fn check_wal_readable(&self) -> Result<()> {
        let inner = self.pgdata.join(WAL);
        let is_left_out = |name: &str| name == LOST || name.starts_with("pgsql_tmp");
        files::check_readable(self.links.get(WAL).unwrap_or(&inner), 1, is_left_out)
    }

    /// Fails at a folder of PostgreSQL in which no file may be created. The folders of the
    /// databases are not listed, because they can have millions of files.
    pub(crate) fn check_writable(&self) -> Result<()> {
        let is_foreign: fn(&str) -> bool = |name| !INNER.contains(&name);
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
    fn parts(&self) -> Result<Vec<(&Path, Vec<String>)>> {
        let outside = self.links.iter().filter(|(_, folder)| !folder.starts_with(&self.pgdata));
        let outside = outside.map(|(link, it)| Ok((it.as_path(), self.own_names(link, it)?)));
        outside.chain([contents(&self.pgdata).map(|names| (&*self.pgdata, names))]).collect()
    }

    pub(crate) fn has_files(&self) -> Result<bool> {
        Ok(self.parts()?.iter().any(|(_, names)| !names.is_empty()))
    }

    pub(crate) fn remove_files(&self) -> Result<()> {
        self.parts()?.iter().try_for_each(|(folder, names)| {
            names.iter().try_for_each(|name| files::clear(&folder.join(name)))
        })
    }

    /// Removes what an earlier copy has moved aside.
    pub(crate) fn remove_old_files(&self) -> Result<()> {
        self.parts()?.iter().try_for_each(|(folder, _)| files::remove(&old_folder(folder)))
    }

    /// Moves all files aside, where they form a complete data directory. It can be repeated after
    /// an interruption.
    pub(crate) fn move_to(&self, old_folder: impl Fn(&Path) -> PathBuf) -> Result<()> {
        for (folder, names) in self.parts()?.into_iter().filter(|(_, names)| !names.is_empty()) {
            let old = old_folder(folder);
            files::private_folder(&old)?;
            files::move_names(folder, &names, &old)?;
            tracing::info!("the old files are in {}", old.display());
        }
        let old = old_folder(&self.pgdata);
        let lacks_wal = files::exists(&old)? && !files::exists(&old.join(WAL))?;
        let is_link = |name: &str| old.join(name).is_symlink() || (name == WAL && lacks_wal);
        // A folder can belong to another tablespace on the primary by now.
        let mut links = Layout::of(&old, self.major)?.links;
        links.retain(|_, folder| self.links.values().any(|moved| moved == folder));
        links.extend(self.links.clone());
        for (link, folder) in links.iter().filter(|(link, _)| is_link(link)) {
            let inside = folder.strip_prefix(&self.pgdata).map(|rest| old.join(rest));
            files::link(&old.join(link), &inside.unwrap_or_else(|_| old_folder(folder)))?;
        }
        Ok(())
    }

    /// Moves up what `pg_basebackup` has written to a subfolder of each folder, and corrects the
    /// links in the `new` data directory.
    pub(crate) fn publish(&self, new: &Path) -> Result<()> {
        for (link, folder) in self.links.iter().filter(|(link, _)| new.join(link).is_symlink()) {
            // A primary of release 486c60c does not tell its links, so they have no subfolder.
            if !files::exists(&folder.join(NEW))? {
                continue;
            }
            files::move_tree(&folder.join(NEW), folder)?;
            files::link(&new.join(link), folder)?;
        }
        Ok(())
    }

    /// Moves the WAL to its own folder, if the operator's command has not put it there.
    pub(crate) fn link_wal(&self) -> Result<()> {
        let link = self.pgdata.join(WAL);
        let Some(folder) = self.links.get(WAL).filter(|_| !link.is_symlink()) else {
            return Ok(());
        };
        files::move_tree(&link, folder)?;
        files::link(&link, folder)
    }
}

/// Where the old content of a folder is kept: beside it if it can be renamed to there. Backups
/// leave out what has the name of temporary files.
pub(crate) fn old_folder(folder: &Path) -> PathBuf {
    let (beside, parent) = (files::with_suffix(folder, ".pgraft-old"), folder.join(".."));
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    let is_fixed = files::are_on_two_mounts(folder, &parent)
        || device(folder) != device(&parent)
        || rustix::fs::access(&parent, rustix::fs::Access::WRITE_OK).is_err();
    if is_fixed && files::exists(folder) != Ok(false) {
        folder.join(OLD).join("pgsql_tmp")
    } else {
        beside
    }
}

/// Where the content of a folder lies while it belongs to another era.
pub(crate) fn era_folder(folder: &Path, era: Era) -> PathBuf {
    match old_folder(folder) {
        inside if inside.starts_with(folder) => files::with_suffix(&inside, &format!(".{era}")),
        _ => files::with_suffix(folder, &format!(".pgraft-{era}")),
    }
}

/// The folder whose [`era_folder`] this is.
pub(crate) fn live_folder(shelf: &Path, era: Era) -> Option<PathBuf> {
    without_end(shelf, [format!("/{OLD}/pgsql_tmp.{era}"), format!(".pgraft-{era}")])
}

fn without_end(path: &Path, ends: [String; 2]) -> Option<PathBuf> {
    ends.iter().find_map(|end| path.to_str()?.strip_suffix(end)).map(PathBuf::from)
}

/// Moves the database of an era into the empty folders of the server. It can be repeated.
pub(crate) fn move_era_in(pgdata: &Path, era: Era) -> Result<()> {
    bring_back(pgdata, era_folder(pgdata, era), |folder| live_folder(folder, era))
}

/// The same for the files that a copy has moved aside.
pub(crate) fn bring_back_old(pgdata: &Path) -> Result<()> {
    let ends = || [format!("/{OLD}/pgsql_tmp"), ".pgraft-old".to_owned()];
    // A part is either still aside, or at home already. Otherwise its disk is not there.
    let old = old_folder(pgdata);
    for folder in Layout::of(&old, 0)?.links.into_values().filter(|it| !it.starts_with(&old)) {
        let home = without_end(&folder, ends());
        if !files::exists(&folder)? && home.is_some_and(|it| contents(&it) == Ok(Vec::new())) {
            return retryable(format!("{} is missing; mount its disk", folder.display()));
        }
    }
    bring_back(pgdata, old, |folder| without_end(folder, ends()))
}

fn bring_back(pgdata: &Path, main: PathBuf, home: impl Fn(&Path) -> Option<PathBuf>) -> Result<()> {
    let bring = |from: &Path, to: &Path| {
        if files::exists(from)? { files::move_tree(from, to) } else { Ok(()) }
    };
    for (link, folder) in Layout::of(&main, 0)?.links {
        if let Ok(inner) = folder.strip_prefix(&main) {
            files::link(&main.join(link), &pgdata.join(inner))?;
        } else if let Some(home) = home(&folder) {
            bring(&folder, &home).and_then(|()| files::link(&main.join(link), &home))?;
        }
    }
    for name in files::names(&main)?.iter().filter(|it| *it == OLD || is_fixed(pgdata, it)) {
        files::remove(&main.join(name))?;
    }
    bring(&main, pgdata)
}

/// Tells a folder from one with the same path on another computer, or in another container.
pub(crate) fn identity(folder: &Path) -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    folder.metadata().ok().map(|it| format!("{} {} {}", boot.trim(), it.dev(), it.ino()))
}

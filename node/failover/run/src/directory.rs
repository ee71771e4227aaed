//! Tells what a data directory contains, refuses one that pgraft must not use, and names the files
//! and folders that pgraft adds.
//!
//! `initdb` and base backups write to the subfolder [`NEW`], which is renamed to [`READY`] when it
//! is complete. Its content is then moved up. So a crash never leaves half a database that looks
//! whole.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::SystemTime;

use pgraft_failover::Timeline;
use pgraft_run_types::control::FOLDER;
pub(crate) use pgraft_run_types::fence::ABANDONED;

use crate::error::{AtPath, Result, fatal};
use crate::files::{self, LOST_AND_FOUND};

/// The subfolder that is being filled.
pub(crate) const NEW: &str = "pgraft.new";
/// The name of that subfolder once it is complete.
pub(crate) const READY: &str = "pgraft.ready";
/// The subfolder for replaced content that cannot be moved beside the data directory.
pub(crate) const OLD: &str = "pgraft.old";
pub(crate) const WAL: &str = "pg_wal";
/// The data directory is that of a delayed standby while this file exists.
pub(crate) const DELAY_SCHEDULE: &str = "pg_wal/pgraft.delayed/schedule";
/// The prefix of a folder, under pgraft's `data_dir`, that keeps WAL which a quorum had confirmed
/// and a rewind has removed.
pub(crate) const REMOVED_WAL: &str = "removed-wal-";

/// The folder in `data_dir` that keeps the WAL which a change to `timeline` has given up.
pub(crate) fn lost_wal_folder(timeline: Timeline) -> String {
    format!("{FOLDER}/lost-wal-{timeline}")
}

/// The names in a data directory, without pgraft's subfolders, `lost+found`, and folders that
/// cannot be moved. An empty `pg_wal` is left out, too: it only says where the WAL shall be.
pub(crate) fn contents(pgdata: &Path) -> Result<Vec<String>> {
    let mut names = files::names(pgdata)?;
    let lacks_wal = names.iter().any(|it| it == WAL) && contents(&pgdata.join(WAL))?.is_empty();
    names.retain(|it| {
        !([NEW, READY, OLD, LOST_AND_FOUND].contains(&&**it) || (it == WAL && lacks_wal))
    });
    names.retain(|name| !is_immovable(pgdata, name));
    Ok(names)
}

/// Whether this is a folder of another user, for example with keys, that can be neither moved nor
/// emptied. It stays in its place during a copy.
pub(crate) fn is_immovable(pgdata: &Path, name: &str) -> bool {
    fn is_foreign_and_read_only(folder: &Path) -> bool {
        let inner =
            || files::names(folder).unwrap_or_default().into_iter().map(|it| folder.join(it));
        folder.symlink_metadata().is_ok_and(|it| it.is_dir() && !files::is_ours(&it))
            && rustix::fs::access(folder, rustix::fs::Access::WRITE_OK).is_err()
            && inner().all(|it| !files::is_folder(&it) || is_foreign_and_read_only(&it))
    }
    let is_data = ["base", "global"].contains(&name) || name.to_lowercase().starts_with("pg_");
    !is_data && is_foreign_and_read_only(&pgdata.join(name))
}

/// Moves the content of [`READY`] up into the data directory, if there is any. It can be repeated.
pub(crate) fn move_ready_content_up(pgdata: &Path) -> Result<()> {
    let ready = pgdata.join(READY);
    for name in files::names(&ready)? {
        if name != LOST_AND_FOUND && !is_immovable(pgdata, &name) {
            files::move_tree(&ready.join(&name), &pgdata.join(name))?;
        }
    }
    if files::exists(&ready)? {
        // `initdb` and `pg_basebackup` grant group access only on folders that they create. So
        // the data directory takes its mode from one of those; PostgreSQL allows at most 0750.
        let mode = pgdata.join("global").metadata().at(pgdata)?.permissions().mode();
        files::set_mode(pgdata, mode & 0o750)?;
        files::remove(&ready)?;
    }
    Ok(())
}

/// Refuses a folder that is neither empty nor a data directory.
pub(crate) fn check_contents(pgdata: &Path) -> Result<()> {
    let names = contents(pgdata)?;
    if major_of(pgdata)?.is_some() || files::exists(&pgdata.join(READY))? {
        return Ok(());
    }
    match names.first() {
        Some(_) if files::exists(&pgdata.join("global/pg_control"))? => fatal(format!(
            "{}/PG_VERSION is missing or damaged; copy that file from another server",
            pgdata.display()
        )),
        Some(name) => fatal(format!(
            "--pgdata {} is no data directory of PostgreSQL, but it contains {name}; name a \
                 data directory or an empty folder",
            pgdata.display()
        )),
        None => Ok(()),
    }
}

/// Refuses a data directory that has left its cluster with `pgraft failover abandon`. A backup of
/// such a directory is accepted.
pub(crate) fn check_not_abandoned(pgdata: &Path) -> Result<()> {
    if !files::exists(&pgdata.join(ABANDONED))? || files::exists(&pgdata.join("backup_label"))? {
        return Ok(());
    }
    fatal(format!(
        "{} has abandoned its cluster, and may have commits of its own; found a new cluster from \
         it, or name an empty folder to have it copied",
        pgdata.display()
    ))
}

/// The major version that has written a data directory; `None` if there is none.
pub(crate) fn major_of(pgdata: &Path) -> Result<Option<u32>> {
    Ok(first_number(&files::text(&pgdata.join("PG_VERSION"))?))
}

/// Rewrites a damaged `PG_VERSION`. A running server does not notice the damage, but a rewind or a
/// base backup would pass it on to an intact server.
pub(crate) fn repair_version(pgdata: &Path, major: u32) -> Result<()> {
    let file = pgdata.join("PG_VERSION");
    let text = format!("{major}\n");
    let is_whole = files::read(&file).is_ok_and(|it| it.as_deref() == Some(text.as_bytes()));
    if !is_whole && files::exists(&pgdata.join("global/pg_control"))? {
        files::write(&file, text)?;
        tracing::warn!("{} was damaged, and is written again; check the disk", file.display());
    }
    Ok(())
}

/// When `pg_control` was last written.
pub(crate) fn control_file_mtime(pgdata: &Path) -> Result<Option<SystemTime>> {
    Ok(files::metadata(&pgdata.join("global/pg_control"))?.and_then(|it| it.modified().ok()))
}

pub(crate) fn first_number(text: &str) -> Option<u32> {
    text.split(|c: char| !c.is_ascii_digit()).find_map(|digits| digits.parse().ok())
}

//! Keeps a spare copy of the server's configuration files outside of its data directory, and
//! refreshes it periodically. After the loss of that directory, a restore needs the server's
//! `restore_command`, and must not use the backup's older `pg_hba.conf`.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pgraft_client::socket::resolved;
use pgraft_run_types::control::FOLDER;

use super::own_files;
use crate::directory::major_of;
use crate::error::Result;
use crate::files;
use crate::options::Options;

/// A larger file is a log or a program, and is not copied.
const BYTES_MAX: u64 = 1 << 20;

fn spare_folder(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("configuration")
}

/// The folder of the spare copy, if it exists and the data directory is lost.
pub(crate) fn folder_if_pgdata_lost(options: &Options) -> Result<Option<PathBuf>> {
    let is_needed = major_of(&options.pgdata)?.is_none() && files::exists(&spare_folder(options))?;
    Ok(is_needed.then(|| resolved(&spare_folder(options))))
}

/// Whether one of the three main configuration files is in the spare copy, but no longer in the
/// data directory.
pub(crate) fn has_lost_files(options: &Options) -> bool {
    let is_lost = |name| {
        modified_at(&spare_folder(options).join(name)).is_some()
            && modified_at(&options.pgdata.join(name)).is_none()
    };
    ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"].into_iter().any(is_lost)
}

/// Whether an essential part of the database itself is missing. That shows an accident, which can
/// also have removed any configuration file.
fn has_lost_data(pgdata: &Path) -> bool {
    let parts = ["base", "global/pg_control", "pg_wal", "pg_xact"];
    parts.into_iter().any(|it| modified_at(&pgdata.join(it)).is_none())
}

/// Restores the missing configuration files of a data directory that still has `PG_VERSION`, but
/// has lost a main configuration file or data. Without such a sign of an accident, a missing file
/// counts as deleted on purpose.
pub(crate) fn put_back(options: &Options) -> Result<()> {
    let (pgdata, spare) = (&options.pgdata, resolved(&spare_folder(options)));
    if major_of(pgdata)?.is_none() || !(has_lost_files(options) || has_lost_data(pgdata)) {
        return Ok(());
    }
    for name in own_files::mentioned(&spare, &options.postgres_options)? {
        let (from, to) = (spare.join(&name), pgdata.join(&name));
        if files::exists(&from)? && !files::exists(&to)? {
            tracing::warn!("{} is missing, and is taken from its last copy", to.display());
            files::create_private_folder(to.parent().unwrap_or(pgdata))?;
            files::replace(&to, |fresh| files::copy_tree(&from, fresh))?;
        }
    }
    Ok(())
}

/// The copied files and their folders, each with the time of its last change.
#[derive(Clone, Default)]
pub(crate) struct SpareCopy(Vec<(PathBuf, Option<SystemTime>)>);

fn modified_at(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|it| it.modified()).ok()
}

impl SpareCopy {
    /// Makes a new copy if a file has changed, unless the data directory looks damaged. `are_moved`
    /// says that `config_file`, `hba_file` and `ident_file` all name existing files. A main file
    /// that is missing from the data directory has then been moved, which is no damage.
    pub(crate) fn refresh(self, options: &Options, are_moved: bool) -> Result<SpareCopy> {
        let (pgdata, spare) = (&options.pgdata, spare_folder(options));
        let SpareCopy(known) = &self;
        // The list is empty until this process has made its first copy.
        if !known.is_empty() && known.iter().all(|(path, then)| modified_at(path) == *then) {
            return Ok(self);
        }
        let mut names = own_files::mentioned(pgdata, &options.postgres_options)?;
        names.retain(|it| {
            pgdata.join(it).symlink_metadata().is_ok_and(|it| !it.is_dir() && it.len() <= BYTES_MAX)
        });
        // The remains of a directory must not replace the good copy. `major_of` reads `PG_VERSION`.
        let is_damaged = major_of(pgdata)?.is_none()
            || has_lost_data(pgdata)
            || (!are_moved && has_lost_files(options));
        if is_damaged {
            return Ok(self);
        }
        // Watch each file and its parent folders, whose times reveal new files. The data directory
        // itself (the empty path) is left out, because it also changes for other reasons. The times
        // are taken before the copy, so a change during the copy leads to another one.
        let watched = names.iter().flat_map(|it| it.ancestors()).filter(|it| *it != Path::new(""));
        let copied =
            SpareCopy(watched.map(|it| (pgdata.join(it), modified_at(&pgdata.join(it)))).collect());
        names.retain(|it| files::open(&pgdata.join(it)).is_ok());
        files::replace(&spare, |fresh| {
            files::create_private_folder(fresh)?;
            names.iter().try_for_each(|name| {
                files::create_private_folder(fresh.join(name).parent().unwrap_or(fresh))?;
                files::copy_tree(&pgdata.join(name), &fresh.join(name))
            })
        })?;
        Ok(copied)
    }
}

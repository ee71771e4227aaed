//! A copy of the server's configuration files outside of its data directory. After the loss of that
//! directory, a restore needs its `restore_command`, and must not get the backup's rules for clients.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pgraft_run_types::control::FOLDER;

use super::own_files;
use crate::directory::major_of;
use crate::files;
use crate::options::Options;
use crate::trouble::Result;

/// A larger file is a log or a program.
const BYTES_MAX: u64 = 1 << 20;

fn folder(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("configuration")
}

/// The copy, if the data directory is lost.
pub(crate) fn substitute(options: &Options) -> Result<Option<PathBuf>> {
    let is_needed = major_of(&options.pgdata)?.is_none() && files::exists(&folder(options))?;
    Ok(is_needed.then(|| folder(options)))
}

/// Adds the files that the data directory has lost to the saved ones.
pub(crate) fn complete(options: &Options, saved: &Path) -> Result<()> {
    let spare = folder(options);
    if files::exists(&spare)? && !files::exists(saved)? {
        own_files::save_from(&spare, options, saved)?;
    }
    for name in files::names(&spare)?.iter().filter(|it| own_files::is_usual(it)) {
        if !files::exists(&saved.join(name))? {
            files::replace(&saved.join(name), |fresh| files::copy_tree(&spare.join(name), fresh))?;
        }
    }
    Ok(())
}

/// The copied files and their folders, each with the time of its last change.
#[derive(Clone, Default)]
pub(crate) struct Copied(Vec<(PathBuf, Option<SystemTime>)>);

fn changed(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|it| it.modified()).ok()
}

impl Copied {
    /// Makes a new copy if a file has changed, unless the data directory is being deleted.
    pub(crate) fn refresh(self, options: &Options) -> Result<Copied> {
        let (pgdata, spare) = (&options.pgdata, folder(options));
        if !self.0.is_empty() && self.0.iter().all(|(path, then)| changed(path) == *then) {
            return Ok(self);
        }
        let mut names = own_files::mentioned(pgdata, &options.postgres_options)?;
        names.retain(|it| {
            pgdata.join(it).symlink_metadata().is_ok_and(|it| !it.is_dir() && it.len() <= BYTES_MAX)
        });
        let is_lost = |name: &str| {
            changed(&spare.join(name)).is_some() && changed(&pgdata.join(name)).is_none()
        };
        if major_of(pgdata)?.is_none()
            || (!self.0.is_empty()
                && ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"].into_iter().any(is_lost))
        {
            return Ok(self);
        }
        let watched = names.iter().flat_map(|it| it.ancestors()).filter(|it| *it != Path::new(""));
        let copied =
            Copied(watched.map(|it| (pgdata.join(it), changed(&pgdata.join(it)))).collect());
        names.retain(|it| files::open(&pgdata.join(it)).is_ok());
        files::replace(&spare, |fresh| {
            files::private_folder(fresh)?;
            names.iter().try_for_each(|name| {
                files::private_folder(fresh.join(name).parent().unwrap_or(fresh))?;
                files::copy_tree(&pgdata.join(name), &fresh.join(name))
            })
        })?;
        Ok(copied)
    }
}

//! Reads files, and checks their permissions. A file counts as absent (`None` or empty) only if its
//! path does not exist. Each other error is returned, so that an I/O error is never taken for a
//! missing file.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustix::fs::{Access, access};

use crate::error::{AtPath, Error, Result, retryable};
use crate::steps;

/// The error of each read whose last attempt has failed, by its caller and its file.
static FAILING: Mutex<BTreeMap<(&Location<'_>, PathBuf), Error>> = Mutex::new(BTreeMap::new());

pub(super) fn is_absence(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Runs a read as a [step](crate::steps), which the status names if it hangs. Some callers go on
/// after an error, so each new error is also logged here.
#[track_caller]
fn read_step<T>(path: &Path, read: impl FnOnce() -> io::Result<T>) -> Result<Option<T>> {
    let result = steps::file(steps::READ, path, || unless_absent(path, read()));
    let attempt = (Location::caller(), path.to_owned());
    let failing = || FAILING.lock().unwrap_or_else(PoisonError::into_inner);
    match &result {
        Ok(_) => drop(failing().remove(&attempt)),
        Err(why) => {
            let previous = failing().insert(attempt, why.clone());
            if previous.as_ref() != Some(why) {
                tracing::info!("a read has failed: {why}");
            }
        }
    }
    result
}

fn unless_absent<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if is_absence(&error) => Ok(None),
        result => result.map(Some).at(path),
    }
}

/// The names in a folder; none if it does not exist.
#[track_caller]
pub(crate) fn names(folder: &Path) -> Result<Vec<String>> {
    let name = |it: io::Result<fs::DirEntry>| Ok(it?.file_name().to_string_lossy().into_owned());
    Ok(read_step(folder, || fs::read_dir(folder)?.map(name).collect())?.unwrap_or_default())
}

#[track_caller]
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    read_step(path, || fs::read(path))
}

/// The content of a file that must exist.
#[track_caller]
pub(crate) fn required(path: &Path) -> Result<Vec<u8>> {
    read(path)?.map_or_else(|| retryable(format!("{} is missing", path.display())), Ok)
}

/// The text of a file; empty if it does not exist.
#[track_caller]
pub(crate) fn text(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&read(path)?.unwrap_or_default()).into_owned())
}

#[track_caller]
pub(crate) fn open(path: &Path) -> Result<Option<File>> {
    read_step(path, || File::open(path))
}

/// Follows links.
#[track_caller]
pub(crate) fn metadata(path: &Path) -> Result<Option<Metadata>> {
    read_step(path, || fs::metadata(path))
}

#[track_caller]
pub(crate) fn exists(path: &Path) -> Result<bool> {
    Ok(metadata(path)?.is_some())
}

/// The text of a link; `None` if the path is no link.
#[track_caller]
pub(crate) fn link_text(path: &Path) -> Result<Option<PathBuf>> {
    let read = || fs::symlink_metadata(path)?.is_symlink().then(|| fs::read_link(path)).transpose();
    Ok(read_step(path, read)?.flatten())
}

/// Fails at the first file or folder that cannot be opened, down to this depth. Links are not
/// followed, and `is_left_out` gets each name.
pub(crate) fn check_readable(path: &Path, depth: u32, is_left_out: fn(&str) -> bool) -> Result<()> {
    let Some(found) = unless_absent(path, fs::symlink_metadata(path))? else { return Ok(()) };
    if found.is_dir() && depth > 0 {
        for entry in unless_absent(path, fs::read_dir(path))?.into_iter().flatten() {
            let name = entry.at(path)?.file_name();
            if !is_left_out(&name.to_string_lossy()) {
                check_readable(&path.join(name), depth - 1, is_left_out)?;
            }
        }
    } else if found.is_dir() || found.is_file() {
        unless_absent(path, File::open(path))?;
    }
    Ok(())
}

/// Fails at the first folder in which no file may be created, down to this depth. Only `path`
/// itself is followed if it is a link, and `is_left_out` gets each name.
pub(crate) fn check_writable(path: &Path, depth: u32, is_left_out: fn(&str) -> bool) -> Result<()> {
    if !unless_absent(path, fs::metadata(path))?.is_some_and(|it| it.is_dir()) {
        return Ok(());
    }
    if let Err(why) = access(path, Access::WRITE_OK | Access::EXEC_OK)
        && !is_absence(&why.into())
    {
        return retryable(format!("{} cannot be written: {why}", path.display()));
    }
    if depth > 0 {
        for entry in unless_absent(path, fs::read_dir(path))?.into_iter().flatten() {
            let entry = entry.at(path)?;
            if entry.file_type().is_ok_and(|it| it.is_dir())
                && !is_left_out(&entry.file_name().to_string_lossy())
            {
                check_writable(&entry.path(), depth - 1, is_left_out)?;
            }
        }
    }
    Ok(())
}

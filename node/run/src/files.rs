//! Small operations on files, with errors that name the path.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use crate::trouble::{At, Result};

/// The names in a folder; none if it does not exist.
pub(crate) fn names(folder: &Path) -> Result<Vec<String>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.at(folder)?,
    };
    entries.map(|entry| Ok(entry.at(folder)?.file_name().to_string_lossy().into_owned())).collect()
}

/// Replaces the content of a file, and syncs it and its folder.
pub(crate) fn write(path: &Path, content: &str) -> Result<()> {
    let fresh = with_suffix(path, ".tmp");
    let mut file = File::create(&fresh).at(&fresh)?;
    file.write_all(content.as_bytes()).and_then(|()| file.sync_all()).at(&fresh)?;
    rename(&fresh, path)
}

/// Renames, and syncs the folder of the new name.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).at(from)?;
    sync(to.parent().unwrap_or(to))
}

pub(crate) fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).at(path)
}

/// Removes a file, or a folder with its content, if it exists.
pub(crate) fn remove(path: &Path) -> Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path).at(path),
        Ok(_) => fs::remove_file(path).at(path),
        Err(_) => Ok(()),
    }
}

/// Creates a folder that only this user can enter, if it does not exist.
pub(crate) fn private_folder(path: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).at(path)
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut text = path.as_os_str().to_owned();
    text.push(suffix);
    text.into()
}

/// The bytes of all files below a path. Links are not followed, and files that vanish do not count.
pub(crate) fn size(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => {
            fs::read_dir(path).into_iter().flatten().flatten().map(|it| size(&it.path())).sum()
        }
        found => found.map_or(0, |found| found.len()),
    }
}

/// The available and the total bytes of the file system in which a path lies, or would lie.
pub(crate) fn space(path: &Path) -> Result<(u64, u64)> {
    let existing = path.ancestors().find(|above| above.exists()).unwrap_or(path);
    let found = rustix::fs::statvfs(existing).map_err(io::Error::from).at(existing)?;
    Ok((found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize))
}

/// Does slow work on another thread, so that pulses go on.
pub(crate) async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("the work does not panic")
}

/// A size for people.
pub(crate) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1 << 20))
}

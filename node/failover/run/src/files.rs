//! Crash-safe operations on files, with errors that name the path.
//!
//! Each change is on disk when its function returns, unless the function says otherwise.
//! [`replace`] and its users write under a temporary name and then rename, so after a power cut a
//! file is whole or unchanged. Each change is registered as a [step](crate::steps), so that the
//! status can name one that hangs. Changes block, and must not run on the thread of the event loop.
//!
//! `write` is the usual way to store a file, and `update` and `stream` are variants of it.
//! `overwrite`, `rewrite`, `write_at`, `zero_from` and `append` change a file in place, so a power
//! cut can leave a part of their change.

mod in_memory;
mod reading;
mod sealed;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

pub(crate) use self::in_memory::InMemory;
pub(crate) use self::reading::{
    check_readable, check_writable, exists, link_text, metadata, names, open, read, required, text,
};
pub(crate) use self::sealed::{SEAL_BYTES, load, seal, store, unseal};
use crate::error::{AtPath, Result};
use crate::{scope, steps};

/// The folder that a file system has at its top.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// Gives a finished file, link or folder its name. Its content reaches the disk first.
#[track_caller]
pub(crate) fn install(temporary: &Path, path: &Path) -> Result<()> {
    steps::file("move", temporary, || {
        sync_tree(temporary)?;
        rename(temporary, path)
    })
}

/// Replaces a file or link by what `fill` creates at the path that it gets. A folder is replaced,
/// too, but after a power cut it can be missing.
#[track_caller]
pub(crate) fn replace(path: &Path, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    steps::file("write", path, || {
        let temporary = with_suffix(path, ".tmp");
        remove(&temporary)?;
        let replaced = fill(&temporary).and_then(|()| {
            if is_folder(path) || is_folder(&temporary) {
                discard(path)?;
            }
            install(&temporary, path)
        });
        replaced.inspect_err(|_| drop(remove(&temporary)))
    })
}

/// Like [`write()`], unless the file has this content.
#[track_caller]
pub(crate) fn update(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) { Ok(()) } else { write(path, content) }
}

/// Replaces the content of a file. A link to it stays a link. A readable file keeps its mode and
/// its group.
#[track_caller]
pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    replace(&path, |temporary| {
        let mut file = File::create(temporary).at(temporary)?;
        if let Ok(old) = File::open(&path).and_then(|readable| readable.metadata()) {
            copy_group_and_mode(temporary, &old)?;
        } else if let Some(Ok(folder)) = path.parent().map(fs::metadata) {
            // As in PostgreSQL, the group may read a new file if it may read the folder. A backup
            // by another user of the group needs that.
            file.set_permissions(fs::Permissions::from_mode(folder.mode() & 0o640))
                .at(temporary)?;
        }
        file.write_all(content.as_ref()).at(temporary)
    })
}

/// Replaces a file by what `fill` writes, which may be more than fits into the memory.
#[track_caller]
pub(crate) fn stream(path: &Path, fill: impl FnOnce(&mut File) -> Result<()>) -> Result<()> {
    replace(path, |temporary| fill(&mut File::create(temporary).at(temporary)?))
}

/// Writes at the beginning of a file, which needs no free space if the file exists.
#[track_caller]
pub(crate) fn overwrite(path: &Path, content: &[u8]) -> Result<()> {
    steps::file("write", path, || match File::options().write(true).open(path) {
        Ok(file) => file.write_all_at(content, 0).and_then(|()| file.sync_data()).at(path),
        Err(_) => write(path, content),
    })
}

/// Tests a disk: writes and syncs `file`. If that is `None`, an unlinked file is created in the
/// folder first. A disk that is only full counts as working.
#[track_caller]
pub(crate) fn probe(folder: &Path, file: &mut Option<File>) -> Result<()> {
    // Backups leave out such a name, if a crash leaves it behind.
    let path = folder.join("pgsql_tmp.pgraft");
    let create = || File::create(&path).and_then(|new| fs::remove_file(&path).map(|()| new));
    let mut write = || {
        // The file is put back only after a success, so the probe after a failure gets a new one.
        let open = file.take().map_or_else(create, Ok)?;
        open.write_all_at(b"probe\n", 0)
            .and_then(|()| open.sync_data())
            .map(|()| *file = Some(open))
    };
    steps::file("write", &path, || match write() {
        Err(it) if matches!(it.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
        written => written.at(folder),
    })
}

/// Writes into a file of a fixed length, which is created if necessary.
#[track_caller]
pub(crate) fn write_at(path: &Path, length: u64, offset: u64, content: &[u8]) -> Result<()> {
    steps::file("write", path, || {
        if !exists(path)? {
            replace(path, |temporary| {
                File::create(temporary).and_then(|it| it.set_len(length)).at(temporary)
            })?;
        }
        let file = File::options().write(true).open(path).at(path)?;
        file.write_all_at(content, offset).and_then(|()| file.sync_data()).at(path)
    })
}

/// Replaces the end of a file by zeros. It does not sync, so a power cut can undo the change, or
/// leave the file shorter.
#[track_caller]
pub(crate) fn zero_from(path: &Path, offset: u64) -> Result<()> {
    steps::file("write", path, || {
        let file = File::options().write(true).open(path).at(path)?;
        let length = file.metadata().at(path)?.len();
        file.set_len(offset).and_then(|()| file.set_len(length)).at(path)
    })
}

/// Appends to a file, which is created if necessary. It does not sync.
#[track_caller]
pub(crate) fn append(path: &Path, content: &[u8]) -> Result<()> {
    steps::file("write", path, || {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(content)).at(path)
    })
}

/// Renames an empty file, such as one in `archive_status`, or else creates `to`. A power cut may
/// undo this.
#[track_caller]
pub(crate) fn rename_or_create(from: &Path, to: &Path) -> Result<()> {
    steps::file("write", to, || fs::rename(from, to).or_else(|_| File::create(to).map(drop)).at(to))
}

/// Sets the permissions. It does not sync.
#[track_caller]
pub(crate) fn set_mode(path: &Path, mode: u32) -> Result<()> {
    steps::file("change", path, || {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).at(path)
    })
}

/// Copies a file, a link, or a folder with its content. It does not sync, because it is meant to
/// fill the temporary path of [`replace`], which does.
#[track_caller]
pub(crate) fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    steps::file("copy", from, || {
        let found = fs::symlink_metadata(from).at(from)?;
        if found.is_symlink() {
            return symlink(fs::read_link(from).at(from)?, to).at(to);
        } else if found.is_dir() {
            fs::create_dir(to).at(to)?;
            for entry in fs::read_dir(from).at(from)? {
                let name = entry.at(from)?.file_name();
                copy_tree(&from.join(&name), &to.join(name))?;
            }
        } else if !found.is_file() {
            // Sockets, pipes and devices are left out.
            return Ok(());
        } else {
            fs::copy(from, to).at(from)?;
            File::open(to).and_then(|file| file.set_modified(found.modified()?)).at(to)?;
        }
        copy_group_and_mode(to, &found)?;
        if is_ours(&found) { Ok(()) } else { set_mode(to, mode_as_owner(to, &found)) }
    })
}

/// Whether the user of this process owns the file.
pub(crate) fn is_ours(found: &fs::Metadata) -> bool {
    found.uid() == rustix::process::geteuid().as_raw()
}

/// The mode for our copy of another user's file. PostgreSQL accepts a private key that the group
/// can read only if root owns it. The copy belongs to us, so a key gets the mode 0600.
fn mode_as_owner(copy: &Path, original: &fs::Metadata) -> u32 {
    let has_key = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains("PRIVATE KEY-----");
    let is_key = copy.extension().is_some_and(|it| it == "key")
        || (original.len() < 1 << 20 && fs::read(copy).is_ok_and(has_key));
    let mode = original.mode() & 0o777;
    // The owner may read and write, and may execute if the group could.
    if is_key && original.is_file() { 0o600 } else { mode | 0o600 | ((mode << 3) & 0o100) }
}

/// Replaces the content of a file in place, for a folder in which no temporary file can be created.
/// A power cut can leave a part.
#[track_caller]
pub(crate) fn rewrite(path: &Path, content: &[u8]) -> Result<()> {
    steps::file("write", path, || fs::write(path, content).at(path).and_then(|()| sync(path)))
}

fn copy_group_and_mode(path: &Path, original: &fs::Metadata) -> Result<()> {
    let _not_our_group = chown(path, None, Some(original.gid()));
    fs::set_permissions(path, original.permissions()).at(path)
}

/// Renames something whose content is on disk.
#[track_caller]
pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    steps::file("move", from, || {
        fs::rename(from, to).at(from)?;
        sync_parent(to)?;
        if from.parent() == to.parent() { Ok(()) } else { sync_parent(from) }
    })
}

/// Like [`move_tree`] for each name in a folder, but the two folders are synced only once.
#[track_caller]
pub(crate) fn move_names(from: &Path, names: &[String], to: &Path) -> Result<()> {
    for name in names {
        let (from, to) = (from.join(name), to.join(name));
        steps::file("move", &from, || {
            let is_moved = !to.is_dir() && fs::rename(&from, &to).is_ok();
            if is_moved { Ok(()) } else { move_tree(&from, &to) }
        })?;
    }
    sync(to).and_then(|()| sync(from))
}

/// Like [`rename`], also between disks. A folder is merged into one that exists, and a mount point
/// is only emptied.
#[track_caller]
pub(crate) fn move_tree(from: &Path, to: &Path) -> Result<()> {
    steps::file("move", from, || {
        let must_merge = is_folder(from) && to.is_dir();
        if !must_merge {
            // A rename fails between disks and for a mount point. The empty arms go on below, and
            // move the content piece by piece.
            match fs::rename(from, to) {
                Err(it)
                    if matches!(it.kind(), ErrorKind::CrossesDevices | ErrorKind::ResourceBusy) => {
                }
                // A mount point can also give this error, because the rename checks the permissions
                // of the folder that is hidden beneath it.
                Err(it) if it.kind() == ErrorKind::PermissionDenied && is_folder(from) => {}
                renamed => return renamed.at(from).and(sync_parent(to)).and(sync_parent(from)),
            }
        }
        if is_folder(from) {
            create_private_folder(to)?;
            let names =
                Vec::from_iter(names(from)?.into_iter().filter(|name| name != LOST_AND_FOUND));
            move_names(from, &names, to)?;
        } else {
            replace(to, |temporary| copy_tree(from, temporary))?;
        }
        clear(from)
    })
}

/// Like [`remove`], but a mount point is only emptied.
#[track_caller]
pub(crate) fn clear(path: &Path) -> Result<()> {
    steps::file("remove", path, || {
        let removed = fs::remove_dir(path);
        let is_mount_point = removed.is_err_and(|error| error.kind() == ErrorKind::ResourceBusy);
        if is_mount_point {
            let mut names = names(path)?.into_iter().filter(|name| name != LOST_AND_FOUND);
            return names.try_for_each(|name| remove(&path.join(name)));
        }
        remove(path).and(sync_parent(path))
    })
}

/// Creates or changes a link.
#[track_caller]
pub(crate) fn link(path: &Path, target: &Path) -> Result<()> {
    replace(path, |temporary| symlink(target, temporary).at(temporary))
}

/// Removes a folder, and fails unless it is empty. It does not sync.
#[track_caller]
pub(crate) fn remove_empty(folder: &Path) -> Result<()> {
    steps::file("remove", folder, || fs::remove_dir(folder).at(folder))
}

/// Whether a rename between two folders would cross mounts. It tries a name that does not exist:
/// Linux compares the mounts before it looks for the file.
pub(crate) fn are_on_two_mounts(one: &Path, other: &Path) -> bool {
    let absent = format!("pgraft.{}", random());
    fs::rename(one.join(&absent), other.join(&absent))
        .is_err_and(|it| it.kind() == ErrorKind::CrossesDevices)
}

pub(crate) fn is_folder(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

fn sync_tree(path: &Path) -> Result<()> {
    if is_folder(path) {
        fs::read_dir(path).at(path)?.try_for_each(|entry| sync_tree(&entry.at(path)?.path()))?;
    }
    // A link cannot be synced by itself. The sync of its folder covers it.
    if path.is_symlink() { Ok(()) } else { sync(path) }
}

fn sync_parent(path: &Path) -> Result<()> {
    sync(path.parent().filter(|it| *it != Path::new("")).unwrap_or(Path::new(".")))
}

#[track_caller]
pub(crate) fn sync(path: &Path) -> Result<()> {
    steps::file("sync", path, || File::open(path).and_then(|file| file.sync_all()).at(path))
}

/// Removes a file, or a folder with its content, if it exists.
#[track_caller]
pub(crate) fn remove(path: &Path) -> Result<()> {
    let found = match fs::symlink_metadata(path) {
        Err(error) if reading::is_absence(&error) => return Ok(()),
        found => found.at(path)?,
    };
    steps::file("remove", path, || {
        if found.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.at(path)?;
        sync_parent(path)
    })
}

/// Like [`remove`], but a power cut leaves no part of a folder under its name.
#[track_caller]
pub(crate) fn discard(path: &Path) -> Result<()> {
    let remains = with_suffix(path, ".removed");
    remove(&remains)?;
    if is_folder(path) {
        rename(path, &remains)?;
    }
    remove(path)?;
    remove(&remains)
}

/// Creates a folder that only this user can enter, if it does not exist.
#[track_caller]
pub(crate) fn create_private_folder(path: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let missing: Vec<&Path> = path.ancestors().take_while(|folder| !folder.exists()).collect();
    if path.is_dir() {
        return Ok(());
    }
    steps::file("create", path, || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).at(path)?;
        missing.into_iter().try_for_each(sync_parent)
    })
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

pub(crate) struct DiskSpace {
    /// It is `u64::MAX` on a file system that reports no sizes, which must not count as full.
    pub(crate) free_bytes: u64,
    /// It is 0 on a file system that reports no sizes.
    pub(crate) total_bytes: u64,
}

impl DiskSpace {
    fn of(found: &rustix::fs::StatVfs) -> DiskSpace {
        let total_bytes = found.f_blocks * found.f_frsize;
        let free_bytes = if total_bytes == 0 { u64::MAX } else { found.f_bavail * found.f_frsize };
        DiskSpace { free_bytes, total_bytes }
    }
}

/// The space of the file system in which a path lies, or would lie.
pub(crate) fn space(path: &Path) -> Result<DiskSpace> {
    let existing = path.ancestors().find(|above| above.exists()).unwrap_or(path);
    let found = rustix::fs::statvfs(existing).map_err(io::Error::from).at(existing)?;
    Ok(DiskSpace::of(&found))
}

/// Whether a file system lacks this number of bytes, or has hardly a free inode.
pub(crate) fn is_full(path: &Path, bytes: u64) -> Result<bool> {
    let found = rustix::fs::statvfs(path).map_err(io::Error::from).at(path)?;
    // A file system without a fixed number of inodes reports `f_files` as 0.
    Ok(DiskSpace::of(&found).free_bytes < bytes || (found.f_files > 0 && found.f_favail < 100))
}

/// A file or a folder that is removed when this is dropped, also if its work is canceled.
pub(crate) struct TempPath {
    path: PathBuf,
    /// The work that has created the path does not count as ended before the removal.
    owner: scope::WorkToken,
}

impl TempPath {
    pub(crate) fn at(path: &Path) -> TempPath {
        TempPath { path: path.to_owned(), owner: scope::current() }
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        scope::clean_up(self.owner.clone(), move || {
            remove(&path).unwrap_or_else(|why| tracing::warn!("a temporary file stays: {why}"));
        });
    }
}

/// A random number, for names and identities.
pub(crate) fn random() -> u64 {
    getrandom::u64().expect("Linux has random numbers")
}

/// Formats a size for messages, rounded up.
pub(crate) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_its_mode_and_its_links_and_survives_a_failure() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| folder.path().join(name));
        write(&file, "old").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o604)).unwrap();
        symlink("file", &link).unwrap();
        write(&link, "new").unwrap();
        assert!(link.is_symlink() && fs::metadata(&file).unwrap().mode() & 0o777 == 0o604);
        let fails =
            |temporary: &Path| write(temporary, "half").and(crate::error::retryable("full"));
        assert!(replace(&file, fails).is_err());
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(names(folder.path()).unwrap().len(), 2);
    }

    #[test]
    fn a_copy_replaces_a_whole_folder() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| folder.path().join(name));
        create_private_folder(&from.join("inner")).unwrap();
        symlink("absent", from.join("inner/link")).unwrap();
        create_private_folder(&to.join("old")).unwrap();
        replace(&to, |temporary| copy_tree(&from, temporary)).unwrap();
        assert_eq!(names(&to).unwrap(), ["inner"]);
        assert_eq!(fs::read_link(to.join("inner/link")).unwrap(), Path::new("absent"));
        assert_eq!(names(folder.path()).unwrap().len(), 2);
    }

    #[test]
    fn a_file_system_that_reports_no_sizes_is_not_full() {
        let mut found = rustix::fs::statvfs(tempfile::tempdir().unwrap().path()).unwrap();
        for (blocks, free_bytes) in [(0, u64::MAX), (100, 0)] {
            (found.f_blocks, found.f_bavail) = (blocks, 0);
            assert_eq!(DiskSpace::of(&found).free_bytes, free_bytes);
        }
    }
}

//! Saves a server's *own files* before a rewind or a base backup replaces them with the primary's,
//! and puts them back afterwards. These files in the data directory are of two kinds:
//!
//! * The *usual* files are at its top, and have a suffix such as `.conf` or `.key`.
//! * The *named* files are the log, and all other paths that the settings mention.
//!
//! For example, `server.key` is saved as `saved/server.key`, and a script `bin/push` from
//! `archive_command` as `saved/named/bin/push`. The file `saved/list` has all named paths, also
//! those that do not exist here, so that the primary's files at these paths can be removed.
//!
//! `files::replace` lets a closure fill a temporary path, `fresh`, and then renames that. An
//! *immovable* folder belongs to another user, so its files are rewritten in place instead.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft_client::socket::resolved;
use pgraft_run_types::control::FOLDER;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::directory::is_immovable;
use crate::error::{AtPath, Result, never_fatal, retryable};
use crate::files;
use crate::layout::{Layout, SHARED};
use crate::options::Options;

/// Files with these suffixes are saved even if no setting names them.
const USUAL_SUFFIXES: [&str; 6] = [".conf", "conf.d", ".key", ".crt", ".pem", ".crl"];
/// In the folder of the saved files: the list of the named ones, and their copies.
const LIST: &str = "list";
const NAMED: &str = "named";

/// Collects the paths that the configuration mentions. Any word of a setting can be a path, also in
/// a command or in the setting of an extension.
struct PathFinder<'a> {
    pgdata: &'a Path,
    /// The files that have been scanned. This ends a circle of includes.
    scanned: BTreeSet<PathBuf>,
    /// The paths, relative to the data directory.
    found: BTreeSet<PathBuf>,
    /// The last error of a read. The scan goes on after it.
    result: Result<()>,
}

impl PathFinder<'_> {
    /// Scans a configuration file, or the usual files of a folder, with all that they include.
    fn scan_file(&mut self, path: &Path) {
        if !self.scanned.insert(resolved(path)) {
            return;
        }
        self.add_path(path);
        // PostgreSQL cannot use what this user must not read.
        if access(path, Access::READ_OK) == Err(Errno::ACCESS) {
            return;
        }
        // A folder has no text, and a file has no names, so only one of the loops below runs.
        let text = if path.is_file() { files::text(path) } else { Ok(String::new()) };
        let (text, names) = match text.and_then(|text| Ok((text, files::names(path)?))) {
            Ok(both) => both,
            Err(why) => return self.result = Err(why),
        };
        for name in names.iter().filter(|it| is_usual(it)) {
            self.scan_file(&path.join(name));
        }
        for line in text.lines() {
            self.scan_line(line, path.parent().unwrap_or(path));
        }
    }

    /// Scans a setting, an option, or a line of `pg_hba.conf`, in which `@` includes a file. An
    /// included path is relative to `folder`, and any other to the data directory.
    fn scan_line(&mut self, line: &str, folder: &Path) {
        let line = line.trim().trim_start_matches("--");
        let Some((name, value)) = line.split_once([' ', '\t', '=', '\'']) else { return };
        let (name, value) = (name.to_lowercase(), value.trim_start_matches([' ', '\t', '=']));
        if name.starts_with('#') {
            return;
        }
        // `first` is the value as one path, which may contain spaces, without quotes and comment.
        let quoted = value.split(['\'', '"']).find(|text| !text.is_empty()).unwrap_or_default();
        let first = quoted.split(" #").next().unwrap_or_default().trim();
        if name.starts_with("include") {
            self.scan_file(&folder.join(first));
        } else if ["config", "hba", "ident"]
            .iter()
            .any(|it| name.replace('-', "_").ends_with(&format!("{it}_file")))
        {
            self.scan_file(&self.pgdata.join(first));
        }
        // Any other word counts as a path if such a file exists.
        for word in value.split([' ', '\t', '\'', '"', '=', ',', ';', '<', '>']).chain([first]) {
            let path = self.pgdata.join(word.trim_start_matches("$PGDATA/"));
            match word.strip_prefix('@') {
                Some(list) if !folder.join(list).is_dir() => self.scan_file(&folder.join(list)),
                _ if path.metadata().is_ok() => self.add_path(&path),
                _ => {}
            }
        }
    }

    /// Adds a path and the links that lead to it, if they are in the data directory and are neither
    /// pgraft's files nor part of the database.
    fn add_path(&mut self, path: &Path) {
        let links = path.ancestors().filter(|above| above.is_symlink());
        let links = links.filter_map(|it| Some(resolved(it.parent()?).join(it.file_name()?)));
        for path in links.chain([resolved(path)]) {
            let Ok(inner) = path.strip_prefix(self.pgdata) else { continue };
            let top = inner.iter().next().and_then(|top| top.to_str());
            // `SHARED` lists the names of PostgreSQL's data, such as `base` and `pg_wal`.
            let is_own =
                |top: &str| !top.starts_with("pgraft.") && !SHARED.split(' ').any(|it| it == top);
            if top.is_some_and(is_own) && inner.to_str().is_some() {
                self.found.insert(inner.to_owned());
            }
        }
    }
}

fn is_usual(name: &str) -> bool {
    USUAL_SUFFIXES.iter().any(|end| name.ends_with(end))
}

/// The paths in the data directory that the configuration mentions. An included file is listed even
/// if it does not exist.
pub(super) fn mentioned(pgdata: &Path, options: &[std::ffi::OsString]) -> Result<Vec<PathBuf>> {
    let mut finder =
        PathFinder { pgdata, scanned: BTreeSet::new(), found: BTreeSet::new(), result: Ok(()) };
    finder.scan_file(pgdata);
    // This is the default of `log_directory`, which no file needs to mention.
    finder.add_path(&pgdata.join("log"));
    options.iter().for_each(|option| finder.scan_line(&option.to_string_lossy(), pgdata));
    finder.result.map(|()| Vec::from_iter(finder.found))
}

/// The named files: the outermost [`mentioned`] paths, without the usual files that exist, and
/// without folders that contain a tablespace or the WAL.
fn named(pgdata: &Path, options: &[std::ffi::OsString]) -> Result<Vec<PathBuf>> {
    let links = Layout::without_major(pgdata)?.links;
    let has_data = |it: &PathBuf| links.values().any(|folder| folder.starts_with(pgdata.join(it)));
    let mut found =
        Vec::from_iter(mentioned(pgdata, options)?.into_iter().filter(|it| !has_data(it)));
    // The paths are sorted, so the content of a folder follows it directly.
    found.dedup_by(|inner, outer| inner.starts_with(outer));
    let is_saved_as_usual = |top: &std::ffi::OsStr| {
        is_usual(&top.to_string_lossy()) && pgdata.join(top).metadata().is_ok()
    };
    found.retain(|path| !path.iter().next().is_some_and(is_saved_as_usual));
    Ok(found)
}

fn copy_usual(from: &Path, to: &Path) -> Result<()> {
    files::names(from)?.iter().filter(|name| is_usual(name)).try_for_each(|name| {
        if is_immovable(to, name) {
            return put_in_place(&from.join(name), &to.join(name));
        }
        files::replace(&to.join(name), |fresh| files::copy_tree(&from.join(name), fresh))
    })
}

/// The folder of the saved files.
pub(crate) fn saved_folder(options: &Options) -> PathBuf {
    options.data_dir.join(FOLDER).join("saved")
}

/// Calls `visit` for each own file whose folder can be changed.
fn for_each_own_file(options: &Options, visit: impl Fn(&Path) -> Result<()>) -> Result<()> {
    let pgdata = &options.pgdata;
    let usual = files::names(pgdata)?.into_iter().filter(|it| is_usual(it)).map(PathBuf::from);
    let mut paths = Vec::from_iter(
        usual.chain(named(pgdata, &options.postgres_options)?).map(|it| pgdata.join(it)),
    );
    while let Some(path) = paths.pop() {
        let can_change = access(path.parent().unwrap_or(pgdata), Access::WRITE_OK).is_ok();
        if files::is_folder(&path) {
            paths.extend(files::names(&path).unwrap_or_default().iter().map(|it| path.join(it)));
        } else if can_change && path.is_file() && !path.is_symlink() {
            visit(&path)?;
        }
    }
    Ok(())
}

/// `pg_rewind` fails halfway at a file that it cannot write, so such files are replaced by copies.
pub(crate) fn make_writable(options: &Options) -> Result<()> {
    for_each_own_file(options, |path| match access(path, Access::WRITE_OK) {
        Ok(()) => Ok(()),
        Err(_) => files::replace(path, |fresh| {
            files::copy_tree(path, fresh)?;
            files::set_mode(fresh, fresh.metadata().at(fresh)?.mode() | 0o200)
        }),
    })
}

/// Moves an unreadable file out of the data directory. PostgreSQL cannot use it and it cannot be
/// copied, but a rewind would delete it.
fn move_if_unreadable(options: &Options, path: &Path) -> Result<()> {
    if access(path, Access::READ_OK).is_ok() {
        return Ok(());
    }
    let folder = options.data_dir.join(FOLDER).join("unreadable");
    let name = path.file_name().unwrap_or_default();
    let to = files::with_suffix(&folder.join(name), &format!(".{:x}", files::random()));
    match files::create_private_folder(&folder).and_then(|()| files::rename(path, &to)) {
        Ok(()) => tracing::warn!("{} is unreadable, and is now {}", path.display(), to.display()),
        // `copy_usual` would fail at this file, whereas an unreadable named file is skipped.
        Err(why) if is_usual(&name.to_string_lossy()) => {
            return retryable(format!("{why}; make this file readable, or move it away"));
        }
        Err(why) => tracing::warn!("an unreadable file cannot be moved: {why}"),
    }
    Ok(())
}

/// Overwrites the files in an immovable folder with their saved content. A rewind cannot create or
/// delete files there, so only the content of writable files can have changed.
fn put_in_place(copy: &Path, path: &Path) -> Result<()> {
    if files::is_folder(copy) {
        return files::names(copy)?
            .iter()
            .try_for_each(|it| put_in_place(&copy.join(it), &path.join(it)));
    } else if copy.is_symlink() || !copy.is_file() || access(path, Access::WRITE_OK).is_err() {
        return Ok(());
    }
    let content = files::required(copy)?;
    if files::required(path).is_ok_and(|it| it == content) {
        Ok(())
    } else {
        files::rewrite(path, &content)
    }
}

/// Like `save_from` for this server's data directory, but first moves unreadable files out of it.
pub(crate) fn save(options: &Options, to: &Path) -> Result<()> {
    for_each_own_file(options, |path| move_if_unreadable(options, path))?;
    save_from(&options.pgdata, options, to)
}

/// Copies the own files of `pgdata` into the folder `to`, which appears only when it is complete.
pub(crate) fn save_from(pgdata: &Path, options: &Options, to: &Path) -> Result<()> {
    files::replace(to, |fresh| {
        files::create_private_folder(fresh)?;
        copy_usual(pgdata, fresh)?;
        let named = named(pgdata, &options.postgres_options)?;
        for name in named.iter().filter(|name| pgdata.join(name).symlink_metadata().is_ok()) {
            let copy = fresh.join(NAMED).join(name);
            files::create_private_folder(copy.parent().unwrap_or(fresh))?;
            copy_newest(&pgdata.join(name), &copy, files::copy_tree)?;
        }
        files::store(&fresh.join(LIST), &named)
    })
}

/// Copies a file or a folder. A folder gets at most half of the free space, newest files first, so
/// that years of logs do not fill the disk. Unreadable files are skipped, and stop no rewind.
fn copy_newest(from: &Path, to: &Path, copy: fn(&Path, &Path) -> Result<()>) -> Result<()> {
    let mut budget_bytes = files::space(to)?.free_bytes / 2;
    if !from.is_symlink() && access(from, Access::READ_OK).is_err() {
        tracing::warn!("{} is unreadable, and is not saved", from.display());
        return Ok(());
    } else if !files::is_folder(from) {
        return copy(from, to);
    } else if files::size(from) <= budget_bytes && copy(from, to).is_ok() {
        return Ok(());
    }
    // The folder cannot be copied as a whole. Begin again, entry by entry.
    files::remove(to).and_then(|()| files::create_private_folder(to))?;
    let mut names = files::names(from)?;
    names.sort_by_cached_key(|it| {
        Reverse(from.join(it).metadata().and_then(|it| it.modified()).ok())
    });
    for name in names {
        let (path, bytes) = (from.join(&name), files::size(&from.join(&name)));
        let (target, fits) = (to.join(name), bytes <= budget_bytes);
        // In an inner folder, too, a bad file must not keep the others from being saved.
        let save = || match files::is_folder(&path) {
            true => copy(&path, &target).or_else(|_| copy_newest(&path, &target, copy)),
            false => copy(&path, &target),
        };
        if fits && save().is_ok() {
            budget_bytes -= bytes;
        } else {
            // A truncated copy would later be put back as if it were whole.
            files::remove(&target)?;
            tracing::warn!("{} is too large or unreadable, and is not kept", path.display());
        }
    }
    Ok(())
}

/// Restores the saved files. A named path that this server did not have is removed.
pub(crate) fn put_back(saved: &Path, pgdata: &Path) -> Result<()> {
    let remedy = "remove it, and put back the files in the folder `named` beside it by hand";
    let list: Option<Vec<PathBuf>> = never_fatal(files::load(&saved.join(LIST), remedy))?;
    for name in list.unwrap_or_default() {
        let (copy, path) = (saved.join(NAMED).join(&name), pgdata.join(&name));
        if name.iter().next().is_some_and(|top| is_immovable(pgdata, &top.to_string_lossy())) {
            put_in_place(&copy, &path)?;
            continue;
        }
        if path.symlink_metadata().is_ok() {
            files::clear(&path)?;
        }
        if copy.symlink_metadata().is_ok() {
            // `path` can be a mount point, which `clear` has only emptied, and which no rename can
            // replace. So the copy is made beside it, and `move_tree` moves the content in.
            let fresh = files::with_suffix(&path, ".own");
            files::create_private_folder(path.parent().unwrap_or(pgdata))?;
            files::replace(&fresh, |fresh| files::copy_tree(&copy, fresh))?;
            files::move_tree(&fresh, &path)?;
        }
    }
    copy_usual(saved, pgdata)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_unreadable_list_of_saved_files_is_not_taken_for_an_empty_one() {
        let [saved, pgdata] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        assert_eq!(put_back(saved.path(), pgdata.path()), Ok(()));
        fs::create_dir(saved.path().join(LIST)).unwrap();
        let why = put_back(saved.path(), pgdata.path()).unwrap_err().to_string();
        assert!(why.contains("/list: "), "{why}");
    }

    #[test]
    fn what_the_settings_name_is_found_however_they_are_typed() {
        let folder = tempfile::tempdir().unwrap();
        let pgdata = &resolved(folder.path());
        // Not expected: `no` is in a comment, `pg_wal` is data, and the existing `.conf` files are
        // usual ones. `my file` includes itself, and `tls` is a link to `v2`.
        let main = "INCLUDE 'etc/my file'\r\ninclude_if_exists = 'absent.conf' # why\r\n\
                    #include 'no'\r\n\
                    archive_command='sh ./bin/push %p pg_wal'\r\nunix_socket_directories = '.'";
        let included = "include 'my file'\ninclude '../deep'\nlog_directory = pg_log";
        let texts = [
            ("postgresql.conf", main),
            ("etc/my file", included),
            ("pg_hba.conf", "local all @staff peer"),
        ];
        let empty = ["no", "bin/push", "pg_wal/1", "deep", "pg_log/1", "staff", "v2/key"];
        for (name, text) in texts.into_iter().chain(empty.map(|name| (name, ""))) {
            fs::create_dir_all(pgdata.join(name).parent().unwrap()).unwrap();
            fs::write(pgdata.join(name), text).unwrap();
        }
        files::link(&pgdata.join("tls"), Path::new("v2")).unwrap();
        let expected =
            "absent.conf,bin/push,deep,etc/my file,log,pg_log,staff,tls,v2/key".split(',');
        let found = named(pgdata, &["-c".into(), "ssl_key_file=tls/key".into()]).unwrap();
        assert_eq!(found, Vec::from_iter(expected.map(PathBuf::from)));
    }

    #[test]
    fn a_failed_copy_leaves_no_part_of_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| folder.path().join(name));
        fs::create_dir_all(from.join("inner")).unwrap();
        for name in ["bad", "good", "inner/bad", "inner/good"] {
            fs::write(from.join(name), "whole").unwrap();
        }
        let copy = |from: &Path, to: &Path| {
            files::copy_tree(from, to)?;
            if from.ends_with("good") { Ok(()) } else { retryable("the disk is full") }
        };
        copy_newest(&from, &to, copy).unwrap();
        for saved in [to.join("inner"), to] {
            assert!(saved.join("good").exists() && !saved.join("bad").exists(), "{saved:?}");
        }
    }
}

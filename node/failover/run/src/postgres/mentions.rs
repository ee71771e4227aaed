//! Finds the settings that neither a configuration file nor an option mentions. These have their
//! defaults, so no `postgres -C` has to run for each of them.
//!
//! No value is parsed here. In any doubt, a setting counts as mentioned, and PostgreSQL is asked.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::files;

/// The defaults, as `postgres -C` prints them, that are equal in all supported versions. Only their
/// names can change these settings: no short option such as `-N`, no variable such as `PGPORT`, and
/// no choice at PostgreSQL's build.
const DEFAULTS: [(&str, &str); 15] = [
    ("archive_mode", "off"),
    ("cluster_name", ""),
    ("hot_standby", "on"),
    ("max_locks_per_transaction", "64"),
    ("max_prepared_transactions", "0"),
    ("max_replication_slots", "10"),
    ("max_slot_wal_keep_size", "-1"),
    ("max_standby_archive_delay", "30000"),
    ("max_standby_streaming_delay", "30000"),
    ("max_wal_senders", "10"),
    ("max_worker_processes", "8"),
    ("restore_command", ""),
    ("shared_preload_libraries", ""),
    ("wal_keep_size", "0"),
    ("wal_level", "replica"),
];
/// This also ends a circle of includes.
const FILES_MAX: usize = 100;

/// The options, and the lines of all files that are not comments, in lower case. `None`: some file
/// may be missing from them.
pub(super) struct Mentions(Option<String>);

impl Mentions {
    /// Reads the main configuration file and that of `ALTER SYSTEM`, with all that they include.
    pub(super) fn read(main_file: &Path, pgdata: &Path, options: &[OsString]) -> Mentions {
        let files = vec![main_file.to_owned(), pgdata.join("postgresql.auto.conf")];
        // In an option, a name can have dashes instead of underscores.
        let options = options.join("\n".as_ref()).to_string_lossy().replace('-', "_");
        let text = active_lines(files).map(|lines| (lines + &options).to_lowercase());
        // With this option, PostgreSQL reads `postgresql.auto.conf` in another folder.
        let has_other_folder = options.to_lowercase().contains("data_directory");
        // The printed name of the main file is wrong if it is not in UTF-8.
        Mentions(text.filter(|_| !has_other_folder && files::exists(main_file) == Ok(true)))
    }

    /// The value of a setting, if it is certain to be the default.
    pub(super) fn default_of(&self, name: &str) -> Option<&'static str> {
        let (_, default) = DEFAULTS.iter().find(|(known, _)| *known == name)?;
        (!self.0.as_ref()?.contains(name)).then_some(default)
    }
}

fn active_lines(mut pending: Vec<PathBuf>) -> Option<String> {
    let mut lines = String::new();
    for _ in 0..FILES_MAX {
        let Some(path) = pending.pop() else { return Some(lines) };
        if files::metadata(&path).ok()?.is_some_and(|it| it.is_dir()) {
            for name in files::names(&path).ok()?.iter().filter(|it| it.ends_with(".conf")) {
                if name.contains(char::REPLACEMENT_CHARACTER) {
                    return None;
                }
                pending.push(path.join(name));
            }
            continue;
        }
        let text = files::text(&path).ok()?;
        for line in text.lines().map(str::trim).filter(|it| !it.starts_with('#')) {
            if line.to_lowercase().starts_with("include") {
                pending.push(path.parent()?.join(included_path(line)?));
            }
            lines.extend([line, "\n"]);
        }
    }
    None
}

/// The path in a line such as `include_dir = 'conf.d'`, if it is quoted and needs no decoding.
/// PostgreSQL resolves `..` without regard to symbolic links, so that is left to it, too.
fn included_path(line: &str) -> Option<&str> {
    let (directive, rest) = line.split_once('\'')?;
    let (path, after) = rest.split_once('\'')?;
    let is_escaped = path.contains(['\\', char::REPLACEMENT_CHARACTER]) || after.starts_with('\'');
    (!directive.contains('#') && !is_escaped && !path.contains("..")).then_some(path)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use pgraft_formats::version::SUPPORTED_MAJORS;
    use pgraft_servers::{pg_config, report_skip, run};

    use super::*;

    #[test]
    fn the_defaults_are_those_of_each_installed_version() {
        let installed =
            Vec::from_iter(SUPPORTED_MAJORS.flat_map(pg_config).filter(|it| it.exists()));
        if installed.is_empty() {
            report_skip("PostgreSQL is missing; run scripts/setup");
        }
        for pg_config in installed {
            for (name, default) in DEFAULTS {
                let mut postgres = Command::new(pg_config.with_file_name("postgres"));
                postgres.args(["-C", name, "-D", "/", "--config_file=/dev/null"]);
                assert_eq!(run(&mut postgres).unwrap(), default, "{postgres:?}");
            }
        }
    }

    /// Whether `wal_level` is known to have its default, if the file `other` sets it.
    fn is_default(main: &str, other: &str, option: &str) -> bool {
        let folder = tempfile::tempdir().unwrap();
        let path = |name| folder.path().join(name);
        fs::create_dir(path("conf.d")).unwrap();
        fs::write(path("main"), main).unwrap();
        fs::write(path("conf.d/first.conf"), "include 'deep'").unwrap();
        fs::write(path(other), b"# \xff\r\n\tWAL_Level logical\r\n").unwrap();
        let mentions = Mentions::read(&path("main"), folder.path(), &[option.into()]);
        mentions.default_of("wal_level").is_some()
    }

    #[test]
    fn only_a_setting_that_nothing_can_set_has_its_default() {
        let plain =
            " #wal_level = logical\ninclude_if_exists = 'absent' # why\ninclude_dir 'conf.d'";
        assert!(is_default(plain, "conf.d/old.bak", "--port=1"));
        for (main, other, option) in [
            ("", "main", ""),
            ("", "postgresql.auto.conf", ""),
            ("", "other", "--WAL-level=logical"),
            ("", "other", "--data-directory=/elsewhere"),
            ("INCLUDE='my file'\r\n", "my file", ""),
            ("include_dir 'conf.d'", "conf.d/second.conf", ""),
            ("include_dir 'conf.d'", "conf.d/deep", ""),
            ("include other # 'absent'", "other", ""),
            ("include 'it''s'", "it's", ""),
            ("include 'o\\164her'", "other", ""),
            ("include 'absent/../other'", "other", ""),
            ("include 'main'", "other", ""),
        ] {
            assert!(!is_default(main, other, option), "{main:?} {other} {option}");
        }
    }
}

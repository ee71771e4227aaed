//! Describes `pg_hba.conf` or `pg_ident.conf` for the comparison of the servers' settings. The text
//! alone is not enough: equal texts admit different clients if they include different files, or if
//! one server has not reloaded since a change.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft_run_types::config::{AUTH_FILE_REMARK, AUTH_FILES};

use crate::error::{AtPath, Result};
use crate::hub::Hub;
use crate::{files, sql};

/// The view of the parsed rules, and the columns to compare.
const HBA_VIEW: (&str, &str) = (
    "pg_hba_file_rules",
    "type, array_to_string(database, ','), array_to_string(user_name, ','), address, netmask, \
     auth_method, array_to_string(options, ' '), error",
);
const IDENT_VIEW: (&str, &str) =
    ("pg_ident_file_mappings", "map_name, sys_name, pg_username, error");
/// The first version that has the view for `pg_ident.conf`.
const IDENT_MAJOR: u32 = 15;

/// Returns `text`, which has the rules of `path` without comments, or PostgreSQL's expansion of it
/// if it names other files. Adds a remark if a file is newer than the last reload. `name` is
/// `pg_hba` or `pg_ident`.
pub(super) async fn describe(hub: &Hub, name: &str, path: &Path, text: &str) -> Result<String> {
    let mut text = text.to_owned();
    let mut paths = vec![path.to_owned()];
    let is_hba = name == AUTH_FILES[0];
    // `@file` stands for a list of databases or users in another file.
    let names_files = text.lines().any(|it| it.starts_with("include") || it.contains('@'));
    if names_files && (is_hba || hub.programs.major() >= IDENT_MAJOR) {
        let (view, columns) = if is_hba { HBA_VIEW } else { IDENT_VIEW };
        // The views have the column `file_name` from PostgreSQL 16 on.
        let query = format!(
            "SELECT string_agg(concat_ws(' ', {columns}), E'\\n'),
                    string_agg(to_json(r) ->> 'file_name', E'\\n') FROM {view} r"
        );
        let mut row = sql::row(hub, &query).await?;
        // The second column lists the files, and the first has the expanded rules.
        paths.extend(row.pop().unwrap_or_default().lines().map(PathBuf::from));
        text = row.concat();
    }
    // PostgreSQL does not show the rules that it has loaded. The time of the inode also changes
    // when an older file is moved here.
    let mut changed_us = 0;
    for path in paths.iter().filter(|it| files::exists(it) != Ok(false)) {
        let file = path.metadata().at(path)?;
        changed_us = changed_us.max(file.ctime() * 1_000_000 + file.ctime_nsec() / 1_000);
    }
    let is_newer = format!("SELECT {changed_us} > extract(epoch FROM pg_conf_load_time()) * 1e6");
    if sql::row(hub, &is_newer).await? == ["t"] {
        text +=
            &format!("\n{AUTH_FILE_REMARK}changed on {} since its last reload", hub.options.name);
    }
    Ok(text.trim_start().to_owned())
}

//! Completes the text of `pg_hba.conf` and `pg_ident.conf` for the comparison of the servers. Equal
//! texts can admit different clients: through the files that they name, and before a reload.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft_run_types::config::{RULES, RULES_NOTE};

use crate::error::{AtPath, Result};
use crate::hub::Hub;
use crate::{files, sql};

const HBA: (&str, &str) = (
    "pg_hba_file_rules",
    "type, array_to_string(database, ','), array_to_string(user_name, ','), address, netmask, \
     auth_method, array_to_string(options, ' '), error",
);
const IDENT: (&str, &str) = ("pg_ident_file_mappings", "map_name, sys_name, pg_username, error");
/// The first version that has the view for `pg_ident.conf`.
const IDENT_MAJOR: u32 = 15;

/// `text` has the rules of the file `path`, without comments.
pub(super) async fn describe(hub: &Hub, (name, path): (&str, &Path), text: &str) -> Result<String> {
    let (mut text, mut paths) = (text.to_owned(), vec![path.to_owned()]);
    let names_files = text.lines().any(|it| it.starts_with("include") || it.contains('@'));
    if names_files && (name == RULES[0] || hub.programs.major() >= IDENT_MAJOR) {
        let (view, columns) = if name == RULES[0] { HBA } else { IDENT };
        // The views have the column `file_name` from PostgreSQL 16 on.
        let query = format!(
            "SELECT string_agg(concat_ws(' ', {columns}), E'\\n'),
                    string_agg(to_json(r) ->> 'file_name', E'\\n') FROM {view} r"
        );
        let mut row = sql::row(hub, &query).await?;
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
        text += &format!("\n{RULES_NOTE}changed on {} since its last reload", hub.options.name);
    }
    Ok(text.trim_start().to_owned())
}

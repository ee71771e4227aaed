//! Keeps a server that Barman has restored out of the cluster's WAL archive. Barman sets
//! `archive_command` to `false` for this, but not in an included file such as the cluster's.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use pgrx::pg_sys::GucContext::PGC_SIGHUP;
use pgrx::pg_sys::GucSource::PGC_S_FILE;
use pgrx::prelude::*;

const SETTINGS: &str = "pgraft.cluster.conf";

/// For the first start of a backup, in the postmaster.
pub(super) fn stop_archiving(server: &Path) -> io::Result<()> {
    let has_all = ["backup_label", ".barman-recover.info", SETTINGS]
        .iter()
        .all(|it| server.join(it).exists());
    if !has_all {
        return Ok(());
    }
    let old = fs::read_to_string(server.join(SETTINGS))?;
    let Some(line) = old.lines().find(|it| it.starts_with("archive_command ")) else {
        return Ok(());
    };
    let (text, fresh) =
        (old.replace(line, "archive_command = 'false'"), server.join("pgsql_tmp.conf"));
    let mut file = File::create(&fresh)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(fresh, server.join(SETTINGS))?;
    File::open(server)?.sync_all()?;
    // SAFETY: on PostgreSQL's thread. Both strings are null-terminated, and are copied.
    unsafe {
        pg_sys::SetConfigOption(
            c"archive_command".as_ptr(),
            c"false".as_ptr(),
            PGC_SIGHUP,
            PGC_S_FILE,
        )
    };
    warning!("pgraft: archive_command is set to false, because Barman has restored this server");
    Ok(())
}

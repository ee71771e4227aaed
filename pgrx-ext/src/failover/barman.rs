//! Keeps a server that Barman has restored from writing into the cluster's WAL archive. Barman sets
//! `archive_command` to `false` for this, but not in an included file. So this module does the same
//! in the file with the settings that all servers of the cluster share.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use pgrx::pg_sys::GucContext::PGC_SIGHUP;
use pgrx::pg_sys::GucSource::PGC_S_FILE;
use pgrx::prelude::*;

const SETTINGS: &str = "pgraft.cluster.conf";

/// Called by the postmaster at the first start of a backup. Changes both the file and the value in
/// force, and does nothing unless Barman has restored the backup.
pub(super) fn stop_archiving(pgdata: &Path) -> io::Result<()> {
    let is_restored_by_barman = ["backup_label", ".barman-recover.info", SETTINGS]
        .iter()
        .all(|it| pgdata.join(it).exists());
    if !is_restored_by_barman {
        return Ok(());
    }
    let old = fs::read_to_string(pgdata.join(SETTINGS))?;
    let Some(line) = old.lines().find(|it| it.starts_with("archive_command ")) else {
        return Ok(());
    };
    let text = old.replace(line, "archive_command = 'false'");
    let temporary = pgdata.join("pgsql_tmp.conf");
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, pgdata.join(SETTINGS))?;
    File::open(pgdata)?.sync_all()?;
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

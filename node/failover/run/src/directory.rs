//! What the data directory contains, and whether a server uses it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use crate::files::{self, LOST};
use crate::postgres::family::{end_orphans, running_in};
use crate::postgres::programs::major_of;
use crate::trouble::{At, Result, refuse};

/// The folder that is being filled, and its name when it is complete.
pub(crate) const NEW: &str = "pgraft.new";
pub(crate) const READY: &str = "pgraft.ready";
/// The folder for old content, if that cannot leave its disk.
pub(crate) const OLD: &str = "pgraft.old";
pub(crate) const WAL: &str = "pg_wal";
/// The file of a server that has left its cluster for good.
pub(crate) const ABANDONED: &str = "pgraft.abandoned";
/// How long the server of a killed `pgraft run` may take to end.
const END_OF_EARLIER: Duration = Duration::from_secs(3);

/// The names in a data directory, without ours and that of the file system. An empty `pg_wal` only
/// says where the WAL shall be.
pub(crate) fn contents(pgdata: &Path) -> Result<Vec<String>> {
    let mut names = files::names(pgdata)?;
    let lacks_wal = || contents(&pgdata.join(WAL)).is_ok_and(|names| names.is_empty());
    names.retain(|it| !([NEW, READY, OLD, LOST].contains(&&**it) || (it == WAL && lacks_wal())));
    Ok(names)
}

fn is_unfinished(pgdata: &Path) -> bool {
    pgdata.join(READY).exists()
}

/// Moves complete content into place.
pub(crate) fn finish(pgdata: &Path) -> Result<()> {
    let ready = pgdata.join(READY);
    for name in files::names(&ready)? {
        if name != LOST {
            files::move_tree(&ready.join(&name), &pgdata.join(name))?;
        }
    }
    if ready.exists() {
        // The tools give the access of the group only to folders that they create.
        let mode = fs::metadata(pgdata.join("global")).at(pgdata)?.permissions().mode();
        fs::set_permissions(pgdata, fs::Permissions::from_mode(mode & 0o750)).at(pgdata)?;
        files::remove(&ready)?;
    }
    Ok(())
}

/// Refuses a folder that is neither empty nor a data directory.
pub(crate) fn check_contents(pgdata: &Path) -> Result<()> {
    match contents(pgdata)?.first() {
        Some(name) if major_of(pgdata).is_none() && !is_unfinished(pgdata) => refuse(format!(
            "--pgdata {} is no data directory of PostgreSQL, but it contains {name}; name a \
                 data directory or an empty folder",
            pgdata.display()
        )),
        _ => Ok(()),
    }
}

pub(crate) async fn wait_until_unused(pgdata: &Path) -> Result<()> {
    let began = tokio::time::Instant::now();
    while let Some(pid) = running_in(pgdata) {
        if began.elapsed() > END_OF_EARLIER {
            let pgdata = pgdata.display();
            return refuse(format!("PostgreSQL runs in {pgdata} as process {pid}; stop it first"));
        }
        sleep(END_OF_EARLIER / 60).await;
    }
    while end_orphans(pgdata) && began.elapsed() < END_OF_EARLIER * 2 {
        sleep(END_OF_EARLIER / 60).await;
    }
    Ok(())
}

pub(crate) fn forget_abandoning(pgdata: &Path) -> Result<()> {
    files::remove(&pgdata.join(ABANDONED))
}

pub(crate) fn check_not_abandoned(pgdata: &Path) -> Result<()> {
    if !pgdata.join(ABANDONED).exists() {
        return Ok(());
    }
    refuse(format!(
        "{} has abandoned its cluster, and may have commits of its own; found a new cluster from \
         it, or name an empty folder to have it copied",
        pgdata.display()
    ))
}

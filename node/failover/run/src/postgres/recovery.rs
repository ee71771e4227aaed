//! Prepares a data directory that comes from a backup.

use std::path::Path;

use pgraft_run_types::fence::{MARKER, STATE_FILES};

use super::children::output;
use super::programs::Programs;
use super::settings::{FIXED, show};
use crate::files;
use crate::options::Options;
use crate::trouble::{Result, refuse};

/// Removes the files that describe the server of a backup. This must precede the first start, which
/// renames the label. The marker is only ever replaced, because a rewind leaves a label, too.
pub(crate) fn clean_backup(folder: &Path) -> Result<()> {
    if !files::exists(&folder.join("backup_label"))? {
        return Ok(());
    }
    let mut names = STATE_FILES.into_iter().filter(|name| *name != MARKER);
    names.try_for_each(|name| files::remove(&folder.join(name)))
}

/// Refuses a recovery that the operator has not finished. `pgraft run` replays all WAL in `pg_wal`
/// and no other, so it would pass a target, or stop before the end of the archive.
pub(crate) async fn check_finished(programs: &Programs, options: &Options) -> Result<()> {
    let Some(sign) = unfinished(programs, options).await? else { return Ok(()) };
    refuse(format!(
        "{} has {sign}, so its recovery is not finished, and a new cluster could get other data \
         than you have asked for; start it with pg_ctl, and when it has the right data and is \
         still in recovery, run `pg_ctl promote`; then stop it, and start pgraft run. To join a \
         cluster that runs, remove that file instead",
        options.pgdata.display()
    ))
}

async fn unfinished(programs: &Programs, options: &Options) -> Result<Option<String>> {
    let has = |name| files::exists(&options.pgdata.join(name));
    if has("recovery.signal")? {
        return Ok(Some("the file recovery.signal".to_owned()));
    } else if !has("standby.signal")? {
        return Ok(None);
    }
    let targets = FIXED.into_iter().filter(|(name, _)| name.starts_with("recovery_"));
    for (name, ours) in targets.chain(has("backup_label")?.then_some(("restore_command", ""))) {
        if output(&mut show(programs, &options.pgdata, &options.postgres_options, name)).await?
            != ours
        {
            return Ok(Some(format!("the file standby.signal and the setting {name}")));
        }
    }
    Ok(None)
}

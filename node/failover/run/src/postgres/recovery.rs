//! Prepares a data directory that comes from a backup: removes pgraft's files of the original
//! server, and disables leftover recovery targets. It also refuses to bootstrap a cluster from a
//! point-in-time recovery that is not finished.

use std::path::Path;

use pgraft_run_types::fence::{MARKER, STATE_FILES};

use super::children::output;
use super::programs::Programs;
use super::settings::{FIXED_SETTINGS, show_command};
use crate::error::{Result, fatal};
use crate::files;
use crate::options::Options;

/// Removes pgraft's state files from a restored backup. This must precede the first start, which
/// renames `backup_label`. The marker, which says whose directory this is, stays: a rewind of the
/// server's own directory leaves a `backup_label`, too.
pub(crate) fn clean_backup(folder: &Path) -> Result<()> {
    if !files::exists(&folder.join("backup_label"))? {
        return Ok(());
    }
    let mut names = STATE_FILES.into_iter().filter(|name| *name != MARKER);
    names.try_for_each(|name| files::remove(&folder.join(name)))
}

/// Comments out the recovery targets that a backup tool has left. `pgraft run` overrules them, but
/// each backup would inherit them, and its recovery would stop early.
pub(crate) fn forget_targets(pgdata: &Path) -> Result<()> {
    let file = pgdata.join("postgresql.auto.conf");
    let old = files::read(&file)?.unwrap_or_default();
    let new = without_targets(&old);
    if new != old {
        files::write(&file, new)?;
        tracing::info!("the recovery target in {} is now a comment", file.display());
    }
    Ok(())
}

fn without_targets(text: &[u8]) -> Vec<u8> {
    let lines = text.split_inclusive(|it| *it == b'\n').flat_map(|line| {
        let name = line.trim_ascii_start().split(|it| b" \t='".contains(it)).next();
        let name = name.unwrap_or_default().to_ascii_lowercase();
        // `FIXED_SETTINGS` are those that `pgraft run` overrules. They have the targets, but not
        // options such as `recovery_target_action`.
        let is_target = name.starts_with(b"recovery_target")
            && FIXED_SETTINGS.iter().any(|(fixed, _)| fixed.as_bytes() == name);
        [if is_target { b"# ".as_slice() } else { &[] }, line]
    });
    lines.flatten().copied().collect()
}

/// Refuses a recovery that the operator has not finished. `pgraft run` replays all WAL in `pg_wal`
/// and no other, so it would pass a target, or stop before the end of the archive.
pub(crate) async fn check_finished(programs: &Programs, options: &Options) -> Result<()> {
    let Some(sign) = evidence_of_recovery(programs, options).await? else { return Ok(()) };
    fatal(format!(
        "{} has {sign}, so its recovery is not finished, and a new cluster could get other data \
         than you have asked for; start it with pg_ctl, and when it has the right data and is \
         still in recovery, run `pg_ctl promote`; then stop it, and start pgraft run. To join a \
         cluster that runs, remove that file instead",
        options.pgdata.display()
    ))
}

/// Names the file and the setting that show an unfinished recovery. A plain standby has none.
async fn evidence_of_recovery(programs: &Programs, options: &Options) -> Result<Option<String>> {
    let has = |name| files::exists(&options.pgdata.join(name));
    if has("recovery.signal")? {
        return Ok(Some("the file recovery.signal".to_owned()));
    } else if !has("standby.signal")? {
        return Ok(None);
    }
    let targets = FIXED_SETTINGS.into_iter().filter(|(name, _)| name.starts_with("recovery_"));
    // A backup that has never been started, and has a `restore_command`, still expects WAL from the
    // archive.
    let no_archive = has("backup_label")?.then_some(("restore_command", ""));
    for (name, plain_value) in targets.chain(no_archive) {
        let mut show = show_command(programs, &options.pgdata, &options.postgres_options, name);
        if output(&mut show).await? != plain_value {
            return Ok(Some(format!("the file standby.signal and the setting {name}")));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_targets_become_comments() {
        let rest: &[u8] = b"fsync = on\nrecovery_target_action = promote\n# recovery_target \xff\n";
        let old = [rest, b"recovery_target_time = 'now'\r\n Recovery_Target=immediate"].concat();
        let new = [rest, b"# recovery_target_time = 'now'\r\n#  Recovery_Target=immediate"];
        assert_eq!(without_targets(&old), new.concat());
    }
}

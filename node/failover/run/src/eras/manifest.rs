//! During a restore, runs `pg_verifybackup` on the copy of a base backup in its era folder (a
//! database kept beside the data directory). PostgreSQL reads a truncated file of a table without
//! an error, so the recovery would not notice the damage.

use std::collections::BTreeSet;
use std::path::Path;

use pgraft_supervisor::restore::Backup;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Staging;
use super::backups::LABEL;
use crate::error::{Result, retryable};
use crate::files;
use crate::postgres::children::run_tool;
use crate::postgres::programs::Programs;
use crate::scope::run_blocking;

const FILE: &str = "backup_manifest";
const TOOL: &str = "pg_verifybackup";
/// The parts that decide what the database contains. People edit, add and remove the other files
/// of a backup, such as settings and logs.
const DATA: [&str; 9] = [
    LABEL,
    "base",
    "global",
    "pg_commit_ts",
    "pg_logical",
    "pg_multixact",
    "pg_tblspc",
    "pg_twophase",
    "pg_xact",
];

#[derive(Deserialize)]
struct Manifest {
    #[serde(rename = "Files")]
    files: Vec<File>,
}

#[derive(Deserialize)]
struct File {
    /// Missing if the name is not in UTF-8.
    #[serde(rename = "Path")]
    path: Option<String>,
    #[serde(rename = "Checksum")]
    checksum: Option<IgnoredAny>,
}

/// Fails if the copy differs from the manifest. Returns the reason if the contents of the files
/// cannot be compared.
pub(super) async fn verify(
    programs: &Programs,
    staging: &Staging,
    backup: &Backup,
    era_folder: &Path,
) -> Result<Option<String>> {
    // `pg_basebackup --pgdata=-` writes the manifest into the archive.
    let places = [Path::new(&backup.name).join(FILE), era_folder.join(FILE)];
    let Some(file) = places.into_iter().find(|it| files::exists(it) != Ok(false)) else {
        return Ok(Some(format!("it has no {FILE}")));
    };
    let path = file.clone();
    let folder = era_folder.to_owned();
    let (ignored, has_checksums) = run_blocking(move || read(&path, &folder)).await?;
    if !files::exists(&programs.bindir().join(TOOL))? {
        return Ok(Some(format!("{TOOL} is not installed")));
    }
    staging.progress.replace(format!("verifying the backup {} for the restore", backup.name));
    let mut command = programs.tool(TOOL);
    // The search for the target checks each record of the WAL.
    command.args(["--no-parse-wal", "--exit-on-error", "--quiet", "--manifest-path"]).arg(file);
    command.args(ignored.iter().map(|name| format!("--ignore={name}"))).arg(era_folder);
    run_tool(TOOL, staging.as_writer(&mut command)).await?;
    Ok((!has_checksums).then(|| format!("its {FILE} has no checksums")))
}

/// Returns the top-level names that the verification ignores, which are all except [`DATA`], and
/// whether all files have checksums.
fn read(file: &Path, era_folder: &Path) -> Result<(BTreeSet<String>, bool)> {
    let manifest: Manifest = serde_json::from_str(&files::text(file)?)
        .or_else(|error| retryable(format!("its {FILE} is damaged: {error}")))?;
    let listed = manifest.files.iter().filter_map(|it| it.path.as_ref()?.split('/').next());
    let names = listed.map(str::to_owned).chain(files::names(era_folder)?);
    let others = names.filter(|it| !DATA.contains(&it.as_str())).collect();
    Ok((others, manifest.files.iter().all(|it| it.checksum.is_some())))
}

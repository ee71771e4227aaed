//! Lists the base backups for a restore, and copies one into an *era folder*, such as
//! `/pg/data.pgraft-4` beside the data directory `/pg/data`. An era is one database of the cluster,
//! and the restore begins a new one, here number 4. A backup is a folder from `pg_basebackup`, in
//! plain or tar format, or belongs to pgBackRest. A delayed standby copies itself instead.
//!
//! The present (*live*) database keeps running. So the copy gets its own folders for WAL and
//! tablespaces, and must have no link into the live files or the backup. A link in a plain backup
//! is replaced by a copy of its target, and one that comes out of a tar archive is refused.
//!
//! `Staging` is the shared state of the work on era folders. Its `as_writer` tags a program with an
//! environment variable, so that later work can find and kill it if it is left over.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgraft_client::socket::resolved;
use pgraft_failover::{Era, Lsn, Position};
use pgraft_formats::file_names::leading_timeline;
use pgraft_run_types::eras::is_pgbackrest_label;
use pgraft_supervisor::restore::Backup;
use serde_json::Value;
use tokio::process::Command;

use super::{Staging, times, upgrade};
use crate::config::Configuration;
use crate::directory::WAL;
use crate::error::{Error, Result, retryable};
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::postgres::children::{output, run_tool};
use crate::postgres::pgbackrest;
use crate::postgres::programs::Programs;
use crate::scope::run_blocking;
use crate::{files, sql};

pub(super) const LABEL: &str = "backup_label";
const TABLESPACES: &str = "pg_tblspc";
/// With this file, PostgreSQL would use the tablespaces of the running server.
const TABLESPACE_MAP: &str = "tablespace_map";
/// PostgreSQL needs these folders, but an object store drops a folder that is empty.
const MAY_BE_EMPTY: &str = "pg_commit_ts pg_dynshmem pg_logical/mappings pg_logical/snapshots \
    pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_twophase \
    pg_wal/archive_status";

/// Where a base backup comes from.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Folder(&'a str),
    /// A label of pgBackRest.
    PgBackRest(&'a str),
    /// The running server.
    RunningServer,
}

/// The value of one line in the text of a `backup_label`.
pub(super) fn label_field<'a>(label: &'a str, name: &str) -> Option<&'a str> {
    label.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// Builds the pgBackRest subcommand `name`, with the options that `restore_command` has.
async fn pgbackrest(
    programs: &Programs,
    config: &Configuration,
    name: &str,
    era_folder: &Path,
) -> Result<Command> {
    let setting = config.setting("restore_command").await?;
    let Some(mut command) = pgbackrest::command(programs, &setting, name, era_folder) else {
        return retryable(
            "restore_command is no plain call of pgbackrest, so name the folder of your base \
             backups with --from",
        );
    };
    command.current_dir(era_folder);
    Ok(command)
}

/// The JSON descriptions of pgBackRest's backups, or of the one with the label `set`.
async fn pgbackrest_info(
    programs: &Programs,
    config: &Configuration,
    era_folder: &Path,
    set: Option<&str>,
) -> Result<Vec<Value>> {
    let mut command = pgbackrest(programs, config, "info", era_folder).await?;
    command.arg("--output=json").args(set.map(|label| format!("--set={label}")));
    let all: Value = serde_json::from_str(&output(&mut command).await?).unwrap_or_default();
    match all[0]["backup"].as_array().filter(|backups| !backups.is_empty()) {
        Some(backups) => Ok(backups.clone()),
        None => retryable(format!("pgbackrest lists no backup: {}", all[0]["status"]["message"])),
    }
}

/// The archives of `pg_basebackup --format=tar`, by the part before `.tar`. A checksum or a
/// signature can lie beside an archive, so a usual name wins, and then the larger file.
fn tar_files(folder: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let archive = |it: String| Some((it.split_once(".tar")?.0.to_owned(), folder.join(&it)));
    let mut names = files::names(folder)?;
    names.sort_by_cached_key(|name| {
        let is_usual = matches!(name.split_once(".tar"), Some((_, "" | ".gz" | ".lz4" | ".zst")));
        (is_usual, folder.join(name).metadata().map_or(0, |it| it.len()))
    });
    // Of equal keys, the map keeps the last.
    Ok(names.into_iter().filter_map(archive).collect())
}

/// Builds the command that extracts an archive. `tar` recognises each compression but lz4 by
/// itself.
fn tar_command(archive: &Path) -> Command {
    let mut command = Command::new("tar");
    let is_lz4 = archive.extension().is_some_and(|it| it == "lz4");
    command.args(is_lz4.then_some("--use-compress-program=lz4")).arg("-xpf").arg(archive);
    command
}

async fn read_backup_file(folder: &Path, name: &str) -> Result<String> {
    let Some(base) = tar_files(folder)?.remove("base") else {
        return files::text(&folder.join(name));
    };
    let member = async |name: &str| {
        output(tar_command(&base).args(["--occurrence", "--to-stdout", name])).await
    };
    // An archive that was made with `tar -c .` has `./` before each name.
    let text = match member(name).await {
        Err(why) if name == LABEL => member(&format!("./{name}")).await.or(Err(why)),
        text => text,
    };
    text.or_else(|why| retryable(format!("{}: {why}", base.display())))
}

/// Returns the text of `backup_label`, which is empty for a folder that is no backup.
async fn label_of(folder: &Path) -> Result<String> {
    let label = read_backup_file(folder, LABEL).await?;
    let is_whole = start_of(&label).is_some() && label_field(&label, "START TIME").is_some();
    if !is_whole && (!label.is_empty() || files::exists(&folder.join("PG_VERSION"))?) {
        return retryable(format!("{}: its {LABEL} is missing or incomplete", folder.display()));
    }
    Ok(label)
}

/// Lists the backups, newest first, and returns the first failure to read one. `from` is a backup's
/// folder, a folder of backups, or a label of pgBackRest; `None` means all of pgBackRest's.
pub(super) async fn list(
    programs: &Programs,
    config: &Configuration,
    era_folder: &Path,
    from: Option<&str>,
) -> Result<(Vec<Backup>, Option<Error>)> {
    let mut all = Vec::new();
    let mut unreadable = None;
    if let Some(from) = from.filter(|it| !is_pgbackrest_label(it)).map(Path::new) {
        if from.is_file() {
            return retryable(format!(
                "{} is a file; name a folder that has it as base.tar, base.tar.gz or similar",
                from.display()
            ));
        }
        let names = files::names(from)?.into_iter().filter(|it| it != files::LOST_AND_FOUND);
        for folder in names.map(|it| from.join(it)).filter(|it| !it.is_file()).chain([from.into()])
        {
            let (label, name) = match label_of(&folder).await {
                Ok(label) => (label, folder.display().to_string()),
                Err(why) => {
                    tracing::warn!("the restore skips what it cannot read: {why}");
                    unreadable.get_or_insert(why);
                    continue;
                }
            };
            // An incremental backup cannot be started by itself.
            if !label.contains("\nINCREMENTAL FROM")
                && let Some(start) = start_of(&label)
                && let Some(time) = label_field(&label, "START TIME")
            {
                all.push(Backup {
                    name,
                    start,
                    // With an unreadable time, the backup counts as older than any target.
                    start_us: times::parse(config, time).await.unwrap_or(0),
                    has_errors: false,
                });
            }
        }
    } else {
        all.extend(pgbackrest_info(programs, config, era_folder, None).await?.iter().filter_map(
            |backup| {
                let timeline = leading_timeline(backup["archive"]["start"].as_str()?)?;
                let start =
                    Position { timeline, lsn: Lsn::parse(backup["lsn"]["start"].as_str()?)? };
                let start_us = backup["timestamp"]["start"].as_u64()? * 1_000_000;
                Some(Backup {
                    name: backup["label"].as_str()?.to_owned(),
                    start,
                    start_us,
                    has_errors: backup["error"] == true,
                })
            },
        ));
        if let Some(label) = from {
            let known = Vec::from_iter(all.iter().map(|it| it.name.as_str())).join(", ");
            all.retain(|it| it.name == label);
            if all.is_empty() {
                return retryable(format!("pgBackRest has no backup {label}; use {known}"));
            }
        }
    }
    all.sort_by_key(|it| std::cmp::Reverse(it.start));
    Ok((all, unreadable))
}

pub(super) fn start_of(label: &str) -> Option<Position> {
    let lsn = Lsn::parse(label_field(label, "START WAL LOCATION")?.split(' ').next()?)?;
    Some(Position { timeline: label_field(label, "START TIMELINE")?.parse().ok()?, lsn })
}

/// The folders of the live database, and those that the copy gets beside them.
struct CopyPlaces<'a> {
    pgdata: &'a Path,
    /// Its `links` map `pg_wal` and each `pg_tblspc/OID` to the folder that they lead to.
    live_layout: &'a Layout,
    era: Era,
    era_folder: &'a Path,
}

/// Where one part of a backup goes.
struct PartDestination {
    folder: PathBuf,
    /// For a tablespace: the link in `pg_tblspc` that must lead to the folder.
    link: Option<PathBuf>,
}

impl CopyPlaces<'_> {
    /// The new folder of a tablespace: in era 4, `/ssd/ts` becomes `/ssd/ts.pgraft-4`.
    fn tablespace_folder(&self, oid: &str, folder_at_backup: Option<&str>) -> PathBuf {
        let live_folder = self.live_layout.links.get(&format!("{TABLESPACES}/{oid}"));
        let base = match (live_folder, folder_at_backup) {
            (Some(live), _) => live.clone(),
            (None, Some(former)) => PathBuf::from(former),
            (None, None) => files::with_suffix(self.pgdata, &format!(".tablespace-{oid}")),
        };
        self.live_layout.folder_in_era(&base, self.era)
    }

    /// Returns `None` for a name that is no part of a backup.
    fn destination_of(&self, part: &str, tablespace_map: &str) -> Option<PartDestination> {
        match part {
            "base" => Some(PartDestination { folder: self.era_folder.to_owned(), link: None }),
            WAL => Some(PartDestination { folder: self.era_folder.join(WAL), link: None }),
            oid if oid.parse::<u32>().is_ok() => {
                let folder_at_backup = tablespace_map
                    .lines()
                    .find_map(|line| line.strip_prefix(oid)?.strip_prefix(' '));
                Some(PartDestination {
                    folder: self.tablespace_folder(oid, folder_at_backup),
                    link: Some(self.era_folder.join(TABLESPACES).join(oid)),
                })
            }
            _ => None,
        }
    }

    fn is_live_folder(&self, path: &Path) -> bool {
        let linked = self.live_layout.links.values().map(PathBuf::as_path);
        linked.chain([self.pgdata]).any(|live| live == resolved(path))
    }
}

/// Copies a backup into the empty folder of `era`. Its WAL and its tablespaces go beside those of
/// the running server.
pub(super) async fn fill(hub: &Hub, staging: &Staging, era: Era, source: Source<'_>) -> Result<()> {
    let pgdata = &hub.options.pgdata;
    let live_layout = Layout::with_stored_links(hub.options, hub.programs.major())?;
    let era_folder = layout::era_folder(pgdata, era);
    let places = CopyPlaces { pgdata, live_layout: &live_layout, era, era_folder: &era_folder };
    match source {
        Source::Folder(backup) => copy_from_folder(staging, Path::new(backup), &places).await?,
        Source::PgBackRest(label) => copy_from_pgbackrest(hub, staging, label, &places).await?,
        Source::RunningServer => copy_running_server(hub, staging, &places).await?,
    }
    let wal = live_layout.links.get(WAL).map(|folder| live_layout.folder_in_era(folder, era));
    run_blocking(move || {
        refuse_links_out_of_era(&era_folder, era)?;
        [TABLESPACE_MAP, "recovery.signal", "pg_replslot"]
            .iter()
            .try_for_each(|it| files::remove(&era_folder.join(it)))?;
        MAY_BE_EMPTY
            .split(' ')
            .try_for_each(|it| files::create_private_folder(&era_folder.join(it)))?;
        // If the running server has its WAL behind a link, the copy's WAL moves to that disk, too.
        let Some(wal) = wal else { return Ok(()) };
        files::create_private_folder(&wal)?;
        files::move_tree(&era_folder.join(WAL), &wal)?;
        files::link(&era_folder.join(WAL), &wal)
    })
    .await
}

/// Fails if the copy's WAL or one of its tablespaces lies in a folder that is not this era's.
fn refuse_links_out_of_era(era_folder: &Path, era: Era) -> Result<()> {
    let links_on_disk = Layout::without_major(era_folder)?.links;
    for (link, target) in &links_on_disk {
        let has_era_suffix = layout::live_folder(target, era).is_some();
        if !target.starts_with(era_folder) && !has_era_suffix {
            return retryable(format!("{link} of the backup leads to a folder that may be in use"));
        }
    }
    Ok(())
}

async fn copy_from_pgbackrest(
    hub: &Hub,
    staging: &Staging,
    backup: &str,
    places: &CopyPlaces<'_>,
) -> Result<()> {
    let era_folder = places.era_folder;
    let mut command = pgbackrest(hub.programs, staging.config, "restore", era_folder).await?;
    command.args(["--type=standby", "--target-timeline=current", "--no-delta"]);
    command.args(["--no-link-all", "--reset-link-map", &format!("--set={backup}")]);
    // This catches any tablespace that is not mapped below, which would go to its old place.
    command.arg(format!("--tablespace-map-all={}/pgraft.tablespaces", era_folder.display()));
    let described = pgbackrest_info(hub.programs, staging.config, era_folder, Some(backup)).await?;
    for it in described.iter().filter_map(|it| it["tablespace"].as_array()).flatten() {
        let place = places.tablespace_folder(&it["oid"].to_string(), it["destination"].as_str());
        command.arg(format!("--tablespace-map={}={}", it["oid"], place.display()));
    }
    run_tool("pgbackrest restore", staging.as_writer(&mut command)).await
}

async fn copy_running_server(hub: &Hub, staging: &Staging, places: &CopyPlaces<'_>) -> Result<()> {
    let mut command = hub.programs.tool("pg_basebackup");
    let tablespaces = hub.options.pgdata.join(TABLESPACES);
    command.args(["--checkpoint=fast", "--wal-method=fetch", "--no-manifest", "--no-sync", "-D"]);
    command.arg(places.era_folder);
    for oid in files::names(&tablespaces)? {
        let Some(folder) = files::link_text(&tablespaces.join(&oid))? else { continue };
        let [from, to] = [folder, places.tablespace_folder(&oid, None)]
            .map(|it| it.to_string_lossy().replace('=', "\\="));
        command.arg(format!("--tablespace-mapping={from}={to}"));
    }
    // Any statement makes pgraft find and remember a role that can log in, which `connect` uses.
    sql::run(hub, "SELECT").await?;
    run_tool("pg_basebackup", staging.as_writer(upgrade::connect(hub, &mut command)?)).await
}

/// Copies or extracts each part of a backup: the data directory (`base`), the WAL, and each
/// tablespace.
async fn copy_from_folder(staging: &Staging, from: &Path, places: &CopyPlaces<'_>) -> Result<()> {
    let era_folder = places.era_folder;
    // An archive need not have this file, which only proposes places for the tablespaces.
    let map = read_backup_file(from, TABLESPACE_MAP).await.unwrap_or_default();
    // This maps the name of each part ("base", "pg_wal" or an OID) to its archive or its folder.
    let mut parts = tar_files(from)?;
    let is_plain_format = !parts.contains_key("base");
    if is_plain_format {
        let tablespaces = files::names(&from.join(TABLESPACES))?.into_iter();
        parts = tablespaces.map(|oid| (oid.clone(), from.join(TABLESPACES).join(oid))).collect();
        parts.extend([("base".to_owned(), from.to_owned()), (WAL.to_owned(), from.join(WAL))]);
    }
    let mut copies = Vec::new();
    for (part, source) in parts {
        if places.is_live_folder(&source) {
            return retryable(format!(
                "{} has the files of this server, not a backup",
                source.display()
            ));
        }
        let Some(PartDestination { folder: to, link }) = places.destination_of(&part, &map) else {
            continue;
        };
        let folder = to.clone();
        let tablespaces = era_folder.join(TABLESPACES);
        run_blocking(move || {
            files::create_private_folder(&tablespaces)?;
            link.iter().try_for_each(|link| files::link(link, &folder))?;
            files::create_private_folder(&folder)
        })
        .await?;
        if source.is_file() {
            run_tool("tar", staging.as_writer(tar_command(&source).arg("-C").arg(&to))).await?;
        } else {
            let Some(mut command) = cp_command(&source, &to)? else { continue };
            run_tool("cp", staging.as_writer(&mut command)).await?;
        }
        copies.push(to.clone());
        let tablespaces = era_folder.join(TABLESPACES);
        run_blocking(move || refuse_links(&to, &tablespaces)).await?;
    }
    // A backup may be protected against changes. `chmod` follows no link inside of the copies.
    run_tool("chmod", staging.as_writer(Command::new("chmod").args(["-R", "u+w"]).args(copies)))
        .await
}

/// Builds the command that copies one part of a plain backup, unless there is nothing to copy.
fn cp_command(source: &Path, to: &Path) -> Result<Option<Command>> {
    let mut names = files::names(source)?;
    // The WAL and the tablespaces are parts of their own.
    names.retain(|it| ![WAL, TABLESPACES, files::LOST_AND_FOUND].contains(&&**it));
    // `cp -L` would fail at a dangling link, such as one to a log or a key that this server lacks.
    // Those at the top of the part are left out.
    names.retain(|it| !matches!(source.join(it).try_exists(), Ok(false)));
    if names.is_empty() {
        return Ok(None);
    }
    let mut command = Command::new("cp");
    command.args(["-RL", "--preserve=mode", "--"]).args(names).arg(to).current_dir(source);
    Ok(Some(command))
}

/// Fails at any symbolic link, through which the recovery would write into the backup or the
/// running server. The folder `except` is skipped: it has the links to the new tablespaces.
fn refuse_links(folder: &Path, except: &Path) -> Result<()> {
    for name in files::names(folder)? {
        let path = folder.join(&name);
        if files::link_text(&path)?.is_some() {
            return retryable(format!("{name:?} is a link in its archive, so unpack the backup"));
        } else if files::is_folder(&path) && path != except {
            refuse_links(&path, except)?;
        }
    }
    Ok(())
}

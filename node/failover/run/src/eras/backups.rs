//! Lists the base backups, and copies one to a shelf: from a folder, or with pgBackRest.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgraft_client::socket::resolved;
use pgraft_failover::{Era, Lsn, Position, Timeline};
use pgraft_run_types::eras::is_label;
use pgraft_supervisor::restore::Backup;
use serde_json::Value;
use tokio::process::Command;

use super::{Staging, times, upgrade};
use crate::config::Configuration;
use crate::directory::WAL;
use crate::error::{Error, Result, retryable};
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::options::Options;
use crate::postgres::children::{output, run_tool};
use crate::postgres::pgbackrest;
use crate::postgres::programs::Programs;
use crate::scope::run_blocking;
use crate::{files, sql};

pub(super) const LABEL: &str = "backup_label";
const SPACES: &str = "pg_tblspc";
/// With this file, PostgreSQL would use the tablespaces of the running server.
const MAP: &str = "tablespace_map";
/// PostgreSQL needs these folders, but an object store drops a folder that is empty.
const MAY_BE_EMPTY: &str = "pg_commit_ts pg_dynshmem pg_logical/mappings pg_logical/snapshots \
    pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_twophase \
    pg_wal/archive_status";

/// What fills a shelf.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Folder(&'a str),
    /// A label of pgBackRest.
    Set(&'a str),
    /// The running server.
    Own,
}

pub(super) fn field<'a>(label: &'a str, name: &str) -> Option<&'a str> {
    label.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

async fn pgbackrest(
    programs: &Programs,
    config: &Configuration,
    name: &str,
    shelf: &Path,
) -> Result<Command> {
    let setting = config.setting("restore_command").await?;
    let Some(mut command) = pgbackrest::command(programs, &setting, name, shelf) else {
        return retryable(
            "restore_command is no plain call of pgbackrest, so name the folder of your base \
             backups with --from",
        );
    };
    command.current_dir(shelf);
    Ok(command)
}

async fn info(
    programs: &Programs,
    config: &Configuration,
    shelf: &Path,
    set: Option<&str>,
) -> Result<Vec<Value>> {
    let mut command = pgbackrest(programs, config, "info", shelf).await?;
    command.arg("--output=json").args(set.map(|label| format!("--set={label}")));
    let all: Value = serde_json::from_str(&output(&mut command).await?).unwrap_or_default();
    match all[0]["backup"].as_array().filter(|backups| !backups.is_empty()) {
        Some(backups) => Ok(backups.clone()),
        None => retryable(format!("pgbackrest lists no backup: {}", all[0]["status"]["message"])),
    }
}

/// The archives of `pg_basebackup --format=tar`, by the part before `.tar`. A checksum or a
/// signature can lie beside an archive, so a usual name wins, and then the larger file.
fn archives(folder: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let archive = |it: String| Some((it.split_once(".tar")?.0.to_owned(), folder.join(&it)));
    let mut names = files::names(folder)?;
    names.sort_by_cached_key(|name| {
        let is_usual = matches!(name.split_once(".tar"), Some((_, "" | ".gz" | ".lz4" | ".zst")));
        (is_usual, folder.join(name).metadata().map_or(0, |it| it.len()))
    });
    Ok(names.into_iter().filter_map(archive).collect())
}

/// `tar` recognises the other kinds of compression by itself.
fn extraction(archive: &Path) -> Command {
    let mut command = Command::new("tar");
    let is_lz4 = archive.extension().is_some_and(|it| it == "lz4");
    command.args(is_lz4.then_some("--use-compress-program=lz4")).arg("-xpf").arg(archive);
    command
}

async fn read(folder: &Path, name: &str) -> Result<String> {
    let Some(base) = archives(folder)?.remove("base") else {
        return files::text(&folder.join(name));
    };
    let member = async |name: &str| {
        output(extraction(&base).args(["--occurrence", "--to-stdout", name])).await
    };
    let text = match member(name).await {
        Err(why) if name == LABEL => member(&format!("./{name}")).await.or(Err(why)),
        text => text,
    };
    text.or_else(|why| retryable(format!("{}: {why}", base.display())))
}

/// Empty for a folder that is no backup.
async fn label_of(folder: &Path) -> Result<String> {
    let label = read(folder, LABEL).await?;
    let is_whole = start_of(&label).is_some() && field(&label, "START TIME").is_some();
    if !is_whole && (!label.is_empty() || files::exists(&folder.join("PG_VERSION"))?) {
        return retryable(format!("{}: its {LABEL} is missing or incomplete", folder.display()));
    }
    Ok(label)
}

/// `from` is a label, a backup, or a folder of backups. The newest comes first. Also returns the
/// first failure to read a backup.
pub(super) async fn list(
    programs: &Programs,
    config: &Configuration,
    shelf: &Path,
    from: Option<&str>,
) -> Result<(Vec<Backup>, Option<Error>)> {
    let (mut all, mut unreadable) = (Vec::new(), None);
    if let Some(from) = from.filter(|it| !is_label(it)).map(Path::new) {
        if from.is_file() {
            return retryable(format!(
                "{} is a file; name a folder that has it as base.tar, base.tar.gz or similar",
                from.display()
            ));
        }
        let names = files::names(from)?.into_iter().filter(|it| it != files::LOST);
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
            let start = start_of(&label).filter(|_| !label.contains("\nINCREMENTAL FROM"));
            if let (Some(start), Some(time)) = (start, field(&label, "START TIME")) {
                all.push(Backup {
                    name,
                    start,
                    start_us: times::parse(config, time).await.unwrap_or(0),
                    has_errors: false,
                });
            }
        }
    } else {
        all.extend(info(programs, config, shelf, None).await?.iter().filter_map(|it| {
            let timeline = u32::from_str_radix(it["archive"]["start"].as_str()?.get(..8)?, 16)
                .map(Timeline)
                .ok()?;
            let start = Position { timeline, lsn: Lsn::parse(it["lsn"]["start"].as_str()?)? };
            let start_us = it["timestamp"]["start"].as_u64()? * 1_000_000;
            Some(Backup {
                name: it["label"].as_str()?.to_owned(),
                start,
                start_us,
                has_errors: it["error"] == true,
            })
        }));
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
    let lsn = Lsn::parse(field(label, "START WAL LOCATION")?.split(' ').next()?)?;
    Some(Position { timeline: field(label, "START TIMELINE")?.parse().ok()?, lsn })
}

/// Fills an empty shelf. Its WAL and its tablespaces lie beside those of the running server.
pub(super) async fn fill(hub: &Hub, staging: &Staging, era: Era, source: Source<'_>) -> Result<()> {
    let (pgdata, own) = (&hub.options.pgdata, Layout::recall(hub.options, hub.programs.major())?);
    let shelf = layout::era_folder(pgdata, era);
    let place = |oid: &str, former: Option<&str>| {
        let home = own.links.get(&format!("{SPACES}/{oid}")).cloned().or(former.map(PathBuf::from));
        own.place(
            &home.unwrap_or_else(|| files::with_suffix(pgdata, &format!(".tablespace-{oid}"))),
            era,
        )
    };
    if let Source::Folder(backup) = source {
        copy(hub.options, staging, Path::new(backup), &shelf, &own, place).await?;
    } else if let Source::Set(backup) = source {
        let mut command = pgbackrest(hub.programs, staging.config, "restore", &shelf).await?;
        command.args(["--type=standby", "--target-timeline=current", "--no-delta"]);
        command.args(["--no-link-all", "--reset-link-map", &format!("--set={backup}")]);
        command.arg(format!("--tablespace-map-all={}/pgraft.tablespaces", shelf.display()));
        let described = info(hub.programs, staging.config, &shelf, Some(backup)).await?;
        for it in described.iter().filter_map(|it| it["tablespace"].as_array()).flatten() {
            let place = place(&it["oid"].to_string(), it["destination"].as_str());
            command.arg(format!("--tablespace-map={}={}", it["oid"], place.display()));
        }
        run_tool("pgbackrest restore", staging.as_side(&mut command)).await?;
    } else {
        copy_own(hub, staging, &shelf, |oid| place(oid, None)).await?;
    }
    let wal = own.links.get(WAL).map(|folder| own.place(folder, era));
    run_blocking(move || {
        let is_apart = |it: &Path| it.starts_with(&shelf) || layout::live_folder(it, era).is_some();
        if let Some((link, _)) = Layout::of(&shelf, 0)?.links.iter().find(|(_, it)| !is_apart(it)) {
            return retryable(format!("{link} of the backup leads to a folder that may be in use"));
        }
        [MAP, "recovery.signal", "pg_replslot"]
            .iter()
            .try_for_each(|it| files::remove(&shelf.join(it)))?;
        MAY_BE_EMPTY.split(' ').try_for_each(|it| files::private_folder(&shelf.join(it)))?;
        let Some(wal) = wal else { return Ok(()) };
        files::private_folder(&wal)?;
        files::move_tree(&shelf.join(WAL), &wal)?;
        files::link(&shelf.join(WAL), &wal)
    })
    .await
}

async fn copy_own(
    hub: &Hub,
    staging: &Staging,
    shelf: &Path,
    place: impl Fn(&str) -> PathBuf,
) -> Result<()> {
    let (mut command, spaces) =
        (hub.programs.tool("pg_basebackup"), hub.options.pgdata.join(SPACES));
    command.args(["--checkpoint=fast", "--wal-method=fetch", "--no-manifest", "--no-sync", "-D"]);
    command.arg(shelf);
    for oid in files::names(&spaces)? {
        let Some(folder) = files::link_text(&spaces.join(&oid))? else { continue };
        let [from, to] = [folder, place(&oid)].map(|it| it.to_string_lossy().replace('=', "\\="));
        command.arg(format!("--tablespace-mapping={from}={to}"));
    }
    // This finds the role that can log in.
    sql::run(hub, "SELECT").await?;
    run_tool("pg_basebackup", staging.as_side(upgrade::connect(hub, &mut command)?)).await
}

async fn copy(
    options: &Options,
    staging: &Staging,
    from: &Path,
    shelf: &Path,
    own: &Layout,
    place: impl Fn(&str, Option<&str>) -> PathBuf,
) -> Result<()> {
    // An archive need not have this file, which only proposes places for the tablespaces.
    let (map, mut parts) = (read(from, MAP).await.unwrap_or_default(), archives(from)?);
    if !parts.contains_key("base") {
        let spaces = files::names(&from.join(SPACES))?.into_iter();
        parts = spaces.map(|oid| (oid.clone(), from.join(SPACES).join(oid))).collect();
        parts.extend([("base".to_owned(), from.to_owned()), (WAL.to_owned(), from.join(WAL))]);
    }
    let mut copies = Vec::new();
    for (part, source) in parts {
        if own.links.values().chain([&options.pgdata]).any(|it| *it == resolved(&source)) {
            return retryable(format!(
                "{} has the files of this server, not a backup",
                source.display()
            ));
        }
        let former = map.lines().find_map(|line| line.strip_prefix(&part)?.strip_prefix(' '));
        let (to, link) = match &*part {
            "base" => (shelf.to_owned(), None),
            WAL => (shelf.join(WAL), None),
            oid if oid.parse::<u32>().is_ok() => {
                (place(oid, former), Some(shelf.join(SPACES).join(oid)))
            }
            _ => continue,
        };
        let (folder, spaces) = (to.clone(), shelf.join(SPACES));
        run_blocking(move || {
            files::private_folder(&spaces)?;
            link.iter().try_for_each(|link| files::link(link, &folder))?;
            files::private_folder(&folder)
        })
        .await?;
        let (name, mut command) = if source.is_file() {
            ("tar", extraction(&source))
        } else {
            ("cp", Command::new("cp"))
        };
        if source.is_file() {
            command.arg("-C");
        } else {
            let mut names = files::names(&source)?;
            names.retain(|it| ![WAL, SPACES, files::LOST].contains(&&**it));
            // A link to a log or a key can lead nowhere on this server.
            names.retain(|it| !matches!(source.join(it).try_exists(), Ok(false)));
            if names.is_empty() {
                continue;
            }
            command.args(["-RL", "--preserve=mode", "--"]).args(names).current_dir(&source);
        }
        run_tool(name, staging.as_side(command.arg(&to))).await?;
        copies.push(to.clone());
        let spaces = shelf.join(SPACES);
        run_blocking(move || refuse_links(&to, &spaces)).await?;
    }
    // A backup may be protected against changes. `chmod` follows no link inside of the copies.
    run_tool("chmod", staging.as_side(Command::new("chmod").args(["-R", "u+w"]).args(copies))).await
}

/// Through a link, the recovery would write into the backup or into the running server.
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

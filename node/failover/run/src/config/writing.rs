//! Checks a version of the cluster's settings, and writes it into PostgreSQL's files. It also reads
//! settings from the files with `postgres -C`, which needs no running server.
//!
//! The values are in a file in the data directory, so a backup has them. The last line of the main
//! configuration file includes it, so only `ALTER SYSTEM` and the command line outrank them.

use std::fs;
use std::path::{Path, PathBuf};

use pgraft_client::socket::resolved;
use pgraft_run_types::config::{self, AUTH_FILES, FRESH_READS, Settings};
use pgraft_run_types::control::FOLDER;

use super::rules::{HEADER, RulesUpdate, without_header};
use crate::error::{AtPath, Result, retryable};
use crate::files::{self, TempPath};
use crate::options::Options;
use crate::postgres::children::{capture, output};
use crate::postgres::programs::Programs;
use crate::postgres::settings::{
    ConfiguredSettings, FIXED_SETTINGS, PRELOAD, show_command, with_pgraft,
};
use crate::postgres::spare_files;
use crate::scope::run_blocking;

pub(super) const CLUSTER_FILE: &str = "pgraft.cluster.conf";
/// Turns a setting of pgraft into a comment, because PostgreSQL must not read it.
const PGRAFT_ONLY_PREFIX: &str = "\n# for pgraft run: ";
/// The settings that `pgraft run` gives each server, besides [`FIXED_SETTINGS`].
pub(super) const PER_SERVER_SETTINGS: [&str; 8] = [
    "config_file",
    "hba_file",
    "ident_file",
    "data_directory",
    "primary_conninfo",
    "primary_slot_name",
    "synchronous_standby_names",
    "pgraft.node_socket",
];

/// Why the cluster cannot have this setting.
pub(crate) fn refusal_reason(name: &str, value: &str) -> Option<String> {
    let is_identifier = |part: &str| {
        part.starts_with(|c: char| c.is_alphabetic() || c == '_')
            && part.chars().all(|c| c.is_alphanumeric() || c == '_')
    };
    if !name.splitn(2, '.').all(is_identifier) {
        return Some(format!("{name:?} is not the name of a setting"));
    }
    if value.contains('\0') {
        return Some(format!("the value of {name} has a zero byte; remove it"));
    }
    Some(match name {
        "include" | "include_dir" | "include_if_exists" => {
            format!("{name} is not a setting; give the settings in that file instead")
        }
        FRESH_READS if config::parse_bool(value).is_none() => {
            format!("{name} is {value:?}; use on or off")
        }
        _ if PER_SERVER_SETTINGS.contains(&name) => {
            format!("each server has its own {name}; leave it out")
        }
        _ => {
            // Every setting that is not fixed is allowed.
            let (_, fixed) = FIXED_SETTINGS.iter().find(|(known, _)| *known == name)?;
            format!("pgraft run always sets {name} = '{fixed}'; leave it out")
        }
    })
}

/// The content of [`CLUSTER_FILE`].
fn text(settings: &Settings) -> String {
    let mut values = settings.clone();
    values.entry(PRELOAD.to_owned()).and_modify(|list| *list = with_pgraft(list));
    let ours = values
        .remove(FRESH_READS)
        .map(|it| format!("{PGRAFT_ONLY_PREFIX}{}\n", config::line(FRESH_READS, &it)));
    HEADER.to_owned() + &config::text(&values) + &ours.unwrap_or_default()
}

/// Lets PostgreSQL read the names and values, without a server.
pub(crate) async fn check(
    programs: &Programs,
    options: &Options,
    settings: &Settings,
) -> Result<()> {
    // PostgreSQL parses the whole file to show one setting, so any name will do.
    normalized(programs, options, settings, "port").await.map(drop)
}

/// Like [`check`], and also refuses values with which standbys cannot work.
pub(crate) async fn check_new(
    programs: &Programs,
    options: &Options,
    settings: &Settings,
) -> Result<()> {
    for (name, unwanted) in [("hot_standby", "off"), ("wal_level", "minimal")] {
        if normalized(programs, options, settings, name).await? == unwanted {
            return retryable(format!("standbys cannot have {name} = {unwanted}"));
        }
    }
    Ok(())
}

/// Checks the operator's configuration files at the start of `pgraft run`, and restores lost ones
/// from their spare copy. An error in [`CLUSTER_FILE`] is ignored: its rollback needs the Raft node
/// to run.
pub(crate) async fn check_own_files(programs: &Programs, options: &Options) -> Result<()> {
    if ConfiguredSettings::read(programs, options).await.is_ok() {
        return Ok(());
    }
    spare_files::put_back(options)?;
    match ConfiguredSettings::read(programs, options).await {
        Err(why) if !why.to_string().contains(CLUSTER_FILE) => Err(why),
        _ => Ok(()),
    }
}

/// Lets PostgreSQL parse `settings` in a temporary file. Returns its spelling of the value of
/// `name`, or its errors without the path of that file.
async fn normalized(
    programs: &Programs,
    options: &Options,
    settings: &Settings,
    name: &str,
) -> Result<String> {
    let path = options.data_dir.join(FOLDER).join(format!("check-{:x}", files::random()));
    let file = path.clone();
    let text = text(settings);
    let _removed_on_drop = TempPath::at(&path);
    run_blocking(move || files::append(&file, text.as_bytes())).await?;
    let mut command = programs.tool("postgres");
    // With `/` as the data directory, the server's own `postgresql.auto.conf` is not read.
    command.args(["-C", name, "-D", "/", "--log_line_prefix="]);
    command.args(["--log_min_messages=warning", "--lc_messages=C", "--log_destination=stderr"]);
    let answer = capture(command.arg(format!("--config_file={}", path.display()))).await?;
    if !answer.status.success() {
        // Drop the summary, the note on the missing auto file, and each line's severity and place.
        let errors = String::from_utf8_lossy(&answer.stderr);
        let lines = errors.lines().filter(|line| !line.ends_with("contains errors"));
        let lines = lines.filter(|line| !line.ends_with("\"/postgresql.auto.conf\""));
        let lines = lines.map(|line| line.split_once(":  ").map_or(line, |(_, text)| text));
        let lines = lines.filter_map(|line| line.split(" in file \"").next());
        return retryable(Vec::from_iter(lines).join("; "));
    }
    Ok(String::from_utf8_lossy(&answer.stdout).trim_end().to_owned())
}

/// The value that the server's files and `postgres_options` give a setting.
pub(super) async fn configured_value(
    programs: &Programs,
    options: &Options,
    name: &str,
) -> Result<String> {
    output(&mut show_command(programs, &options.pgdata, &options.postgres_options, name)).await
}

/// Like [`configured_value`] after the loss of the data directory: reads the spare copy of the
/// files.
pub(super) async fn spare_value(
    programs: &Programs,
    options: &Options,
    name: &str,
) -> Option<String> {
    let folder = spare_files::folder_if_pgdata_lost(options).ok()??;
    let mut command = programs.command("postgres");
    command.args(["-C", name, "-D"]).arg(&folder).args(&options.postgres_options);
    output(command.arg(format!("--data_directory={}", folder.display()))).await.ok()
}

/// The paths of `postgresql.conf`, `pg_hba.conf` and `pg_ident.conf`.
pub(super) async fn config_paths(programs: &Programs, options: &Options) -> Result<[PathBuf; 3]> {
    let path_of = async |name| configured_value(programs, options, name).await.map(PathBuf::from);
    Ok(tokio::try_join!(path_of("config_file"), path_of("hba_file"), path_of("ident_file"))?.into())
}

/// Writes only [`CLUSTER_FILE`].
pub(super) async fn write_cluster_file(options: &Options, settings: &Settings) -> Result<()> {
    let (ours, text) = (options.pgdata.join(CLUSTER_FILE), text(settings));
    run_blocking(move || files::update(&ours, text.as_bytes())).await
}

/// Writes [`CLUSTER_FILE`], and `pg_hba.conf` and `pg_ident.conf` as `sharing` says. Returns the
/// path of the main configuration file.
pub(super) async fn write(
    programs: &Programs,
    options: &Options,
    settings: &Settings,
    sharing: [Option<RulesUpdate>; 2],
) -> Result<PathBuf> {
    write_cluster_file(options, settings).await?;
    let [main, rules @ ..] = config_paths(programs, options).await?;
    run_blocking(move || {
        rules
            .iter()
            .zip(sharing)
            .try_for_each(|(path, it)| it.map_or(Ok(()), |it| it.write(path)))?;
        Ok(main)
    })
    .await
}

/// Makes the line that includes [`CLUSTER_FILE`] the last one of `main`. Returns whether that
/// changed it.
pub(super) fn include(main: &Path, pgdata: &Path) -> Result<bool> {
    // A relative path stays right when the data directory is copied to another place.
    let is_inside = main.parent().is_some_and(|folder| resolved(folder) == pgdata);
    let ours = if is_inside { CLUSTER_FILE.into() } else { pgdata.join(CLUSTER_FILE) };
    let wanted = config::line("include_if_exists", &ours.to_string_lossy());
    let text = files::required(main)?;
    let lines = || text.split_inclusive(|byte| *byte == b'\n');
    let is_ours = |line: &[u8]| line.trim_ascii().starts_with(wanted.as_bytes());
    let last_setting = lines().rfind(|line| !matches!(line.trim_ascii(), [] | [b'#', ..]));
    if last_setting.is_some_and(is_ours) {
        return Ok(false);
    }
    let rest = Vec::from_iter(lines().filter(|line| !is_ours(line))).concat();
    let new = [rest.trim_ascii_end(), format!("\n{wanted}\n").as_bytes()].concat();
    // Replacing the file would ignore its permissions, so they are tested first.
    let writable = fs::File::options().append(true).open(main).at(main);
    match writable.and_then(|_| files::write(main, new)) {
        Ok(()) => Ok(true),
        Err(why) => retryable(format!("{why}; make this its last line: {wanted}")),
    }
}

/// The settings that the data directory had in an earlier cluster.
pub(super) async fn inherited(programs: &Programs, options: &Options) -> Result<Settings> {
    let text = files::text(&options.pgdata.join(CLUSTER_FILE))?;
    if text.is_empty() {
        return Ok(Settings::new());
    }
    let mut settings = config::parse(&text.replace(PGRAFT_ONLY_PREFIX, "\n")).or_else(retryable)?;
    let [main, rules @ ..] = config_paths(programs, options).await?;
    // A file that is no longer included is obsolete. Patroni, for example, rewrites the main file.
    if !String::from_utf8_lossy(&files::required(&main)?).contains(CLUSTER_FILE) {
        let path = options.pgdata.join(CLUSTER_FILE);
        return run_blocking(move || files::remove(&path)).await.map(|()| Settings::new());
    }
    for (path, name) in rules.iter().zip(AUTH_FILES) {
        // Only a file with pgraft's header line has come from the cluster's settings.
        let text = without_header(&files::read(path)?.unwrap_or_default());
        settings.extend(text.and_then(|it| Some((name.to_owned(), String::from_utf8(it).ok()?))));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_line_becomes_the_last_and_nothing_else_changes() {
        let folder = tempfile::tempdir().unwrap();
        let (pgdata, ours) = (resolved(folder.path()), "include_if_exists = 'pgraft.cluster.conf'");
        let main = pgdata.join("postgresql.conf");
        // The file is not UTF-8, has CRLF and no final newline, and has a setting after our line.
        fs::write(&main, [b"# gr\xf6\xdfer\r\n", ours.as_bytes(), b"\r\njit = on"].concat())
            .unwrap();
        assert_eq!([(); 2].map(|()| include(&main, &pgdata)), [Ok(true), Ok(false)]);
        let expected = [b"# gr\xf6\xdfer\r\njit = on\n", ours.as_bytes(), b"\n"].concat();
        assert_eq!(fs::read(&main).unwrap(), expected);
    }
}

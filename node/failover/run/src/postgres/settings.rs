//! Reads the operator's settings with `postgres -C`, and derives those that `pgraft run` gives
//! PostgreSQL at a start. These are on the command line, after the operator's options, so neither a
//! configuration file nor `ALTER SYSTEM` can change them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use super::children::output;
use super::mentions::Mentions;
use super::programs::{ControlData, Programs};
use super::{defaults, slot_files};
use crate::directory::major_of;
use crate::error::{Result, fatal};
use crate::options::Options;
use crate::{files, scope};

pub(crate) const PRELOAD: &str = "shared_preload_libraries";

/// The settings that have the same value on every server, whatever the operator has configured.
pub(crate) const FIXED_SETTINGS: [(&str, &str); 14] = [
    // After a crash, pgraft must do the restart, because every start must be one as a standby.
    ("restart_after_crash", "off"),
    ("fsync", "on"),
    // For pg_rewind.
    ("full_page_writes", "on"),
    ("wal_log_hints", "on"),
    // All WAL must be replayed.
    ("recovery_min_apply_delay", "0"),
    ("recovery_target", ""),
    ("recovery_target_lsn", ""),
    ("recovery_target_name", ""),
    ("recovery_target_time", ""),
    ("recovery_target_xid", ""),
    ("recovery_target_timeline", "latest"),
    ("wal_receiver_status_interval", "1s"),
    ("wal_receiver_create_temp_slot", "off"),
    ("data_sync_retry", "off"),
];

pub(crate) struct RaisedLimit {
    pub(crate) name: &'static str,
    /// What pgraft itself needs.
    minimum: u64,
}

/// The settings that pgraft may raise: to its own minimum, and to the primary's value if a hot
/// standby needs that.
pub(crate) const RAISED_LIMITS: [RaisedLimit; 6] = [
    RaisedLimit { name: "max_connections", minimum: 0 },
    RaisedLimit { name: "max_worker_processes", minimum: 4 },
    RaisedLimit { name: "max_wal_senders", minimum: 20 },
    RaisedLimit { name: "max_prepared_transactions", minimum: 0 },
    RaisedLimit { name: "max_locks_per_transaction", minimum: 0 },
    RaisedLimit { name: "max_replication_slots", minimum: 20 },
];

const STANDBY_DELAYS: [&str; 2] = ["max_standby_streaming_delay", "max_standby_archive_delay"];

/// The remaining settings that [`ConfiguredSettings`] reads, besides `config_file`.
const OTHER_NAMES: [&str; 11] = [
    "cluster_name",
    "fsync",
    "port",
    "hot_standby",
    "wal_level",
    "archive_mode",
    "restore_command",
    "wal_keep_size",
    "max_slot_wal_keep_size",
    "unix_socket_directories",
    PRELOAD,
];

/// The values that the operator has chosen, or PostgreSQL's defaults.
#[derive(Clone)]
pub(crate) struct ConfiguredSettings {
    values: BTreeMap<&'static str, String>,
    /// The settings that the operator has explicitly set to their default. They are not replaced.
    explicit_defaults: Vec<&'static str>,
    major: u32,
}

impl ConfiguredSettings {
    /// Reads the files and the operator's options; without a data directory, only the options.
    pub(crate) async fn read(programs: &Programs, options: &Options) -> Result<ConfiguredSettings> {
        let names = RAISED_LIMITS
            .map(|limit| limit.name)
            .into_iter()
            .chain(STANDBY_DELAYS)
            .chain(OTHER_NAMES);
        let show = |name| show_command(programs, &options.pgdata, &options.postgres_options, name);
        // This also fails if PostgreSQL rejects any part of the configuration.
        let main_file = output(&mut show("config_file")).await?;
        let mentions = read_mentions(&main_file, options).await;
        let mut values = BTreeMap::from([("config_file", main_file)]);
        let mut reads = tokio::task::JoinSet::new();
        for name in names {
            if let Some(default) = mentions.default_of(name) {
                values.insert(name, default.to_owned());
                continue;
            }
            let mut command = show(name);
            let value = async move { output(&mut command).await.map(|value| (name, value)) };
            reads.spawn(scope::inherit(value));
        }
        values.extend(reads.join_all().await.into_iter().collect::<Result<Vec<_>>>()?);
        let mut configured =
            ConfiguredSettings { values, explicit_defaults: vec![], major: programs.major() };
        for (name, default) in defaults::REPLACED {
            if mentions.default_of(name).is_none()
                && configured.get(name) == default
                && defaults::is_set_explicitly(name, show(name), configured.get("config_file"))
                    .await?
            {
                configured.explicit_defaults.push(name);
            }
        }
        if configured.get("fsync") == "off" {
            return fatal(
                "PostgreSQL has fsync = off, so a power failure could lose acknowledged commits; \
                 remove this setting",
            );
        }
        Ok(configured)
    }

    /// The value of a setting. Panics unless it is one of those that [`Self::read`] reads.
    pub(crate) fn get(&self, name: &str) -> &str {
        &self.values[name]
    }

    /// Whether logical replication slots follow the primary.
    pub(crate) fn has_failover_slots(&self) -> bool {
        self.get("wal_level") == "logical" && self.major >= slot_files::SLOT_SYNC_FIRST_MAJOR
    }

    /// The values of [`RAISED_LIMITS`] for a start: as a standby with this `control` file, or else
    /// as the primary.
    pub(crate) fn limits(&self, control: Option<&ControlData>) -> [(&'static str, u64); 6] {
        // Without queries, a standby can have lower values.
        let control = if self.get("hot_standby") == "off" { None } else { control };
        RAISED_LIMITS.map(|RaisedLimit { name, minimum }| {
            let needed = control.map_or(0, |control| control.primary_limit(name)).max(minimum);
            (name, self.get(name).parse().unwrap_or(0).max(needed))
        })
    }

    /// Those of these limits that are higher than configured.
    pub(crate) fn raised(&self, control: Option<&ControlData>) -> Vec<(&'static str, String)> {
        let limits = self.limits(control).map(|(name, value)| (name, value.to_string()));
        limits.into_iter().filter(|(name, value)| self.get(name) != value).collect()
    }

    /// Whether the WAL is archived by the primary alone.
    pub(crate) fn archives(&self) -> bool {
        self.get("archive_mode") == "on"
    }

    fn for_extension(&self, options: &Options) -> Vec<(&'static str, String)> {
        let socket = options.data_dir.join(pgraft_client::socket::NAME);
        vec![
            (PRELOAD, with_pgraft(self.get(PRELOAD))),
            // A copied configuration can name another one.
            ("data_directory", options.pgdata.display().to_string()),
            ("pgraft.node_socket", socket.display().to_string()),
        ]
    }

    /// The settings for a start in the cluster, except the limits and those that connect PostgreSQL
    /// to pgraft's replication proxy.
    pub(crate) fn for_cluster(
        &self,
        options: &Options,
        segment_bytes: u64,
    ) -> Result<Vec<(&'static str, String)>> {
        let mut all = self.for_extension(options);
        all.extend(FIXED_SETTINGS.map(|(name, value)| (name, value.to_owned())));
        if self.has_failover_slots() {
            all.extend(
                slot_files::SLOT_SYNC_SETTINGS.map(|(name, value)| (name, value.to_owned())),
            );
        }
        let disk_bytes = files::space(&options.pgdata.join("pg_wal"))?.total_bytes;
        // `unwanted` has values as `postgres -C` prints them: without a unit, and -1 for no limit.
        let mut replace_value = |name: &'static str, unwanted: &[&str], value: String| {
            let replaces =
                unwanted.contains(&self.get(name)) && !self.explicit_defaults.contains(&name);
            if replaces {
                all.push((name, value));
            }
        };
        replace_value("wal_level", &["minimal"], "replica".to_owned());
        // A rewind reads the WAL since the last checkpoint that both servers have.
        // PostgreSQL rounds both sizes down to whole segments.
        let two_segments_mb = (2 * segment_bytes) >> 20;
        replace_value("wal_keep_size", &["0"], format!("{}MB", two_segments_mb.max(128)));
        // The slots may fill a quarter of the disk.
        let megabytes = ((disk_bytes / 4) >> 20).clamp(two_segments_mb, 1 << 30);
        replace_value("max_slot_wal_keep_size", &["-1"], format!("{megabytes}MB"));
        // A failover waits for the replay, and so for queries that delay it.
        for name in STANDBY_DELAYS {
            replace_value(name, &["30000", "-1"], "1s".to_owned());
        }
        Ok(all)
    }
}

async fn read_mentions(main_file: &str, options: &Options) -> Mentions {
    let main_file = Path::new(main_file).to_owned();
    let pgdata = options.pgdata.clone();
    let postgres_options = options.postgres_options.clone();
    scope::run_blocking(move || Mentions::read(&main_file, &pgdata, &postgres_options)).await
}

/// The command `postgres -C name`, which prints a setting. It also works without a data directory.
pub(crate) fn show_command(
    programs: &Programs,
    pgdata: &Path,
    options: &[OsString],
    name: &str,
) -> tokio::process::Command {
    let mut command = programs.command("postgres");
    command.args(["-C", name, "-D"]);
    match major_of(pgdata) {
        // There is no database yet. Any folder and an empty file make it print the defaults.
        Ok(None) => command.args(["/", "-c", "config_file=/dev/null"]),
        _ => command.arg(pgdata).arg(format!("--data_directory={}", pgdata.display())),
    };
    command.args(options);
    command
}

fn is_pgraft(library: &str) -> bool {
    Path::new(library.trim().trim_matches('"')).file_stem() == Some("pgraft".as_ref())
}

/// Splits a list of libraries or folders at the commas outside of quotes.
pub(crate) fn list_items(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    list.split(move |it| {
        is_quoted ^= it == '"';
        it == ',' && !is_quoted
    })
}

pub(crate) fn without_pgraft(libraries: &str) -> String {
    Vec::from_iter(list_items(libraries).filter(|it| !is_pgraft(it))).join(",")
}

pub(crate) fn with_pgraft(libraries: &str) -> String {
    match libraries.trim() {
        "" => "pgraft".to_owned(),
        all if list_items(all).any(is_pgraft) => all.to_owned(),
        all => format!("{all}, pgraft"),
    }
}

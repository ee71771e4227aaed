//! The settings that `pgraft run` gives PostgreSQL. They are on the command line, after those of
//! the operator, so neither a configuration file nor `ALTER SYSTEM` can change them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use super::children::output;
use super::programs::{ControlData, Programs};
use super::{defaults, logical};
use crate::directory::major_of;
use crate::error::{Result, fatal};
use crate::options::Options;
use crate::{files, scope};

pub(crate) const PRELOAD: &str = "shared_preload_libraries";

pub(crate) const FIXED: [(&str, &str); 14] = [
    // Every start must be a start as a standby.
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

/// A standby needs at least the primary's values: the setting, its label in `pg_controldata`, and
/// our own minimum.
pub(crate) const AT_LEAST: [(&str, &str, u64); 6] = [
    ("max_connections", "max_connections setting", 0),
    ("max_worker_processes", "max_worker_processes setting", 4),
    ("max_wal_senders", "max_wal_senders setting", 20),
    ("max_prepared_transactions", "max_prepared_xacts setting", 0),
    ("max_locks_per_transaction", "max_locks_per_xact setting", 0),
    ("max_replication_slots", "", 20),
];

const DELAYS: [&str; 2] = ["max_standby_streaming_delay", "max_standby_archive_delay"];

const OTHERS: [&str; 12] = [
    "cluster_name",
    "config_file",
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
    /// The settings to which the operator has given their default.
    chosen: Vec<&'static str>,
    major: u32,
}

impl ConfiguredSettings {
    /// Without a data directory, only the operator's options are checked.
    pub(crate) async fn read(programs: &Programs, options: &Options) -> Result<ConfiguredSettings> {
        let names = AT_LEAST.map(|(name, ..)| name).into_iter().chain(DELAYS).chain(OTHERS);
        let mut asked = tokio::task::JoinSet::new();
        for name in names {
            let mut command = show(programs, &options.pgdata, &options.postgres_options, name);
            let value = async move { output(&mut command).await.map(|value| (name, value)) };
            asked.spawn(scope::inherit(value));
        }
        let values: Result<_> = asked.join_all().await.into_iter().collect();
        let mut configured =
            ConfiguredSettings { values: values?, chosen: vec![], major: programs.major() };
        for (name, default) in defaults::REPLACED {
            let command = show(programs, &options.pgdata, &options.postgres_options, name);
            if configured.get(name) == default
                && defaults::is_chosen(name, command, configured.get("config_file")).await?
            {
                configured.chosen.push(name);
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

    pub(crate) fn get(&self, name: &str) -> &str {
        &self.values[name]
    }

    /// Whether logical replication slots follow the primary.
    pub(crate) fn moves_slots(&self) -> bool {
        self.get("wal_level") == "logical" && self.major >= logical::FIRST_MAJOR
    }

    /// The limits for a start: as a standby with this data directory, or as the primary.
    pub(crate) fn limits(&self, control: Option<&ControlData>) -> [(&'static str, u64); 6] {
        // Without queries, a standby can have lower values.
        let control = control.filter(|_| self.get("hot_standby") != "off");
        AT_LEAST.map(|(name, label, least)| {
            let needed = control.map_or(0, |control| control.number(label)).max(least);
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

    fn attached(&self, options: &Options) -> Vec<(&'static str, String)> {
        let socket = options.data_dir.join(pgraft_client::socket::NAME);
        vec![
            (PRELOAD, with_pgraft(self.get(PRELOAD))),
            // A copied configuration can name another one.
            ("data_directory", options.pgdata.display().to_string()),
            ("pgraft.node_socket", socket.display().to_string()),
        ]
    }

    /// What a start needs, but for the names of the gate.
    pub(crate) fn for_cluster(
        &self,
        options: &Options,
        segment_bytes: u64,
    ) -> Result<Vec<(&'static str, String)>> {
        let mut all = self.attached(options);
        all.extend(FIXED.map(|(name, value)| (name, value.to_owned())));
        let for_slots = logical::SETTINGS.into_iter().filter(|_| self.moves_slots());
        all.extend(for_slots.map(|(name, value)| (name, value.to_owned())));
        let (_, disk_bytes) = files::space(&options.pgdata.join("pg_wal"))?;
        let mut instead_of = |name: &'static str, unwanted: &[&str], value: String| {
            let replaces = unwanted.contains(&self.get(name)) && !self.chosen.contains(&name);
            all.extend(replaces.then_some((name, value)));
        };
        instead_of("wal_level", &["minimal"], "replica".to_owned());
        // A rewind reads the WAL since the last checkpoint that both servers have.
        // PostgreSQL rounds both sizes down to whole segments.
        let least = (2 * segment_bytes) >> 20;
        instead_of("wal_keep_size", &["0"], format!("{}MB", least.max(128)));
        let megabytes = ((disk_bytes / 4) >> 20).clamp(least, 1 << 30);
        instead_of("max_slot_wal_keep_size", &["-1"], format!("{megabytes}MB"));
        // A takeover waits for the replay, and so for queries that delay it.
        for name in DELAYS {
            instead_of(name, &["30000", "-1"], "1s".to_owned());
        }
        Ok(all)
    }
}

pub(crate) fn show(
    programs: &Programs,
    pgdata: &Path,
    options: &[OsString],
    name: &str,
) -> tokio::process::Command {
    let mut command = programs.command("postgres");
    command.args(["-C", name, "-D"]);
    match major_of(pgdata) {
        Ok(None) => command.args(["/", "-c", "config_file=/dev/null"]),
        _ => command.arg(pgdata).arg(format!("--data_directory={}", pgdata.display())),
    };
    command.args(options);
    command
}

fn is_ours(library: &str) -> bool {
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
    Vec::from_iter(list_items(libraries).filter(|it| !is_ours(it))).join(",")
}

pub(crate) fn with_pgraft(libraries: &str) -> String {
    match libraries.trim() {
        "" => "pgraft".to_owned(),
        all if list_items(all).any(is_ours) => all.to_owned(),
        all => format!("{all}, pgraft"),
    }
}

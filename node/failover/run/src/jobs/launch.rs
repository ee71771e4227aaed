//! Builds the command line for every start of PostgreSQL on the data directory. pgraft passes its
//! settings there, because no configuration file can override them.
//!
//! In a cluster, every server starts as a standby, and streams WAL from the gate (pgraft's
//! replication proxy). The primary is promoted afterwards.

use pgraft_failover::Timeline;
use tokio::process::Command;

use crate::error::Result;
use crate::hub::Hub;
use crate::link::local;
use crate::postgres::programs::ControlData;
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, without_pgraft};
use crate::postgres::slot_files;
use crate::sql;

/// A server outside of a cluster gets only those of pgraft's settings that begin with one of these
/// prefixes. It needs them to start, and to replay all its WAL.
const STANDALONE_PREFIXES: [&str; 5] =
    [PRELOAD, "data_directory", "pgraft.", "recovery_", "wal_level"];

#[derive(Clone, Copy)]
pub(super) enum LaunchMode {
    /// A standby of the cluster. With `uses_archive`, it also gets WAL from `restore_command`.
    Standby { uses_archive: bool },
    /// A former standby replays this timeline to its end, and becomes an ordinary server.
    LeaveCluster(Timeline),
    /// An ordinary server outside of any cluster.
    Alone,
    /// A stopped primary runs in single-user mode, to write changed settings into its WAL.
    SingleUser,
}

/// The inputs of the command line.
pub(super) struct Launch {
    pub(super) mode: LaunchMode,
    /// The settings as the operator has configured them.
    pub(super) configured: ConfiguredSettings,
    pub(super) control: ControlData,
}

impl Launch {
    pub(super) fn command(&self, hub: &Hub) -> Result<Command> {
        let options = hub.options;
        let is_single = matches!(self.mode, LaunchMode::SingleUser);
        let settings = self.settings(hub)?;
        let mut command = hub.programs.command("postgres");
        command.args(is_single.then_some("--single")).arg("-D").arg(&options.pgdata);
        command.args(&options.postgres_options);
        command.args(settings.iter().map(|(name, value)| format!("--{name}={value}")));
        command.args(is_single.then_some("template1"));
        Ok(command)
    }

    /// The settings to pass. Of two values for one name, PostgreSQL takes the later one.
    fn settings(&self, hub: &Hub) -> Result<Vec<(&'static str, String)>> {
        let Launch { mode, configured, control } = self;
        let segment_bytes = control.wal_sizes().segment_bytes;
        let mut settings = configured.for_cluster(hub.options, segment_bytes)?;
        if let LaunchMode::LeaveCluster(_) | LaunchMode::Alone = mode {
            settings.retain(|(name, _)| {
                STANDALONE_PREFIXES.iter().any(|start| name.starts_with(start))
            });
            // An old `synchronous_standby_names` would block all commits. A value in a file has
            // been emptied already, but one in the operator's options must be overridden here.
            let mut options = hub.options.postgres_options.iter().map(|it| it.to_string_lossy());
            if options.any(|it| it.replace('-', "_").contains("synchronous_standby_names=")) {
                settings.push(("synchronous_standby_names", String::new()));
            }
        }
        let recovers = matches!(mode, LaunchMode::Standby { .. } | LaunchMode::LeaveCluster(_));
        // Recovery needs limits such as `max_connections` to be at least those in `pg_control`.
        settings.extend(configured.raised(recovers.then_some(control)));
        // The last of the limits is `max_replication_slots`, which must leave room for pgraft's
        // slots.
        let [.., (slots_setting, configured_slots)] = configured.limits(None);
        let needed_slots = sql::min_slots(hub, configured)?;
        if needed_slots > configured_slots {
            settings.push((slots_setting, needed_slots.to_string()));
        }
        let folders = configured.get("unix_socket_directories");
        let folders = [folders.trim(), &hub.sockets.to_string_lossy()].join(",");
        settings.push(("unix_socket_directories", folders.trim_start_matches(',').to_owned()));
        if let LaunchMode::Standby { uses_archive } = mode {
            settings.extend([
                // The gate confirms commits under this name, once a quorum has flushed them.
                ("synchronous_standby_names", hub.counter_name.clone()),
                ("primary_conninfo", local::connection_string(hub, local::RECEIVER_PORT)),
                ("primary_slot_name", sql::slot(hub.keeper().id().unwrap_or_default())),
            ]);
            if !uses_archive {
                settings.push(("restore_command", String::new()));
            } else if let Some(cluster) = hub.keeper().cluster()
                && cluster.discards.last_foreign_timeline > cluster.timeline
            {
                // Another program has begun the latest timeline in the archive, which PostgreSQL
                // would follow by default.
                settings.push(("recovery_target_timeline", cluster.timeline.to_string()));
            }
            // The PostgreSQL of a delayed standby gets stored WAL, and does not reach the primary.
            let is_delayed = hub.keeper().delay_ms().is_some();
            let can_sync_slots = hub.programs.major() >= slot_files::SLOT_SYNC_FIRST_MAJOR;
            if is_delayed && can_sync_slots {
                settings.push(("sync_replication_slots", "off".into()));
            }
            return Ok(settings);
        }
        match mode {
            LaunchMode::LeaveCluster(timeline) => settings.extend([
                ("recovery_target_timeline", timeline.to_string()),
                // Archive recovery requires a command. This one finds nothing, so only `pg_wal` is
                // replayed.
                ("restore_command", "false".to_owned()),
                ("hot_standby", "off".to_owned()),
            ]),
            // The extension refuses to start without the shared memory of `pgraft run`.
            LaunchMode::SingleUser => settings.extend([
                (PRELOAD, without_pgraft(configured.get(PRELOAD))),
                ("synchronous_standby_names", String::new()),
            ]),
            LaunchMode::Standby { .. } | LaunchMode::Alone => {}
        }
        Ok(settings)
    }
}

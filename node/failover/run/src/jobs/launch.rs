//! Puts together the command line of every start of PostgreSQL on the data directory.

use pgraft_failover::Timeline;
use tokio::process::Command;

use crate::error::Result;
use crate::hub::Hub;
use crate::link::local;
use crate::postgres::logical;
use crate::postgres::programs::ControlData;
use crate::postgres::settings::{ConfiguredSettings, PRELOAD, without_pgraft};
use crate::sql;

/// An ordinary server gets only what it needs to start, and to replay all its WAL.
const FOR_ORDINARY: [&str; 5] = [PRELOAD, "data_directory", "pgraft.", "recovery_", "wal_level"];

#[derive(Clone, Copy)]
pub(super) enum LaunchMode {
    /// A standby of the cluster. If it `restores`, it gets WAL without the gate.
    Standby { restores: bool },
    /// A former standby replays this timeline to its end, and becomes an ordinary server.
    Leave(Timeline),
    /// An ordinary server.
    Alone,
    /// A stopped primary runs without clients.
    Single,
}

pub(super) struct Launch {
    pub(super) purpose: LaunchMode,
    pub(super) configured: ConfiguredSettings,
    pub(super) control: ControlData,
}

impl Launch {
    pub(super) fn command(&self, hub: &Hub) -> Result<Command> {
        let (options, is_single) = (hub.options, matches!(self.purpose, LaunchMode::Single));
        let settings = self.settings(hub)?;
        let mut command = hub.programs.command("postgres");
        command.args(is_single.then_some("--single")).arg("-D").arg(&options.pgdata);
        command.args(&options.postgres_options);
        command.args(settings.iter().map(|(name, value)| format!("--{name}={value}")));
        command.args(is_single.then_some("template1"));
        Ok(command)
    }

    /// Of two values for one name, PostgreSQL takes the later one.
    fn settings(&self, hub: &Hub) -> Result<Vec<(&'static str, String)>> {
        let Launch { purpose, configured, control } = self;
        let mut all = configured.for_cluster(hub.options, control.sizes().0)?;
        if let LaunchMode::Leave(_) | LaunchMode::Alone = purpose {
            all.retain(|(name, _)| FOR_ORDINARY.iter().any(|start| name.starts_with(start)));
            // An old value in a file is emptied once, but no file outranks the command line.
            let mut options = hub.options.postgres_options.iter().map(|it| it.to_string_lossy());
            if options.any(|it| it.replace('-', "_").contains("synchronous_standby_names=")) {
                all.push(("synchronous_standby_names", String::new()));
            }
        }
        let recovers = matches!(purpose, LaunchMode::Standby { .. } | LaunchMode::Leave(_));
        all.extend(configured.raised(recovers.then_some(control)));
        let [.., (name, limit)] = configured.limits(None);
        let slots = sql::least_slots(hub, configured)?;
        all.extend((slots > limit).then(|| (name, slots.to_string())));
        let folders = configured.get("unix_socket_directories");
        let folders = [folders.trim(), &hub.sockets.to_string_lossy()].join(",");
        all.push(("unix_socket_directories", folders.trim_start_matches(',').to_owned()));
        if let LaunchMode::Standby { restores } = purpose {
            all.extend([
                ("synchronous_standby_names", hub.counter_name.clone()),
                ("primary_conninfo", local::connection_string(hub, local::RECEIVER_PORT)),
                ("primary_slot_name", sql::slot(hub.keeper().id().unwrap_or_default())),
            ]);
            all.extend((!restores).then_some(("restore_command", String::new())));
            // The latest timeline in the archive can be that of another program.
            let own = hub
                .keeper()
                .cluster()
                .filter(|it| *restores && it.discards.last_foreign_timeline > it.timeline)
                .map(|it| it.timeline);
            all.extend(own.map(|it| ("recovery_target_timeline", it.to_string())));
            let is_late = hub.keeper().delay_ms().is_some();
            let copies_slots = hub.programs.major() >= logical::FIRST_MAJOR;
            all.extend((is_late && copies_slots).then(|| ("sync_replication_slots", "off".into())));
            return Ok(all);
        }
        match purpose {
            LaunchMode::Leave(timeline) => all.extend([
                ("recovery_target_timeline", timeline.to_string()),
                ("restore_command", "false".to_owned()),
                ("hot_standby", "off".to_owned()),
            ]),
            // The extension refuses a start without the fence.
            LaunchMode::Single => all.extend([
                (PRELOAD, without_pgraft(configured.get(PRELOAD))),
                ("synchronous_standby_names", String::new()),
            ]),
            LaunchMode::Standby { .. } | LaunchMode::Alone => {}
        }
        Ok(all)
    }
}

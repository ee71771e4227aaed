//! The two histories that the failover state machine keeps: the versions of the cluster's settings,
//! and the *appointments*, which are its choices of a primary. Old rows are deleted.
//!
//! Each appointment begins an *epoch*, like a term of Raft. A restore, a major upgrade or an undo
//! changes the *era* (the cluster's database), and gets a row, too. In a *take-over*, an operator
//! lets the surviving servers continue without the lost majority.

use pgraft_sdk::typed::Table;
use serde::{Deserialize, Serialize};

use crate::api::{Cluster, Command, Position, Statement};
use crate::numbers::{Epoch, Timeline};
use crate::reason::AppointmentReason;
use crate::settings::SettingsState;
use crate::settings_command::{Settings, SettingsCommand};

/// The number of versions that are kept, besides the accepted one.
pub const VERSIONS_MAX: u64 = 100;
/// The number of appointments that are kept.
pub const APPOINTMENTS_MAX: u64 = 200;

pub(crate) const VERSIONS: Table<u64, SettingsVersion> = Table::new(3);
pub(crate) const APPOINTMENTS: Table<Epoch, Appointment> = Table::new(4);

/// One version of the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsVersion {
    /// When it was proposed, in milliseconds since 1970.
    pub time_ms: u64,
    /// Who has proposed it.
    pub author: String,
    /// All its settings.
    pub settings: Settings,
    /// Why the version has failed its trial on a server, if it has.
    pub rejection: Option<String>,
}

/// One change of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appointment {
    /// The epoch that it began.
    pub epoch: Epoch,
    /// Its time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The name of the primary before it.
    pub former: String,
    /// The name of the new primary.
    pub primary: String,
    /// Why it was made.
    pub reason: AppointmentReason,
    /// The timeline that the new primary began.
    pub timeline: Timeline,
    /// The end of its WAL before that.
    pub position: Position,
    /// How long no server took commits, if the new primary has opened and knows it.
    pub pause_ms: Option<u64>,
}

impl Appointment {
    /// Whether the cluster got another database. No server begins the timeline of such a row.
    pub fn begins_era(&self) -> bool {
        use AppointmentReason::{Restore, Undo, Upgrade};
        matches!(self.reason, Restore | Upgrade | Undo)
    }
}

/// Adds the row for a command that has changed the epoch, and deletes the oldest rows.
pub(crate) fn record_appointment(
    time_ms: u64,
    before: &Cluster,
    command: &Command,
    after: &Cluster,
) {
    // A take-over gets its row with its first appointment.
    // Until then, `replaced` names the primary of the lost servers.
    if after.sites.replaced.is_some() {
        return;
    }
    let Cluster { epoch, primary: id, timeline, .. } = *after;
    // A server reports the end of its WAL when it *leaves* the old primary. The new primary's
    // report is this command or an earlier one. Without any, as in a change of era, the position is
    // 0.
    let position = match command {
        Command::State { from, statement: Statement::Leave(left), .. } if *from == id => {
            left.position
        }
        _ => before.leave_report(id).map(|left| left.position).unwrap_or_default(),
    };
    let (old, new) = (&before.eras.current, &after.eras.current);
    let reason = if new.number < old.number {
        AppointmentReason::Undo
    } else if new.number > old.number {
        if new.major > old.major { AppointmentReason::Upgrade } else { AppointmentReason::Restore }
    } else if before.sites.replaced.is_some() {
        AppointmentReason::TakeOver
    } else if matches!(command, Command::Force(_)) {
        AppointmentReason::Forced
    } else if before.primary == id {
        AppointmentReason::Restart
    } else if before.successor == Some(id) {
        AppointmentReason::Switchover
    } else {
        AppointmentReason::Failover
    };
    let [former, primary] = [before.sites.replaced.unwrap_or(before.primary), id].map(|id| {
        before.members.get(&id).map_or_else(|| format!("server {id}"), |member| member.name.clone())
    });
    let pause_ms = None;
    let row = Appointment { epoch, time_ms, former, primary, reason, timeline, position, pause_ms };
    APPOINTMENTS.put(epoch, &row);
    // Rows that begin an era stay, because a restore needs them to find the timeline of a time.
    let all = Vec::from_iter(APPOINTMENTS.keys(..));
    for old in all.into_iter().rev().skip(APPOINTMENTS_MAX as usize) {
        if APPOINTMENTS.get(old).is_some_and(|row| !row.begins_era()) {
            APPOINTMENTS.delete(old);
        }
    }
}

/// Stores a proposed version, or how long a failover has paused the commits. The command has
/// already been applied to `state`.
pub(crate) fn record_settings_command(
    time_ms: u64,
    command: SettingsCommand,
    state: &SettingsState,
) {
    match command {
        SettingsCommand::Propose { settings, author, .. } => {
            VERSIONS
                .put(state.newest, &SettingsVersion { time_ms, author, settings, rejection: None });
            let old = Vec::from_iter(VERSIONS.keys(..=state.newest.saturating_sub(VERSIONS_MAX)));
            for number in old.into_iter().filter(|number| *number != state.accepted) {
                VERSIONS.delete(number);
            }
        }
        SettingsCommand::Opened { epoch, pause_ms } => {
            if let Some(row) = APPOINTMENTS.get(epoch).filter(|row| row.pause_ms.is_none()) {
                APPOINTMENTS.put(epoch, &Appointment { pause_ms: Some(pause_ms), ..row });
            }
        }
        SettingsCommand::Restart { .. } | SettingsCommand::Finish { .. } => {}
    }
}

/// Stores why the newest version was rejected, if its trial on a server has failed.
pub(crate) fn record_end_of_trial(state: &SettingsState) {
    if state.failure.is_some()
        && let Some(version) = VERSIONS.get(state.newest)
    {
        VERSIONS
            .put(state.newest, &SettingsVersion { rejection: state.failure.clone(), ..version });
    }
}

/// A site that a take-over has replaced can accept other settings under the next numbers. So the
/// accepted settings get a number beyond these, and its servers see them as new when they return.
pub(crate) fn skip_versions(time_ms: u64, state: &mut SettingsState) {
    let settings = VERSIONS.get(state.accepted).unwrap_or_default().settings;
    state.newest += VERSIONS_MAX / 2;
    (state.accepted, state.failure) = (state.newest, None);
    let author = "a take-over".to_owned();
    VERSIONS.put(state.newest, &SettingsVersion { time_ms, author, settings, rejection: None });
}

//! `pgraft failover history`: prints a row for each change of the primary (an *appointment*). The
//! *epoch* is a number that grows with each of them.

use std::time::Duration;

use pgraft_failover::Appointment;
use pgraft_run_types::control::{Request, time_text};
use serde_json::json;

use super::{data, table};
use crate::{Connection, Error};

pub(super) fn run(connection: &Connection) -> Result<(), Error> {
    let all: Vec<Appointment> = data(connection, &Request::History)?;
    let rows = all.iter().cloned().map(|it| {
        // The pause is the time in which no server took commits.
        let pause =
            it.pause_ms.map(|ms| format!("{:.1} s", Duration::from_millis(ms).as_secs_f32()));
        [
            it.epoch.to_string(),
            time_text(it.time_ms),
            it.former,
            it.primary,
            it.reason.to_string(),
            it.timeline.to_string(),
            it.position.lsn.to_string(),
            pause.unwrap_or_else(|| "-".to_owned()),
        ]
    });
    let titles = ["epoch", "time", "from", "to", "reason", "timeline", "position", "pause"];
    connection.print(&json!(all), &table(titles, rows));
    Ok(())
}

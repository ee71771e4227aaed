//! `pgraft failover restart`, which restarts PostgreSQL on one server at a time. [`RollingRestart`]
//! decides each step, and this file sends the requests and prints. The servers finish each step by
//! themselves, so the command can be interrupted at any time.

use pgraft_run::rolling::{RollingAction, RollingRestart};
use pgraft_run_types::control::Response;
use serde_json::json;
use tokio::time::Instant;

use super::{JOB_TIME, PAUSE, send, unexpected};
use crate::{Connection, Error};

fn stopped(why: impl std::fmt::Display) -> Error {
    Error::Other(format!("{why}\nNo further server was restarted. To go on, repeat the command."))
}

pub(super) fn run(connection: &Connection, only_pending: bool) -> Result<(), Error> {
    let tell = |text: &str| if connection.json { eprintln!("{text}") } else { println!("{text}") };
    let mut rolling = RollingRestart::new(only_pending);
    // The time limits count from the start of the command, and then from the last restart.
    let mut began = Instant::now();
    loop {
        let overview = match send(connection, &rolling.question(), JOB_TIME)? {
            Response::Servers(overview) => overview,
            other => return Err(unexpected(&other)),
        };
        match rolling.advance(&overview, began.elapsed()).map_err(stopped)? {
            // The loop asks for the status again, without a pause.
            RollingAction::Ask => {}
            RollingAction::Wait(text) => {
                if let Some(text) = text {
                    tell(&text);
                }
                std::thread::sleep(PAUSE);
            }
            RollingAction::Restart(request, text) => {
                tell(&text);
                let response = send(connection, &request, JOB_TIME).map_err(stopped)?;
                if let Response::Done { message, .. } = response {
                    tell(&message);
                }
                began = Instant::now();
            }
            RollingAction::Finish(message) => {
                let result = json!({ "message": message, "restarted": rolling.restarted() });
                connection.print(&result, &message);
                return Ok(());
            }
        }
    }
}

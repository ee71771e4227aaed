//! `pgraft failover restart`. The servers finish each step by themselves, so this command can end
//! at any time.

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft_run::restart::{Round, Step};
use pgraft_run_types::control::{Overview, Request, Response, Role, Server};
use serde_json::json;
use tokio::time::Instant;

use super::{CHANGE_TIME, JOB_TIME, PAUSE, PROMOTION_TIME, send, unexpected};
use crate::{Connection, Error};

/// How long to wait for a server that does not answer.
const SILENCE_TIME: Duration = Duration::from_secs(5);

fn look(connection: &Connection, request: &Request) -> Result<Overview, Error> {
    match send(connection, request, JOB_TIME)? {
        Response::Servers(overview) => Ok(overview),
        other => Err(unexpected(&other)),
    }
}

fn stopped<T>(why: impl std::fmt::Display) -> Result<T, Error> {
    Err(Error::Other(format!(
        "{why}\nNo further server was restarted. To go on, repeat the command."
    )))
}

fn tell(connection: &Connection, text: &str) {
    if connection.json { eprintln!("{text}") } else { println!("{text}") }
}

/// Waits until all servers work, and have said what is pending. A copy gets only a short time.
fn settled(connection: &Connection, limit: Duration) -> Result<Overview, Error> {
    let (began, mut request, mut told) = (Instant::now(), Request::Servers, String::new());
    let mut heard = BTreeMap::new();
    loop {
        let overview = look(connection, &request)?;
        // A busy server can miss one question.
        let answering = overview.servers.iter().filter(|it| it.role != Role::Unknown);
        heard.extend(answering.map(|it| (it.id, Instant::now())));
        let mut servers = overview.servers.iter().zip(pgraft_run::seen(&overview));
        // Readers should find one standby. But one that cannot keep up must not stop the command.
        let is_closed = |it: &Server| it.fresh == Some(false) && began.elapsed() < SILENCE_TIME;
        let has_asked = request == Request::Pending;
        let absent = servers.find(|(it, seen)| {
            let is_given_up =
                it.copy && (it.role == Role::Unknown || began.elapsed() > SILENCE_TIME);
            (!seen.works || is_closed(it) || (has_asked && it.postgres.version == 0))
                && !is_given_up
        });
        request = if absent.is_some() { Request::Servers } else { Request::Pending };
        let Some((Server { id, name, role, note, .. }, _)) = absent else {
            if has_asked {
                return Ok(overview);
            }
            continue;
        };
        let state = if note.is_empty() { role.name() } else { note };
        if began.elapsed() > limit || heard.get(id).unwrap_or(&began).elapsed() > SILENCE_TIME {
            return stopped(format!("{name} does not work ({state}); repair or remove it first"));
        } else if began.elapsed() > SILENCE_TIME && told != *name {
            tell(connection, &format!("waiting for {name} ({state})"));
            told.clone_from(name);
        }
        std::thread::sleep(PAUSE);
    }
}

pub(super) fn run(connection: &Connection, only_pending: bool) -> Result<(), Error> {
    let mut overview = settled(connection, CHANGE_TIME)?;
    let due = overview.servers.iter().filter(|it| !only_pending || it.settings_failed);
    let (mut round, mut restarted) = (Round::new(due.map(|it| it.id).collect()), Vec::new());
    while let Some((id, step)) = round.next(&pgraft_run::seen(&overview)) {
        let server = overview.servers.iter().find(|it| it.id == id).expect("the round has seen it");
        let (name, pending) = (server.name.clone(), server.postgres.pending_restart.join(", "));
        let (request, how) = match step {
            Step::Restart => (Request::Restart(name.clone()), ""),
            Step::Switch => (Request::Switch { to: None, wait: true }, " with a switchover"),
            Step::GiveUp => {
                return stopped(format!(
                    "a restart of {name} has not changed {pending}; see its log"
                ));
            }
        };
        let why = if pending.is_empty() { pending } else { format!(", for {pending}") };
        tell(connection, &format!("restarting the {} {name}{how}{why}", server.role.name()));
        if let Response::Done { message, .. } =
            send(connection, &request, JOB_TIME).or_else(stopped)?
        {
            tell(connection, &message);
        }
        overview = settled(connection, PROMOTION_TIME)?;
        if overview.servers.iter().any(|it| it.id == id && it.settings_failed) {
            return stopped(format!("{name} has older settings; see `pgraft config show --diff`"));
        }
        restarted.push(name);
    }
    let absent = overview.servers.iter().filter(|it| it.copy && !it.works());
    let absent = Vec::from_iter(absent.map(|it| it.name.as_str()));
    let message = match absent.is_empty() {
        true => "all servers work, and no restart is pending".to_owned(),
        false => format!(
            "these copies do not work, and may still need a restart: {}\nall other servers work, \
             and no restart is pending there",
            absent.join(", ")
        ),
    };
    connection.print(&json!({ "message": message, "restarted": restarted }), &message);
    Ok(())
}

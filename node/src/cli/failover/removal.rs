//! `pgraft failover remove`: a switchover, a change of the role and the removal of the node, as far
//! as each is needed. The node itself refuses to remove a voter, so a stale view does no harm.

use std::thread::sleep;
use std::time::Duration;

use pgraft_membership::{Member, Role};
use pgraft_run_types::control::{Request, Response};
use serde_json::json;
use tokio::time::Instant;

use super::{CHANGE_TIME, PROMOTION_TIME, ask};
use crate::{Connection, Error, member};

/// Pause before the servers are asked again.
const RETRY: Duration = Duration::from_millis(200);

pub(super) fn run(connection: &Connection, name: &str) -> Result<(), Error> {
    let members = member::members(connection)?;
    let is_present = |member: &&Member| member.role != Role::Gone;
    match members.iter().filter(is_present).find(|member| member.name == name) {
        Some(member) => {
            release(connection, member).map_err(Error::Other)?;
            member::remove(connection, member.id)?;
        }
        None if members.iter().any(|member| member.name == name) => {}
        None => {
            let names: Vec<&str> = members.iter().filter(is_present).map(|it| &*it.name).collect();
            let names = names.join(", ");
            return Err(Error::Other(format!("there is no server {name:?}; use {names}")));
        }
    }
    let message = format!("{name} is removed");
    connection.print(&json!({ "message": message, "name": name }), &message);
    Ok(())
}

/// Returns when the member is neither the primary nor a voter. The primary may change meanwhile.
fn release(connection: &Connection, Member { id, name, .. }: &Member) -> Result<(), String> {
    let ask = |request, time| ask(&connection.socket, &request, time);
    let limit = CHANGE_TIME.max(Duration::from_millis(connection.timeout.into()));
    let (mut deadline, mut is_asked) = (Instant::now() + limit, false);
    loop {
        let Response::Servers(overview) = ask(Request::Servers, CHANGE_TIME)? else {
            return Err("`pgraft run` has not answered with a status".to_owned());
        };
        // A witness is not listed.
        let Some(server) = overview.servers.iter().find(|it| it.id == *id) else { return Ok(()) };
        let is_primary = overview.primary.as_ref() == Some(name);
        let response = match is_primary {
            true if overview.servers.len() == 1 => {
                return Err(format!("{name} is the only server; stop it instead"));
            }
            true => ask(Request::Switch { to: None, wait: true }, PROMOTION_TIME)?,
            false if is_asked && !server.voter => return Ok(()),
            // A server that is no voter yet could be about to become one.
            false => ask(Request::Role { name: name.clone(), is_voter: false }, CHANGE_TIME)?,
        };
        match response {
            other @ Response::Data(_) => return Err(super::unexpected(&other).to_string()),
            Response::Done { .. } if is_primary => deadline = Instant::now() + limit,
            Response::Done { .. } if !is_asked || Instant::now() < deadline => is_asked = true,
            Response::Refused(why) if Instant::now() >= deadline => {
                return Err(format!("{name} is not removed: {why}"));
            }
            Response::Refused(_) | Response::Servers(_) => {}
            Response::Done { .. } => {
                return Err(format!(
                    "{name} is not removed: it counts for commits until a majority of the other \
                     voters has all of them; start these and run this command again, or keep it \
                     with `pgraft failover role {name} voter`"
                ));
            }
        }
        sleep(RETRY);
    }
}

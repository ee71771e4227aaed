//! Accompanies a request that can make a switchover. Its remarks go to the standard error.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use pgraft_run_types::control::{Request, Response};
use pgraft_run_types::status::{Overview, Role};
use tokio::time::Instant;

use super::{QUESTION_TIME, ask};
use crate::Connection;

/// The time between two looks at the status, and the least time between two remarks.
const LOOK_EVERY: Duration = Duration::from_secs(2);
const REMARK_EVERY: Duration = Duration::from_secs(10);
const NO_LIMIT: Duration = Duration::from_hours(365 * 24);

fn overview(connection: &Connection) -> Overview {
    match ask(&connection.socket, &Request::Servers, QUESTION_TIME) {
        Ok(Response::Servers(overview)) => overview,
        _ => Overview::default(),
    }
}

/// Names the slots that the request takes away from their readers.
fn announce(overview: &Overview, request: &Request) {
    for it in overview.servers.iter().filter(|it| it.role == Role::Primary) {
        let stays = match request {
            Request::Switch { to, .. } => to.as_ref() == Some(&it.name),
            Request::Move(site) => *site == it.membership.site,
            Request::Remove(name) => *name != it.name,
            _ => true,
        };
        if !stays && !it.slots.local.is_empty() {
            let (name, slots) = (&it.name, it.slots.local.join(", "));
            eprintln!("these logical slots lack the option failover, and stay on {name}: {slots}");
        }
    }
}

/// Like [`ask`], but no time counts while the primary serves on and waits for its successor.
pub(super) fn attend(
    connection: &Connection,
    request: &Request,
    time: Duration,
) -> Result<Response, String> {
    announce(&overview(connection), request);
    let (socket, request, (sender, answer)) =
        (connection.socket.clone(), request.clone(), channel());
    std::thread::spawn(move || _ = sender.send(ask(&socket, &request, NO_LIMIT)));
    let (mut since, mut remark_due, mut remark) = (Instant::now(), Instant::now(), String::new());
    while since.elapsed() < time {
        match answer.recv_timeout(LOOK_EVERY) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {}
        }
        let Some(state) = overview(connection).switchover else { continue };
        since = Instant::now();
        if state != remark && remark_due <= since {
            eprintln!("{state}");
            (remark, remark_due) = (state, since + REMARK_EVERY);
        }
    }
    Err(format!(
        "`pgraft run` did not answer within {time:?}. The request may still take effect; see \
         `pgraft failover status`"
    ))
}

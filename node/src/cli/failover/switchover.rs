//! Sends a request that can cause a switchover, and meanwhile prints to the standard error what the
//! switchover waits for. The old primary serves on until its successor has caught up, which can
//! take any time, so the command's time limit does not run during that wait.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use pgraft_run_types::control::{Request, Response};
use pgraft_run_types::status::{Overview, Role};
use tokio::time::Instant;

use super::{QUESTION_TIME, ask};
use crate::Connection;

/// The time between two requests for the status.
const POLL_EVERY: Duration = Duration::from_secs(2);
/// The least time between two printed remarks.
const REMARK_EVERY: Duration = Duration::from_secs(10);
const NO_LIMIT: Duration = Duration::from_hours(365 * 24);

fn overview(connection: &Connection) -> Overview {
    match ask(&connection.socket, &Request::Servers, QUESTION_TIME) {
        Ok(Response::Servers(overview)) => overview,
        _ => Overview::default(),
    }
}

/// Warns of the logical slots that the next primary will not have, if the request changes the
/// primary.
fn warn_of_local_slots(overview: &Overview, request: &Request) {
    for primary in overview.servers.iter().filter(|primary| primary.role == Role::Primary) {
        let stays = match request {
            Request::Switch { to, .. } => to.as_ref() == Some(&primary.name),
            Request::Move(site) => *site == primary.membership.site,
            Request::Remove(name) => *name != primary.name,
            _ => true,
        };
        if !stays && !primary.slots.local.is_empty() {
            let name = &primary.name;
            let slots = primary.slots.local.join(", ");
            eprintln!("these logical slots lack the option failover, and stay on {name}: {slots}");
        }
    }
}

/// Like [`ask`], but no time counts while the primary serves on and waits for its successor.
pub(super) fn ask_with_progress(
    connection: &Connection,
    request: &Request,
    time: Duration,
) -> Result<Response, String> {
    warn_of_local_slots(&overview(connection), request);
    let socket = connection.socket.clone();
    let request = request.clone();
    let (sender, answer) = channel();
    // The loop below enforces the time limit, counted from `since`.
    std::thread::spawn(move || _ = sender.send(ask(&socket, &request, NO_LIMIT)));
    let mut since = Instant::now();
    let mut remark_due = Instant::now();
    let mut remark = String::new();
    while since.elapsed() < time {
        match answer.recv_timeout(POLL_EVERY) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {}
        }
        // `switchover` says what the primary waits for. While it is set, the limit begins anew.
        let Some(state) = overview(connection).switchover else { continue };
        since = Instant::now();
        if state != remark && remark_due <= since {
            eprintln!("{state}");
            remark = state;
            remark_due = since + REMARK_EVERY;
        }
    }
    Err(format!(
        "`pgraft run` did not answer within {time:?}. The request may still take effect; see \
         `pgraft failover status`"
    ))
}

//! The PostgreSQL servers of `pgraft run`, which answers on a socket in the node's data directory.

use std::path::Path;
use std::time::Duration;

use pgraft_run_types::control::{self, Request, Response};
use pgraft_run_types::status::{Overview, Role};

use crate::problems::{Problem, listed};

/// How long to wait for `pgraft run`. It waits half a second for the other servers, and longer for
/// distant ones.
const ANSWER_TIME: Duration = Duration::from_millis(2_500);

/// Sends [`Request::Own`] or [`Request::Servers`]. `None` if no `pgraft run` answers.
pub async fn ask(data_dir: &Path, request: Request) -> Option<Overview> {
    // A node without the socket starts no thread. Simulations depend on this.
    if !control::socket_in(data_dir).exists() {
        return None;
    }
    let data_dir = data_dir.to_owned();
    let ask = move || control::ask(&data_dir, &request, ANSWER_TIME);
    match tokio::task::spawn_blocking(ask).await {
        Ok(Ok(Response::Servers(overview))) => Some(overview),
        _ => None,
    }
}

/// The problem that PostgreSQL takes no commits.
pub(crate) fn outage(overview: &Overview) -> Option<Problem> {
    Some(Problem {
        critical: true,
        what: format!("No server takes commits: {}.", overview.problem.as_ref()?),
        action: "If this does not end within seconds, start the servers that are down, and see \
                 their logs."
            .to_owned(),
    })
}

/// The problems that can prevent the next failover.
pub(crate) fn warnings(overview: &Overview) -> Vec<Problem> {
    let warning = |what, action: &str| Problem { critical: false, what, action: action.to_owned() };
    let voters = overview.servers.iter().filter(|server| server.membership.voter);
    let unfit = voters.filter(|it| it.role != Role::Primary && (it.health.blank || !it.health.fit));
    let unfit: Vec<&str> = unfit.map(|server| server.name.as_str()).collect();
    let mut found = Vec::new();
    if !unfit.is_empty() {
        let what = format!("{} cannot become the primary now.", listed(&unfit));
        found.push(warning(what, "See the notes in the list of servers, and their logs."));
    }
    if overview.paused {
        let what = "Automatic failover is paused.".to_owned();
        found.push(warning(what, "Run `pgraft failover resume` when your work is done."));
    }
    found
}

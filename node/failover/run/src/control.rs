//! Serves the control socket, the Unix socket on which `pgraft run` answers the command line, SQL
//! functions and monitoring. Each connection carries one request, which this file passes to a
//! module. [`Parts`] holds the components of the running program.
//!
//! * `status`: what the servers do, and why there is no primary
//! * `plans`: carries out the commands that `pgraft_supervisor::operator` plans
//! * `delay`: the commands for a delayed standby
//! * `leaving`: `release` and `abandon`, with which a server leaves its cluster
//! * `operator`: the commands that lose nothing
//! * `peers`: the requests of the other servers, which arrive over TCP
//! * `settings`: the commands for the settings of the cluster, and for restarts

mod delay;
mod leaving;
mod operator;
pub(crate) mod peers;
mod plans;
mod settings;
mod status;

use std::time::Duration;

use pgraft_run_types::control::{Request, Response};
use pgraft_run_types::eras::EraRequest::{Progress, Upgrade};
use pgraft_supervisor::operator::Goal;
use tokio::net::UnixListener;
use tokio::task::spawn_local;

use crate::error::{Result, retryable};
use crate::link::protocol::Link;
use crate::parts::Parts;

/// The pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers each connection in a task of its own, until the program ends.
pub(crate) async fn serve(parts: &'static Parts, listener: UnixListener) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let mut link = Link::over(stream);
        spawn_local(async move {
            let response = handle_request(parts, &mut link).await;
            let response = response.unwrap_or_else(|why| Response::Refused(why.to_string()));
            let _client_has_left = link.send(&response).await;
        });
    }
}

/// Reads a request, and computes its response. A request for a major upgrade is dropped if the
/// client disconnects: its checks take long, and nothing else shows or cancels them.
async fn handle_request(parts: &'static Parts, link: &mut Link) -> Result<Response> {
    let request = link.receive().await?;
    // `Begin` wraps another request, together with the operator's consent to its losses.
    let inner = if let Request::Begin(inner, _) = &request { &**inner } else { &request };
    let needs_client = matches!(inner, Request::Era(Upgrade { .. }));
    tokio::select! {
        biased;
        // The client sends nothing more, so the socket becomes readable only when it closes.
        () = link.readable(), if needs_client => retryable("the command has ended"),
        response = respond(parts, request) => response,
    }
}

async fn respond(parts: &'static Parts, request: Request) -> Result<Response> {
    let hub = parts.hub;
    match request {
        Request::Servers => Ok(Response::Servers(status::all(parts, status::ANSWER_LIMIT).await)),
        Request::Own => Ok(Response::Servers(status::overview(hub, vec![status::own(parts)]))),
        Request::Switch { to, wait } => operator::switch(parts, to.as_deref(), wait).await,
        Request::Pause => operator::pause(hub, true).await,
        Request::Resume => operator::pause(hub, false).await,
        Request::Role { name, is_voter } => operator::role(hub, &name, is_voter).await,
        Request::Prefer(name) => operator::prefer(hub, name).await,
        Request::Pending => settings::pending(parts).await,
        Request::Restart(name) => settings::restart(parts, &name).await,
        Request::Config(request) => settings::respond(parts, request).await,
        Request::Begin(request, consent) => Box::pin(plans::begin(parts, &request, consent)).await,
        Request::Watch(goal) => Ok(plans::progress(parts, plans::parse(goal)?).await),
        // The progress of the running restore or major upgrade.
        Request::Era(Progress) => Ok(plans::progress(parts, Goal::OperationIdle).await),
        Request::History => {
            let history = hub.node.query(pgraft_failover::Query::History).await?;
            Ok(Response::Data(history.unwrap_or_else(|| serde_json::json!([]))))
        }
        Request::Release => leaving::release(parts).await,
        planned => Box::pin(plans::respond(parts, &planned)).await,
    }
}

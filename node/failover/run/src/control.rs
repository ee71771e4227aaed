//! Serves the control socket, and the requests of the other servers.
//!
//! * `status`: what the servers do, and why there is no primary
//! * `plans`: carries out the commands that `pgraft_supervisor::operator` plans
//! * `delay`,  `leaving`: the steps that one server takes, and `release`
//! * `operator`: the commands that lose nothing
//! * `peers`: the port of the gate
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
use pgraft_run_types::eras::Request::{Progress, Upgrade};
use pgraft_supervisor::operator::Goal;
use tokio::net::UnixListener;
use tokio::task::spawn_local;

use crate::jobs::Jobs;
use crate::link::protocol::Link;
use crate::trouble::{Result, passing};

pub(crate) async fn serve(server: &'static Jobs, listener: UnixListener) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let mut link = Link::over(stream);
        spawn_local(async move {
            let response = attend(server, &mut link).await;
            let response = response.unwrap_or_else(|why| Response::Refused(why.to_string()));
            let _client_has_left = link.send(&response).await;
        });
    }
}

/// The checks for an upgrade take long, and nothing shows or cancels them. So no upgrade may begin
/// after its command has ended.
async fn attend(server: &'static Jobs, link: &mut Link) -> Result<Response> {
    let request = link.receive().await?;
    let inner = if let Request::Begin(inner, _) = &request { &**inner } else { &request };
    let needs_client = matches!(inner, Request::Era(Upgrade { .. }));
    tokio::select! {
        biased;
        () = link.readable(), if needs_client => passing("the command has ended"),
        response = respond(server, request) => response,
    }
}

async fn respond(server: &'static Jobs, request: Request) -> Result<Response> {
    match request {
        Request::Servers => Ok(Response::Servers(status::all(server, status::ANSWER_LIMIT).await)),
        Request::Own => Ok(Response::Servers(status::overview(server, vec![status::own(server)]))),
        Request::Switch { to, wait } => operator::switch(server, to.as_deref(), wait).await,

        Request::Pause => operator::pause(server, true).await,
        Request::Resume => operator::pause(server, false).await,
        Request::Role { name, is_voter } => operator::role(server, &name, is_voter).await,

        Request::Prefer(name) => operator::prefer(server, name).await,

        Request::Pending => settings::pending(server).await,
        Request::Restart(name) => settings::restart(server, &name).await,
        Request::Config(request) => settings::respond(server, request).await,
        Request::Begin(request, consent) => Box::pin(plans::begin(server, &request, consent)).await,
        Request::Watch(goal) => Ok(plans::look(server, plans::parse(goal)?).await),
        Request::Era(Progress) => Ok(plans::look(server, Goal::Rest).await),
        Request::History => {
            let history = server.node.query(pgraft_failover::Query::History).await?;
            Ok(Response::Data(history.unwrap_or_else(|| serde_json::json!([]))))
        }
        Request::Release => leaving::release(server).await,
        planned => Box::pin(plans::respond(server, &planned)).await,
    }
}

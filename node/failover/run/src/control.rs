//! Serves the control socket, and the requests of the other servers.
//!
//! * `status`: what the servers do, and why there is no primary
//! * `operator`: the commands that change something
//! * `delay`: the commands for a delayed standby
//! * `leaving`: the commands that take a server out of the cluster
//! * `eras`, `progress`: the commands for a restore and a major upgrade
//! * `sites`, `take_over`: the commands that move the cluster to another site
//! * `peers`: the port of the gate
//! * `settings`: the commands for the settings of the cluster, and for restarts

mod advice;
mod delay;
mod eras;
mod leaving;
mod operator;
pub(crate) mod peers;
mod progress;
mod settings;
mod sites;
mod status;
mod take_over;

use std::time::Duration;

use pgraft_run_types::control::{Request, Response};
use pgraft_run_types::eras::Request::Upgrade;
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
    let needs_client = matches!(request, Request::Era(Upgrade { .. }));
    tokio::select! {
        biased;
        () = link.readable(), if needs_client => passing("the command has ended"),
        response = respond(server, request) => response,
    }
}

async fn respond(server: &'static Jobs, request: Request) -> Result<Response> {
    match request {
        Request::Servers => {
            let mut overview = status::all(server, status::ANSWER_LIMIT).await;
            sites::add_losses(server, &mut overview).await;
            Ok(Response::Servers(overview))
        }
        Request::Own => Ok(Response::Servers(status::overview(server, vec![status::own(server)]))),
        Request::Switch { to, wait } => operator::switch(server, to.as_deref(), wait).await,
        Request::Move(site) => Box::pin(sites::move_to(server, &site)).await,
        Request::TakeOver { lose_commits } => {
            Box::pin(take_over::take_over(server, lose_commits)).await
        }
        Request::Rejoin { names, site } => take_over::rejoin(server, &names, site.as_deref()).await,
        Request::Pause => operator::pause(server, true).await,
        Request::Resume => operator::pause(server, false).await,
        Request::Role { name, is_voter } => operator::role(server, &name, is_voter).await,
        Request::Delay { name, order } => delay::respond(server, &name, order).await,
        Request::Prefer(name) => operator::prefer(server, name).await,
        Request::Force { name, lose_commits } => operator::force(server, &name, lose_commits).await,
        Request::Reinit(name) => operator::reinit(server, &name).await,
        Request::Abandon => leaving::abandon(server).await,
        Request::Pending => settings::pending(server).await,
        Request::Restart(name) => settings::restart(server, &name).await,
        Request::Config(request) => settings::respond(server, request).await,
        Request::Era(request) => Box::pin(eras::respond(server, request)).await,
        Request::History => {
            let history = server.node.query(pgraft_failover::Query::History).await?;
            Ok(Response::Data(history.unwrap_or_else(|| serde_json::json!([]))))
        }
        Request::Release => leaving::release(server).await,
    }
}

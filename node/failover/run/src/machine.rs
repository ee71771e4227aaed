//! Follows the state machine `failover`, and gives each new state to the supervisor.

use std::rc::Rc;
use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_client::status::State;
use pgraft_supervisor::Input;
use tokio::time::sleep;

use crate::node::{REQUEST_LIMIT, Reading};
use crate::server::Server;
use crate::trouble::{Result, Trouble};

/// How soon a node that does not answer is asked again.
const RETRY: Duration = Duration::from_millis(50);
/// Limits the queries while the log is busy with other machines.
const QUERY_PAUSE: Duration = Duration::from_millis(10);

/// Brings the server's view of the machine up to date, with the help of a majority.
pub(crate) async fn read_linearizably(server: &Server, limit: Duration) -> Result<()> {
    show(server, server.node.connect().await?.read(false, limit).await?);
    Ok(())
}

/// Follows the node's id and its copy of the machine.
pub(crate) async fn observe(server: Rc<Server>) {
    loop {
        if let Err(trouble) = follow(&server).await {
            tracing::debug!("the machine cannot be read: {trouble}");
        }
        sleep(RETRY).await;
    }
}

async fn follow(server: &Server) -> Result<()> {
    let mut connection = server.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    let is_excluded = report.state == State::Excluded;
    server.change_quietly(|state| state.is_excluded = is_excluded);
    if is_excluded && server.state().present.supervisor.is_none() {
        server.tell("the node is excluded; run `pgraft member rejoin` on this server");
    }
    if !matches!(report.state, State::Follower | State::Candidate | State::Leader) {
        return Ok(());
    }
    if server
        .change(|state| state.id.replace(report.node_id))
        .is_some_and(|it| it != report.node_id)
    {
        server.interrupt(Trouble::Passing("the node has joined again, with a new id".to_owned()));
    }
    loop {
        let reading @ Reading { index, .. } = connection.read(true, REQUEST_LIMIT).await?;
        if !show(server, reading) {
            sleep(QUERY_PAUSE).await;
        }
        connection.ask(Op::Wait { above: index }, REQUEST_LIMIT).await?;
    }
}

/// Gives a state to the supervisor if it is new. A node that has started again can be behind.
fn show(server: &Server, Reading { index, cluster, plan }: Reading) -> bool {
    let is_new = server.change_quietly(|state| {
        state.index = state.index.max(index);
        if state.index == index {
            state.config.is_old_machine = plan.is_none();
            state.config.plan = plan.unwrap_or_default();
        }
        state.index == index && state.cluster != cluster
    });
    let Some(cluster) = cluster.filter(|_| is_new) else {
        return false;
    };
    let epoch = server.state().epoch();
    server.change(|state| state.cluster = Some(cluster.clone()));
    if cluster.epoch != epoch {
        let (member, timeline) = (cluster.members.get(&cluster.primary), cluster.timeline);
        let name = member.map_or("the founder", |member| &member.name);
        tracing::info!(epoch = cluster.epoch, timeline, "{name} is appointed as the primary");
    }
    server.step(Input::Observed(cluster));
    true
}

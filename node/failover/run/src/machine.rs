//! Follows the state machine `failover`, and gives each new state to the keeper.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_client::status::State;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::leadership::LeadershipTransfer;
use tokio::time::{Instant, sleep};

use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::node::{ClusterReading, REQUEST_LIMIT};

/// How soon a node that does not answer is asked again.
const RETRY: Duration = Duration::from_millis(50);
/// A node needs some time to start.
const PATIENCE: Duration = Duration::from_secs(10);
const WORK: &str = "the reading of the cluster's state";
/// Limits the queries while the log is busy with other machines.
const QUERY_PAUSE: Duration = Duration::from_millis(10);
/// The pause grows to this while the log stays busy: each query costs a commit of state.db.
const QUERY_PAUSE_MAX: Duration = Duration::from_millis(50);

/// Brings the server's view of the machine up to date, with the help of a majority.
pub(crate) async fn read_linearizably(hub: &Hub, limit: Duration) -> Result<()> {
    let reading = async { hub.node.connect().await?.read(false, limit).await }.await;
    let shown = reading.map(|reading| _ = show(hub, reading));
    hub.take_over_state().map_or(shown, retryable)
}

/// Brings the leadership to a new primary, and away from a closed one.
pub(crate) async fn move_leadership(hub: &Hub, claim: &mut LeadershipTransfer) -> Result<()> {
    let is_closed = hub.keeper().phase() == Phase::Primary && !hub.keeper().takes_commits();
    if !claim.gives_way(is_closed) {
        return take_leadership(hub, claim).await;
    }
    let mut connection = hub.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    let others = Vec::from_iter(report.voters().map(|it| it.id).filter(|id| *id != report.node_id));
    if report.state == State::Leader {
        // If it opens again, it asks like a new primary.
        *claim = LeadershipTransfer::default();
        connection.ask(Op::Transfer { to: 0 }, REQUEST_LIMIT).await?;
        tracing::info!("this primary is closed, so it has handed over the leadership of the nodes");
    } else if let Some(to) = claim.next_leader(&others).filter(|to| *to != report.leader_id) {
        connection.ask(Op::Transfer { to }, REQUEST_LIMIT).await?;
    }
    Ok(())
}

async fn take_leadership(hub: &Hub, claim: &mut LeadershipTransfer) -> Result<()> {
    let (epoch, after_ms) = (hub.keeper().epoch(), hub.keeper().failover_after_ms());
    let is_harmless = LeadershipTransfer::is_harmless(hub.options.election_timeout_ms, after_ms);
    if !(is_harmless && hub.keeper().serving_port().is_some() && claim.is_open(epoch)) {
        return Ok(());
    }
    let mut connection = hub.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    if report.leader_id != 0 && claim.look(epoch, report.term, report.state == State::Leader) {
        connection.ask(Op::Transfer { to: report.node_id }, REQUEST_LIMIT).await?;
        tracing::info!("the leadership of the nodes has followed the primary");
    }
    Ok(())
}

/// Follows the node's id and its copy of the machine.
pub(crate) async fn observe(hub: &'static Hub) {
    let mut answered = Instant::now();
    loop {
        let result = follow(hub, &mut answered).await;
        if answered.elapsed() > PATIENCE && hub.take_over_state().is_none() {
            hub.report_result(WORK, result);
        }
        sleep(RETRY).await;
    }
}

async fn follow(hub: &Hub, answered: &mut Instant) -> Result<()> {
    let mut connection = hub.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    hub.observe(Observation::Excluded(report.state == State::Excluded));
    if !matches!(report.state, State::Follower | State::Candidate | State::Leader) {
        return Ok(());
    }
    hub.observe(Observation::Joined(report.node_id));
    let mut pause = QUERY_PAUSE;
    loop {
        let reading @ ClusterReading { index, .. } = connection.read(true, REQUEST_LIMIT).await?;
        if std::mem::replace(answered, Instant::now()).elapsed() > PATIENCE {
            hub.report_result(WORK, Ok(()));
        }
        let is_new = show(hub, reading);
        if !is_new {
            sleep(pause).await;
        }
        let waiting = Instant::now();
        connection.ask(Op::Wait { above: index }, REQUEST_LIMIT).await?;
        // A change of the machine is usually followed by more.
        let stays_busy = !is_new && waiting.elapsed() < QUERY_PAUSE_MAX;
        pause = if stays_busy { QUERY_PAUSE_MAX.min(pause + pause / 32) } else { QUERY_PAUSE };
    }
}

/// Returns whether the state is new.
fn show(hub: &Hub, ClusterReading { index, cluster, settings: plan }: ClusterReading) -> bool {
    if !hub.accepts(cluster.as_ref()) {
        return false;
    }
    let is_new = hub.keeper().cluster() != cluster.as_ref();
    hub.observe(Observation::ClusterState(index, cluster, plan));
    is_new
}

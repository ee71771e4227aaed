//! Reads the failover state machine from the local Raft node, and gives each state through the hub
//! to the keeper, which makes this server's decisions.
//!
//! It also moves Raft's leadership, which is independent of the role of PostgreSQL. A new primary
//! asks for it, which saves applications a network hop to the key-value store. A *closed* primary,
//! which takes no commits, gives it away: the standbys may be cut off from its node, and they need
//! a leader for a failover.

use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_client::status::State;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::Observation;
use pgraft_supervisor::leadership::LeadershipTransfer;
use tokio::time::{Instant, sleep};

use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::node::{ClusterReading, Freshness, REQUEST_LIMIT};

/// As the target of a transfer, this lets the leader choose its successor.
const ANY_NODE: u64 = 0;
/// The `leader_id` of a node that knows no leader.
const NO_LEADER: u64 = 0;

/// How soon a node that does not answer is asked again.
const RETRY: Duration = Duration::from_millis(50);
/// A silent node is reported only after this time, because it needs some time to start.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// The name under which a failure is reported.
const WORK: &str = "the reading of the cluster's state";
/// Limits the queries while the Raft log is busy with commands for other state machines.
const QUERY_PAUSE: Duration = Duration::from_millis(10);
/// The pause grows to this while the log stays busy: each query makes the node commit its database.
const QUERY_PAUSE_MAX: Duration = Duration::from_millis(50);

/// Brings the keeper's view up to date, with the help of a majority. Fails while this node has not
/// yet joined the new cluster that a take-over has formed after the loss of a majority.
pub(crate) async fn read_linearizably(hub: &Hub, limit: Duration) -> Result<()> {
    let reading =
        async { hub.node.connect().await?.read(Freshness::Linearizable, limit).await }.await;
    let result = reading.map(|reading| _ = give_to_keeper(hub, reading));
    match hub.take_over_text() {
        Some(why_not_joined) => retryable(why_not_joined),
        None => result,
    }
}

/// Brings the leadership to a new primary, and away from a closed one.
pub(crate) async fn move_leadership(hub: &Hub, transfer: &mut LeadershipTransfer) -> Result<()> {
    let is_closed = hub.keeper().phase() == Phase::Primary && !hub.keeper().takes_commits();
    // This function is called once a second. `gives_way` is true if the primary was closed both at
    // this call and at the previous one.
    let gives_way = transfer.gives_way(is_closed);
    if !gives_way {
        return take_leadership(hub, transfer).await;
    }
    let mut connection = hub.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    let others = Vec::from_iter(report.voters().map(|it| it.id).filter(|id| *id != report.node_id));
    if report.state == State::Leader {
        // If this primary opens again, it asks for the leadership like a new one.
        *transfer = LeadershipTransfer::default();
        connection.ask(Op::Transfer { to: ANY_NODE }, REQUEST_LIMIT).await?;
        tracing::info!("this primary is closed, so it has handed over the leadership of the nodes");
    } else if let Some(to) = transfer.next_leader(&others).filter(|to| *to != report.leader_id) {
        // The primary is still closed, and the standbys may not reach the present leader either. So
        // the other nodes get the leadership in turns.
        connection.ask(Op::Transfer { to }, REQUEST_LIMIT).await?;
    }
    Ok(())
}

/// Asks for the leadership on a new primary. If that server fails, Raft must then elect a leader
/// before a failover is possible. So it asks only if two elections fit into `failover_after`.
async fn take_leadership(hub: &Hub, transfer: &mut LeadershipTransfer) -> Result<()> {
    let epoch = hub.keeper().epoch();
    let after_ms = hub.keeper().failover_after_ms();
    let is_harmless =
        LeadershipTransfer::may_primary_lead(hub.options.election_timeout_ms, after_ms);
    // `is_checking` holds only at the beginning of each epoch (the term of one primary), for up to
    // 60 checks. So a later transfer, such as one by the operator, is not undone.
    if !(is_harmless && hub.keeper().serving_port().is_some() && transfer.is_checking(epoch)) {
        return Ok(());
    }
    let mut connection = hub.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    if report.leader_id == NO_LEADER {
        return Ok(());
    }
    let should_ask = transfer.on_leader_check(epoch, report.term, report.state == State::Leader);
    if should_ask {
        connection.ask(Op::Transfer { to: report.node_id }, REQUEST_LIMIT).await?;
        tracing::info!("the leadership of the nodes has followed the primary");
    }
    Ok(())
}

/// Follows the local node for ever, and connects again after each failure.
pub(crate) async fn observe(hub: &'static Hub) {
    let mut last_answer = Instant::now();
    loop {
        let result = follow(hub, &mut last_answer).await;
        // A failure is expected while a take-over has left this node outside of the cluster.
        if last_answer.elapsed() > REPORT_AFTER && hub.take_over_text().is_none() {
            hub.report_result(WORK, result);
        }
        sleep(RETRY).await;
    }
}

/// Reports the node's membership, and then reads its state machine whenever the log has advanced.
async fn follow(hub: &Hub, last_answer: &mut Instant) -> Result<()> {
    let mut connection = hub.node.connect().await?;
    let report = connection.report(Op::Status).await?;
    hub.observe(Observation::Excluded(report.state == State::Excluded));
    if !matches!(report.state, State::Follower | State::Candidate | State::Leader) {
        return Ok(());
    }
    hub.observe(Observation::Joined(report.node_id));
    let mut pause = QUERY_PAUSE;
    loop {
        let reading @ ClusterReading { index, .. } =
            connection.read(Freshness::Stale, REQUEST_LIMIT).await?;
        let previous_answer = std::mem::replace(last_answer, Instant::now());
        if previous_answer.elapsed() > REPORT_AFTER {
            // This clears the failure that `observe` may have reported.
            hub.report_result(WORK, Ok(()));
        }
        let is_new = give_to_keeper(hub, reading);
        if !is_new {
            sleep(pause).await;
        }
        let wait_began = Instant::now();
        connection.ask(Op::Wait { above: index }, REQUEST_LIMIT).await?;
        // The pause grows by about 3% while the log advances for other machines only. A change of
        // this machine resets it, because more usually follow.
        let stays_busy = !is_new && wait_began.elapsed() < QUERY_PAUSE_MAX;
        pause = if stays_busy { QUERY_PAUSE_MAX.min(pause + pause / 32) } else { QUERY_PAUSE };
    }
}

/// Returns whether the cluster's state has changed. A state from before a take-over is ignored.
fn give_to_keeper(hub: &Hub, ClusterReading { index, cluster, settings }: ClusterReading) -> bool {
    if !hub.accept_cluster_state(cluster.as_ref()) {
        return false;
    }
    let is_new = hub.keeper().cluster() != cluster.as_ref();
    hub.observe(Observation::ClusterState { index, cluster, settings });
    is_new
}

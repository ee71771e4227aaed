//! Promotes Raft learners and demotes voting nodes, as [`votes`] decides. The aim is that the
//! majority does not depend on asynchronous standbys (`copies`) or on a distant site.
//!
//! The check runs once a second, and only the primary makes changes. It first upgrades the built-in
//! state machines `failover` and `membership` if they are too old for this.

use pgraft_client::report::{Member, Report};
use pgraft_client::rpc::Op;
use pgraft_failover::{Cluster, Sites};
use pgraft_membership::Command;
use pgraft_supervisor::votes::{self, RaftMember, VoteChange};
use tokio::time::{Instant, sleep};

use crate::check_results::CheckResults;
use crate::error::Result;
use crate::hub::Hub;
use crate::link::Links;
use crate::link::status::{self, COMMAND_LIMIT};
use crate::node::{REQUEST_LIMIT, reaches_leader};
use crate::periods::SECOND;

/// The members in a report; `None` while one of them changes its role.
pub(crate) fn nodes(report: &Report) -> Option<Vec<RaftMember>> {
    let node = |it: &Member| {
        let node = RaftMember {
            id: it.id,
            has_vote: it.role == "voter",
            is_reached: report.can_reach(it),
        };
        (node.has_vote || it.role == "learner").then_some(node)
    };
    report.current_members().map(node).collect()
}

/// Changes one vote at a time until none is due. Also records when the node last reached a leader.
pub(super) async fn adjust(hub: &Hub, links: &Links, check_results: &CheckResults) -> Result<()> {
    // This also holds if `sites.is_unsupported` is set: the state machine is too old for sites.
    let has_sites_or_copies =
        |it: &&Cluster| *it.sites != Sites::default() || !it.copies.is_empty();
    loop {
        let cluster = hub.keeper().cluster().filter(has_sites_or_copies).cloned();
        let Some(cluster) = cluster else { break };
        let Ok(report) = hub.node.report(Op::Status).await else { break };
        if reaches_leader(&report) {
            check_results.leader_seen_at.set(Some(Instant::now()));
        }
        if !(reaches_leader(&report) && hub.keeper().takes_commits()) {
            break;
        } else if cluster.sites.is_unsupported {
            return upgrade_machine(hub, links, &cluster).await;
        }
        let Some(nodes) = nodes(&report) else { break };
        let (id, command, text) = match votes::next_change(&cluster, &nodes) {
            Some(VoteChange::Promote(id)) => (id, Command::Promote { id }, "gets a vote"),
            Some(VoteChange::Demote(id)) => (id, Command::Demote { id }, "loses its vote"),
            None => break,
        };
        // A demoted leader would choose any successor, even one that is demoted next.
        // So this server's node takes the leadership first, if it has a vote.
        let own_node_votes = report.voters().any(|it| it.id == report.node_id);
        if id == report.leader_id && own_node_votes {
            let transfer = Op::Transfer { to: report.node_id };
            hub.node.connect().await?.ask(transfer, REQUEST_LIMIT).await?;
        }
        let is_understood = hub.node.change_members(&command).await?;
        if !is_understood {
            tracing::info!("upgrading the machine membership, which cannot demote a node yet");
            return upgrade(hub, &hub.options.membership_upgrade).await;
        }
        tracing::info!("the node of {} {text}", report.name_of(id).unwrap_or_default());
        sleep(SECOND / 4).await;
    }
    Ok(())
}

/// Upgrades the failover state machine, but only when all servers run this release. Until then,
/// each can still be downgraded.
pub(super) async fn upgrade_machine(hub: &Hub, links: &Links, cluster: &Cluster) -> Result<()> {
    for id in cluster.members.keys().filter(|id| **id != cluster.primary) {
        // Earlier releases do not send this field.
        if status::ask(hub, links, *id, COMMAND_LIMIT).await.process.programs_replaced.is_none() {
            return Ok(());
        }
    }
    upgrade(hub, &hub.options.upgrade).await
}

/// Sends the requests of an upgrade. Each attempt writes a WebAssembly module into the Raft log, so
/// a failed one is not repeated at once.
async fn upgrade(hub: &Hub, requests: &[Op]) -> Result<()> {
    if let Err(why) = hub.node.install(requests).await {
        tracing::warn!("a built-in machine cannot be upgraded yet: {why}");
        sleep(SECOND * 60).await;
    }
    Ok(())
}

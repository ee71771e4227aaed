//! The primary gives votes to the nodes, and takes them away, as [`votes`] decides.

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
use crate::rhythm::SECOND;

/// The members in a report; `None` while one of them changes its role.
pub(crate) fn nodes(report: &Report) -> Option<Vec<RaftMember>> {
    let node = |it: &Member| {
        let node =
            RaftMember { id: it.id, votes: it.role == "voter", is_reached: report.can_reach(it) };
        (node.votes || it.role == "learner").then_some(node)
    };
    report.current_members().map(node).collect()
}

pub(super) async fn adjust(hub: &Hub, links: &Links, observations: &CheckResults) -> Result<()> {
    let has_work = |it: &&Cluster| *it.sites != Sites::default() || !it.copies.is_empty();
    loop {
        let cluster = hub.keeper().cluster().filter(has_work).cloned();
        let Some(cluster) = cluster else { break };
        let Ok(report) = hub.node.report(Op::Status).await else { break };
        if reaches_leader(&report) {
            observations.led_at.set(Some(Instant::now()));
        }
        if !(reaches_leader(&report) && hub.keeper().takes_commits()) {
            break;
        } else if cluster.sites.is_unsupported {
            return upgrade_machine(hub, links, &cluster).await;
        }
        let Some(nodes) = nodes(&report) else { break };
        let (id, command, text) = match votes::next(&cluster, &nodes) {
            Some(VoteChange::Promote(id)) => (id, Command::Promote { id }, "gets a vote"),
            Some(VoteChange::Demote(id)) => (id, Command::Demote { id }, "loses its vote"),
            None => break,
        };
        // A leader that loses its vote would choose any successor, also one that is next in line.
        if id == report.leader_id && report.voters().any(|it| it.id == report.node_id) {
            let transfer = Op::Transfer { to: report.node_id };
            hub.node.connect().await?.ask(transfer, REQUEST_LIMIT).await?;
        }
        if !hub.node.change_members(&command).await? {
            tracing::info!("upgrading the machine membership, which cannot demote a node yet");
            return upgrade(hub, &hub.options.membership_upgrade).await;
        }
        tracing::info!("the node of {} {text}", report.name_of(id).unwrap_or_default());
        sleep(SECOND / 4).await;
    }
    Ok(())
}

/// Until all servers have this release, each can still return to the last one.
pub(super) async fn upgrade_machine(hub: &Hub, links: &Links, cluster: &Cluster) -> Result<()> {
    for id in cluster.members.keys().filter(|id| **id != cluster.primary) {
        if status::ask(hub, links, *id, COMMAND_LIMIT).await.process.programs_replaced.is_none() {
            return Ok(());
        }
    }
    upgrade(hub, &hub.options.upgrade).await
}

/// Each attempt writes the module into the log, so a failed one is not repeated at once.
async fn upgrade(hub: &Hub, requests: &[Op]) -> Result<()> {
    if let Err(why) = hub.node.install(requests).await {
        tracing::warn!("a built-in machine cannot be upgraded yet: {why}");
        sleep(SECOND * 60).await;
    }
    Ok(())
}

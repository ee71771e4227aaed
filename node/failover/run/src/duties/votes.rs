//! The primary gives votes to the nodes, and takes them away, as [`votes`] decides.

use pgraft_client::report::{Member, Report};
use pgraft_client::rpc::Op;
use pgraft_failover::{Cluster, Sites};
use pgraft_membership::Command;
use pgraft_supervisor::votes::{self, Change, Node};
use tokio::time::{Instant, sleep};

use super::{Duties, SECOND};
use crate::link::status::{self, COMMAND_LIMIT};
use crate::node::REQUEST_LIMIT;
use crate::trouble::Result;

/// The members in a report; `None` while one of them changes its role.
pub(crate) fn nodes(report: &Report) -> Option<Vec<Node>> {
    let node = |it: &Member| {
        let node = Node { id: it.id, votes: it.role == "voter", is_reached: report.can_reach(it) };
        (node.votes || it.role == "learner").then_some(node)
    };
    report.current_members().map(node).collect()
}

pub(crate) fn reaches_leader(report: &Report) -> bool {
    report.members.iter().any(|it| it.id == report.leader_id && report.can_reach(it))
}

pub(super) async fn adjust(server: &Duties) -> Result<()> {
    let has_work = |it: &&Cluster| *it.sites != Sites::default() || !it.copies.is_empty();
    loop {
        let cluster = server.keeper().cluster().filter(has_work).cloned();
        let Some(cluster) = cluster else { break };
        let Ok(report) = server.node.report(Op::Status).await else { break };
        if reaches_leader(&report) {
            server.led_at.set(Some(Instant::now()));
        }
        if !(reaches_leader(&report) && server.keeper().takes_commits()) {
            break;
        } else if cluster.sites.is_missing {
            return upgrade_machine(server, &cluster).await;
        }
        let Some(nodes) = nodes(&report) else { break };
        let (id, command, text) = match votes::next(&cluster, &nodes) {
            Some(Change::Promote(id)) => (id, Command::Promote { id }, "gets a vote"),
            Some(Change::Demote(id)) => (id, Command::Demote { id }, "loses its vote"),
            None => break,
        };
        // A leader that loses its vote would choose any successor, also one that is next in line.
        if id == report.leader_id && report.voters().any(|it| it.id == report.node_id) {
            let transfer = Op::Transfer { to: report.node_id };
            server.node.connect().await?.ask(transfer, REQUEST_LIMIT).await?;
        }
        if !server.node.change_members(&command).await? {
            tracing::info!("upgrading the machine membership, which cannot demote a node yet");
            return upgrade(server, &server.options.membership_upgrade).await;
        }
        tracing::info!("the node of {} {text}", report.name_of(id).unwrap_or_default());
        sleep(SECOND / 4).await;
    }
    Ok(())
}

/// Until all servers have this release, each can still return to the last one.
pub(super) async fn upgrade_machine(server: &Duties, cluster: &Cluster) -> Result<()> {
    for id in cluster.members.keys().filter(|id| **id != cluster.primary) {
        if status::ask(server, *id, COMMAND_LIMIT).await.programs_replaced.is_none() {
            return Ok(());
        }
    }
    upgrade(server, &server.options.upgrade).await
}

/// Each attempt writes the module into the log, so a failed one is not repeated at once.
async fn upgrade(server: &Duties, requests: &[Op]) -> Result<()> {
    if let Err(why) = server.node.install(requests).await {
        tracing::warn!("a built-in machine cannot be upgraded yet: {why}");
        sleep(SECOND * 60).await;
    }
    Ok(())
}

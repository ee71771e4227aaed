//! Connects the pages of the crate pgraft-monitor with this node.

use pgraft_client::report::Report;
use pgraft_monitor::Question;

use crate::clients::gateway::other_runtime::RemoteGateway;
use crate::rpc::{Answer, Op};

/// Name that the requests of the pages contain.
const PRINCIPAL: &str = "monitoring";
/// Time limit of a request.
const DEADLINE_MS: u32 = 1000;

/// The node, as the pages see it.
pub(crate) struct MonitoredNode(pub(crate) RemoteGateway);

impl pgraft_monitor::Node for MonitoredNode {
    async fn report(&self, question: Question) -> Option<Report> {
        let op = match question {
            Question::Status => Op::Status,
            Question::LeaderStatus => Op::LeaderStatus,
        };
        self.0.handle(PRINCIPAL, DEADLINE_MS, op).await?.into_report().ok()
    }

    async fn machines(&self) -> Option<String> {
        match self.0.handle(PRINCIPAL, DEADLINE_MS, Op::Machines { stale: true }).await {
            Some(Answer::Json(json)) => Some(json),
            _ => None,
        }
    }
}

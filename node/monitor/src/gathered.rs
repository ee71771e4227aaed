//! Collects the data that the pages show, when a client requests a page.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pgraft_run_types::control::Request;
use pgraft_run_types::status::Overview;
use tokio::time::timeout;

use crate::calls::Calls;
use crate::histogram::Durations;
use crate::report::{Machine, Report};
use crate::requests::{RequestKind, RequestTotals};
use crate::system::{Files, Process};
use crate::{Node, Question, Shared, failover};

/// How long to wait for an answer of the node. After that, the pages show only the other values.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a node at one moment.
#[derive(Debug, Default)]
pub(crate) struct Gathered {
    pub(crate) name: String,
    /// `None` if the node is starting or stopping, or does not answer.
    pub(crate) report: Option<Report>,
    pub(crate) machines: Vec<Machine>,
    pub(crate) requests: [RequestTotals; RequestKind::ALL.len()],
    pub(crate) calls: Arc<Calls>,
    /// By the id of a peer.
    pub(crate) round_trips: BTreeMap<u64, Durations>,
    pub(crate) log_write: Durations,
    pub(crate) apply: Durations,
    pub(crate) checkpoint: Durations,
    pub(crate) files: Option<Files>,
    pub(crate) process: Option<Process>,
    /// `None` without `pgraft run`.
    pub(crate) failover: Option<Overview>,
}

impl Gathered {
    /// `servers` is the request for `pgraft run`.
    pub(crate) async fn from(shared: &Shared<impl Node>, servers: Request) -> Gathered {
        let measured = &shared.measurements;
        let (report, machines, failover) = tokio::join!(
            ask(&shared.node, Question::Status),
            machines(&shared.node),
            failover::ask(&shared.data_dir, servers)
        );
        Gathered {
            name: shared.name.clone(),
            calls: Arc::clone(&measured.calls),
            round_trips: report.as_ref().map(|it| round_trips(shared, it)).unwrap_or_default(),
            report,
            machines: machines.unwrap_or_default(),
            requests: RequestKind::ALL.map(|kind| measured.requests.read(kind)),
            log_write: measured.log_write.read(),
            apply: measured.apply.read(),
            checkpoint: measured.checkpoint.read(),
            files: Files::read(&shared.data_dir),
            process: Process::read(),
            failover,
        }
    }

    pub(crate) fn requests(&self, kind: RequestKind) -> RequestTotals {
        self.requests[kind as usize]
    }
}

fn round_trips(shared: &Shared<impl Node>, report: &Report) -> BTreeMap<u64, Durations> {
    let mut all = shared.round_trips.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|id, _| report.current_members().any(|peer| peer.id == *id));
    for peer in report.current_members() {
        if let Some(micros) = peer.round_trip_us {
            all.entry(peer.id).or_default().record(Duration::from_micros(micros));
        }
    }
    all.iter().map(|(id, times)| (*id, times.read())).collect()
}

/// Asks the node; `None` if it does not answer in time.
pub(crate) async fn ask(node: &impl Node, question: Question) -> Option<Report> {
    timeout(ANSWER_TIMEOUT, node.report(question)).await.ok()?
}

async fn machines(node: &impl Node) -> Option<Vec<Machine>> {
    serde_json::from_str(&timeout(ANSWER_TIMEOUT, node.machines()).await.ok()??).ok()
}

//! The answers of a node that does not take part in its cluster (`node/exclusion.rs`).
//!
//! Its files may be the only copy of some changes, so a client can still save them as a snapshot.

use std::sync::Arc;

use pgraft_client::report::Report;
use pgraft_client::status::{State, Status};
use pgraft_store::{Disk, SnapshotSource};

use crate::clients::rejoin_requests::Requests;
use crate::environment::Environment;
use crate::node::finding::Finding;
use crate::rpc::{Answer, Failure, FailureKind, Op, Request};
use crate::state::snapshots::{self, Chunks};

/// A node with a finding, as its clients see it.
pub(crate) struct Excluded {
    env: Arc<dyn Environment>,
    disk: Disk,
    finding: String,
    rejoin: Requests,
    /// The last index that the data contain; 0 if they cannot be read.
    applied: u64,
}

impl Excluded {
    pub(crate) fn new(
        env: &Arc<dyn Environment>,
        disk: &Disk,
        finding: &Finding,
        rejoin: Requests,
    ) -> Excluded {
        let applied = SnapshotSource::open_newest(disk).map_or(0, |source| source.meta().index.0);
        let (env, disk, finding) = (Arc::clone(env), disk.clone(), finding.to_string());
        Excluded { env, disk, finding, rejoin, applied }
    }

    /// The answer to each request that needs the cluster.
    pub(crate) fn failure(&self) -> Failure {
        let finding = &self.finding;
        Failure::new(
            FailureKind::NotReady,
            format!("this node is excluded from its cluster: {finding}"),
        )
        .hint(
            "Its files are kept. To make it a new member under its old name, run `pgraft \
                 member rejoin` or SELECT pgraft_rejoin(). That needs a majority of members that \
                 are not excluded.",
        )
    }

    pub(crate) fn status(&self) -> Status {
        let pid = u64::from(std::process::id());
        Status { state: State::Excluded, applied: self.applied, pid, ..Status::default() }
    }

    pub(crate) async fn handle(&self, request: Request) -> Answer {
        match request.op {
            Op::Status | Op::Attach { .. } => Answer::Status(Box::new(Report {
                state: State::Excluded,
                finding: Some(self.finding.clone()),
                applied_index: self.applied,
                lease_us: Some(0),
                pid: self.status().pid,
                now_ms: self.env.wall_ms(),
                ..Report::default()
            })),
            Op::Rejoin => self.rejoin.send(request.deadline_ms).await,
            _ => Answer::Failed(self.failure()),
        }
    }

    /// Opens a snapshot of the data, if the client accepts that they are out of date.
    pub(crate) fn snapshot(&self, stale: bool) -> Result<Chunks, Failure> {
        if !stale {
            return Err(self.failure().hint("To save what this node has, add --stale."));
        }
        let source = SnapshotSource::open_newest(&self.disk).map_err(|error| crate::chain(&error));
        let chunks = source.and_then(|source| {
            snapshots::read_ahead(&*self.env, source).map_err(|error| error.to_string())
        });
        chunks.map_err(|why| {
            Failure::new(FailureKind::Internal, format!("the state cannot be read: {why}"))
        })
    }
}

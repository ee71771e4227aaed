//! The state that all services share: the node, the permissions, and the recent changes.

use std::sync::Arc;
use std::time::Duration;

use pgraft_kv as kv;
use tonic::{Request, Response, Status};

use crate::access::{Access, Caller, Guard};
use crate::changes::Changes;
use crate::kv_queries::{KV, current_revision, query_kv};
use crate::node::{Node, Outcome};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::sql_keys;
use crate::status::{failed, refused, unreadable};

/// Implements the services of etcd's API. Clones share the same state.
#[derive(Clone)]
pub struct Api {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) guard: Arc<dyn Guard>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) progress_interval: Duration,
}

impl Api {
    /// Creates the services of a node. `progress_interval` is the time after which a watcher that
    /// asked for progress notifications gets one if there were no changes.
    pub fn new(node: Arc<dyn Node>, guard: Arc<dyn Guard>, progress_interval: Duration) -> Api {
        let changes = Arc::new(Changes::new(Arc::clone(&node)));
        Api { node, guard, changes, progress_interval }
    }

    /// Checks that the sender of a request has this access, and returns the name of the user.
    pub(crate) async fn allow<T>(
        &self,
        request: &Request<T>,
        access: &Access,
    ) -> Result<String, Status> {
        self.guard.check(&Caller::of(request), access).await
    }

    /// The header of a response. `revision` is the revision of the store.
    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let view = self.node.view();
        Some(ResponseHeader {
            cluster_id: view.cluster,
            member_id: view.member,
            revision,
            raft_term: view.term,
        })
    }

    /// Applies a command of the state machine `kv`. It does not reach the keys of SQL.
    pub(crate) async fn command(
        &self,
        user: &str,
        command: &kv::Command,
    ) -> Result<kv::Reply, Status> {
        decoded(command, self.node.command(KV, user, encoded(command)?).await.map_err(failed)?)
    }

    /// Carries out a command of the state machine `kv` that changes nothing, without the log.
    pub(crate) async fn evaluate(
        &self,
        user: &str,
        command: &kv::Command,
        stale: bool,
    ) -> Result<kv::Reply, Status> {
        let outcome = self.node.evaluate(KV, user, encoded(command)?, stale).await;
        decoded(command, outcome.map_err(failed)?)
    }

    /// Runs a query of the state machine `kv`.
    pub(crate) async fn query(
        &self,
        user: &str,
        query: &kv::Query,
        stale: bool,
    ) -> Result<kv::Reply, Status> {
        query_kv(&*self.node, user, query, stale).await?.map_err(refused)
    }

    /// See [`current_revision`].
    pub(crate) async fn revision(&self) -> Result<i64, Status> {
        current_revision(&*self.node).await
    }
}

fn encoded(command: &kv::Command) -> Result<Vec<u8>, Status> {
    let payload = sql_keys::split(command)?.as_ref().unwrap_or(command).encode();
    if payload.len() > kv::REQUEST_BYTES_MAX {
        return Err(Status::invalid_argument("etcdserver: request is too large"));
    }
    Ok(payload)
}

fn decoded(command: &kv::Command, outcome: Outcome) -> Result<kv::Reply, Status> {
    let reply =
        kv::Reply::decode(&outcome.map_err(refused)?).map_err(|error| unreadable(&error))?;
    Ok(sql_keys::join(command, reply))
}

/// A successful response.
pub(crate) fn answer<T>(message: T) -> Result<Response<T>, Status> {
    Ok(Response::new(message))
}

//! Queries of the state machine `kv` that need only the node, and no permissions.

use pgraft_kv as kv;
use tonic::Status;

use crate::node::{Node, Refused};
use crate::status::{failed, refused, unexpected, unreadable};

/// Name of the key-value state machine.
pub(crate) const KV: &str = "kv";

/// Runs a query of the state machine `kv`, and returns a refusal as a value.
pub(crate) async fn query_kv(
    node: &dyn Node,
    user: &str,
    query: &kv::Query,
    stale: bool,
) -> Result<Result<kv::Reply, Refused>, Status> {
    match node.query(KV, user, query.encode(), stale).await.map_err(failed)? {
        Ok(reply) => kv::Reply::decode(&reply).map(Ok).map_err(|error| unreadable(&error)),
        Err(refused) => Ok(Err(refused)),
    }
}

/// The revision of this node's store. It includes every write that this node has acknowledged.
pub(crate) async fn current_revision(node: &dyn Node) -> Result<i64, Status> {
    // The default start revision, 0, means the next revision. So this query reads no changes.
    let request = kv::HistoryRequest { key: vec![0], ..kv::HistoryRequest::default() };
    match query_kv(node, "", &kv::Query::History(request), true).await?.map_err(refused)? {
        kv::Reply::History(reply) => Ok(reply.revision),
        other => Err(unexpected(&other)),
    }
}

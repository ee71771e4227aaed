//! Queries of the state machine `kv` that need only the node, and no permissions.

use pgraft_kv as kv;
use tonic::Status;

use crate::node::{Node, Refused};
use crate::status::{failed, refused, unexpected, unreadable};

/// Name of the key-value state machine.
pub(crate) const KV: &str = "kv";
const LARGE_REVISION: u32 = kv::Rejection::RevisionTooLarge.code();

/// Runs a query of the state machine `kv`, and returns a refusal as a value.
pub(crate) async fn query_kv(
    node: &dyn Node,
    user: &str,
    query: &kv::Query,
    stale: bool,
) -> Result<Result<kv::Reply, Refused>, Status> {
    match node.query(KV, user, query.encode(), stale).await.map_err(failed)? {
        Ok(reply) => kv::Reply::decode(&reply).map(Ok).map_err(|error| unreadable(&error)),
        Err(refused) => match query {
            kv::Query::History(request) if refused.code == LARGE_REVISION => {
                large_revision(node, user, kv::LargeRevision::new(request.clone())).await
            }
            _ => Ok(Err(refused)),
        },
    }
}

async fn large_revision(
    node: &dyn Node,
    user: &str,
    mut parts: kv::LargeRevision,
) -> Result<Result<kv::Reply, Refused>, Status> {
    loop {
        let part = match node.query(KV, user, parts.query(), true).await.map_err(failed)? {
            Ok(part) => part,
            Err(refused) => return Ok(Err(refused)),
        };
        if let Some(whole) = parts.accept(&part).map_err(|error| unreadable(&error))? {
            return Ok(Ok(kv::Reply::History(whole)));
        }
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

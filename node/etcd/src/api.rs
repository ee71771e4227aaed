//! The state that all services share: the node, the permissions, and the recent changes.

use std::sync::Arc;

use pgraft_kv as kv;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::access::{Access, Caller, Guard};
use crate::changes::Changes;
use crate::counts::Counts;
use crate::kv_queries::{KV, current_revision, query_kv};
use crate::node::{Node, Refused};
use crate::options::{Options, too_large};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::sql_keys;
use crate::status::{failed, refused, unreadable};

/// Renewals of leases that all streams carry out at the same time. Each needs about 10 KiB.
const RENEWALS_MAX: usize = 512;

/// Implements the services of etcd's API. Clones share the same state.
#[derive(Clone)]
pub struct Api {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) guard: Arc<dyn Guard>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) renewals: Arc<Semaphore>,
    pub(crate) options: Options,
}

/// How a command is carried out.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    Log,
    /// Without the log, because it changes nothing.
    Read {
        stale: bool,
    },
}

impl Api {
    /// Creates the services of a node.
    pub fn new(node: Arc<dyn Node>, guard: Arc<dyn Guard>, options: Options) -> Api {
        let changes = Arc::new(Changes::new(Arc::clone(&node)));
        let renewals = Arc::new(Semaphore::new(RENEWALS_MAX));
        Api { node, guard, changes, counts: Arc::default(), renewals, options }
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
        self.send(user, command, Way::Log).await?.map_err(refused)
    }

    /// Like [`Api::command`], but returns a refusal as a value.
    pub(crate) async fn send(
        &self,
        user: &str,
        command: &kv::Command,
        way: Way,
    ) -> Result<Result<kv::Reply, Refused>, Status> {
        let outcome = match way {
            Way::Log => self.node.command(KV, user, encoded(command)?).await,
            Way::Read { stale } => self.node.evaluate(KV, user, encoded(command)?, stale).await,
        };
        let reply = match outcome.map_err(failed)? {
            Ok(reply) => kv::Reply::decode(&reply).map_err(|error| unreadable(&error))?,
            Err(refusal) => return Ok(Err(refusal)),
        };
        Ok(Ok(sql_keys::join(command, reply)))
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
    if payload.len() > kv::REQUEST_BYTES_CEILING {
        return Err(too_large());
    }
    Ok(payload)
}

/// A successful response.
pub(crate) fn answer<T>(message: T) -> Result<Response<T>, Status> {
    Ok(Response::new(message))
}

//! The service `Lease`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pgraft_kv as kv;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use crate::access::{Access, Caller};
use crate::api::{Api, answer};
use crate::proto::etcdserverpb::lease_server::Lease;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::status::{no_leader, unexpected};
use crate::watch::{Responses, leader_lost, needs_leader};

/// Renewals that one stream carries out at the same time.
const RENEWALS_MAX: usize = 64;
/// Pause between two checks whether the keys of a lease are deleted.
const ENDING_PAUSE: Duration = Duration::from_millis(20);

#[tonic::async_trait]
impl Lease for Api {
    type LeaseKeepAliveStream = Responses<LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let user = self.allow(&request, &Access::AnyUser).await?;
        let LeaseGrantRequest { id, ttl } = request.into_inner();
        match self.command(&user, &kv::Command::LeaseGrant { id, ttl }).await? {
            kv::Reply::LeaseGrant { revision, id, ttl } => {
                let header = self.header(revision);
                answer(LeaseGrantResponse { header, id, ttl, error: String::new() })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let id = request.get_ref().id;
        let user = self.allow(&request, &Access::Leases { ids: vec![id], write: true }).await?;
        if self.sql_leases(false).await?.contains(&id) {
            return Err(Status::not_found("etcdserver: requested lease not found"));
        }
        match self.command(&user, &kv::Command::LeaseRevoke { id }).await? {
            kv::Reply::LeaseRevoke { revision } => {
                let revision = self.wait_until_ended(id).await?.unwrap_or(revision);
                answer(LeaseRevokeResponse { header: self.header(revision) })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (caller, needs_leader) = (Caller::of(&request), needs_leader(&request));
        Ok(Response::new(self.open_keep_alive(caller, needs_leader, request.into_inner())))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        let access = match keys {
            true => Access::Leases { ids: vec![id], write: false },
            false => Access::AnyUser,
        };
        let user = self.allow(&request, &access).await?;
        if self.sql_leases(false).await?.contains(&id) {
            let header = self.header(self.revision().await?);
            return answer(LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() });
        }
        // A query sees the time of the last log entry. An empty transaction updates that time.
        self.command(&user, &kv::Command::Txn(kv::Txn::default())).await?;
        match self.query(&user, &kv::Query::LeaseTimeToLive { id, keys }, false).await? {
            kv::Reply::LeaseTimeToLive { revision, id, ttl, granted_ttl, keys } => {
                let (header, granted_ttl) = (self.header(revision), granted_ttl.max(0));
                answer(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let user = self.allow(&request, &Access::AnyUser).await?;
        match self.query(&user, &kv::Query::Leases, false).await? {
            kv::Reply::Leases { revision, mut ids } => {
                let hidden = self.sql_leases(false).await?;
                ids.retain(|id| !hidden.contains(id));
                let access = Access::Leases { ids: ids.clone(), write: false };
                self.allow(&request, &access).await?;
                let leases = ids.into_iter().map(|id| LeaseStatus { id }).collect();
                answer(LeaseLeasesResponse { header: self.header(revision), leases })
            }
            other => Err(unexpected(&other)),
        }
    }
}

impl Api {
    /// The leases of the locks of SQL. For clients of etcd, they do not exist.
    pub(crate) async fn sql_leases(&self, stale: bool) -> Result<BTreeSet<i64>, Status> {
        let locks = kv::RangeRequest { keys_only: true, ..kv::RangeRequest::prefix(kv::LOCKS) };
        let locks = self.read_stored("", locks, stale).await?;
        Ok(locks.kvs.iter().map(|pair| pair.lease).collect())
    }

    /// Waits until all keys of a revoked lease are deleted. Returns the revision if this took more
    /// than one.
    async fn wait_until_ended(&self, id: i64) -> Result<Option<i64>, Status> {
        let (query, mut has_waited) = (kv::Query::LeaseTimeToLive { id, keys: false }, false);
        loop {
            // After the first time, the query must fail if there is no leader.
            match self.query("", &query, !has_waited).await? {
                kv::Reply::LeaseTimeToLive { granted_ttl: -1, .. } => has_waited = true,
                kv::Reply::LeaseTimeToLive { revision, .. } => {
                    return Ok(has_waited.then_some(revision));
                }
                other => return Err(unexpected(&other)),
            }
            tokio::time::sleep(ENDING_PAUSE).await;
        }
    }

    /// Renews each lease that `requests` names. The stream of responses ends after the stream
    /// `requests` has ended.
    pub(crate) fn open_keep_alive(
        &self,
        caller: Caller,
        needs_leader: bool,
        requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send + 'static,
    ) -> Responses<LeaseKeepAliveResponse> {
        let (responses, receiver) = mpsc::channel(RENEWALS_MAX);
        let (api, caller) = (self.clone(), Arc::new(caller));
        tokio::spawn(async move {
            let places = Arc::new(Semaphore::new(RENEWALS_MAX));
            let mut requests = pin!(requests);
            let mut leader_lost = pin!(leader_lost(&api, needs_leader));
            loop {
                let request = tokio::select! {
                    biased;
                    () = responses.closed() => return,
                    () = &mut leader_lost => return drop(responses.send(Err(no_leader())).await),
                    request = requests.next() => request,
                };
                let Some(Ok(request)) = request else { return };
                let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
                let Ok(turn) = Arc::clone(&api.renewals).acquire_owned().await else { return };
                let (api, caller) = (api.clone(), Arc::clone(&caller));
                let responses = responses.clone();
                tokio::spawn(async move {
                    let renewed = api.renew(&caller, request.id).await;
                    drop(turn); // a client that does not read must not delay the others
                    let _client_gone = responses.send(renewed).await;
                    drop(place);
                });
            }
        });
        ReceiverStream::new(receiver)
    }

    /// Renews a lease. The response has the time to live 0 if the lease does not exist.
    async fn renew(&self, caller: &Caller, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let user = self.guard.check(caller, &Access::Leases { ids: vec![id], write: true }).await?;
        // This node's state is new enough: at worst, the lease of a very new lock is renewed once.
        if self.sql_leases(true).await?.contains(&id) {
            let header = self.header(self.revision().await?);
            return Ok(LeaseKeepAliveResponse { header, id, ttl: 0 });
        }
        match self.command(&user, &kv::Command::LeaseKeepAlive { id }).await? {
            kv::Reply::LeaseKeepAlive { revision, id, ttl } => {
                Ok(LeaseKeepAliveResponse { header: self.header(revision), id, ttl })
            }
            other => Err(unexpected(&other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lazy_node::{LazyNode, Log, api};

    #[tokio::test]
    async fn clients_that_do_not_read_do_not_delay_the_renewals_of_others() {
        let node = Arc::new(LazyNode::new(&Log::default()));
        let api = api(&node, Some(Arc::new(crate::AllowAll)));
        let open = || {
            let requests =
                tokio_stream::iter(std::iter::repeat(Ok(LeaseKeepAliveRequest { id: 1 })));
            api.open_keep_alive(Caller::of(&Request::new(())), false, requests)
        };
        let clients = 2 * api.renewals.available_permits() / RENEWALS_MAX;
        let _unread: Vec<_> = (0..clients).map(|_| open()).collect();
        let all_are_blocked = async {
            // Half of these responses are in the channel, and half wait for it.
            while node.state().applied < clients * 2 * RENEWALS_MAX {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), all_are_blocked).await.unwrap();
        assert_eq!(open().next().await.unwrap().unwrap().id, 1);
    }
}

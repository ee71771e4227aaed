//! The service `Lease`.

use std::pin::pin;
use std::sync::Arc;

use pgraft_kv as kv;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use crate::access::{Access, Caller, KeyRange};
use crate::api::{Api, answer, unexpected};
use crate::proto::etcdserverpb::lease_server::Lease;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::watch::Responses;

/// Renewals that one stream carries out at the same time.
const RENEWALS_MAX: usize = 64;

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
        let user = self.allow_keys_of_lease(&request, id, true).await?;
        match self.command(&user, &kv::Command::LeaseRevoke { id }).await? {
            kv::Reply::LeaseRevoke { revision } => {
                answer(LeaseRevokeResponse { header: self.header(revision) })
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let caller = Caller::of(&request);
        Ok(Response::new(self.open_keep_alive(caller, request.into_inner())))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        let user = match keys {
            true => self.allow_keys_of_lease(&request, id, false).await?,
            false => self.allow(&request, &Access::AnyUser).await?,
        };
        // A query sees the time of the last log entry. An empty transaction updates that time.
        self.command(&user, &kv::Command::Txn(kv::Txn::default())).await?;
        match self.query(&user, &kv::Query::LeaseTimeToLive { id, keys }, false).await? {
            kv::Reply::LeaseTimeToLive { revision, id, ttl, granted_ttl, keys } => {
                let header = self.header(revision);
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
            kv::Reply::Leases { revision, ids } => {
                let leases = ids.into_iter().map(|id| LeaseStatus { id }).collect();
                answer(LeaseLeasesResponse { header: self.header(revision), leases })
            }
            other => Err(unexpected(&other)),
        }
    }
}

impl Api {
    /// Renews each lease that `requests` names. The stream of responses ends after the stream
    /// `requests` has ended.
    pub(crate) fn open_keep_alive(
        &self,
        caller: Caller,
        requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send + 'static,
    ) -> Responses<LeaseKeepAliveResponse> {
        let (responses, receiver) = mpsc::channel(RENEWALS_MAX);
        let (api, caller, opened_ms) = (self.clone(), Arc::new(caller), self.node.unix_ms());
        tokio::spawn(async move {
            let user = match api.guard.check(&caller, &Access::AnyUser).await {
                Ok(user) => user,
                Err(status) => {
                    let _client_gone = responses.send(Err(status)).await;
                    return;
                }
            };
            let places = Arc::new(Semaphore::new(RENEWALS_MAX));
            let mut requests = pin!(requests);
            loop {
                let request = tokio::select! {
                    biased;
                    () = responses.closed() => return,
                    request = requests.next() => request,
                };
                let Some(Ok(request)) = request else { return };
                let Ok(place) = Arc::clone(&places).acquire_owned().await else { return };
                let (api, user, responses) = (api.clone(), user.clone(), responses.clone());
                let caller = Arc::clone(&caller);
                tokio::spawn(async move {
                    // The user may have been deleted since the stream was opened.
                    let known = api.guard.check_again(&caller, &Access::AnyUser, opened_ms).await;
                    let renewed = match known {
                        Ok(()) => api.renew(&user, request.id).await,
                        Err(status) => Err(status),
                    };
                    let _client_gone = responses.send(renewed).await;
                    drop(place);
                });
            }
        });
        ReceiverStream::new(receiver)
    }

    /// Renews a lease. The response has the time to live 0 if the lease does not exist.
    async fn renew(&self, user: &str, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        match self.command(user, &kv::Command::LeaseKeepAlive { id }).await? {
            kv::Reply::LeaseKeepAlive { revision, id, ttl } => {
                Ok(LeaseKeepAliveResponse { header: self.header(revision), id, ttl })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Checks that the sender of a request may read or delete all keys of a lease.
    async fn allow_keys_of_lease<T>(
        &self,
        request: &Request<T>,
        id: i64,
        write: bool,
    ) -> Result<String, Status> {
        // An administrator may access all keys. So the node does not read the keys of the lease:
        // their list can be too long for a reply.
        if let Ok(user) = self.allow(request, &Access::Root).await {
            return Ok(user);
        }
        let user = self.allow(request, &Access::AnyUser).await?;
        let query = kv::Query::LeaseTimeToLive { id, keys: true };
        let kv::Reply::LeaseTimeToLive { keys, .. } = self.query(&user, &query, false).await?
        else {
            return Ok(user);
        };
        let range = |key| KeyRange { key, range_end: Vec::new(), write };
        self.allow(request, &Access::Keys(keys.into_iter().map(range).collect())).await
    }
}

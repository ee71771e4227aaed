//! The service `Election`.

use pgraft_kv as kv;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::access::{Access, Caller, KeyRange};
use crate::api::{Api, answer};
use crate::convert;
use crate::lock::prefix_access;
use crate::proto::v3electionpb::election_server::Election;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use crate::status::unexpected;
use crate::waiting_line::is_created_at;
use crate::watch::Responses;

/// Responses of `Observe` that wait for the client.
const WAITING_RESPONSES_MAX: usize = 16;

#[tonic::async_trait]
impl Election for Api {
    type ObserveStream = Responses<LeaderResponse>;

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let CampaignRequest { name, lease, .. } = request.get_ref();
        let user = self.allow(&request, &prefix_access(name, *lease)).await?;
        let caller = Caller::of(&request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let place = self.join_line(&user, &name, lease, value.clone()).await?;
        let (key, rev, lease) = (place.key.clone(), place.revision, place.lease);
        // The lease may have been a candidate before, with another value.
        self.proclaim_value(&user, &key, rev, lease, value).await?;
        let wait = {
            let (api, user, place) = (self.clone(), user.clone(), place.clone());
            async move { api.wait_for_turn(&user, &caller, &place).await }
        };
        let revision = self.in_line(user, place, wait).await?;
        let leader = Some(LeaderKey { name, key, rev, lease });
        answer(CampaignResponse { header: self.header(revision), leader })
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let leader = request.get_ref().leader.clone().ok_or_else(no_leader_key)?;
        let user = self.allow(&request, &writes(&leader)).await?;
        let value = request.into_inner().value;
        let revision =
            self.proclaim_value(&user, &leader.key, leader.rev, leader.lease, value).await?;
        answer(ProclaimResponse { header: self.header(revision) })
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let user = self.allow(&request, &reads_below(&request.get_ref().name)).await?;
        match self.first_in_line(&user, &request.get_ref().name).await? {
            response if response.kv.is_some() => answer(response),
            _ => Err(Status::unknown("election: no leader")),
        }
    }

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let user = self.allow(&request, &reads_below(&request.get_ref().name)).await?;
        let caller = Caller::of(&request);
        Ok(Response::new(self.open_observe(user, caller, request.into_inner().name)))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let leader = request.get_ref().leader.clone().ok_or_else(no_leader_key)?;
        let user = self.allow(&request, &writes(&leader)).await?;
        let revision = self.leave_line(&user, &leader.key, leader.rev).await?;
        answer(ResignResponse { header: self.header(revision) })
    }
}

impl Api {
    /// Writes the value of a candidate, if its key is still the same.
    async fn proclaim_value(
        &self,
        user: &str,
        key: &[u8],
        revision: i64,
        lease: i64,
        value: Vec<u8>,
    ) -> Result<i64, Status> {
        let txn = kv::Txn {
            compare: vec![is_created_at(key, revision)],
            success: vec![kv::Op::Put(kv::Put { lease, ..kv::Put::new(key, value) })],
            failure: Vec::new(),
        };
        match self.command(user, &kv::Command::Txn(txn)).await? {
            kv::Reply::Txn(reply) if reply.succeeded => Ok(reply.revision),
            kv::Reply::Txn(_) => Err(Status::unknown("election: not leader")),
            other => Err(unexpected(&other)),
        }
    }

    /// The pair of the leader, if there is one.
    async fn first_in_line(&self, user: &str, name: &[u8]) -> Result<LeaderResponse, Status> {
        let line = kv::RangeRequest {
            sort_order: kv::SortOrder::Ascend,
            sort_target: kv::SortTarget::Create,
            limit: 1,
            ..kv::RangeRequest::prefix(&[name, b"/"].concat())
        };
        let mut line = self.read(user, line, false).await?;
        Ok(LeaderResponse {
            header: self.header(line.revision),
            kv: line.kvs.pop().map(convert::pair),
        })
    }

    /// Sends the leader, and each new leader or new value of the leader, as long as the caller may
    /// read them.
    pub(crate) fn open_observe(
        &self,
        user: String,
        caller: Caller,
        name: Vec<u8>,
    ) -> Responses<LeaderResponse> {
        let (access, opened_ms) = (reads_below(&name), self.node.unix_ms());
        let (responses, receiver) = mpsc::channel(WAITING_RESPONSES_MAX);
        let api = self.clone();
        tokio::spawn(async move {
            let (mut news, mut told) = (api.changes.subscribe(), 0);
            loop {
                news.mark_unchanged();
                let response = match api.first_in_line(&user, &name).await {
                    Ok(response) => {
                        let allowed = api.guard.check_again(&caller, &access, opened_ms).await;
                        allowed.map(|()| response)
                    }
                    failed => failed,
                };
                let revision = response.as_ref().map_or(told + 1, |response| {
                    response.kv.as_ref().map_or(told, |pair| pair.mod_revision)
                });
                let failed = response.is_err();
                if revision != told && responses.send(response).await.is_err() || failed {
                    return;
                }
                told = revision;
                tokio::select! {
                    biased;
                    () = responses.closed() => return,
                    changed = news.changed() => if changed.is_err() { return },
                }
            }
        });
        ReceiverStream::new(receiver)
    }
}

fn no_leader_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

fn writes(leader: &LeaderKey) -> Access {
    let key = KeyRange { key: leader.key.clone(), range_end: Vec::new(), write: true };
    Access::with_lease(vec![key], leader.lease)
}

fn reads_below(name: &[u8]) -> Access {
    let (key, range_end) = kv::prefix_range(&[name, b"/"].concat());
    Access::Keys(vec![KeyRange { key, range_end, write: false }])
}

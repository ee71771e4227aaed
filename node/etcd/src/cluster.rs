//! The service `Cluster`: the members of the pgraft cluster.

use pgraft_membership::{Command, Member as PgraftMember, NAME_BYTES_MAX, Query, Reply, Role};
use tonic::{Code, Request, Response, Status};

use crate::access::Access;
use crate::api::{Api, answer};
use crate::node::{FailureKind, Refused};
use crate::proto::etcdserverpb::cluster_server::Cluster;
use crate::proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use crate::status::failed;

/// Name of the state machine with the list of members.
const MEMBERSHIP: &str = "membership";
const INVALID_URLS: &str = "etcdserver: given member URLs are invalid";

#[tonic::async_trait]
impl Cluster for Api {
    /// Every new member gets its vote only when it has the data. Unless the client asks for a
    /// learner, the leader sees to that.
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let user = self.allow(&request, &Access::Root).await?;
        let address = address_in(&request.get_ref().peer_ur_ls)?;
        let name = provisional_name(&address);
        let command = match request.get_ref().is_learner && self.learners().await?.is_some() {
            true => Command::AddLearner { name, address },
            false => Command::Add { id: 0, name, address },
        };
        let Reply::Added { id } = self.change(&user, &command).await? else {
            return Err(Status::internal("the new member has no id"));
        };
        let members = self.members(false).await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        answer(MemberAddResponse { header: self.header(0), member, members })
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let user = self.allow(&request, &Access::Root).await?;
        let id = request.get_ref().id;
        // A node that has removed itself cannot read the list any more.
        let mut members = self.members(false).await?;
        self.change(&user, &Command::Remove { id }).await?;
        members.retain(|member| member.id != id);
        answer(MemberRemoveResponse { header: self.header(0), members })
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let user = self.allow(&request, &Access::Root).await?;
        let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let address = address_in(&peer_ur_ls)?;
        self.change(&user, &Command::Update { id, address }).await?;
        let members = self.members(false).await?;
        answer(MemberUpdateResponse { header: self.header(0), members })
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let stale = !request.get_ref().linearizable;
        // Every known user may do both.
        let access = if stale { Access::StaleKeys(Vec::new()) } else { Access::AnyUser };
        self.allow(&request, &access).await?;
        let members = self.members(stale).await?;
        answer(MemberListResponse { header: self.header(0), members })
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let user = self.allow(&request, &Access::Root).await?;
        let id = request.get_ref().id;
        self.change(&user, &Command::Promote { id }).await?;
        let members = self.members(false).await?;
        answer(MemberPromoteResponse { header: self.header(0), members })
    }
}

impl Api {
    async fn change(&self, user: &str, command: &Command) -> Result<Reply, Status> {
        let outcome = self.node.command(MEMBERSHIP, user, command.encode()).await;
        let outcome = outcome.map_err(|failure| match (command, failure.kind) {
            (Command::Promote { .. }, FailureKind::Refused) => not_in_sync(),
            (Command::Remove { .. }, FailureKind::Refused) => {
                tracing::warn!("{}", failure.message);
                Status::unavailable("etcdserver: unhealthy cluster")
            }
            _ => failed(failure),
        });
        let reply = outcome?.map_err(refused)?;
        Reply::decode(&reply).map_err(|error| Status::internal(error.to_string()))
    }

    /// The members that are not removed, and not being removed.
    async fn members(&self, stale: bool) -> Result<Vec<Member>, Status> {
        let members = self.node.members(stale).await.map_err(failed)?;
        let learners = self.learners().await?;
        let scheme = if self.node.are_peers_encrypted() { "https" } else { "http" };
        let present = members.into_iter().filter(|(it, _)| it.role < Role::Leaving);
        let described = |(member, urls): (PgraftMember, Option<String>)| {
            // As in etcd, a member that has never started has no name.
            let has_started = member.is_announced() || urls.is_some();
            let waits = learners.as_ref().is_none_or(|all| all.iter().any(|it| it.id == member.id));
            Member {
                id: member.id,
                name: if has_started { member.name } else { String::new() },
                peer_ur_ls: vec![format!("{scheme}://{}", member.address)],
                client_ur_ls: urls.iter().flat_map(|it| it.split(',')).map(str::to_owned).collect(),
                is_learner: waits && member.role != Role::Voter,
            }
        };
        Ok(present.map(described).collect())
    }

    /// The members that were added as learners; `None` if the module is too old to have any.
    async fn learners(&self) -> Result<Option<Vec<PgraftMember>>, Status> {
        let reply = self.node.query(MEMBERSHIP, "", Query::Learners.encode(), true).await;
        Ok(match reply.map_err(failed)?.map(|reply| Reply::decode(&reply)) {
            Ok(Ok(Reply::Members(members))) => Some(members),
            _ => None,
        })
    }
}

/// The name of a member until its node has started. etcd's request to add one has none.
pub fn provisional_name(address: &str) -> String {
    let name = address.replace([':', '[', ']'], "-");
    let name = name.trim_matches('-');
    if name.len() <= NAME_BYTES_MAX {
        return name.to_owned();
    }
    format!("member-{:08x}", crc32c::crc32c(address.as_bytes()))
}

/// The address in the first URL of a member.
fn address_in(urls: &[String]) -> Result<String, Status> {
    let url = urls.first().ok_or_else(|| Status::invalid_argument(INVALID_URLS))?;
    let address = url.trim_start_matches("https://").trim_start_matches("http://");
    Ok(address.trim_end_matches('/').to_owned())
}

fn not_in_sync() -> Status {
    let text = "etcdserver: can only promote a learner member which is in sync with leader";
    Status::failed_precondition(text)
}

/// A refusal by the state machine `membership` (docs/FORMATS.md has its codes), with the text of
/// etcd if there is one. Go's client compares the whole text.
fn refused(refusal: Refused) -> Status {
    let (code, text) = match refusal.code {
        102 | 103 => (Code::NotFound, "etcdserver: member not found"),
        106 => (Code::InvalidArgument, INVALID_URLS),
        107 | 108 => (Code::FailedPrecondition, "etcdserver: Peer URLs already exists"),
        109 => (Code::Unavailable, "etcdserver: unhealthy cluster"),
        111 => (Code::FailedPrecondition, "etcdserver: can only promote a learner member"),
        code if code < 100 => (Code::Internal, &*refusal.message),
        _ => (Code::FailedPrecondition, &*refusal.message),
    };
    Status::new(code, text)
}

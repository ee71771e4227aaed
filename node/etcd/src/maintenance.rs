//! The service `Maintenance`.

use pgraft_kv as kv;
use pgraft_membership::Role;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::access::Access;
use crate::api::{Api, answer};
use crate::info::VERSION;
use crate::kv::Parts;
use crate::node::Chunks;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::maintenance_server::Maintenance;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use crate::snapshot_file::End;
use crate::status::{failed, refused, unexpected};
use crate::watch::Responses;

/// Responses with parts of a snapshot that wait for the client.
const WAITING_RESPONSES_MAX: usize = 4;
/// Every user that this node knows. Unlike [`Access::AnyUser`], this needs no leader.
const KNOWN_USER: Access = Access::StaleKeys(Vec::new());

#[tonic::async_trait]
impl Maintenance for Api {
    type SnapshotStream = Responses<SnapshotResponse>;

    /// There is only the alarm NOSPACE. The alarm CORRUPT is not needed, because a node with a
    /// damaged file stops.
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let AlarmRequest { action, member_id, alarm } = *request.get_ref();
        let asked = AlarmType::try_from(alarm).unwrap_or_default();
        let alarms = match AlarmAction::try_from(action).unwrap_or_default() {
            AlarmAction::Get => {
                self.allow(&request, &KNOWN_USER).await?;
                let is_asked = |it: &AlarmMember| asked == AlarmType::None || it.alarm == alarm;
                self.alarms().await?.into_iter().filter(is_asked).collect()
            }
            AlarmAction::Activate => {
                self.allow(&request, &Access::Root).await?;
                if asked != AlarmType::Nospace {
                    return Err(Status::unimplemented("pgraft has only the alarm NOSPACE"));
                }
                self.node.set_alarm(Some(member_id)).await.map_err(failed)?;
                self.alarms().await?
            }
            AlarmAction::Deactivate => {
                self.allow(&request, &Access::Root).await?;
                let mut ended = self.alarms().await?;
                ended.retain(|it| (it.member_id, it.alarm) == (member_id, alarm));
                if !ended.is_empty() {
                    self.node.set_alarm(None).await.map_err(failed)?;
                }
                ended
            }
        };
        answer(AlarmResponse { header: self.header(self.revision().await?), alarms })
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.allow(&request, &KNOWN_USER).await?;
        let (report, view) = (self.node.report().await.map_err(failed)?, self.node.view());
        let members = self.node.members(true).await.map_err(failed)?;
        let own = members.iter().find(|(member, _)| member.id == view.member);
        let mut errors = match view.leader {
            0 => vec!["etcdserver: no leader".to_owned()],
            _ => Vec::new(),
        };
        let alarms = self.alarms().await?;
        errors.extend(alarms.iter().map(|it| format!("memberID:{} alarm:NOSPACE ", it.member_id)));
        answer(StatusResponse {
            header: self.header(self.revision().await?),
            version: VERSION.to_owned(),
            db_size: i64::try_from(report.file_bytes).unwrap_or(i64::MAX),
            db_size_in_use: i64::try_from(report.used_bytes).unwrap_or(i64::MAX),
            leader: view.leader,
            raft_index: report.committed,
            raft_term: view.term,
            raft_applied_index: report.applied,
            db_size_quota: i64::try_from(report.quota_bytes).unwrap_or(i64::MAX),
            errors,
            is_learner: own.is_some_and(|(it, _)| it.role != Role::Voter),
            ..StatusResponse::default()
        })
    }

    /// Nothing to do: the node returns unused space by itself.
    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.allow(&request, &Access::Root).await?;
        answer(DefragmentResponse { header: self.header(self.revision().await?) })
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.allow(&request, &Access::Root).await?;
        let revision = self.revision().await?;
        answer(HashResponse { header: self.header(revision), hash: self.checksum(revision).await? })
    }

    /// The checksum of all pairs at a revision. It is equal on all members.
    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        self.allow(&request, &Access::Root).await?;
        let status = match self.query("", &kv::Query::Status, true).await? {
            kv::Reply::Status(status) => status,
            other => return Err(unexpected(&other)),
        };
        let asked = request.get_ref().revision;
        let hash_revision = if asked == 0 { status.revision } else { asked };
        answer(HashKvResponse {
            header: self.header(status.revision),
            hash: self.checksum(hash_revision).await?,
            compact_revision: status.compact_revision,
            hash_revision,
        })
    }

    /// The file has pgraft's format, followed by the bytes that `etcdctl snapshot save` checks.
    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.allow(&request, &Access::Root).await?;
        let header = self.header(self.revision().await?);
        let chunks = self.node.snapshot().await.map_err(failed)?;
        let (responses, receiver) = mpsc::channel(WAITING_RESPONSES_MAX);
        tokio::spawn(async move {
            let first = SnapshotResponse {
                header,
                version: VERSION.to_owned(),
                ..SnapshotResponse::default()
            };
            if let Err(status) = send_snapshot(first, chunks, &responses).await {
                let _client_gone = responses.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        self.allow(&request, &Access::Root).await?;
        let view = self.node.view();
        if view.leader != view.member {
            return Err(Status::failed_precondition("etcdserver: not leader"));
        }
        let target = request.get_ref().target_id;
        let members = self.node.members(true).await.map_err(failed)?;
        if !members.iter().any(|(it, _)| it.id == target && it.role == Role::Voter) {
            return Err(Status::failed_precondition("etcdserver: bad leader transferee"));
        }
        if target != view.member {
            self.node.transfer(target).await.map_err(failed)?;
        }
        answer(MoveLeaderResponse { header: self.header(0) })
    }

    async fn downgrade(
        &self,
        _request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        Err(Status::unimplemented("pgraft has no downgrade"))
    }
}

impl Api {
    /// The active alarms. There is at most one.
    pub(crate) async fn alarms(&self) -> Result<Vec<AlarmMember>, Status> {
        let member = self.node.alarm().await.map_err(failed)?;
        let described = |member_id| AlarmMember { member_id, alarm: AlarmType::Nospace as i32 };
        Ok(member.map(described).into_iter().collect())
    }

    async fn checksum(&self, revision: i64) -> Result<u32, Status> {
        let mut parts = Parts::new(kv::RangeRequest { revision, ..kv::RangeRequest::prefix(b"") });
        let mut checksum = 0;
        while parts.has_more {
            for pair in parts.next(self, "").await?.map_err(refused)? {
                for number in [pair.create_revision, pair.mod_revision, pair.version, pair.lease] {
                    checksum = crc32c::crc32c_append(checksum, &number.to_le_bytes());
                }
                checksum = crc32c::crc32c_append(checksum, &pair.key);
                checksum = crc32c::crc32c_append(checksum, &pair.value);
            }
        }
        Ok(checksum)
    }
}

async fn send_snapshot(
    mut response: SnapshotResponse,
    mut chunks: Chunks,
    responses: &mpsc::Sender<Result<SnapshotResponse, Status>>,
) -> Result<(), Status> {
    let mut end = End::default();
    let gone = |_| Status::cancelled("the client has gone");
    loop {
        let ended = || Err("the client was too slow, or the node has ended".to_owned());
        let chunk = chunks.recv().await.unwrap_or_else(ended);
        let Some(chunk) = chunk.map_err(Status::unavailable)? else { break };
        end.add(&chunk);
        response.blob = chunk;
        // The exact number is not known before the end. Clients only compare it with 0.
        response.remaining_bytes = 1;
        responses.send(Ok(std::mem::take(&mut response))).await.map_err(gone)?;
    }
    response.blob = end.finish();
    responses.send(Ok(response)).await.map_err(gone)
}

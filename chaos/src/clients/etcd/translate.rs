//! Translates commands and queries of the state machine `kv` into requests of etcd's API, and the
//! responses into the replies of `kv`. So a checker can compare them with the module.

use std::pin::pin;
use std::time::Duration;

use pgraft_etcd::proto::etcdserverpb::kv_client::KvClient;
use pgraft_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use pgraft_etcd::proto::etcdserverpb::{
    self as etcd, CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, ResponseHeader, compare, request_op, response_op,
};
use pgraft_etcd::proto::mvccpb;
use pgraft_etcd::proto::v3lockpb::lock_client::LockClient;
use pgraft_etcd::proto::v3lockpb::{LockRequest, UnlockRequest};
use pgraft_kv::{
    Command, Compare, CompareTarget, DeleteRange, KeyValue, Op, Put, Query, RangeReply,
    RangeRequest, Reply, Txn, TxnReply,
};
use tokio::time::sleep;
use tonic::Status;
use tonic::transport::Channel;

use crate::workload::{LOCK, is_lock_key};

/// Time between two renewals of the lease of a client that waits for a lock.
const RENEWAL: Duration = Duration::from_secs(1);

/// Sends a command.
pub(super) async fn command(channel: &Channel, command: Command) -> Result<Reply, Status> {
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel.clone());
    Ok(match command {
        Command::Put(one) => {
            let response = kv.put(put(one)).await?.into_inner();
            let revision = revision(response.header);
            Reply::Put { revision, prev_kv: response.prev_kv.map(pair) }
        }
        Command::DeleteRange(one) => {
            if is_lock_key(&one.key) {
                // The response to `unlock` does not contain the number of deleted keys. So the
                // client also sends a normal deletion and returns its reply.
                let request = UnlockRequest { key: one.key.clone() };
                LockClient::new(channel.clone()).unlock(request).await?;
            }
            deleted(kv.delete_range(delete(one)).await?.into_inner())
        }
        Command::Txn(one) => Reply::Txn(txn_reply(kv.txn(txn(one)).await?.into_inner())),
        Command::Compact { revision: at } => {
            let request = CompactionRequest { revision: at, physical: false };
            Reply::Compact { revision: revision(kv.compact(request).await?.into_inner().header) }
        }
        Command::LeaseGrant { id, ttl } => {
            let response = leases.lease_grant(LeaseGrantRequest { id, ttl }).await?.into_inner();
            let (id, ttl) = (response.id, response.ttl);
            Reply::LeaseGrant { revision: revision(response.header), id, ttl }
        }
        Command::LeaseRevoke { id } => {
            let response = leases.lease_revoke(LeaseRevokeRequest { id }).await?.into_inner();
            Reply::LeaseRevoke { revision: revision(response.header) }
        }
        Command::LeaseKeepAlive { id } => renew(&mut leases, id).await?,
    })
}

async fn renew(leases: &mut LeaseClient<Channel>, id: i64) -> Result<Reply, Status> {
    let requests = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
    let mut responses = leases.lease_keep_alive(requests).await?.into_inner();
    let response = responses.message().await?;
    let response =
        response.ok_or_else(|| Status::unknown("the stream ended without a response"))?;
    let (id, ttl) = (response.id, response.ttl);
    Ok(Reply::LeaseKeepAlive { revision: revision(response.header), id, ttl })
}

/// Sends a query.
pub(super) async fn query(channel: &Channel, query: Query, stale: bool) -> Result<Reply, Status> {
    let mut leases = LeaseClient::new(channel.clone());
    Ok(match query {
        Query::Range(request) => {
            let request = etcd::RangeRequest { serializable: stale, ..range(request) };
            let response = KvClient::new(channel.clone()).range(request).await?.into_inner();
            Reply::Range(range_reply(response))
        }
        Query::LeaseTimeToLive { id, keys } => {
            let request = LeaseTimeToLiveRequest { id, keys };
            let response = leases.lease_time_to_live(request).await?.into_inner();
            Reply::LeaseTimeToLive {
                revision: revision(response.header),
                id: response.id,
                ttl: response.ttl,
                granted_ttl: response.granted_ttl,
                keys: response.keys,
            }
        }
        Query::Leases => {
            let response = leases.lease_leases(LeaseLeasesRequest {}).await?.into_inner();
            let ids = response.leases.iter().map(|lease| lease.id).collect();
            Reply::Leases { revision: revision(response.header), ids }
        }
        Query::Status | Query::History(_) | Query::Page(_) => {
            return Err(Status::unimplemented("etcd's API has no such request"));
        }
    })
}

/// Waits for the lock, and renews the lease meanwhile. The service writes the client's key with the
/// command that the workload `locks` has encoded; this returns the reply to that command.
pub(super) async fn lock(channel: &Channel, lease: i64) -> Result<Reply, Status> {
    let (mut client, mut leases) =
        (LockClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    renew(&mut leases, lease).await?;
    let mut waiting = pin!(client.lock(LockRequest { name: LOCK.into(), lease }));
    let response = loop {
        tokio::select! {
            biased;
            response = &mut waiting => break response?.into_inner(),
            () = sleep(RENEWAL) => {
                // If this fails, the lease may end, and the node answers with an error.
                let _renewed = renew(&mut leases, lease).await;
            }
        }
    };
    // The create revision of the key is the fencing token.
    let read = range(RangeRequest::key(response.key));
    let found = KvClient::new(channel.clone()).range(read).await?.into_inner();
    let Some(own) = found.kvs.first() else {
        return Err(Status::unknown("the lease ended after the client got the lock"));
    };
    let revision = own.create_revision;
    let responses = vec![Reply::Put { revision, prev_kv: None }];
    Ok(Reply::Txn(TxnReply { revision, succeeded: true, responses }))
}

fn range(request: RangeRequest) -> etcd::RangeRequest {
    etcd::RangeRequest {
        key: request.key,
        range_end: request.range_end,
        limit: request.limit,
        revision: request.revision,
        sort_order: request.sort_order as i32,
        sort_target: request.sort_target as i32,
        serializable: false,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    }
}

fn put(put: Put) -> etcd::PutRequest {
    let Put { key, value, lease, prev_kv, ignore_value, ignore_lease } = put;
    etcd::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease }
}

fn delete(delete: DeleteRange) -> etcd::DeleteRangeRequest {
    let DeleteRange { key, range_end, prev_kv } = delete;
    etcd::DeleteRangeRequest { key, range_end, prev_kv }
}

fn txn(txn: Txn) -> etcd::TxnRequest {
    etcd::TxnRequest {
        compare: txn.compare.into_iter().map(condition).collect(),
        success: txn.success.into_iter().map(op).collect(),
        failure: txn.failure.into_iter().map(op).collect(),
    }
}

fn op(op: Op) -> etcd::RequestOp {
    use request_op::Request;
    etcd::RequestOp {
        request: Some(match op {
            Op::Range(one) => Request::RequestRange(range(one)),
            Op::Put(one) => Request::RequestPut(put(one)),
            Op::DeleteRange(one) => Request::RequestDeleteRange(delete(one)),
            Op::Txn(one) => Request::RequestTxn(txn(one)),
        }),
    }
}

fn condition(one: Compare) -> etcd::Compare {
    use compare::{CompareTarget as Target, TargetUnion};
    let (target, value) = match one.target {
        CompareTarget::Version(is) => (Target::Version, TargetUnion::Version(is)),
        CompareTarget::Create(is) => (Target::Create, TargetUnion::CreateRevision(is)),
        CompareTarget::Mod(is) => (Target::Mod, TargetUnion::ModRevision(is)),
        CompareTarget::Value(is) => (Target::Value, TargetUnion::Value(is)),
        CompareTarget::Lease(is) => (Target::Lease, TargetUnion::Lease(is)),
    };
    etcd::Compare {
        result: one.result as i32,
        target: target as i32,
        key: one.key,
        range_end: one.range_end,
        target_union: Some(value),
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn pair(pair: mvccpb::KeyValue) -> KeyValue {
    let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } = pair;
    KeyValue { key, create_revision, mod_revision, version, lease, value }
}

fn range_reply(response: etcd::RangeResponse) -> RangeReply {
    RangeReply {
        revision: revision(response.header),
        kvs: response.kvs.into_iter().map(pair).collect(),
        more: response.more,
        count: response.count,
    }
}

fn deleted(response: etcd::DeleteRangeResponse) -> Reply {
    Reply::DeleteRange {
        revision: revision(response.header),
        deleted: response.deleted,
        prev_kvs: response.prev_kvs.into_iter().map(pair).collect(),
    }
}

fn txn_reply(response: etcd::TxnResponse) -> TxnReply {
    use response_op::Response;
    let replies = response.responses.into_iter().filter_map(|one| {
        Some(match one.response? {
            Response::ResponseRange(one) => Reply::Range(range_reply(one)),
            Response::ResponsePut(one) => {
                let revision = revision(one.header);
                Reply::Put { revision, prev_kv: one.prev_kv.map(pair) }
            }
            Response::ResponseDeleteRange(one) => deleted(one),
            Response::ResponseTxn(one) => Reply::Txn(txn_reply(one)),
        })
    });
    TxnReply {
        revision: revision(response.header),
        succeeded: response.succeeded,
        responses: replies.collect(),
    }
}

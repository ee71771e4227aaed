//! Tests that clients of etcd neither see nor change the grants and locks of SQL.

use std::sync::Arc;

use pgraft_kv as kv;
use tokio_stream::StreamExt;
use tonic::{Code, Request, Status};

use super::{is_sql_key, parts};
use crate::access::{AllowAll, Caller};
use crate::api::Api;
use crate::lazy_node::{LazyNode, Log, api};
use crate::proto::etcdserverpb::kv_server::Kv;
use crate::proto::etcdserverpb::lease_server::Lease;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::*;
use crate::proto::v3electionpb::election_server::Election;
use crate::proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use crate::proto::v3lockpb::lock_server::Lock;
use crate::proto::v3lockpb::{LockRequest, UnlockRequest};

const GRANT: &[u8] = b"\0grant/ann\0app/";
const LOCK: &[u8] = b"\0lock/job\x000000000000000007";
const LOCK_LEASE: i64 = 7;
/// Keys of clients: before, between and after the prefixes of SQL.
const OTHERS: [&[u8]; 6] = [b"\0", b"\0grant", b"\0grant0", b"\0lock.", b"\0lock0", b"a"];

/// A store with the keys [`OTHERS`]. The last revision writes the keys of SQL, or, without
/// `has_sql`, repeats a write. So the keys of clients are equal in both stores.
fn store(has_sql: bool) -> Api {
    let node = Arc::new(LazyNode::new(&Log::default()));
    let run = |command: kv::Command| drop(node.append("kv", command.encode()).unwrap());
    for at in [3, 0, 5, 1, 4, 2] {
        run(kv::Command::Put(kv::Put::new(OTHERS[at], [u8::try_from(at * 2 % 5).unwrap()])));
    }
    let mut success = vec![kv::Op::Put(kv::Put::new("a", "last"))];
    if has_sql {
        run(kv::Command::LeaseGrant { id: LOCK_LEASE, ttl: 60 });
        success.push(kv::Op::Put(kv::Put::new(GRANT, "read")));
        success.push(kv::Op::Put(kv::Put { lease: LOCK_LEASE, ..kv::Put::new(LOCK, "{}") }));
    }
    run(kv::Command::Txn(kv::Txn { success, ..kv::Txn::default() }));
    api(&node, Some(Arc::new(AllowAll)))
}

async fn assert_untouched(api: &Api) {
    let stored = api.read_stored("", kv::RangeRequest::prefix(b""), false).await.unwrap().kvs;
    let stored = stored.iter().filter(|pair| is_sql_key(&pair.key));
    let stored: Vec<_> = stored.map(|pair| (&pair.key[..], pair.version)).collect();
    assert_eq!(stored, [(GRANT, 1), (LOCK, 1)]);
}

/// All ranges between keys near the prefixes, except those that contain only keys of SQL.
fn spans() -> Vec<(Vec<u8>, Vec<u8>)> {
    let ends = [&OTHERS[..], &[b"\0grant/", GRANT, b"\0lock/", LOCK]].concat();
    let all = ends.iter().flat_map(|key| ends.iter().map(|end| (key.to_vec(), end.to_vec())));
    all.filter(|(key, range_end)| parts(key, range_end).is_ok()).collect()
}

/// The reply of the state machine itself.
async fn unsplit(api: &Api, command: &kv::Command) -> kv::Reply {
    let reply = api.node.command("kv", "", command.encode()).await.unwrap().unwrap();
    kv::Reply::decode(&reply).unwrap()
}

fn nested(op: kv::Op) -> kv::Command {
    let inner = kv::Txn { success: vec![op], ..kv::Txn::default() };
    let never = crate::waiting_line::is_created_at(b"missing", 1);
    kv::Command::Txn(kv::Txn {
        compare: vec![never],
        success: Vec::new(),
        failure: vec![kv::Op::Txn(inner)],
    })
}

#[tokio::test]
async fn a_range_is_read_as_in_a_store_without_keys_of_sql() {
    use kv::{SortOrder, SortTarget};
    let (api, plain) = (store(true), store(false));
    assert!(spans().len() > 80);
    for (key, range_end) in spans() {
        let all = kv::RangeRequest { key, range_end, ..kv::RangeRequest::default() };
        let sorted = |sort_target, sort_order, limit| kv::RangeRequest {
            sort_target,
            sort_order,
            limit,
            ..all.clone()
        };
        for range in [
            all.clone(),
            kv::RangeRequest { count_only: true, limit: 1, ..all.clone() },
            kv::RangeRequest { revision: 4, ..all.clone() },
            sorted(SortTarget::Key, SortOrder::None, 2),
            sorted(SortTarget::Key, SortOrder::Descend, 3),
            sorted(SortTarget::Create, SortOrder::None, 4),
            kv::RangeRequest {
                keys_only: true,
                ..sorted(SortTarget::Value, SortOrder::Descend, 5)
            },
        ] {
            let expected = plain.read_stored("", range.clone(), false).await.unwrap();
            assert_eq!(api.read("", range.clone(), false).await.unwrap(), expected, "{range:?}");
            let txn = nested(kv::Op::Range(range));
            assert_eq!(api.command("", &txn).await.unwrap(), unsplit(&plain, &txn).await);
        }
    }
}

#[tokio::test]
async fn a_range_is_deleted_as_in_a_store_without_keys_of_sql() {
    for (key, range_end) in spans() {
        let delete = kv::DeleteRange { key, range_end, prev_kv: true };
        let in_txn = nested(kv::Op::DeleteRange(delete.clone()));
        for command in [kv::Command::DeleteRange(delete), in_txn] {
            let (api, expected) = (store(true), unsplit(&store(false), &command).await);
            assert_eq!(api.command("", &command).await.unwrap(), expected, "{command:?}");
            assert_untouched(&api).await;
        }
    }
}

#[tokio::test]
async fn a_condition_for_all_keys_is_true_if_it_holds_for_those_of_clients() {
    let api = store(true);
    let holds = async |result, target| {
        let compare = vec![kv::Compare { key: vec![0], range_end: vec![0], result, target }];
        let txn = kv::Command::Txn(kv::Txn { compare, ..kv::Txn::default() });
        matches!(api.command("", &txn).await.unwrap(), kv::Reply::Txn(reply) if reply.succeeded)
    };
    assert!(holds(kv::CompareResult::Equal, kv::CompareTarget::Lease(0)).await);
    assert!(!holds(kv::CompareResult::Equal, kv::CompareTarget::Create(0)).await);
    // The first parts of the range are empty from now on.
    api.command("", &kv::Command::DeleteRange(kv::DeleteRange::prefix(b"\0"))).await.unwrap();
    assert!(holds(kv::CompareResult::Greater, kv::CompareTarget::Version(0)).await);
    api.command("", &kv::Command::DeleteRange(kv::DeleteRange::prefix(b""))).await.unwrap();
    assert!(holds(kv::CompareResult::Equal, kv::CompareTarget::Create(0)).await);
}

#[track_caller]
fn denied<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.unwrap_err();
    assert!(status.message().ends_with("belong to SQL"), "{status}");
    assert_eq!(status.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn every_method_refuses_a_key_of_sql() {
    let api = store(true);
    for key in [GRANT, LOCK].map(<[u8]>::to_vec) {
        let put = PutRequest { key: key.clone(), ..Default::default() };
        denied(api.put(Request::new(put)).await);
        let range = RangeRequest { key: key.clone(), ..Default::default() };
        denied(api.range(Request::new(range)).await);
        let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
        denied(api.delete_range(Request::new(delete)).await);
        denied(api.command("", &nested(kv::Op::Put(kv::Put::new(key.clone(), "")))).await);
        let compare = vec![Compare { key: key.clone(), ..Default::default() }];
        denied(api.txn(Request::new(TxnRequest { compare, ..Default::default() })).await);
        denied(api.unlock(Request::new(UnlockRequest { key: key.clone() })).await);
        let leader = Some(LeaderKey { key, rev: 8, ..Default::default() });
        let proclaim = ProclaimRequest { leader: leader.clone(), value: Vec::new() };
        denied(api.proclaim(Request::new(proclaim)).await);
        denied(api.resign(Request::new(ResignRequest { leader })).await);
    }
    let name = b"\0lock".to_vec();
    denied(api.lock(Request::new(LockRequest { name: name.clone(), lease: 0 })).await);
    let campaign = CampaignRequest { name: name.clone(), ..Default::default() };
    denied(api.campaign(Request::new(campaign)).await);
    denied(api.leader(Request::new(LeaderRequest { name })).await);
    denied(api.command("", &kv::Command::DeleteRange(kv::DeleteRange::prefix(b"\0lock/"))).await);
    assert_untouched(&api).await;
}

#[tokio::test]
async fn the_lease_of_a_lock_does_not_exist_for_clients() {
    let (api, id) = (store(true), LOCK_LEASE);
    api.lease_grant(Request::new(LeaseGrantRequest { id: 8, ttl: 60 })).await.unwrap();
    let leases = api.lease_leases(Request::new(LeaseLeasesRequest {})).await.unwrap();
    assert_eq!(leases.into_inner().leases, [LeaseStatus { id: 8 }]);
    let status = api.lease_revoke(Request::new(LeaseRevokeRequest { id })).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: requested lease not found");
    let time = api.lease_time_to_live(Request::new(LeaseTimeToLiveRequest { id, keys: true }));
    let time = time.await.unwrap().into_inner();
    assert_eq!((time.ttl, time.keys.len()), (-1, 0));
    for (id, ttl) in [(id, 0), (8, 60)] {
        let requests = tokio_stream::iter([Ok(LeaseKeepAliveRequest { id })]);
        let mut renewed = api.open_keep_alive(Caller::default(), false, requests);
        assert_eq!(renewed.next().await.unwrap().unwrap().ttl, ttl);
    }
    assert_untouched(&api).await;
}

#[tokio::test]
async fn a_watch_of_all_keys_reports_no_key_of_sql() {
    let (key, range_end) = kv::prefix_range(b"");
    let create = WatchCreateRequest { key, range_end, start_revision: 8, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::iter([Ok(request)]);
    let mut responses = store(true).open_watch(Caller::default(), false, requests);
    assert!(responses.next().await.unwrap().unwrap().created);
    let events = responses.next().await.unwrap().unwrap().events;
    let keys: Vec<_> = events.into_iter().map(|event| event.kv.unwrap().key).collect();
    assert_eq!(keys, [b"a"]);
}

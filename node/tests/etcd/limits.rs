//! Requests and replies of the sizes that the users of etcd bring.

use pgraft_etcd::proto::etcdserverpb::kv_client::KvClient;
use pgraft_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use pgraft_etcd::proto::etcdserverpb::request_op::Request as Op;
use pgraft_etcd::proto::etcdserverpb::response_op::Response as Done;
use pgraft_etcd::proto::etcdserverpb::watch_client::WatchClient;
use pgraft_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use pgraft_etcd::proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest, WatchRequest,
};
use tonic::transport::Channel;

use crate::service::{get, put, run};
use crate::setup::{Process, Setup, etcd};

const RESPONSE_BYTES_MAX: usize = 100 << 20;

async fn start(setup: &Setup) -> (Process, Channel, KvClient<Channel>) {
    let node = setup.spawn(&etcd("--max-txn-ops 10000 PGRAFT_REQUEST_TIMEOUT=5min"));
    setup.etcdctl("--endpoints PORT get k");
    let channel = Channel::from_shared(format!("http://{}", setup.client)).unwrap();
    let channel = channel.connect().await.unwrap();
    (node, channel.clone(), KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
}

fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

async fn fill(kv: &mut KvClient<Channel>, count: usize, lease: i64) {
    for first in (0..count).step_by(10_000) {
        let key = |number| format!("k/a-key-of-the-usual-length/{number:08}");
        let one = |number| Op::RequestPut(PutRequest { lease, ..put(&key(number), "v") });
        kv.txn(txn((first..count.min(first + 10_000)).map(one))).await.unwrap();
    }
}

fn all() -> RangeRequest {
    RangeRequest { range_end: "l".into(), ..get("k") }
}

fn delete(key: &str, end: &str, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv }
}

#[test]
fn large_pairs_are_stored_and_large_replies_are_sent() {
    let setup = Setup::new();
    run(async {
        let (_node, _, mut kv) = start(&setup).await;
        let (key, value) = ("x".repeat(2000), "v".repeat(1_500_000));
        kv.put(put(&key, &value)).await.unwrap();
        assert_eq!(kv.range(get(&key)).await.unwrap().get_ref().kvs[0].value, value.as_bytes());
        let refused = kv.put(put("k", &"v".repeat(1_600_000))).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: request is too large");

        for number in 0..8 {
            kv.put(put(&format!("k{number}"), &value)).await.unwrap();
        }
        let request = txn([
            Op::RequestRange(all()),
            Op::RequestPut(PutRequest { prev_kv: true, ..put("k0", "new") }),
            Op::RequestTxn(txn([Op::RequestDeleteRange(delete("k1", "", false))])),
            Op::RequestRange(RangeRequest { limit: 3, ..all() }),
            Op::RequestDeleteRange(delete("k1", "k4", true)),
        ]);
        let mut pairs = Vec::new();
        for response in kv.txn(request).await.unwrap().into_inner().responses {
            let found = match response.response.unwrap() {
                Done::ResponseRange(range) => range.kvs,
                Done::ResponsePut(put) => Vec::from_iter(put.prev_kv),
                Done::ResponseDeleteRange(delete) => delete.prev_kvs,
                Done::ResponseTxn(_) => continue,
            };
            let mark = |old: bool| if old { "" } else { "*" };
            let found = found
                .iter()
                .map(|it| format!("{}{}", it.key[1] - b'0', mark(it.value.len() == value.len())));
            pairs.push(found.collect::<String>());
        }
        assert_eq!(pairs, ["01234567", "0", "0*23", "23"]);
        let read = kv.txn(txn([Op::RequestRange(all())])).await.unwrap().into_inner();
        let Some(Done::ResponseRange(read)) = &read.responses[0].response else { panic!() };
        assert_eq!(read.kvs.len(), 5);
        let deleted = kv.delete_range(delete("k", "l", true)).await.unwrap().into_inner();
        assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (5, 5));
    });
}

#[test]
fn many_keys_are_deleted_in_one_revision() {
    let setup = Setup::new();
    run(async {
        let (_node, channel, mut kv) = start(&setup).await;
        let most = pgraft_kv::REQUEST_CHANGES_MAX as usize;
        fill(&mut kv, most, 0).await;
        kv.put(put("k", "one more")).await.unwrap();
        let whole = kv.range(all()).await.unwrap().into_inner();
        assert_eq!((whole.kvs.len(), whole.more), (most + 1, false));
        let refused = kv.delete_range(delete("k", "l", false)).await.unwrap_err();
        assert!(refused.message().contains("split the request"), "{refused}");

        let create =
            WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut watches = WatchClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let mut responses = watches.watch(tokio_stream::once(request)).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        let deleted = kv.delete_range(delete("k/", "l", false)).await.unwrap().into_inner();
        assert_eq!(deleted.deleted, most as i64);
        assert_eq!(responses.message().await.unwrap().unwrap().events.len(), most);
        let revision = deleted.header.unwrap().revision;
        let history = format!("--socket data/pgraft.sock kv history --prefix k --from {revision}");
        assert_eq!(
            setup.run(env!("CARGO_BIN_EXE_pgraft"), &history).unwrap().lines().count(),
            most
        );
    });
}

#[test]
fn no_key_of_a_lease_is_left_when_it_is_revoked() {
    let setup = Setup::new();
    run(async {
        let (_node, channel, mut kv) = start(&setup).await;
        let mut leases = LeaseClient::new(channel);
        for (count, revisions) in [(9500, 1), (30_000, 3)] {
            leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 3600 }).await.unwrap();
            fill(&mut kv, count, 7).await;
            let before = kv.range(get("k")).await.unwrap().into_inner().header.unwrap().revision;
            leases.lease_revoke(LeaseRevokeRequest { id: 7 }).await.unwrap();
            let after = kv.range(all()).await.unwrap().into_inner();
            assert_eq!((after.count, after.header.unwrap().revision - before), (0, revisions));
        }
    });
}

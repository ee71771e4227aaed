//! The service `KV` over gRPC.

use pgraft_etcd::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
    response_op,
};
use tonic::Code;

use crate::service::{Service, get, put, run};

#[test]
fn nodes_show_one_store_with_the_revisions_of_etcd() {
    let service = Service::start();
    run(async {
        let (mut one, mut other) = (service.kv(0).await, service.kv(1).await);
        let empty = one.range(get("a")).await.unwrap().into_inner();
        assert_eq!(empty.header.unwrap().revision, 1);
        let first = one.put(put("a", "1")).await.unwrap().into_inner().header.unwrap();
        assert_eq!(first.revision, 2);
        let request = PutRequest { prev_kv: true, ..put("a", "2") };
        let second = other.put(request).await.unwrap().into_inner();
        assert_eq!(second.prev_kv.unwrap().value, b"1");
        let header = second.header.unwrap();
        assert_eq!((header.revision, header.cluster_id), (3, first.cluster_id));
        assert_ne!(header.member_id, first.member_id);

        let old = RangeRequest { revision: 2, ..get("a") };
        let old = one.range(old).await.unwrap().into_inner();
        assert_eq!(old.kvs[0].value, b"1");
        let deleted = DeleteRangeRequest { key: b"a".into(), prev_kv: true, ..Default::default() };
        let deleted = one.delete_range(deleted).await.unwrap().into_inner();
        assert_eq!((deleted.deleted, deleted.prev_kvs[0].version), (1, 2));
        let error = one.range(RangeRequest { revision: 99, ..get("a") }).await.unwrap_err();
        assert_eq!(error.code(), Code::OutOfRange);
        assert_eq!(error.message(), "etcdserver: mvcc: required revision is a future revision");
    });
}

#[test]
fn a_nested_transaction_runs() {
    let service = Service::start();
    run(async {
        let op = |request| RequestOp { request: Some(request) };
        let nested = TxnRequest {
            compare: vec![Compare { key: b"leader".into(), target: 1, ..Default::default() }],
            success: vec![op(request_op::Request::RequestPut(put("leader", "me")))],
            failure: Vec::new(),
        };
        let value = pgraft_etcd::proto::etcdserverpb::compare::TargetUnion::Value(b"me".into());
        let is_mine = Compare {
            key: b"leader".into(),
            target: 3,
            target_union: Some(value),
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![is_mine],
            success: vec![op(request_op::Request::RequestPut(put("leader", "me")))],
            failure: vec![op(request_op::Request::RequestTxn(nested))],
        };
        let mut kv = service.kv(0).await;
        let reply = kv.txn(txn.clone()).await.unwrap().into_inner();
        assert!(!reply.succeeded);
        let Some(response_op::Response::ResponseTxn(inner)) = &reply.responses[0].response else {
            panic!("{reply:?}")
        };
        assert!(inner.succeeded);
        assert!(kv.txn(txn).await.unwrap().into_inner().succeeded);
    });
}

/// A transaction that only reads the keys `a` and `b`. The condition is that `a` exists.
fn read_only_txn(serializable: bool) -> TxnRequest {
    let range = |key| {
        let range = RangeRequest { serializable, ..get(key) };
        RequestOp { request: Some(request_op::Request::RequestRange(range)) }
    };
    let exists = Compare { key: b"a".into(), result: 1, target: 1, ..Default::default() };
    TxnRequest { compare: vec![exists], success: vec![range("a"), range("b")], failure: vec![] }
}

#[test]
fn a_transaction_that_only_reads_is_not_written_to_the_log() {
    let service = Service::start();
    let node = &service.cluster.nodes[service.cluster.leader()];
    let last_index = || node.status().unwrap()["last_index"].as_u64().unwrap();
    run(async {
        let mut nodes = [service.kv(0).await, service.kv(1).await, service.kv(2).await];
        for (at, number) in (1..=60).enumerate() {
            let value = number.to_string();
            nodes[at % 3].put(put("a", &value)).await.unwrap();
            let before = last_index();
            let reply = nodes[(at + 1) % 3].txn(read_only_txn(false)).await.unwrap().into_inner();
            assert!(reply.succeeded && reply.responses.len() == 2, "{reply:?}");
            let Some(response_op::Response::ResponseRange(read)) = &reply.responses[0].response
            else {
                panic!("{reply:?}")
            };
            assert_eq!(read.kvs[0].value, value.as_bytes(), "the read is current");
            assert_eq!(reply.header.unwrap().revision, number + 1);
            // The leader writes entries of its own, but not for each request.
            assert!(number % 10 != 0 || last_index() <= before + 1);
        }
        let mut invalid = read_only_txn(false);
        invalid.success[0] =
            RequestOp { request: Some(request_op::Request::RequestRange(get(""))) };
        let refused = nodes[0].txn(invalid).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: key is not provided");
    });
}

/// The setting `read_consistency` is for SQL and the command line. Clients of etcd choose the
/// consistency for each request.
#[test]
fn only_serializable_reads_work_without_a_majority() {
    let service = Service::with("read_consistency = \"stale\"");
    let (leader, nodes) = (service.cluster.leader(), &service.cluster.nodes);
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    run(async {
        let mut kv = service.kv(leader).await;
        kv.put(put("a", "1")).await.unwrap();
        others.iter().for_each(|at| nodes[*at].suspend());
        let refused = kv.range(get("a")).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable);
        assert_eq!(kv.txn(read_only_txn(false)).await.unwrap_err().code(), Code::Unavailable);
        let stale = RangeRequest { serializable: true, ..get("a") };
        assert_eq!(kv.range(stale).await.unwrap().into_inner().count, 1);
        assert!(kv.txn(read_only_txn(true)).await.unwrap().into_inner().succeeded);
        assert_eq!(nodes[leader].get("a").unwrap().as_deref(), Some("1"));
        others.iter().for_each(|at| nodes[*at].resume());
    });
}

/// The state machine's replies have at most 4 MiB.
#[test]
fn a_range_of_several_megabytes_is_complete() {
    let service = Service::start();
    run(async {
        let mut kv = service.kv(0).await.max_decoding_message_size(64 << 20);
        let value = "x".repeat(1 << 19);
        for number in 0..12 {
            kv.put(put(&format!("large/{number:02}"), &value)).await.unwrap();
        }
        let all = RangeRequest { range_end: b"large0".into(), ..get("large/") };
        let reply = kv.range(all.clone()).await.unwrap().into_inner();
        assert_eq!((reply.kvs.len(), reply.count, reply.more), (12, 12, false));
        assert!(reply.kvs.is_sorted_by_key(|pair| pair.key.clone()));
        let last = RangeRequest { limit: 10, sort_order: 2, ..all };
        let reply = kv.range(last).await.unwrap().into_inner();
        assert_eq!((reply.kvs.len(), reply.more), (10, true));
        assert_eq!(reply.kvs[0].key, b"large/11");
    });
}

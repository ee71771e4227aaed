//! Answers that clients of etcd compare, and requests in the less usual forms.

use std::time::Duration;

use pgraft_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use pgraft_etcd::proto::etcdserverpb::{LeaseKeepAliveRequest, RangeRequest};
use serde_json::json;
use tokio_stream::StreamExt;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Code, Request};

use crate::http::{post, send};
use crate::service::{Service, get, put, run};

#[test]
fn refusals_have_the_codes_and_texts_of_etcd() {
    let service = Service::start();
    let address = &service.addresses[service.cluster.leader()];
    for (path, body, code, text) in [
        ("cluster/member/remove", json!({ "ID": 99 }), 5, "etcdserver: member not found"),
        (
            "cluster/member/promote",
            json!({ "ID": 1 }),
            9,
            "etcdserver: can only promote a learner member",
        ),
        (
            "maintenance/transfer-leadership",
            json!({ "targetID": 99 }),
            9,
            "etcdserver: bad leader transferee",
        ),
        ("election/leader", json!({ "name": "YQ==" }), 2, "election: no leader"),
    ] {
        let answer = post(address, &format!("/v3/{path}"), &body.to_string()).1;
        assert_eq!((&answer["code"], &answer["message"]), (&json!(code), &json!(text)), "{path}");
    }
    // Each of these requests tries to install the state machine.
    std::thread::scope(|threads| {
        for address in &service.addresses {
            threads.spawn(move || {
                let answer = post(address, "/v3/auth/role/add", r#"{"name": ""}"#).1;
                assert!(
                    answer["code"] == 14 || answer["message"] == "etcdserver: role name is empty",
                    "{answer}"
                );
            });
        }
    });
    for (path, text) in [
        ("/livez/serializable_read", "ok\n"),
        ("/readyz/linearizable_read?verbose", "[+]linearizable_read ok\nok\n"),
    ] {
        assert_eq!(send(address, path, "").text(), text);
    }
}

#[test]
fn a_watch_below_the_compacted_revision_ends_although_its_changes_are_in_memory() {
    let service = Service::start();
    let address = &service.addresses[0];
    let watch = |start: i64| {
        let request = json!({ "create_request": { "key": "YQ==", "start_revision": start } });
        let mut responses = send(address, "/v3/watch", &request.to_string());
        assert_eq!(responses.chunk().unwrap()["result"]["created"], true);
        responses
    };
    let mut first = watch(0);
    for _ in 0..5 {
        post(address, "/v3/kv/put", r#"{"key": "YQ=="}"#);
        first.chunk().unwrap();
    }
    assert_eq!(post(address, "/v3/kv/compaction", r#"{"revision": 6}"#).0, 200);
    assert_eq!(watch(5).chunk().unwrap()["result"]["compact_revision"], "6");
    assert_eq!(watch(6).chunk().unwrap()["result"]["events"][0]["kv"]["mod_revision"], "6");
}

#[test]
fn a_connection_outlives_calls_that_time_out_and_is_measured() {
    let service = Service::start();
    let at = (service.cluster.leader() + 1) % 3;
    run(async {
        let channel = service.channel(at).await;
        let mut kv = pgraft_etcd::proto::etcdserverpb::kv_client::KvClient::new(channel.clone())
            .send_compressed(Gzip);
        kv.put(put("a", "1")).await.unwrap();
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut renewals =
            LeaseClient::new(channel).lease_keep_alive(stream).await.unwrap().into_inner();
        service.cluster.nodes[at].suspend();
        let mut calls = tokio::task::JoinSet::new();
        for mut kv in vec![kv.clone(); 500] {
            calls.spawn(tokio::time::timeout(Duration::from_millis(300), async move {
                kv.range(get("a")).await
            }));
        }
        assert!(calls.join_all().await.iter().any(Result::is_err));
        // The connection sends the cancellations meanwhile.
        tokio::time::sleep(Duration::from_millis(100)).await;
        service.cluster.nodes[at].resume();
        requests.send(LeaseKeepAliveRequest { id: 7 }).await.unwrap();
        assert_eq!(renewals.message().await.unwrap().unwrap().id, 7);
    });
    let metrics = send(&service.addresses[at], "/metrics", "").text();
    let put = r#"grpc_type="unary",grpc_service="etcdserverpb.KV",grpc_method="Put"} 1"#;
    for line in [
        &format!("grpc_server_started_total{{{put}"),
        &format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}"),
        "etcd_network_peer_received_bytes_total{From=",
    ] {
        assert!(metrics.contains(line), "{line} is not in\n{metrics}");
    }
    assert!(
        !metrics.contains("grpc_received_bytes_total 0\n")
            && !metrics.contains("grpc_sent_bytes_total 0\n")
    );
}

#[test]
fn a_client_that_needs_a_leader_learns_that_there_is_none() {
    fn needy<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        request
    }
    let mut service = Service::start();
    run(async {
        let (mut kv, mut leases) =
            (service.kv(0).await, LeaseClient::new(service.channel(0).await));
        let stale = RangeRequest { serializable: true, ..get("a") };
        kv.put(put("a", "1")).await.unwrap();
        kv.range(needy(stale.clone())).await.unwrap();
        let silent = tokio_stream::pending::<LeaseKeepAliveRequest>();
        let mut renewals = leases.lease_keep_alive(needy(silent)).await.unwrap().into_inner();
        service.cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
        let ended = renewals.next().await.unwrap().unwrap_err();
        for status in [ended, kv.range(needy(stale.clone())).await.unwrap_err()] {
            assert_eq!(
                (status.code(), status.message()),
                (Code::Unavailable, "etcdserver: no leader")
            );
        }
        kv.range(stale).await.unwrap();
    });
}

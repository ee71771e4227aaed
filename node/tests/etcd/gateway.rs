//! The JSON gateway, with the requests of Patroni.

use serde_json::json;

use crate::http::{post, send};
use crate::service::Service;

/// base64 of "/service/demo/leader", "/service/demo/" and the end of this prefix.
const LEADER: &str = "L3NlcnZpY2UvZGVtby9sZWFkZXI=";
const PREFIX: &str = "L3NlcnZpY2UvZGVtby8=";
const PREFIX_END: &str = "L3NlcnZpY2UvZGVtbzA=";

#[test]
fn patroni_finds_the_cluster_and_takes_the_leader_key() {
    let service = Service::start();
    let address = &service.addresses[0];
    let (status, version) = post(address, "/version", "");
    assert_eq!(status, 200);
    let parts: Vec<u32> = version["etcdcluster"]
        .as_str()
        .unwrap()
        .split('.')
        .map(|part| part.parse().unwrap())
        .collect();
    assert!(parts >= vec![3, 4, 0], "Patroni would use an old API: {version}");

    let (_, members) = post(address, "/v3/cluster/member/list", "{}");
    let mut urls: Vec<String> = members["members"]
        .as_array()
        .unwrap()
        .iter()
        .map(|member| member["clientURLs"][0].as_str().unwrap().to_owned())
        .collect();
    urls.sort();
    let mut expected: Vec<String> =
        service.addresses.iter().map(|address| format!("http://{address}")).collect();
    expected.sort();
    assert_eq!(urls, expected);

    let (_, empty) = post(
        address,
        "/v3/kv/range",
        &json!({ "key": PREFIX, "range_end": PREFIX_END }).to_string(),
    );
    assert_eq!(empty["header"]["revision"], "1", "{empty}");
    assert!(empty.get("kvs").is_none() && empty.get("count").is_none(), "{empty}");

    let (_, lease) = post(address, "/v3/lease/grant", r#"{"TTL": 20}"#);
    assert_eq!(lease["TTL"], "20");
    let id = lease["ID"].as_str().unwrap();
    let take = json!({
        "compare": [{ "target": "CREATE", "create_revision": "0", "key": LEADER }],
        "success": [{ "request_put": { "key": LEADER, "value": "bm9kZTE=", "lease": id } }],
    });
    let (_, taken) = post(address, "/v3/kv/txn", &take.to_string());
    assert_eq!(taken["succeeded"], true, "{taken}");
    let (_, refused) = post(&service.addresses[1], "/v3/kv/txn", &take.to_string());
    assert!(refused.get("succeeded").is_none(), "{refused}");

    let (_, read) =
        post(&service.addresses[2], "/v3/kv/range", &json!({ "key": LEADER }).to_string());
    assert_eq!(read["kvs"][0]["lease"], id);
    assert_eq!(read["kvs"][0]["value"], "bm9kZTE=");
    assert_eq!(read["kvs"][0]["mod_revision"], "2");
    assert_eq!(read["count"], "1");

    let mut renewed = send(address, "/v3/lease/keepalive", &json!({ "ID": id }).to_string());
    assert_eq!(renewed.chunk().unwrap()["result"]["TTL"], "20");
    assert!(renewed.chunk().is_none(), "the answer to one renewal must end");
    let mut lost = send(address, "/v3/lease/keepalive", r#"{"ID": "12345"}"#);
    assert!(lost.chunk().unwrap()["result"].get("TTL").is_none());
}

#[test]
fn a_watch_sends_one_json_document_for_each_change() {
    let service = Service::start();
    let address = &service.addresses[0];
    let create = json!({ "create_request": { "key": PREFIX, "range_end": PREFIX_END } });
    let mut watch = send(address, "/v3/watch", &create.to_string());
    assert_eq!(watch.chunk().unwrap()["result"]["created"], true);
    post(address, "/v3/kv/put", &json!({ "key": LEADER, "value": "YQ==" }).to_string());
    post(address, "/v3/kv/deleterange", &json!({ "key": LEADER }).to_string());
    let put = watch.chunk().unwrap();
    let event = &put["result"]["events"][0];
    assert_eq!(event["kv"]["value"], "YQ==");
    assert!(event.get("type").is_none(), "PUT is the value zero: {put}");
    assert_eq!(watch.chunk().unwrap()["result"]["events"][0]["type"], "DELETE");
}

#[test]
fn errors_have_the_texts_and_codes_of_etcd() {
    let service = Service::start();
    let address = &service.addresses[0];
    let (status, error) = post(address, "/v3/kv/put", r#"{"key": "YQ==", "lease": "77"}"#);
    assert_eq!((status, &error["code"]), (404, &json!(5)), "{error}");
    assert_eq!(error["error"], "etcdserver: requested lease not found");
    assert_eq!(error["message"], error["error"]);
    let (status, error) = post(address, "/v3/kv/range", "{}");
    assert_eq!((status, &error["message"]), (400, &json!("etcdserver: key is not provided")));
    let (status, _) = post(address, "/v3/kv/range", "{not json");
    assert_eq!(status, 400);
    assert_eq!(send(address, "/v3/nothing", "{}").status, 404);
    assert_eq!(send(address, "/v3/kv/range", "").status, 405);
    assert_eq!(send(address, "/health", "").text(), r#"{"health":"true","reason":""}"#);
}

#[test]
fn a_minority_says_at_once_that_there_is_no_leader() {
    let service = Service::start();
    let leader = service.cluster.leader();
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    others.iter().for_each(|at| service.cluster.nodes[*at].suspend());
    let address = &service.addresses[leader];
    let body = json!({ "key": LEADER }).to_string();
    crate::cluster::wait_until("the node knows that there is no leader", || {
        post(address, "/v3/kv/range", &body).1["message"] == "etcdserver: no leader"
    });
    // A request that had waited would say that it has timed out.
    for (path, body) in [("/v3/kv/put", &*body), ("/v3/lease/keepalive", r#"{"ID": "1"}"#)] {
        let (status, error) = post(address, path, body);
        assert_eq!((status, &error["code"]), (503, &json!(14)), "{error}");
        assert_eq!(error["message"], "etcdserver: no leader");
    }
    let stale = json!({ "key": LEADER, "serializable": true }).to_string();
    assert_eq!(post(address, "/v3/kv/range", &stale).0, 200);
    assert_eq!(send(address, "/health", "").status, 503);
    assert_eq!(send(address, "/health?exclude=NOSPACE&serializable=true", "").status, 200);
    others.iter().for_each(|at| service.cluster.nodes[*at].resume());
}

#[test]
fn a_node_that_starts_again_shows_no_old_data() {
    let mut service = Service::start();
    let leader = service.cluster.leader();
    let (late, other) = ((leader + 1) % 3, (leader + 2) % 3);
    assert!(service.cluster.nodes[late].stop());
    let put = json!({ "key": LEADER, "value": LEADER }).to_string();
    assert_eq!(post(&service.addresses[leader], "/v3/kv/put", &put).0, 200);
    [leader, other].iter().for_each(|at| service.cluster.nodes[*at].suspend());
    service.cluster.boot(late);
    let address = &service.addresses[late];
    crate::cluster::wait_until("the node serves clients", || {
        std::net::TcpStream::connect(address).is_ok()
    });
    let stale = json!({ "key": LEADER, "serializable": true }).to_string();
    let is_current = || {
        let (status, answer) = post(address, "/v3/kv/range", &stale);
        assert!(status == 503 || answer["count"] == "1", "{answer}");
        status == 200
    };
    std::thread::scope(|scope| {
        // The node has the old state at this time.
        let first = scope.spawn(is_current);
        assert_eq!(send(address, "/livez", "").status, 200);
        [leader, other].iter().for_each(|at| service.cluster.nodes[*at].resume());
        first.join().unwrap();
    });
    crate::cluster::wait_until("the node has the newest data", is_current);
}

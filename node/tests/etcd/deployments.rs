//! The usual ways to start etcd and to grow its cluster work with `pgraft etcd`.

use std::os::unix::net::UnixDatagram;

use serde_json::json;

use crate::cluster::{WAIT_TIMEOUT, free_ports, wait_until};
use crate::http::{post, send};
use crate::setup::{Setup, etcd};

fn addresses<const COUNT: usize>() -> [String; COUNT] {
    let ports = free_ports(COUNT);
    std::array::from_fn(|at| format!("127.0.0.1:{}", ports[at]))
}

#[test]
fn the_configuration_file_is_obeyed_and_systemd_is_told() {
    let (setup, [metrics]) = (Setup::new(), addresses());
    let Setup { peer, client, .. } = &setup;
    let file = format!(
        "name: 'a'\ndata-dir: data\nwal-dir:\nlisten-peer-urls: http://{peer}\n\
         initial-advertise-peer-urls: http://{peer}\nlisten-client-urls: http://{client}\n\
         listen-metrics-urls: http://{metrics}\nmax-txn-ops: 200\nmax-request-bytes: 5000\n\
         experimental-watch-progress-notify-interval: 100000000\nproxy: 'off'\n\
         client-transport-security:\n  cert-file:\n  auto-tls: false\n"
    );
    std::fs::write(setup.path("etcd.yml"), file).unwrap();
    let systemd = UnixDatagram::bind(setup.path("notify")).unwrap();
    systemd.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let _node = setup.spawn("NOTIFY_SOCKET=notify ETCD_NAME=ignored etcd --config-file etcd.yml");
    let mut message = [0; 7];
    systemd.recv(&mut message).unwrap();
    assert_eq!(&message, b"READY=1");

    let members = post(client, "/v3/cluster/member/list", "{}").1;
    assert_eq!(members["members"][0]["peerURLs"], json!([format!("http://{peer}")]));
    let txn = |count| {
        let txn =
            json!({ "success": vec![json!({ "request_delete_range": { "key": "YQ==" } }); count] });
        post(client, "/v3/kv/txn", &txn.to_string()).1["message"].clone()
    };
    assert_eq!(
        [200, 201].map(txn),
        [json!(null), json!("etcdserver: too many operations in txn request")]
    );
    let large = json!({ "key": "YQ==", "value": "YWFh".repeat(2000) }).to_string();
    assert_eq!(post(client, "/v3/kv/put", &large).1["message"], "etcdserver: request is too large");
    let watch = json!({ "create_request": { "key": "YQ==", "progress_notify": true } });
    let mut responses = send(client, "/v3/watch", &watch.to_string());
    for _created_and_progress in 0..10 {
        responses.chunk().unwrap();
    }
    wait_until("the port for metrics", || std::net::TcpStream::connect(&metrics).is_ok());
    for path in ["/metrics", "/readyz", "/livez", "/health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(send(&metrics, path, "").status, 200, "{path}");
    }
    assert_eq!(send(&metrics, "/v3/kv/range", "{}").status, 404);
}

#[test]
fn the_initial_flags_have_no_order_and_are_needed_once() {
    let (setup, [second]) = (Setup::new(), addresses());
    let a = "etcd --name a --listen-peer-urls http://PEER --listen-client-urls http://PORT";
    let b = format!("etcd --name b --listen-peer-urls http://{second} --listen-client-urls=");
    let (own, other) = ("a=http://PEER", format!("b=http://{second}"));
    let first = format!("{a} --initial-cluster-token t --initial-cluster {own},{other}");
    let second = format!("{b} --initial-cluster-token t --initial-cluster {other},{own}");
    let nodes = [&first, &second].map(|words| setup.spawn(words));
    setup.etcdctl("--endpoints PORT put k v");
    drop(nodes);
    let _nodes = [a, &format!("{b} --initial-cluster-token other")].map(|it| setup.spawn(it));
    assert_eq!(setup.etcdctl("--endpoints PORT get k"), "k\nv\n");
}

#[test]
fn a_learner_joins_with_encryption_takes_its_name_and_waits_for_its_promotion() {
    let (setup, [peer, client]) = (Setup::new(), addresses());
    let tls = "--peer-cert-file a.crt --peer-key-file a.key --peer-trusted-ca-file ca.crt";
    let first = "--listen-peer-urls https://PEER --initial-cluster a=https://PEER";
    let first = etcd(&format!("{tls} {first} --initial-cluster-token secret"));
    let founder = setup.spawn(&first);
    setup.etcdctl("--endpoints PORT put k v");
    let add = format!("--endpoints PORT member add b --learner --peer-urls https://{peer}");
    let added = setup.run("etcdctl", &add).unwrap();
    let promote = || post(&setup.client, "/v3/cluster/member/promote", r#"{"ID": 2}"#).1;
    let early = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!((&promote()["code"], &promote()["message"]), (&json!(9), &json!(early)));

    let variables: Vec<&str> = added.lines().filter(|line| line.starts_with("ETCD_")).collect();
    let variables = variables.join(" ").replace('"', "");
    let urls = format!("--listen-peer-urls https://{peer} --listen-client-urls http://{client}");
    let _learner = setup.spawn(&format!("{variables} etcd {tls} {urls}"));
    let list = || setup.etcdctl("--endpoints PORT member list");
    let row = format!("2, started, b, https://{peer}, http://{client}");
    wait_until("the member has its name", || list().contains(&row));
    // A leader that has just started must know the learner, too.
    drop(founder);
    let _founder = setup.spawn(&first);
    for round in 0..5 {
        setup.etcdctl(&format!("--endpoints PORT put k {round}"));
        assert_eq!(setup.etcdctl(&format!("--endpoints {client} get k")), format!("k\n{round}\n"));
    }
    wait_until("the learner has told its URL", || list().contains(&format!("{row}, true")));
    wait_until("the promotion", || promote().get("code").is_none());
    assert!(list().contains(&format!("{row}, false")));
}

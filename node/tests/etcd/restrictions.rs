//! `pgraft etcd` obeys each flag and variable that restricts access, or it does not start. No
//! command takes a data directory of etcd for an empty one, and clients cannot use up the file
//! descriptors.

mod descriptors;

use std::fs;

use serde_json::json;

use crate::cluster::{Cluster, wait_until};
use crate::encryption::{Client, cert};
use crate::setup::{Setup, etcd};

const CLIENT_FILES: &str = "--cert-file a.crt --key-file a.key --trusted-ca-file ca.crt";

const NODE: &str = "node --name a --data-dir data --listen-address PEER --initial-cluster a=PEER \
                    --client-address PORT";

#[test]
fn a_restriction_that_cannot_be_obeyed_stops_the_start() {
    let setup = Setup::new();
    let optional = format!("{CLIENT_FILES} --peer-client-cert-auth PGRAFT_ALLOW_UNENCRYPTED=on");
    for (words, message) in [
        ("--listen-client-urls https://PORT", "needs certificates: set --cert-file"),
        ("--listen-metrics-urls https://PORT", "needs certificates: set --cert-file"),
        ("--listen-client-urls unix://a:1", "use http:// or https://"),
        (&format!("{CLIENT_FILES} --client-cert-auth"), "write https:// in --listen-client-urls"),
        (&format!("{CLIENT_FILES} --initial-cluster a=https://PEER"), "need the same scheme"),
        ("--peer-auto-tls --peer-client-cert-auth", "needs certificates: set --peer-cert-file"),
        ("--max-txn-ops many", "--max-txn-ops=many is not a number"),
        ("--config-file none.yml", "none.yml: No such file"),
        ("--listen-peer-urls https://PEER", "needs certificates: set --peer-cert-file"),
        ("--initial-cluster a=https://PEER", "needs certificates: set --peer-cert-file"),
        ("--initial-advertise-peer-urls https://PEER", "needs certificates: set --peer-cert-file"),
        ("--peer-client-cert-auth", "needs certificates: set --peer-cert-file"),
        (&optional, "set allow_unencrypted to off"),
        ("--client-cert-auth", "set cert_file, key_file and trusted_ca_file"),
        ("ETCD_CLIENT_CRL_FILE=ca.crl", "set cert_file, key_file and trusted_ca_file"),
        ("--client-cert-allowed-hostname ann", "set cert_file, key_file and trusted_ca_file"),
        ("--auth-token-ttl 300", "cannot obey --auth-token-ttl=300"),
        ("--client-cert-auht", "the flag --client-cert-auht is unknown"),
        ("ETCD_CLIENT_CERT_AUHT=true", "the variable ETCD_CLIENT_CERT_AUHT is unknown"),
    ] {
        let log = setup.refusal(&etcd(words));
        assert!(log.contains(message), "{words}: {log}");
    }
    let log = setup.refusal(&format!("{NODE} PGRAFT_CLIENT_CERT_AUHT=on"));
    assert!(log.contains("write PGRAFT_CLIENT_CERT_AUTH"), "{log}");
    assert!(!setup.folder.path().join("data").exists());
}

#[test]
fn a_trusted_authority_alone_demands_a_certificate_but_logs_nobody_in() {
    let setup = Setup::new();
    let (folder, address) = (setup.folder.path(), &setup.client);
    cert(folder, &["issue", "--client", "--name", "root"]);
    let [root, nobody] = [Some("root"), None].map(|user| Client { folder, user });
    let key = json!({ "key": "YQ==" });
    let start = |more: &str| {
        let flags = format!("--listen-client-urls https://PORT {CLIENT_FILES} {more}");
        let node = setup.spawn(&etcd(&flags));
        wait_until("the node has a leader", || {
            std::net::TcpStream::connect(address).is_ok()
                && root.post(address, "/v3/kv/put", &key).unwrap()["code"] != 14
        });
        node
    };
    let node = start("");
    nobody.post(address, "/v3/kv/put", &key).unwrap_err();
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "secret" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        let answer = root.post(address, &format!("/v3/auth/{path}"), &body).unwrap();
        assert!(answer.get("error").is_none(), "{path}: {answer}");
    }
    let answer = root.post(address, "/v3/kv/range", &key).unwrap();
    assert_eq!(answer["message"], "etcdserver: user name is empty");
    drop(node);
    let _node = start("--client-cert-auth");
    assert_eq!(root.post(address, "/v3/kv/range", &key).unwrap()["count"], "1");
}

#[test]
fn a_data_directory_of_etcd_is_refused_and_not_changed() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].put("key", "value").unwrap();
    let setup = Setup::new();
    let save = format!("--socket {} snapshot save saved", cluster.nodes[0].socket().display());
    assert!(setup.spawn(&save).wait().success());
    let data = setup.folder.path().join("data");
    fs::create_dir_all(data.join("member/snap")).unwrap();
    fs::write(data.join("member/snap/db"), "data of etcd").unwrap();
    let restore = "snapshot restore saved --name a --initial-cluster a=PEER --data-dir data";
    let auto = etcd("--listen-client-urls https://PORT --auto-tls");
    for words in [&etcd(""), &auto, &etcd("--data-dir data/member"), NODE, restore] {
        let log = setup.refusal(words);
        assert!(log.contains("contains data of etcd") && log.contains("pgraft import"), "{log}");
    }
    for folder in [data.clone(), data.join("member")] {
        assert_eq!(fs::read_dir(folder).unwrap().count(), 1);
    }

    // Earlier versions started in such a directory. Their data must still open.
    assert!(cluster.nodes[0].stop());
    fs::create_dir_all(cluster.nodes[0].dir.join("member/wal")).unwrap();
    cluster.boot(0);
    cluster.leader();
    assert_eq!(cluster.nodes[0].get("key").unwrap().as_deref(), Some("value"));
    assert!(cluster.nodes[0].log().contains("also contains data of etcd"));
}

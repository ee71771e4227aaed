//! `pgraft import`, from a snapshot of etcd and from a server. `scripts/test etcd` uses a real one.

use serde_json::Value;

use crate::cluster::free_ports;
use crate::setup::{Process, Setup, etcd};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgraft");
const ROOT: &str = "--endpoints PORT --user root:secret";

/// Starts a node, and unpacks the files that `import/record` has made with etcd.
fn start(setup: &Setup) -> Process {
    let files = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/etcd/import/etcd.tar.xz");
    std::fs::copy(files, setup.path("etcd.tar.xz")).unwrap();
    setup.run("tar", "--extract --file etcd.tar.xz").unwrap();
    let node = setup.spawn(&etcd(""));
    setup.etcdctl("--endpoints PORT get k");
    node
}

fn import(setup: &Setup, words: &str) -> Result<String, String> {
    setup.run(PROGRAM, &format!("--socket data/pgraft.sock import {words}"))
}

fn pairs(setup: &Setup, login: &str) -> Value {
    let json = setup.etcdctl(&format!("{login} get / --prefix --write-out json"));
    serde_json::from_str::<Value>(&json).unwrap()["kvs"].take()
}

#[test]
fn a_snapshot_keeps_its_revisions_leases_and_users() {
    let setup = Setup::new();
    let node = start(&setup);
    let expected: Value =
        serde_json::from_slice(&std::fs::read(setup.path("keys.json")).unwrap()).unwrap();
    let revision = expected["header"]["revision"].as_i64().unwrap();
    // An earlier import, whose keys the later ones replace.
    import(&setup, "earlier.db").unwrap();
    for _ in 0..2 {
        let printed = import(&setup, "snapshot.db").unwrap();
        assert!(printed.contains("copied leases: 2, users: 3, roles: 1"), "{printed}");
        assert!(pairs(&setup, ROOT) == expected["kvs"]);
    }
    drop(node);
    let _node = setup.spawn(&etcd(""));
    let ann = |words| setup.run("etcdctl", &format!("--endpoints PORT --user ann:her {words}"));
    let put = setup.etcdctl(&format!("{ROOT} put /app/1 new --write-out json"));
    let now = serde_json::from_str::<Value>(&put).unwrap()["header"]["revision"].as_i64().unwrap();
    assert!(now > revision);
    assert_eq!(ann("get /app/1").unwrap(), "/app/1\nnew\n");
    assert!(ann("get /large").unwrap_err().contains("permission denied"));
    assert!(setup.run("etcdctl", "--endpoints PORT get /app/1").is_err());

    let lease = expected["kvs"].as_array().unwrap().iter().find_map(|it| it["lease"].as_i64());
    setup.etcdctl(&format!("{ROOT} lease revoke {:x}", lease.unwrap()));
    setup.etcdctl(&format!("{ROOT} compaction {now} --physical"));
    let count = |pairs: &Value| pairs.as_array().unwrap().len();
    assert_eq!(count(&pairs(&setup, ROOT)), count(&expected["kvs"]) - 1);
    assert!(import(&setup, "snapshot.db").unwrap_err().contains("keys already"));
}

#[test]
fn protected_keys_cannot_be_read_without_a_login_during_the_import() {
    let setup = Setup::new();
    let _node = start(&setup);
    let read = || setup.run("etcdctl", "--endpoints PORT get /app/1");
    std::thread::scope(|scope| {
        let importing = scope.spawn(|| import(&setup, "snapshot.db").unwrap());
        while !importing.is_finished() {
            assert_eq!(read().unwrap_or_default(), "");
        }
    });
    assert!(read().unwrap_err().contains("user name is empty"));
}

#[test]
fn a_damaged_file_changes_nothing() {
    let setup = Setup::new();
    let _node = start(&setup);
    let whole = std::fs::read(setup.path("snapshot.db")).unwrap();
    let mut changed = whole.clone();
    changed[whole.len() / 2] ^= 1;
    for (bytes, reason) in [
        (&changed[..], "wrong checksum"),
        (&whole[..whole.len() / 3], "it ends early"),
        (b"", "no snapshot of etcd"),
    ] {
        std::fs::write(setup.path("bad.db"), bytes).unwrap();
        let error = import(&setup, "bad.db").unwrap_err();
        assert!(error.contains("bad.db") && error.contains(reason), "{error}");
    }
    assert_eq!(pairs(&setup, "--endpoints PORT"), Value::Null);
}

#[test]
fn a_server_without_a_snapshot_of_etcd_is_read_with_encryption_and_a_login() {
    let (setup, ports) = (Setup::new(), free_ports(2));
    let _node = start(&setup);
    let [peer, client] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    let _source = setup.spawn(&format!(
        "etcd --listen-peer-urls http://{peer} --listen-client-urls https://{client} \
         --cert-file a.crt --key-file a.key --trusted-ca-file ca.crt"
    ));
    let tls = format!("--endpoints https://{client} --cacert ca.crt --cert a.crt --key a.key");
    setup.etcdctl(&format!("{tls} get k"));
    setup.run(PROGRAM, "--socket default.etcd/pgraft.sock import snapshot.db").unwrap();
    let login = format!("{tls} --user root --password secret");
    let expected = pairs(&setup, &login);
    for (words, remedy) in
        [(&*tls, "set --user"), (&format!("--from https://{client}"), "--cacert")]
    {
        let error = import(&setup, words).unwrap_err();
        assert!(error.contains(remedy), "{error}");
    }
    assert!(import(&setup, &login).unwrap().contains("Users and roles are not copied"));
    assert!(pairs(&setup, "--endpoints PORT") == expected);
}

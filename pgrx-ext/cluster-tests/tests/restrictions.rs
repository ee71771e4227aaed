//! Each setting that restricts access is obeyed, or the node does not start. Clients of etcd cannot
//! reach the grants and locks of SQL.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::io::{Read, Write};
use std::net::TcpStream;

use pgraft_cluster_tests::{Cluster, Installation, Server, Setting, free_ports, until};

/// Starts a server with a node that serves clients of etcd, and with these further settings.
fn start(installation: &Installation, more: &[Setting<'_>]) -> Server {
    let ports = free_ports(2);
    let [peer, client] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    let settings = [
        ("shared_preload_libraries", "pgraft"),
        ("pgraft.name", "a"),
        ("pgraft.listen_address", &peer),
        ("pgraft.initial_cluster", &format!("a={peer}")),
        ("pgraft.client_address", &client),
    ];
    let mut server = Server::create(installation, "a", &[&settings, more].concat());
    server.start(installation);
    server
}

#[test]
fn a_restriction_that_cannot_be_obeyed_stops_the_node() {
    let installation = Installation::default_major();
    let files =
        [("pgraft.cert_file", "a"), ("pgraft.key_file", "a"), ("pgraft.trusted_ca_file", "a")];
    for (setting, is_encrypted, message) in [
        (("pgraft.client_cert_auth", "onn"), false, "client_cert_auth is \"onn\", allowed are on"),
        (("pgraft.client_cert_auht", "on"), false, "write pgraft.client_cert_auth"),
        (("pgraft.peer_client_cert_auth", "on"), false, "cannot obey pgraft.peer_client_cert_auth"),
        (("pgraft.host_whitelist", "a.example"), false, "cannot obey pgraft.host_whitelist"),
        (("pgraft.listen_client_urls", "https://a:1"), false, "client_address is not encrypted"),
        (("pgraft.peer_cert_allowed_cn", "a"), true, "cannot obey pgraft.peer_cert_allowed_cn"),
    ] {
        let files: &[Setting<'_>] = if is_encrypted { &files } else { &[] };
        let mut server = start(&installation, &[&[setting], files].concat());
        server.wait_logged(message);
        server.wait_logged("The node is not started");
        server.connect().run("SELECT 1").unwrap();
        assert!(!server.data().join("pgraft/raft.db").exists(), "{setting:?}");
        server.stop();
        server.assert_never_crashed();
    }
}

#[test]
fn a_misspelled_guard_is_on_until_it_is_corrected() {
    let installation = Installation::default_major();
    for setting in [("pgraft.guard_commits", "onn"), ("pgraft.guard_commit", "on")] {
        let settings = [("shared_preload_libraries", "pgraft"), setting];
        let mut server = Server::create(&installation, "a", &settings);
        server.start(&installation);
        server.wait_logged("pgraft.guard_commits is on");
        let show = |name: &str| server.connect().one::<String>(&format!("SHOW {name}")).unwrap();
        assert_eq!(show("pgraft.guard_commits"), "on");
        for (name, value, guard) in
            [("work_mem", "5MB", "on"), ("pgraft.guard_commits", "off", "off")]
        {
            server.configure(&[(name, value)]);
            server.connect().run("SELECT pg_reload_conf()").unwrap();
            until("the settings are reloaded", || (show(name) == value).then_some(()));
            assert_eq!(show("pgraft.guard_commits"), guard);
        }
        server.stop();
        server.assert_never_crashed();
    }
}

/// Sends JSON to etcd's API, and returns the whole answer.
fn post(address: &str, path: &str, body: &str) -> String {
    let mut stream = until("the node serves clients of etcd", || TcpStream::connect(address).ok());
    let length = body.len();
    write!(stream, "POST /v3/{path} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn a_client_of_etcd_that_deletes_everything_leaves_grants_and_locks() {
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let settings = [("pgraft.client_address", &*address)];
    let cluster = Cluster::start_with(Installation::default_major(), 1, &settings);
    let mut sql = cluster.connect(0);
    sql.run("CREATE ROLE ann; SELECT pgraft_grant('ann', 'app/'), pgraft_lock('job', 60)").unwrap();
    sql.put("app/a", "1").unwrap();
    let lease: i64 = sql.one("SELECT lease FROM pgraft_get_leases()").unwrap();

    let all = r#"{"key":"AA==","range_end":"AA=="}"#;
    for (path, body, expected) in [
        ("kv/range", all, r#""count":"1""#),
        ("kv/deleterange", all, r#""deleted":"1""#),
        ("lease/revoke", &format!(r#"{{"ID":"{lease}"}}"#), "requested lease not found"),
    ] {
        let answer = post(&address, path, body);
        assert!(answer.contains(expected), "{answer}");
    }
    assert_eq!(sql.get("app/a").unwrap(), None);
    assert_eq!(sql.one::<i64>("SELECT count(*) FROM pgraft_get_grants()").unwrap(), 1);
    let other = cluster.connect(0).one::<Option<i64>>("SELECT pgraft_try_lock('job')");
    assert_eq!(other.unwrap(), None, "the lock is still held");
    cluster.assert_never_crashed();
}

//! Tests servers that start no node, but attach to a `pgraft node` with `pgraft.node_socket`.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::thread;

use pgraft_client::exchange::call_blocking;
use pgraft_client::report::Report;
use pgraft_client::rpc::{Answer, Failure, FailureKind, Op, Request, Response, body_length};
use pgraft_cluster_tests::{Cluster, Installation, Module, Node, Server, Sql, until};

fn nodes(installation: &Installation, size: usize) -> Vec<Node> {
    Node::cluster(installation, &installation.programs().join("pgraft"), size)
}

/// Starts a server that is attached to the node at `socket`.
fn attach(installation: &Installation, socket: &Path) -> (Server, Sql) {
    let socket = socket.to_str().unwrap();
    let settings = [("shared_preload_libraries", "pgraft"), ("pgraft.node_socket", socket)];
    let mut server = Server::create(installation, "attached", &settings);
    server.start(installation);
    let mut sql = server.connect();
    sql.run("CREATE EXTENSION pgraft").unwrap();
    (server, sql)
}

fn leads(sql: &mut Sql) -> bool {
    sql.one("SELECT pgraft_is_leader()").unwrap()
}

fn wait_for_state(sql: &mut Sql, state: &str) {
    until(&format!("the state is {state}"), || {
        let now: String = sql.one("SELECT state FROM pgraft_get_cluster_status()").unwrap();
        (now == state).then_some(())
    });
}

/// Waits until one of the sessions is on the leader, and returns its position.
fn leader(sessions: &mut [Sql]) -> usize {
    until("a server is the leader", || sessions.iter_mut().position(leads))
}

#[test]
fn sessions_share_the_cache_of_a_node_until_it_ends() {
    let installation = Installation::default_major();
    let mut node = nodes(&installation, 1).remove(0);
    node.start();
    let (server, mut sql) = attach(&installation, &node.socket());
    let mut other = server.connect();
    until("the node accepts a key", || sql.put("a", "old").ok());
    for session in [&mut sql, &mut other] {
        session
            .run("SET pgraft.read_consistency = lease; SET pgraft.request_timeout = '2s'")
            .unwrap();
    }
    // On a busy computer, the lease can end before the read.
    until("a session gets another one's answer from a frozen node, after a write", || {
        sql.get("a").and(other.get("b")).and(sql.put("c", "")).ok()?;
        node.suspend();
        let read = other.get("a");
        node.resume();
        read.ok().map(|value| assert_eq!(value.unwrap(), "old"))
    });
    node.end(libc::SIGKILL);
    assert_eq!(other.get("a").unwrap_err().code, "57P03", "although the lease has not ended");
    node.start();
    until("the node accepts a key again", || other.put("a", "new").ok());
    assert_eq!(until("it answers", || sql.get("a").ok()).unwrap(), "new");
    server.assert_never_crashed();
}

#[test]
fn the_functions_work_with_a_node_that_starts_later_and_restarts() {
    let installation = Installation::default_major();
    let mut node = nodes(&installation, 1).remove(0);
    let (server, mut sql) = attach(&installation, &node.socket());
    let failure = sql.refused("SELECT pgraft_kv_put('a', '0')");
    assert_eq!((&*failure.code, &*failure.message), ("57P03", "the pgraft node cannot be reached"));
    assert!(failure.detail.contains(node.socket().to_str().unwrap()), "{failure}");
    wait_for_state(&mut sql, "stopped");
    server.wait_logged("the attached node does not answer");

    node.start();
    until("the server leads", || leads(&mut sql).then_some(()));
    uses_all_kinds_of_functions(&mut sql);
    sql.run("LISTEN changes").unwrap();
    sql.run("SELECT pgraft_watch('w/', channel => 'changes')").unwrap();
    let token: i64 = sql.one("SELECT pgraft_lock('job', 6)").unwrap();
    assert_eq!(sql.one::<String>("SELECT server FROM pgraft.locks").unwrap(), "node1");

    node.end(libc::SIGKILL);
    assert!(!leads(&mut sql), "the node has ended");
    assert_eq!(sql.one::<i64>("SELECT pgraft_get_leader()").unwrap(), 0);
    assert_eq!(sql.refused("SELECT pgraft_kv_get('a')").code, "57P03");
    node.start();
    until("the server leads again", || leads(&mut sql).then_some(()));
    let renewals =
        "SELECT count(*) FROM pgraft_get_log(1, 100000) WHERE command ? 'lease_keep_alive'";
    let before: i64 = sql.one(renewals).unwrap();
    until("the lock is renewed", || (sql.one::<i64>(renewals).ok()? > before).then_some(()));
    assert_eq!(sql.one::<i64>("SELECT pgraft_lock('job', 6)").unwrap(), token);
    sql.put("w/1", "1").unwrap();
    assert!(until("a notification arrives", || sql.notifications().pop()).contains("w/1"));
    assert!(!server.data().join("pgraft/raft.db").exists(), "the server has started a node");
    server.assert_never_crashed();
}

fn uses_all_kinds_of_functions(sql: &mut Sql) {
    let module = Module::for_tests("example-counter").literal();
    sql.run(&format!("SELECT pgraft_machine_install('fruit', {module})")).unwrap();
    sql.run("INSERT INTO pgraft.kv (key, value) VALUES ('a', '1')").unwrap();
    for condition in [
        "pgraft_kv_get('a') = '1'",
        "pgraft_call('fruit', '{\"add\":\"apples\"}')::text = '1'",
        "pgraft_get_worker_state() = 'RUNNING'",
        "pgraft_get_leader() = 1 AND pgraft_get_term() > 0 AND pgraft_quorum_met()",
        "num_nodes = 1 AND state = 'leader' FROM pgraft_get_cluster_status()",
        "is_leader AND reachable AND lag = 0 FROM pgraft_get_nodes()",
        "last_index = (SELECT max(index) FROM pgraft_get_log(1, 1000)) FROM pgraft_log_get_stats()",
    ] {
        assert!(sql.one::<bool>(&format!("SELECT {condition}")).unwrap(), "{condition}");
    }
}

#[test]
fn leadership_ends_at_once_when_the_node_hands_over_or_hangs() {
    let installation = Installation::default_major();
    let mut nodes = nodes(&installation, 3);
    for node in &mut nodes {
        node.command.args(["--read-consistency", "stale"]);
        node.start();
    }
    let sockets: Vec<PathBuf> = nodes.iter().map(Node::socket).collect();
    let (_servers, mut sessions) = check_leadership(&installation, &nodes, &sockets);

    // The setting of the node does not make the reads of SQL stale.
    nodes[1..].iter_mut().for_each(|node| node.end(libc::SIGKILL));
    assert_eq!(sessions[0].refused("SELECT pgraft_kv_get('a')").code, "57P03");
    sessions[0].run("SET pgraft.read_consistency = 'stale'").unwrap();
    assert_eq!(sessions[0].get("a").unwrap().as_deref(), Some("1"));
}

/// Attaches a server to each of three nodes, and checks that never two of them are the leader.
fn check_leadership(
    installation: &Installation,
    nodes: &[Node],
    sockets: &[PathBuf],
) -> (Vec<Server>, Vec<Sql>) {
    let (servers, mut sessions): (Vec<_>, Vec<_>) =
        sockets.iter().map(|socket| attach(installation, socket)).unzip();
    until("the first node has a key", || sessions[0].put("a", "1").ok());
    for _ in 0..6 {
        let old = leader(&mut sessions);
        let new = (old + 1) % 3;
        let transfer = format!("SELECT pgraft_transfer_leadership({})", new + 1);
        until("leadership is transferred", || {
            let _refused_while_behind = sessions[old].run(&transfer);
            leads(&mut sessions[new]).then_some(())
        });
        assert!(!leads(&mut sessions[old]), "a copy of the old status was trusted");
    }

    let old = leader(&mut sessions);
    nodes[old].suspend();
    assert!(!leads(&mut sessions[old]), "the node hangs");
    wait_for_state(&mut sessions[old], "unknown");
    assert_ne!(leader(&mut sessions), old);
    nodes[old].resume();
    until("the old leader follows", || {
        assert!(!leads(&mut sessions[old]), "it has continued with its old role");
        (sessions[old].one::<i64>("SELECT pgraft_get_leader()").unwrap() > 0).then_some(())?;
        sessions[old].get("a").ok()
    });
    servers.iter().for_each(Server::assert_never_crashed);
    (servers, sessions)
}

#[test]
fn only_one_of_several_servers_of_a_node_is_the_leader() {
    let installation = Installation::default_major();
    let mut node = nodes(&installation, 1).remove(0);
    node.start();
    check_two_servers(&installation, &node.socket());
}

fn check_two_servers(installation: &Installation, socket: &Path) {
    let (mut first, mut one) = attach(installation, socket);
    until("the first server leads", || leads(&mut one).then_some(()));
    uses_all_kinds_of_functions(&mut one);
    let (second, mut two) = attach(installation, socket);
    second.wait_logged("another server uses the same node");
    assert!(!leads(&mut two));
    until("the first server still leads", || leads(&mut one).then_some(()));
    one.one::<i64>("SELECT pgraft_lock('job', 2)").unwrap();
    assert_eq!(two.one::<Option<i64>>("SELECT pgraft_try_lock('job')").unwrap(), None);
    first.kill();
    until("the second server leads", || leads(&mut two).then_some(()));
    two.one::<i64>("SELECT pgraft_lock('job')").unwrap();
}

#[test]
fn the_server_that_embeds_a_node_stays_its_only_leader() {
    let cluster = Cluster::start(1);
    let socket = cluster.servers[0].data().join("pgraft.sock");
    let (server, mut sql) = attach(&cluster.installation, &socket);
    server.wait_logged("another server uses the same node");
    sql.put("a", "1").unwrap();
    assert!(!leads(&mut sql));
    assert_eq!(cluster.leader(), 0);
}

#[test]
fn an_embedded_node_becomes_an_attached_one() {
    let mut cluster = Cluster::start(1);
    cluster.connect(0).put("a", "1").unwrap();
    cluster.servers[0].stop();
    let mut node =
        Node::new(&cluster.installation, &cluster.installation.programs().join("pgraft"));
    let (data, (host, port)) = (node.folder.join("data"), cluster.address(0));
    fs::rename(cluster.servers[0].data().join("pgraft"), &data).unwrap();
    node.command.args(["--name=node1", &format!("--listen-address={host}:{port}")]);
    node.command.arg(format!("--initial-cluster=node1={host}:{port}")).arg("--data-dir").arg(data);
    node.start();
    cluster.servers[0].configure(&[("pgraft.node_socket", node.socket().to_str().unwrap())]);
    cluster.start_server(0);
    cluster.leader();
    assert_eq!(cluster.connect(0).get("a").unwrap().as_deref(), Some("1"));
}

#[test]
fn a_node_with_version_1_of_the_protocol_works() {
    let installation = Installation::default_major();
    check_older_nodes(&installation, &installation.programs().join("pgraft"), as_version_1);
}

#[test]
#[ignore = "needs the programs of the last release; scripts/test upgrade runs it"]
fn rolling_upgrade_of_servers_before_their_nodes() {
    let installation = Installation::default_major();
    let release = PathBuf::from(std::env::var_os("PGRAFT_RELEASE").expect("PGRAFT_RELEASE is set"));
    // The servers' account may not be able to read the folder of the release.
    let copy = Node::new(&installation, Path::new("pgraft"));
    for program in ["pgraft", "pgraft-compile"] {
        fs::copy(release.join(program), copy.folder.join(program)).unwrap();
    }
    check_older_nodes(&installation, &copy.folder.join("pgraft"), Node::socket);
}

fn check_older_nodes(installation: &Installation, program: &Path, socket: fn(&Node) -> PathBuf) {
    let mut nodes = Node::cluster(installation, program, 3);
    nodes.iter_mut().for_each(Node::start);
    let sockets: Vec<PathBuf> = nodes.iter().map(socket).collect();
    let (servers, mut sessions) = check_leadership(installation, &nodes, &sockets);
    sessions[0].run("SET pgraft.read_consistency = 'lease'").unwrap();
    assert_eq!(sessions[0].get("a").unwrap().as_deref(), Some("1"));
    sessions[0]
        .run("CREATE ROLE app; SELECT pgraft_grant('app', 'a', 'write'); SET ROLE app")
        .unwrap();
    for value in ["2", "3"] {
        sessions[0].put("a", value).unwrap();
        assert_eq!(sessions[0].get("a").unwrap().unwrap(), value);
    }
    sessions[0].run("RESET ROLE").unwrap();
    let has_version_1 = sockets[0] != nodes[0].socket();
    if has_version_1 {
        assert_eq!(sessions[0].refused("SELECT pgraft_rejoin()").code, "0A000");
        servers[0].wait_logged("the attached node has an older version");
    }
    drop((servers, nodes));
    let mut node = Node::cluster(installation, program, 1).remove(0);
    node.start();
    check_two_servers(installation, &socket(&node));
}

/// Returns another socket for the node, at which it behaves like one of version 1.
fn as_version_1(node: &Node) -> PathBuf {
    let (path, real) = (node.folder.join("old.sock"), node.socket());
    let listener = UnixListener::bind(&path).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let real = real.clone();
            thread::spawn(move || translate(client, &real));
        }
    });
    path
}

fn translate(mut client: UnixStream, node: &Path) -> Option<()> {
    let node = UnixStream::connect(node).ok()?;
    loop {
        let mut header = [0; 4];
        client.read_exact(&mut header).ok()?;
        let mut body = vec![0; body_length(header).unwrap()];
        client.read_exact(&mut body).ok()?;
        let request = Request::decode(&body).unwrap();
        let response = if request.op.version() > 1 {
            let why = "frame is malformed: unknown operation";
            Response { id: 0, answer: Answer::Failed(Failure::new(FailureKind::BadRequest, why)) }
        } else {
            let answer = match call_blocking(&node, &request).ok()? {
                answer @ Answer::Json(_) if request.op == Op::Status => {
                    let report = Report { lease_us: None, ..answer.into_report().unwrap() };
                    Answer::Status(Box::new(report))
                }
                answer => answer,
            };
            Response { id: request.id, answer }
        };
        client.write_all(&response.encode()).ok()?;
    }
}

#[test]
fn a_node_of_another_user_admits_only_the_members_of_its_group() {
    let installation = Installation::default_major();
    let mut node = nodes(&installation, 1).remove(0);
    let (shared, servers) = (node.folder.join("shared.sock"), fs::metadata(&node.folder).unwrap());
    // Only root can start the node as another user.
    let is_root = fs::metadata("/proc/self").unwrap().uid() == 0;
    let other = servers.uid() + 1;
    if is_root {
        let mut chown = std::process::Command::new("chown");
        assert!(
            chown.args(["-R", &other.to_string()]).arg(&node.folder).status().unwrap().success()
        );
        node.command.uid(other).gid(other);
    } else {
        pgraft_servers::report_skip("a node of another user needs root");
    }
    node.command.arg("--shared-socket").arg(&shared);
    node.start();
    let (server, mut sql) = attach(&installation, &shared);
    if is_root {
        server.wait_logged("Permission denied");
        let failure = sql.refused("SELECT pgraft_kv_get('a')");
        assert!(failure.hint.contains("add the user of PostgreSQL to its group"), "{failure}");
        node.end(libc::SIGKILL);
        node.command.gid(servers.gid());
        node.start();
    }
    until("the server writes a key", || sql.put("a", "1").ok());
    until("the server leads", || leads(&mut sql).then_some(()));
    assert_eq!(fs::metadata(&shared).unwrap().mode() & 0o777, 0o660);
    assert_eq!(fs::metadata(node.socket()).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn settings_of_an_embedded_node_are_reported() {
    let installation = Installation::default_major();
    let settings = [
        ("shared_preload_libraries", "pgraft"),
        ("pgraft.node_socket", "../none.sock"),
        ("pgraft.name", "node1"),
        ("pgraft.client_cert_auth", "on"),
    ];
    let mut server = Server::create(&installation, "attached", &settings);
    server.start(&installation);
    server.wait_logged("pgraft.name has no effect");
    server.wait_logged("pgraft.client_cert_auth has no effect");
    assert!(!server.log().contains("pgraft.listen_address has no effect"));
}

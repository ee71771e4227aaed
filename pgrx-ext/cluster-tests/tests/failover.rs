//! Tests the SQL objects for automatic failover.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;

use pgraft_cluster_tests::{Cluster, Fenced, Installation, Module, Node, Server, Sql};
use pgraft_cluster_tests::{Identity, free_ports, until};
use pgraft_run_types::control::{FOLDER, socket_in};

const CHANGES: [&str; 5] = [
    "pgraft_switchover()",
    "pgraft_failover_pause()",
    "pgraft_failover_resume()",
    "pgraft_failover_role('node2', 'copy')",
    "pgraft_failover_prefer('node2')",
];

#[test]
fn without_pgraft_run_there_are_no_servers() {
    let cluster = Cluster::start(1);
    let mut sql = cluster.connect(0);
    sql.run("SET ROLE pg_monitor").unwrap();
    assert!(sql.rows("SELECT FROM pgraft.servers").unwrap().is_empty());
    assert!(sql.one::<bool>("SELECT pgraft_failover_status() IS NULL").unwrap());
    for change in CHANGES {
        assert_eq!(sql.refused(&format!("SET ROLE pg_monitor; SELECT {change}")).code, "42501");
        let failure = sql.refused(&format!("SET ROLE pgraft_admin; SELECT {change}"));
        assert!(failure.code == "55000" && failure.hint.contains("pgraft run"), "{failure}");
    }
    assert_eq!(sql.refused("SET ROLE pgraft_writer; TABLE pgraft.servers").code, "42501");
    sql.run("RESET ROLE").unwrap();
    assert_eq!(sql.refused("SELECT pgraft_failover_role('node2', 'king')").code, "22023");
    assert_eq!(sql.refused("SELECT pgraft_failover_role(NULL, 'copy')").code, "22004");
    the_machine_cannot_be_changed(&mut sql);
}

fn the_machine_cannot_be_changed(sql: &mut Sql) {
    let module = Module::for_tests("example-counter").literal();
    for (function, arguments) in [
        ("call", "'{}'::jsonb"),
        ("call", "''::bytea"),
        ("machine_install", &module),
        ("machine_upgrade", &module),
        ("machine_upgrade", "keep_copy => true"),
        ("machine_upgrade", r#"limits => '{"total_bytes": 1}'"#),
        ("machine_rollback", ""),
        ("machine_drop_copy", ""),
        ("machine_limits", r#"'{"total_bytes": 1}'"#),
        ("machine_remove", ""),
    ] {
        let arguments = format!("'pgraft-failover', {arguments}");
        let call = format!("SELECT pgraft_{function}({})", arguments.trim_end_matches(", "));
        let failure = sql.refused(&call);
        assert!(failure.message.starts_with("only pgraft run can"), "{function}: {failure}");
    }
}

#[test]
fn a_wait_for_pgraft_run_can_be_canceled() {
    let installation = Installation::default_major();
    let server = Server::create(&installation, "server", &[("shared_preload_libraries", "pgraft")]);
    let folder = server.socket_folder();
    server.configure(&[("pgraft.node_socket", folder.join("pgraft.sock").to_str().unwrap())]);
    let _supervisor = Fenced::start(&installation, &server, true);
    let mut sql = server.connect();
    sql.run("CREATE EXTENSION pgraft").unwrap();
    assert_eq!(sql.refused("SELECT pgraft_switchover()").code, "57P03");
    server.wait_logged("LOG:  pgraft: waiting for the node");

    installation.folder(&folder.join(FOLDER));
    let listener = UnixListener::bind(socket_in(folder)).unwrap();
    fs::set_permissions(socket_in(folder), fs::Permissions::from_mode(0o666)).unwrap();
    // Without an answer, the statement is canceled.
    let code_of = |statement: &str, answer: Option<&str>| {
        let mut sql = server.connect();
        sql.run("SET pgraft.request_timeout = '1h'").unwrap();
        let (cancel, listener) = (sql.canceler(), &listener);
        std::thread::scope(|threads| {
            let _open_connection = threads.spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).read_line(&mut String::new()).unwrap();
                match answer {
                    Some(answer) => stream.write_all(answer.as_bytes()).unwrap(),
                    None => cancel(),
                }
                answer.is_none().then_some(stream)
            });
            sql.refused(statement).code
        })
    };
    assert_eq!(code_of("TABLE pgraft.servers", Some("")), "57P03");
    assert_eq!(code_of("SELECT pgraft_switchover()", Some("")), "40003");
    assert_eq!(code_of("SELECT pgraft_switchover()", Some("{\"refused\":\"no\"}\n")), "55000");
    assert_eq!(code_of("TABLE pgraft.servers", None), "57014");
    assert_eq!(code_of("SELECT pgraft_switchover()", None), "40003");
    let failure = sql.refused("SET pgraft.request_timeout = '50ms'; TABLE pgraft.servers");
    assert_eq!(failure.message, "no answer from pgraft run within 50 ms");
}

/// A server under `pgraft run`.
struct Member {
    node: Node,
}

impl Member {
    fn start_all(installation: &Installation) -> Vec<Member> {
        let ports = free_ports(6);
        let start = |(identity, gate): (&Identity, &u16)| {
            let mut node = Node::member(installation, "pgraft".as_ref(), "run", identity);
            let Node { command, folder, .. } = &mut node;
            command.args(["--gate-address", &format!("127.0.0.1:{gate}")]);
            command.args(["--failover-after", "30s", "--init-command"]);
            command.arg("initdb --auth=trust --username=postgres --no-sync --wal-segsize=1");
            command.arg("--pgdata").arg(folder.join("pgdata")).env("PGUSER", "postgres");
            command.args(["--", "-c", "listen_addresses=", "-c", "shared_buffers=16MB", "-k"]);
            command.arg(folder);
            node.start();
            Member { node }
        };
        Identity::on_loopback(&ports[..3]).iter().zip(&ports[3..]).map(start).collect()
    }

    /// Waits until a query returns this text.
    fn wait_for(&self, query: &str, expected: &str) -> Sql {
        let folder = self.node.folder.display();
        until(&format!("{query} is {expected}, see {folder}"), || {
            let mut sql = Sql::connect_to(&format!("host={folder} user=postgres")).ok()?;
            (sql.one::<Option<String>>(query).ok()?? == expected).then_some(sql)
        })
    }
}

#[test]
fn sql_shows_and_controls_a_failover_cluster() {
    let installation = Installation::default_major();
    let members = Member::start_all(&installation);
    let mut sql = members[0].wait_for("SELECT pg_is_in_recovery()::text", "false");
    sql.run("CREATE EXTENSION pgraft").unwrap();
    let servers =
        "SELECT string_agg(concat_ws(' ', name, role, CASE WHEN NOT voter THEN 'copy' END,
            CASE WHEN preferred THEN 'preferred' END), ', ' ORDER BY id)
        FROM pgraft.servers WHERE open AND running AND NOT blank AND position > '0/0'";
    let mut standby = members[2].wait_for(servers, "node1 primary, node2 standby, node3 standby");
    let paused = "SELECT pgraft_failover_status()->>'paused'";
    standby.run("SET ROLE pgraft_admin; SET pgraft.request_timeout = '1min'").unwrap();
    standby.run("SELECT pgraft_failover_pause()").unwrap();
    members[0].wait_for(paused, "true");
    standby.run("SELECT pgraft_failover_resume()").unwrap();
    members[0].wait_for(paused, "false");
    let failure = standby.refused("SELECT pgraft_switchover('nobody')");
    assert!(failure.code == "55000" && failure.message.contains("nobody"), "{failure}");

    sql.run("SELECT pgraft_watch('app/'), pgraft_lock('job')").unwrap();
    assert_eq!(standby.one::<String>("SELECT pgraft_switchover('node2')").unwrap(), "node2");
    let mut sql = members[1].wait_for(servers, "node1 standby, node2 primary, node3 standby");
    members[1]
        .wait_for("SELECT (min(timeline) > 1 AND max(lag) = 0)::text FROM pgraft.servers", "true");
    // Locks and notifications work on a server that was promoted.
    sql.run("LISTEN changes").unwrap();
    sql.run("SELECT pgraft_watch('app/', channel => 'changes'), pgraft_lock('job')").unwrap();
    sql.put("app/key", "value").unwrap();
    until("a notification arrives", || sql.notifications().pop());

    standby.run("SELECT pgraft_failover_role('node3', 'copy')").unwrap();
    standby.run("SELECT pgraft_failover_prefer('node1')").unwrap();
    members[1].wait_for(servers, "node1 standby preferred, node2 primary, node3 standby copy");
    the_machine_cannot_be_changed(&mut sql);
    for member in &members {
        let log = member.node.log();
        assert_eq!(log.lines().find(|line| line.contains("WARNING:  pgraft")), None);
    }
}

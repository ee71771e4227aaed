//! Tests `pgraft failover` with a control socket of the test, and the refusals of `pgraft run`
//! that need no PostgreSQL.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::fd::FromRawFd;
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::ptr::{null, null_mut};
use std::sync::mpsc::{Receiver, channel};

use pgraft_failover::{Epoch, Lsn, Timeline};
use pgraft_run_types::config;
use pgraft_run_types::control::{self, Request, Response};
use pgraft_run_types::status::{
    HealthStatus, MembershipStatus, Overview, ProcessStatus, Role, ServerStatus, WalStatus,
};
use serde_json::json;

use crate::cluster::{Cluster, Node, free_ports};
use crate::commands::{as_json, assert_fails, command, output};
use crate::snapshots::pgraft;

fn overview() -> Overview {
    let server = |id: u64, role, lag_bytes: Option<u64>| ServerStatus {
        id,
        name: format!("node{id}"),
        role,
        running: true,
        open: true,
        membership: MembershipStatus { voter: true, ..MembershipStatus::default() },
        health: HealthStatus { fit: true, ..HealthStatus::default() },
        wal: WalStatus {
            timeline: Some(Timeline(3)),
            flush_lsn: Some(Lsn(0x1_016B_3748)),
            lag_bytes,
            ..WalStatus::default()
        },
        process: ProcessStatus {
            pgraft_version: Some(pgraft_version::NUMBER.to_owned()),
            ..ProcessStatus::default()
        },
        ..ServerStatus::default()
    };
    let (name, note) = ("a-longer-name".to_owned(), "40 % copied".to_owned());
    let copy = ServerStatus {
        id: 10,
        name,
        role: Role::Copying,
        note,
        health: HealthStatus { blank: true, ..HealthStatus::default() },
        ..ServerStatus::default()
    };
    let preferred = ServerStatus {
        membership: MembershipStatus {
            preferred: true,
            ..server(2, Role::Standby, Some(20 << 20)).membership
        },
        ..server(2, Role::Standby, Some(20 << 20))
    };
    Overview {
        epoch: Epoch(2),
        primary: Some("node1".to_owned()),
        standbys_needed: 1,
        failover_after_ms: 1500,
        servers: vec![server(1, Role::Primary, Some(0)), preferred, copy],
        ..Overview::default()
    }
}

/// Only `port` differs, node3 is silent, and node2 would not start again.
fn settings(request: &config::ConfigRequest) -> Response {
    let row = |name: &str, server: &str, value: &str, source: &str| {
        let [name, server, value, source] = [name, server, value, source].map(str::to_owned);
        config::Difference { name, server, value, source, pending_restart: false }
    };
    let rows = |name, a, b| vec![row(name, "node1", a, "a"), row(name, "node2", b, "a")];
    let mut differences = rows("port", "1", "2");
    differences.push(row("restart", "node2", "would fail", "a library is missing"));
    differences.push(row("version", "node3", "", "it is silent"));
    let config::ConfigRequest::Values(name) = request else {
        return Response::Data(json!(differences));
    };
    let values = match name.as_str() {
        "work_mem" => rows("work_mem", "16MB", "16MB"),
        "port" => rows("port", "1", "2"),
        "of_old_release" => return Response::Refused("unknown message".to_owned()),
        "while_it_stops" => return Response::Refused("it stops".to_owned()),
        _ => Vec::new(),
    };
    Response::Data(json!(config::Comparison { values, differences }))
}

/// Answers in place of `pgraft run`, and reports each request.
fn control_socket(node: &Node, overview: Overview) -> Receiver<Request> {
    std::fs::create_dir_all(node.dir.join(control::FOLDER)).unwrap();
    let socket = UnixListener::bind(control::socket_in(&node.dir)).unwrap();
    let (report, requests) = channel();
    std::thread::spawn(move || {
        for mut stream in socket.incoming().map(Result::unwrap) {
            let line = BufReader::new(&stream).lines().next().unwrap().unwrap();
            let request: Request = serde_json::from_str(&line).unwrap();
            report.send(request.clone()).unwrap();
            let response = match request {
                Request::Servers => Response::Servers(overview.clone()),
                Request::Force { lose_commits: false, .. } => Response::Refused("8 kB".to_owned()),
                Request::Abandon => continue,
                Request::Begin(..) => Response::Data(json!({ "message": "8 kB", "consent": 7 })),
                Request::Config(request) => settings(&request),
                _ => Response::Done { message: "done".to_owned(), name: Some("b".to_owned()) },
            };
            writeln!(stream, "{}", json!(response)).unwrap();
        }
    });
    requests
}

/// The keyboard of a new terminal, and its side for a program.
#[expect(unsafe_code, reason = "the standard library opens no terminals")]
fn terminal() -> [File; 2] {
    let (mut keyboard, mut input) = (0, 0);
    // SAFETY: The pointers are valid or may be null, and nothing else owns the new descriptors.
    unsafe {
        assert_eq!(libc::openpty(&raw mut keyboard, &raw mut input, null_mut(), null(), null()), 0);
        [File::from_raw_fd(keyboard), File::from_raw_fd(input)]
    }
}

#[test]
fn at_a_terminal_abandon_shows_its_losses_and_asks_first() {
    let cluster = Cluster::assemble(1, &[]);
    let node = &cluster.nodes[0];
    let requests = control_socket(node, overview());
    for (answer, agrees) in [("", false), ("no", false), ("y", true)] {
        let [mut keyboard, input] = terminal();
        writeln!(keyboard, "{answer}").unwrap();
        let done = command(node, "failover abandon").stdin(input).output().unwrap();
        assert!(done.stderr.starts_with(b"8 kB\ncontinue?"), "{done:?}");
        assert_eq!(done.status.success(), agrees);
        let mut expected = vec![Request::Begin(Request::CheckAbandon.into(), json!(null))];
        expected.extend(agrees.then(|| Request::Begin(Request::Abandon.into(), json!(7))));
        assert_eq!(Vec::from_iter(requests.try_iter()), expected);
    }
}

#[test]
fn each_command_sends_its_request_and_prints_the_answer() {
    let cluster = Cluster::assemble(1, &[]);
    let node = &cluster.nodes[0];
    let requests = control_socket(node, overview());
    let name = || "b".to_owned();
    for (line, request) in [
        ("switch", Request::Switch { to: None, wait: true }),
        ("switch b", Request::Switch { to: Some(name()), wait: true }),
        ("pause", Request::Pause),
        ("resume", Request::Resume),
        ("role b voter", Request::Role { name: name(), is_voter: true }),
        ("reinit b", Request::Reinit("b".to_owned())),
        ("release", Request::Release),
        ("role b copy", Request::Role { name: name(), is_voter: false }),
        ("prefer", Request::Prefer(None)),
        ("prefer b", Request::Prefer(Some(name()))),
        ("force b --lose-commits", Request::Force { name: name(), lose_commits: true }),
    ] {
        assert_eq!(output(node, &format!("failover {line}")).trim_end(), "done");
        assert_eq!(requests.iter().find(|it| *it != Request::Servers), Some(request));
    }
    assert_eq!(as_json(node, "failover switch"), json!({ "message": "done", "name": "b" }));
    assert_eq!(as_json(node, "failover status"), json!(overview()));
    assert_eq!(
        output(node, "failover status").trim_end(),
        "\
primary          node1
epoch            2
standbys needed  1
failover         after 1.5s

id  name           role     open  voter  timeline  position   lag      note
1   node1          primary  yes   yes    3         1/16B3748  0 bytes
2   node2          standby  yes   yes    3         1/16B3748  20 MB    preferred
10  a-longer-name  copying  no    no     -         -          -        blank; 40 % copied"
    );
    assert_fails(node, "failover force b", 1, "pgraft: 8 kB");
    assert_fails(node, "failover abandon", 1, "ended before it answered. The request may still");
    assert_fails(node, "failover role b witness", 2, "voter, copy");
}

#[test]
fn the_values_of_a_named_setting_are_shown_although_the_servers_agree() {
    let cluster = Cluster::assemble(1, &[]);
    let node = &cluster.nodes[0];
    let requests = control_socket(node, overview());
    assert_eq!(
        output(node, "config show --diff work_mem").trim_end(),
        "\
setting   server  value  restart  source
work_mem  node1   16MB            a
work_mem  node2   16MB            a
these servers have the same value, and no restart is pending for it
node2: a restart would fail: a library is missing
node3: it is silent"
    );
    assert_eq!(requests.try_iter().count(), 1, "a second round could get other answers");
    for (name, words, rows) in [
        ("work_mem", "the same value", 1),
        ("port", "node2   2", 3),
        ("of_old_release", "no difference was found", 1),
    ] {
        let command = format!("config show --diff {name}");
        let (text, list) = (output(node, &command), as_json(node, &command));
        assert!(text.contains(words) && text.contains("node3: it is silent"), "{text}");
        assert_eq!(text.contains("same"), name == "work_mem", "{text}");
        assert!(list[rows - 1]["server"] == "node3" && list[rows].is_null(), "{list}");
    }
    assert_fails(node, "config show --diff wrok_mem", 1, "no server reports");
    assert_fails(node, "config show --diff while_it_stops", 1, "it stops");
}

#[test]
fn the_status_notes_versions_that_differ() {
    let mixed_versions = Some("1.0.0 on node2; 1.1.0 on node1".to_owned());
    let mut of_old_release = overview();
    of_old_release.servers.iter_mut().for_each(|it| it.process.pgraft_version = None);
    for (overview, words) in [
        (Overview { mixed_versions, ..overview() }, "differ: 1.0.0 on node2; 1.1.0 on node1"),
        (of_old_release, "its server runs 1.0.0"),
    ] {
        let cluster = Cluster::assemble(1, &[]);
        let _requests = control_socket(&cluster.nodes[0], overview);
        let text = output(&cluster.nodes[0], "failover status");
        assert!(text.lines().any(|it| it.starts_with("versions") && it.ends_with(words)), "{text}");
    }
}

#[test]
fn the_status_notes_a_late_archiver_and_a_standby_that_catches_up() {
    for (seconds, catches_up) in [(2, false), (67, true)] {
        let (cluster, mut overview) = (Cluster::assemble(1, &[]), overview());
        overview.servers[0].archiver.delay_seconds = seconds;
        overview.servers[1].wal.catches_up = catches_up;
        let _requests = control_socket(&cluster.nodes[0], overview);
        let text = output(&cluster.nodes[0], "failover status");
        for note in [&format!("WAL has waited {seconds} s for the archiver"), "it catches up"] {
            assert_eq!(text.contains(note), catches_up, "{text}");
        }
    }
}

#[test]
fn the_program_shows_its_version_and_its_commit() {
    let (number, commit) = (pgraft_version::NUMBER, pgraft_version::commit());
    let printed = |words: &[&str]| pgraft(words).unwrap().trim_end().to_owned();
    assert_eq!(printed(&["-V"]), format!("pgraft {number}"));
    let long = printed(&["--version"]);
    // The checkout may be edited meanwhile.
    let beginning = format!("pgraft {number} (commit {}", commit.trim_end_matches('+'));
    assert!(long.starts_with(&beginning), "{long}");
    let as_etcd = printed(&["etcd", "--version"]);
    assert!(as_etcd.starts_with(&format!("pgraft {number}\netcd Version: 3.")), "{as_etcd}");
}

#[test]
fn the_status_waits_for_the_program_and_for_a_primary() {
    let cluster = Cluster::assemble(1, &[]);
    let node = &cluster.nodes[0];
    let socket = format!("--socket={}", node.socket().display());
    let status = |flags: [&str; 2]| pgraft(&[&socket, "failover", "status", flags[0], flags[1]]);
    let error = status(["--wait=running", "--timeout=0.3s"]).unwrap_err();
    assert!(error.contains("after waiting for 300ms: no `pgraft run` listens"), "{error}");
    std::fs::create_dir_all(node.dir.join(control::FOLDER)).unwrap();
    let listener = UnixListener::bind(control::socket_in(&node.dir)).unwrap();
    std::thread::spawn(move || {
        for (number, mut stream) in listener.incoming().map(Result::unwrap).enumerate() {
            BufReader::new(&stream).lines().next();
            let problem = (number < 4).then(|| "not founded".to_owned());
            let awaited = Some(Vec::from_iter((number < 7).then(|| "node3".to_owned())));
            let response = Response::Servers(Overview { problem, awaited, ..overview() });
            writeln!(stream, "{}", json!(response)).unwrap();
        }
    });
    assert!(status(["--wait=running", "--json"]).unwrap().contains("not founded"));
    assert!(status(["--wait", "--timeout=0"]).unwrap_err().contains("not founded"));
    assert!(!status(["--wait", "--json"]).unwrap().contains("not founded"));
    assert!(status(["--wait=all", "--timeout=0"]).unwrap_err().contains("not ready: node3"));
    assert!(!status(["--wait=all", "--json"]).unwrap().contains("node3"));
}

#[test]
fn without_pgraft_run_the_error_says_where_to_ask() {
    let mut cluster = Cluster::assemble(1, &[]);
    assert_fails(&cluster.nodes[0], "failover status", 1, "no `pgraft run` listens at");
    let (folder, mut bare) =
        (tempfile::tempdir().unwrap(), Command::new(env!("CARGO_BIN_EXE_pgraft")));
    bare.args(["failover", "status"]).env_remove("PGRAFT_SOCKET").current_dir(&folder);
    let error = String::from_utf8(bare.output().unwrap().stderr).unwrap();
    assert!(error.contains("has no pgraft.sock; set PGRAFT_SOCKET"), "{error}");
    cluster.boot(0);
    cluster.leader();
    assert_fails(&cluster.nodes[0], "failover pause", 1, "it may be a witness");
}

#[test]
fn a_refused_start_creates_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let used = TcpListener::bind("127.0.0.1:0").unwrap();
    let used = used.local_addr().unwrap();
    let ports = free_ports(2);
    let [free, gate] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    let (pgdata, missing) = (format!("--pgdata {}", path("pg")), path("missing"));
    let valid = format!("{pgdata} --listen-address {free}");
    let certificates = ["cert", "key", "trusted-ca"].map(|it| format!("--{it}-file {missing}"));
    for (flags, message) in [
        (format!("--listen-address {free}"), "with --pgdata"),
        (format!("{valid} --failover-after 11min"), "allowed are 1000 to 600000 ms"),
        (format!("{valid} --gate-address here"), "setting gate_address is \"here\""),
        (
            format!("{valid} --gate-address {gate} --http-address {used}"),
            "(setting http_address): Address already",
        ),
        (format!("{pgdata} --listen-address {used}"), "(setting listen_address): Address already"),
        (format!("{valid} --gate-address {gate} {}", certificates.join(" ")), &*missing),
    ] {
        let line = format!("run --name a --initial-cluster a={free} --data-dir {}", path("node"));
        for line in [format!("{line} {flags}"), format!("{line} {flags} --check")] {
            let error = pgraft(&line.split(' ').collect::<Vec<_>>()).unwrap_err();
            assert!(error.contains(message), "{line}: {error}");
        }
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "{flags}");
    }
}

#[test]
fn a_missing_setting_is_named_with_its_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let error = pgraft(&["run", "--config", path]).unwrap_err();
    assert!(error.contains(&format!("name is missing; add it to {path}")), "{error}");
}

#[test]
fn the_help_sets_the_commands_apart_that_lose_commits() {
    let help = pgraft(&["failover", "--help"]).unwrap();
    let (safe, losing) = help.split_once("Commands that can lose commits").unwrap();
    assert!(safe.contains("\n  reinit ") && losing.contains("\n  force "), "{help}");
}

#[test]
fn pgraft_node_refuses_the_settings_of_pgraft_run() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "pgdata = '/somewhere'").unwrap();
    let error = pgraft(&["node", "--config", file.path().to_str().unwrap()]).unwrap_err();
    assert!(error.contains("unknown field `pgdata`"), "{error}");
    let error = pgraft(&["node", "--pgdata", "/somewhere"]).unwrap_err();
    assert!(error.contains("unexpected argument '--pgdata'"), "{error}");
}

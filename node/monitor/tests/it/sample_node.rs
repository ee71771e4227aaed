//! Serves the pages of a node that answers with prepared JSON, at a free port.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixListener;

use axum::response::Html;
use axum::routing::get;
use pgraft_client::report::Report;
use pgraft_monitor::{Measurements, Node, Question, RequestKind, routes};
use pgraft_run_types::Epoch;
use pgraft_run_types::control::{self, Request, Response};
use pgraft_run_types::status::{
    HealthStatus, MembershipStatus, Overview, Role, ServerStatus, StandbyLag, WalStatus,
};
use serde_json::{Value, json};

const PAGE: &str = include_str!("../../src/page.html");
/// The status page with a script that uses its mouse and keyboard functions.
const INTERACTION: &str =
    concat!(include_str!("../../src/page.html"), include_str!("interaction.html"));

/// The answers of the node. `None`: the node is starting.
#[derive(Clone, Debug)]
pub(crate) struct SampleNode(pub(crate) Option<SampleReports>);

#[derive(Clone, Debug)]
pub(crate) struct SampleReports {
    pub(crate) status: Value,
    pub(crate) leader_status: Value,
    pub(crate) machines: Value,
}

impl Node for SampleNode {
    async fn report(&self, question: Question) -> Option<Report> {
        let answers = self.0.as_ref()?;
        let answer = match question {
            Question::Status => &answers.status,
            Question::LeaderStatus => &answers.leader_status,
        };
        Some(serde_json::from_value(answer.clone()).unwrap())
    }

    async fn machines(&self) -> Option<String> {
        Some(self.0.as_ref()?.machines.to_string())
    }
}

fn member(id: u64, leads: bool) -> Value {
    let other = id != 1;
    json!({
        "id": id, "name": format!("node{id}"), "address": format!("10.0.1.1{id}:7001"),
        "role": "voter", "leader": id == 1, "match_index": leads.then_some(20_000 - 7 * (id - 1)),
        "connected": other.then_some(true), "encrypted": other.then_some(true),
        "received_bytes": other.then_some(9000), "dropped_messages": other.then_some(0),
        "sent_bytes": other.then_some(40_000), "round_trip_us": other.then_some(350),
    })
}

impl SampleNode {
    /// The leader of three nodes.
    pub(crate) fn leader() -> SampleNode {
        let status = json!({
            "node_id": 1, "state": "leader", "term": 7, "leader_id": 1, "commit_index": 20_000,
            "applied_index": 20_000, "last_index": 20_000, "first_index": 15_001,
            "elections_started": 2, "leader_changes": 3, "snapshots_sent": 1,
            "snapshots_failed": 0, "snapshots_received": 0, "now_ms": 1_800_000_000_000_u64,
            "used_bytes": 50_000_000, "quota_bytes": 8_000_000_000_u64, "no_space": false,
            "encryption": "required", "certificate_expires": 1_830_000_000,
            "members": [member(1, true), member(2, true), member(3, true)],
        });
        let machine = |name: &str, rows: u64, bytes: u64| {
            json!({
                "name": name, "version": "1.0.0", "state": "running", "rows": rows, "bytes": bytes,
                "last_failure": "",
            })
        };
        let machines = json!([machine("kv", 18_234, 5_234_567), machine("membership", 3, 310)]);
        SampleNode(Some(SampleReports { leader_status: status.clone(), status, machines }))
    }

    /// The same cluster without node 3.
    pub(crate) fn leader_without_node3() -> SampleNode {
        let mut node = SampleNode::leader();
        let answers = node.0.as_mut().unwrap();
        answers.status["members"][2]["connected"] = false.into();
        node
    }

    /// Node 1, which cannot reach the others.
    pub(crate) fn alone() -> SampleNode {
        let mut node = SampleNode::leader_without_node3();
        let status = &mut node.0.as_mut().unwrap().status;
        status["members"][1]["connected"] = false.into();
        status["state"] = "candidate".into();
        status["leader_id"] = 0.into();
        node
    }
}

/// Three servers of `pgraft run`. Node 2 is the primary.
pub(crate) fn sample_servers() -> Overview {
    let server = |id: u64| ServerStatus {
        id,
        name: format!("node{id}"),
        role: if id == 2 { Role::Primary } else { Role::Standby },
        running: true,
        open: true,
        membership: MembershipStatus { voter: true, ..MembershipStatus::default() },
        health: HealthStatus { fit: true, ..HealthStatus::default() },
        wal: WalStatus {
            fresh: Some(true),
            fresh_delay_us: Some(500_000),
            lag_bytes: Some(if id == 1 { 52_000 } else { 0 }),
            lag_seconds: Some(u64::from(id == 1)),
            standbys: vec![StandbyLag { name: "node4".to_owned(), ..StandbyLag::default() }],
            ..WalStatus::default()
        },
        ..ServerStatus::default()
    };
    Overview {
        epoch: Epoch(4),
        primary: Some("node2".to_owned()),
        standbys_needed: 1,
        failover_after_ms: 2000,
        servers: [1, 2, 3].map(server).into(),
        ..Overview::default()
    }
}

/// A running server. It ends with its runtime when this is dropped.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    _runtime: tokio::runtime::Runtime,
    data_dir: tempfile::TempDir,
}

impl Server {
    pub(crate) fn start(node: SampleNode) -> Server {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let data_dir = tempfile::tempdir().unwrap();
        let measured = Measurements::default();
        for kind in [RequestKind::Write, RequestKind::Read] {
            drop(measured.requests.begin(kind));
        }
        drop(measured.calls.add("unary", "etcdserverpb.KV", "Put").begin());
        let path = data_dir.path().to_owned();
        let address = runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let routes = routes(node, "node1".to_owned(), path, measured)
                .route("/interaction", get(async || Html(INTERACTION)))
                .route("/broken", get(async || Html(PAGE.replace("function facts", "function f"))));
            tokio::spawn(async move { axum::serve(listener, routes).await });
            address
        });
        Server { address, _runtime: runtime, data_dir }
    }

    /// Adds the control socket of `pgraft run`.
    pub(crate) fn with_servers(self, overview: Overview) -> Server {
        std::fs::create_dir(self.data_dir.path().join(control::FOLDER)).unwrap();
        let socket = UnixListener::bind(control::socket_in(self.data_dir.path())).unwrap();
        std::thread::spawn(move || {
            for mut stream in socket.incoming().map(Result::unwrap) {
                let line = BufReader::new(&stream).lines().next().unwrap().unwrap();
                let mut overview = overview.clone();
                if serde_json::from_str::<Request>(&line).unwrap() == Request::Own {
                    overview.servers.truncate(1);
                }
                writeln!(stream, "{}", json!(Response::Servers(overview))).unwrap();
            }
        });
        self
    }

    /// The head and the body of the answer.
    pub(crate) fn get(&self, path: &str) -> (String, String) {
        let mut stream = TcpStream::connect(self.address).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\nHost: node1\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.0 200"), "{path}: {head}");
        (head.to_owned(), body.to_owned())
    }
}

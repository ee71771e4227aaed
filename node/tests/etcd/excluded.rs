//! What clients of etcd and health checks get from a node that must not take part.

use tonic::Code;

use crate::cluster::wait_until;
use crate::http::{post, send};
use crate::service::{Service, get, run};

#[test]
fn an_excluded_node_names_its_finding_and_serves_again_after_it_has_joined_anew() {
    const FINDING: &str = "raft.db is damaged";
    let mut service = Service::start();
    let address = service.addresses[2].clone();
    let listens = || std::net::TcpStream::connect(&address).is_ok();
    assert!(service.cluster.nodes[2].stop());
    std::fs::write(service.cluster.nodes[2].dir.join("raft.db"), [0xff; 8192]).unwrap();
    service.cluster.boot(2);
    assert_eq!(service.cluster.nodes[2].wait_for_end(), Some(1));
    service.cluster.boot(2);
    wait_until("it listens for clients", listens);

    let (status, health) = post(&address, "/health", "");
    assert_eq!((status, health["health"].as_str()), (503, Some("false")));
    assert!(health["reason"].as_str().unwrap().contains(FINDING), "{health}");
    for (path, body) in [("/readyz", ""), ("/metrics", ""), ("/v3/kv/range", r#"{"key": "YQ=="}"#)]
    {
        let mut answer = send(&address, path, body);
        assert_eq!(answer.status, 503, "{path}");
        assert!(answer.text().contains(FINDING), "{path}");
    }
    assert_eq!(send(&address, "/livez", "").status, 200, "a restart would not help");
    run(async {
        let error = service.kv(2).await.range(get("a")).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        assert!(error.message().contains(FINDING), "{error}");
    });

    let mut rejoin = std::process::Command::new(&service.cluster.nodes[2].program);
    rejoin.arg("--socket").arg(service.cluster.nodes[2].socket());
    assert!(rejoin.args(["--timeout", "30000", "member", "rejoin"]).status().unwrap().success());
    wait_until("it votes", || service.cluster.nodes[2].role_of(4).as_deref() == Some("voter"));
    wait_until("it is healthy", || listens() && send(&address, "/health", "").status == 200);
}

//! The services `Cluster`, `Maintenance` and `Health`, and the program `etcdctl`.

use std::process::Command;

use pgraft_etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use pgraft_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pgraft_etcd::proto::etcdserverpb::{
    HashKvRequest, MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest,
    MoveLeaderRequest, StatusRequest,
};
use pgraft_etcd::proto::health::HealthCheckRequest;
use pgraft_etcd::proto::health::health_client::HealthClient;
use tonic::Code;

use crate::cluster::{free_ports, wait_until};
use crate::service::{Service, put, run};

#[test]
fn members_are_listed_added_and_removed() {
    let service = Service::start();
    run(async {
        let mut cluster = ClusterClient::new(service.channel(0).await);
        let list = cluster.member_list(MemberListRequest { linearizable: true }).await.unwrap();
        let names: Vec<String> = list.into_inner().members.into_iter().map(|it| it.name).collect();
        assert_eq!(names, ["node1", "node2", "node3"]);
        let url = vec!["http://127.0.0.1:1".to_owned()];
        let request = MemberAddRequest { peer_ur_ls: url, is_learner: false };
        let added = cluster.member_add(request.clone()).await.unwrap().into_inner();
        assert_eq!(added.members.len(), 4);
        let member = added.member.unwrap();
        assert_eq!((&member.name[..], member.is_learner), ("", false));
        let twice = cluster.member_add(request).await.unwrap_err();
        assert!(twice.message().contains("Peer URLs already exists"), "{twice}");
        // The change of the Raft configuration must end before the next one.
        let mut removed = Err(tonic::Status::unavailable(""));
        while removed.as_ref().is_err_and(|it| it.code() == Code::Unavailable) {
            removed = cluster.member_remove(MemberRemoveRequest { id: member.id }).await;
        }
        assert_eq!(removed.unwrap().into_inner().members.len(), 3);
        let unknown = cluster.member_remove(MemberRemoveRequest { id: 77 }).await.unwrap_err();
        assert_eq!(unknown.code(), Code::NotFound);
    });
}

#[test]
fn a_member_answers_its_own_removal_when_it_has_lost_its_vote() {
    let service = Service::start();
    let leader = service.cluster.leader();
    let at = (leader + 1) % 3;
    run(async {
        let mut cluster = ClusterClient::new(service.channel(at).await);
        let removed = cluster.member_remove(MemberRemoveRequest { id: at as u64 + 1 }).await;
        assert_eq!(removed.unwrap().into_inner().members.len(), 2);
    });
    let status = crate::cluster::status;
    let reports = [leader, (leader + 2) % 3].map(|it| {
        status(&service.cluster.nodes[it].socket(), crate::cluster::WAIT_TIMEOUT).unwrap()
    });
    assert!(reports.iter().any(|it| it["voters"] == 2), "{reports:?}");
}

#[test]
fn a_member_moves_to_another_address() {
    let mut service = Service::start();
    let leader = service.cluster.leader();
    let moved = (leader + 1) % 3;
    let others = service.cluster.nodes[leader].address.clone();
    assert!(service.cluster.nodes[moved].stop());
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    run(async {
        let mut cluster = ClusterClient::new(service.channel(leader).await);
        let mut update = async |id: u64, address: &str| {
            let request = MemberUpdateRequest { id, peer_ur_ls: vec![format!("http://{address}")] };
            cluster.member_update(request).await.map(|it| it.into_inner().members)
        };
        let id = moved as u64 + 1;
        assert_eq!(update(77, &address).await.unwrap_err().code(), Code::NotFound);
        let taken = update(id, &others).await.unwrap_err();
        assert!(taken.message().contains("Peer URLs already exists"), "{taken}");
        let members = update(id, &address).await.unwrap();
        assert_eq!(members[moved].peer_ur_ls, [format!("http://{address}")]);
        service.kv(leader).await.put(put("a", "1")).await.unwrap();
    });
    service.cluster.nodes[moved].address = address;
    service.cluster.boot(moved);
    wait_until("the member is connected at the new address", || {
        service.cluster.nodes[moved].get_stale("a").is_ok_and(|value| value.is_some())
    });
    service.cluster.converge();
}

#[test]
fn status_checksum_and_health_agree_on_all_members() {
    let service = Service::start();
    run(async {
        let revision = service.kv(0).await.put(put("a", "1")).await.unwrap().into_inner();
        let revision = revision.header.unwrap().revision;
        service.cluster.converge();
        let (mut hashes, mut leaders) = (Vec::new(), Vec::new());
        for at in 0..3 {
            let mut maintenance = MaintenanceClient::new(service.channel(at).await);
            let hash = maintenance.hash_kv(HashKvRequest { revision }).await.unwrap();
            hashes.push(hash.into_inner().hash);
            let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
            assert!(status.db_size > 0 && status.errors.is_empty(), "{status:?}");
            leaders.push(status.leader);
            let mut health = HealthClient::new(service.channel(at).await);
            let health = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
            assert_eq!(health.status, 1);
        }
        assert!(hashes[0] != 0 && hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
        assert!(leaders.iter().all(|leader| *leader == leaders[0]), "{leaders:?}");

        let leader = service.cluster.leader();
        let next = (leader + 1) % 3;
        let request = MoveLeaderRequest { target_id: next as u64 + 1 };
        let mut follower = MaintenanceClient::new(service.channel(next).await);
        let error = follower.move_leader(request).await.unwrap_err();
        assert_eq!(error.message(), "etcdserver: not leader");
        let mut maintenance = MaintenanceClient::new(service.channel(leader).await);
        maintenance.move_leader(request).await.unwrap();
        assert_eq!(service.cluster.leader(), next);
    });
}

/// Runs the commands that administrators use. Debian's package etcd-client contains the program.
#[test]
fn etcdctl_works() {
    if Command::new("etcdctl").arg("version").output().is_err() {
        println!("etcdctl is not installed; scripts/setup --test installs it");
        return;
    }
    let service = Service::start();
    let etcdctl = |arguments: &[&str]| etcdctl(&service.addresses.join(","), arguments);
    assert_eq!(etcdctl(&["put", "a", "1"]), "OK\n");
    assert_eq!(etcdctl(&["get", "a"]), "a\n1\n");
    let lease = etcdctl(&["lease", "grant", "60"]);
    let lease = lease.split(' ').nth(1).unwrap();
    etcdctl(&["put", "b", "2", "--lease", lease]);
    assert!(etcdctl(&["lease", "timetolive", lease, "--keys"]).contains("attached keys([b])"));
    etcdctl(&["lease", "keep-alive", "--once", lease]);
    assert_eq!(etcdctl(&["lock", "l", "echo", "locked"]), "locked\n");
    assert_eq!(etcdctl(&["del", "", "--prefix"]), "2\n");
    assert!(etcdctl(&["member", "list"]).contains("started, node1"));
    assert!(etcdctl(&["endpoint", "health"]).contains("is healthy"));
    assert!(etcdctl(&["endpoint", "status"]).contains("true"));
    // Version 3.4 sends the URLs of the list of members in a header where they are not allowed.
    assert!(etcdctl(&["endpoint", "status", "--cluster"]).contains("http://"));
    etcdctl(&["endpoint", "hashkv"]);
    etcdctl(&["compaction", "2"]);
    etcdctl(&["defrag"]);
    etcdctl(&["alarm", "list"]);
    let file = service.cluster.nodes[0].dir.with_extension("snapshot");
    self::etcdctl(&service.addresses[0], &["snapshot", "save", file.to_str().unwrap()]);
    let checked = Command::new(env!("CARGO_BIN_EXE_pgraft"))
        .args(["snapshot", "verify"])
        .arg(&file)
        .output()
        .unwrap();
    assert!(checked.status.success(), "{checked:?}");
}

/// Runs the program and returns what it printed.
fn etcdctl(endpoints: &str, arguments: &[&str]) -> String {
    let output = Command::new("etcdctl")
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", endpoints])
        .args(arguments)
        .output()
        .unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    let (shown, error) = (text(output.stdout), text(output.stderr));
    assert!(output.status.success(), "etcdctl {arguments:?}: {shown}{error}");
    shown + &error
}

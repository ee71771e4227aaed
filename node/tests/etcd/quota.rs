//! The quota and the alarm NOSPACE, and the return of unused space.

use std::process::Command;

use pgraft_etcd::proto::etcdserverpb::alarm_request::AlarmAction;
use pgraft_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use pgraft_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pgraft_etcd::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, StatusRequest,
};
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Op};
use serde_json::Value;
use tonic::{Code, Status};

use crate::cluster::{WAIT_TIMEOUT, wait_until};
use crate::http::{post, send};
use crate::service::{Service, get, put, run};

const VALUE_BYTES: usize = 500_000;
const QUOTA_BYTES: u64 = 8_000_000;
const REFUSED: &str = "etcdserver: mvcc: database space exceeded";

fn assert_no_space(status: &Status) {
    assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, REFUSED));
}

fn large(key: usize) -> PutRequest {
    PutRequest { key: format!("k{key}").into(), value: vec![7; VALUE_BYTES], ..Default::default() }
}

async fn alarm(service: &Service, at: usize, request: AlarmRequest) -> Vec<AlarmMember> {
    let mut maintenance = MaintenanceClient::new(service.channel(at).await);
    maintenance.alarm(request).await.unwrap().into_inner().alarms
}

/// Size of the largest database of a node.
fn file_bytes(service: &Service, at: usize) -> u64 {
    let files = std::fs::read_dir(&service.cluster.nodes[at].dir).unwrap().flatten();
    let states = files.filter(|file| {
        let name = file.file_name().into_string().unwrap();
        name.starts_with("state-") && name.ends_with(".db")
    });
    states.map(|file| file.metadata().unwrap().len()).max().unwrap()
}

#[test]
fn all_nodes_refuse_writes_until_space_is_free_and_the_alarm_ends() {
    let service = Service::with(&format!("quota_backend_bytes = {QUOTA_BYTES}"));
    run(async {
        let mut nodes = [service.kv(0).await, service.kv(1).await, service.kv(2).await];
        let mut leases = LeaseClient::new(service.channel(1).await);
        leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
        let mut keys = 0;
        let refused = loop {
            match nodes[1].put(large(keys)).await {
                Ok(_) => keys += 1,
                Err(status) => break status,
            }
            // A node compares its own data with the quota. A read waits until it has the new key.
            nodes[1].range(get("small")).await.unwrap();
        };
        assert_no_space(&refused);
        let quota_keys = QUOTA_BYTES as usize / VALUE_BYTES;
        assert!((quota_keys / 2..=quota_keys).contains(&keys), "{keys} keys fit");

        service.cluster.converge();
        let active = AlarmMember { member_id: 2, alarm: AlarmType::Nospace as i32 };
        for (at, kv) in nodes.iter_mut().enumerate() {
            assert_eq!(alarm(&service, at, AlarmRequest::default()).await, [active]);
            assert_no_space(&kv.put(put("small", "1")).await.unwrap_err());
            assert_eq!(kv.range(get("k0")).await.unwrap().into_inner().count, 1);
            let address = &service.addresses[at];
            let mut health = send(address, "/health", "");
            assert_eq!(health.text(), r#"{"health":"false","reason":"ALARM NOSPACE"}"#);
            assert_eq!(send(address, "/health?exclude=NOSPACE", "").status, 200);
            let metrics = send(address, "/metrics", "").text();
            assert!(metrics.contains(&format!("etcd_server_quota_backend_bytes {QUOTA_BYTES}")));
        }
        // The other ways to write keys have the same limit.
        let socket = service.cluster.nodes[0].socket();
        let mut program = Command::new(env!("CARGO_BIN_EXE_pgraft"));
        program.arg("--socket").arg(socket).args(["kv", "put", "small", "1"]);
        let error = String::from_utf8(program.output().unwrap().stderr).unwrap();
        assert!(error.contains(REFUSED), "{error}");
        let grant = LeaseGrantRequest { id: 8, ttl: 600 };
        assert_no_space(&leases.lease_grant(grant).await.unwrap_err());

        leases.lease_revoke(LeaseRevokeRequest { id: 7 }).await.unwrap();
        let all = DeleteRangeRequest { key: vec![0], range_end: vec![0], ..Default::default() };
        let deleted = nodes[0].delete_range(all).await.unwrap().into_inner();
        assert_eq!(deleted.deleted, keys as i64);
        let revision = deleted.header.unwrap().revision;
        nodes[0].compact(CompactionRequest { revision, physical: true }).await.unwrap();
        assert_no_space(&nodes[2].put(put("small", "1")).await.unwrap_err());

        let action = AlarmAction::Deactivate as i32;
        let other = AlarmRequest { action, member_id: 3, alarm: AlarmType::Nospace as i32 };
        assert_eq!(alarm(&service, 0, other).await, []);
        assert_eq!(alarm(&service, 0, AlarmRequest { member_id: 2, ..other }).await, [active]);
        service.cluster.converge();
        for (at, kv) in nodes.iter_mut().enumerate() {
            assert_eq!(alarm(&service, at, AlarmRequest::default()).await, []);
            kv.put(put("small", "1")).await.unwrap();
            assert_eq!(send(&service.addresses[at], "/health", "").status, 200);
        }
    });
}

#[test]
fn files_become_shorter_after_a_compaction() {
    let service = Service::start();
    run(async {
        let mut kv = service.kv(0).await;
        for key in 0..20 {
            kv.put(large(key)).await.unwrap();
        }
        let all = DeleteRangeRequest { key: vec![0], range_end: vec![0], ..Default::default() };
        let revision = kv.delete_range(all).await.unwrap().into_inner().header.unwrap().revision;
        let written = 20 * VALUE_BYTES as u64;
        wait_until("the files contain the keys", || {
            (0..3).all(|at| file_bytes(&service, at) > written)
        });
        kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        wait_until("the files are shorter", || {
            (0..3).all(|at| file_bytes(&service, at) < written / 2)
        });
        let mut maintenance = MaintenanceClient::new(service.channel(0).await);
        let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
        assert!(status.db_size_in_use < status.db_size, "{status:?}");
        assert_eq!(status.db_size_quota, 0);
    });
}

#[test]
fn old_history_is_deleted_automatically() {
    let service =
        Service::with("auto_compaction_mode = \"revision\"\nauto_compaction_retention = \"10\"");
    let address = &service.addresses[0];
    write_20_times(address);
    // The first compaction can come before the last change, and the next one after five minutes.
    wait_until("old revisions are deleted", || read(address, 1).0 != 200);
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    assert_eq!(read(address, 1).1["message"], compacted);
    assert_eq!(read(address, 11).0, 200);
}

#[test]
fn automatic_compaction_does_not_write_to_the_log_of_an_idle_cluster() {
    let service = Service::with("auto_compaction_retention = \"2s\"");
    let address = &service.addresses[0];
    write_20_times(address);
    wait_until("old revisions are deleted", || read(address, 20).0 != 200);
    // While this lease exists, the leader looks for old history again, and finds none.
    assert_eq!(post(address, "/v3/lease/grant", r#"{"TTL": "8"}"#).0, 200);
    wait_until("the lease ends", || {
        let (status, answer) = post(address, "/v3/lease/leases", "{}");
        status == 200 && answer["leases"].as_array().is_none_or(Vec::is_empty)
    });
    let mut client = Client::connect(&service.cluster.nodes[0].socket(), WAIT_TIMEOUT).unwrap();
    let answer = client.ask(Op::Log { from: 1, limit: 1000 }).unwrap();
    let Answer::Json(log) = answer else { panic!("{answer:?}") };
    let compaction = pgraft_kv::Command::Compact { revision: 21 }.encode();
    let payload = format!("\"{}\"", pgraft_host::hex(&compaction));
    assert_eq!(log.matches(&payload).count(), 1, "{log}");
}

/// Writes the revisions 2 to 21.
fn write_20_times(address: &str) {
    for _revision in 2..=21 {
        assert_eq!(post(address, "/v3/kv/put", r#"{"key": "YQ=="}"#).0, 200);
    }
}

fn read(address: &str, revision: u32) -> (u16, Value) {
    post(address, "/v3/kv/range", &format!(r#"{{"key": "YQ==", "revision": {revision}}}"#))
}

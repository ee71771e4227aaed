//! Leases, locks and elections over gRPC.

use pgraft_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use pgraft_etcd::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    PutRequest,
};
use pgraft_etcd::proto::v3electionpb::election_client::ElectionClient;
use pgraft_etcd::proto::v3electionpb::{
    CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest,
};
use pgraft_etcd::proto::v3lockpb::lock_client::LockClient;
use pgraft_etcd::proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Code;

use crate::cluster::wait_until;
use crate::http::post;
use crate::service::{Service, get, put, run};

#[test]
fn a_lease_is_renewed_and_takes_its_keys_with_it() {
    let service = Service::start();
    run(async {
        let (mut kv, mut leases) =
            (service.kv(0).await, LeaseClient::new(service.channel(1).await));
        let granted = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap();
        let id = granted.into_inner().id;
        assert!(id > 0);
        kv.put(PutRequest { lease: id, ..put("a", "1") }).await.unwrap();

        // The stream ends after the client has closed its half.
        let requests = tokio_stream::iter([LeaseKeepAliveRequest { id }; 3]);
        let mut renewed = leases.lease_keep_alive(requests).await.unwrap().into_inner();
        for _ in 0..3 {
            assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 60);
        }
        assert_eq!(renewed.message().await.unwrap(), None);

        let asked = LeaseTimeToLiveRequest { id, keys: true };
        let shown = leases.lease_time_to_live(asked).await.unwrap().into_inner();
        assert_eq!((shown.granted_ttl, &shown.keys[0][..]), (60, &b"a"[..]));
        let body = format!("{{\"ID\": \"{id}\"}}");
        wait_until("the time passes although nothing else is written", || {
            let (_, lease) = post(&service.addresses[0], "/v3/lease/timetolive", &body);
            lease["TTL"].as_str().unwrap().parse::<i64>().unwrap() <= 58
        });
        leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
        assert_eq!(kv.range(get("a")).await.unwrap().into_inner().count, 0);
        let error = leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap_err();
        assert_eq!(error.code(), Code::NotFound);
        assert_eq!(leases.lease_time_to_live(asked).await.unwrap().into_inner().ttl, -1);
    });
}

/// If the new time began only when the old one ends, a lease would last twice as long.
#[test]
fn a_lease_begins_again_at_the_election_although_nobody_uses_it() {
    let mut service = Service::start();
    let leader = service.cluster.leader();
    let address = service.addresses[(leader + 1) % 3].clone();
    let (_, lease) = post(&address, "/v3/lease/grant", r#"{"TTL": 600}"#);
    let (granted, body) = (std::time::Instant::now(), format!(r#"{{"ID": {}}}"#, lease["ID"]));
    let seconds_from_grant_to_end = || {
        let passed = granted.elapsed().as_secs();
        let (_, lease) = post(&address, "/v3/lease/timetolive", &body);
        lease["TTL"].as_str().map_or(0, |left| passed + left.parse::<u64>().unwrap())
    };
    wait_until("some of its time has passed", || granted.elapsed().as_secs() >= 4);
    assert!((1..=600).contains(&seconds_from_grant_to_end()));
    service.cluster.nodes[leader].kill();
    wait_until("it has its full time again", || seconds_from_grant_to_end() > 601);
    let (_, all) = post(&address, "/v3/lease/leases", "{}");
    assert_eq!(all["leases"], serde_json::json!([{ "ID": lease["ID"] }]));
}

#[test]
fn a_lock_goes_to_the_next_one_when_it_is_released() {
    let service = Service::start();
    run(async {
        let lock = LockClient::new(service.channel(0).await);
        let request = || LockRequest { name: b"job".into(), lease: 0 };
        let first = lock.clone().lock(request()).await.unwrap().into_inner();
        let (mut second, waiting) = (lock.clone(), request());
        let second = tokio::spawn(async move { second.lock(waiting).await });
        let mut kv = service.kv(1).await;
        let line = || pgraft_etcd::proto::etcdserverpb::RangeRequest {
            range_end: b"job0".into(),
            ..get("job/")
        };
        while kv.range(line()).await.unwrap().into_inner().count < 2 {
            tokio::task::yield_now().await;
        }
        assert!(!second.is_finished());
        lock.clone().unlock(UnlockRequest { key: first.key.clone() }).await.unwrap();
        let second = second.await.unwrap().unwrap().into_inner();
        assert_ne!(second.key, first.key);
    });
}

/// Its key must remain: the client may already have the lock, or wait for it with another request.
#[test]
fn a_repeated_request_for_a_lock_can_be_given_up() {
    let service = Service::start();
    run(async {
        let (lock, mut leases) =
            (LockClient::new(service.channel(0).await), LeaseClient::new(service.channel(0).await));
        let mut requests = Vec::new();
        for _ in 0..2 {
            let granted = leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap();
            requests.push(LockRequest { name: b"job".into(), lease: granted.into_inner().id });
        }
        let first = lock.clone().lock(requests[0].clone()).await.unwrap().into_inner();
        let (mut waiting, request) = (lock.clone(), requests[1].clone());
        let waiting = tokio::spawn(async move { waiting.lock(request).await });
        let second = format!("job/{:x}", requests[1].lease);
        let mut kv = service.kv(1).await;
        while kv.range(get(&second)).await.unwrap().into_inner().count == 0 {
            tokio::task::yield_now().await;
        }
        let mut again = lock.clone();
        let given_up = again.lock(requests[1].clone());
        tokio::time::timeout(std::time::Duration::from_millis(300), given_up).await.unwrap_err();
        lock.clone().unlock(UnlockRequest { key: first.key }).await.unwrap();
        assert_eq!(waiting.await.unwrap().unwrap().into_inner().key, second.as_bytes());
    });
}

#[test]
fn an_election_has_one_leader_who_can_resign() {
    let service = Service::start();
    run(async {
        let mut election = ElectionClient::new(service.channel(0).await);
        let name = || b"primary".to_vec();
        let none = election.leader(LeaderRequest { name: name() }).await.unwrap_err();
        assert_eq!(none.message(), "election: no leader");
        let request = CampaignRequest { name: name(), lease: 0, value: b"one".into() };
        let leader = election.campaign(request).await.unwrap().into_inner().leader;
        let proclaim = ProclaimRequest { leader: leader.clone(), value: b"two".into() };
        election.proclaim(proclaim.clone()).await.unwrap();
        let mut observed =
            election.observe(LeaderRequest { name: name() }).await.unwrap().into_inner();
        let seen = observed.message().await.unwrap().unwrap();
        assert_eq!(seen.kv.unwrap().value, b"two");
        election.resign(ResignRequest { leader }).await.unwrap();
        let late = election.proclaim(proclaim).await.unwrap_err();
        assert_eq!(late.message(), "election: not leader");
    });
}

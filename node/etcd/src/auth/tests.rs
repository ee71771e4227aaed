//! Tests of the permissions with two nodes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pgraft_auth::Command;
use pgraft_sdk::typed::Encoding;
use tokio_stream::StreamExt;
use tonic::codegen::Service;
use tonic::{Code, Request, Status};

use super::AUTH;
use crate::access::{AllowAll, Caller};
use crate::api::Api;
use crate::lazy_node::{LazyNode, Log, api};
use crate::proto::authpb;
use crate::proto::etcdserverpb::auth_server::Auth;
use crate::proto::etcdserverpb::cluster_server::Cluster;
use crate::proto::etcdserverpb::kv_server::Kv;
use crate::proto::etcdserverpb::lease_server::Lease;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::*;
use crate::watch::Responses;

fn two_nodes() -> ([Arc<LazyNode>; 2], [Api; 2]) {
    let log = Log::default();
    let nodes = [(); 2].map(|()| Arc::new(LazyNode::new(&log)));
    let apis = [api(&nodes[0], None), api(&nodes[1], None)];
    (nodes, apis)
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

async fn log_in(api: &Api, name: &str) -> String {
    let (name, password) = (name.to_owned(), format!("{name}'s password"));
    let request = Request::new(AuthenticateRequest { name, password });
    api.authenticate(request).await.unwrap().into_inner().token
}

/// Adds the users `root` and `ann`, who may read and write the keys from "a" to "b", and enables
/// authentication. Returns their tokens.
async fn with_users(api: &Api) -> (String, String) {
    for name in ["root", "ann"] {
        let (name, password) = (name.to_owned(), format!("{name}'s password"));
        let request = AuthUserAddRequest { name, password, ..Default::default() };
        api.user_add(Request::new(request)).await.unwrap();
    }
    api.role_add(Request::new(AuthRoleAddRequest { name: "a".to_owned() })).await.unwrap();
    let perm = authpb::Permission { perm_type: 2, key: b"a".to_vec(), range_end: b"b".to_vec() };
    let request = AuthRoleGrantPermissionRequest { name: "a".to_owned(), perm: Some(perm) };
    api.role_grant_permission(Request::new(request)).await.unwrap();
    for (user, role) in [("root", "root"), ("ann", "a")] {
        let request = AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        api.user_grant_role(Request::new(request)).await.unwrap();
    }
    api.auth_enable(Request::new(AuthEnableRequest {})).await.unwrap();
    (log_in(api, "root").await, log_in(api, "ann").await)
}

fn get(key: &str) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), value: b"1".to_vec(), lease, ..Default::default() }
}

fn denied<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.expect_err("it needs a permission");
    assert_eq!(
        (status.code(), status.message()),
        (Code::PermissionDenied, "etcdserver: permission denied")
    );
}

/// The request for a watch.
fn watch(key: &[u8], range_end: &[u8]) -> Result<WatchRequest, Status> {
    let (key, range_end) = (key.to_vec(), range_end.to_vec());
    let request = WatchCreateRequest { key, range_end, ..Default::default() };
    Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) })
}

async fn next(responses: &mut Responses<WatchResponse>) -> Result<WatchResponse, Status> {
    let response = tokio::time::timeout(Duration::from_secs(10), responses.next()).await;
    response.unwrap().unwrap()
}

fn revoke() -> AuthUserRevokeRoleRequest {
    AuthUserRevokeRoleRequest { name: "ann".to_owned(), role: "a".to_owned() }
}

#[tokio::test]
async fn a_revoked_permission_applies_to_no_later_request_on_any_node() {
    let (nodes, [first, second]) = two_nodes();
    let (root, ann) = with_users(&first).await;
    second.range(with(&ann, get("a"))).await.unwrap();
    second.put(with(&ann, put("a", 0))).await.unwrap();
    denied(second.range(with(&ann, get("b"))).await);

    let stale = || RangeRequest { serializable: true, ..get("a") };
    second.range(with(&ann, stale())).await.unwrap();
    first.user_revoke_role(with(&root, revoke())).await.unwrap();
    // Canary: the second node has not noticed. Its own state would still allow the request.
    let applied = nodes[1].state().applied;
    assert!(applied < nodes[0].state().applied);
    let query = super::permissions::check_query(
        &Caller { token: Some(ann.clone()), certificate_name: None },
        &crate::access::Access::range(&get("a")),
        0,
    );
    super::ask(&*nodes[1], &query, true).await.unwrap();
    denied(second.range(with(&ann, stale())).await);
    denied(second.put(with(&ann, put("a", 0))).await);
}

#[tokio::test]
async fn a_token_is_valid_until_the_password_changes() {
    let (nodes, [first, _second]) = two_nodes();
    let (root, ann) = with_users(&first).await;
    // Ten years later.
    nodes[0].state().unix_ms += 10 * 365 * 24 * 60 * 60 * 1000;
    first.range(with(&ann, get("a"))).await.unwrap();
    let (name, password) = ("ann".to_owned(), "new".to_owned());
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    first.user_change_password(with(&root, change)).await.unwrap();
    let status = first.range(with(&ann, get("a"))).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: invalid auth token");
}

#[tokio::test]
async fn a_request_with_only_a_hash_or_without_a_password_sets_no_empty_password() {
    let (_nodes, [api, _second]) = two_nodes();
    let (root, _ann) = with_users(&api).await;
    let accepts = async |name: &str, password: &str| {
        let (name, password) = (name.to_owned(), password.to_owned());
        api.authenticate(Request::new(AuthenticateRequest { name, password })).await.is_ok()
    };
    let change = async |hashed_password: String| {
        let (name, password) = ("ann".to_owned(), String::new());
        let change = AuthUserChangePasswordRequest { name, password, hashed_password };
        api.user_change_password(with(&root, change)).await
    };
    let hashed_password = STANDARD.encode(bcrypt::hash("new", 4).unwrap());
    change(hashed_password.clone()).await.unwrap();
    let add = AuthUserAddRequest { name: "bob".to_owned(), hashed_password, ..Default::default() };
    api.user_add(with(&root, add)).await.unwrap();
    for invalid in ["no base64".to_owned(), STANDARD.encode("no hash")] {
        assert_eq!(change(invalid).await.unwrap_err().code(), Code::InvalidArgument);
    }
    for name in ["ann", "bob"] {
        assert!(accepts(name, "new").await && !accepts(name, "").await, "{name}");
    }
    change(String::new()).await.unwrap();
    assert!(!accepts("ann", "new").await && !accepts("ann", "").await);
}

#[tokio::test]
async fn a_permission_of_an_unknown_type_is_refused() {
    let (_nodes, [api, _second]) = two_nodes();
    let (root, ann) = with_users(&api).await;
    let perm = Some(authpb::Permission { perm_type: 7, key: b"z".to_vec(), range_end: Vec::new() });
    let grant = AuthRoleGrantPermissionRequest { name: "a".to_owned(), perm };
    let status = api.role_grant_permission(with(&root, grant)).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    denied(api.range(with(&ann, get("z"))).await);
}

#[tokio::test]
async fn a_lease_of_foreign_keys_cannot_be_renewed_or_listed() {
    let (_nodes, [first, second]) = two_nodes();
    let (root, ann) = with_users(&first).await;
    first.lease_grant(with(&ann, LeaseGrantRequest { id: 7, ttl: 60 })).await.unwrap();
    first.put(with(&ann, put("a", 7))).await.unwrap();
    let caller = Caller { token: Some(ann.clone()), certificate_name: None };
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let receiver = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut renewed = second.open_keep_alive(caller, false, receiver);
    let mut renew = async || {
        requests.send(Ok(LeaseKeepAliveRequest { id: 7 })).await.unwrap();
        renewed.next().await.unwrap()
    };
    let list = async |token: &str| second.lease_leases(with(token, LeaseLeasesRequest {})).await;
    assert_eq!(renew().await.unwrap().ttl, 60);
    assert_eq!(list(&ann).await.unwrap().into_inner().leases.len(), 1);
    first.put(with(&root, put("secret", 7))).await.unwrap();
    denied(renew().await);
    denied(list(&ann).await);
    let time = |keys| with(&ann, LeaseTimeToLiveRequest { id: 7, keys });
    denied(second.lease_time_to_live(time(true)).await);
    second.lease_time_to_live(time(false)).await.unwrap();
    assert_eq!(list(&root).await.unwrap().into_inner().leases.len(), 1);
}

#[tokio::test]
async fn enabling_returns_when_all_nodes_have_noticed() {
    let (nodes, [first, second]) = two_nodes();
    let root = Command::UserAdd { name: "root".to_owned(), password_hash: None };
    let grant = Command::UserGrantRole { user: "root".to_owned(), role: "root".to_owned() };
    first.role_add(Request::new(AuthRoleAddRequest { name: "r".to_owned() })).await.unwrap();
    for command in [root, grant] {
        nodes[0].append(AUTH, Encoding::Compact.encode(&command)).unwrap();
    }
    second.range(Request::new(get("a"))).await.unwrap();
    // Canary: without the pause, the second node would still rely on its old answer.
    nodes[0].append(AUTH, Encoding::Compact.encode(&Command::Enable)).unwrap();
    second.range(Request::new(get("a"))).await.unwrap();
    nodes[0].append(AUTH, Encoding::Compact.encode(&Command::Disable)).unwrap();

    first.auth_enable(Request::new(AuthEnableRequest {})).await.unwrap();
    let status = second.range(Request::new(get("a"))).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: user name is empty");
}

#[tokio::test]
async fn a_key_cannot_be_attached_to_the_lease_of_foreign_keys() {
    let (_nodes, [first, _second]) = two_nodes();
    let (root, ann) = with_users(&first).await;
    let grant = |id| LeaseGrantRequest { id, ttl: 60 };
    first.lease_grant(with(&ann, grant(7))).await.unwrap();
    first.put(with(&ann, put("a", 7))).await.unwrap();
    first.put(with(&ann, put("a2", 7))).await.unwrap();
    first.put(with(&root, put("secret", 7))).await.unwrap();
    denied(first.put(with(&ann, put("a", 7))).await);
    let put = Some(request_op::Request::RequestPut(put("a", 7)));
    let txn = TxnRequest { success: vec![RequestOp { request: put }], ..Default::default() };
    denied(first.txn(with(&ann, txn)).await);
    denied(first.lease_revoke(with(&ann, LeaseRevokeRequest { id: 7 })).await);
}

#[tokio::test]
async fn a_watch_ends_when_its_permission_is_revoked() {
    let (_nodes, [first, _second]) = two_nodes();
    let (root, ann) = with_users(&first).await;
    let caller = Caller { token: Some(ann), certificate_name: None };
    // The second one would watch all keys.
    let requests = tokio_stream::iter([watch(b"a", b""), watch(b"a", b"\0")]);
    let mut responses = first.open_watch(caller, false, requests);
    let mut next = async || next(&mut responses).await.unwrap();
    let created = next().await;
    assert!(created.created && !created.canceled);
    let refused = next().await;
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!((refused.canceled, &refused.cancel_reason[..]), (true, reason));
    first.put(with(&root, put("a", 0))).await.unwrap();
    assert_eq!(next().await.events.len(), 1);
    first.user_revoke_role(with(&root, revoke())).await.unwrap();
    first.put(with(&root, put("a", 0))).await.unwrap();
    let last = next().await;
    assert_eq!((last.canceled, &last.cancel_reason[..], last.events.len()), (true, reason, 0));
}

#[tokio::test]
async fn watches_and_the_own_list_of_members_need_no_leader() {
    let (nodes, [first, _second]) = two_nodes();
    nodes[0].state().has_leader = false;
    let requests = tokio_stream::iter([watch(b"a", b"")]);
    let mut responses = first.open_watch(Caller::default(), false, requests);
    let created = next(&mut responses).await.unwrap();
    assert!(created.created && !created.canceled);
    let list = |linearizable| first.member_list(Request::new(MemberListRequest { linearizable }));
    list(false).await.unwrap();
    assert_eq!(list(true).await.unwrap_err().message(), "etcdserver: no leader");
}

/// Go's client ends a watch for good when it gets the error that there is no leader.
#[tokio::test]
async fn a_watch_with_a_login_waits_for_a_leader() {
    let (nodes, [first, _second]) = two_nodes();
    let (_root, ann) = with_users(&first).await;
    nodes[0].state().has_leader = false;
    let caller = Caller { token: Some(ann), certificate_name: None };
    let open = |needs_leader| {
        let requests = tokio_stream::iter([watch(b"a", b"")]);
        first.open_watch(caller.clone(), needs_leader, requests)
    };
    let status = next(&mut open(true)).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: no leader");
    let (mut responses, failed) = (open(false), nodes[0].state().failed);
    while nodes[0].state().failed == failed {
        tokio::task::yield_now().await;
    }
    nodes[0].state().has_leader = true;
    let created = next(&mut responses).await.unwrap();
    assert!(created.created && !created.canceled);
}

#[tokio::test]
async fn a_deleted_user_cannot_renew_leases_on_an_open_stream() {
    let (_nodes, [first, _second]) = two_nodes();
    let (root, ann) = with_users(&first).await;
    first.lease_grant(with(&ann, LeaseGrantRequest { id: 7, ttl: 60 })).await.unwrap();
    let caller = Caller { token: Some(ann), certificate_name: None };
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let receiver = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut renewed = first.open_keep_alive(caller, false, receiver);
    requests.send(Ok(LeaseKeepAliveRequest { id: 7 })).await.unwrap();
    assert_eq!(renewed.next().await.unwrap().unwrap().ttl, 60);
    let request = AuthUserDeleteRequest { name: "ann".to_owned() };
    first.user_delete(with(&root, request)).await.unwrap();
    requests.send(Ok(LeaseKeepAliveRequest { id: 7 })).await.unwrap();
    let status = renewed.next().await.unwrap().unwrap_err();
    assert_eq!(status.message(), "etcdserver: invalid auth token");
}

/// Calls each path of the JSON gateway without a token, and returns those that did not refuse it.
async fn open_paths(api: &Api) -> Vec<String> {
    let routes = include_str!("../gateway/routes.rs").split(".route(\"").skip(1);
    let paths: Vec<&str> = routes.filter_map(|text| text.split('"').next()).collect();
    assert!(paths.len() > 40, "all paths are in this file");
    let mut open = Vec::new();
    for path in paths {
        let uri = format!("/v3{path}");
        let body = match path {
            "/watch" => r#"{"create_request":{"key":"YQ=="}}"#,
            _ => r#"{"key":"YQ==","name":"YQ==","leader":{"key":"YQ=="},"perm":{"key":"YQ=="}}"#,
        };
        let request = axum::http::Request::post(uri).body(Body::from(body)).unwrap();
        let first_line = async {
            let response = crate::gateway::router(api).call(request).await.unwrap();
            response.into_body().into_data_stream().next().await?.ok()
        };
        // A method that is not refused may wait, for example for a lock.
        let line = tokio::time::timeout(Duration::from_millis(300), first_line).await;
        let text = line.ok().flatten().unwrap_or_default();
        if !String::from_utf8_lossy(&text).contains("user name is empty") {
            open.push(path.to_owned());
        }
    }
    open
}

#[tokio::test]
async fn every_method_needs_a_login() {
    let (nodes, [first, _second]) = two_nodes();
    with_users(&first).await;
    let expected = [
        // These methods change nothing.
        "/maintenance/alarm",
        "/maintenance/downgrade",
        // These ones are open in etcd, too.
        "/maintenance/status",
        "/auth/authenticate",
    ];
    let mut open = open_paths(&first).await;
    open.retain(|path| !expected.contains(&&path[..]));
    assert_eq!(open, [""; 0]);
    // Canary: without permissions, the same requests are not refused.
    let unguarded = api(&nodes[0], Some(Arc::new(AllowAll)));
    assert!(open_paths(&unguarded).await.len() > 40);
}

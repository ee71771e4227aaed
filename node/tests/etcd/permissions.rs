//! Users and permissions with three nodes. Tokens and changes of permissions apply to all nodes.

use pgraft_client::Client;
use pgraft_etcd::proto::authpb;
use pgraft_etcd::proto::etcdserverpb::auth_client::AuthClient;
use pgraft_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pgraft_etcd::proto::etcdserverpb::watch_client::WatchClient;
use pgraft_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use pgraft_etcd::proto::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest,
    AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest, AuthenticateRequest, StatusRequest, WatchCreateRequest,
    WatchRequest,
};
use pgraft_run_types::config::{login_query, snapshot_warning};
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::cluster::wait_until;
use crate::service::{Service, get, put, run};

/// How often the permission is revoked and granted again.
const ROUNDS: usize = 5;

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

async fn log_in(auth: &mut AuthClient<Channel>, name: &str) -> String {
    let request = AuthenticateRequest { name: name.to_owned(), password: "secret".to_owned() };
    auth.authenticate(request).await.unwrap().into_inner().token
}

/// Adds the users `root` and `ann` with the role `reader`, and enables authentication.
async fn add_users(auth: &mut AuthClient<Channel>) {
    for name in ["root", "ann"] {
        let (name, password) = (name.to_owned(), "secret".to_owned());
        let request = AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(request).await.unwrap();
    }
    let name = "reader".to_owned();
    auth.role_add(AuthRoleAddRequest { name: name.clone() }).await.unwrap();
    let perm = Some(authpb::Permission { key: b"a".to_vec(), ..Default::default() });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name, perm }).await.unwrap();
    for (user, role) in [("root", "root"), ("ann", "reader")] {
        let request = AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        auth.user_grant_role(request).await.unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

#[test]
fn permissions_apply_at_once_on_all_nodes() {
    let service = Service::start();
    run(async {
        let mut auth = AuthClient::new(service.channel(0).await);
        let mut nodes = [service.kv(0).await, service.kv(1).await, service.kv(2).await];
        nodes[0].put(put("a", "1")).await.unwrap();
        add_users(&mut auth).await;
        for kv in &mut nodes {
            let status = kv.range(get("a")).await.unwrap_err();
            assert_eq!(status.message(), "etcdserver: user name is empty");
        }
        let (root, ann) = (log_in(&mut auth, "root").await, log_in(&mut auth, "ann").await);

        let create = WatchCreateRequest { key: b"a".to_vec(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut watch = WatchClient::new(service.channel(1).await);
        let requests = tokio_stream::iter([create]);
        let mut events = watch.watch(with(&ann, requests)).await.unwrap().into_inner();
        assert!(events.message().await.unwrap().unwrap().created);

        let (user, role) = ("ann".to_owned(), "reader".to_owned());
        for _ in 0..ROUNDS {
            for kv in &mut nodes {
                assert_eq!(kv.range(with(&ann, get("a"))).await.unwrap().into_inner().count, 1);
                let status = kv.put(with(&ann, put("a", "2"))).await.unwrap_err();
                assert_eq!(status.code(), Code::PermissionDenied);
            }
            let request = AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
            auth.user_revoke_role(with(&root, request)).await.unwrap();
            for kv in &mut nodes {
                let status = kv.range(with(&ann, get("a"))).await.unwrap_err();
                assert_eq!(status.code(), Code::PermissionDenied);
            }
            let request = AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
            auth.user_grant_role(with(&root, request)).await.unwrap();
        }

        let request = AuthUserRevokeRoleRequest { name: user, role };
        auth.user_revoke_role(with(&root, request)).await.unwrap();
        let last = events.message().await.unwrap().unwrap();
        assert!(last.canceled && last.cancel_reason.contains("permission denied"), "{last:?}");

        auth.auth_disable(with(&root, AuthDisableRequest {})).await.unwrap();
        for kv in &mut nodes {
            kv.range(get("a")).await.unwrap();
        }
    });
}

#[test]
fn status_and_alarms_need_a_login() {
    let service = Service::start();
    run(async {
        let mut auth = AuthClient::new(service.channel(0).await);
        add_users(&mut auth).await;
        let mut node = MaintenanceClient::new(service.channel(1).await);
        let status = node.status(StatusRequest {}).await.unwrap_err();
        let alarms = node.alarm(AlarmRequest::default()).await.unwrap_err();
        assert_eq!([status.message(), alarms.message()], ["etcdserver: user name is empty"; 2]);
        let ann = log_in(&mut auth, "ann").await;
        node.status(with(&ann, StatusRequest {})).await.unwrap();
        node.alarm(with(&ann, AlarmRequest::default())).await.unwrap();
    });
}

#[test]
fn the_warning_about_snapshots_ends_with_logins() {
    let service = Service::start();
    let warns = || {
        let client = Client::connect(&service.cluster.nodes[0].socket(), pgraft_servers::PATIENCE);
        snapshot_warning(&["a"], Some(client.unwrap().ask(login_query()).unwrap())).is_some()
    };
    assert!(warns());
    run(async { add_users(&mut AuthClient::new(service.channel(0).await)).await });
    wait_until("the warning ends", || !warns());
}

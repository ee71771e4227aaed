//! The paths of etcd's gateway.

use axum::Router;
use axum::routing::{MethodRouter, post};
use tokio_stream::StreamExt;
use tonic::Response;

use super::{streaming, unary};
use crate::access::Caller;
use crate::api::Api;
use crate::proto::etcdserverpb::auth_server::Auth;
use crate::proto::etcdserverpb::cluster_server::Cluster;
use crate::proto::etcdserverpb::kv_server::Kv;
use crate::proto::etcdserverpb::lease_server::Lease;
use crate::proto::etcdserverpb::maintenance_server::Maintenance;
use crate::proto::v3electionpb::election_server::Election;
use crate::proto::v3lockpb::lock_server::Lock;
use crate::watch::needs_leader;

/// A path whose method has one request and one response.
macro_rules! method {
    ($api:expr, $service:ident :: $method:ident) => {{
        let api = $api.clone();
        post(move |request: axum::extract::Request| async move {
            unary(request, |request| async move { $service::$method(&api, request).await }).await
        })
    }};
}

/// All paths of the gateway.
pub(crate) fn router(api: &Api) -> Router {
    let methods = Router::new()
        .route("/watch", watch(api))
        .merge(keys(api))
        .merge(leases(api))
        .merge(cluster(api))
        .merge(locks(api))
        .merge(auth(api));
    // Clients for etcd 3.3 use the second prefix.
    Router::new().nest("/v3", methods.clone()).nest("/v3beta", methods)
}

fn keys(api: &Api) -> Router {
    Router::new()
        .route("/kv/range", method!(api, Kv::range))
        .route("/kv/put", method!(api, Kv::put))
        .route("/kv/deleterange", method!(api, Kv::delete_range))
        .route("/kv/txn", method!(api, Kv::txn))
        .route("/kv/compaction", method!(api, Kv::compact))
}

fn leases(api: &Api) -> Router {
    Router::new()
        .route("/lease/grant", method!(api, Lease::lease_grant))
        .route("/lease/keepalive", keep_alive(api))
        .route("/lease/revoke", method!(api, Lease::lease_revoke))
        .route("/lease/timetolive", method!(api, Lease::lease_time_to_live))
        .route("/lease/leases", method!(api, Lease::lease_leases))
        .route("/kv/lease/revoke", method!(api, Lease::lease_revoke))
        .route("/kv/lease/timetolive", method!(api, Lease::lease_time_to_live))
        .route("/kv/lease/leases", method!(api, Lease::lease_leases))
}

fn cluster(api: &Api) -> Router {
    Router::new()
        .route("/cluster/member/add", method!(api, Cluster::member_add))
        .route("/cluster/member/remove", method!(api, Cluster::member_remove))
        .route("/cluster/member/update", method!(api, Cluster::member_update))
        .route("/cluster/member/list", method!(api, Cluster::member_list))
        .route("/cluster/member/promote", method!(api, Cluster::member_promote))
        .route("/maintenance/alarm", method!(api, Maintenance::alarm))
        .route("/maintenance/status", method!(api, Maintenance::status))
        .route("/maintenance/defragment", method!(api, Maintenance::defragment))
        .route("/maintenance/hash", method!(api, Maintenance::hash))
        .route("/maintenance/hashkv", method!(api, Maintenance::hash_kv))
        .route("/maintenance/snapshot", snapshot(api))
        .route("/maintenance/transfer-leadership", method!(api, Maintenance::move_leader))
        .route("/maintenance/downgrade", method!(api, Maintenance::downgrade))
}

fn locks(api: &Api) -> Router {
    Router::new()
        .route("/lock/lock", method!(api, Lock::lock))
        .route("/lock/unlock", method!(api, Lock::unlock))
        .route("/election/campaign", method!(api, Election::campaign))
        .route("/election/proclaim", method!(api, Election::proclaim))
        .route("/election/leader", method!(api, Election::leader))
        .route("/election/observe", observe(api))
        .route("/election/resign", method!(api, Election::resign))
}

fn auth(api: &Api) -> Router {
    Router::new()
        .route("/auth/enable", method!(api, Auth::auth_enable))
        .route("/auth/disable", method!(api, Auth::auth_disable))
        .route("/auth/status", method!(api, Auth::auth_status))
        .route("/auth/authenticate", method!(api, Auth::authenticate))
        .route("/auth/user/add", method!(api, Auth::user_add))
        .route("/auth/user/get", method!(api, Auth::user_get))
        .route("/auth/user/list", method!(api, Auth::user_list))
        .route("/auth/user/delete", method!(api, Auth::user_delete))
        .route("/auth/user/changepw", method!(api, Auth::user_change_password))
        .route("/auth/user/grant", method!(api, Auth::user_grant_role))
        .route("/auth/user/revoke", method!(api, Auth::user_revoke_role))
        .route("/auth/role/add", method!(api, Auth::role_add))
        .route("/auth/role/get", method!(api, Auth::role_get))
        .route("/auth/role/list", method!(api, Auth::role_list))
        .route("/auth/role/delete", method!(api, Auth::role_delete))
        .route("/auth/role/grant", method!(api, Auth::role_grant_permission))
        .route("/auth/role/revoke", method!(api, Auth::role_revoke_permission))
}

fn snapshot(api: &Api) -> MethodRouter {
    let api = api.clone();
    post(move |request: axum::extract::Request| async move {
        streaming(request, async |request| Maintenance::snapshot(&api, first(request)).await).await
    })
}

fn observe(api: &Api) -> MethodRouter {
    let api = api.clone();
    post(move |request: axum::extract::Request| async move {
        streaming(request, async |request| Election::observe(&api, first(request)).await).await
    })
}

/// The first message of a request. There is always one.
fn first<T: Default>(request: tonic::Request<Vec<T>>) -> tonic::Request<T> {
    request.map(|messages| messages.into_iter().next().unwrap_or_default())
}

fn watch(api: &Api) -> MethodRouter {
    let api = api.clone();
    post(move |request: axum::extract::Request| async move {
        streaming(request, async |request| {
            let (caller, needs_leader) = (Caller::of(&request), needs_leader(&request));
            let requests = tokio_stream::iter(request.into_inner()).map(Ok);
            Ok(Response::new(api.open_watch(caller, needs_leader, requests)))
        })
        .await
    })
}

fn keep_alive(api: &Api) -> MethodRouter {
    let api = api.clone();
    post(move |request: axum::extract::Request| async move {
        streaming(request, async |request| {
            let (caller, needs_leader) = (Caller::of(&request), needs_leader(&request));
            let requests = tokio_stream::iter(request.into_inner()).map(Ok);
            Ok(Response::new(api.open_keep_alive(caller, needs_leader, requests)))
        })
        .await
    })
}

//! Counts the calls of gRPC, their results and their bytes.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Bytes;
use axum::http::HeaderMap;
use hyper::body::{Body, Frame};
use pgraft_monitor::{Call, Calls, Method};

/// The services and their methods.
const METHODS: [(&str, &str); 8] = [
    ("etcdserverpb.KV", "Range Put DeleteRange Txn Compact"),
    ("etcdserverpb.Watch", "Watch"),
    ("etcdserverpb.Lease", "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases"),
    ("etcdserverpb.Cluster", "MemberAdd MemberRemove MemberUpdate MemberList MemberPromote"),
    ("etcdserverpb.Maintenance", "Alarm Status Defragment Hash HashKV Snapshot MoveLeader"),
    (
        "etcdserverpb.Auth",
        "AuthEnable AuthDisable AuthStatus Authenticate UserAdd UserGet UserList UserDelete \
         UserChangePassword UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete \
         RoleGrantPermission RoleRevokePermission",
    ),
    ("v3lockpb.Lock", "Lock Unlock"),
    ("v3electionpb.Election", "Campaign Proclaim Leader Observe Resign"),
];

/// Adds all methods to the metrics, and returns them by their paths.
pub(crate) fn methods(calls: &Calls) -> BTreeMap<String, Arc<Method>> {
    let mut methods = BTreeMap::new();
    for (service, names) in METHODS {
        for name in names.split(' ') {
            let kind = match name {
                "Watch" | "LeaseKeepAlive" => "bidi_stream",
                "Snapshot" | "Observe" => "server_stream",
                _ => "unary",
            };
            methods.insert(format!("/{service}/{name}"), calls.add(kind, service, name));
        }
    }
    methods
}

/// Takes the result of a call from the headers or trailers of its response, if they have it.
pub(crate) fn note_result(call: &mut Call, headers: &HeaderMap) {
    if let Some(code) = headers.get("grpc-status").and_then(|it| it.to_str().ok()?.parse().ok()) {
        call.code = code;
    }
}

/// The body of a request, or with its `call` that of a response.
pub(crate) struct Measured<B> {
    pub(crate) body: B,
    pub(crate) calls: Arc<Calls>,
    pub(crate) call: Option<Call>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for Measured<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            self.calls.count_bytes(self.call.is_some(), frame.data_ref().map_or(0, Bytes::len));
            if let (Some(call), Some(trailers)) = (&mut self.call, frame.trailers_ref()) {
                note_result(call, trailers);
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

//! The port for clients: gRPC, the JSON gateway, and further pages, over HTTP/1.1 and HTTP/2.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{Request, Response, StatusCode, header};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use pgraft_monitor::{Calls, Method};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::Service;
use tonic::service::Routes;

use crate::access::CertificateName;
use crate::api::Api;
use crate::measured::{self, Measured};
use crate::proto::etcdserverpb::auth_server::AuthServer;
use crate::proto::etcdserverpb::cluster_server::ClusterServer;
use crate::proto::etcdserverpb::kv_server::KvServer;
use crate::proto::etcdserverpb::lease_server::LeaseServer;
use crate::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::proto::etcdserverpb::watch_server::WatchServer;
use crate::proto::health::health_server::HealthServer;
use crate::proto::v3electionpb::election_server::ElectionServer;
use crate::proto::v3lockpb::lock_server::LockServer;
use crate::status::no_leader;
use crate::{gateway, info};

/// Largest request of the service `KV`. Requests that are only somewhat too large get etcd's error.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// A connection without traffic is checked after this time.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Calls that a client may give up before the node has read them, for example during a pause of the
/// node. After more, the connection is closed.
const ABANDONED_CALLS_MAX: usize = 65_536;

/// What is known about a connection.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    /// The name in the certificate of the client.
    pub name: CertificateName,
    /// What the client may ask for.
    pub port: Port,
}

/// What a port serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Port {
    /// Everything.
    #[default]
    All,
    /// Only gRPC.
    Grpc,
    /// Everything except gRPC.
    Http,
    /// Only the metrics and the health checks.
    Metrics,
}

impl Port {
    fn serves<B>(self, request: &Request<B>) -> bool {
        let first = request.uri().path().split('/').nth(1);
        match self {
            Port::All => true,
            Port::Grpc => is_grpc(request),
            Port::Http => !is_grpc(request) && first.is_some_and(|it| !it.contains("pb.")),
            Port::Metrics => matches!(first, Some("metrics" | "health" | "livez" | "readyz")),
        }
    }
}

/// Serves clients until the node ends. `pages` are further HTTP paths, for example `/metrics`.
pub async fn serve<C>(
    api: Api,
    pages: Router,
    calls: Arc<Calls>,
    mut connections: mpsc::Receiver<(C, Origin)>,
) where
    C: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let json = if api.options.serves_json { gateway::router(&api) } else { Router::new() };
    let router = services(&api).into_axum_router().reset_fallback();
    let router = router.merge(json).merge(info::router(&api)).merge(pages);
    let kv = KvServer::new(api.clone()).accept_compressed(Gzip);
    let paths = Arc::new(Paths {
        api: api.clone(),
        kv: kv.max_decoding_message_size(REQUEST_BYTES_MAX),
        // Without `with_state`, axum prepares the handler again for each request.
        others: router.fallback(async |it: axum::extract::Request| unknown(&it)).with_state(()),
        methods: measured::methods(&calls),
        calls,
    });
    let accept = async {
        while let Some((connection, origin)) = connections.recv().await {
            tokio::spawn(serve_connection(connection, origin, Arc::clone(&paths)));
        }
    };
    tokio::select! {
        biased;
        () = accept => {}
        () = api.changes.run() => {}
    }
}

/// The handlers of all paths. Most requests are for the service `KV`. They do not pass through the
/// router, which would cost CPU time.
struct Paths {
    api: Api,
    kv: KvServer<Api>,
    others: Router,
    methods: BTreeMap<String, Arc<Method>>,
    calls: Arc<Calls>,
}

impl Paths {
    async fn answer(&self, port: Port, request: Request<Incoming>) -> Response<Body> {
        if !port.serves(&request) {
            return unknown(&request).map(Body::new);
        }
        let Some(method) = self.methods.get(request.uri().path()) else {
            if self.lacks_leader(&request, gateway::HAS_LEADER) {
                return gateway::refusal(&no_leader()).map(Body::new);
            }
            // The services are always ready, so `poll_ready` is not called.
            let Ok(response) = self.others.clone().call(request).await;
            return response.map(Body::new);
        };
        let mut call = method.begin();
        let request = request.map(|body| Measured { body, calls: self.calls.clone(), call: None });
        let Ok(response) = if self.lacks_leader(&request, "hasleader") {
            Ok(no_leader().into_http())
        } else if request.uri().path().starts_with("/etcdserverpb.KV/") {
            self.kv.clone().call(request).await
        } else {
            self.others.clone().call(request).await.map(|it| it.map(Body::new))
        };
        measured::note_result(&mut call, response.headers());
        response
            .map(|body| Body::new(Measured { body, calls: self.calls.clone(), call: Some(call) }))
    }

    /// Whether the request has this header, which demands a leader, and there is none.
    fn lacks_leader<B>(&self, request: &Request<B>, header: &str) -> bool {
        request.headers().get(header).is_some_and(|is| is == "true")
            && self.api.node.view().leader == 0
    }
}

async fn serve_connection<C>(connection: C, Origin { name, port }: Origin, paths: Arc<Paths>)
where
    C: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let streams_max = paths.api.options.streams_max;
    let answer = service_fn(move |mut request: Request<Incoming>| {
        if name.0.is_some() {
            request.extensions_mut().insert(name.clone());
        }
        let paths = Arc::clone(&paths);
        async move { Ok::<_, Infallible>(paths.answer(port, request).await) }
    });
    let mut server = Builder::new(TokioExecutor::new());
    // With a timer, hyper limits the time for the headers of a request.
    server.http1().timer(TokioTimer::new());
    let mut http2 = server.http2();
    http2.timer(TokioTimer::new()).keep_alive_interval(PING_INTERVAL);
    http2.max_concurrent_streams(streams_max).max_pending_accept_reset_streams(ABANDONED_CALLS_MAX);
    // A request that is refused before its body has arrived can count as an error of the client.
    http2.max_local_error_reset_streams(None);
    if let Err(error) = server.serve_connection(TokioIo::new(connection), answer).await {
        tracing::debug!(%error, "a connection of a client of etcd has ended");
    }
}

/// Requests may be compressed. Responses never are: some clients always offer it.
fn services(api: &Api) -> Routes {
    Routes::new(WatchServer::new(api.clone()).accept_compressed(Gzip))
        .add_service(LeaseServer::new(api.clone()).accept_compressed(Gzip))
        .add_service(ClusterServer::new(api.clone()).accept_compressed(Gzip))
        .add_service(MaintenanceServer::new(api.clone()).accept_compressed(Gzip))
        .add_service(AuthServer::new(api.clone()).accept_compressed(Gzip))
        .add_service(LockServer::new(api.clone()).accept_compressed(Gzip))
        .add_service(ElectionServer::new(api.clone()).accept_compressed(Gzip))
        .add_service(HealthServer::new(api.clone()).accept_compressed(Gzip))
}

pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Answers requests for paths that do not exist.
fn unknown<B>(request: &Request<B>) -> axum::response::Response {
    if is_grpc(request) {
        let path = request.uri().path();
        return Status::unimplemented(format!("pgraft does not serve {path}")).into_http();
    }
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

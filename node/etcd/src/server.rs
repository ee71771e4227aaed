//! The port for clients: gRPC, the JSON gateway, and further pages, over HTTP/1.1 and HTTP/2.

use std::time::Duration;

use axum::Router;
use axum::http::{Request, StatusCode, header};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::Routes;

use crate::access::CertificateName;
use crate::api::Api;
use crate::proto::etcdserverpb::auth_server::AuthServer;
use crate::proto::etcdserverpb::cluster_server::ClusterServer;
use crate::proto::etcdserverpb::kv_server::KvServer;
use crate::proto::etcdserverpb::lease_server::LeaseServer;
use crate::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::proto::etcdserverpb::watch_server::WatchServer;
use crate::proto::health::health_server::HealthServer;
use crate::proto::v3electionpb::election_server::ElectionServer;
use crate::proto::v3lockpb::lock_server::LockServer;
use crate::{gateway, info};

/// Largest request of the service `KV`: the largest request of etcd plus 512 KiB, so that slightly
/// larger requests get the error that they are too large.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// A connection without traffic is checked after this time.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// Serves clients until the node ends. `pages` are further HTTP paths, for example `/metrics`. Each
/// connection comes with the name in the certificate of its client.
pub async fn serve<C>(
    api: Api,
    pages: Router,
    mut connections: mpsc::Receiver<(C, CertificateName)>,
) where
    C: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let router = services(&api)
        .into_axum_router()
        .reset_fallback()
        .merge(gateway::router(&api))
        .merge(info::router(&api))
        .merge(pages)
        .fallback(unknown);
    let paths = Paths {
        kv: KvServer::new(api.clone()).max_decoding_message_size(REQUEST_BYTES_MAX),
        // Without this call, axum prepares the handler again for each request.
        others: router.with_state(()),
    };
    let accept = async {
        while let Some((connection, name)) = connections.recv().await {
            tokio::spawn(serve_connection(connection, name, paths.clone()));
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
#[derive(Clone)]
struct Paths {
    kv: KvServer<Api>,
    others: Router,
}

async fn serve_connection<C>(connection: C, name: CertificateName, paths: Paths)
where
    C: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let answer = service_fn(move |mut request: Request<Incoming>| {
        if name.0.is_some() {
            request.extensions_mut().insert(name.clone());
        }
        // Both are always ready, so `poll_ready` is not called.
        if request.uri().path().starts_with("/etcdserverpb.KV/") {
            return paths.kv.clone().call(request);
        }
        let response = paths.others.clone().call(request);
        Box::pin(async { Ok(response.await?.map(Body::new)) })
    });
    let mut server = Builder::new(TokioExecutor::new());
    // With a timer, hyper limits the time for the headers of a request.
    server.http1().timer(TokioTimer::new());
    let mut http2 = server.http2();
    http2.timer(TokioTimer::new()).keep_alive_interval(PING_INTERVAL).max_concurrent_streams(None);
    if let Err(error) = server.serve_connection(TokioIo::new(connection), answer).await {
        tracing::debug!(%error, "a connection of a client of etcd has ended");
    }
}

fn services(api: &Api) -> Routes {
    Routes::new(WatchServer::new(api.clone()))
        .add_service(LeaseServer::new(api.clone()))
        .add_service(ClusterServer::new(api.clone()))
        .add_service(MaintenanceServer::new(api.clone()))
        .add_service(AuthServer::new(api.clone()))
        .add_service(LockServer::new(api.clone()))
        .add_service(ElectionServer::new(api.clone()))
        .add_service(HealthServer::new(api.clone()))
}

/// Answers requests for paths that do not exist.
async fn unknown(request: axum::extract::Request) -> axum::response::Response {
    let is_grpc = request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if is_grpc {
        let path = request.uri().path();
        return Status::unimplemented(format!("pgraft does not serve {path}")).into_http();
    }
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

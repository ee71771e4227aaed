//! The port for clients of a node that cannot serve them. Every request gets the reason.

use std::convert::Infallible;

use axum::http::{Request, StatusCode};
use axum::response::Response;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tonic::{Code, Status};

use crate::info::{as_json, as_text};
use crate::server::{Origin, is_grpc};

/// Answers all requests with `reason`, until the channel is closed.
pub async fn refuse<C>(reason: String, mut connections: mpsc::Receiver<(C, Origin)>)
where
    C: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    while let Some((connection, _)) = connections.recv().await {
        let reason = reason.clone();
        let answer = service_fn(move |request| {
            std::future::ready(Ok::<_, Infallible>(refusal(&request, &reason)))
        });
        tokio::spawn(async move {
            let mut server = Builder::new(TokioExecutor::new());
            server.http1().timer(TokioTimer::new());
            let _closed = server.serve_connection(TokioIo::new(connection), answer).await;
        });
    }
}

fn refusal(request: &Request<Incoming>, reason: &str) -> Response {
    if is_grpc(request) {
        return Status::unavailable(reason).into_http();
    }
    let body = match request.uri().path() {
        // A supervisor restarts a process that fails this check, which would not help.
        path if path.starts_with("/livez") => return as_text(Ok(())),
        "/health" => json!({ "health": "false", "reason": reason }),
        path if path.starts_with("/v3") => {
            json!({ "error": reason, "code": Code::Unavailable as i32, "message": reason })
        }
        _ => return as_text(Err(reason.to_owned())),
    };
    as_json(StatusCode::SERVICE_UNAVAILABLE, &body)
}

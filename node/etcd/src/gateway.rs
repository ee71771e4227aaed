//! The services as JSON over HTTP, in the form of etcd's gateway: field names as in the .proto
//! files, bytes in base64, 64-bit numbers as strings, and no fields with the value zero.

mod routes;

use std::future::Future;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Response;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio_stream::{Stream, StreamExt};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use crate::access::CertificateName;

pub(crate) use routes::router;

/// The header that stands for the metadata `hasleader`.
pub(crate) const HAS_LEADER: &str = "grpc-metadata-hasleader";
/// Largest body of a request: the largest request of etcd in base64, and some space.
const BODY_BYTES_MAX: usize = 4 << 20;

/// A request over HTTP.
struct HttpRequest {
    headers: HeaderMap,
    certificate_name: Option<CertificateName>,
    body: Bytes,
}

impl HttpRequest {
    async fn read(request: axum::extract::Request) -> Result<HttpRequest, Status> {
        let (parts, body) = request.into_parts();
        let too_large = |_| crate::options::too_large();
        Ok(HttpRequest {
            certificate_name: parts.extensions.get::<CertificateName>().cloned(),
            headers: parts.headers,
            body: axum::body::to_bytes(body, BODY_BYTES_MAX).await.map_err(too_large)?,
        })
    }

    /// The messages in the body. An empty body stands for an empty message.
    fn messages<T: DeserializeOwned + Default>(&self) -> Result<Vec<T>, Status> {
        let values = serde_json::Deserializer::from_slice(&self.body).into_iter::<Value>();
        let mut messages = values
            .map(|value| T::deserialize(without_null(value?)))
            .collect::<Result<Vec<T>, _>>()
            .map_err(|error| Status::invalid_argument(format!("malformed JSON: {error}")))?;
        if messages.is_empty() {
            messages.push(T::default());
        }
        Ok(messages)
    }

    /// Wraps a message for a service. The header `authorization` has the meaning of the metadata
    /// `token`.
    fn wrap<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let token = self.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        if let Some(token) = token.and_then(|token| token.parse().ok()) {
            request.metadata_mut().insert("authorization", token);
        }
        if self.headers.get(HAS_LEADER).is_some_and(|is| is == "true") {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        if let Some(name) = &self.certificate_name {
            request.extensions_mut().insert(name.clone());
        }
        request
    }
}

/// Removes the members that are `null`. As in etcd, they stand for the default value.
fn without_null(value: Value) -> Value {
    match value {
        Value::Object(members) => {
            let members = members.into_iter().filter(|(_, member)| !member.is_null());
            members.map(|(name, member)| (name, without_null(member))).collect()
        }
        Value::Array(elements) => elements.into_iter().map(without_null).collect(),
        other => other,
    }
}

/// Calls a method that has one request and one response.
async fn unary<Q, R, F>(
    request: axum::extract::Request,
    method: impl FnOnce(Request<Q>) -> F,
) -> Response
where
    Q: DeserializeOwned + Default,
    R: Serialize,
    F: Future<Output = Result<tonic::Response<R>, Status>>,
{
    let call = async {
        let request = HttpRequest::read(request).await?;
        let message = request.messages()?.swap_remove(0);
        let response = method(request.wrap(message)).await?;
        serde_json::to_vec(response.get_ref()).map_err(|error| Status::internal(error.to_string()))
    };
    match call.await {
        Ok(body) => json_response(StatusCode::OK, body.into()),
        Err(status) => refusal(&status),
    }
}

/// Calls a method that has a stream of responses. Each becomes one line.
async fn streaming<Q, R, S>(
    request: axum::extract::Request,
    method: impl AsyncFnOnce(Request<Vec<Q>>) -> Result<tonic::Response<S>, Status>,
) -> Response
where
    Q: DeserializeOwned + Default,
    R: Serialize + Send + 'static,
    S: Stream<Item = Result<R, Status>> + Send + 'static,
{
    let open = async {
        let request = HttpRequest::read(request).await?;
        method(request.wrap(request.messages()?)).await
    };
    match open.await {
        Ok(responses) => {
            let mut responses = Box::pin(responses.into_inner());
            let first = responses.next().await;
            // Report `Unavailable` in the HTTP status, as etcd does. With another status, Patroni
            // gives up its lease.
            if let Some(Err(status)) = &first
                && status.code() == Code::Unavailable
            {
                return refusal(status);
            }
            let lines = tokio_stream::iter(first).chain(responses).map(line);
            json_response(StatusCode::OK, Body::from_stream(lines))
        }
        Err(status) => refusal(&status),
    }
}

fn line<R: Serialize>(response: Result<R, Status>) -> Result<Vec<u8>, serde_json::Error> {
    #[derive(Serialize)]
    struct Line<R> {
        result: R,
    }
    let mut line = match response {
        Ok(result) => serde_json::to_vec(&Line { result })?,
        Err(status) => {
            let (code, http) = (status.code() as i32, http_status(status.code()));
            serde_json::to_vec(&json!({ "error": {
                "grpc_code": code,
                "http_code": http.as_u16(),
                "http_status": http.canonical_reason(),
                "message": status.message(),
                "code": code,
                "details": [],
            }}))?
        }
    };
    line.push(b'\n');
    Ok(line)
}

/// An error in a form that contains the fields of all versions of etcd's gateway.
pub(crate) fn refusal(status: &Status) -> Response {
    let message = status.message();
    let code = status.code() as i32;
    let body = json!({ "error": message, "message": message, "code": code, "details": [] });
    json_response(http_status(status.code()), body.to_string().into())
}

fn json_response(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let json = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => {
            StatusCode::BAD_REQUEST
        }
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

    #[test]
    fn null_stands_for_the_default_value() {
        let body = r#"{
            "compare": null,
            "success": [{ "request_put": { "key": "YQ==", "value": null, "lease": null } }]
        }"#;
        let (headers, body) = (HeaderMap::new(), Bytes::from(body));
        let request = HttpRequest { headers, certificate_name: None, body };
        let put = PutRequest { key: b"a".to_vec(), ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
        let expected = TxnRequest { success, ..TxnRequest::default() };
        assert_eq!(request.messages::<TxnRequest>().unwrap(), [expected]);
    }
}

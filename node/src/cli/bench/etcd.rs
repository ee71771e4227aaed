//! A client of the benchmark that uses etcd's API.
//!
//! It writes gRPC messages directly to HTTP/2 streams. The client shares the CPUs with the servers,
//! and tonic's client would take a large part of the CPU time away from them.

use axum::http::{Request, Uri, header};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::RecvStream;
use h2::client::SendRequest;
use pgraft_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use pgraft_etcd::proto::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use prost::Message;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::Operation;

/// A message of gRPC begins with a flag for compression and its length.
const PREFIX_BYTES: usize = 5;

pub(super) struct Client {
    connection: SendRequest<Bytes>,
    put: Uri,
    range: Uri,
    /// Reports changes of the key that this client writes.
    watch: Option<Responses>,
}

impl Client {
    /// Opens a connection, and a watch for a key.
    pub(super) async fn connect(
        address: &str,
        watched: Option<String>,
    ) -> Result<Client, Box<dyn std::error::Error + Send + Sync>> {
        let method = |name| format!("http://{address}/etcdserverpb.{name}").parse::<Uri>();
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (mut connection, traffic) = h2::client::handshake(stream).await?;
        tokio::spawn(traffic);
        let mut watch = None;
        if let Some(key) = watched {
            let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let mut responses = call(&mut connection, &method("Watch/Watch")?, request).await?;
            // The first response says that the watch has begun.
            responses.next::<WatchResponse>().await.ok_or("the watch was refused")?;
            watch = Some(responses);
        }
        Ok(Client { connection, put: method("KV/Put")?, range: method("KV/Range")?, watch })
    }

    /// Sends a request. Returns the time of its answer, or `None` if it failed. For a put to a
    /// watched key, this is the time at which the watch reported the put.
    pub(super) async fn ask(
        &mut self,
        operation: Operation,
        key: String,
        size: usize,
    ) -> Option<Instant> {
        let (connection, key) = (&mut self.connection, key.into_bytes());
        if operation == Operation::Get {
            let request = RangeRequest { key, ..RangeRequest::default() };
            return answered_at::<RangeResponse>(connection, &self.range, request).await;
        }
        let request = PutRequest { key, value: vec![b'v'; size], ..PutRequest::default() };
        let put = answered_at::<PutResponse>(connection, &self.put, request);
        let Some(watch) = &mut self.watch else { return put.await };
        let reported = async { watch.next::<WatchResponse>().await.map(|_| Instant::now()) };
        let both =
            tokio::try_join!(async { put.await.ok_or(()) }, async { reported.await.ok_or(()) });
        both.ok().map(|(_, reported)| reported)
    }
}

/// Calls a method that has one response. `None` if it fails.
async fn answered_at<M: Message + Default>(
    connection: &mut SendRequest<Bytes>,
    method: &Uri,
    request: impl Message,
) -> Option<Instant> {
    let mut responses = call(connection, method, request).await.ok()?;
    responses.next::<M>().await?;
    let trailers = responses.stream.trailers().await.ok()??;
    (trailers.get("grpc-status")? == "0").then(Instant::now)
}

async fn call(
    connection: &mut SendRequest<Bytes>,
    method: &Uri,
    request: impl Message,
) -> Result<Responses, h2::Error> {
    let length = request.encoded_len();
    let mut message = BytesMut::with_capacity(PREFIX_BYTES + length);
    message.put_uint(length as u64, PREFIX_BYTES);
    request.encode(&mut message).expect("the buffer grows");
    let head = Request::post(method).header(header::CONTENT_TYPE, "application/grpc");
    let head = head.header(header::TE, "trailers").body(()).expect("the headers are constant");
    std::future::poll_fn(|context| connection.poll_ready(context)).await?;
    let (response, mut body) = connection.send_request(head, false)?;
    body.send_data(message.freeze(), true)?;
    Ok(Responses { stream: response.await?.into_body(), received: BytesMut::new() })
}

/// The responses to one call.
struct Responses {
    stream: RecvStream,
    received: BytesMut,
}

impl Responses {
    /// `None` after the last response, and after an error.
    async fn next<M: Message + Default>(&mut self) -> Option<M> {
        let length = self.take(PREFIX_BYTES).await?.get_uint(PREFIX_BYTES);
        M::decode(self.take(length as usize).await?).ok()
    }

    async fn take(&mut self, bytes: usize) -> Option<BytesMut> {
        while self.received.len() < bytes {
            let data = self.stream.data().await?.ok()?;
            self.stream.flow_control().release_capacity(data.len()).ok()?;
            self.received.extend_from_slice(&data);
        }
        Some(self.received.split_to(bytes))
    }
}

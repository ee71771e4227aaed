//! The server for clients on the Unix socket: reads requests, passes them to the gateway, and
//! writes responses.
//!
//! Each connection handles one request at a time. A client can open several connections. A request
//! has one response, except those of `long_answers.rs`.

pub(crate) mod auto_compaction;
pub(crate) mod etcd;
pub(crate) mod excluded;
pub(crate) mod failures;
pub(crate) mod gateway;
mod long_answers;
mod main_server;
pub(crate) mod monitoring;
pub(crate) mod rejoin_requests;
mod session;
mod table_reads;

use std::any::Any;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use pgraft_client::rpc;
use pgraft_transport::{AnyListener, AnyNet, Net, Stream};
use pgraft_watch as watch;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::environment::clock::boottime_ns;
use crate::node::settings::Settings;
use crate::state::shared_cache::{self, SharedCache, descriptor};

use excluded::Excluded;
use gateway::Gateway;
use long_answers::{follow_change, send_chunks};
use main_server::{Claim, MainServer};
use rpc::{Answer, FRAME_BYTES_MAX, Failure, FailureKind, Op, Request, Response};
use table_reads::{SharedSnapshots, TableReads};

/// Space for the fields around a reply, command or event, in bytes.
const ENVELOPE_BYTES: usize = 1 << 10;
const _: () = {
    use pgraft_host::limits::{EVENT_BYTES_MAX, REPLY_BYTES_MAX};
    assert!(REPLY_BYTES_MAX + ENVELOPE_BYTES <= FRAME_BYTES_MAX);
    assert!(EVENT_BYTES_MAX + ENVELOPE_BYTES <= FRAME_BYTES_MAX);
    // Nodes also forward commands and replies to each other.
    assert!(REPLY_BYTES_MAX + ENVELOPE_BYTES <= pgraft_transport::limits::RPC_BYTES_MAX);
    assert!(
        pgraft_replica::limits::COMMAND_BYTES_MAX + ENVELOPE_BYTES
            <= pgraft_transport::limits::RPC_BYTES_MAX
    );
};

/// Client connections at the same time. Further clients wait in the socket's backlog.
const CONNECTIONS_MAX: usize = 4096;

/// Pause after a connection could not be accepted, for example because there are no free file
/// descriptors.
const ACCEPT_PAUSE_MS: u64 = 100;
/// Time limit for reading the body of a request, after its length.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Total size of all requests in progress, in bytes. Further requests wait in the sockets of their
/// clients.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Lists of rows and snapshots of tables at the same time. Each needs a thread.
const LISTINGS_MAX: usize = 128;

/// State of the node, as clients see it.
#[derive(Clone)]
pub(crate) enum Service {
    /// The node is starting.
    Starting,
    /// The node waits until it is added to a cluster.
    Joining(rejoin_requests::Requests),
    /// The node must not take part.
    Excluded(Arc<Excluded>),
    /// The node accepts requests.
    Running(Gateway),
    /// The node has ended, for this reason.
    Ended(String),
}

/// The listening socket.
pub(crate) struct Socket {
    net: AnyNet,
    listener: AnyListener,
}

impl Socket {
    /// Starts to listen for clients.
    pub(crate) async fn bind((net, address): (AnyNet, String)) -> io::Result<Socket> {
        let listener = net.bind(&address).await;
        let listener = listener.map_err(|error| {
            io::Error::new(error.kind(), format!("listen at {address}: {error}"))
        })?;
        Ok(Socket { net, listener })
    }

    /// Accepts and serves clients. Never returns.
    pub(crate) async fn serve(mut self, service: watch::Receiver<Service>, rules: Rules) {
        let (places, rules) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), Arc::new(rules));
        loop {
            let place = Arc::clone(&places).acquire_owned().await;
            let stream = match self.net.accept(&mut self.listener).await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "could not accept a client connection");
                    tokio::time::sleep(Duration::from_millis(ACCEPT_PAUSE_MS)).await;
                    continue;
                }
            };
            let (service, rules) = (service.clone(), Arc::clone(&rules));
            tokio::spawn(async move {
                if let Err(error) = talk(stream, service, &rules).await {
                    tracing::debug!(%error, "client connection ended");
                }
                drop(place);
            });
        }
    }
}

/// Settings and limits shared by all connections.
pub(crate) struct Rules {
    /// The setting `read_consistency` is `stale`. Always false in PostgreSQL, where each request
    /// contains the consistency that the SQL session has set.
    reads_stale: bool,
    /// The same for `lease`.
    reads_under_lease: bool,
    request_bytes: Semaphore,
    /// Snapshots that are being sent at the same time.
    snapshots: Semaphore,
    listings: Arc<Semaphore>,
    shared_snapshots: SharedSnapshots,
    main_server: MainServer,
}

impl Rules {
    pub(crate) fn new(settings: &Settings) -> Rules {
        Rules {
            reads_stale: settings.read_consistency == "stale",
            reads_under_lease: settings.read_consistency == "lease",
            request_bytes: Semaphore::new(REQUEST_BYTES_MAX),
            snapshots: Semaphore::new(1),
            listings: Arc::new(Semaphore::new(LISTINGS_MAX)),
            shared_snapshots: SharedSnapshots::default(),
            main_server: MainServer::new(settings.is_embedded),
        }
    }
}

/// State of one connection.
struct Connection<'a> {
    rules: &'a Rules,
    /// Whether the setting `read_consistency` applies. [`Op::Hello`] can change it.
    follows_setting: bool,
    /// Present if the client is the main server.
    claim: Option<Claim<'a>>,
    tables: TableReads,
    /// Present if the client has asked for it. It then gets the answers of this connection.
    cache: Option<Arc<SharedCache>>,
    /// Whether the file of the cache goes with the next response.
    sends_cache: bool,
}

impl Connection<'_> {
    async fn answer(&mut self, gateway: &Gateway, request: Request) -> Answer {
        if let Op::SharedCache { layout } = request.op {
            self.cache = (layout == shared_cache::LAYOUT).then(|| gateway.shared_cache()).flatten();
            self.sends_cache = true;
            return Answer::Outcome { index: 0, outcome: Ok(boottime_ns().to_le_bytes().into()) };
        }
        let cache = self.cache.as_ref().filter(|_| shared_cache::is_cacheable(&request.op));
        let cache = cache.map(|cache| (cache, request.op.clone()));
        let answer = gateway.handle(request).await;
        if let Some((cache, op)) = cache {
            cache.add(&op, &answer);
        }
        answer
    }

    /// Sends the first bytes of a response with the file of the cache, if it is due. Returns their
    /// number. A client that gets no file sends each query to the node.
    fn send_cache(&mut self, stream: &dyn Any, response: &[u8]) -> Option<usize> {
        let cache = std::mem::take(&mut self.sends_cache).then_some(self.cache.as_ref())??;
        descriptor::write(stream.downcast_ref::<UnixStream>()?.as_fd(), response, cache.file()).ok()
    }
}

async fn talk(
    stream: Box<dyn Stream>,
    service: watch::Receiver<Service>,
    rules: &Rules,
) -> io::Result<()> {
    let (claim, tables, cache, sends_cache) = Default::default();
    let mut connection =
        Connection { rules, follows_setting: true, claim, tables, cache, sends_cache };
    // One system call reads the length and the body of a small request.
    let (mut stream, mut body) = (BufReader::with_capacity(1 << 10, stream), Vec::new());
    loop {
        let mut header = [0; 4];
        match stream.read_exact(&mut header).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        };
        let length = rpc::body_length(header).map_err(io::Error::other)?;
        let weight = u32::try_from(length).map_err(io::Error::other)?;
        let held = rules.request_bytes.acquire_many(weight).await.map_err(io::Error::other)?;
        body.clear();
        // The buffer grows as bytes arrive, so a wrong length does not allocate memory.
        let mut rest = (&mut stream).take(length as u64);
        let read = timeout(BODY_TIMEOUT, rest.read_to_end(&mut body)).await??;
        if read < length {
            return Ok(());
        }
        let response = respond(&body, &service, &mut stream, &mut connection).await?;
        drop(held);
        let response = response.encode();
        let sent = connection.send_cache(&**stream.get_ref(), &response).unwrap_or(0);
        stream.write_all(&response[sent..]).await?;
        if body.capacity() > 64 << 10 {
            body = Vec::new();
        }
    }
}

/// Carries out a request and returns its response. For a snapshot, sends the chunks first.
async fn respond(
    body: &[u8],
    service: &watch::Receiver<Service>,
    stream: &mut (impl AsyncWrite + Unpin),
    connection: &mut Connection<'_>,
) -> io::Result<Response> {
    let rules = connection.rules;
    let mut request = match Request::decode(body) {
        Ok(request) => request,
        Err(error) => {
            let failure = Failure::new(FailureKind::BadRequest, error.to_string());
            return Ok(Response { id: 0, answer: Answer::Failed(failure) });
        }
    };
    match &mut request.op {
        Op::Query { stale, .. } | Op::Evaluate { stale, .. } | Op::Machines { stale } => {
            *stale |= connection.follows_setting && rules.reads_stale;
        }
        Op::Hello { own_consistency, .. } => {
            connection.follows_setting = !*own_consistency;
            let answer = Answer::Hello { version: rpc::VERSION };
            return Ok(Response { id: request.id, answer });
        }
        Op::Attach { server } if connection.claim.is_none() => {
            connection.claim = rules.main_server.claim(*server);
        }
        _ => {}
    }
    if connection.follows_setting && rules.reads_under_lease {
        request.op = request.op.under_lease();
    }
    let (id, service) = (request.id, service.borrow().clone());
    let saving = (&rules.snapshots, "another snapshot is being saved");
    let mut answer = match (service, &request.op) {
        (_, &Op::ShareSnapshot { id, keep }) => {
            connection.tables.share(&rules.shared_snapshots, id, keep)
        }
        (Service::Running(gateway), &Op::Snapshot { stale }) => {
            let open = gateway.snapshot(stale, request.deadline_ms);
            send_chunks(async { open.await.map_err(Answer::Failed) }, saving, id, stream).await?
        }
        (Service::Excluded(node), &Op::Snapshot { stale }) => {
            let open = async { node.snapshot(stale).map_err(Answer::Failed) };
            send_chunks(open, saving, id, stream).await?
        }
        (Service::Running(gateway), Op::Rows { machine, table }) => {
            let open = gateway.rows(machine, table.as_deref(), request.deadline_ms);
            send_chunks(open, (&rules.listings, "too many rows are being listed"), id, stream)
                .await?
        }
        (Service::Running(it), Op::Tables { .. } | Op::Scan { .. }) => {
            let answer = Box::pin(connection.tables.answer(&it, &rules.listings, request));
            answer.await.unwrap_or_else(Answer::Failed)
        }
        (Service::Running(it), Op::FollowChange { .. }) => {
            follow_change(&it, request, stream).await?
        }
        (Service::Excluded(node), _) => node.handle(request).await,
        (Service::Joining(rejoin), Op::Rejoin) => rejoin.send(request.deadline_ms).await,
        (Service::Running(gateway), _) => connection.answer(&gateway, request).await,
        (service, _) => Answer::Failed(unavailable(&service)),
    };
    if let Answer::Status(report) = &mut answer {
        report.main_server = rules.main_server.current();
    }
    Ok(Response { id, answer })
}

fn unavailable(service: &Service) -> Failure {
    if let Service::Ended(why) = service {
        return Failure::new(FailureKind::Stopping, format!("the node has stopped: {why}"))
            .hint("See the node's log.");
    }
    Failure::new(FailureKind::NotReady, "the node is starting or joining").hint(
        "Try again in a few seconds. If it still fails, see the node's log; a joining node must be \
         added first.",
    )
}

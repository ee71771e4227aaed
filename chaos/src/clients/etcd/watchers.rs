//! Clients that watch keys through etcd's service `Watch`. All messages are written into the
//! history; `judging::etcd::watches` checks them.
//!
//! Each client has one stream with several watchers. The first one follows all keys from the last
//! revision that the client has seen, as the clients of etcd do after a lost connection. The others
//! watch some keys from an old, the next or a future revision, with different options. Sometimes a
//! client reads so slowly that the node has to wait for it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use pgraft_etcd::proto::etcdserverpb::watch_client::WatchClient;
use pgraft_etcd::proto::etcdserverpb::watch_create_request::FilterType;
use pgraft_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use pgraft_etcd::proto::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use pgraft_judge::history::{EventKind, Message};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::{CONNECT, Network, URL};
use crate::clients::roster::Roster;
use crate::journal::Journal;
use crate::seed::Rng;

/// Number of watching clients.
const CLIENTS: u64 = 4;
/// Maximum number of watchers of a stream, besides the first one.
const MORE_WATCHERS_MAX: u64 = 4;
/// Minimum and maximum life of a stream, in milliseconds.
const STREAM_MS: (u64, u64) = (200, 8_000);
/// Maximum time that a slow client waits before it reads on, in milliseconds.
const SLOW_MS_MAX: u64 = 2_000;
/// Bytes that a node may send before the client reads. It is small, so that slow clients soon make
/// the node wait.
const WINDOW_BYTES: u32 = 1 << 10;
/// Time without a message after which a client asks for progress.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum pause before a client opens another stream, in milliseconds.
const PAUSE_MS_MAX: u64 = 300;
/// Maximum distance of an old or future start revision from the newest one.
const DISTANCE_MAX: u64 = 60;
/// Prefixes of the keys that some workloads write.
const PREFIXES: [&[u8]; 5] = [b"", b"r/", b"t/", b"l/", b"lock"];
/// The id with which a node answers a request for progress.
const ALL_WATCHERS: i64 = -1;

/// State that the watching clients share.
pub(crate) struct Watchers {
    network: Network,
    roster: Rc<Roster>,
    journal: Journal,
    streams: Cell<u64>,
    /// The newest revision in a response.
    newest: Cell<i64>,
    /// The clients that have not yet received all changes from before the end of the faults.
    behind: RefCell<BTreeSet<u64>>,
}

impl Watchers {
    pub(crate) fn new(network: Network, roster: &Rc<Roster>, journal: &Journal) -> Rc<Watchers> {
        Rc::new(Watchers {
            network,
            roster: Rc::clone(roster),
            journal: journal.clone(),
            streams: Cell::default(),
            newest: Cell::new(1),
            behind: RefCell::new((1..=CLIENTS).collect()),
        })
    }

    /// The clients that have not yet received all changes from before the end of the faults.
    pub(crate) fn behind(&self) -> Vec<u64> {
        self.behind.borrow().iter().copied().collect()
    }

    /// The clients. `rng` returns the random numbers of a client.
    pub(crate) fn clients(self: &Rc<Watchers>, rng: impl Fn(u64) -> Rng) -> Vec<WatchingClient> {
        let client = |number| {
            let (shared, rng) = (Rc::clone(self), rng(number));
            WatchingClient { shared, rng, number, next: 1, wanted: None }
        };
        (1..=CLIENTS).map(client).collect()
    }
}

/// A client with one stream at a time.
pub(crate) struct WatchingClient {
    shared: Rc<Watchers>,
    rng: Rng,
    number: u64,
    /// The first revision that the client has not seen.
    next: i64,
    /// After the end of the faults: the revision that it must reach.
    wanted: Option<i64>,
}

/// An open stream.
struct Stream {
    number: u64,
    node: u64,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// The id of the watcher that follows all keys.
    first: Option<i64>,
    /// The ids of the others.
    others: Vec<i64>,
}

impl WatchingClient {
    /// Opens one stream after the other until the run ends.
    pub(crate) async fn run(mut self) {
        while !self.shared.roster.is_over() {
            sleep(Duration::from_millis(self.rng.below(PAUSE_MS_MAX))).await;
            let Some(node) = self.shared.roster.pick(&mut self.rng) else { continue };
            if let Some(stream) = self.open(node).await {
                self.follow(stream).await;
            }
        }
    }

    async fn open(&mut self, node: u64) -> Option<Stream> {
        let (requests, receiver) = mpsc::channel(16);
        let endpoint = Endpoint::from_static(URL).initial_stream_window_size(WINDOW_BYTES);
        let mut client = WatchClient::new(self.shared.network.channel(node, endpoint));
        let opening = client.watch(ReceiverStream::new(receiver));
        let responses = timeout(2 * CONNECT, opening).await.ok()?.ok()?.into_inner();
        self.shared.streams.set(self.shared.streams.get() + 1);
        let number = self.shared.streams.get();
        let stream = Stream { number, node, requests, responses, first: None, others: Vec::new() };
        let start_revision = self.next;
        let all = WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision,
            prev_kv: self.rng.coin(),
            ..WatchCreateRequest::default()
        };
        self.send(&stream, RequestUnion::CreateRequest(all)).await?;
        for _ in 0..self.rng.below(MORE_WATCHERS_MAX + 1) {
            let request = RequestUnion::CreateRequest(self.draw());
            self.send(&stream, request).await?;
        }
        Some(stream)
    }

    /// Draws a watcher of some keys.
    fn draw(&mut self) -> WatchCreateRequest {
        let prefix: &[u8] = self.rng.pick::<&[u8]>(&PREFIXES);
        let (key, range_end) = pgraft_kv::prefix_range(prefix);
        let (newest, distance) = (self.shared.newest.get(), self.rng.below(DISTANCE_MAX) as i64);
        // A watcher of a future revision delays the answer to a request for progress.
        let has_future = !self.shared.roster.have_faults_ended();
        let start_revision = match self.rng.below(4) {
            0 => 0,
            1 if has_future => newest + distance,
            _ => (newest - distance).max(1),
        };
        let filter = match self.rng.below(6) {
            0 => Some(FilterType::Noput),
            1 => Some(FilterType::Nodelete),
            _ => None,
        };
        WatchCreateRequest {
            key,
            range_end,
            start_revision,
            filters: filter.into_iter().map(i32::from).collect(),
            prev_kv: self.rng.coin(),
            fragment: self.rng.coin(),
            progress_notify: self.rng.coin(),
            watch_id: 0,
        }
    }

    /// Reads the messages of a stream until it breaks, or until the client wants another one.
    async fn follow(&mut self, mut stream: Stream) {
        let faults_ended = self.shared.roster.have_faults_ended();
        let lasts = self.rng.between(STREAM_MS.0, STREAM_MS.1);
        let until = Instant::now() + Duration::from_millis(lasts);
        while Instant::now() < until && !self.shared.roster.is_over() {
            if !faults_ended && self.shared.roster.have_faults_ended() {
                return;
            }
            let request = match timeout(IDLE_TIMEOUT, stream.responses.message()).await {
                Ok(Ok(Some(response))) => {
                    if !self.receive(&mut stream, &response) {
                        return;
                    }
                    self.draw_request(&mut stream)
                }
                Ok(Ok(None) | Err(_)) => return,
                Err(_elapsed) => Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            };
            if let Some(request) = request
                && self.send(&stream, request).await.is_none()
            {
                return;
            }
            if !faults_ended && self.rng.permille(20) {
                sleep(Duration::from_millis(self.rng.below(SLOW_MS_MAX))).await;
            }
        }
    }

    /// Sometimes cancels a watcher, creates another one, or asks for progress.
    fn draw_request(&mut self, stream: &mut Stream) -> Option<RequestUnion> {
        match self.rng.below(40) {
            0 => {
                let watch_id = stream.others.pop()?;
                Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
            }
            1 => Some(RequestUnion::CreateRequest(self.draw())),
            2..6 => Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            _ => None,
        }
    }

    fn note(&self, stream: &Stream, sent: bool, payload: Vec<u8>) {
        let (stream, node) = (stream.number, stream.node);
        self.shared.journal.note(EventKind::Message(Message { stream, node, sent, payload }));
    }

    /// Returns `None` if the stream is broken.
    async fn send(&self, stream: &Stream, request: RequestUnion) -> Option<()> {
        let request = WatchRequest { request_union: Some(request) };
        self.note(stream, true, request.encode_to_vec());
        timeout(CONNECT, stream.requests.send(request)).await.ok()?.ok()
    }

    /// Returns `false` if the client needs another stream.
    fn receive(&mut self, stream: &mut Stream, response: &WatchResponse) -> bool {
        self.note(stream, false, response.encode_to_vec());
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.shared.newest.set(self.shared.newest.get().max(revision));
        if response.created && !response.canceled {
            match stream.first {
                None => stream.first = Some(response.watch_id),
                Some(_) => stream.others.push(response.watch_id),
            }
            return true;
        }
        let is_first = stream.first == Some(response.watch_id);
        if is_first && response.canceled {
            // The missed changes were compacted.
            self.next = self.next.max(response.compact_revision);
            return false;
        }
        if is_first || response.watch_id == ALL_WATCHERS {
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            let seen = last.map_or(revision, |pair| pair.mod_revision);
            if !response.fragment {
                self.next = self.next.max(seen + 1);
            }
        }
        if self.shared.roster.have_faults_ended() {
            let wanted = *self.wanted.get_or_insert(self.shared.newest.get());
            if self.next > wanted {
                self.shared.behind.borrow_mut().remove(&self.number);
            }
        }
        true
    }
}

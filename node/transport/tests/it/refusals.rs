//! Tests of refused connections, and of members that send invalid data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use pgraft_replica::{Message, MessageKind, Term};
use pgraft_transport::frame::{self, Frame, FrameKind, FrameReader};
use pgraft_transport::handshake::{HANDSHAKE_VERSION, Hello, Purpose, Welcome};
use pgraft_transport::limits::{FRAME_BYTES_MAX, PENDING_HANDSHAKES_MAX, PROTOCOL_VERSION};
use pgraft_transport::{ConnectionRefusal, Encryption, JoinError, Net, NetworkEvent, codec, join};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::timeout;

use crate::memory::{Memory, Wire};
use crate::node::{
    CLUSTER, GENESIS, Node, WAIT_TIMEOUT, append, heartbeat, id, incarnation, local, peer,
};

/// A dialler that can send arbitrary data.
pub(crate) struct RawDialler {
    reader: FrameReader<ReadHalf<Wire>>,
    writer: WriteHalf<Wire>,
}

impl RawDialler {
    pub(crate) async fn connect(net: &Memory, address: &str) -> RawDialler {
        let (read, writer) = tokio::io::split(net.connect(address).await.unwrap());
        RawDialler { reader: FrameReader::new(read, HANDSHAKE_VERSION, FRAME_BYTES_MAX), writer }
    }

    /// Returns a dialler that has completed the handshake.
    pub(crate) async fn member(net: &Memory, purpose: Purpose) -> RawDialler {
        let mut raw = RawDialler::connect(net, "one:1").await;
        raw.send_frame(FrameKind::Hello, &Hello { purpose, ..hello() }.encode()).await;
        let frame = raw.read_frame().await.expect("an answer");
        assert_eq!(frame.kind, FrameKind::Welcome);
        let welcome = Welcome::decode(frame.body).unwrap();
        let expected = Welcome { version: 1, node: id(1), incarnation: incarnation(1) };
        assert_eq!(welcome, expected);
        raw
    }

    pub(crate) async fn send_frame(&mut self, kind: FrameKind, body: &[u8]) {
        self.send_bytes(&framed(kind, PROTOCOL_VERSION, body)).await;
    }

    pub(crate) async fn send_bytes(&mut self, bytes: &[u8]) {
        // The other side may have closed the connection already. The tests check only its answer.
        let _ = self.writer.write_all(bytes).await;
    }

    pub(crate) async fn read_frame(&mut self) -> Option<Frame> {
        timeout(WAIT_TIMEOUT, self.reader.next())
            .await
            .expect("no answer and no end")
            .ok()
            .flatten()
    }

    async fn refusal(&mut self) -> u16 {
        let frame = self.read_frame().await.expect("an answer");
        assert_eq!(frame.kind, FrameKind::Refused);
        assert!(self.read_frame().await.is_none(), "the connection stays open");
        u16::from_le_bytes([frame.body[0], frame.body[1]])
    }
}

pub(crate) fn hello() -> Hello {
    Hello {
        version_min: 1,
        version_max: 1,
        purpose: Purpose::Messages,
        cluster: CLUSTER,
        genesis_hash: GENESIS,
        from: id(2),
        to: id(1),
        incarnation: incarnation(2),
    }
}

pub(crate) async fn one(net: &Memory) -> Node<Memory> {
    let node = Node::start(net, "one:1", local(1)).await;
    node.transport.set_peers(BTreeMap::from([(id(2), peer("nowhere:2", 2))]));
    node
}

fn encoded(message: &Message) -> Vec<u8> {
    let mut body = Vec::new();
    codec::encode(message, &mut body);
    body
}

fn framed(kind: FrameKind, version: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::append(&mut bytes, kind, version, body);
    bytes
}

fn arrived(node: &mut Node<Memory>) -> usize {
    let events = node.drain_events();
    events.iter().filter(|event| !matches!(event, NetworkEvent::Unreachable(_))).count()
}

/// In the C extension, nodes did not check who connected to them.
#[tokio::test(start_paused = true)]
async fn every_reason_of_a_refusal_reaches_the_dialler() {
    let net = Memory::default();
    let node = one(&net).await;
    node.transport.set_removed(BTreeSet::from([id(5)]));
    let cases = [
        (1, Hello { cluster: 1, ..hello() }),
        (2, Hello { genesis_hash: [1; 32], ..hello() }),
        (3, Hello { from: id(4), ..hello() }),
        (4, Hello { incarnation: 1, ..hello() }),
        (5, Hello { from: id(5), ..hello() }),
        (6, Hello { version_min: 2, version_max: 3, ..hello() }),
        (7, Hello { to: id(3), ..hello() }),
    ];
    for (code, hello) in cases {
        let mut raw = RawDialler::connect(&net, "one:1").await;
        raw.send_frame(FrameKind::Hello, &hello.encode()).await;
        assert_eq!(raw.refusal().await, code, "{hello:?}");
    }
    RawDialler::member(&net, Purpose::Messages).await;
}

/// If the first frame is not a valid greeting, the connection ends without an answer and without an
/// event.
#[tokio::test(start_paused = true)]
async fn a_connection_without_a_valid_greeting_is_closed() {
    let net = Memory::default();
    let mut node = one(&net).await;
    let openings = [
        b"GET / HTTP/1.1\r\nHost: one\r\n\r\n".to_vec(),
        vec![0; 100],
        vec![255; 100],
        framed(FrameKind::Hello, 2, &hello().encode()), // a later version
        framed(FrameKind::Message, 1, &encoded(&append(2, 1, 1))),
        framed(FrameKind::Hello, 1, &hello().encode()[..40]),
        framed(FrameKind::Hello, 1, &vec![0; 100_000]),
    ];
    for opening in openings {
        let mut raw = RawDialler::connect(&net, "one:1").await;
        raw.send_bytes(&opening).await;
        assert!(raw.read_frame().await.is_none(), "an answer to {:?}", &opening[..12]);
    }
    assert_eq!(arrived(&mut node), 0);
}

/// If a member sends invalid data, its connection ends, and the driver gets nothing of it.
#[tokio::test(start_paused = true)]
async fn invalid_data_from_a_member_ends_its_connection() {
    let net = Memory::default();
    let mut node = one(&net).await;
    let good = framed(FrameKind::Message, 1, &encoded(&append(2, 1, 1)));
    let mut corrupt = good.clone();
    *corrupt.last_mut().unwrap() ^= 1;
    let mut oversized = good.clone();
    oversized[0..4].copy_from_slice(&u32::MAX.to_le_bytes());
    let snapshot = Message::new(MessageKind::Snapshot, id(2), id(1), Term(1));
    let cases = [
        corrupt,
        oversized,
        framed(FrameKind::Message, 2, &encoded(&append(2, 1, 1))),
        framed(FrameKind::Message, 1, &encoded(&append(2, 1, 1))[1..]),
        framed(FrameKind::Message, 1, &encoded(&append(3, 1, 1))),
        framed(FrameKind::Message, 1, &encoded(&append(2, 3, 1))),
        framed(FrameKind::Message, 1, &encoded(&snapshot)),
        framed(FrameKind::Request, 1, &[0; 12]),
        framed(FrameKind::Ping, 1, &[0; 7]),
        framed(FrameKind::Hello, 1, &hello().encode()),
    ];
    for (number, bytes) in cases.iter().enumerate() {
        let mut raw = RawDialler::member(&net, Purpose::Messages).await;
        raw.send_bytes(bytes).await;
        assert!(raw.read_frame().await.is_none(), "case {number} was answered");
        assert_eq!(arrived(&mut node), 0, "case {number} arrived");
    }
    // The connections for other purposes also refuse invalid data.
    for purpose in [Purpose::Requests, Purpose::Snapshot] {
        let mut raw = RawDialler::member(&net, purpose).await;
        raw.send_bytes(&good).await;
        while let Some(frame) = raw.read_frame().await {
            assert!(matches!(frame.kind, FrameKind::SnapshotAck | FrameKind::Pong));
        }
    }
    assert_eq!(arrived(&mut node), 0);
    // Canary: the valid message on which all cases are based must arrive.
    let mut raw = RawDialler::member(&net, Purpose::Messages).await;
    raw.send_bytes(&good).await;
    assert_eq!(node.received().await, append(2, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_ends_inside_a_frame_leaves_nothing() {
    let net = Memory::default();
    let mut node = one(&net).await;
    let bytes = framed(FrameKind::Message, 1, &encoded(&append(2, 1, 1)));
    for end in (1..bytes.len()).step_by(7) {
        let mut raw = RawDialler::member(&net, Purpose::Messages).await;
        raw.send_bytes(&bytes[..end]).await;
        raw.writer.shutdown().await.unwrap();
        assert!(raw.read_frame().await.is_none());
    }
    assert_eq!(arrived(&mut node), 0);
}

/// In the C extension, two connections of the same node replaced each other endlessly.
#[tokio::test(start_paused = true)]
async fn the_newer_connection_of_a_member_wins() {
    let net = Memory::default();
    let mut node = one(&net).await;
    let mut older = RawDialler::member(&net, Purpose::Messages).await;
    let mut requests = RawDialler::member(&net, Purpose::Requests).await;
    let mut newer = RawDialler::member(&net, Purpose::Messages).await;
    assert!(older.read_frame().await.is_none(), "the older connection stays");
    newer.send_frame(FrameKind::Message, &encoded(&heartbeat(2, 1, 8))).await;
    assert_eq!(node.received().await, heartbeat(2, 1, 8));
    requests.send_frame(FrameKind::Ping, &[1; 8]).await;
    assert_eq!(requests.read_frame().await.unwrap().kind, FrameKind::Pong);
}

#[tokio::test(start_paused = true)]
async fn a_silent_member_is_disconnected() {
    let net = Memory::default();
    let _node = one(&net).await;
    for purpose in [Purpose::Messages, Purpose::Requests, Purpose::Snapshot] {
        let mut raw = RawDialler::member(&net, purpose).await;
        while let Some(frame) = raw.read_frame().await {
            assert!(matches!(frame.kind, FrameKind::SnapshotAck | FrameKind::Pong));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn pending_handshakes_are_limited_in_number_and_time() {
    let net = Memory::default();
    let node = one(&net).await;
    let tasks = node.transport.tasks();
    let mut silent = Vec::new();
    for _ in 0..PENDING_HANDSHAKES_MAX {
        silent.push(net.connect("one:1").await.unwrap());
    }
    let held = tasks + PENDING_HANDSHAKES_MAX;
    crate::node::until("all are held", || node.transport.tasks() == held).await;
    let mut one_more = net.connect("one:1").await.unwrap();
    let since = tokio::time::Instant::now();
    assert_eq!(one_more.read(&mut [0; 1]).await.unwrap(), 0, "let in");
    assert!(since.elapsed() < Duration::from_millis(10));
    for wire in &mut silent {
        assert_eq!(wire.read(&mut [0; 1]).await.unwrap(), 0, "kept");
    }
    assert!(since.elapsed() <= local(1).timing.handshake);
    RawDialler::member(&net, Purpose::Messages).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_knows_the_token_may_ask_to_join() {
    let net = Memory::default();
    let mut node = one(&net).await;
    let ask = |token: &'static [u8], request: &'static [u8]| {
        let net = net.clone();
        let (token, request) = (Bytes::from_static(token), Bytes::from_static(request));
        async move { join(&net, "one:1", token, request, WAIT_TIMEOUT, &Encryption::Off).await }
    };
    let asked = tokio::spawn(ask(b"let me in", b"three"));
    let reply = node
        .until(|event| match event {
            NetworkEvent::Join { request, reply, .. } if request == "three" => Some(reply),
            _ => None,
        })
        .await;
    reply.send(Ok(Bytes::from_static(b"genesis"))).unwrap();
    assert_eq!(asked.await.unwrap().unwrap(), "genesis");

    let asked = tokio::spawn(ask(b"let me in", b"four"));
    let reply = node
        .until(|event| match event {
            NetworkEvent::Join { reply, .. } => Some(reply),
            _ => None,
        })
        .await;
    reply.send(Err("not the leader".to_owned())).unwrap();
    let declined = asked.await.unwrap();
    assert!(matches!(&declined, Err(JoinError::Declined(why)) if why == "not the leader"));

    let refused = ask(b"let me", b"five").await;
    let Err(JoinError::Refused(why)) = refused else { panic!("{refused:?}") };
    assert_eq!(why, ConnectionRefusal::WrongToken);
    assert_eq!(arrived(&mut node), 0);

    let nobody =
        join(&net, "nobody:1", Bytes::new(), Bytes::new(), WAIT_TIMEOUT, &Encryption::Off).await;
    assert!(matches!(nobody, Err(JoinError::Failed { .. })), "{nobody:?}");
    let long =
        join(&net, "one:1", Bytes::new(), vec![0; 1 << 20].into(), WAIT_TIMEOUT, &Encryption::Off)
            .await;
    assert!(matches!(long, Err(JoinError::TooLong)), "{long:?}");
}

/// If the driver never answers, the request ends after `Timing::join`.
#[tokio::test(start_paused = true)]
async fn a_request_to_join_ends_in_time() {
    let net = Memory::default();
    let mut node = one(&net).await;
    let token = Bytes::from_static(b"let me in");
    let since = tokio::time::Instant::now();
    let asked = join(&net, "one:1", token, Bytes::new(), WAIT_TIMEOUT, &Encryption::Off).await;
    assert!(matches!(asked, Err(JoinError::Failed { .. })), "{asked:?}");
    assert!(since.elapsed() <= local(1).timing.join + Duration::from_secs(1));
    assert_eq!(arrived(&mut node), 1);
}

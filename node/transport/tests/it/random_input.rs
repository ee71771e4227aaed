//! Random input for a node that listens: greetings and frames after the greeting. The node must not
//! panic, must end each connection, and must still serve its members.
//!
//! Every test prints its seed. Set `PGRAFT_SEED` to repeat it, or to try another one.

use pgraft_replica::Index;
use pgraft_transport::frame::{self, FrameKind};
use pgraft_transport::handshake::Purpose;
use pgraft_transport::limits::PROTOCOL_VERSION;
use pgraft_transport::{Encryption, EncryptionSetting, codec};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use tokio::io::AsyncReadExt;

use crate::encryption::Certificates;
use crate::memory::Memory;
use crate::node::{Node, append, local};
use crate::refusals::{RawDialler, hello, one};

/// Connections per test. All of them take about a second.
const CONNECTIONS: usize = 2000;

fn rng() -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(pgraft_random::test_seed(7))
}

fn random_bytes(rng: &mut ChaCha8Rng, max: usize) -> Vec<u8> {
    let len = rng.random_range(0..=max);
    (0..len).map(|_| rng.random()).collect()
}

/// Changes, removes or repeats some of the bytes.
fn damage(rng: &mut ChaCha8Rng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.random_range(1..4) {
        if bytes.is_empty() {
            return;
        }
        let at = rng.random_range(0..bytes.len());
        match rng.random_range(0..4) {
            0 => bytes[at] ^= 1 << rng.random_range(0..8),
            1 => bytes.truncate(at),
            2 => bytes[at..].fill(0xff),
            _ => bytes.extend_from_within(at..),
        }
    }
}

/// A frame with a valid checksum and any kind. Its body is valid, damaged or random.
fn frame(rng: &mut ChaCha8Rng) -> (FrameKind, Vec<u8>) {
    let kinds: Vec<FrameKind> = (0..=255).filter_map(FrameKind::from_code).collect();
    let kind = kinds[rng.random_range(0..kinds.len())];
    let mut body = Vec::new();
    match rng.random_range(0..4) {
        0 => body = random_bytes(rng, 300),
        1 => body = hello().encode(),
        _ => codec::encode(&append(2, 1, rng.random()), &mut body),
    }
    if rng.random_bool(0.7) {
        damage(rng, &mut body);
    }
    (kind, body)
}

/// A member can connect, and its message arrives.
async fn still_works(net: &Memory, node: &mut Node<Memory>) {
    let mut member = RawDialler::member(net, Purpose::Messages).await;
    let mut body = Vec::new();
    codec::encode(&append(2, 1, 4711), &mut body);
    member.send_frame(FrameKind::Message, &body).await;
    while node.received().await.index != Index(4711) {}
}

#[tokio::test(start_paused = true)]
async fn random_greetings_are_refused() {
    let (mut rng, net) = (rng(), Memory::default());
    let mut node = one(&net).await;
    for _ in 0..CONNECTIONS {
        let mut bytes = Vec::new();
        if rng.random_bool(0.3) {
            bytes = random_bytes(&mut rng, 200);
        } else {
            let (kind, body) = frame(&mut rng);
            frame::append(&mut bytes, kind, PROTOCOL_VERSION, &body);
            damage(&mut rng, &mut bytes);
        }
        let mut raw = RawDialler::connect(&net, "one:1").await;
        raw.send_bytes(&bytes).await;
        while raw.read_frame().await.is_some() {}
        node.drain_events();
    }
    still_works(&net, &mut node).await;
}

#[tokio::test(start_paused = true)]
async fn random_frames_of_a_member_end_only_its_connection() {
    let (mut rng, net) = (rng(), Memory::default());
    let mut node = one(&net).await;
    for _ in 0..CONNECTIONS {
        let purposes = [Purpose::Messages, Purpose::Requests, Purpose::Snapshot];
        let mut raw = RawDialler::member(&net, purposes[rng.random_range(0..3)]).await;
        for _ in 0..rng.random_range(1..5) {
            let (kind, body) = frame(&mut rng);
            raw.send_frame(kind, &body).await;
        }
        drop(raw);
        node.drain_events();
    }
    still_works(&net, &mut node).await;
}

#[tokio::test(start_paused = true)]
async fn random_bytes_do_not_pass_a_tls_handshake() {
    let (mut rng, net) = (rng(), Memory::default());
    let (ca, mut greeting) = (Certificates::new(), Vec::new());
    let tls = ca.tls_for("node1");
    let (ours, theirs) = tokio::io::duplex(4096);
    let dial = async { drop(tls.connect(ours).await) };
    let record = async {
        let mut theirs = theirs;
        theirs.read_buf(&mut greeting).await.expect("the first record");
    };
    tokio::join!(dial, record);

    let required = Encryption::Required(tls);
    let mut own = local(1);
    own.encryption = EncryptionSetting::new(required);
    let mut node = Node::start(&net, "one:1", own).await;
    for _ in 0..CONNECTIONS {
        let mut bytes = greeting.clone();
        if rng.random_bool(0.9) {
            damage(&mut rng, &mut bytes);
        }
        bytes.extend(random_bytes(&mut rng, 100));
        let mut raw = RawDialler::connect(&net, "one:1").await;
        raw.send_bytes(&bytes).await;
        while raw.read_frame().await.is_some() {}
        assert!(node.drain_events().is_empty(), "a frame was accepted");
    }
}

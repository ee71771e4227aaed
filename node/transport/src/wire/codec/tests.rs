//! Tests of the message codec: round trips and damaged input.

use pgraft_random::Rng;

use super::*;
use crate::wire::frame::{self, FrameKind};

fn random_bytes(rng: &mut Rng, max: u64) -> Bytes {
    let len = rng.below(max + 1);
    (0..len).map(|_| rng.number().to_le_bytes()[0]).collect()
}

fn random_nodes(rng: &mut Rng) -> BTreeSet<NodeId> {
    (0..rng.below(6)).filter_map(|_| NodeId::new(rng.below(40))).collect()
}

fn random_meta(rng: &mut Rng) -> SnapshotMeta {
    SnapshotMeta {
        index: Index(rng.number()),
        term: Term(rng.number()),
        conf: ConfState {
            voters: random_nodes(rng),
            voters_outgoing: random_nodes(rng),
            learners: random_nodes(rng),
            learners_next: random_nodes(rng),
        },
    }
}

fn random_entry(rng: &mut Rng) -> Entry {
    let kind = if rng.below(4) == 0 { EntryKind::ConfChange } else { EntryKind::Normal };
    let (index, term) = (Index(rng.number()), Term(rng.number()));
    Entry { index, term, kind, data: random_bytes(rng, 300) }
}

/// A message with random values in all fields, even in those that its kind does not use. The codec
/// treats all kinds alike.
pub(crate) fn random_message(rng: &mut Rng) -> Message {
    let kind = KINDS[usize::try_from(rng.below(10)).unwrap()].1;
    let node = |rng: &mut Rng| NodeId::new(1 + rng.below(u64::MAX)).unwrap();
    let (from, to) = (node(rng), node(rng));
    Message {
        kind,
        from,
        to,
        term: Term(rng.number()),
        log_term: Term(rng.number()),
        index: Index(rng.number()),
        commit: Index(rng.number()),
        commit_term: Term(rng.number()),
        entries: (0..rng.below(5)).map(|_| random_entry(rng)).collect(),
        snapshot: (rng.below(3) == 0).then(|| random_meta(rng)),
        request_snapshot: Index(rng.number()),
        reject: rng.below(2) == 0,
        reject_hint: Index(rng.number()),
        context: random_bytes(rng, 32),
        priority: rng.number().cast_signed(),
    }
}

pub(crate) fn encoded(message: &Message) -> Vec<u8> {
    let mut body = Vec::new();
    encode(message, &mut body);
    body
}

#[test]
fn every_message_survives_encoding_and_decoding() {
    let seed = 11;
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    for _ in 0..3000 {
        let message = random_message(&mut rng);
        let body = encoded(&message);
        assert_eq!(body.len(), encoded_len(&message));
        assert_eq!(decode(body.into()).unwrap(), message);
    }
}

#[test]
fn entry_data_is_not_copied() {
    let mut message = random_message(&mut Rng::new(3));
    message.entries = vec![random_entry(&mut Rng::new(4))];
    let body = Bytes::from(encoded(&message));
    let data = decode(body.clone()).unwrap().entries.remove(0).data;
    assert!(body.as_ptr_range().contains(&data.as_ptr()), "{data:?} is a copy");
}

#[test]
fn a_message_cut_anywhere_is_refused() {
    let mut rng = Rng::new(5);
    for _ in 0..50 {
        let body = Bytes::from(encoded(&random_message(&mut rng)));
        for end in 0..body.len() {
            let found = decode(body.slice(..end));
            assert!(matches!(found, Err(CodecError::Truncated(_))), "cut at {end}: {found:?}");
        }
    }
}

#[test]
fn invalid_encodings_are_refused() {
    let mut message = random_message(&mut Rng::new(6));
    message.snapshot = None;
    message.entries = vec![random_entry(&mut Rng::new(7))];
    message.context = Bytes::new();
    let good = encoded(&message);
    let with = |at: usize, bytes: &[u8]| {
        let mut bad = good.clone();
        bad[at..at + bytes.len()].copy_from_slice(bytes);
        decode(bad.into()).unwrap_err()
    };
    let unknown = |what, found| CodecError::Unknown { what, found };
    assert_eq!(with(0, &[0]), unknown("message kind", 0));
    assert_eq!(with(0, &[99]), unknown("message kind", 99));
    assert_eq!(with(1, &[4]), unknown("message flags", 4));
    assert_eq!(with(2, &[1]), unknown("reserved field", 1));
    assert_eq!(with(4, &[0; 8]), CodecError::NodeZero("sender"));
    assert_eq!(with(12, &[0; 8]), CodecError::NodeZero("receiver"));
    let many = |what, max| CodecError::TooMany { what, found: u32::MAX.into(), max };
    assert_eq!(with(84, &[255; 4]), many("bytes of context", CONTEXT_BYTES_MAX));
    assert_eq!(with(88, &[255; 4]), many("entries", ENTRIES_MAX));
    assert_eq!(with(88, &[255, 255, 0, 0]), CodecError::Truncated("entries"));
    assert_eq!(with(FIXED_BYTES + 16, &[2]), unknown("entry kind", 2));
    assert_eq!(with(FIXED_BYTES + 17, &[255; 4]), CodecError::Truncated("entry data"));
    let mut longer = good.clone();
    longer.push(0);
    assert_eq!(decode(longer.into()).unwrap_err(), CodecError::Trailing(1));
}

#[test]
fn sets_of_nodes_have_one_encoding_and_a_limit() {
    let mut message = random_message(&mut Rng::new(8));
    message.context = Bytes::new();
    message.entries.clear();
    let mut meta = SnapshotMeta::default();
    meta.conf.voters = [1, 2].into_iter().filter_map(NodeId::new).collect();
    message.snapshot = Some(meta);
    let good = encoded(&message);
    let count = FIXED_BYTES + 16;
    let with = |at: usize, number: u8| {
        let mut bad = good.clone();
        bad[at] = number;
        decode(bad.into()).unwrap_err()
    };
    assert_eq!(with(count + 4, 2), CodecError::NotAscending);
    assert_eq!(with(count + 4, 3), CodecError::NotAscending);
    assert_eq!(with(count + 4, 0), CodecError::NodeZero("member"));
    let many = CodecError::TooMany { what: "nodes", found: 0x0102, max: NODES_MAX };
    assert_eq!(with(count + 1, 1), CodecError::Truncated("nodes"));
    assert_ne!(with(count + 1, 1), many);
    let found = 2 + (255 << 8);
    assert_eq!(with(count + 1, 255), CodecError::TooMany { what: "nodes", found, max: NODES_MAX });
}

/// Tests damaged bodies without a checksum, as a bug or an attacker could send them.
#[test]
fn a_damaged_body_is_refused_or_is_another_valid_message() {
    let seed = 12;
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let (mut refused, mut other) = (0, 0);
    for _ in 0..20_000 {
        let message = random_message(&mut rng);
        let mut body = encoded(&message);
        for _ in 0..=rng.below(3) {
            damage(&mut rng, &mut body);
        }
        let body = Bytes::from(body);
        match decode(body.clone()) {
            Err(_) => refused += 1,
            Ok(found) => {
                assert!(found.entries.capacity() <= ENTRIES_MAX);
                assert!(found.entries.len() * ENTRY_BYTES <= body.len());
                // Each message has one encoding, so encoding an accepted message gives the same
                // bytes.
                assert_eq!(encoded(&found), body);
                other += usize::from(found != message);
            }
        }
    }
    // Both results must occur often, or the test proves nothing.
    println!("{refused} refused, {other} other messages");
    assert!(refused > 1000 && other > 1000);
}

/// Damages the bytes: flips a bit, removes or adds bytes, or sets some to an extreme value.
pub(crate) fn damage(rng: &mut Rng, bytes: &mut Vec<u8>) {
    if bytes.is_empty() {
        return;
    }
    let at = usize::try_from(rng.below(bytes.len() as u64)).unwrap();
    match rng.below(6) {
        0 | 1 => bytes[at] ^= 1 << rng.below(8),
        2 => bytes.truncate(at),
        3 => bytes.insert(at, rng.number().to_le_bytes()[0]),
        4 => {
            bytes.remove(at);
        }
        _ => {
            let end = bytes.len().min(at + 4);
            let extreme = if rng.below(2) == 0 { 255 } else { 0 };
            bytes[at..end].fill(extreme);
        }
    }
}

/// `docs/FORMATS.md` must show the bytes that are really sent. A change of them needs a new
/// protocol version.
#[test]
fn the_documented_frame_is_the_one_that_is_sent() {
    let (from, to) = (NodeId::new(1).unwrap(), NodeId::new(2).unwrap());
    let mut message = Message::new(MessageKind::Heartbeat, from, to, Term(3));
    message.commit = Index(4);
    message.context = Bytes::from_static(b"rd");
    let mut bytes = Vec::new();
    frame::append(&mut bytes, FrameKind::Message, 1, &encoded(&message));
    let mut lines = String::new();
    for line in bytes.chunks(16) {
        let words: Vec<String> = line.iter().map(|byte| format!("{byte:02x}")).collect();
        lines.push_str(&words.join(" "));
        lines.push('\n');
    }
    println!("{lines}");
    let documented = std::fs::read_to_string("../../docs/FORMATS.md").unwrap();
    assert!(documented.contains(&lines), "docs/FORMATS.md shows other bytes than\n{lines}");
}

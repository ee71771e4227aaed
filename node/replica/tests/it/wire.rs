//! Sends random and altered messages to a replica. It must neither panic nor use unlimited memory.
//! The seeds are printed, so that a failure can be repeated.

use bytes::Bytes;
use pgraft_random::Rng;
use pgraft_replica::limits::{ENTRY_BYTES_MAX, NUMBER_MAX, TERM_JUMP_MAX};
use pgraft_replica::{
    ConfState, DropReason, Entry, EntryKind, Index, Input, Message, MessageKind, Role,
    SnapshotMeta, Term,
};

use crate::cluster::{Cluster, id};
use crate::random_numbers;

const SEEDS: u64 = 60;
const MESSAGES: u32 = 600;

const KINDS: [MessageKind; 10] = [
    MessageKind::Append,
    MessageKind::AppendResponse,
    MessageKind::Vote,
    MessageKind::VoteResponse,
    MessageKind::PreVote,
    MessageKind::PreVoteResponse,
    MessageKind::Snapshot,
    MessageKind::Heartbeat,
    MessageKind::HeartbeatResponse,
    MessageKind::TimeoutNow,
];

/// Returns mostly numbers close to `near`, and sometimes extreme ones. A message with a single
/// wrong field passes more checks than one with many.
fn number(rng: &mut Rng, near: u64) -> u64 {
    match rng.index(120) {
        0 => 0,
        1 => u64::MAX - rng.number() % 3,
        2 => rng.number(),
        3 => NUMBER_MAX + 1,
        4 => near + TERM_JUMP_MAX + 1,
        _ => (near + rng.number() % 7).saturating_sub(3),
    }
}

fn entry(rng: &mut Rng, index: u64, term: u64) -> Entry {
    let kind = if rng.chance(20) { EntryKind::ConfChange } else { EntryKind::Normal };
    let length = if rng.chance(1) { ENTRY_BYTES_MAX + 1 } else { rng.index(40) };
    let data: Vec<u8> = (0..length).map(|_| rng.number().to_le_bytes()[0]).collect();
    Entry { index: Index(index), term: Term(term), kind, data: Bytes::from(data) }
}

fn conf(rng: &mut Rng) -> ConfState {
    let mut some = || (1..=5).filter(|_| rng.chance(40)).map(id).collect();
    let (voters, voters_outgoing, learners) = (some(), some(), some());
    let learners_next = if rng.chance(30) { [id(2)].into() } else { [].into() };
    let outgoing = if rng.chance(50) { voters_outgoing } else { [].into() };
    ConfState { voters, voters_outgoing: outgoing, learners, learners_next }
}

fn random(rng: &mut Rng, cluster: &Cluster) -> Message {
    let view = cluster.view(1);
    let kind = KINDS[rng.index(KINDS.len())];
    let from = id(1 + rng.number() % 5);
    let to = if rng.chance(95) { id(1) } else { id(2) };
    let mut message = Message::new(kind, from, to, Term(number(rng, view.term.0)));
    message.log_term = Term(number(rng, view.term.0));
    message.index = Index(number(rng, view.last_index.0));
    message.commit = Index(number(rng, view.committed.0));
    message.commit_term = Term(number(rng, view.term.0));
    message.reject_hint = Index(number(rng, view.last_index.0));
    message.reject = rng.chance(30);
    if rng.chance(5) {
        message.request_snapshot = Index(number(rng, view.last_index.0));
        message.priority = 3;
    }
    if message.index.0 == 0 || rng.chance(5) {
        message.log_term = Term(0);
    }
    if rng.chance(5) {
        let contexts: [&'static [u8]; 3] = [b"CampaignTransfer", b"short", &[7; 100]];
        message.context = Bytes::from_static(contexts[rng.index(3)]);
    }
    if kind == MessageKind::Append || rng.chance(3) {
        for offset in 1..=rng.index(4) as u64 {
            let skew = u64::from(rng.chance(3));
            let index = message.index.0.saturating_add(offset + skew);
            let term = if rng.chance(80) { view.term.0 } else { number(rng, view.term.0) };
            message.entries.push(entry(rng, index, term));
        }
    }
    if kind == MessageKind::Snapshot || rng.chance(3) {
        let index = Index(number(rng, view.committed.0));
        let term = Term(number(rng, view.term.0));
        message.snapshot = Some(SnapshotMeta { index, term, conf: conf(rng) });
    }
    message
}

/// Copies a real message and changes one property.
fn mutated(rng: &mut Rng, real: &Message) -> Message {
    let mut message = real.clone();
    match rng.index(9) {
        0 => message.term = Term(number(rng, message.term.0)),
        1 => message.index = Index(number(rng, message.index.0)),
        2 => message.commit = Index(number(rng, message.commit.0)),
        3 => message.log_term = Term(number(rng, message.log_term.0)),
        4 => message.from = id(1 + rng.number() % 5),
        5 => message.kind = KINDS[rng.index(KINDS.len())],
        6 => message.reject = !message.reject,
        7 => message.entries.reverse(),
        _ => message.entries.truncate(1),
    }
    message
}

/// Sends random messages to node 1 only. The other nodes are not used, because the invariants of
/// the cluster do not hold with forged messages. Returns the number of sent and of dropped
/// messages.
fn run_one(seed: u64) -> (u64, u64) {
    let mut rng = random_numbers(seed);
    let mut cluster = Cluster::with_leader(seed, 3);
    let mut real: Vec<Message> = Vec::new();
    let mut sent = 0;
    for _ in 0..MESSAGES {
        if !cluster.is_up(1) || cluster.node(1).stop.is_some() {
            break;
        }
        let pick = rng.index(real.len() + 1);
        let message = match real.get(pick) {
            Some(message) if rng.chance(50) => mutated(&mut rng, message),
            _ => random(&mut rng, &cluster),
        };
        sent += 1;
        let effects = step_alone(&mut cluster, Input::Received(message));
        real.extend(effects.into_iter().map(|mut message| {
            std::mem::swap(&mut message.from, &mut message.to);
            message
        }));
        let excess = real.len().saturating_sub(30);
        real.drain(..excess);
        if rng.chance(20) {
            real.extend(step_alone(&mut cluster, Input::Tick { wall_ms: 0 }));
        }
    }
    (sent, cluster.view(1).messages_dropped)
}

/// Executes a step of node 1 and the resulting writes and applies, without the checks of `Cluster`.
fn step_alone(cluster: &mut Cluster, input: Input) -> Vec<Message> {
    let mut inputs = vec![input];
    let mut sent = Vec::new();
    while let Some(input) = inputs.pop() {
        let replica = cluster.node(1).replica.as_mut().expect("it runs");
        let effects = replica.step(input);
        if effects.stop.is_some() {
            cluster.node(1).stop = effects.stop;
            return sent;
        }
        sent.extend(effects.send);
        if let Some(index) = effects.apply.last().map(|committed| committed.entry.index) {
            inputs.push(Input::Applied { index });
        }
        if let Some(number) = effects.persist.last().map(|persist| persist.number) {
            inputs.push(Input::Persisted { number });
        }
    }
    sent
}

/// In the C extension, forged messages deposed leaders and crashed nodes.
#[test]
fn random_messages_never_panic() {
    let (mut sent, mut dropped) = (0, 0);
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let (some, bad) = run_one(seed);
        sent += some;
        dropped += bad;
    }
    println!("{sent} messages, {dropped} dropped");
    assert!(dropped > sent / 10, "hardly anything was dropped");
    assert!(dropped < sent * 9 / 10, "hardly anything got through");
}

#[test]
fn each_kind_of_invalid_message_is_dropped_with_its_reason() {
    let mut cluster = Cluster::with_leader(1, 3);
    let term = cluster.view(2).term;
    let append = || {
        let mut message = Message::new(MessageKind::Append, id(1), id(2), term);
        message.index = Index(1);
        message.log_term = term;
        message
    };
    let one = |index, term, data: &'static [u8]| Entry {
        index: Index(index),
        term: Term(term),
        kind: EntryKind::ConfChange,
        data: Bytes::from_static(data),
    };
    let mut cases: Vec<(Message, DropReason)> = Vec::new();
    cases.push((Message::new(MessageKind::Append, id(2), id(2), term), DropReason::Address));
    cases.push((Message::new(MessageKind::Append, id(1), id(3), term), DropReason::Address));
    cases.push((Message::new(MessageKind::Vote, id(1), id(2), Term(0)), DropReason::Number));
    let far = Term(term.0 + TERM_JUMP_MAX + 1);
    cases.push((Message::new(MessageKind::Vote, id(1), id(2), far), DropReason::Number));
    let mut message = append();
    message.entries = vec![one(3, 1, b"")];
    cases.push((message, DropReason::Entries));
    let mut message = append();
    message.entries = vec![one(2, 9, b"")];
    cases.push((message, DropReason::Entries));
    let mut message = append();
    message.entries = vec![one(2, 1, b"\x0b\x0b\x0b no conf change")];
    cases.push((message, DropReason::Entries));
    let mut message = append();
    message.reject = true;
    cases.push((message, DropReason::Field));
    let mut message = append();
    message.request_snapshot = Index(1);
    cases.push((message, DropReason::Field));
    cases.push((Message::new(MessageKind::Snapshot, id(1), id(2), term), DropReason::Snapshot));
    let mut message = Message::new(MessageKind::Snapshot, id(1), id(2), term);
    message.snapshot = Some(SnapshotMeta { index: Index(9), term, conf: ConfState::default() });
    cases.push((message, DropReason::Snapshot));
    let second = Message::new(MessageKind::Heartbeat, id(3), id(2), term);
    cases.push((second, DropReason::SecondLeader));
    for (dropped, (message, reason)) in (1..).zip(cases) {
        let from = message.from;
        cluster.step(2, Input::Received(message));
        let view = cluster.view(2);
        assert_eq!(view.last_dropped, Some((from, reason)));
        assert_eq!(view.messages_dropped, dropped);
        assert_eq!((view.role, view.term), (Role::Follower, term));
    }
    let mut forged = Message::new(MessageKind::AppendResponse, id(2), id(1), term);
    forged.index = Index(99);
    cluster.step(1, Input::Received(forged));
    assert_eq!(cluster.view(1).last_dropped, Some((id(2), DropReason::NotSent)));
}

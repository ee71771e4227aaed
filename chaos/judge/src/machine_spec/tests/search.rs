//! Linearizability searches with the module of `kv` as the specification: key by key, and over all
//! keys.

use std::sync::Arc;
use std::time::Instant;

use pgraft_host::{EntryContext, Request};
use pgraft_kv::{Command, Compare, CompareResult, CompareTarget, KeyValue, Op, Put, Query, Txn};
use pgraft_replica::Index;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

use super::log_generator::module;
use super::seed;
use crate::history::Reply;
use crate::lin::{
    Budget, Certificate, Entry, MachineRequest, Outcome, Place, Purpose, certify, judge_partition,
    judge_partitions,
};
use crate::machine_spec::{MachineSpec, View, reply};

const KEYS: u64 = 10;
const CLIENTS: usize = 20;

type Call = Entry<MachineRequest, Reply>;

/// A history of clients without pauses between their calls. Each call takes effect at a random time
/// between its start and its end.
fn history(seed: u64, calls: usize) -> Vec<Call> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let kv = module("kv");
    let mut free_at = [0_u64; CLIENTS];
    let mut planned: Vec<(u64, Call)> = Vec::new();
    for number in 0..calls as u64 {
        let client = (0..CLIENTS).min_by_key(|client| free_at[*client]).unwrap();
        let called = free_at[client] + rng.random_range(1..20);
        let effect = called + rng.random_range(1..100);
        let returned = effect + rng.random_range(1..100);
        free_at[client] = returned;
        let operation = random_request(&mut rng, number);
        let (returned, reply) = (Some(returned), None);
        let call = Entry { op: number, called, returned, place: None, operation, reply };
        planned.push((effect, call));
    }
    planned.sort_by_key(|(effect, call)| (*effect, call.op));
    let mut state = kv.initial(&[], 0).unwrap();
    let mut index = 0;
    let mut calls = Vec::new();
    for (_, mut call) in planned {
        let is_read = call.operation.purpose == Purpose::Query;
        index += u64::from(!is_read);
        let context = EntryContext { index: Index(index), term: 1, time_ms: 0, entropy: 0 };
        let payload = &call.operation.payload;
        let outcome = if is_read {
            kv.query(&state, &context, payload).unwrap()
        } else {
            let mut transition = kv.apply(&state, &context, Request::new(payload)).unwrap();
            state = transition.state;
            transition.outcomes.remove(0)
        };
        let position = if is_read { Place::AFTER } else { 0 };
        (call.place, call.reply) = (Some(Place { index, position }), Some(reply(&outcome)));
        calls.push(call);
    }
    calls.sort_by_key(|call| call.op);
    calls
}

fn random_request(rng: &mut ChaCha8Rng, number: u64) -> MachineRequest {
    let key = format!("k{}", rng.random_range(0..KEYS)).into_bytes();
    let value = number.to_string().into_bytes();
    let (purpose, payload) = match rng.random_range(0..10) {
        0..4 => (Purpose::Query, Query::Range(pgraft_kv::RangeRequest::key(key)).encode()),
        4..8 => (Purpose::Command, Command::Put(Put::new(key, value)).encode()),
        _ => {
            let version = CompareTarget::Version(rng.random_range(0..30));
            let compare = Compare {
                key: key.clone(),
                range_end: Vec::new(),
                result: CompareResult::Greater,
                target: version,
            };
            let read = Op::Range(pgraft_kv::RangeRequest::key(key.clone()));
            let (success, failure) = (vec![Op::Put(Put::new(key, value))], vec![read]);
            let txn = Txn { compare: vec![compare], success, failure };
            (Purpose::Command, Command::Txn(txn).encode())
        }
    };
    let (machine, principal) = ("kv".to_owned(), String::new());
    MachineRequest { machine, principal, purpose, payload, at: None }
}

fn key_of(call: &Call) -> Vec<u8> {
    let payload = &call.operation.payload;
    if call.operation.purpose == Purpose::Query {
        return match Query::decode(payload).unwrap() {
            Query::Range(range) => range.key,
            other => panic!("{other:?}"),
        };
    }
    match Command::decode(payload).unwrap() {
        Command::Put(put) => put.key,
        Command::Txn(txn) => txn.compare[0].key.clone(),
        other => panic!("{other:?}"),
    }
}

fn partitions(calls: &[Call]) -> Vec<Vec<Call>> {
    let mut by_key = std::collections::BTreeMap::<Vec<u8>, Vec<Call>>::new();
    calls.iter().for_each(|call| by_key.entry(key_of(call)).or_default().push(call.clone()));
    by_key.into_values().collect()
}

/// Hides revisions, because they count the changes of all keys.
fn without_revisions() -> View {
    Arc::new(|_, reply| match reply {
        Reply::Accepted(bytes) => {
            let mut reply = pgraft_kv::Reply::decode(bytes).expect("the machine's own answer");
            clear_revisions(&mut reply);
            Reply::Accepted(reply.encode())
        }
        rejected => rejected.clone(),
    })
}

fn clear_revisions(reply: &mut pgraft_kv::Reply) {
    let clear_pair = |pair: &mut KeyValue| (pair.create_revision, pair.mod_revision) = (0, 0);
    match reply {
        pgraft_kv::Reply::Put { revision, prev_kv } => {
            *revision = 0;
            prev_kv.iter_mut().for_each(clear_pair);
        }
        pgraft_kv::Reply::Range(range) => {
            range.revision = 0;
            range.kvs.iter_mut().for_each(clear_pair);
        }
        pgraft_kv::Reply::Txn(txn) => {
            txn.revision = 0;
            txn.responses.iter_mut().for_each(clear_revisions);
        }
        other => panic!("{other:?}"),
    }
}

fn kv() -> MachineSpec {
    let module = module("kv");
    let initial = module.initial(&[], 0).unwrap();
    MachineSpec::new(module, initial)
}

/// Without revisions, replies do not show the order of concurrent puts, but the rows of the state
/// do. Therefore states are compared by their current values only.
fn kv_by_key() -> MachineSpec {
    let now = Query::Range(pgraft_kv::RangeRequest::prefix(b"")).encode();
    kv().with_view(without_revisions()).with_state_query(&now)
}

/// Changes one read so that it returns an old value: a later change of the key had already
/// returned.
fn with_a_stale_read(calls: &[Call]) -> Vec<Call> {
    let mut calls = calls.to_vec();
    let is_read = |call: &Call| call.operation.purpose == Purpose::Query;
    let stale = (calls.len() / 2..calls.len()).find_map(|late| {
        let early = (0..late).rev().find(|early| {
            let (one, other) = (&calls[*early], &calls[late]);
            is_read(one)
                && is_read(other)
                && key_of(one) == key_of(other)
                && one.returned.unwrap() + 1_000 < other.called
                && one.reply != other.reply
        })?;
        Some((early, late))
    });
    let (early, late) = stale.expect("somebody reads a key twice");
    calls[late].reply = calls[early].reply.clone();
    calls
}

/// Optimised builds check more calls: `cargo test --release -p pgraft-judge search -- --nocapture`.
fn calls() -> usize {
    if cfg!(debug_assertions) { 1_500 } else { 10_000 }
}

#[test]
fn a_history_generated_by_the_module_is_linearizable() {
    let calls = history(seed(), calls());
    let (whole, by_key) = (kv(), kv_by_key());
    let parts = partitions(&calls);
    let start = Instant::now();
    assert_eq!(certify(&whole, &calls), Certificate::Holds);
    let certified = start.elapsed();
    let (outcome, _) = judge_partitions(&by_key, &parts, Budget::default());
    assert_eq!(outcome, Outcome::Linearizable);
    let by_keys = start.elapsed() - certified;
    assert_eq!(judge_partition(&whole, &calls, Budget::default()), Outcome::Linearizable);
    let at_once = start.elapsed() - certified - by_keys;
    println!(
        "{} calls of {CLIENTS} clients on {KEYS} keys: certificate {certified:?}, key by key \
         {by_keys:?}, all keys at once {at_once:?}",
        calls.len()
    );
}

#[test]
fn canary_a_stale_read_is_refused() {
    let calls = with_a_stale_read(&history(seed(), calls()));
    assert!(matches!(certify(&kv(), &calls), Certificate::Broken(_)));
    let start = Instant::now();
    let outcome = judge_partition(&kv(), &calls, Budget::default());
    assert!(matches!(outcome, Outcome::Not(_)), "{outcome:?}");
    println!("refused at once in {:?}", start.elapsed());
}

#[test]
fn canary_a_stale_read_is_refused_key_by_key() {
    let calls = with_a_stale_read(&history(seed(), calls()));
    let parts = partitions(&calls);
    let start = Instant::now();
    let (outcome, _) = judge_partitions(&kv_by_key(), &parts, Budget::default());
    assert!(matches!(outcome, Outcome::Not(_)), "{outcome:?}");
    println!("refused key by key in {:?}", start.elapsed());
}

/// Without a view, revisions differ between the runs of single keys, so a correct history is
/// refused.
#[test]
fn canary_key_by_key_needs_a_view() {
    let calls = history(seed(), 300);
    let (outcome, _) = judge_partitions(&kv(), &partitions(&calls), Budget::default());
    assert!(matches!(outcome, Outcome::Not(_)), "{outcome:?}");
}

//! Queries read the state after the last committed batch and change nothing.

use pgraft_replica::Index;

use super::fixtures::{Node, code, modules, to};
use super::probe::ask;
use crate::HostCode;

#[test]
fn a_query_reads_the_committed_state() {
    let mut node = Node::new(&modules());
    let mut querier = node.querier();
    let answer = querier.query("counter", "", b"a").unwrap();
    assert_eq!((answer.index, answer.outcome), (Index::ZERO, Ok(0_u64.to_le_bytes().into())));
    node.entry(0, &[to("counter", "a"), to("counter", "a")]);
    let answer = querier.query("counter", "", b"a").unwrap();
    assert_eq!((answer.index, answer.outcome), (Index(1), Ok(2_u64.to_le_bytes().into())));
}

#[test]
fn a_snapshot_is_reused_only_if_it_is_new_enough() {
    let mut node = Node::new(&modules());
    let mut querier = node.querier();
    let mut ask = |index: Index| {
        querier.reuse_snapshot(index).unwrap();
        let answer = querier.query("counter", "", b"a").unwrap();
        (answer.index, answer.outcome)
    };
    assert_eq!(ask(Index::ZERO), (Index::ZERO, Ok(0_u64.to_le_bytes().into())));
    node.entry(0, &[to("counter", "a")]);
    assert_eq!(ask(Index::ZERO), (Index::ZERO, Ok(0_u64.to_le_bytes().into())));
    assert_eq!(ask(Index(1)), (Index(1), Ok(1_u64.to_le_bytes().into())));
}

#[test]
fn written_keys_are_reported_also_without_events() {
    use pgraft_kv::{Command, Import, KeyValue, Put};
    let mut node = Node::new(&modules());
    let mut writes = |payload, known| {
        node.command(to("kv", payload)).unwrap();
        node.applier.take_key_writes(known).unwrap().map(|it| (it.keys, it.revision))
    };
    let (kv, put) = (&pgraft_bundle::modules()[0].sha256, Command::Put(Put::new("b", "1")));
    assert_eq!(writes(Import::Begin { revision: 7 }.encode(), kv), None);
    let key = b"a".to_vec();
    let pair = KeyValue { create_revision: 2, mod_revision: 2, version: 1, ..KeyValue::default() };
    let pairs = vec![KeyValue { key: key.clone(), ..pair }];
    let import = Import::Replace { key: key.clone(), range_end: Vec::new(), pairs };
    assert_eq!(writes(import.encode(), kv), Some((vec![key], 8)));
    assert_eq!(writes(put.encode(), kv), Some((vec![b"b".to_vec()], 9)));
    assert_eq!(writes(put.encode(), &[0; 32]), None);
}

#[test]
fn a_query_that_writes_is_ended() {
    let mut node = Node::new(&modules());
    let before = node.digests();
    let mut querier = node.querier();
    let answer = querier.query("counter", "", b"!write").unwrap();
    assert_eq!(code(&answer.outcome), Some(HostCode::ReadOnly));
    for kind in [b'e', b'w', b'k'] {
        let answer = querier.query("probe", "", &ask(kind, 1)).unwrap();
        assert_eq!(code(&answer.outcome), Some(HostCode::ReadOnly), "{kind}");
    }
    assert_eq!(node.digests(), before);
    let answer = querier.query("counter", "", b"a").unwrap();
    assert_eq!(answer.outcome, Ok(0_u64.to_le_bytes().into()), "the connection still serves");
}

#[test]
fn queries_are_bounded_like_commands() {
    let node = Node::new(&modules());
    let mut querier = node.querier();
    for (request, expected) in [
        (ask(b't', 0), HostCode::Trap),
        (ask(b'b', i32::MAX as u32), HostCode::OutOfFuel),
        (ask(b'g', 2_000), HostCode::OutOfMemory),
        (ask(b'c', 5), HostCode::BadInterface),
        (ask(b'h', 5 << 20), HostCode::Quota),
    ] {
        let answer = querier.query("probe", "", &request).unwrap();
        assert_eq!(code(&answer.outcome), Some(expected), "{request:?}");
    }
}

#[test]
fn a_query_for_an_unknown_machine_is_rejected() {
    let node = Node::new(&modules());
    let answer = node.querier().query("nobody", "", b"").unwrap();
    assert_eq!(code(&answer.outcome), Some(HostCode::UnknownMachine));
    let answer = node.querier().query(&"m".repeat(1 << 20), "", b"").unwrap();
    assert_eq!(code(&answer.outcome), Some(HostCode::UnknownMachine));
}

#[test]
fn a_check_looks_at_a_command_without_applying_it() {
    let node = Node::new(&modules());
    let mut querier = node.querier();
    let revoke = pgraft_kv::Command::Compact { revision: 1 }.encode();
    assert_eq!(querier.check("kv", "", &revoke, None).unwrap().outcome, Ok(Vec::new()));
    let rejected = querier.check("kv", "", b"\xff", Some(1)).unwrap().outcome.unwrap_err();
    assert!(rejected.code >= 100, "{rejected:?}");
}

#[test]
fn queries_that_share_an_instance_give_the_same_answers() {
    let mut node = Node::new(&modules());
    let put = pgraft_kv::Put::new("large", vec![7; 1 << 20]);
    node.command(to("kv", pgraft_kv::Command::Put(put).encode())).unwrap();
    let get = |key: &str| pgraft_kv::Query::Range(pgraft_kv::RangeRequest::key(key)).encode();
    let members = pgraft_membership::Query::Members.encode();
    // Together, these replies are larger than the memory of an instance.
    let mut queries = vec![("kv", get("large")); 70];
    queries.extend([("kv", vec![0xff]), ("kv", get("none")), ("membership", members)]);
    queries.extend([("counter", b"a".to_vec()), ("kv", get("large"))]);
    let (mut sharing, mut fresh) = (node.querier(), node.querier());
    sharing.reuse_snapshot(Index(1)).unwrap();
    for (at, (machine, query)) in queries.iter().enumerate() {
        let expected = fresh.query(machine, "", query).unwrap();
        assert!(sharing.query(machine, "", query).unwrap() == expected, "query {at}");
    }
}

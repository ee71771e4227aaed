//! Tests both sides of the cache, connected by a socket.

use std::io::Write as _;

use pgraft_kv::{Query, RangeReply, RangeRequest, Reply};

use super::*;
use crate::state::key_slots::slots_of_key;

const HOUR_NS: u64 = 3_600_000_000_000;

/// A client of this cache, and the node's end of the connection.
fn connect(
    cache: &SharedCache,
    node_ahead_ns: u64,
) -> (impl Fn(&Op) -> Option<Answer> + use<>, UnixStream) {
    let ((node, client), asked_ns) = (UnixStream::pair().unwrap(), boottime_ns());
    let time = (boottime_ns() + node_ahead_ns).to_le_bytes();
    descriptor::write(node.as_fd(), &time, cache.file()).unwrap();
    let (mut reply, mut file) = ([0; 8], None);
    descriptor::read(&client, &mut reply, &mut file).unwrap();
    let reader = CacheReader::open(&file.unwrap(), &reply, asked_ns).unwrap();
    (move |op: &Op| reader.get(op, &client), node)
}

fn lease(index: u64) -> Option<ReadLease> {
    Some(ReadLease { index: Index(index), until_ns: boottime_ns() + HOUR_NS })
}

fn get(key: &str) -> Op {
    Op::LeaseQuery { machine: "kv".into(), payload: Query::Range(RangeRequest::key(key)).encode() }
}

fn absent(index: u64) -> Answer {
    let reply = RangeReply { revision: index as i64 * 10, kvs: Vec::new(), more: false, count: 0 };
    Answer::Outcome { index, outcome: Ok(Reply::Range(reply).encode()) }
}

fn apply(cache: &SharedCache, index: u64, key: &str) {
    slots_of_key(key.as_bytes()).for_each(|slot| cache.set_written(Some(slot), Index(index)));
    cache.set_applied(Index(index), index * 10);
}

fn with_answer() -> SharedCache {
    let cache = SharedCache::create().unwrap();
    cache.set_lease(lease(1));
    apply(&cache, 1, "a");
    cache.add(&get("a"), &absent(1));
    cache
}

#[test]
fn an_answer_lasts_until_its_key_may_have_changed() {
    let cache = with_answer();
    let (read, _node) = connect(&cache, 0);
    let own = Op::LeaseQuery { machine: "mine".into(), payload: vec![1] };
    cache.add(&own, &absent(1));
    assert_eq!([&get("a"), &own, &get("b")].map(&read), [Some(absent(1)), Some(absent(1)), None]);
    cache.set_lease(lease(2));
    assert_eq!(read(&get("a")), None, "the keys of the committed entry are not known yet");
    apply(&cache, 2, "b");
    assert_eq!([&get("a"), &own].map(&read), [Some(absent(2)), None]);
    apply(&cache, 3, "a");
    cache.add(&get("a"), &absent(2));
    assert_eq!(read(&get("a")), None, "a slow query has brought an old answer");
    cache.add(&get("a"), &absent(3));
    assert_eq!(read(&get("a")), Some(absent(3)));
    cache.set_written(None, Index(4));
    assert_eq!(read(&get("a")), None);
}

#[test]
fn an_answer_ends_with_the_lease_and_with_the_node() {
    let cache = with_answer();
    let (read, _node) = connect(&cache, 2 * HOUR_NS);
    assert_eq!(read(&get("a")), None, "the node's clock counts");
    let (read, node) = connect(&cache, 0);
    cache.set_lease(None);
    assert_eq!(read(&get("a")), None);
    cache.set_lease(lease(1));
    assert_eq!(read(&get("a")), Some(absent(1)));
    node.shutdown(std::net::Shutdown::Both).unwrap();
    assert_eq!(read(&get("a")), None);
}

#[test]
fn nobody_can_change_the_file_and_a_copy_is_refused() {
    let mut file = std::fs::File::from(with_answer().file);
    assert!(file.set_len(0).is_err() && file.set_len(1 << 30).is_err());
    assert!(file.write(b"x").is_err());
    let mut copy = tempfile::tempfile().unwrap();
    assert_eq!(io::copy(&mut file, &mut copy).unwrap(), WORDS as u64 * 8);
    assert!(CacheReader::open(&copy.into(), &[0; 8], 0).is_err());
}

/// The writer goes round the ring three times, and the reader stays near the oldest record.
#[test]
fn an_overwritten_answer_is_never_returned() {
    let op = |n: u32| Op::LeaseQuery { machine: "m".into(), payload: n.to_le_bytes().into() };
    let answer = |n: u32| Answer::Outcome { index: 1, outcome: Ok(n.to_le_bytes().repeat(4001)) };
    let cache = with_answer();
    let (read, _node) = connect(&cache, 0);
    (0..1000).for_each(|number| cache.add(&op(number), &answer(number)));
    std::thread::scope(|threads| {
        let writer = threads.spawn(|| (1000..3200).for_each(|it| cache.add(&op(it), &answer(it))));
        let mut oldest = 0;
        while !writer.is_finished() {
            match read(&op(oldest)) {
                Some(found) => assert!(found == answer(oldest), "answer {oldest} is torn"),
                None => oldest += 1,
            }
        }
    });
    let kept = (0..3200).filter(|it| read(&op(*it)) == Some(answer(*it)));
    assert_eq!(kept.collect::<Vec<_>>(), (3200 - 1045..3200).collect::<Vec<_>>());
}

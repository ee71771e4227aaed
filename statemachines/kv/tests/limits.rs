//! Tests limits that would need very long golden scripts.

use pgraft_kv::*;
use pgraft_sdk::Outcome;
use pgraft_sdk::native::Host;

fn puts(from: usize, count: usize) -> Vec<Op> {
    (from..from + count).map(|number| Op::Put(Put::new(format!("{number:x}"), ""))).collect()
}

fn success(ops: Vec<Op>) -> Txn {
    Txn { success: ops, ..Txn::default() }
}

fn apply(txn: Txn) -> Outcome {
    Host::<Kv>::new().apply(0, &Command::Txn(txn).encode())
}

fn refused(txn: Txn) -> bool {
    let code = apply(txn).err().map(|error| error.code);
    assert!(code.is_none() || code == Some(Rejection::TooManyOps.code()), "{code:?}");
    code.is_some()
}

#[test]
fn a_transaction_has_a_limited_number_of_operations() {
    assert!(!refused(success(puts(0, TXN_OPS_CEILING))));
    assert!(refused(success(puts(0, TXN_OPS_CEILING + 1))));
    assert!(refused(Txn { failure: puts(0, TXN_OPS_CEILING + 1), ..Txn::default() }));
    let compare = Compare {
        key: b"a".to_vec(),
        range_end: Vec::new(),
        result: CompareResult::Equal,
        target: CompareTarget::Version(0),
    };
    let compares = |count| Txn { compare: vec![compare.clone(); count], ..Txn::default() };
    assert!(!refused(compares(TXN_OPS_CEILING)));
    assert!(refused(compares(TXN_OPS_CEILING + 1)));
    // The longest of the three lists counts, not their sum.
    let (success, failure) = (puts(0, TXN_OPS_CEILING), puts(0, TXN_OPS_CEILING));
    assert!(!refused(Txn { success, failure, ..compares(TXN_OPS_CEILING) }));
}

#[test]
fn nested_transactions_share_the_remaining_operations() {
    let nested = |outer: usize, inner: usize| {
        let mut ops = puts(0, outer - 1);
        ops.push(Op::Txn(success(puts(100_000, inner))));
        success(ops)
    };
    assert!(!refused(nested(64, TXN_OPS_CEILING - 64)));
    assert!(refused(nested(64, TXN_OPS_CEILING - 63)));
    // Each nested transaction can use all operations that its parent leaves.
    let twice = |inner: usize| {
        success(vec![Op::Txn(success(puts(0, inner))), Op::Txn(success(puts(100_000, inner)))])
    };
    assert!(!refused(twice(TXN_OPS_CEILING - 2)));
    assert!(refused(twice(TXN_OPS_CEILING - 1)));
}

#[test]
fn a_transaction_of_maximum_depth_runs() {
    let mut txn = success(puts(0, 1));
    for level in 1..TXN_DEPTH_MAX {
        let mut ops = puts(level, 1);
        ops.push(Op::Txn(txn));
        txn = success(ops);
    }
    let reply = apply(txn).expect("it is not too deep");
    let mut reply = Reply::decode(&reply).expect("the reply nests as deep as the command");
    for _ in 1..TXN_DEPTH_MAX {
        let Reply::Txn(TxnReply { mut responses, .. }) = reply else { panic!("{reply:?}") };
        reply = responses.pop().expect("a nested one is the last operation");
    }
}

#[test]
fn keys_of_more_than_20_mib_are_not_changed_together() {
    let mut host: Host<Kv> = Host::new();
    for number in 0..10_500 {
        let key = [format!("{number:05}").into_bytes(), vec![b'k'; KEY_BYTES_MAX - 5]].concat();
        host.apply(0, &Command::Put(Put::new(key, "")).encode()).expect("the key is not too long");
    }
    let all = Command::DeleteRange(DeleteRange::prefix(b"")).encode();
    assert_eq!(host.apply(0, &all).unwrap_err().code, Rejection::TooManyChanges.code());
    // In a transaction, all operations count together.
    let both = [b"0", b"1"].map(|prefix| Op::DeleteRange(DeleteRange::prefix(prefix)));
    let error = host.apply(0, &Command::Txn(success(both.into())).encode()).unwrap_err();
    assert_eq!(error.code, Rejection::TooManyChanges.code());
    host.apply(0, &Command::DeleteRange(DeleteRange::prefix(b"0")).encode()).unwrap();
}

/// With `ignore_value`, a short request writes long values.
#[test]
fn a_revision_that_does_not_fit_into_a_reply_is_read_in_parts() {
    let mut host: Host<Kv> = Host::new();
    let key = |number| format!("k{number}");
    for number in 0..11 {
        let put = Put::new(key(number), vec![7; VALUE_BYTES_MAX]);
        host.apply(0, &Command::Put(put).encode()).expect("the value is not too long");
    }
    let again = |number| Op::Put(Put { ignore_value: true, ..Put::new(key(number), "") });
    let txn = |count| Command::Txn(success((0..count).map(again).collect())).encode();
    assert_eq!(host.apply(0, &txn(11)).unwrap_err().code, Rejection::TooManyChanges.code());
    host.apply(0, &Command::Put(Put::new("k", "")).encode()).unwrap();
    host.apply(0, &txn(5)).unwrap();

    let (key, range_end) = prefix_range(b"k");
    let request = HistoryRequest { key, range_end, start_revision: 13 };
    let before = Reply::decode(&host.query(&Query::History(request.clone()).encode()).unwrap());
    assert!(
        matches!(before, Ok(Reply::History(it)) if (it.events.len(), it.next_revision) == (1, 14))
    );
    let request = HistoryRequest { start_revision: 14, ..request };
    let error = host.query(&Query::History(request.clone()).encode()).unwrap_err();
    assert_eq!(error.code, Rejection::RevisionTooLarge.code());
    let mut parts = LargeRevision::new(request);
    let whole = std::iter::repeat_with(|| {
        let part = host.query(&parts.query()).unwrap();
        assert!(part.len() < HISTORY_BYTES_MAX);
        parts.accept(&part).unwrap()
    });
    let whole = whole.flatten().next().unwrap();
    assert_eq!((whole.events.len(), whole.next_revision), (5, 15));
}

/// Every history reply must be small enough for the host.
#[test]
fn history_is_split_into_several_replies() {
    let mut host: Host<Kv> = Host::new();
    for number in 0..12 {
        let put = Put::new(format!("k{number}"), vec![7; 200_000]);
        host.apply(0, &Command::Put(put).encode()).expect("the value is not too long");
    }
    let (mut from, mut answers) = (1, 0);
    while from <= 13 {
        let (key, range_end) = prefix_range(b"k");
        let ask = Query::History(HistoryRequest { key, range_end, start_revision: from }).encode();
        let answer = host.query(&ask).expect("nothing is compacted");
        assert!(answer.len() < 2 << 20, "{} bytes", answer.len());
        match Reply::decode(&answer) {
            Ok(Reply::History(history)) => from = history.next_revision,
            other => panic!("{other:?}"),
        }
        answers += 1;
    }
    assert!(answers > 1, "one answer was enough");
}

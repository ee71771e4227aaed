//! Tests of the check of lists that only grow.

use super::canaries::{assert_fails, assert_passes};
use super::history_builder::{HistoryBuilder, run_checkers};
use crate::history::Fact;
use crate::verdict::Rank;

fn append(list: &str, element: u64) -> Fact {
    Fact::Append { list: list.to_owned(), element }
}

fn list(list: &str, elements: &[u64]) -> Fact {
    Fact::List { list: list.to_owned(), elements: elements.to_vec() }
}

/// A client calls a transaction with these appends, or a read if there are none.
fn begin(builder: &mut HistoryBuilder, client: u64, appends: Vec<Fact>) -> u64 {
    let call = if appends.is_empty() { "read" } else { "txn" };
    let words = format!("{call} lists {}", builder.events.len());
    builder.invoke_with(client, &words, appends)
}

/// A client calls a transaction or a read and receives these facts.
fn transaction(builder: &mut HistoryBuilder, client: u64, appends: Vec<Fact>, result: &[Fact]) {
    let op = begin(builder, client, appends);
    if builder.is_command(op) {
        builder.commit(&[op]);
    }
    builder.ok_with(op, result);
}

/// Two elements are appended to one list, and one to another. Then a client reads both lists.
fn read(a: &[u64], b: &[u64]) -> HistoryBuilder {
    let mut builder = HistoryBuilder::new();
    transaction(&mut builder, 1, vec![append("a", 1)], &[list("a", &[])]);
    transaction(&mut builder, 1, vec![append("a", 2), append("b", 3)], &[list("a", &[1])]);
    transaction(&mut builder, 2, Vec::new(), &[list("a", a), list("b", b)]);
    builder
}

#[test]
fn canary_a_read_returns_every_append_once_and_in_order() {
    assert_passes(read(&[1, 2], &[3]), "append");
    for wrong in [&[1, 2, 2][..], &[1, 2, 7], &[2, 1], &[1], &[2], &[]] {
        assert_fails(read(wrong, &[3]), "append", "in a; expected [1, 2]");
    }
}

#[test]
fn canary_half_of_a_transaction() {
    assert_fails(read(&[1, 2], &[]), "append", "in b; expected [3]");
}

#[test]
fn canary_a_failed_append_has_no_effect() {
    let after = |result: fn(&mut HistoryBuilder, u64), elements: &[u64]| {
        let mut builder = HistoryBuilder::new();
        let op = begin(&mut builder, 1, vec![append("a", 1)]);
        result(&mut builder, op);
        transaction(&mut builder, 2, Vec::new(), &[list("a", elements)]);
        builder
    };
    let skipped = |builder: &mut HistoryBuilder, op: u64| {
        builder.commit(&[op]);
        builder.ok_with(op, &[Fact::Skipped]);
    };
    let failed = |builder: &mut HistoryBuilder, op: u64| {
        builder.commit(&[]);
        builder.fail(op);
    };
    let results: [fn(&mut HistoryBuilder, u64); 2] = [failed, skipped];
    for result in results {
        assert_passes(after(result, &[]), "append");
        assert_fails(after(result, &[1]), "append", "expected []");
    }
}

/// A client appends 1 to both lists and gets no reply. Another client reads `first` in list a and
/// makes `appends` in the same transaction. Then it reads `last`.
fn without_reply(first: &[u64], appends: Vec<Fact>, last: Fact) -> HistoryBuilder {
    let mut builder = HistoryBuilder::new();
    let op = begin(&mut builder, 1, vec![append("a", 1), append("b", 1)]);
    builder.unknown(op);
    builder.commit(&[op]);
    transaction(&mut builder, 2, appends, &[list("a", first)]);
    transaction(&mut builder, 2, Vec::new(), &[last]);
    builder
}

#[test]
fn an_append_without_a_reply_may_have_had_an_effect() {
    assert_passes(without_reply(&[1], vec![append("a", 2)], list("a", &[1, 2])), "append");
    assert_passes(without_reply(&[], vec![append("a", 2)], list("a", &[2])), "append");
}

#[test]
fn canary_an_append_without_a_reply_is_lost_after_a_read() {
    let lost = without_reply(&[1], vec![append("a", 2)], list("a", &[2]));
    assert_fails(lost, "append", "in a; expected [1, 2]");
    assert_fails(without_reply(&[1], Vec::new(), list("a", &[])), "append", "in a; expected [1]");
    assert_fails(without_reply(&[1], Vec::new(), list("b", &[])), "append", "in b; expected [1]");
}

#[test]
fn canary_the_workload_repeats_an_element() {
    let mut builder = HistoryBuilder::new();
    transaction(&mut builder, 1, vec![append("a", 1)], &[list("a", &[])]);
    transaction(&mut builder, 1, vec![append("a", 1)], &[list("a", &[1])]);
    assert_fails(builder, "append", "#2 appended 1 to a again");
}

#[test]
fn without_the_log_nothing_is_known() {
    let judgement = run_checkers(&read(&[2, 1], &[]).black_box());
    assert_eq!(judgement.verdict("append").unwrap().rank, Rank::Unknown, "{judgement}");
}

//! Tests of the checkers: histories with one planted defect each, which the checker must refuse,
//! and correct histories, which it must accept.

use super::history_builder::{HistoryBuilder, MACHINE, good, options, run_checkers};
use super::store::accepted;
use crate::history::{
    Digest, Emitted, EventKind, Fact, Mark, Reply, Role, Violation, Watch, Watched,
};
use crate::judge::judge;
use crate::lin::Budget;
use crate::prepared::PreparedHistory;
use crate::verdict::{Rank, Verdict};

/// The checker must fail this history with a message that contains `says`.
pub(super) fn assert_fails(builder: HistoryBuilder, checker: &str, says: &str) {
    let judgement = run_checkers(&builder.end());
    let verdict = judgement.verdict(checker).expect("the checker found something to check");
    assert_eq!(verdict.rank, Rank::Fail, "{judgement}");
    assert!(verdict.says.contains(says), "{judgement}");
    assert_eq!(judgement.overall, Rank::Fail);
}

pub(super) fn assert_passes(builder: HistoryBuilder, checker: &str) {
    let judgement = run_checkers(&builder.end());
    let verdict = judgement.verdict(checker).expect("the checker found something to check");
    assert_eq!(verdict.rank, Rank::Pass, "{judgement}");
}

#[test]
fn a_good_history_passes() {
    let judgement = run_checkers(&good().end());
    assert_eq!(judgement.overall, Rank::Pass, "{judgement}");
    let says = &judgement.verdict("linearizability").unwrap().says;
    assert!(says.contains("in the order of the log"), "{says}");
    let black_box = run_checkers(&good().black_box());
    let verdict = black_box.verdict("linearizability").unwrap();
    assert_eq!(verdict.rank, Rank::Pass, "{black_box}");
    assert!(verdict.says.contains("in some order"), "{black_box}");
}

#[test]
fn canary_linearizability_answer_at_an_index() {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let (slow, read) = (builder.invoke(1, "put x 2"), builder.invoke(2, "get x"));
    // The read and the put are concurrent, so another order would be correct. But the read names an
    // index at which the put had been applied.
    builder.commit(&[slow]);
    builder.wrong_result(read, Some("1"), 2);
    builder.ok(slow);
    assert_fails(builder, "linearizability", "clients could not notice");
}

#[test]
fn canary_linearizability_real_time() {
    let mut builder = HistoryBuilder::after(&["put x 1", "put x 2"]);
    let read = builder.invoke(2, "get x");
    builder.wrong_result(read, Some("1"), 1);
    assert_fails(builder, "linearizability", "not linearizable");
}

#[test]
fn canary_stale_reads_must_have_been_true_once() {
    let mut builder = HistoryBuilder::after(&["put x 1", "put x 2"]);
    let read = builder.invoke(2, "peek x");
    builder.wrong_result(read, Some("2"), 1);
    assert_fails(builder, "linearizability", "at index 1");
}

#[test]
fn canary_undecided_is_unknown() {
    let mut builder = HistoryBuilder::new();
    for client in 0..40 {
        let op = builder.invoke(client, "incr x");
        builder.unknown(op);
    }
    let read = builder.invoke(100, "get x");
    builder.result(read, 0, accepted("41"), Vec::new());
    let mut options = options();
    options.budget = Budget { steps: 5_000, ..Budget::default() };
    let judgement = judge(&builder.black_box(), &options).unwrap();
    let verdict = judgement.verdict("linearizability").unwrap();
    assert_eq!(verdict.rank, Rank::Unknown, "{judgement}");
    assert_ne!(judgement.overall, Rank::Pass);
}

#[test]
fn canary_no_specification_is_unknown() {
    let judgement = judge(&good().end(), &crate::Options::default()).unwrap();
    assert_eq!(judgement.overall, Rank::Unknown);
}

#[test]
fn canary_exactly_once_applied_twice() {
    let mut builder = HistoryBuilder::new();
    let op = builder.invoke(1, "incr x");
    builder.commit_in_session(&[op], 9);
    builder.ok(op);
    builder.commit_in_session(&[op], 9);
    assert_fails(builder, "exactly once", "again at index 2");
}

#[test]
fn canary_exactly_once_without_a_session() {
    let mut builder = HistoryBuilder::new();
    let op = builder.invoke(1, "put x 1");
    builder.commit(&[op]);
    builder.commit(&[op]);
    builder.ok(op);
    assert_fails(builder, "exactly once", "fewer times");
}

#[test]
fn canary_exactly_once_failed_but_applied() {
    let mut builder = HistoryBuilder::new();
    let op = builder.invoke(1, "put x 1");
    builder.commit(&[op]);
    builder.fail(op);
    assert_fails(builder, "exactly once", "told that it failed");
}

#[test]
fn a_repeated_command_is_fine() {
    let mut builder = HistoryBuilder::new();
    let op = builder.invoke(1, "put x 1");
    builder.commit_in_session(&[op], 9);
    builder.commit_in_session(&[op], 9);
    builder.ok(op);
    builder.done(2, "get x");
    // The test machine applied the command twice. The log shows the second one as a repetition that
    // the session answered, so the command counts once.
    assert_passes(builder, "exactly once");
}

#[test]
fn canary_durability_not_in_the_log() {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let op = builder.invoke(1, "put x 2");
    builder.result(op, 1, accepted("done"), Vec::new());
    assert_fails(builder, "durability", "lacks it");
}

/// The function `check` of a machine refuses commands before they are written to the log.
#[test]
fn a_command_that_check_refused_is_not_missing() {
    let mut builder = HistoryBuilder::new();
    let (refused, applied) = (builder.invoke(1, "add x 1"), builder.invoke(2, "add x 1"));
    let index = builder.commit(&[applied]);
    let reply = Reply::Rejected { code: 100, message: "x exists".to_owned() };
    builder.result(refused, index, reply, Vec::new());
    builder.ok(applied);
    let judgement = run_checkers(&builder.end());
    for checker in ["durability", "exactly once", "linearizability"] {
        assert_eq!(judgement.verdict(checker).unwrap().rank, Rank::Pass, "{judgement}");
    }
}

#[test]
fn canary_a_command_that_check_accepts_was_refused() {
    let mut builder = HistoryBuilder::after(&["add x 1"]);
    let op = builder.invoke(2, "add y 1");
    let reply = Reply::Rejected { code: 100, message: "y exists".to_owned() };
    builder.result(op, 1, reply, Vec::new());
    assert_fails(builder, "linearizability", "no order explains #2, told y exists");
}

#[test]
fn canary_durability_another_outcome() {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let op = builder.invoke(1, "cas x 1 2");
    let index = builder.commit(&[op]);
    builder.result(op, index, accepted("kept"), Vec::new());
    assert_fails(builder, "durability", "another outcome");
}

fn digest(node: u64, digest: &str) -> EventKind {
    let (machine, digest) = (MACHINE.to_owned(), digest.to_owned());
    EventKind::Digest(Digest { node, index: 1, machine, digest })
}

#[test]
fn canary_divergence_of_digests() {
    let mut builder = good();
    builder.event(digest(1, "aa"));
    builder.event(digest(2, "aa"));
    builder.event(digest(3, "ab"));
    assert_fails(builder, "divergence", "nodes 1 and 3");
    let mut builder = good();
    builder.event(digest(1, "aa"));
    builder.event(digest(2, "aa"));
    assert_passes(builder, "divergence");
}

#[test]
fn canary_divergence_of_entries() {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let op = builder.invoke(2, "put x 2");
    builder.index = 0;
    builder.commit(&[op]);
    assert_fails(builder, "divergence", "index 1");
}

#[test]
fn canary_violations() {
    let mut builder = good();
    let (rule, says) = ("election safety".to_owned(), "two leaders".to_owned());
    builder.event(EventKind::Violation(Violation { of: rule, says }));
    assert_fails(builder, "violations", "election safety");
}

#[test]
fn canary_sometimes() {
    let mut history = good();
    history.event(EventKind::Mark(Mark { name: "elections".to_owned() }));
    let mut options = options();
    options.sometimes = vec!["elections".to_owned()];
    let history = history.end();
    assert_eq!(judge(&history, &options).unwrap().overall, Rank::Pass);
    options.sometimes.push("snapshots installed".to_owned());
    let judgement = judge(&history, &options).unwrap();
    assert!(judgement.verdict("sometimes").unwrap().says.contains("snapshots"), "{judgement}");
    assert_eq!(judgement.overall, Rank::Fail);
}

#[test]
fn canary_a_required_checker_without_work_is_unknown() {
    let mut options = options();
    options.required = vec!["bank".to_owned()];
    assert_eq!(judge(&good().end(), &options).unwrap().overall, Rank::Unknown);
}

#[test]
fn canary_a_checker_of_the_caller_counts() {
    let mut options = options();
    let check = |_: &PreparedHistory<'_>| Some(Verdict::fail("planted", Vec::new()));
    options.extra_checkers.push(("replay".to_owned(), Box::new(check)));
    let judgement = judge(&good().end(), &options).unwrap();
    assert_eq!(judgement.worst().unwrap().0, "replay");
}

#[test]
fn canary_progress() {
    let mut builder = good();
    for client in 100..110 {
        let op = builder.invoke(client, "incr x");
        builder.unknown(op);
    }
    let judgement = run_checkers(&builder.end());
    assert_eq!(judgement.verdict("progress").unwrap().rank, Rank::Unknown, "{judgement}");
    let mut builder = HistoryBuilder::new();
    let op = builder.invoke(1, "incr x");
    builder.fail(op);
    assert_fails(builder, "progress", "none of 1");
}

/// A history in which the faults are healed and a client then makes one call per second for 20 s.
/// Calls in the seconds for which `lost` is true get no answer.
fn healed(lost: impl Fn(u64) -> bool) -> HistoryBuilder {
    let mut builder = good();
    builder.phase("liveness");
    for second in 0..20 {
        let op = builder.invoke(100 + second, "get x");
        builder.wait_us(1_000_000);
        if lost(second) { builder.unknown(op) } else { builder.ok(op) }
    }
    builder
}

#[test]
fn canary_liveness() {
    assert_passes(healed(|_| false), "liveness");
    assert_passes(healed(|second| second < 5), "liveness");
    assert_fails(healed(|_| true), "liveness", "not every node");
    assert_fails(healed(|second| second < 11), "liveness", "not every node");
    assert_fails(healed(|second| second == 15), "liveness", "not answered");
    let mut builder = healed(|_| false);
    builder.invoke(7, "get x");
    for second in 0..20 {
        let op = builder.invoke(200 + second, "get x");
        builder.wait_us(1_000_000);
        builder.ok(op);
    }
    assert_fails(builder, "liveness", "1 operations: not answered");
}

/// Every running node must answer. Node 9 runs and answers nothing.
#[test]
fn canary_liveness_of_every_node() {
    let mut builder = healed(|_| false);
    builder.event(EventKind::Role(Role { node: 9, term: 1, role: "follower".to_owned() }));
    assert_fails(builder, "liveness", "not every node");
}

/// Log time advances by only 10 ms per entry, while one second passes.
#[test]
fn canary_log_time() {
    let mut builder = HistoryBuilder::new();
    builder.phase("liveness");
    for second in 0..20 {
        builder.done(1, &format!("put x {second}"));
        builder.wait_us(1_000_000);
    }
    assert_fails(builder, "log time", "log time advanced by");
}

#[test]
fn canary_reads_go_back() {
    let mut builder = HistoryBuilder::after(&["put x 1", "put x 2"]);
    builder.done(2, "peek x");
    let read = builder.invoke(2, "peek x");
    builder.wrong_result(read, Some("1"), 1);
    assert_fails(builder, "monotonic reads", "after index 2");
}

#[test]
fn a_node_that_was_down_may_go_back() {
    let mut builder = HistoryBuilder::after(&["put x 1", "put x 2"]);
    builder.done(2, "peek x");
    builder.event(EventKind::Role(Role { node: 1, term: 1, role: "down".to_owned() }));
    let read = builder.invoke(2, "peek x");
    builder.wrong_result(read, Some("1"), 1);
    assert_passes(builder, "monotonic reads");
}

#[test]
fn canary_a_linearizable_read_behind_an_older_one() {
    let mut builder = HistoryBuilder::after(&["put x 1", "put y 2"]);
    let read = builder.invoke(2, "get x");
    // The value is right, but its index is older than an index that another client had already
    // received.
    builder.wrong_result(read, Some("1"), 1);
    assert_fails(builder, "monotonic reads", "had been told index 2");
}

/// A watcher that receives these events. The log contains three events.
fn watched(received: &[(u64, &str)]) -> HistoryBuilder {
    let mut builder = HistoryBuilder::after(&["put a 1", "put b 2", "put a 3"]);
    let (machine, prefix) = (MACHINE.to_owned(), Vec::new());
    builder.event(EventKind::Watch(Watch { client: 9, node: 2, machine, prefix, after: Some(0) }));
    for (index, words) in received {
        let key = words.split(' ').nth(1).unwrap().as_bytes().to_vec();
        let payload = words.as_bytes().to_vec();
        let event = Emitted { machine: MACHINE.to_owned(), key, payload };
        builder.event(EventKind::Watched(Watched { client: 9, node: 2, index: *index, event }));
    }
    builder
}

#[test]
fn canary_event_order() {
    let all = [(1, "put a 1"), (2, "put b 2"), (3, "put a 3")];
    assert_passes(watched(&all), "event order");
    assert_passes(watched(&all[..2]), "event order");
    assert_fails(watched(&[all[0], all[2]]), "event order", "gap");
    assert_fails(watched(&all[1..]), "event order", "gap");
    assert_fails(watched(&[all[0], all[0]]), "event order", "again");
    assert_fails(watched(&[all[0], all[2], all[1]]), "event order", "gap");
    assert_fails(watched(&[(1, "put a 9")]), "event order", "no machine published");
    assert_fails(watched(&[(2, "put a 1")]), "event order", "no machine published");
}

#[test]
fn canary_revisions_without_events() {
    let mut builder = watched(&[(1, "put a 1")]);
    for event in &mut builder.events {
        if let EventKind::Committed(entry) = &mut event.kind
            && entry.index > 1
        {
            entry.events.clear();
        }
    }
    assert_fails(builder, "event order", "0 events were published");
}

/// After a new `Watch`, the events of a watcher are checked separately. Events of an entry whose
/// outcomes were lost are not required.
#[test]
fn a_watcher_may_subscribe_again() {
    let mut builder = watched(&[(1, "put a 1"), (2, "put b 2")]);
    let (machine, prefix) = (MACHINE.to_owned(), Vec::new());
    builder.event(EventKind::Watch(Watch { client: 9, node: 2, machine, prefix, after: Some(1) }));
    for line in watched(&[(2, "put b 2"), (3, "put a 3")]).events {
        if matches!(line.kind, EventKind::Watched(_)) {
            builder.event(line.kind);
        }
    }
    assert_passes(builder, "event order");

    let mut builder = watched(&[(1, "put a 1"), (2, "put b 2"), (3, "put a 3")]);
    for event in &mut builder.events {
        if let EventKind::Committed(entry) = &mut event.kind
            && entry.index == 2
        {
            entry.outcomes.clear();
            entry.events.clear();
        }
    }
    assert_passes(builder, "event order");
}

#[test]
fn lost_outcomes_prove_nothing() {
    let mut builder = good();
    for event in &mut builder.events {
        if let EventKind::Committed(entry) = &mut event.kind {
            entry.outcomes.clear();
            entry.events.clear();
        }
    }
    let judgement = run_checkers(&builder.end());
    assert_eq!(judgement.overall, Rank::Pass, "{judgement}");
}

#[test]
fn canary_revisions_are_unique_and_grow() {
    for revision in [0, 1] {
        let mut builder = HistoryBuilder::after(&["put x 1"]);
        let op = builder.invoke(1, "put x 2");
        let index = builder.commit(&[op]);
        builder.result(op, index, accepted("done"), vec![Fact::Revision { revision }]);
        assert_fails(builder, "revisions", "behind #1 with revision 1");
    }
}

/// A client puts 1, then 2. `how` decides the result of the second put. Then a client reads
/// `value`.
fn read_after(how: impl Fn(&mut HistoryBuilder, u64), value: Option<&str>) -> HistoryBuilder {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let op = builder.invoke(1, "put x 2");
    how(&mut builder, op);
    let read = builder.invoke(2, "get x");
    let index = builder.index;
    builder.wrong_result(read, value, index);
    builder
}

#[test]
fn canary_revisions_see_wrong_reads_without_a_specification() {
    let done = |builder: &mut HistoryBuilder, op: u64| {
        builder.commit(&[op]);
        builder.ok(op);
    };
    assert_passes(read_after(done, Some("2")), "revisions");
    assert_fails(read_after(done, Some("1")), "revisions", "which was not there; expected: 2");
    assert_fails(read_after(done, None), "revisions", "the key was absent");
    assert_fails(read_after(done, Some("3")), "revisions", "which no client put");
    assert_fails(read_after(HistoryBuilder::fail, Some("2")), "revisions", "whose put failed");
    assert_passes(read_after(HistoryBuilder::fail, Some("1")), "revisions");
    assert_passes(read_after(HistoryBuilder::unknown, Some("1")), "revisions");
}

#[test]
fn canary_a_read_with_the_revision_of_another_put() {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let read = builder.invoke(1, "get x");
    let (key, value) = ("x".to_owned(), Some("1".to_owned()));
    builder.result(read, 1, accepted("1"), vec![Fact::Got { key, value, revision: 7 }]);
    assert_fails(builder, "revisions", "with revision 7, put by #1 with revision 1");
}

#[test]
fn canary_bank() {
    let read = |balances: Vec<i64>| {
        let mut builder = HistoryBuilder::new();
        let op = builder.invoke(1, "get accounts");
        builder.ok_with(op, &[Fact::Balances { balances, total: 100 }]);
        builder
    };
    assert_passes(read(vec![30, 70]), "bank");
    assert_fails(read(vec![30, 60]), "bank", "90 instead of 100");
}

/// The host refused the command, so the machine never received it.
#[test]
fn session_expired_is_not_compared_with_the_specification() {
    let mut builder = HistoryBuilder::new();
    let op = builder.invoke(1, "put x 1");
    let (code, message) = (11, "the session expired".to_owned());
    builder.result(op, 1, Reply::Rejected { code, message }, Vec::new());
    builder.done(1, "get x");
    let judgement = run_checkers(&builder.black_box());
    assert_eq!(judgement.verdict("linearizability").unwrap().rank, Rank::Pass, "{judgement}");
}

#[test]
fn the_printed_judgement_has_counts_and_a_verdict() {
    let judgement = run_checkers(&good().end()).to_string();
    assert!(judgement.starts_with("scenario story  seed 0  commit none\n"), "{judgement}");
    assert!(
        judgement.contains("  history 12 operations: 9 ok, 1 failed, 2 unknown\n"),
        "{judgement}"
    );
    assert!(judgement.ends_with("PASSED (0.0 s)"), "{judgement}");
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let read = builder.invoke(1, "get x");
    builder.wrong_result(read, Some("2"), 1);
    let judgement = run_checkers(&builder.end()).to_string();
    assert!(judgement.contains("#2 client 1"), "{judgement}");
    assert!(judgement.contains("FAILED ("), "{judgement}");
    println!("{judgement}");
}

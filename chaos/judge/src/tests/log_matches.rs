//! Tests that calls without a reply are found in the log.

use super::history_builder::{HistoryBuilder, run_checkers};
use crate::history::History;
use crate::prepared::log_matches::LogMatch;
use crate::prepared::{PreparedHistory, StateChanged};
use crate::verdict::Rank;

/// A put without a reply, followed by a read. `committed`: whether the log contains the put.
fn lost(committed: bool) -> (HistoryBuilder, u64) {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let op = builder.invoke(1, "put x 2");
    builder.unknown(op);
    if committed {
        builder.commit(&[op]);
    }
    builder.done(2, "get x");
    (builder, op)
}

fn found(history: &History, op: u64) -> LogMatch {
    PreparedHistory::of(history, &[]).unwrap().log_matches.get(op)
}

#[test]
fn a_command_missing_from_the_complete_log_was_never_applied() {
    let (builder, op) = lost(false);
    let history = builder.end();
    let prepared = PreparedHistory::of(&history, &[]).unwrap();
    assert_eq!(prepared.log_matches.get(op), LogMatch::Absent);
    let operation = prepared.operations.get(op).unwrap();
    assert_eq!(prepared.state_changed(operation), StateChanged::No);
    assert_eq!(run_checkers(&history).overall, Rank::Pass);
}

#[test]
fn an_incomplete_log_proves_nothing() {
    let (builder, op) = lost(false);
    let history = History { events: builder.events, cut_short: false };
    assert_eq!(found(&history, op), LogMatch::Unknown);
    let (builder, op) = lost(true);
    let history = builder.black_box();
    assert_eq!(found(&history, op), LogMatch::Unknown);
}

#[test]
fn a_command_in_the_log_gets_a_position_and_an_end_time() {
    let (mut builder, op) = lost(true);
    builder.done(1, "put y 1");
    let history = builder.end();
    let prepared = PreparedHistory::of(&history, &[]).unwrap();
    let LogMatch::Found(number) = prepared.log_matches.get(op) else { panic!("not found") };
    assert_eq!(prepared.log.commands[number].index, 2);
    // The reply to the put of y came from index 3, so the command at index 2 had been applied by
    // then.
    let put = prepared.operations.iter().last().unwrap();
    assert_eq!(prepared.log_matches.happened_by(2), put.returned());
    assert_eq!(prepared.log_matches.happened_by(3), None);
    assert_eq!(run_checkers(&history).overall, Rank::Pass);
}

#[test]
fn equal_commands_are_matched_one_to_one() {
    let mut builder = HistoryBuilder::new();
    let ops = [1, 2, 3].map(|client| builder.invoke(client, "incr x"));
    builder.unknown(ops[0]);
    builder.unknown(ops[1]);
    builder.commit(&[ops[2], ops[0]]);
    builder.ok(ops[2]);
    builder.done(4, "get x");
    let history = builder.end();
    let prepared = PreparedHistory::of(&history, &[]).unwrap();
    let placed = ops.map(|op| matches!(prepared.log_matches.get(op), LogMatch::Found(_)));
    assert_eq!(placed, [true, false, true]);
    assert_eq!(prepared.log_matches.owner.len(), 2);
    assert_eq!(run_checkers(&history).verdict("linearizability").unwrap().rank, Rank::Pass);
}

/// Without the log, the search would take 2^40 steps; with the log, it takes 40.
#[test]
fn forty_unknown_results_are_decided_with_the_log() {
    let mut builder = HistoryBuilder::new();
    for client in 0..40 {
        let op = builder.invoke(client, "incr x");
        builder.unknown(op);
        if client % 3 == 0 {
            builder.commit(&[op]);
        }
    }
    builder.done(100, "get x");
    let judgement = run_checkers(&builder.end());
    assert_eq!(judgement.verdict("linearizability").unwrap().rank, Rank::Pass, "{judgement}");
}

/// Canary: a call that was made after a command was committed cannot be the source of that command.
#[test]
fn canary_a_call_does_not_match_an_earlier_log_entry() {
    let mut builder = HistoryBuilder::new();
    let early = builder.invoke(1, "incr x");
    builder.commit(&[early]);
    builder.commit(&[early]);
    builder.ok(early);
    let late = builder.invoke(2, "incr x");
    builder.unknown(late);
    let history = builder.end();
    assert_eq!(found(&history, late), LogMatch::Absent);
    let judgement = run_checkers(&history);
    assert_eq!(judgement.verdict("exactly once").unwrap().rank, Rank::Fail, "{judgement}");
}

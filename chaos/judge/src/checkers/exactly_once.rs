//! Checks that commands are applied exactly once. An acknowledged command is applied once, a
//! command with an unknown result at most once, and a failed command never. A repetition within a
//! session returns the first outcome.

use std::collections::BTreeSet;

use pgraft_host::{Command, HostCode};

use crate::history::Reply;
use crate::prepared::PreparedHistory;
use crate::prepared::log::{CommandStatus, LogCommand};
use crate::prepared::log_matches::LogMatch;
use crate::verdict::Verdict;

/// Verdict of both checkers on a history without a log.
const NO_LOG: &str = "the history does not contain the committed log";

/// Looks for acknowledged commands that are missing from the log, or have another outcome there.
pub fn check_durability(history: &PreparedHistory<'_>) -> Verdict {
    if history.log.entries.is_empty() {
        return Verdict::unknown(NO_LOG);
    }
    let (mut found, mut unknown) = (0u64, 0u64);
    for operation in history.operations.iter().filter(|operation| operation.is_command()) {
        let Some(done) = operation.done() else { continue };
        let (op, index) = (operation.op(), done.index);
        let wrong = match history.log_matches.get(op) {
            LogMatch::Found(number) => match &history.log.commands[number].outcome {
                Some(outcome) if *outcome != done.reply => {
                    format!("#{op} was told another outcome than index {index} has: {outcome:?}")
                }
                _ => {
                    found += 1;
                    continue;
                }
            },
            LogMatch::Absent => format!("#{op} was acknowledged at index {index}, which lacks it"),
            LogMatch::Refused => continue,
            LogMatch::Unknown => {
                unknown += 1;
                continue;
            }
        };
        return Verdict::fail(wrong, vec![op]).with_window(vec![operation.describe()]);
    }
    match (found, unknown) {
        (0, 0) => Verdict::unknown("no command was acknowledged"),
        (_, 0) => Verdict::pass(format!("{found} acknowledged commands are in the log")),
        _ => Verdict::unknown(format!(
            "{unknown} acknowledged commands could not be checked: the recorded log is incomplete"
        )),
    }
}

/// Looks for commands in the log that should not have been applied. `is_from_node` returns whether
/// a command may be there although no client sent it.
pub fn check(history: &PreparedHistory<'_>, is_from_node: impl Fn(&str, &[u8]) -> bool) -> Verdict {
    if history.log.entries.is_empty() {
        return Verdict::unknown(NO_LOG);
    }
    for operation in history.operations.iter().filter(|operation| operation.is_failed()) {
        if let LogMatch::Found(number) = history.log_matches.get(operation.op()) {
            let index = history.log.commands[number].index;
            let op = operation.op();
            let message =
                format!("#{op} was told that it failed, and took effect at index {index}");
            return Verdict::fail(message, vec![op]).with_window(vec![operation.describe()]);
        }
    }
    let mut repetitions = 0;
    for command in &history.log.commands {
        let CommandStatus::Repetition(number) = command.status else { continue };
        repetitions += 1;
        let first = &history.log.commands[number];
        if let (Some(one), Some(other)) = (&first.outcome, &command.outcome)
            && one != other
            && !is_reply_gone(other)
        {
            let owner = history.log_matches.owner.get(&number).copied();
            return two_outcomes(owner, first, command);
        }
    }
    if let Some(verdict) = check_unmatched_commands(history, is_from_node) {
        return verdict;
    }
    let matched = history.log_matches.owner.len();
    Verdict::pass(format!(
        "{matched} commands once each, {repetitions} repeated and not applied again"
    ))
}

/// Whether the host answered a repetition with "reply not kept", because the first reply was too
/// large to be stored.
fn is_reply_gone(reply: &Reply) -> bool {
    matches!(reply, Reply::Rejected { code, .. } if *code == HostCode::ReplyNotKept as u32)
}

fn two_outcomes(owner: Option<u64>, first: &LogCommand, again: &LogCommand) -> Verdict {
    let (one, other) = (first.index, again.index);
    let message = format!("one command was carried out at index {one} and again at index {other}");
    let window = vec![
        format!("index {one}: {:?}", first.outcome),
        format!("index {other}: {:?}", again.outcome),
    ];
    Verdict::fail(message, owner.into_iter().collect()).with_window(window)
}

/// Looks for an applied command that no client call explains: either no client sent it, or it was
/// applied more often than it was sent.
fn check_unmatched_commands(
    history: &PreparedHistory<'_>,
    is_from_node: impl Fn(&str, &[u8]) -> bool,
) -> Option<Verdict> {
    let callers: BTreeSet<(&str, &str)> = history
        .operations
        .iter()
        .map(|operation| (operation.invoke.machine.as_str(), operation.invoke.principal.as_str()))
        .collect();
    let unmatched = history.log.commands.iter().enumerate().find(|(number, command)| {
        let Command::Machine { machine, principal, payload, .. } = &command.command else {
            return false;
        };
        command.status == CommandStatus::Applied
            && matches!(command.outcome, Some(Reply::Accepted(_)))
            && callers.contains(&(machine.as_str(), principal.as_str()))
            && !history.log_matches.owner.contains_key(number)
            && !is_from_node(machine, payload)
    });
    let (_, command) = unmatched?;
    let Command::Machine { machine, principal, payload, .. } = &command.command else {
        return None;
    };
    let equal = history.operations.iter().filter(|operation| {
        operation.invoke.machine == *machine
            && operation.invoke.principal == *principal
            && operation.invoke.payload == payload.as_ref()
    });
    let equal: Vec<u64> = equal.map(|operation| operation.op()).collect();
    let index = command.index;
    let why = match equal.is_empty() {
        true => "no client sent it",
        false => "clients sent it fewer times than it was applied",
    };
    let message = format!("a command of {machine} took effect at index {index}, but {why}");
    let window = history.operations.describe(&equal);
    Some(Verdict::fail(message, equal).with_window(window))
}

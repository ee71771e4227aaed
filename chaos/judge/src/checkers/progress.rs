//! Checks that the run tested something. It fails if no operation succeeded. The verdict is
//! `Unknown` if one kind of operation was tried often and never succeeded, because that kind was
//! not tested, or if the machines rejected all commands.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::history::{Call, Invoke, Reply};
use crate::prepared::{CallResult, PreparedHistory};
use crate::verdict::Verdict;

/// A kind of operation that never succeeded is reported if it was tried this often. With fewer
/// tries, faults may be the reason.
const TRIED_MIN: u64 = 10;

/// Number of operations by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    /// Carried out.
    pub ok: u64,
    /// Not carried out.
    pub failed: u64,
    /// Not known whether carried out.
    pub unknown: u64,
}

impl Counts {
    /// Counts all operations of a history.
    pub fn of(history: &PreparedHistory<'_>) -> Counts {
        let mut counts = Counts::default();
        history.operations.iter().for_each(|operation| counts.add(&operation.result));
        counts
    }

    fn add(&mut self, result: &CallResult<'_>) {
        match result {
            CallResult::Ok { .. } => self.ok += 1,
            CallResult::Fail { .. } => self.failed += 1,
            CallResult::Unknown => self.unknown += 1,
        }
    }
}

/// The kind of a call: the machine, and the first word of the call's text.
fn kind(invoke: &Invoke) -> (String, String) {
    let word = invoke.says.split_whitespace().find(|it| *it != "stale").unwrap_or("?");
    let stale = if invoke.call == Call::StaleQuery { "stale " } else { "" };
    (invoke.machine.clone(), format!("{stale}{word}"))
}

/// Looks for kinds of operations that never succeeded.
pub fn check(history: &PreparedHistory<'_>) -> Verdict {
    let mut kinds: BTreeMap<(String, String), Counts> = BTreeMap::new();
    for operation in history.operations.iter() {
        kinds.entry(kind(operation.invoke)).or_default().add(&operation.result);
    }
    if history.operations.is_empty() {
        return Verdict::unknown("no operation");
    }
    if kinds.values().all(|counts| counts.ok == 0) {
        let message = format!("none of {} operations succeeded", history.operations.len());
        return Verdict::fail(message, Vec::new());
    }
    let commands = history.operations.iter().filter(|operation| operation.is_command());
    let mut replies = commands.filter_map(|command| Some(&command.done()?.reply));
    if let Some(Reply::Rejected { message, .. }) = replies.next()
        && replies.all(|reply| matches!(reply, Reply::Rejected { .. }))
    {
        return Verdict::unknown(format!("all commands were rejected, the first with: {message}"));
    }
    let tried = |counts: &Counts| counts.failed + counts.unknown >= TRIED_MIN;
    let never = kinds.iter().filter(|(_, counts)| counts.ok == 0 && tried(counts));
    let never: Vec<String> =
        never.map(|((machine, word), _)| format!("{machine} {word}")).collect();
    if !never.is_empty() {
        return Verdict::unknown(format!("never succeeded: {}", never.join(", ")));
    }
    let succeeded =
        kinds.iter().map(|((machine, word), Counts { ok, .. })| format!("{machine} {word} {ok}"));
    Verdict::pass(succeeded.collect::<Vec<String>>().join("   "))
}

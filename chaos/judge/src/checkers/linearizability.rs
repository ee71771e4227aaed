//! Checks that the calls to each machine are linearizable. The specification is the machine's own
//! module. The check first tries the order of the log, then searches for any other order that
//! explains the replies. A stale read is checked at the index that its reply names: it may be old,
//! but must have been correct at that index.
//!
//! If the order of the log explains all replies, the history is linearizable, even if the recorded
//! log is wrong. If it does not and the log is complete, the check fails. The search then shows
//! whether another order explains the replies, that is, whether clients could have noticed the
//! failure.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_host::Command;

use crate::history::{Call, Reply};
use crate::lin::{
    Break, Budget, Certificate, Entry, MachineRequest, MachineSpecification, Outcome, Place,
    Purpose, Specification, Stamp, Stuck, certify, judge_partitions,
};
use crate::prepared::log::{CommandStatus, LogCommand, is_refusal};
use crate::prepared::log_matches::LogMatch;
use crate::prepared::{Operation, PreparedHistory};
use crate::verdict::Verdict;

/// A call to a machine, as the search uses it.
pub type MachineEntry = Entry<MachineRequest, Reply>;

/// Checks the calls to one machine. The implementations have different specifications.
pub trait MachineChecker {
    /// As [`certify`].
    fn certify(&self, entries: &[MachineEntry]) -> Certificate;

    /// As [`Specification::is_by_key`].
    fn is_by_key(&self) -> bool;

    /// The key that a call touches. `None`: it may touch any key. By default, this is the key in
    /// the history; an implementation may ask the machine instead.
    fn key(&self, operation: &Operation<'_>) -> Option<String> {
        operation.invoke.key.clone()
    }

    /// As [`judge_partitions`].
    fn search(&self, partitions: &[Vec<MachineEntry>], budget: Budget) -> (Outcome, usize);
}

impl<S: MachineSpecification> MachineChecker for S {
    fn certify(&self, entries: &[MachineEntry]) -> Certificate {
        certify(self, entries)
    }

    fn is_by_key(&self) -> bool {
        Specification::is_by_key(self)
    }

    fn search(&self, partitions: &[Vec<MachineEntry>], budget: Budget) -> (Outcome, usize) {
        judge_partitions(self, partitions, budget)
    }
}

/// Operation number of entries without a known client: wake-ups, and commands that match no call.
const NO_CLIENT: u64 = u64::MAX;

/// Checks every machine that was called.
pub fn check(
    history: &PreparedHistory<'_>,
    specifications: &BTreeMap<String, Box<dyn MachineChecker>>,
    budget: Budget,
) -> Verdict {
    let machines: BTreeSet<&str> =
        history.operations.iter().map(|operation| operation.invoke.machine.as_str()).collect();
    if machines.is_empty() {
        return Verdict::unknown("no operation");
    }
    let verdicts = machines.into_iter().map(|machine| match specifications.get(machine) {
        Some(checker) => check_machine(history, machine, checker.as_ref(), budget),
        None => Verdict::unknown(format!("{machine}: no specification")),
    });
    let verdicts: Vec<Verdict> = verdicts.collect();
    let all: Vec<&str> = verdicts.iter().map(|verdict| verdict.says.as_str()).collect();
    let passed = Verdict::pass(all.join("; "));
    verdicts.into_iter().fold(passed, Verdict::and)
}

fn check_machine(
    history: &PreparedHistory<'_>,
    machine: &str,
    checker: &dyn MachineChecker,
    budget: Budget,
) -> Verdict {
    let entries = in_log_order(history, machine);
    let calls = entries.iter().filter(|entry| entry.op != NO_CLIENT).count();
    let certificate = checker.certify(&entries);
    if certificate == Certificate::Holds {
        return Verdict::pass(format!("{machine}: {calls} calls in the order of the log"));
    }
    let broken = match &certificate {
        Certificate::Broken(broken) if history.log.whole => {
            Some(explain_break(history, machine, broken, &entries))
        }
        _ => None,
    };
    // The search contains only client calls. It cannot explain the effects of wake-ups and of
    // commands that match no call.
    let has_unmatched = entries.iter().any(|entry| entry.op == NO_CLIENT);
    if let (Some(broken), true) = (&broken, has_unmatched) {
        return broken.clone();
    }
    let (keys, partitions) = partitions(history, machine, checker);
    match (checker.search(&partitions, budget), broken) {
        ((Outcome::Not(_), number), None) if has_unmatched => {
            let key = keys[number].as_deref().unwrap_or("all keys together");
            let why = "the calls of clients alone do not explain all replies";
            Verdict::unknown(format!("{machine}: {key}: {why}"))
        }
        ((Outcome::Not(stuck), number), broken) => {
            let key = keys[number].as_deref();
            let mut verdict = explain_stuck(history, machine, key, &stuck, &partitions[number]);
            if let Some(broken) = broken {
                verdict.window.push(format!("in the order of the log: {}", broken.says));
            }
            verdict
        }
        ((Outcome::Linearizable, _), Some(broken)) => {
            let message = format!(
                "{}; another order explains all replies, so clients could not notice",
                broken.says
            );
            Verdict { says: message, ..broken }
        }
        ((Outcome::Undecided, _), Some(broken)) => broken,
        ((Outcome::Linearizable, _), None) => {
            Verdict::pass(format!("{machine}: {calls} calls in some order"))
        }
        ((Outcome::Undecided, number), None) => {
            let key = keys[number].as_deref().unwrap_or("all keys together");
            let why = format!("the search stopped at its limit of {budget}");
            Verdict::unknown(format!("{machine}: {key}: {why}"))
        }
    }
}

/// The calls in the order of the log: every applied command at its log position, and every answered
/// read.
fn in_log_order(history: &PreparedHistory<'_>, machine: &str) -> Vec<MachineEntry> {
    let mut entries = Vec::new();
    for (number, command) in history.log.commands.iter().enumerate() {
        if command.status != CommandStatus::Applied {
            continue;
        }
        let Some(request) = request_of_log_command(command, machine) else { continue };
        let owner = history.log_matches.owner.get(&number);
        let owner = owner.and_then(|op| history.operations.get(*op));
        let place = Some(Place { index: command.index, position: command.position });
        entries.push(match owner {
            Some(operation) => entry(history, operation, request, place),
            None => Entry {
                op: NO_CLIENT,
                called: 0,
                returned: None,
                place,
                operation: request,
                reply: None,
            },
        });
    }
    for operation in history.operations.iter().filter(|o| o.invoke.machine == machine) {
        let Some(done) = operation.done().filter(|done| !is_refusal(&done.reply)) else {
            continue;
        };
        let found = history.log_matches.get(operation.op());
        if operation.is_command() && matches!(found, LogMatch::Found(_)) {
            continue; // added above
        }
        let position = if is_applied(history, operation) { 0 } else { Place::AFTER };
        // An acknowledged command that is missing from the log has no position.
        let absent = operation.is_command() && found == LogMatch::Absent;
        let place = Some(Place { index: done.index, position }).filter(|_| !absent);
        entries.push(entry(history, operation, request_of_call(history, operation), place));
    }
    entries
}

fn entry(
    history: &PreparedHistory<'_>,
    operation: &Operation<'_>,
    request: MachineRequest,
    place: Option<Place>,
) -> MachineEntry {
    let is_stale = operation.invoke.call == Call::StaleQuery;
    let returned = match operation.returned() {
        Some(line) => Some(line),
        // The command is in the log, so it was applied before any reply from a later index was
        // received.
        None if operation.is_command() => {
            place.and_then(|place| history.log_matches.happened_by(place.index))
        }
        None => None,
    };
    Entry {
        op: operation.op(),
        called: if is_stale { 0 } else { operation.called as u64 },
        returned: returned.filter(|_| !is_stale).map(|line| line as u64),
        place,
        operation: request,
        reply: operation.done().map(|done| done.reply.clone()),
    }
}

fn stamp(command: &LogCommand) -> Stamp {
    let LogCommand { index, term, position, time_ms, entropy, .. } = *command;
    let caller = match command.command {
        Command::Machine { session, seq, .. } => (session, seq),
        _ => (0, 0),
    };
    Stamp { index, term, position, time_ms, entropy, caller }
}

fn request_of_log_command(command: &LogCommand, wanted_machine: &str) -> Option<MachineRequest> {
    let (machine, principal, payload, purpose) = match &command.command {
        Command::Machine { machine, principal, payload, .. } => {
            (machine, principal.clone(), payload.to_vec(), Purpose::Command)
        }
        Command::Wake { machine } => (machine, String::new(), Vec::new(), Purpose::Wake),
        _ => return None,
    };
    let request = MachineRequest {
        machine: machine.clone(),
        principal,
        purpose,
        payload,
        at: Some(stamp(command)),
    };
    (machine == wanted_machine).then_some(request)
}

fn request_of_call(history: &PreparedHistory<'_>, operation: &Operation<'_>) -> MachineRequest {
    let invoke = operation.invoke;
    let is_applied = is_applied(history, operation);
    let at = if is_applied {
        history.log_command(operation).map(stamp)
    } else {
        operation.done().and_then(|done| {
            // The first entry is empty, so it has the time of the genesis.
            let time_ms = history.log.time_ms(done.index.max(1))?;
            let term = if done.index == 0 { 0 } else { history.log.term(done.index)? };
            let position = Place::AFTER;
            Some(Stamp { index: done.index, term, position, time_ms, entropy: 0, caller: (0, 0) })
        })
    };
    MachineRequest {
        machine: invoke.machine.clone(),
        principal: invoke.principal.clone(),
        purpose: match operation.is_command() && !is_applied {
            true => Purpose::Check,
            false => invoke.call.into(),
        },
        payload: invoke.payload.clone(),
        at,
    }
}

/// Whether the operation is a command that was written to the log. A command that the machine's
/// function `check` refused is like a read.
fn is_applied(history: &PreparedHistory<'_>, operation: &Operation<'_>) -> bool {
    operation.is_command() && history.log_matches.get(operation.op()) != LogMatch::Refused
}

/// The client calls without the order of the log. They are partitioned by key if the machine allows
/// it and every call names a key. Calls with an unknown result are left out if they are missing
/// from the log. If the log contains them, they get an end time.
fn partitions(
    history: &PreparedHistory<'_>,
    machine: &str,
    checker: &dyn MachineChecker,
) -> (Vec<Option<String>>, Vec<Vec<MachineEntry>>) {
    let is_absent = |operation: &Operation<'_>| {
        operation.is_unknown() && history.log_matches.get(operation.op()) == LogMatch::Absent
    };
    let calls = history.operations.iter().filter(|operation| {
        operation.invoke.machine == machine
            && !operation.is_failed()
            && !operation.done().is_some_and(|done| is_refusal(&done.reply))
            && operation.invoke.call != Call::StaleQuery
            && !is_absent(operation)
    });
    let keys: Vec<Option<String>> = match checker.is_by_key() {
        true => calls.clone().map(|operation| checker.key(operation)).collect(),
        false => Vec::new(),
    };
    let by_key = checker.is_by_key() && keys.iter().all(Option::is_some);
    let mut keys = keys.into_iter();
    let mut partitions: BTreeMap<Option<String>, Vec<MachineEntry>> = BTreeMap::new();
    for operation in calls {
        let key = keys.next().flatten().filter(|_| by_key);
        let place = history.log_command(operation);
        let place = place.map(|at| Place { index: at.index, position: at.position });
        let call = entry(history, operation, request_of_call(history, operation), place);
        partitions.entry(key).or_default().push(call);
    }
    partitions.into_iter().unzip()
}

fn explain_break(
    history: &PreparedHistory<'_>,
    machine: &str,
    broken: &Break,
    entries: &[MachineEntry],
) -> Verdict {
    let op = |at: usize| entries[at].op;
    let (message, ops) = match broken {
        Break::Answer { at, after, expected, received } => {
            let place = entries[*at].place.map_or(0, |place| place.index);
            let message = format!(
                "#{} was told {received} at index {place}, where the answer is {expected}",
                op(*at)
            );
            (message, after.iter().map(|after| op(*after)).chain([op(*at)]).collect::<Vec<u64>>())
        }
        Break::RealTime { first, second } => {
            let (first, second) = (op(*first), op(*second));
            let message = format!(
                "#{second} was invoked after #{first} had been answered, and stands before it \
                 in the log"
            );
            (message, vec![first, second])
        }
        Break::SamePlace { one, other } => {
            let (one, other) = (op(*one), op(*other));
            (format!("#{one} and #{other} claim one place in the log"), vec![one, other])
        }
    };
    let ops: Vec<u64> = ops.into_iter().filter(|op| *op != NO_CLIENT).collect();
    let window = history.operations.describe(&ops);
    Verdict::fail(format!("{machine}: {message}"), ops).with_window(window)
}

fn explain_stuck(
    history: &PreparedHistory<'_>,
    machine: &str,
    key: Option<&str>,
    stuck: &Stuck,
    entries: &[MachineEntry],
) -> Verdict {
    let at = entries[stuck.at].op;
    let reply = history.operations.get(at).and_then(Operation::done);
    let key = key.map_or(String::new(), |key| format!(" {key}:"));
    let received = reply.map_or("nothing", |done| done.says.as_str());
    let message =
        format!("{machine}:{key} not linearizable: no order explains #{at}, told {received}");
    let mut ops = vec![at];
    ops.extend(stuck.concurrent.iter().map(|number| entries[*number].op));
    ops.extend(stuck.after.map(|last| entries[last].op));
    ops.sort_unstable();
    ops.dedup();
    let mut window = history.operations.describe(&ops);
    let after = match stuck.after {
        Some(last) => format!("after #{}", entries[last].op),
        None => "at the beginning".to_owned(),
    };
    window.push(format!("{after} the answer to #{at} would be {}", stuck.expected));
    Verdict::fail(message, ops).with_window(window)
}

//! Checks what a module claims about itself (interface `verification` in statemachines/wit). Its
//! invariant must hold after every entry of the replayed log. If the module claims that its keys
//! are independent, the commands and queries of one key must give the same answers without the
//! other keys.

use std::sync::Arc;

use pgraft_host::Specification;
use pgraft_judge::Verdict;
use pgraft_judge::history::{Call, EventKind, History};
use pgraft_judge::judge::Checker;
use pgraft_judge::machine_spec::by_key::{self, Compared, KeyDependency, KeyedCheck};
use pgraft_judge::machine_spec::{Difference, InvariantViolation, Origin, ReplayedLog};
use pgraft_judge::prepared::{Operation, PreparedHistory};

use super::cause;

/// Name of the checker of invariants.
pub const INVARIANT: &str = "invariant";
/// Name of the checker of independent keys.
pub const KEYS: &str = "keys";

/// Maximum number of answers to queries that are compared per state machine, to limit the time.
const QUERIES_MAX: usize = 2_000;

/// The checkers that apply to this log and these state machines.
pub(super) fn checkers(
    origins: &[Origin],
    log: &Arc<ReplayedLog>,
    history: &History,
) -> Vec<(String, Box<dyn Checker>)> {
    let mut checks: Vec<(String, Box<dyn Checker>)> = Vec::new();
    if log.coverage.invariants > 0 {
        let log = Arc::clone(log);
        let modules: Vec<Specification> =
            origins.iter().map(|origin| origin.module.clone()).collect();
        let check = move |history: &PreparedHistory<'_>| Some(invariant(history, &log, &modules));
        checks.push((INVARIANT.to_owned(), Box::new(check)));
    }
    let claim = |origin| by_key::check(origin, log, &queries(history, origin.module.name()));
    let mut claims: Vec<Result<KeyedCheck, Difference>> = origins.iter().map(claim).collect();
    claims.retain(|claim| *claim != Ok(KeyedCheck::NotClaimed));
    if !claims.is_empty() {
        let check = move |history: &PreparedHistory<'_>| {
            let verdicts = claims.iter().map(|claim| claim_verdict(history, claim));
            verdicts.reduce(Verdict::and)
        };
        checks.push((KEYS.to_owned(), Box::new(check)));
    }
    checks
}

/// The verdict on the claim that the keys of a state machine are independent.
fn claim_verdict(history: &PreparedHistory<'_>, claim: &Result<KeyedCheck, Difference>) -> Verdict {
    match claim {
        Ok(KeyedCheck::NotClaimed) => Verdict::pass("not keyed"),
        Ok(KeyedCheck::Independent(Compared { commands: 0, .. })) => {
            Verdict::unknown("no command named a key")
        }
        Ok(KeyedCheck::Independent(Compared { keys, commands, queries })) => {
            Verdict::pass(format!(
                "{keys} keys do not see each other: {commands} commands and {queries} queries \
             answered alike alone"
            ))
        }
        Ok(KeyedCheck::Impossible(why)) => Verdict::unknown(*why),
        Ok(KeyedCheck::Dependent(found)) => refuted(history, found),
        Err(difference) => difference.verdict(),
    }
}

fn invariant(
    history: &PreparedHistory<'_>,
    log: &ReplayedLog,
    modules: &[Specification],
) -> Verdict {
    match &log.broken {
        None => Verdict::pass(format!("it held in {} states", log.coverage.invariants)),
        Some(InvariantViolation { machine, index, says }) => {
            let says = format!("{machine}: after entry {index}: {says}");
            let module = modules.iter().find(|module| module.name() == machine);
            let key = |one: &Operation<'_>| key_of(module?, one);
            let until = (*index, u32::MAX);
            let (operations, window) = cause::operations_leading_to(
                history,
                machine,
                until,
                &applied_at(history, *index),
                &key,
            );
            Verdict::fail(says, operations).with_window(window)
        }
    }
}

/// The key that an operation touches, according to the module.
fn key_of(module: &Specification, operation: &Operation<'_>) -> Option<String> {
    let payload = &operation.invoke.payload;
    let key = match operation.invoke.call {
        Call::Command => module.command_key(payload),
        Call::Query | Call::StaleQuery => module.query_key(payload),
    };
    key.ok().flatten().map(|key| key.escape_ascii().to_string())
}

fn refuted(history: &PreparedHistory<'_>, found: &KeyDependency) -> Verdict {
    let is_match = |operation: &Operation<'_>| {
        operation.invoke.machine == found.machine && operation.invoke.payload == found.payload
    };
    let mut operations = applied_at(history, found.index);
    if found.is_query {
        let asked = history.operations.iter().filter(|operation| {
            is_match(operation) && operation.done().is_some_and(|done| done.index == found.index)
        });
        operations = asked.map(|operation| operation.op()).take(1).collect();
    } else {
        operations.retain(|op| history.operations.get(*op).is_some_and(is_match));
    }
    let window = history.operations.describe(&operations);
    Verdict::fail(found.to_string(), operations).with_window(window)
}

/// The operations that an entry carried out.
fn applied_at(history: &PreparedHistory<'_>, index: u64) -> Vec<u64> {
    let commands = history.log.commands.iter().enumerate();
    let there = commands.filter(|(_, command)| command.index == index);
    there.filter_map(|(number, _)| history.log_matches.owner.get(&number).copied()).collect()
}

/// The clients' queries to a state machine, each with the log index at which it was answered.
fn queries(history: &History, machine: &str) -> Vec<(u64, Vec<u8>)> {
    let mut asked = std::collections::BTreeMap::new();
    let mut answered = Vec::new();
    for event in &history.events {
        match &event.kind {
            EventKind::Invoke(invoke)
                if invoke.machine == machine && invoke.call != Call::Command =>
            {
                asked.insert(invoke.op, &invoke.payload);
            }
            EventKind::Ok(done) => {
                let payload = asked.remove(&done.op);
                answered.extend(payload.map(|payload| (done.index, payload.clone())));
            }
            _ => {}
        }
    }
    answered.truncate(QUERIES_MAX);
    answered
}

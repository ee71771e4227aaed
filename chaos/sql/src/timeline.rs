//! Turns a history of transactions into the events and explanations of the HTML report.

use std::collections::BTreeMap;

use pgraft_judge::history::{
    Call, Done, Ended, EventKind, Fault, HistoryEvent, Invoke, Reply, Role,
};
use pgraft_report::{CycleMember, Explanation, Page, VerdictLine};
use pgraft_transactions::check::{Cycle, Findings};
use pgraft_transactions::history::{History, Outcome, Transaction};

/// Of more transactions, the report has a sample, and all that are near a failure.
const SHOWN_MAX: usize = 100_000;
const NEAR: usize = 1_000;

/// Describes the operation at a place of the history, if its steps do not.
pub(crate) type Words<'a> = Option<&'a dyn Fn(usize) -> String>;

/// Adds the transactions to the other events of a run, and returns the report.
pub fn page(
    history: &History,
    findings: &Findings,
    events: &mut Vec<HistoryEvent>,
    reproduce: String,
) -> String {
    let offending = Vec::from_iter(findings.verdicts.iter().flat_map(|it| it.1.operations.clone()));
    let explanations = add(history, findings, &offending, events, None);
    let verdicts = findings.verdicts.iter().map(|it| VerdictLine::of(it.0, &it.1)).collect();
    let page = Page { history: events, verdicts, offending, reproduce, shrunk: None };
    pgraft_report::render_with(&page, &explanations)
}

/// Adds the transactions to the events, and returns the sections that explain the verdicts.
pub(crate) fn add(
    history: &History,
    findings: &Findings,
    offending: &[u64],
    events: &mut Vec<HistoryEvent>,
    words: Words<'_>,
) -> Vec<Explanation> {
    let all = &history.transactions;
    let failures = Vec::from_iter((0..all.len()).filter(|at| offending.contains(&all[*at].number)));
    let every = all.len().div_ceil(SHOWN_MAX);
    for (place, it) in all.iter().enumerate() {
        if place % every == 0 || failures.iter().any(|failure| failure.abs_diff(place) < NEAR) {
            let says =
                words.map_or_else(|| history.show_steps(it).join("; "), |words| words(place));
            events.extend(begin_and_end(it, says));
        }
    }
    events.sort_by_key(|event| event.at_us);
    let mut explanations = Vec::from_iter(findings.cycles.iter().map(|it| picture(history, it)));
    for (name, verdict) in findings.verdicts.iter().filter(|(_, it)| !it.window.is_empty()) {
        explanations
            .push(Explanation::of_lines(&format!("Details: {name}"), verdict.window.clone()));
    }
    if every > 1 {
        let note = format!("Except near a failure, this page has one of {every} transactions.");
        explanations.push(Explanation::of_lines("Sample", vec![note]));
    }
    explanations
}

fn picture(history: &History, cycle: &Cycle) -> Explanation {
    let members = cycle.links.iter().map(|link| {
        let it = &history.transactions[link.place];
        let (label, reason) = (link.label.to_owned(), link.reason.clone());
        CycleMember {
            name: format!("T{}", it.number),
            steps: history.show_steps(it),
            label,
            reason,
        }
    });
    Explanation {
        title: format!("Cycle: {}", cycle.name()),
        lines: vec![],
        cycle: members.collect(),
    }
}

fn begin_and_end(it: &Transaction, says: String) -> [HistoryEvent; 2] {
    let call = match it.is_on_standby {
        true => Call::StaleQuery,
        false if it.writes() || it.steps.is_empty() => Call::Command,
        false => Call::Query,
    };
    let (op, client, node) = (it.number, it.session, it.server);
    let machine = if node > 0 { "PostgreSQL" } else { "Jepsen" }.to_owned();
    let (principal, payload, key, facts) = Default::default();
    let invoke = Invoke { op, client, node, machine, principal, call, payload, key, says, facts };
    let remark = |default| it.remark.as_deref().unwrap_or(default).to_owned();
    let end = match it.outcome {
        Outcome::Committed => {
            let reply = Reply::Accepted(Vec::new());
            EventKind::Ok(Done { op, index: 0, reply, says: remark("ok"), facts: Vec::new() })
        }
        Outcome::Aborted => EventKind::Fail(Ended { op, why: remark("failed") }),
        Outcome::Unknown => EventKind::Unknown(Ended { op, why: remark("unknown") }),
    };
    [(it.began, EventKind::Invoke(invoke)), (it.ended, end)]
        .map(|(at, kind)| HistoryEvent { at_us: at.us, kind })
}

/// The faults, and the roles in which the servers have answered. A server counts as down while it
/// commits nothing.
pub(crate) fn faults_and_roles(history: &History) -> Vec<HistoryEvent> {
    const SILENCE_US: u64 = 2_000_000;
    let (mut events, mut number, mut open) = (Vec::new(), 0, Vec::new());
    let mut add = |at_us, kind| events.push(HistoryEvent { at_us, kind });
    for fault in &history.faults {
        let kind = |number| {
            EventKind::Fault(Fault { number, begins: !fault.heals, says: fault.says.clone() })
        };
        if fault.heals {
            open.drain(..).for_each(|number| add(fault.at.us, kind(number)));
        } else {
            number += 1;
            open.push(number);
            add(fault.at.us, kind(number));
        }
    }
    let role = |node, name: &str| EventKind::Role(Role { node, term: 0, role: name.to_owned() });
    let (mut last, mut now) = (BTreeMap::new(), 0);
    for it in history.transactions.iter().filter(|it| it.is_committed() && it.server > 0) {
        now = it.began.us;
        match last.insert(it.server, (now, it.is_on_standby)) {
            Some((us, _)) if us + SILENCE_US < now => add(us, role(it.server, "down")),
            Some((_, was_standby)) if was_standby == it.is_on_standby => continue,
            _ => {}
        }
        add(now, role(it.server, if it.is_on_standby { "follower" } else { "leader" }));
    }
    for (server, (us, _)) in last.into_iter().filter(|(_, it)| it.0 + SILENCE_US < now) {
        add(us, role(server, "down"));
    }
    events
}

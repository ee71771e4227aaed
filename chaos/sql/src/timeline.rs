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
pub type Words<'a> = Option<&'a dyn Fn(usize) -> String>;

/// Adds the transactions to the other events of a run, and returns the report.
pub fn page(
    history: &History,
    findings: &Findings,
    events: &mut Vec<HistoryEvent>,
    reproduce: String,
    words: Words<'_>,
    more: Option<Explanation>,
) -> String {
    let (all, verdicts) = (&history.transactions, findings.verdicts.iter());
    let offending = Vec::from_iter(verdicts.clone().flat_map(|(_, it)| it.operations.clone()));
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
    for (name, verdict) in verdicts.clone().filter(|(_, it)| !it.window.is_empty()) {
        explanations
            .push(Explanation::of_lines(&format!("Details: {name}"), verdict.window.clone()));
    }
    explanations.extend(more);
    if every > 1 {
        let note = format!("Except near a failure, this page has one of {every} transactions.");
        explanations.push(Explanation::of_lines("Sample", vec![note]));
    }
    let verdicts = verdicts.map(|(name, verdict)| VerdictLine::of(name, verdict)).collect();
    let page = Page { history: events, verdicts, offending, reproduce, shrunk: None };
    pgraft_report::render_with(&page, &explanations)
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
    let role = |node, term, name: &str| EventKind::Role(Role { node, term, role: name.to_owned() });
    let (mut last, mut term, mut now) = (BTreeMap::new(), 0, 0);
    for it in history.transactions.iter().filter(|it| it.is_committed() && it.server > 0) {
        now = it.began.us;
        match last.insert(it.server, (now, it.is_on_standby)) {
            Some((us, _)) if us + SILENCE_US < now => add(us, role(it.server, term, "down")),
            Some((_, was_standby)) if was_standby == it.is_on_standby => continue,
            _ => {}
        }
        term += u64::from(!it.is_on_standby);
        add(now, role(it.server, term, if it.is_on_standby { "follower" } else { "leader" }));
    }
    for (server, (us, _)) in last.into_iter().filter(|(_, it)| it.0 + SILENCE_US < now) {
        add(us, role(server, term, "down"));
    }
    events
}

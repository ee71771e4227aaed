//! Combines the events of a history: operations from call to result, faults from start to end, and
//! the periods in which each node had a role. Nothing is checked or omitted here.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_judge::history::{Ended, EventKind, HistoryEvent, Invoke, Reply, Role, Run, Violation};

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    /// Accepted by the machine.
    Ok,
    /// Rejected by the machine. The command is in the log.
    Rejected,
    /// Not carried out.
    Fail,
    /// Not known whether it was carried out, or no result in the history.
    Unknown,
}

/// An operation from its call to its result. Times are in microseconds since the start of the run.
pub(crate) struct Operation<'a> {
    pub(crate) invoke: &'a Invoke,
    pub(crate) from_us: u64,
    pub(crate) to_us: u64,
    pub(crate) outcome: Outcome,
    /// Log index of the command, or up to which the query read.
    pub(crate) index: Option<u64>,
    /// The reply as text for people.
    pub(crate) reply: String,
}

/// A fault. Without an end, it happened at one moment or lasted until the end of the run.
pub(crate) struct FaultSpan<'a> {
    pub(crate) number: u64,
    pub(crate) says: &'a str,
    pub(crate) from_us: u64,
    pub(crate) to_us: Option<u64>,
}

/// A period in which a node had one role.
pub(crate) struct RolePeriod<'a> {
    pub(crate) role: &'a Role,
    pub(crate) from_us: u64,
    pub(crate) to_us: u64,
}

/// How often a condition occurred, and when it first did.
pub(crate) struct MarkCount {
    pub(crate) count: u64,
    pub(crate) first_us: u64,
}

/// A whole run.
#[derive(Default)]
pub(crate) struct RunEvents<'a> {
    pub(crate) run: Option<&'a Run>,
    /// In the order of their calls.
    pub(crate) operations: Vec<Operation<'a>>,
    /// In the order of their start.
    pub(crate) faults: Vec<FaultSpan<'a>>,
    /// In the order of their start.
    pub(crate) role_periods: Vec<RolePeriod<'a>>,
    pub(crate) marks: BTreeMap<&'a str, MarkCount>,
    pub(crate) violations: Vec<(u64, &'a Violation)>,
    pub(crate) phases: Vec<(u64, &'a str)>,
    pub(crate) nodes: BTreeSet<u64>,
    /// Number of committed entries.
    pub(crate) committed: u64,
    /// Time of the last event, in microseconds since the start of the run.
    pub(crate) end_us: u64,
}

impl<'a> RunEvents<'a> {
    /// Combines the events. Results without a call are ignored.
    pub(crate) fn of(history: &'a [HistoryEvent]) -> RunEvents<'a> {
        let mut events = RunEvents::default();
        let mut place = BTreeMap::new();
        for event in history {
            events.end_us = events.end_us.max(event.at_us);
            events.add(event, &mut place);
        }
        for operation in &mut events.operations {
            if operation.reply.is_empty() && operation.to_us == u64::MAX {
                operation.to_us = events.end_us;
                "no answer before the end of the history".clone_into(&mut operation.reply);
            }
        }
        let mut next = BTreeMap::new();
        for period in events.role_periods.iter_mut().rev() {
            period.to_us = next.insert(period.role.node, period.from_us).unwrap_or(events.end_us);
        }
        events
    }

    /// Number of operations with this result.
    pub(crate) fn count(&self, outcome: Outcome) -> usize {
        self.operations.iter().filter(|operation| operation.outcome == outcome).count()
    }

    /// Whether the history has the phase `end`. It is missing if the run crashed.
    pub(crate) fn is_complete(&self) -> bool {
        self.phases.iter().any(|(_, name)| *name == "end")
    }

    fn add(&mut self, event: &'a HistoryEvent, place: &mut BTreeMap<u64, usize>) {
        let at_us = event.at_us;
        match &event.kind {
            EventKind::Run(run) => {
                self.run = Some(run);
                self.nodes.extend(&run.nodes);
            }
            EventKind::Invoke(invoke) => {
                place.insert(invoke.op, self.operations.len());
                self.operations.push(Operation {
                    invoke,
                    from_us: at_us,
                    to_us: u64::MAX,
                    outcome: Outcome::Unknown,
                    index: None,
                    reply: String::new(),
                });
            }
            EventKind::Ok(done) => {
                let (outcome, says) = match &done.reply {
                    Reply::Accepted(_) => (Outcome::Ok, done.says.clone()),
                    Reply::Rejected { code, message } => {
                        (Outcome::Rejected, format!("rejected ({code}): {message}"))
                    }
                };
                if let Some(operation) = self.answered(place, done.op, at_us, outcome, says) {
                    operation.index = Some(done.index).filter(|index| *index > 0);
                }
            }
            EventKind::Fail(ended) => self.ended(place, ended, at_us, Outcome::Fail),
            EventKind::Unknown(ended) => self.ended(place, ended, at_us, Outcome::Unknown),
            EventKind::Committed(_) => self.committed += 1,
            EventKind::Fault(fault) if fault.begins => self.faults.push(FaultSpan {
                number: fault.number,
                says: &fault.says,
                from_us: at_us,
                to_us: None,
            }),
            EventKind::Fault(fault) => {
                let begun = self.faults.iter_mut().rev().find(|span| span.number == fault.number);
                if let Some(span) = begun {
                    span.to_us.get_or_insert(at_us);
                }
            }
            EventKind::Role(role) => {
                self.nodes.insert(role.node);
                self.role_periods.push(RolePeriod { role, from_us: at_us, to_us: at_us });
            }
            EventKind::Mark(mark) => {
                let seen = self.marks.entry(&mark.name);
                seen.or_insert(MarkCount { count: 0, first_us: at_us }).count += 1;
            }
            EventKind::Violation(violation) => self.violations.push((at_us, violation)),
            EventKind::Phase(phase) => self.phases.push((at_us, &phase.name)),
            _ => {}
        }
    }

    fn ended(&mut self, place: &BTreeMap<u64, usize>, ended: &Ended, at_us: u64, outcome: Outcome) {
        self.answered(place, ended.op, at_us, outcome, ended.why.clone());
    }

    fn answered(
        &mut self,
        place: &BTreeMap<u64, usize>,
        op: u64,
        at_us: u64,
        outcome: Outcome,
        reply: String,
    ) -> Option<&mut Operation<'a>> {
        let operation = self.operations.get_mut(*place.get(&op)?)?;
        operation.to_us = at_us.max(operation.from_us);
        operation.outcome = outcome;
        operation.reply = reply;
        Some(operation)
    }
}

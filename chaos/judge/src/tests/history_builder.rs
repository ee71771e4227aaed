//! Builds histories step by step: calls, committed entries and results. Results are correct unless
//! a test asks for a wrong one.

use std::collections::BTreeMap;

use bytes::Bytes;
use pgraft_host::Command;
use pgraft_replica::body::Body;

use super::store::{Keys, Store, accepted};
use crate::history::{
    Call, Committed, Done, Emitted, Ended, EventKind, FORMAT, Fact, History, HistoryEvent, Invoke,
    Phase, Reply, Run,
};
use crate::judge::{Judgement, Options, judge};

pub(super) const MACHINE: &str = "store";

/// A history that is being built.
pub(super) struct HistoryBuilder {
    pub(super) events: Vec<HistoryEvent>,
    pub(super) keys: Keys,
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) time_ms: u64,
    at_us: u64,
    invoked: BTreeMap<u64, Invoke>,
    outcomes: BTreeMap<u64, (u64, Reply, Vec<Fact>)>,
}

impl HistoryBuilder {
    pub(super) fn new() -> HistoryBuilder {
        let run = Run {
            format: FORMAT,
            scenario: "story".to_owned(),
            seed: 0,
            commit: "none".to_owned(),
            nodes: vec![1, 2, 3],
            machines: vec![(MACHINE.to_owned(), "00".to_owned())],
            genesis: Vec::new(),
        };
        let (events, invoked, outcomes) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        let keys = Keys::default();
        let (index, term, time_ms, at_us) = (0, 1, 1_000, 0);
        let mut builder =
            HistoryBuilder { events, keys, index, term, time_ms, at_us, invoked, outcomes };
        builder.event(EventKind::Run(run));
        builder
    }

    /// A history in which client 1 has completed these calls.
    pub(super) fn after(calls: &[&str]) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        for words in calls {
            builder.done(1, words);
        }
        builder
    }

    /// Appends an event.
    pub(super) fn event(&mut self, kind: EventKind) {
        self.events.push(HistoryEvent { at_us: self.at_us, kind });
        self.at_us += 1_000;
    }

    pub(super) fn wait_us(&mut self, time_us: u64) {
        self.at_us += time_us;
    }

    pub(super) fn phase(&mut self, name: &str) {
        self.event(EventKind::Phase(Phase { name: name.to_owned() }));
    }

    /// A client makes a call. The facts of the call are derived from its text.
    pub(super) fn invoke(&mut self, client: u64, words: &str) -> u64 {
        let parts: Vec<&str> = words.split(' ').collect();
        let facts = match parts.as_slice() {
            ["put", key, value, lease @ ..] => {
                let (key, value) = ((*key).to_owned(), (*value).to_owned());
                let lease = lease.first().map(|lease| lease.parse().unwrap());
                vec![Fact::Put { key, value, lease }]
            }
            ["del", key] => vec![Fact::Delete { key: (*key).to_owned() }],
            ["cas", key, _, value] => {
                let (key, value) = ((*key).to_owned(), (*value).to_owned());
                vec![Fact::Put { key, value, lease: None }]
            }
            _ => Vec::new(),
        };
        self.invoke_with(client, words, facts)
    }

    pub(super) fn invoke_with(&mut self, client: u64, words: &str, facts: Vec<Fact>) -> u64 {
        let op = self.invoked.len() as u64 + 1;
        let parts: Vec<&str> = words.split(' ').collect();
        let call = match parts[0] {
            "get" | "read" => Call::Query,
            "peek" => Call::StaleQuery,
            _ => Call::Command,
        };
        let invoke = Invoke {
            op,
            client,
            node: 1,
            machine: MACHINE.to_owned(),
            principal: "tests".to_owned(),
            call,
            payload: words.as_bytes().to_vec(),
            key: parts.get(1).map(|key| (*key).to_owned()),
            says: words.to_owned(),
            facts,
        };
        self.invoked.insert(op, invoke.clone());
        self.event(EventKind::Invoke(invoke));
        op
    }

    /// Commits one entry with the commands of these operations and applies them.
    pub(super) fn commit(&mut self, ops: &[u64]) -> u64 {
        self.commit_in_session(ops, 0)
    }

    /// As `commit`, within a session. The number of an operation is its sequence number. If an
    /// operation is committed a second time, the test machine applies it a second time.
    pub(super) fn commit_in_session(&mut self, ops: &[u64], session: u64) -> u64 {
        self.index += 1;
        self.time_ms += 10;
        let (mut commands, mut outcomes, mut events) = (Vec::new(), Vec::new(), Vec::new());
        for op in ops {
            let invoke = self.invoked[op].clone();
            let command = Command::Machine {
                machine: invoke.machine.clone(),
                principal: invoke.principal.clone(),
                session,
                seq: if session == 0 { 0 } else { *op },
                acked_below: 0,
                payload: Bytes::from(invoke.payload.clone()),
            };
            commands.push(command.encode());
            let outcome = self.keys.apply(&invoke.says);
            let mut facts = self.keys.facts(&invoke.says);
            if outcome == accepted("kept") {
                facts.push(Fact::Skipped);
            }
            self.outcomes.insert(*op, (self.index, outcome.clone(), facts));
            outcomes.push(outcome);
            let (key, payload) = (invoke.key.unwrap_or_default().into_bytes(), invoke.payload);
            events.push(Emitted { machine: MACHINE.to_owned(), key, payload });
        }
        let body = Body { time_ms: self.time_ms, entropy: 7, commands };
        self.event(EventKind::Committed(Committed {
            index: self.index,
            term: self.term,
            time_ms: self.time_ms,
            body: body.encode().to_vec(),
            outcomes,
            events,
        }));
        self.index
    }

    /// The client receives the correct result: the outcome of its command, or what a read returns
    /// now.
    pub(super) fn ok(&mut self, op: u64) {
        self.ok_with(op, &[]);
    }

    /// The correct result with additional facts.
    pub(super) fn ok_with(&mut self, op: u64, more: &[Fact]) {
        let says = self.invoked[&op].says.clone();
        let now = || (self.index, self.keys.clone().apply(&says), self.keys.facts(&says));
        let (index, reply, mut facts) = self.outcomes.get(&op).cloned().unwrap_or_else(now);
        facts.extend_from_slice(more);
        self.result(op, index, reply, facts);
    }

    /// The result of a read is this value, at this index.
    pub(super) fn wrong_result(&mut self, op: u64, value: Option<&str>, index: u64) {
        let key = self.invoked[&op].key.clone().unwrap_or_default();
        let value = value.map(str::to_owned);
        let reply = accepted(value.as_deref().unwrap_or("absent"));
        self.result(op, index, reply, vec![Fact::Got { key, value, revision: 0 }]);
    }

    pub(super) fn result(&mut self, op: u64, index: u64, reply: Reply, facts: Vec<Fact>) {
        let says = match &reply {
            Reply::Accepted(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Reply::Rejected { message, .. } => message.clone(),
        };
        self.event(EventKind::Ok(Done { op, index, reply, says, facts }));
    }

    pub(super) fn fail(&mut self, op: u64) {
        self.event(EventKind::Fail(Ended { op, why: "refused".to_owned() }));
    }

    pub(super) fn unknown(&mut self, op: u64) {
        self.event(EventKind::Unknown(Ended { op, why: "no answer".to_owned() }));
    }

    pub(super) fn is_command(&self, op: u64) -> bool {
        self.invoked[&op].call == Call::Command
    }

    /// Makes a call, commits it if it is a command, and returns the correct result.
    pub(super) fn done(&mut self, client: u64, words: &str) -> u64 {
        let op = self.invoke(client, words);
        if self.is_command(op) {
            self.commit(&[op]);
        }
        self.ok(op);
        op
    }

    /// The complete history, with the phase `end`.
    pub(super) fn end(mut self) -> History {
        self.phase("end");
        History { events: self.events, cut_short: false }
    }

    /// The history without the log and without the phase `end`: only what clients can observe.
    pub(super) fn black_box(self) -> History {
        let is_log = |event: &HistoryEvent| matches!(event.kind, EventKind::Committed(_));
        let clients = self.events.into_iter().filter(|event| !is_log(event));
        History { events: clients.collect(), cut_short: false }
    }
}

/// The checkers' settings for these histories.
pub(super) fn options() -> Options {
    let mut options = Options::default();
    options.specifications.insert(MACHINE.to_owned(), Box::new(Store));
    options
}

pub(super) fn run_checkers(history: &History) -> Judgement {
    judge(history, &options()).expect("the history is consistent")
}

/// A history without any defect.
pub(super) fn good() -> HistoryBuilder {
    let mut builder = HistoryBuilder::after(&["put x 1"]);
    let (one, two) = (builder.invoke(1, "put x 2"), builder.invoke(2, "get x"));
    builder.ok(two);
    builder.commit(&[one]);
    builder.ok(one);
    builder.done(2, "get x");
    builder.done(3, "cas x 2 3");
    builder.done(1, "cas x 2 4");
    builder.done(2, "peek x");
    let lost = builder.invoke(3, "put y 5");
    builder.unknown(lost);
    builder.commit(&[lost]);
    let never = builder.invoke(13, "put y 6");
    builder.unknown(never);
    let refused = builder.invoke(4, "put y 7");
    builder.fail(refused);
    builder.done(1, "get y");
    builder.done(1, "del y");
    builder
}

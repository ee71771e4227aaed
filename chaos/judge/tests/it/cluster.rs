//! Generates random histories of a correct cluster: concurrent clients, several commands per entry,
//! repeated commands, calls without a reply (applied late or never), refusals, and stale reads.
//! Used by the tests and by the example `speed`.

use std::collections::BTreeMap;

use bytes::Bytes;
use pgraft_host::Command;
use pgraft_judge::history::{
    Call, Committed, Done, Ended, EventKind, FORMAT, Fact, History, HistoryEvent, Invoke, Phase,
    Reply, Run,
};
use pgraft_judge::lin::{MachineRequest, Purpose, Specification};
use pgraft_judge::{Judgement, Options, judge};
use pgraft_replica::body::Body;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// The state: a value for each key.
pub(crate) type Keys = imbl::OrdMap<String, String>;

/// A machine with the commands `put k v` and `cas k a b` and the queries `get k` and `peek k`.
pub(crate) struct TextMachine;

fn execute(keys: &Keys, request: &str) -> (Keys, Reply) {
    let accepted = |text: &str| Reply::Accepted(text.as_bytes().to_vec());
    let request: Vec<&str> = request.split(' ').collect();
    match request.as_slice() {
        ["put", key, value] => {
            (keys.update((*key).to_owned(), (*value).to_owned()), accepted("done"))
        }
        ["cas", key, from, to] if keys.get(*key).map(String::as_str) == Some(from) => {
            (keys.update((*key).to_owned(), (*to).to_owned()), accepted("swapped"))
        }
        ["get" | "peek", key] => {
            let value = keys.get(*key).map_or("absent", String::as_str);
            (keys.clone(), accepted(value))
        }
        _ => (keys.clone(), accepted("kept")),
    }
}

impl Specification for TextMachine {
    type State = Keys;
    type Operation = MachineRequest;
    type Reply = Reply;

    fn initial(&self) -> Keys {
        Keys::new()
    }

    fn step(&self, keys: &Keys, invoked: &MachineRequest) -> (Keys, Reply) {
        execute(keys, std::str::from_utf8(&invoked.payload).expect("words"))
    }

    fn is_read(&self, invoked: &MachineRequest) -> bool {
        invoked.purpose == Purpose::Query
    }
}

/// The size of a generated history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistorySize {
    pub(crate) operations: u64,
    pub(crate) clients: u64,
    pub(crate) keys: u64,
    /// Percentage of commands that get no reply.
    pub(crate) unknown: u32,
}

/// A call that a client waits for or has given up.
#[derive(Clone)]
struct Pending {
    op: u64,
    request: String,
    call: Call,
    /// Log index and reply, once the command was applied.
    applied: Option<(u64, Reply)>,
}

struct Cluster {
    rng: ChaCha8Rng,
    size: HistorySize,
    events: Vec<HistoryEvent>,
    keys: Keys,
    index: u64,
    /// The number and the open call of each client. After a call without a reply, the client gets a
    /// new number.
    clients: Vec<(u64, Option<Pending>)>,
    /// Commands that clients have given up, and that may still be applied.
    abandoned: Vec<Pending>,
    /// All applied commands. Some are repeated later.
    applied_commands: Vec<(u64, String, Reply)>,
    invoked: u64,
}

/// Generates the history for this seed.
pub(crate) fn history(seed: u64, size: HistorySize) -> History {
    let mut cluster = Cluster {
        rng: ChaCha8Rng::seed_from_u64(seed),
        size,
        events: Vec::new(),
        keys: Keys::new(),
        index: 0,
        clients: (0..size.clients).map(|client| (client, None)).collect(),
        abandoned: Vec::new(),
        applied_commands: Vec::new(),
        invoked: 0,
    };
    cluster.record(EventKind::Run(Run {
        format: FORMAT,
        scenario: "random".to_owned(),
        seed,
        commit: "none".to_owned(),
        nodes: vec![1],
        machines: vec![("words".to_owned(), String::new())],
        genesis: Vec::new(),
    }));
    while cluster.invoked < size.operations || cluster.clients.iter().any(|(_, p)| p.is_some()) {
        cluster.step_random_client();
    }
    cluster.record(EventKind::Phase(Phase { name: "end".to_owned() }));
    History { events: cluster.events, cut_short: false }
}

impl Cluster {
    fn percent(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn record(&mut self, kind: EventKind) {
        let at_us = self.events.len() as u64 * 100;
        self.events.push(HistoryEvent { at_us, kind });
    }

    fn step_random_client(&mut self) {
        let at = self.rng.random_range(0..self.clients.len());
        match self.clients[at].1.clone() {
            None if self.invoked < self.size.operations => self.invoke(at),
            None => {}
            Some(Pending { call, applied: Some((index, reply)), op, request }) => {
                debug_assert_eq!(call, Call::Command, "queries are answered at once");
                self.ok(op, index, reply, &request);
                self.clients[at].1 = None;
            }
            Some(pending) if pending.call == Call::Command => self.command(at, pending),
            Some(Pending { op, request, .. }) => {
                let (_, reply) = execute(&self.keys, &request);
                self.ok(op, self.index, reply, &request);
                self.clients[at].1 = None;
            }
        }
    }

    fn invoke(&mut self, at: usize) {
        self.invoked += 1;
        let op = self.invoked;
        let key = format!("k{}", self.rng.random_range(0..self.size.keys));
        let request = match self.rng.random_range(0..10) {
            0..3 => format!("get {key}"),
            3 => format!("peek {key}"),
            4..8 => format!("put {key} {op}"),
            _ => {
                let old = self.keys.get(&key).map_or("none", String::as_str);
                format!("cas {key} {old} {op}")
            }
        };
        let call = match &request[..3] {
            "get" => Call::Query,
            "pee" => Call::StaleQuery,
            _ => Call::Command,
        };
        let parts: Vec<&str> = request.split(' ').collect();
        let value = || (parts[1].to_owned(), parts[parts.len() - 1].to_owned());
        let facts = match call {
            Call::Command => {
                let (key, value) = value();
                vec![Fact::Put { key, value, lease: None }]
            }
            Call::Query | Call::StaleQuery => Vec::new(),
        };
        self.record(EventKind::Invoke(Invoke {
            op,
            client: self.clients[at].0,
            node: 1,
            machine: "words".to_owned(),
            principal: "tests".to_owned(),
            call,
            payload: request.clone().into_bytes(),
            key: Some(key),
            says: request.clone(),
            facts,
        }));
        self.clients[at].1 = Some(Pending { op, request, call, applied: None });
    }

    fn command(&mut self, at: usize, pending: Pending) {
        if self.percent(self.size.unknown) {
            let ended = Ended { op: pending.op, why: "no answer".to_owned() };
            self.record(EventKind::Unknown(ended));
            self.clients[at] = (self.clients[at].0 + 1_000, None);
            self.abandoned.push(pending);
        } else if self.percent(2) {
            let ended = Ended { op: pending.op, why: "refused".to_owned() };
            self.record(EventKind::Fail(ended));
            self.clients[at].1 = None;
        } else {
            self.commit();
        }
    }

    /// Commits one entry with some of the waiting commands. It may also contain a command that a
    /// client has given up, or a repetition.
    fn commit(&mut self) {
        let (mut commands, mut outcomes) = (Vec::new(), Vec::new());
        let index = self.index + 1;
        for at in 0..self.clients.len() {
            let Some(mut pending) = self.clients[at].1.clone() else { continue };
            let waits = pending.call == Call::Command && pending.applied.is_none();
            if waits && self.percent(60) {
                let reply = self.carry_out(&pending, &mut commands, &mut outcomes);
                pending.applied = Some((index, reply));
                self.clients[at].1 = Some(pending);
            }
        }
        if !self.abandoned.is_empty() && self.percent(30) {
            let late = self.abandoned.remove(0);
            if self.percent(50) {
                self.carry_out(&late, &mut commands, &mut outcomes);
            }
        }
        if !self.applied_commands.is_empty() && self.percent(10) {
            let again = self.rng.random_range(0..self.applied_commands.len());
            let (op, request, reply) = self.applied_commands[again].clone();
            commands.push(encoded(op, &request));
            outcomes.push(reply);
        }
        if commands.is_empty() {
            return;
        }
        self.index = index;
        let time_ms = 1_000 + index;
        let body = Body { time_ms, entropy: index, commands }.encode().to_vec();
        let (term, events) = (1, Vec::new());
        let entry = Committed { index, term, time_ms, body, outcomes, events };
        self.record(EventKind::Committed(entry));
    }

    fn carry_out(
        &mut self,
        pending: &Pending,
        commands: &mut Vec<Bytes>,
        outcomes: &mut Vec<Reply>,
    ) -> Reply {
        let (keys, reply) = execute(&self.keys, &pending.request);
        self.keys = keys;
        commands.push(encoded(pending.op, &pending.request));
        outcomes.push(reply.clone());
        self.applied_commands.push((pending.op, pending.request.clone(), reply.clone()));
        reply
    }

    fn ok(&mut self, op: u64, index: u64, reply: Reply, request: &str) {
        let parts: Vec<&str> = request.split(' ').collect();
        let Reply::Accepted(bytes) = &reply else { panic!("nothing is rejected") };
        let says = String::from_utf8(bytes.clone()).expect("words");
        let facts = match parts[0] {
            "get" | "peek" => {
                let (key, value) = (parts[1].to_owned(), Some(says.clone()));
                let value = value.filter(|value| value != "absent");
                vec![Fact::Got { key, value, revision: 0 }]
            }
            _ if says == "kept" => vec![Fact::Skipped],
            _ => Vec::new(),
        };
        self.record(EventKind::Ok(Done { op, index, reply, says, facts }));
    }
}

fn encoded(op: u64, request: &str) -> Bytes {
    let command = Command::Machine {
        machine: "words".to_owned(),
        principal: "tests".to_owned(),
        session: 42,
        seq: op,
        acked_below: 0,
        payload: Bytes::from(request.to_owned()),
    };
    command.encode()
}

/// Checks a generated history.
pub(crate) fn run_checkers(history: &History) -> Judgement {
    let specifications = BTreeMap::from([("words".to_owned(), Box::new(TextMachine) as _)]);
    let options = Options { specifications, ..Options::default() };
    judge(history, &options).expect("the history is consistent")
}

/// Removes the log from a history.
pub(crate) fn black_box(history: &History) -> History {
    let is_log = |event: &HistoryEvent| matches!(event.kind, EventKind::Committed(_));
    let clients = history.events.iter().filter(|event| !is_log(event));
    History { events: clients.cloned().collect(), cut_short: false }
}

//! Runs the real modules without a cluster. It carries out the operations of a workload one after
//! the other, with random failures and unknown outcomes, and compares the facts with each other.

use std::collections::BTreeMap;

use pgraft_host::{
    Code, EntryContext, LoadedModules, Outcome, Place, Request, Specification, State,
};
use pgraft_judge::lin::spec::{MachineRequest, Purpose};
use pgraft_replica::Index;

use super::super::*;
use crate::seed::{Rng, Seed};

/// Log time between two operations, in milliseconds.
const STEP_MS: u64 = 40;

/// An operation and its outcome.
pub(super) struct Record {
    pub(super) client: u64,
    pub(super) operation: Operation,
    pub(super) end: End,
    pub(super) observed: Observation,
    /// The answer, if the operation was carried out. The client may not have received it.
    pub(super) reply: Option<Reply>,
    pub(super) time_ms: u64,
}

/// An error that the test causes on purpose.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Planted {
    Nothing,
    /// Every 50th command is answered but not stored.
    LostWrites,
}

/// The state machines without a cluster.
pub(super) struct Harness {
    machines: BTreeMap<&'static str, (Specification, State)>,
    /// The old state that a stale read can see.
    before: BTreeMap<&'static str, State>,
    index: u64,
    time_ms: u64,
    planted: Planted,
}

/// The seed of a run. Set the environment variable `PGRAFT_SEED` to repeat a run.
pub(super) fn seed() -> Seed {
    let given = std::env::var("PGRAFT_SEED").ok().and_then(|text| text.parse().ok());
    let seed = given.unwrap_or(Seed::new(0x5eed));
    println!("PGRAFT_SEED={seed}");
    seed
}

impl Harness {
    pub(super) fn new(planted: Planted) -> Harness {
        let mut machines = BTreeMap::new();
        for module in pgraft_bundle::modules() {
            let compiled = pgraft_test_modules::compiled(module.component).unwrap();
            let code = Code::of(module.name, module.component, compiled);
            let loaded = LoadedModules::new(Place::Simulation, &[code]).unwrap();
            let machine = Specification::new(&loaded, module.name, &module.sha256).unwrap();
            let state = machine.initial(&config(module.name), 0).unwrap();
            machines.insert(module.name, (machine, state));
        }
        let before = machines.iter().map(|(name, (_, state))| (*name, state.clone())).collect();
        Harness { machines, before, index: 0, time_ms: 1000, planted }
    }

    /// Runs a number of operations by several clients. With `always_answers`, all of them succeed.
    pub(super) fn run(
        &mut self,
        workload: &mut dyn Workload,
        seed: Seed,
        count: usize,
        always_answers: bool,
    ) -> Vec<Record> {
        let (mut request_rng, mut outcome_rng) = (seed.stream("asks"), seed.stream("fates"));
        let mut clients: Vec<u64> = (1..=6).collect();
        let mut records = Vec::new();
        for _ in 0..count {
            let place = outcome_rng.below(clients.len() as u64) as usize;
            let client = clients[place];
            let operation = workload
                .next(client, &mut request_rng)
                .expect("the workload always has an operation");
            let (end, reply) = self.end(&operation, &mut outcome_rng, always_answers);
            let observed = workload.on_end(client, records.len() as u64, &operation, &end);
            if matches!(end, End::Unknown(_)) {
                clients[place] = clients.iter().max().unwrap() + 1;
            }
            let time_ms = self.time_ms;
            records.push(Record { client, operation, end, observed, reply, time_ms });
        }
        records
    }

    fn end(
        &mut self,
        operation: &Operation,
        outcome_rng: &mut Rng,
        always_answers: bool,
    ) -> (End, Option<Reply>) {
        let percentile = if always_answers { 99 } else { outcome_rng.below(100) };
        match percentile {
            0..5 => (End::Fail("no leader".to_owned()), None),
            5..8 => (End::Unknown("no answer".to_owned()), None),
            8..14 => {
                let reply = self.carry_out(operation);
                (End::Unknown("no answer".to_owned()), Some(reply))
            }
            _ => {
                let reply = self.carry_out(operation);
                (End::Ok { index: self.index, reply: reply.clone() }, Some(reply))
            }
        }
    }

    fn carry_out(&mut self, operation: &Operation) -> Reply {
        self.time_ms += STEP_MS;
        let stale = operation.call == Call::StaleQuery;
        let (name, (machine, state)) =
            self.machines.iter_mut().find(|(name, _)| **name == operation.machine).unwrap();
        let turn = |index: u64| EntryContext {
            index: Index(index),
            term: 1,
            time_ms: self.time_ms,
            entropy: 7,
        };
        if state.wake_ms().is_some_and(|wake_ms| wake_ms <= self.time_ms) {
            self.index += 1;
            *state = machine.wake(state, &turn(self.index)).unwrap().state;
        }
        let outcome = match operation.call {
            Call::Command => {
                self.index += 1;
                self.before.insert(name, state.clone());
                let request = Request { principal: "c1", ..Request::new(&operation.payload) };
                let mut applied = machine.apply(state, &turn(self.index), request).unwrap();
                let lost = self.planted == Planted::LostWrites && self.index.is_multiple_of(50);
                if !lost {
                    *state = applied.state;
                }
                applied.outcomes.remove(0)
            }
            Call::Query | Call::StaleQuery => {
                let state = if stale { &self.before[name] } else { state };
                machine.query(state, &turn(self.index), &operation.payload).unwrap()
            }
        };
        reply_of(&outcome)
    }

    /// Replays only some of the records, as the checker does for each key. Returns the first
    /// difference between the answers.
    pub(super) fn replay(&mut self, records: &[&Record]) -> Option<String> {
        for record in records {
            let Some(reply) = &record.reply else { continue };
            self.time_ms = record.time_ms - STEP_MS;
            let alone = self.carry_out(&record.operation);
            let asked = MachineRequest {
                machine: record.operation.machine.clone(),
                principal: String::new(),
                purpose: Purpose::from(record.operation.call),
                payload: record.operation.payload.clone(),
                at: None,
            };
            if without_revisions(&asked, &alone) != without_revisions(&asked, reply) {
                return Some(record.operation.says.clone());
            }
        }
        None
    }
}

fn config(name: &str) -> Vec<u8> {
    let member = |id| pgraft_membership::Member {
        id,
        name: format!("n{id}"),
        address: format!("n{id}:7400"),
        role: pgraft_membership::Role::Voter,
        incarnation: 0,
    };
    match name {
        "membership" => {
            pgraft_membership::Genesis { members: (1..=3).map(member).collect() }.encode()
        }
        _ => Vec::new(),
    }
}

fn reply_of(outcome: &Outcome) -> Reply {
    match outcome {
        Ok(bytes) => Reply::Accepted(bytes.clone()),
        Err(no) => Reply::Rejected { code: no.code, message: no.message.clone() },
    }
}

/// Compares the facts of the answers with the earlier requests. Returns the first false fact.
pub(super) fn contradiction(records: &[Record]) -> Option<String> {
    let mut values: BTreeMap<String, String> = BTreeMap::new();
    let mut lists: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for record in records {
        let Some(Reply::Accepted(_)) = record.reply else { continue };
        let end = End::Ok { index: 0, reply: record.reply.clone().unwrap() };
        // The client does not know the effect of an operation with an unknown outcome, but the test
        // does.
        let observed = match record.operation.workload {
            Name::Members | Name::Custom => continue,
            _ => kv::observe(&record.operation, &end),
        };
        let linearizable = record.operation.call != Call::StaleQuery;
        for fact in record.observed.facts.iter().filter(|_| linearizable) {
            let is_true = match fact {
                // Keys with leases can disappear when the lease expires.
                Fact::Got { key, value: None, .. } if key.starts_with("l/") => true,
                Fact::Got { key, value, .. } => values.get(key) == value.as_ref(),
                Fact::List { list, elements } => {
                    lists.get(list).is_none_or(|known| known == elements)
                        && (lists.contains_key(list) || elements.is_empty())
                }
                Fact::Balances { balances, total } => balances.iter().sum::<i64>() == *total,
                _ => true,
            };
            if !is_true {
                return Some(format!("{}: {fact:?}", record.operation.says));
            }
        }
        if observed.facts.contains(&Fact::Skipped) {
            continue;
        }
        for fact in &record.operation.facts {
            match fact {
                Fact::Put { key, value, .. } => {
                    values.insert(key.clone(), value.clone());
                }
                Fact::Delete { key } => {
                    values.remove(key);
                }
                Fact::Append { list, element } => {
                    lists.entry(list.clone()).or_default().push(*element);
                }
                _ => {}
            }
        }
    }
    None
}

//! Registers as a specification, random histories of them, and a brute-force checker that tries
//! every order.

use std::collections::BTreeMap;

use pgraft_judge::lin::{Entry, Place, Specification};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// The operations of a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RegisterOp {
    Read,
    Write(u32),
    /// Compare-and-swap: expected value, new value.
    Cas(u32, u32),
}

/// The replies of a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RegisterReply {
    Value(u32),
    Written,
    Swapped(bool),
}

/// A register with the initial value 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Register;

impl Specification for Register {
    type State = u32;
    type Operation = RegisterOp;
    type Reply = RegisterReply;

    fn initial(&self) -> u32 {
        0
    }

    fn step(&self, state: &u32, operation: &RegisterOp) -> (u32, RegisterReply) {
        match *operation {
            RegisterOp::Read => (*state, RegisterReply::Value(*state)),
            RegisterOp::Write(value) => (value, RegisterReply::Written),
            RegisterOp::Cas(from, to) if from == *state => (to, RegisterReply::Swapped(true)),
            RegisterOp::Cas(..) => (*state, RegisterReply::Swapped(false)),
        }
    }

    fn is_read(&self, operation: &RegisterOp) -> bool {
        *operation == RegisterOp::Read
    }
}

pub(crate) type Calls = Vec<Entry<RegisterOp, RegisterReply>>;

/// The size of a random history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistorySize {
    pub(crate) operations: u64,
    pub(crate) clients: u64,
    pub(crate) keys: u64,
    pub(crate) values: u32,
    /// Percentage of calls that get no reply.
    pub(crate) unknown: u32,
}

/// The open call of a client.
#[derive(Clone, Copy)]
struct Pending {
    op: u64,
    called: u64,
    key: u64,
    request: RegisterOp,
    /// Position in the order of effects, and the reply, once the call took effect.
    done: Option<(u64, RegisterReply)>,
}

/// Generates a correct history, by key. At each step, a random client makes a call, or its call
/// takes effect, or it receives the reply.
pub(crate) fn correct(rng: &mut ChaCha8Rng, size: HistorySize) -> Vec<Calls> {
    let mut states: BTreeMap<u64, u32> = BTreeMap::new();
    let mut pending: Vec<Option<Pending>> = vec![None; size.clients as usize];
    let mut keys: BTreeMap<u64, Calls> = BTreeMap::new();
    let (mut clock, mut op, mut effects) = (0, 0, 0);
    while op < size.operations || pending.iter().any(Option::is_some) {
        clock += 1;
        let client = rng.random_range(0..pending.len());
        match pending[client] {
            None if op < size.operations => {
                let key = rng.random_range(0..size.keys);
                op += 1;
                pending[client] = Some(Pending {
                    op,
                    called: clock,
                    key,
                    request: random_operation(rng, size, op),
                    done: None,
                });
            }
            None => {}
            Some(call) if call.done.is_none() && rng.random_range(0..100) >= size.unknown / 2 => {
                let state = states.entry(call.key).or_insert(0);
                let (next, answer) = Register.step(state, &call.request);
                *state = next;
                effects += 1;
                pending[client] = Some(Pending { done: Some((effects, answer)), ..call });
            }
            Some(call) => {
                let lost = call.done.is_none() || rng.random_range(0..100) < size.unknown / 2;
                keys.entry(call.key).or_default().push(ended(call, clock, lost));
                pending[client] = None;
            }
        }
    }
    keys.into_values().collect()
}

fn random_operation(rng: &mut ChaCha8Rng, size: HistorySize, op: u64) -> RegisterOp {
    // `values` is the number of different values. If it is 0, each operation writes its own value.
    let mut value = || match size.values {
        0 => op as u32,
        values => rng.random_range(0..values),
    };
    let (one, other) = (value(), value());
    match rng.random_range(0..10) {
        0..4 => RegisterOp::Read,
        4..8 => RegisterOp::Write(one),
        _ => RegisterOp::Cas(one, other),
    }
}

fn ended(call: Pending, clock: u64, lost: bool) -> Entry<RegisterOp, RegisterReply> {
    let Pending { op, called, request, done, .. } = call;
    let received = done.filter(|_| !lost);
    Entry {
        op,
        called,
        returned: received.map(|_| clock),
        place: done.map(|(index, _)| Place { index, position: 0 }),
        operation: request,
        reply: received.map(|(_, answer)| answer),
    }
}

/// Changes the reply of one random call.
pub(crate) fn mutate(rng: &mut ChaCha8Rng, calls: &mut Calls, values: u32) {
    if calls.is_empty() {
        return;
    }
    let at = rng.random_range(0..calls.len());
    calls[at].reply = calls[at].reply.map(|answer| match answer {
        RegisterReply::Value(_) => RegisterReply::Value(rng.random_range(0..values)),
        RegisterReply::Written => RegisterReply::Written,
        RegisterReply::Swapped(done) => RegisterReply::Swapped(!done),
    });
}

/// Generates a small history: 2 to 8 calls by 2 to 4 clients, 15 % of them without a reply. In half
/// of the histories, one reply is changed.
pub(crate) fn small_history(seed: u64) -> Calls {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let size = HistorySize {
        operations: rng.random_range(2..=8),
        clients: rng.random_range(2..=4),
        keys: 1,
        values: 3,
        unknown: 15,
    };
    let mut calls = correct(&mut rng, size).pop().unwrap_or_default();
    if rng.random_range(0..2) == 0 {
        mutate(&mut rng, &mut calls, size.values);
    }
    calls
}

/// Whether some order explains all replies. Tries every order.
pub(crate) fn brute_force<S: Specification>(
    spec: &S,
    calls: &[Entry<S::Operation, S::Reply>],
) -> bool {
    fn extend_order<S: Specification>(
        spec: &S,
        calls: &[Entry<S::Operation, S::Reply>],
        used: u32,
        state: &S::State,
    ) -> bool {
        let free = |at: &usize| used >> at & 1 == 0;
        let mut waiting = (0..calls.len()).filter(free);
        if waiting.all(|at| calls[at].returned.is_none()) {
            return true;
        }
        (0..calls.len()).filter(free).any(|at| {
            let called = calls[at].called;
            let late = |other: usize| calls[other].returned.is_some_and(|time| time < called);
            if (0..calls.len()).filter(free).any(|other| other != at && late(other)) {
                return false;
            }
            let (next, reply) = spec.step(state, &calls[at].operation);
            let received = calls[at].reply.as_ref();
            let right =
                received.is_none_or(|received| spec.agrees(&calls[at].operation, &reply, received));
            right && extend_order(spec, calls, used | 1 << at, &next)
        })
    }
    extend_order(spec, calls, 0, &spec.initial())
}

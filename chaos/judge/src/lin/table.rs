//! Numbers the states of a specification and caches its steps, so that each step is computed only
//! once, however often the search takes it.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use super::entry::Entry;
use super::spec::Specification;

/// A call with the operation and reply types of the specification `S`.
pub(super) type EntryOf<S> = Entry<<S as Specification>::Operation, <S as Specification>::Reply>;

/// Number of the initial state.
pub(super) const INITIAL: u32 = 0;

/// The states that were reached, and the steps between them.
pub(super) struct Table<'a, S: Specification> {
    spec: &'a S,
    entries: &'a [EntryOf<S>],
    states: Vec<S::State>,
    numbers: FastMap<S::State, u32>,
    steps: FastMap<u64, Option<u32>>,
}

impl<'a, S: Specification> Table<'a, S> {
    /// A table that contains only the initial state.
    pub(super) fn new(spec: &'a S, entries: &'a [EntryOf<S>]) -> Table<'a, S> {
        let initial = spec.initial();
        let mut numbers = FastMap::default();
        numbers.insert(initial.clone(), INITIAL);
        Table { spec, entries, states: vec![initial], numbers, steps: FastMap::default() }
    }

    pub(super) fn entries(&self) -> &'a [EntryOf<S>] {
        self.entries
    }

    pub(super) fn spec(&self) -> &'a S {
        self.spec
    }

    /// Whether a call never changes the state.
    pub(super) fn is_read(&self, entry: usize) -> bool {
        self.spec.is_read(&self.entries[entry].operation)
    }

    /// Number of steps that the specification computed.
    pub(super) fn computed(&self) -> usize {
        self.steps.len()
    }

    /// The state after the call. `None`: the specification gives another reply than the client
    /// received.
    pub(super) fn step(&mut self, state: u32, entry: usize) -> Option<u32> {
        let key = u64::from(state) << 32 | entry as u64;
        if let Some(known) = self.steps.get(&key) {
            return *known;
        }
        let call = &self.entries[entry];
        let (next, expected) = self.spec.step(&self.states[state as usize], &call.operation);
        let agrees = match &call.reply {
            Some(received) => self.spec.agrees(&call.operation, &expected, received),
            None => true,
        };
        let number = agrees.then(|| self.number(next));
        self.steps.insert(key, number);
        number
    }

    /// The reply of the specification in a state, as text.
    pub(super) fn reply(&self, state: u32, entry: usize) -> String {
        let operation = &self.entries[entry].operation;
        format!("{:?}", self.spec.step(&self.states[state as usize], operation).1)
    }

    fn number(&mut self, state: S::State) -> u32 {
        if let Some(number) = self.numbers.get(&state) {
            return *number;
        }
        let number = u32::try_from(self.states.len()).expect("the count fits in u32");
        self.states.push(state.clone());
        self.numbers.insert(state, number);
        number
    }
}

/// A fast hash function for small keys. An attacker could choose keys with equal hashes, so it must
/// not be used for data from outside.
#[derive(Clone, Copy, Default)]
pub(super) struct FastHasher(u64);

const FACTOR: u64 = 0xf135_7aea_2e62_a9c5;

impl FastHasher {
    fn word(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(FACTOR);
    }
}

impl Hasher for FastHasher {
    fn finish(&self) -> u64 {
        self.0.rotate_left(26)
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.word(u64::from_le_bytes(word));
        }
    }

    fn write_u32(&mut self, word: u32) {
        self.word(u64::from(word));
    }

    fn write_u64(&mut self, word: u64) {
        self.word(word);
    }

    fn write_u128(&mut self, word: u128) {
        self.word(word as u64);
        self.word((word >> 64) as u64);
    }

    fn write_usize(&mut self, word: usize) {
        self.word(word as u64);
    }
}

type FastMap<K, V> = HashMap<K, V, BuildHasherDefault<FastHasher>>;
pub(super) type FastSet<K> = HashSet<K, BuildHasherDefault<FastHasher>>;

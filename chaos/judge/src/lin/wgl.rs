//! The search of Wing and Gong ("Testing and Verifying Concurrent Objects") with Lowe's cache
//! ("Testing for Linearizability"). It adds one call after the other to the order. If a call has
//! returned and cannot be added, the search goes back to the last choice.
//!
//! The cache contains the choices that were tried before: the set of calls in the order, and the
//! state. The set is stored in a short form. Calls that returned are numbered by the time of their
//! start. The short form has the number of the first call that is missing from the order, one bit
//! for each call from there to the last one in the order, and one bit for each call that never
//! returned. So its size depends on the number of concurrent calls, not on the length of the
//! history.
//!
//! A read whose reply is correct is not a choice: every continuation without it is also possible
//! with it, so the search never goes back to leave it out. This is not true for a write of the
//! value that is already there, because the write may be needed later.

use super::entry::{Moment, Stuck, moments};
use super::spec::Specification;
use super::table::{FastSet, INITIAL, Table};

/// Maximum number of concurrent calls that an explanation lists.
const CONCURRENT_MAX: usize = 16;

/// The state of a search.
pub(super) struct Wgl {
    moments: Vec<Moment>,
    /// A linked list of the moments of all calls that are not in the order. Node `n` is moment
    /// `n - 1`. Node 0 is the head, and node `moments.len() + 1` the end.
    next: Vec<usize>,
    prev: Vec<usize>,
    /// For each call: the nodes of its start and its end (0: none), and its number among the calls
    /// that returned or among the others.
    call_node: Vec<usize>,
    return_node: Vec<usize>,
    ordinal: Vec<usize>,
    taken: Taken,
    /// Number of calls that returned and are not in the order.
    remaining: usize,
    state: u32,
    cursor: usize,
    /// The order so far.
    stack: Vec<Choice>,
    cache: FastSet<Key>,
    furthest: Furthest,
}

/// The latest end of a call that the search reached and could not pass. All calls that returned
/// earlier were in the order.
#[derive(Default)]
struct Furthest {
    /// The node of the end. 0: none was reached yet.
    node: usize,
    /// The order at that time.
    order: Vec<usize>,
    /// Length of the common prefix of `order` and the current order.
    shared: usize,
    state: u32,
}

/// The set of calls in the order.
struct Taken {
    done: Vec<bool>,
    /// All returned calls below this number are in the order.
    base: usize,
    /// No returned call from this number on is in the order.
    high: usize,
    /// One bit for each call that never returned.
    unknown: Vec<u64>,
}

/// A call in the order, and the values that the search restores when it removes the call.
#[derive(Clone, Copy)]
struct Choice {
    entry: usize,
    state: u32,
    base: usize,
    high: usize,
    /// Whether the call is a read. The search never tries another call in place of a read.
    is_read: bool,
}

/// The result of trying to add a call to the order.
enum Step {
    Taken,
    /// Try the next call in the list.
    Next,
    /// Go back.
    DeadEnd,
}

#[derive(PartialEq, Eq, Hash)]
enum Key {
    Narrow { base: u32, state: u32, window: u128, unknown: u64 },
    Wide { base: u32, state: u32, words: Box<[u64]> },
}

impl Taken {
    fn key(&self, state: u32) -> Key {
        let base = u32::try_from(self.base).expect("a history has fewer calls");
        let width = self.high - self.base;
        if width <= 128 && self.unknown.len() <= 1 {
            let bits = (self.base..self.high).filter(|at| self.done[*at]);
            let window = bits.fold(0u128, |window, at| window | 1 << (at - self.base));
            let unknown = self.unknown.first().copied().unwrap_or(0);
            return Key::Narrow { base, state, window, unknown };
        }
        let words = width.div_ceil(64);
        let mut key = vec![0u64; words];
        for at in (self.base..self.high).filter(|at| self.done[*at]) {
            key[(at - self.base) / 64] |= 1 << ((at - self.base) % 64);
        }
        key.extend_from_slice(&self.unknown);
        Key::Wide { base, state, words: key.into_boxed_slice() }
    }

    fn take(&mut self, ordinal: usize) {
        self.done[ordinal] = true;
        self.high = self.high.max(ordinal + 1);
        while self.base < self.done.len() && self.done[self.base] {
            self.base += 1;
        }
        self.high = self.high.max(self.base);
    }

    fn flip_unknown(&mut self, ordinal: usize) {
        self.unknown[ordinal / 64] ^= 1 << (ordinal % 64);
    }
}

impl Wgl {
    /// Prepares a search.
    pub(super) fn new<S: Specification>(table: &Table<'_, S>) -> Wgl {
        let entries = table.entries();
        let moments = moments(entries, |operation| table.spec().is_read(operation));
        let end = moments.len() + 1;
        let (mut call_node, mut return_node) = (vec![0; entries.len()], vec![0; entries.len()]);
        let mut ordinal = vec![0; entries.len()];
        let (mut returned, mut unknown) = (0, 0);
        for (at, moment) in moments.iter().enumerate() {
            if moment.is_return {
                return_node[moment.entry] = at + 1;
                continue;
            }
            call_node[moment.entry] = at + 1;
            let counter = match entries[moment.entry].returned {
                Some(_) => &mut returned,
                None => &mut unknown,
            };
            ordinal[moment.entry] = *counter;
            *counter += 1;
        }
        Wgl {
            next: (1..=end + 1).collect(),
            prev: (0..=end).map(|node| node.saturating_sub(1)).collect(),
            call_node,
            return_node,
            ordinal,
            taken: Taken {
                done: vec![false; returned],
                base: 0,
                high: 0,
                unknown: vec![0; usize::div_ceil(unknown, 64)],
            },
            remaining: returned,
            state: INITIAL,
            cursor: 1,
            stack: Vec::new(),
            cache: FastSet::default(),
            furthest: Furthest::default(),
            moments,
        }
    }

    /// Searches for at most this number of steps. `None`: not finished. `Ok`: an order exists.
    pub(super) fn run<S: Specification>(
        &mut self,
        table: &mut Table<'_, S>,
        steps: u64,
    ) -> Option<Result<(), Stuck>> {
        for _ in 0..steps {
            if self.remaining == 0 {
                return Some(Ok(()));
            }
            // A returned call is not in the order yet, so its end is still in the list.
            let moment = self.moments[self.cursor - 1];
            let step =
                if moment.is_return { Step::DeadEnd } else { self.take(table, moment.entry) };
            match step {
                Step::Taken => {}
                Step::Next => self.cursor = self.next[self.cursor],
                Step::DeadEnd => {
                    if moment.is_return {
                        self.note_dead_end();
                    }
                    if !self.go_back() {
                        return Some(Err(self.explain(table)));
                    }
                }
            }
        }
        None
    }

    /// Adds a call to the order, unless its reply would be wrong or the result was tried before.
    fn take<S: Specification>(&mut self, table: &mut Table<'_, S>, entry: usize) -> Step {
        let Some(state) = table.step(self.state, entry) else { return Step::Next };
        let returns = self.return_node[entry] != 0;
        if !returns && state == self.state {
            return Step::Next; // The call changes nothing and need not be in the order.
        }
        let is_read = table.is_read(entry);
        let (base, high) = (self.taken.base, self.taken.high);
        let choice = Choice { entry, state: self.state, base, high, is_read };
        if returns {
            self.taken.take(self.ordinal[entry]);
        } else {
            self.taken.flip_unknown(self.ordinal[entry]);
        }
        if !self.cache.insert(self.taken.key(state)) {
            self.untake(&choice);
            return if is_read { Step::DeadEnd } else { Step::Next };
        }
        self.stack.push(choice);
        self.state = state;
        self.unlink(self.call_node[entry]);
        if returns {
            self.remaining -= 1;
            self.unlink(self.return_node[entry]);
        }
        self.cursor = self.next[0];
        Step::Taken
    }

    fn untake(&mut self, choice: &Choice) {
        if self.return_node[choice.entry] != 0 {
            self.taken.done[self.ordinal[choice.entry]] = false;
        } else {
            self.taken.flip_unknown(self.ordinal[choice.entry]);
        }
        self.taken.base = choice.base;
        self.taken.high = choice.high;
    }

    /// Removes calls from the order up to the last choice, and continues with the call after it in
    /// the list. Returns false if there is no choice left.
    fn go_back(&mut self) -> bool {
        loop {
            let Some(choice) = self.stack.pop() else { return false };
            self.furthest.shared = self.furthest.shared.min(self.stack.len());
            let entry = choice.entry;
            self.untake(&choice);
            self.state = choice.state;
            if self.return_node[entry] != 0 {
                self.remaining += 1;
                self.relink(self.return_node[entry]);
            }
            self.relink(self.call_node[entry]);
            self.cursor = self.next[self.call_node[entry]];
            if !choice.is_read {
                return true;
            }
        }
    }

    fn unlink(&mut self, node: usize) {
        let (before, after) = (self.prev[node], self.next[node]);
        self.next[before] = after;
        self.prev[after] = before;
    }

    fn relink(&mut self, node: usize) {
        let (before, after) = (self.prev[node], self.next[node]);
        self.next[before] = node;
        self.prev[after] = node;
    }

    fn note_dead_end(&mut self) {
        let furthest = &mut self.furthest;
        if self.cursor > furthest.node {
            furthest.order.truncate(furthest.shared);
            let added = self.stack[furthest.shared..].iter().map(|choice| choice.entry);
            furthest.order.extend(added);
            furthest.shared = self.stack.len();
            furthest.state = self.state;
            furthest.node = self.cursor;
        }
    }

    fn explain<S: Specification>(&self, table: &mut Table<'_, S>) -> Stuck {
        let Furthest { node, order, state, .. } = &self.furthest;
        let Moment { at: ended, entry: at, .. } = self.moments[*node - 1];
        let mut taken = vec![false; table.entries().len()];
        order.iter().for_each(|entry| taken[*entry] = true);
        let overlaps = |moment: &&Moment| {
            !moment.is_return && moment.at <= ended && moment.entry != at && !taken[moment.entry]
        };
        let concurrent = self.moments.iter().filter(overlaps).map(|moment| moment.entry);
        let concurrent = concurrent.take(CONCURRENT_MAX).collect();
        let (after, expected) = (last_change(table, order), table.reply(*state, at));
        Stuck { at, concurrent, after, expected }
    }
}

/// The last call of an order that changed the state.
fn last_change<S: Specification>(table: &mut Table<'_, S>, order: &[usize]) -> Option<usize> {
    let mut state = INITIAL;
    let mut last = None;
    for entry in order {
        let next = table.step(state, *entry).expect("this order was possible before");
        last = if next == state { last } else { Some(*entry) };
        state = next;
    }
    last
}

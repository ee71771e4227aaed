//! Requests that wait for a change of some keys of the machine `kv`. A change wakes only the
//! requests for its key, so a long queue for a lock costs nothing while it waits.
//!
//! A request names the index at which its client has read the keys. The most recent changes are
//! remembered, because one of them may have happened before the request arrived.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pgraft_replica::Index;
use tokio::sync::Notify;

/// Number of remembered changes.
const RECENT_MAX: usize = 4096;

/// The waiting requests. Keys are represented by their hashes: a needless wake-up does no harm.
#[derive(Debug, Default)]
pub(crate) struct KeyWaiters(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Contains all changes above `complete_above`, oldest first.
    recent: VecDeque<(Index, u64)>,
    /// `None` before the first applied entry.
    complete_above: Option<Index>,
    /// By key and number of the request: its index, and how to wake it.
    waiting: BTreeMap<(u64, u64), (Index, Arc<Notify>)>,
    requests: u64,
}

/// A waiting request.
pub(crate) struct KeyWaiter<'a> {
    waiters: &'a KeyWaiters,
    places: Vec<(u64, u64)>,
    /// Notified when one of the keys may have changed.
    pub(crate) changed: Arc<Notify>,
}

impl KeyWaiters {
    /// Begins to wait for a change above the index `above`. `applied` is the last applied entry.
    pub(crate) fn wait(&self, keys: &[Vec<u8>], above: Index, applied: Index) -> KeyWaiter<'_> {
        let (mut state, changed) = (self.lock(), Arc::<Notify>::default());
        state.requests += 1;
        let mut places: Vec<_> = keys.iter().map(|key| (hash(key), state.requests)).collect();
        places.sort_unstable();
        let mut later = state.recent.iter().rev().take_while(|(index, _)| *index > above);
        if above < state.complete_above.unwrap_or(applied)
            || later.any(|(_, key)| places.binary_search(&(*key, state.requests)).is_ok())
        {
            changed.notify_one();
        }
        state.waiting.extend(places.iter().map(|place| (*place, (above, Arc::clone(&changed)))));
        KeyWaiter { waiters: self, places, changed }
    }

    /// Reports the keys that an entry has changed. Returns whether any request waits.
    pub(crate) fn add<'k>(&self, index: Index, keys: impl Iterator<Item = &'k [u8]>) -> bool {
        let mut state = self.lock();
        state.complete_above.get_or_insert(Index(index.0.saturating_sub(1)));
        for key in keys.map(hash) {
            let waiting = state.waiting.range((key, 0)..=(key, u64::MAX)).map(|(_, one)| one);
            waiting.filter(|(above, _)| *above < index).for_each(|(_, wake)| wake.notify_one());
            if state.recent.len() == RECENT_MAX {
                state.complete_above = state.recent.pop_front().map(|(index, _)| index);
            }
            state.recent.push_back((index, key));
        }
        !state.waiting.is_empty()
    }

    /// Reports a snapshot. The keys that its entries have changed are not known.
    pub(crate) fn skip(&self, index: Index) {
        let mut state = self.lock();
        state.recent.clear();
        state.complete_above = Some(index);
        state.waiting.values().for_each(|(_, wake)| wake.notify_one());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for KeyWaiter<'_> {
    fn drop(&mut self) {
        let mut state = self.waiters.lock();
        for place in &self.places {
            state.waiting.remove(place);
        }
    }
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    fn is_woken(waiter: &KeyWaiter<'_>) -> bool {
        pin!(waiter.changed.notified()).enable()
    }

    #[test]
    fn only_a_later_change_of_its_key_wakes_a_request() {
        let waiters = KeyWaiters::default();
        let change = |index, key: &[u8]| waiters.add(Index(index), [key].into_iter());
        let wait = |key: &[u8], above| waiters.wait(&[key.to_vec()], Index(above), Index(4));
        assert!(is_woken(&wait(b"a", 3)), "the entry 4 was applied before the start");
        let (a, b) = (wait(b"a", 5), wait(b"b", 5));
        assert!(change(5, b"a") && change(6, b"b") && change(7, b"c"));
        assert!(!is_woken(&a) && is_woken(&b));
        assert!(is_woken(&wait(b"b", 5)), "the change came before the request");
        assert!(!is_woken(&wait(b"b", 6)));
        waiters.skip(Index(9));
        assert!(is_woken(&a));
        drop((a, b));
        for index in 10..11 + RECENT_MAX as u64 {
            assert!(!change(index, b"c"), "no request waits");
        }
        assert!(is_woken(&wait(b"a", 9)), "the entry 10 is forgotten");
        assert!(!is_woken(&wait(b"a", 10)));
    }
}

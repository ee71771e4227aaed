//! Requests that wait for a change of keys of locks. A change wakes only the requests for its key,
//! so a long queue costs nothing while it waits.
//!
//! A request names the revision at which its client has read the keys. The most recent changes are
//! remembered, because one of them may have happened before the request arrived.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pgraft_client::rpc::{KeyChange, WAKING_KEYS};
use pgraft_kv::{Event, EventKind, LOCKS};
use pgraft_replica::Index;
use tokio::sync::Notify;

/// Number of remembered changes.
const RECENT_MAX: usize = 4096;

/// The waiting requests.
#[derive(Debug, Default)]
pub(crate) struct KeyWaiters(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Contains all changes above `complete_above`, oldest first, without their values.
    recent: VecDeque<(Index, Event)>,
    /// `None` before the first applied entry.
    complete_above: Option<Index>,
    /// By key and number of the request: its revision, and how to wake it.
    waiting: BTreeMap<(Vec<u8>, u64), (i64, Arc<Notify>)>,
    requests: u64,
}

/// A waiting request.
pub(crate) struct KeyWaiter<'a> {
    waiters: &'a KeyWaiters,
    number: u64,
    keys: &'a [Vec<u8>],
    /// Only changes above this index and this revision count. One entry can have several revisions.
    above: (Index, i64),
    /// Notified when one of the first keys may have changed.
    pub(crate) changed: Arc<Notify>,
}

/// Whether a request can wait for this key.
pub(crate) fn is_lock(key: &[u8]) -> bool {
    key.starts_with(LOCKS)
}

/// Decodes an event of `kv`, if a request can wait for it.
pub(crate) fn change_of_lock(topic: &[u8], payload: &[u8]) -> Option<Event> {
    is_lock(topic).then(|| Event::decode(payload).ok())?
}

impl KeyWaiters {
    /// Begins to wait. `applied` is the last applied entry.
    pub(crate) fn wait<'a>(
        &'a self,
        keys: &'a [Vec<u8>],
        above: (Index, i64),
        applied: Index,
    ) -> KeyWaiter<'a> {
        let (mut state, changed) = (self.lock(), Arc::<Notify>::default());
        state.complete_above.get_or_insert(applied);
        state.requests += 1;
        let (number, waking) = (state.requests, &keys[..keys.len().min(WAKING_KEYS)]);
        if state.changes(waking, above).iter().any(|change| *change != KeyChange::None) {
            changed.notify_one();
        }
        for key in waking {
            state.waiting.insert((key.clone(), number), (above.1, Arc::clone(&changed)));
        }
        KeyWaiter { waiters: self, number, keys, above, changed }
    }

    /// Reports the changes of locks in an entry. Returns whether any request waits.
    pub(crate) fn add(&self, index: Index, changes: impl Iterator<Item = Event>) -> bool {
        let mut state = self.lock();
        state.complete_above.get_or_insert(Index(index.0.saturating_sub(1)));
        for mut change in changes {
            let (key, revision) = (&change.kv.key, change.kv.mod_revision);
            let waiting = state.waiting.range((key.clone(), 0)..=(key.clone(), u64::MAX));
            let woken = waiting.map(|(_, one)| one).filter(|(above, _)| *above < revision);
            woken.for_each(|(_, wake)| wake.notify_one());
            if state.recent.len() == RECENT_MAX {
                state.complete_above = state.recent.pop_front().map(|(index, _)| index);
            }
            change.kv.value = Vec::new();
            state.recent.push_back((index, change));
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

impl State {
    fn changes(&self, keys: &[Vec<u8>], (above, revision): (Index, i64)) -> Vec<KeyChange> {
        if self.complete_above.is_none_or(|complete_above| above < complete_above) {
            return vec![KeyChange::Possible; keys.len()];
        }
        let mut changes = vec![KeyChange::None; keys.len()];
        let later = self.recent.iter().rev().take_while(|(index, _)| *index > above);
        for (_, Event { kind, kv, .. }) in later.filter(|it| it.1.kv.mod_revision > revision) {
            let change = match kind {
                EventKind::Put => KeyChange::Possible,
                EventKind::Delete => KeyChange::Deleted,
            };
            let own = changes.iter_mut().zip(keys).filter(|(_, key)| **key == kv.key);
            own.for_each(|(known, _)| *known = change.max(*known));
        }
        changes
    }
}

impl KeyWaiter<'_> {
    /// What has happened to each key, up to the last reported entry.
    pub(crate) fn changes(&self) -> Vec<KeyChange> {
        self.waiters.lock().changes(self.keys, self.above)
    }
}

impl Drop for KeyWaiter<'_> {
    fn drop(&mut self) {
        let mut state = self.waiters.lock();
        for key in self.keys.iter().take(WAKING_KEYS) {
            state.waiting.remove(&(key.clone(), self.number));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use pgraft_kv::KeyValue;

    use super::*;

    fn is_woken(waiter: &KeyWaiter<'_>) -> bool {
        pin!(waiter.changed.notified()).enable()
    }

    #[test]
    fn only_a_later_change_of_its_first_keys_wakes_a_request() {
        let (waiters, keys) = (KeyWaiters::default(), [b"a", b"b", b"c"].map(Vec::from));
        let change = |index, mod_revision, kind, key: &[u8]| {
            let kv = KeyValue { key: key.to_vec(), mod_revision, ..KeyValue::default() };
            waiters.add(Index(index), [Event { kind, kv, prev_revision: 0 }].into_iter())
        };
        let wait = |index, revision| waiters.wait(&keys, (Index(index), revision), Index(4));
        assert!(is_woken(&wait(3, 40)), "the entry 4 was applied before the start");
        let waiter = wait(4, 50);
        assert!(change(5, 50, EventKind::Put, b"a") && change(5, 51, EventKind::Delete, b"c"));
        assert!(!is_woken(&waiter));
        assert!(change(5, 52, EventKind::Put, b"b") && change(6, 60, EventKind::Put, b"c"));
        assert!(is_woken(&waiter), "the same entry has a later change");
        assert_eq!(waiter.changes(), [KeyChange::None, KeyChange::Possible, KeyChange::Deleted]);
        assert!(is_woken(&wait(4, 51)), "the change came before the request");
        assert!(!is_woken(&wait(4, 52)));
        waiters.skip(Index(9));
        assert!(is_woken(&waiter));
        assert_eq!(waiter.changes(), [KeyChange::Possible; 3]);
        drop(waiter);
        for index in 10..11 + RECENT_MAX as u64 {
            assert!(!change(index, 100, EventKind::Put, b"d"), "no request waits");
        }
        assert!(is_woken(&wait(9, 90)), "the entry 10 is forgotten");
        assert!(!is_woken(&wait(10, 90)));
    }
}

//! Finds the watchers that a change can concern, so that it costs nothing for the others.
//!
//! A watcher is filed under the longest prefix that all its keys have. It is told about each change
//! of a key with this prefix, and selects from them what it needs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pgraft_sdk::prefix_end;
use tokio::sync::Notify;

/// The ids of watchers, each with the first revision that can concern it.
pub(crate) type Concerned = BTreeMap<i64, i64>;
/// A prefix, and a number that makes it unique.
type Place = (Vec<u8>, u64);

/// What the watchers of one stream have been told.
#[derive(Default)]
pub(crate) struct Inbox {
    concerned: Mutex<Concerned>,
    pub(crate) filled: Notify,
}

/// The watchers of all streams.
#[derive(Default)]
pub(crate) struct Interests {
    watchers: BTreeMap<Place, (Arc<Inbox>, i64)>,
    added: u64,
}

/// Keeps a watcher in [`Interests`] until it is dropped.
pub(crate) struct Interest {
    all: Arc<Mutex<Interests>>,
    place: Place,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn common_length(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

impl Inbox {
    fn tell(&self, id: i64, revision: i64) {
        lock(&self.concerned).entry(id).or_insert(revision);
        self.filled.notify_one();
    }

    pub(crate) fn take(&self) -> Concerned {
        std::mem::take(&mut lock(&self.concerned))
    }
}

impl Interest {
    pub(crate) fn new(
        all: &Arc<Mutex<Interests>>,
        (key, range_end): (&[u8], &[u8]),
        (inbox, id): (&Arc<Inbox>, i64),
    ) -> Interest {
        let length = match range_end {
            [0] => 0,
            end if end.is_empty() || end == prefix_end(key) => key.len(),
            end => common_length(key, end),
        };
        let mut interests = lock(all);
        interests.added += 1;
        let place = (key[..length].to_vec(), interests.added);
        interests.watchers.insert(place.clone(), (Arc::clone(inbox), id));
        Interest { all: Arc::clone(all), place }
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        lock(&self.all).watchers.remove(&self.place);
    }
}

impl Interests {
    /// Tells the watchers of all prefixes of `key`. The revisions must not decrease.
    pub(crate) fn tell(&self, key: &[u8], revision: i64) {
        let mut length = Some(key.len());
        while let Some(longest) = length.take() {
            let last = (key[..longest].to_vec(), u64::MAX);
            for ((prefix, _), (inbox, id)) in self.watchers.range(..=last).rev() {
                if !key.starts_with(prefix) {
                    // The remaining prefixes of the key are also prefixes of this entry.
                    length = Some(common_length(key, prefix));
                    break;
                }
                inbox.tell(*id, revision);
            }
        }
    }

    /// Tells all watchers that the changes from `revision` on are not known.
    pub(crate) fn tell_all(&self, revision: i64) {
        self.watchers.values().for_each(|(inbox, id)| inbox.tell(*id, revision));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(ranges: &[(Vec<u8>, Vec<u8>)]) -> (Arc<Mutex<Interests>>, Arc<Inbox>, Vec<Interest>) {
        let (all, inbox) = (Arc::default(), Arc::default());
        let add = |((key, end), id): (&(Vec<u8>, Vec<u8>), i64)| {
            Interest::new(&all, (key, end), (&inbox, id))
        };
        let interests = ranges.iter().zip(0..).map(add).collect();
        (all, inbox, interests)
    }

    #[test]
    fn each_range_is_told_about_each_of_its_keys() {
        let mut keys = vec![Vec::new()];
        for at in 0..1 + 4 + 16 {
            keys.extend([0, 1, 2, 255].map(|last| [&keys[at][..], &[last]].concat()));
        }
        let with_each_end = |key: &Vec<u8>| {
            let ends = keys.iter().filter(|end| end.is_empty() || **end == [0] || *end > key);
            ends.map(|end| (key.clone(), end.clone())).collect::<Vec<_>>()
        };
        let ranges: Vec<_> = keys[1..].iter().flat_map(with_each_end).collect();
        let (all, inbox, _interests) = watch(&ranges);
        for changed in &keys[1..] {
            lock(&all).tell(changed, 7);
            let told = inbox.take();
            for ((key, end), id) in ranges.iter().zip(0..) {
                let contains = changed == key || changed > key && (*end == [0] || changed < end);
                assert!(!contains || told.contains_key(&id), "{changed:?} in {key:?}, {end:?}");
            }
        }
    }

    #[test]
    fn other_keys_and_prefixes_are_not_told() {
        let key = |number: i64| (format!("k{number:03}").into_bytes(), Vec::new());
        let prefix = |number: i64| {
            let prefix = format!("p{number:03}").into_bytes();
            (prefix.clone(), prefix_end(&prefix))
        };
        let ranges: Vec<_> = (0..500).map(key).chain((0..500).map(prefix)).collect();
        let (all, inbox, interests) = watch(&ranges);
        for (key, revision) in [("k123", 5), ("p042/a", 6), ("k123", 7), ("k", 8), ("q", 9)] {
            lock(&all).tell(key.as_bytes(), revision);
        }
        assert_eq!(inbox.take(), Concerned::from([(123, 5), (542, 6)]));
        drop(interests);
        lock(&all).tell_all(10);
        assert_eq!(inbox.take(), Concerned::new());
    }
}

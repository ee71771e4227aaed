//! Passes the events of the machine `kv` from the driver to the watches of etcd's API. So a watch
//! needs neither a query nor a commit of state.db to report a change.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pgraft_host::Event;

use crate::machines::KV;

/// If nobody takes the events, they are dropped at this size, and no further ones are collected.
const BYTES_MAX: usize = 4 << 20;

/// The events since the last call of [`KeyEvents::take`].
#[derive(Debug, Default)]
pub(crate) struct KeyEvents {
    /// `None` if events are missing.
    collected: Mutex<Option<Collected>>,
}

#[derive(Debug, Default)]
struct Collected {
    payloads: Vec<Vec<u8>>,
    bytes: usize,
}

impl KeyEvents {
    /// Adds the events of applied entries. `publish` must publish the new applied index. Both
    /// happen under one lock, so a later query always sees the changes whose events were taken or
    /// dropped.
    pub(crate) fn add(&self, events: Vec<Event>, publish: impl FnOnce()) {
        let mut collected = self.lock();
        if let Some(Collected { payloads, bytes }) = &mut *collected {
            for event in events.into_iter().filter(|event| event.machine == KV) {
                *bytes += event.payload.len();
                payloads.push(event.payload);
            }
        }
        collected.take_if(|collected| collected.bytes > BYTES_MAX);
        publish();
    }

    /// Like [`KeyEvents::add`], for a snapshot. The events of its entries are not known.
    pub(crate) fn skip(&self, publish: impl FnOnce()) {
        let mut collected = self.lock();
        *collected = None;
        publish();
    }

    /// Returns all events since the last call. `None` at the first call, and if some are missing.
    pub(crate) fn take(&self) -> Option<Vec<Vec<u8>>> {
        self.lock().replace(Collected::default()).map(|collected| collected.payloads)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Collected>> {
        self.collected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_complete_or_reported_as_missing() {
        let events = KeyEvents::default();
        let add = |machine: &str, payload: Vec<u8>| {
            let machine = machine.to_owned();
            events.add(vec![Event { machine, topic: Vec::new(), payload, sequence: 0 }], || ());
        };
        add(KV, vec![1]);
        assert_eq!(events.take(), None);
        add(KV, vec![2]);
        add("other", vec![3]);
        assert_eq!(events.take(), Some(vec![vec![2]]));
        add(KV, vec![0; BYTES_MAX + 1]);
        add(KV, vec![4]);
        assert_eq!(events.take(), None);
        events.skip(|| ());
        add(KV, vec![5]);
        assert_eq!(events.take(), None);
        assert_eq!(events.take(), Some(Vec::new()));
    }
}

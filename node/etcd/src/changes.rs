//! The newest changes of the store. All watches of this node read them from here. They come from
//! the events of the state machine, or from its history if events are missing.
//!
//! The memory for them is limited. A watch that needs an older revision, for example because its
//! client reads slowly, asks the state machine for the history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pgraft_kv as kv;
use pgraft_watch as watch;
use tokio::sync::{Notify, OnceCell};
use tonic::Status;

use crate::interests::{Concerned, Inbox, Interests, lock};
use crate::kv_queries::{current_revision, query_kv};
use crate::node::Node;
use crate::status::{refused, unexpected};

/// Maximum size of the keys and values of all kept changes, in bytes.
const KEPT_BYTES_MAX: usize = 16 << 20;
/// Maximum number of kept changes.
const KEPT_CHANGES_MAX: usize = 4096;
/// Pause after a history could not be read.
const RETRY: Duration = Duration::from_millis(100);

/// A change of a key.
pub(crate) struct Change {
    pub(crate) event: kv::Event,
    /// The pair before the change. It is read when the first watcher asks for it.
    previous: OnceCell<Option<kv::KeyValue>>,
}

/// The newest changes.
pub(crate) struct Changes {
    node: Arc<dyn Node>,
    kept: Mutex<Kept>,
    /// Every revision below this one is in `kept`, or in the history.
    next: watch::Sender<i64>,
    /// They are told about each revision below `next`, which changes only while they are locked.
    pub(crate) interests: Arc<Mutex<Interests>>,
    /// Wakes [`Changes::run`] when somebody subscribes.
    wanted: Notify,
}

/// The newest change of each key. The next change of the key gets its previous pair from it.
pub(crate) type Newest = BTreeMap<Vec<u8>, Arc<Change>>;

#[derive(Default)]
struct Kept {
    /// `changes` contains all changes from this revision on.
    first: i64,
    changes: VecDeque<Arc<Change>>,
    newest: Newest,
    bytes: usize,
}

impl Changes {
    pub(crate) fn new(node: Arc<dyn Node>) -> Changes {
        let (next, _) = watch::channel(0);
        let (kept, interests) = Default::default();
        Changes { node, kept, next, interests, wanted: Notify::new() }
    }

    /// The revision after the last one that can be delivered.
    pub(crate) fn next(&self) -> i64 {
        *self.next.borrow()
    }

    /// Like [`Changes::next`], for waiting until there are new changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<i64> {
        let receiver = self.next.subscribe();
        self.wanted.notify_one();
        receiver
    }

    /// Returns [`Changes::next`], and the watchers that the revisions before it can concern.
    pub(crate) fn take_news(&self, inbox: &Inbox) -> (i64, Concerned) {
        let _interests = lock(&self.interests);
        (self.next(), inbox.take())
    }

    /// Reads new changes as long as somebody has subscribed. Ends with the node.
    pub(crate) async fn run(&self) {
        loop {
            self.wanted.notified().await;
            let Ok(now) = current_revision(&*self.node).await else {
                tokio::time::sleep(RETRY).await;
                self.wanted.notify_one();
                continue;
            };
            self.restart(now + 1);
            let (mut applied, mut is_current) = (0, false);
            while self.next.receiver_count() > 0 {
                let Some(index) = self.node.applied_above(applied).await else { return };
                let events = self.node.take_key_events().filter(|_| is_current);
                let added = match events.and_then(|events| self.add_events(&events)) {
                    Some(()) => Ok(()),
                    None => self.read_new().await,
                };
                is_current = added.is_ok();
                match added {
                    Ok(()) => applied = index,
                    Err(error) => {
                        tracing::debug!(%error, "could not read new changes for watches");
                        tokio::time::sleep(RETRY).await;
                    }
                }
            }
        }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        lock(&self.kept)
    }

    /// Forgets all changes. Watches that have not seen them read the history.
    fn restart(&self, next: i64) {
        let interests = lock(&self.interests);
        *self.kept() = Kept { first: next, ..Kept::default() };
        interests.tell_all(self.next.send_replace(next));
    }

    /// Adds all changes up to the revision before `after`.
    fn add(&self, events: Vec<kv::Event>, after: i64) {
        let interests = lock(&self.interests);
        events.iter().for_each(|event| interests.tell(&event.kv.key, event.kv.mod_revision));
        self.kept().add(events);
        if after > self.next() {
            self.next.send_replace(after);
        }
    }

    /// Adds the events that are new. `None` if they do not directly follow the known changes.
    fn add_events(&self, encoded: &[Vec<u8>]) -> Option<()> {
        let decoded = encoded.iter().map(|event| kv::Event::decode(event).ok());
        let (mut events, next) = (decoded.collect::<Option<Vec<_>>>()?, self.next());
        // The last query of the history may have returned some of them.
        events.retain(|event| event.kv.mod_revision >= next);
        let (Some(first), Some(last)) = (events.first(), events.last()) else { return Some(()) };
        let after = (first.kv.mod_revision == next).then_some(last.kv.mod_revision + 1)?;
        self.add(events, after);
        Some(())
    }

    async fn read_new(&self) -> Result<(), Status> {
        loop {
            let start_revision = *self.next.borrow();
            let range = (vec![0], vec![0]);
            let request = kv::HistoryRequest { key: range.0, range_end: range.1, start_revision };
            let query = kv::Query::History(request);
            let reply = match query_kv(&*self.node, "", &query, true).await? {
                Ok(kv::Reply::History(reply)) => reply,
                Ok(other) => return Err(unexpected(&other)),
                // After a snapshot was received, the needed revisions may be gone.
                Err(refusal) if refusal.code == kv::Rejection::Compacted.code() => {
                    let now = current_revision(&*self.node).await?;
                    self.restart(now + 1);
                    return Ok(());
                }
                Err(refusal) => return Err(refused(refusal)),
            };
            self.add(reply.events, reply.next_revision);
            if reply.next_revision > reply.revision {
                return Ok(());
            }
        }
    }

    /// Returns the changes from revision `start` on that `wanted` selects, and the revision after
    /// them. Ends after `bytes_max` bytes, but never within a revision. `None`: the changes from
    /// `start` on are not kept any more.
    pub(crate) fn since(
        &self,
        start: i64,
        bytes_max: usize,
        wanted: impl Fn(&kv::Event) -> bool,
    ) -> Option<(Vec<Arc<Change>>, i64)> {
        let kept = self.kept();
        if start < kept.first {
            return None;
        }
        let (mut found, mut bytes, mut before) = (Vec::new(), 0, start);
        let from = kept.changes.partition_point(|change| change.revision() < start);
        for change in kept.changes.range(from..) {
            if bytes >= bytes_max && change.revision() != before {
                return Some((found, change.revision()));
            }
            before = change.revision();
            if wanted(&change.event) {
                bytes += change.bytes();
                found.push(Arc::clone(change));
            }
        }
        let next = kept.changes.back().map_or(start, |last| last.revision() + 1);
        // Every revision has a change, so all revisions below `self.next` were considered.
        Some((found, next.max(*self.next.borrow()).max(start)))
    }
}

impl Kept {
    fn add(&mut self, events: Vec<kv::Event>) {
        for event in events {
            let change = Change::new(event, &mut self.newest);
            self.bytes += change.bytes();
            self.changes.push_back(change);
        }
        while self.bytes > KEPT_BYTES_MAX || self.changes.len() > KEPT_CHANGES_MAX {
            // The newest revision stays, however large it is, because every watcher needs it.
            let newest = self.changes.back().map(|newest| newest.revision());
            let oldest = self.changes.front().map(|oldest| oldest.revision());
            let Some(revision) = oldest.filter(|_| oldest != newest) else { return };
            self.first = revision + 1;
            while let Some(oldest) = self.changes.pop_front_if(|one| one.revision() == revision) {
                self.bytes -= oldest.bytes();
                let key = &oldest.event.kv.key;
                if self.newest.get(key).is_some_and(|last| Arc::ptr_eq(last, &oldest)) {
                    self.newest.remove(key);
                }
            }
        }
    }
}

impl Change {
    /// Creates the change that follows those in `newest`, and adds it there.
    pub(crate) fn new(event: kv::Event, newest: &mut Newest) -> Arc<Change> {
        let before = newest.get(&event.kv.key);
        let before = before.filter(|before| before.revision() == event.prev_revision);
        let previous = before.map(|before| Some(before.event.kv.clone()));
        let change = Arc::new(Change { event, previous: OnceCell::new_with(previous) });
        newest.insert(change.event.kv.key.clone(), Arc::clone(&change));
        change
    }

    pub(crate) fn revision(&self) -> i64 {
        self.event.kv.mod_revision
    }

    /// Size of the key and the value.
    pub(crate) fn bytes(&self) -> usize {
        self.event.kv.key.len() + self.event.kv.value.len()
    }

    /// Returns the pair before this change. `None` if the key did not exist, or if the revision
    /// before this one was compacted.
    pub(crate) async fn previous(&self, node: &dyn Node) -> Result<Option<kv::KeyValue>, Status> {
        if self.event.prev_revision == 0 {
            return Ok(None);
        }
        let read = || async {
            let revision = self.revision() - 1;
            let range =
                kv::RangeRequest { revision, ..kv::RangeRequest::key(self.event.kv.key.clone()) };
            match query_kv(node, "", &kv::Query::Range(range), true).await? {
                Ok(kv::Reply::Range(mut reply)) => Ok(reply.kvs.pop()),
                Ok(other) => Err(unexpected(&other)),
                Err(refusal) if refusal.code == kv::Rejection::Compacted.code() => Ok(None),
                Err(refusal) => Err(refused(refusal)),
            }
        };
        self.previous.get_or_try_init(read).await.cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lazy_node::{LazyNode, Log};

    #[test]
    fn events_are_added_once_and_never_after_a_gap() {
        let changes = Changes::new(Arc::new(LazyNode::new(&Log::default())));
        let put = |mod_revision| {
            let kv = kv::KeyValue { key: vec![1], mod_revision, ..kv::KeyValue::default() };
            kv::Event { kind: kv::EventKind::Put, kv, prev_revision: 0 }.encode()
        };
        changes.restart(5);
        assert_eq!(changes.add_events(&[4, 5, 6, 6].map(put)), Some(()));
        assert_eq!(changes.add_events(&[put(6)]), Some(()));
        assert_eq!(changes.add_events(&[put(8)]), None);
        assert_eq!(changes.add_events(&[put(7), vec![0xff]]), None);
        let (kept, next) = changes.since(5, usize::MAX, |_| true).unwrap();
        assert_eq!(kept.iter().map(|change| change.revision()).collect::<Vec<_>>(), [5, 6, 6]);
        assert_eq!(next, 7);
    }
}

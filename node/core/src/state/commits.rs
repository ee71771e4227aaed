//! Tells the applier that somebody waits for it, and lets queries wait for its next commit.
//!
//! Queries see only what is committed in state.db. While nobody waits, the applier collects entries
//! and commits rarely: see `applier.rs`.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pgraft_host::KeyWrites;
use pgraft_replica::Index;
use pgraft_watch as watch;
use tokio::sync::Notify;

use crate::state::last_writes::LastWrites;

/// The applier's side of the channel.
pub(crate) struct CommitNotifier {
    committed: watch::Sender<Index>,
    requests: Arc<Requests>,
}

/// The queries' side of the channel.
#[derive(Clone)]
pub(crate) struct CommitWaiter {
    committed: watch::Receiver<Index>,
    requests: Arc<Requests>,
}

struct Requests {
    /// A query waits for a commit.
    commit: Notify,
    /// Somebody waits for the next entries, or for a commit.
    any: Notify,
    /// Tells which commit a query needs.
    writes: Mutex<LastWrites>,
}

/// Creates both sides. `committed` is the last committed entry.
pub(crate) fn channel(committed: Index) -> (CommitNotifier, CommitWaiter) {
    let (sender, receiver) = watch::channel(committed);
    let writes = Mutex::new(LastWrites::new(committed));
    let requests = Arc::new(Requests { commit: Notify::new(), any: Notify::new(), writes });
    (
        CommitNotifier { committed: sender, requests: Arc::clone(&requests) },
        CommitWaiter { committed: receiver, requests },
    )
}

impl CommitNotifier {
    /// Call this for each applied batch, before it is committed or reported.
    pub(crate) fn applied(&self, index: Index, writes: Option<KeyWrites>) {
        self.requests.writes.lock().unwrap_or_else(PoisonError::into_inner).record(index, writes);
    }

    /// Tells the queries that all entries up to `index` are committed.
    pub(crate) fn reached(&self, index: Index) {
        self.committed.send_replace(index);
    }

    /// Waits until a query has asked for a commit.
    pub(crate) async fn wait_for_request(&self) {
        self.requests.commit.notified().await;
    }

    /// Like [`CommitNotifier::wait_for_request`], without waiting.
    pub(crate) fn is_requested(&self) -> bool {
        pin!(self.requests.commit.notified()).enable()
    }

    /// Waits until somebody has asked for the next entries or for a commit.
    pub(crate) async fn wait_until_needed(&self) {
        self.requests.any.notified().await;
    }
}

impl CommitWaiter {
    pub(crate) fn last_writes(&self) -> MutexGuard<'_, LastWrites> {
        self.requests.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks the applier to commit the next entries at once, because a query will need them.
    fn request_commit(&self) {
        self.requests.commit.notify_one();
        self.request_entries();
    }

    /// Asks the applier to apply the next entries at once.
    pub(crate) fn request_entries(&self) {
        self.requests.any.notify_one();
    }

    /// Waits until queries can see the entry `index`, which must be applied. Returns false if the
    /// applier has ended.
    pub(crate) async fn contains(&self, index: Index) -> bool {
        // A query that needs the last batch is probably followed by one that needs the next.
        let needs_last = index >= self.last_writes().index;
        if needs_last || *self.committed.borrow() < index {
            self.request_commit();
        }
        self.committed.clone().wait_for(|committed| *committed >= index).await.is_ok()
    }
}

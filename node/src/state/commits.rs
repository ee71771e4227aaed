//! Lets queries wait for the applier's next commit.
//!
//! Queries see only what is committed in state.db. A commit writes whole pages, so the applier
//! commits rarely while nobody reads: see `applier.rs`.

use std::pin::pin;
use std::sync::Arc;

use pgraft_replica::Index;
use pgraft_watch as watch;
use tokio::sync::Notify;

/// The applier's side of the channel.
pub(crate) struct CommitNotifier {
    committed: watch::Sender<Index>,
    queries: Arc<Notify>,
}

/// The queries' side of the channel.
#[derive(Clone)]
pub(crate) struct CommitWaiter {
    committed: watch::Receiver<Index>,
    queries: Arc<Notify>,
}

/// Creates both sides. `committed` is the last committed entry.
pub(crate) fn channel(committed: Index) -> (CommitNotifier, CommitWaiter) {
    let (sender, receiver) = watch::channel(committed);
    let queries = Arc::<Notify>::default();
    (
        CommitNotifier { committed: sender, queries: Arc::clone(&queries) },
        CommitWaiter { committed: receiver, queries },
    )
}

impl CommitNotifier {
    /// Tells the queries that all entries up to `index` are committed.
    pub(crate) fn reached(&self, index: Index) {
        self.committed.send_replace(index);
    }

    /// Waits until a query has asked for a commit.
    pub(crate) async fn wait_for_request(&self) {
        self.queries.notified().await;
    }

    /// Like [`CommitNotifier::wait_for_request`], without waiting.
    pub(crate) fn is_requested(&self) -> bool {
        pin!(self.queries.notified()).enable()
    }
}

impl CommitWaiter {
    /// Asks the applier to commit the next entries at once, because a query will need them.
    pub(crate) fn request_commit(&self) {
        self.queries.notify_one();
    }

    /// Waits until queries can see the entry `index`, which must be applied. Returns false if the
    /// applier has ended.
    pub(crate) async fn contains(&self, index: Index) -> bool {
        self.request_commit();
        self.committed.clone().wait_for(|committed| *committed >= index).await.is_ok()
    }
}

//! Linearizable reads. A read asks the leader for its commit index, waits until this node has
//! applied that index, and then reads this node's state.
//!
//! Reads that wait at the same time share one ReadIndex round. A read joins only a round that
//! starts after the read has arrived (TiKV #7971). The index of a round that is already running may
//! be older than a write that was acknowledged since.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use pgraft_replica::{Index, ReadLease, Term};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{Gateway, RETRY_MS, no_quorum, stopping};
use crate::consensus::DriverRequest;
use crate::consensus::overlap::Overlap;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::rpc::{Failure, FailureKind};
use crate::state::shared_cache::SharedCache;

/// How long a node that was started again waits for a leader before it shows its old state to
/// clients of etcd.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// The ReadIndex rounds of one thread.
#[derive(Default)]
pub(super) struct Rounds {
    /// The rounds in progress, and the reads in them.
    running: u64,
    asking: usize,
    /// The reads that wait for the next round.
    waiting: Vec<oneshot::Sender<Option<Index>>>,
    /// A new task is about to take the waiting reads. Until it runs, more of them arrive.
    is_starting: bool,
    overlap: Overlap,
}

impl Rounds {
    fn may_begin(&mut self, is_far: bool) -> bool {
        let waiting = self.waiting.len();
        let has_room = self.overlap.may_begin(self.running, waiting, self.asking + waiting);
        waiting > 0 && has_room && (is_far || self.running == 0)
    }

    /// The reads of a new round, if one begins now.
    fn begin(&mut self, is_far: bool) -> Option<Vec<oneshot::Sender<Option<Index>>>> {
        self.may_begin(is_far).then(|| {
            self.overlap.on_begun();
            self.running += 1;
            self.asking += self.waiting.len();
            std::mem::take(&mut self.waiting)
        })
    }

    fn end(&mut self, reads: usize) {
        self.running -= 1;
        self.asking -= reads;
    }
}

impl Gateway {
    /// Runs once when the node starts: waits until its state contains all earlier changes. Until
    /// then, clients of etcd get no answer from this state. Without a leader, this ends after
    /// [`CATCH_UP_MAX`], but never on a new node that has no data yet.
    pub(crate) async fn catch_up(self) {
        if *self.caught_up().borrow() {
            return;
        }
        let is_new = *self.shared.applied.borrow() == Index::ZERO;
        let until = Instant::now() + CATCH_UP_MAX;
        while let Err(failure) = self.wait_until_readable(self.deadline(0)).await {
            // While there is a leader, this node can still receive and apply the changes.
            let has_leader = failure.kind != FailureKind::NoLeader;
            if !is_new && !has_leader && Instant::now() >= until {
                break;
            }
            sleep(Duration::from_millis(RETRY_MS)).await;
        }
        self.shared.caught_up.send_replace(true);
    }

    /// Waits until a read on this node is linearizable: it then sees every write that was
    /// acknowledged before this call.
    pub(crate) async fn wait_until_readable(&self, deadline: Instant) -> Result<(), Failure> {
        loop {
            let leader = self.leader(deadline).await?;
            let round = self.next_round();
            let mut changes = self.shared.leadership.clone();
            let changed = changes.wait_for(|now| now.leader != leader.leader || now.closed);
            let index = tokio::select! {
                biased;
                index = round => index,
                _ = changed => None,
                () = sleep_until(deadline) => None,
            };
            if let Some(index) = index {
                let reached = self.readers.wait_until_applied(index);
                match timeout_at(deadline, reached).await {
                    Ok(Some(_)) if self.has_applied_term(leader.term) => return Ok(()),
                    Ok(Some(_)) => {}
                    Ok(None) => return Err(stopping()),
                    Err(_elapsed) => return Err(no_quorum()),
                }
            }
            if Instant::now() >= deadline {
                return Err(no_quorum());
            }
            self.pause(leader, deadline).await;
        }
    }

    /// Like [`Gateway::wait_until_readable`], but a leader with a lease asks no other node.
    pub(super) async fn wait_under_lease(&self, deadline: Instant) -> Result<(), Failure> {
        let lease = *self.shared.lease.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(lease) = lease.filter(|it| self.shared.env.boottime_ns() < it.until_ns) else {
            return self.wait_until_readable(deadline).await;
        };
        let applied = timeout_at(deadline, self.readers.wait_until_applied(lease.index)).await;
        applied.map_err(|_elapsed| no_quorum())?.map(drop).ok_or_else(stopping)
    }

    pub(crate) fn set_lease(&self, lease: Option<ReadLease>) {
        *self.shared.lease.lock().unwrap_or_else(PoisonError::into_inner) = lease;
        if let Some(Some(cache)) = self.shared.cache.get() {
            cache.set_lease(lease);
        }
    }

    /// The answers in shared memory. Call this on the driver's thread, like `set_lease`.
    pub(crate) fn shared_cache(&self) -> Option<Arc<SharedCache>> {
        let create = || {
            let cache = SharedCache::create().inspect_err(|error| {
                tracing::warn!(%error, "no shared memory for the cache; reads are slower");
            });
            let cache = Arc::new(cache.ok()?);
            self.readers.share_writes(Arc::clone(&cache));
            cache.set_lease(*self.shared.lease.lock().unwrap_or_else(PoisonError::into_inner));
            Some(cache)
        };
        self.shared.cache.get_or_init(create).clone()
    }

    /// Records the term of the last applied entry.
    pub(crate) fn set_applied_term(&self, term: Term) {
        self.shared.applied_term.store(term.0, Ordering::Release);
    }

    /// A read index is an entry of the leader's term. If this node has reached the index without an
    /// entry of that term, it has another history than the leader, and is about to notice that.
    fn has_applied_term(&self, term: u64) -> bool {
        self.shared.applied_term.load(Ordering::Acquire) >= term
    }

    /// The index of a round that starts after this call; `None` if the round failed.
    async fn next_round(&self) -> Option<Index> {
        let (reply, index) = oneshot::channel();
        let begin = {
            let mut rounds = self.rounds();
            rounds.waiting.push(reply);
            rounds.may_begin(self.is_far()) && !std::mem::replace(&mut rounds.is_starting, true)
        };
        if begin {
            tokio::spawn(self.clone().run_rounds());
        }
        index.await.ok()?
    }

    /// Runs rounds until no read is waiting, or another task will take the waiting ones.
    async fn run_rounds(self) {
        self.rounds().is_starting = false;
        loop {
            let Some(asking) = self.rounds().begin(self.is_far()) else { return };
            let index = self.read_index().await;
            self.rounds().end(asking.len());
            for reply in asking {
                let _gone = reply.send(index);
            }
        }
    }

    fn is_far(&self) -> bool {
        self.shared.is_far.load(Ordering::Relaxed)
    }

    pub(crate) fn set_far(&self, is_far: bool) {
        self.shared.is_far.store(is_far, Ordering::Relaxed);
    }

    fn rounds(&self) -> MutexGuard<'_, Rounds> {
        self.rounds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one ReadIndex round with the current leader. `None` if it fails or the leader changes
    /// meanwhile.
    async fn read_index(&self) -> Option<Index> {
        let mut changes = self.shared.leadership.clone();
        let leader = *changes.borrow_and_update();
        let until = Instant::now() + self.shared.election_wait;
        let round = async {
            if leader.own {
                return self.ask(|reply| DriverRequest::ReadIndex { reply }).await?.ok();
            }
            let (to, old_term) = (leader.leader?, &self.shared.term_of_old_leader);
            if old_term.load(Ordering::Relaxed) != leader.term {
                let request = PeerRequest::ReadIndexIn(Term(leader.term));
                match self.call(to, &request, until).await.ok()? {
                    PeerReply::ReadAt(index) => return Some(index),
                    // After a refusal for another reason, the older request is only slower.
                    _ => old_term.store(leader.term, Ordering::Relaxed),
                }
            }
            match self.call(leader.leader?, &PeerRequest::ReadIndex, until).await {
                Ok(PeerReply::ReadAt(index)) => Some(index),
                _ => None,
            }
        };
        tokio::select! {
            biased;
            index = round => index,
            _ = changes.wait_for(|now| now.leader != leader.leader || now.closed) => None,
            () = sleep_until(until) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use pgraft_host::{LoadedModules, Place};
    use pgraft_replica::NodeId;
    use pgraft_store::Disk;
    use pgraft_transport::{Local, Net as _, Timing, Transport};
    use pgraft_watch as watch;
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    use super::*;
    use crate::clients::gateway::{Leadership, Parts};
    use crate::consensus::DriverEvent;
    use crate::environment::Environment;
    use crate::environment::os::OperatingSystem;
    use crate::machines::module_loader::ModuleLoader;
    use crate::node::settings::Settings;
    use crate::state::commits;
    use crate::state::readers::Readers;

    /// The gateway of a node that has applied the entry 1, in a cluster whose leader of term 1
    /// gives out this read index. The last value keeps the rest of the node alive.
    async fn gateway(read_index: Index) -> (Gateway, watch::Sender<Leadership>, impl Sized) {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::new(folder.path());
        let machines = Arc::new(LoadedModules::new(Place::PostgreSql, &[]).unwrap());
        let (socket, time_limit) = (std::path::PathBuf::new(), Duration::ZERO);
        let system = OperatingSystem::new(socket, None, time_limit, None, Default::default());
        let env: Arc<dyn Environment> = Arc::new(system);
        let node = NodeId::new(1).unwrap();
        let local = Local {
            cluster: 1,
            genesis_hash: [0; 32],
            node,
            incarnation: 1,
            token: Default::default(),
            seed: 1,
            timing: Timing::default(),
            encryption: env.encryption(),
        };
        let listener = env.peers().bind("127.0.0.1:0").await.unwrap();
        let (net, net_events) = mpsc::channel(1);
        let (inbox, mut events) = mpsc::unbounded_channel();
        let leader = Leadership { term: 1, leader: Some(node), own: true, closed: false };
        let (leadership, leadership_seen) = watch::channel(leader);
        let (applier, applied) = watch::channel(Index(1));
        let (commits, committed) = commits::channel(Index(1));
        let seen = (applied.clone(), committed);
        let parts = Parts {
            transport: Transport::start(env.peers(), listener, local, net),
            readers: Readers::new(&env, &machines, &disk, 0, &inbox, seen),
            loader: Arc::new(ModuleLoader::new(&env, &machines, &disk, folder.path())),
            inbox,
            leadership: leadership_seen,
            applied,
            space: Arc::default(),
            env,
        };
        let client_address = "127.0.0.1:2379".to_owned();
        let gateway = Gateway::new(&Settings { client_address, ..Settings::defaults() }, parts);
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                if let DriverEvent::Request(DriverRequest::ReadIndex { reply }) = event {
                    let _gone = reply.send(Ok(read_index));
                }
            }
        });
        (gateway, leadership, (folder, net_events, applier, commits))
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_with_another_history_answers_no_linearizable_read() {
        let (gateway, _leadership, _node) = gateway(Index(1)).await;
        let read = || gateway.wait_until_readable(Instant::now() + Duration::from_secs(1));
        assert!(read().await.is_err(), "its entry 1 is not of the leader's term");
        gateway.set_applied_term(Term(1));
        assert_eq!(read().await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_with_a_leader_shows_no_old_state() {
        // A majority has committed the entry 2, which this node has not applied yet.
        let (gateway, leadership, _node) = gateway(Index(2)).await;
        tokio::spawn(gateway.clone().catch_up());
        let wait = async || {
            let mut caught_up = gateway.caught_up();
            timeout(CATCH_UP_MAX * 10, caught_up.wait_for(|is_done| *is_done)).await.is_ok()
        };
        assert!(!wait().await, "the node shows its old state");
        leadership.send_replace(Leadership::default());
        assert!(wait().await, "without a leader, the node shows its old state");
    }
}

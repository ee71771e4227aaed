//! The node, as etcd's API sees it: passes requests to the gateway.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pgraft_etcd::{Chunks, Failure, FailureKind, Node, Outcome, Refused, Report, View};
use pgraft_host::Change;
use pgraft_membership::{Member, Reply, Role};
use pgraft_replica::{Index, NodeId};
use pgraft_watch as watch;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::clients::gateway::Leadership;
use crate::clients::gateway::other_runtime::RemoteGateway;
use crate::clients::long_answers::CHUNK_TIMEOUT;
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::environment::Environment;
use crate::machines::MEMBERSHIP;
use crate::machines::staging::Module;
use crate::node::settings::Settings;
use crate::rpc::{self, Answer, Op};
use crate::state::snapshots;

/// How long to wait for the other nodes' answers with their URLs for clients.
const URL_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for installing a state machine. All voters compile it first.
const INSTALL_MS_MAX: u32 = 120_000;
/// Chunks of a snapshot that wait for the client.
const CHUNKS_WAITING_MAX: usize = 4;
/// Snapshots that are sent at the same time. Each needs a thread and several file descriptors.
const SNAPSHOTS_MAX: usize = 4;

/// The ids that every response contains.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster: u64,
    pub(crate) node: NodeId,
}

/// Implements [`pgraft_etcd::Node`].
pub(super) struct Backend {
    env: Arc<dyn Environment>,
    identity: Identity,
    remote: RemoteGateway,
    data_dir: PathBuf,
    /// How long an election may take.
    election_wait: Duration,
    /// There has been no leader for longer than `election_wait`.
    leader_lost: Arc<AtomicBool>,
    /// The highest index that a client has received from this node. This node may not have applied
    /// it yet, because the answer to a change can come from the leader.
    confirmed: AtomicU64,
    /// The last known URL for clients of each member; empty if it serves none.
    client_urls: Mutex<BTreeMap<u64, String>>,
    /// One permit for each snapshot that can still be opened.
    snapshots: Arc<Semaphore>,
}

impl Backend {
    pub(super) fn new(
        env: &Arc<dyn Environment>,
        settings: &Settings,
        identity: Identity,
        remote: RemoteGateway,
    ) -> Backend {
        let election_wait = Duration::from_millis(settings.election_timeout_ms) * 2;
        let leader_lost = Arc::new(AtomicBool::new(false));
        let leadership = remote.gateway().leadership();
        tokio::spawn(note_lost_leader(leadership, election_wait, Arc::clone(&leader_lost)));
        Backend {
            env: Arc::clone(env),
            identity,
            remote,
            data_dir: settings.data_dir.clone(),
            election_wait,
            leader_lost,
            confirmed: AtomicU64::new(0),
            client_urls: Mutex::default(),
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
        }
    }

    /// Passes a request to the gateway.
    async fn request(&self, user: &str, op: Op) -> Result<Answer, Failure> {
        self.request_within(0, user, op).await
    }

    /// As [`Backend::request`], but waits `deadline_ms`. With 0, it waits for `request_timeout`.
    async fn request_within(
        &self,
        deadline_ms: u32,
        user: &str,
        op: Op,
    ) -> Result<Answer, Failure> {
        match self.remote.handle(user, deadline_ms, op).await {
            Some(Answer::Failed(failure)) => Err(failed(failure)),
            Some(answer) => Ok(answer),
            None => Err(stopped()),
        }
    }

    async fn outcome(&self, user: &str, op: Op) -> Result<Outcome, Failure> {
        self.outcome_within(0, user, op).await
    }

    async fn outcome_within(
        &self,
        deadline_ms: u32,
        user: &str,
        op: Op,
    ) -> Result<Outcome, Failure> {
        let refused = |it: pgraft_host::Rejection| Refused { code: it.code, message: it.message };
        match self.request_within(deadline_ms, user, op).await? {
            Answer::Outcome { index, outcome } => {
                self.confirmed.fetch_max(index, Ordering::Relaxed);
                Ok(outcome.map_err(refused))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Fails at once if there has been no leader for long. Otherwise the gateway waits for an
    /// election.
    fn check_leader(&self) -> Result<(), Failure> {
        if !self.leader_lost.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Failure { kind: FailureKind::NoLeader, message: "no leader".to_owned() })
    }

    /// Waits until this node has caught up after its start, and until it has applied the index
    /// `confirmed`, because a client expects to see its own changes.
    async fn catch_up(&self) -> Result<(), Failure> {
        let mut caught_up = self.remote.gateway().caught_up();
        if timeout(self.election_wait, caught_up.wait_for(|is_done| *is_done)).await.is_err() {
            return Err(internal("this node does not have the newest data yet".to_owned()));
        }
        let Some(before) = self.confirmed.load(Ordering::Relaxed).checked_sub(1) else {
            return Ok(());
        };
        if timeout(self.election_wait, self.applied_above(before)).await.is_err() {
            // This node is cut off from the others. Later reads must not wait again.
            self.confirmed.store(0, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Asks all members for the URLs at which they serve clients. For a member that does not
    /// answer, returns the last known URL.
    async fn client_urls(&self, members: &[Member]) -> BTreeMap<u64, String> {
        let until = Instant::now() + URL_TIMEOUT;
        let present = members.iter().filter(|member| member.role != Role::Gone);
        let own = self.identity.node;
        let ids: Vec<NodeId> = present.filter_map(|it| NodeId::new(it.id)).collect();
        let answers = self.remote.run(|gateway| async move {
            let mut asking = JoinSet::new();
            for id in ids {
                let gateway = gateway.clone();
                asking.spawn(async move {
                    if id == own {
                        return Some((id.get(), gateway.client_url()));
                    }
                    match gateway.call(id, &PeerRequest::ClientUrl, until).await {
                        Ok(PeerReply::ClientUrl(url)) => Some((id.get(), url)),
                        Ok(_) | Err(_) => None,
                    }
                });
            }
            asking.join_all().await
        });
        let answers = answers.await.unwrap_or_default();
        let mut known = self.client_urls.lock().unwrap_or_else(PoisonError::into_inner);
        known.extend(answers.into_iter().flatten());
        known.clone()
    }
}

#[tonic::async_trait]
impl Node for Backend {
    async fn command(
        &self,
        machine: &str,
        user: &str,
        payload: Vec<u8>,
    ) -> Result<Outcome, Failure> {
        self.check_leader()?;
        self.outcome(user, Op::Command { machine: machine.to_owned(), payload }).await
    }

    async fn query(
        &self,
        machine: &str,
        user: &str,
        payload: Vec<u8>,
        stale: bool,
    ) -> Result<Outcome, Failure> {
        match stale {
            true => self.catch_up().await?,
            false => self.check_leader()?,
        }
        self.outcome(user, Op::Query { machine: machine.to_owned(), payload, stale }).await
    }

    async fn evaluate(
        &self,
        machine: &str,
        user: &str,
        payload: Vec<u8>,
        stale: bool,
    ) -> Result<Outcome, Failure> {
        match stale {
            true => self.catch_up().await?,
            false => self.check_leader()?,
        }
        self.outcome(user, Op::Evaluate { machine: machine.to_owned(), payload, stale }).await
    }

    async fn install(&self, machine: &str, config: Vec<u8>) -> Result<Outcome, Failure> {
        self.check_leader()?;
        let module = pgraft_bundle::auth();
        if machine != module.name {
            return Err(internal(format!("no module for \"{machine}\" comes with this program")));
        }
        let staged = Module::new(module.component).map_err(internal)?;
        for (_, op) in staged.stage() {
            if let Err(refused) = self.outcome("", op).await? {
                return Ok(Err(refused));
            }
        }
        let (machine, sha256) = (machine.to_owned(), module.sha256);
        let change = Change::Install { machine, sha256, config, limits: Vec::new() };
        let op = Op::Change { change: change.encode(), dry_run: false, force: false };
        self.outcome_within(INSTALL_MS_MAX, "", op).await
    }

    async fn applied_above(&self, index: u64) -> Option<u64> {
        let reached = self.remote.gateway().readers().wait_until_applied(Index(index).next());
        reached.await.map(|applied| applied.0)
    }

    fn take_key_events(&self) -> Option<Vec<Vec<u8>>> {
        self.remote.gateway().key_events().take()
    }

    async fn leader_lost(&self) {
        wait_until_lost(&mut self.remote.gateway().leadership(), self.election_wait).await;
    }

    fn view(&self) -> View {
        let leadership = *self.remote.gateway().leadership().borrow();
        View {
            cluster: self.identity.cluster,
            member: self.identity.node.get(),
            term: leadership.term,
            leader: leadership.leader.map_or(0, NodeId::get),
        }
    }

    fn are_peers_encrypted(&self) -> bool {
        self.env.encryption().get().tls().is_some()
    }

    fn unix_ms(&self) -> u64 {
        self.env.wall_ms()
    }

    fn boottime_ms(&self) -> u64 {
        self.env.boottime_ms()
    }

    async fn report(&self) -> Result<Report, Failure> {
        let report = self.request("", Op::Status).await?.into_report().map_err(|_| stopped())?;
        let (used_bytes, quota_bytes) = self.remote.gateway().used_and_quota();
        Ok(Report {
            committed: report.commit_index,
            applied: report.applied_index,
            file_bytes: self.file_bytes(),
            used_bytes,
            quota_bytes,
        })
    }

    async fn alarm(&self) -> Result<Option<u64>, Failure> {
        let alarm = self.remote.run(|gateway| async move { gateway.alarm().await });
        alarm.await.ok_or_else(stopped)?.map_err(failed)
    }

    async fn set_alarm(&self, member: Option<u64>) -> Result<(), Failure> {
        self.check_leader()?;
        let set = self.remote.run(|gateway| async move {
            match member {
                Some(member) => gateway.activate_alarm(member).await,
                None => gateway.end_alarm().await,
            }
        });
        set.await.ok_or_else(stopped)?.map_err(failed)
    }

    async fn members(&self, stale: bool) -> Result<Vec<(Member, Option<String>)>, Failure> {
        let query = pgraft_membership::Query::Members.encode();
        let reply = self.query(MEMBERSHIP, "", query, stale).await?;
        let members = match reply.map(|reply| Reply::decode(&reply)) {
            Ok(Ok(Reply::Members(members))) => members,
            other => return Err(internal(format!("unexpected list of members: {other:?}"))),
        };
        let mut urls = self.client_urls(&members).await;
        let with_url = |member: Member| {
            let url = urls.remove(&member.id).filter(|url| !url.is_empty());
            (member, url)
        };
        Ok(members.into_iter().map(with_url).collect())
    }

    async fn transfer(&self, to: u64) -> Result<(), Failure> {
        self.request("", Op::Transfer { to }).await.map(|_| ())
    }

    async fn snapshot(&self) -> Result<Chunks, Failure> {
        let permit = Arc::clone(&self.snapshots).try_acquire_owned().map_err(|_| Failure {
            kind: FailureKind::Unavailable,
            message: format!("{SNAPSHOTS_MAX} snapshots are being saved; try again later"),
        })?;
        let opened = self.remote.run(|gateway| async move { gateway.snapshot(false, 0).await });
        let chunks = opened.await.ok_or_else(stopped)?.map_err(failed)?;
        let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
        tokio::spawn(async move {
            pass_on(chunks, sender).await;
            drop(permit);
        });
        Ok(receiver)
    }
}

impl Backend {
    /// Size of all databases of the node.
    fn file_bytes(&self) -> u64 {
        let Ok(files) = std::fs::read_dir(&self.data_dir) else { return 0 };
        let databases = files.flatten().filter(|file| {
            let name = file.file_name();
            let name = name.to_string_lossy();
            name.starts_with("state-") || name.starts_with("raft.db")
        });
        databases.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
    }
}

/// Passes on a snapshot to a client. Closes it if the client does not read for [`CHUNK_TIMEOUT`].
async fn pass_on(
    mut chunks: snapshots::Chunks,
    client: mpsc::Sender<Result<Option<Vec<u8>>, String>>,
) {
    while let Some(chunk) = chunks.recv().await {
        let chunk = chunk.map(|chunk| chunk.map(|it| it.to_vec()));
        let Ok(Ok(())) = timeout(CHUNK_TIMEOUT, client.send(chunk)).await else { return };
    }
}

/// Waits until there has been no leader for `election_wait`.
async fn wait_until_lost(leadership: &mut watch::Receiver<Leadership>, election_wait: Duration) {
    loop {
        if leadership.wait_for(|now| now.leader.is_none()).await.is_err() {
            return;
        }
        let elected = leadership.wait_for(|now| now.leader.is_some());
        match timeout(election_wait, elected).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) | Err(_) => return,
        }
    }
}

async fn note_lost_leader(
    mut leadership: watch::Receiver<Leadership>,
    election_wait: Duration,
    is_lost: Arc<AtomicBool>,
) {
    loop {
        wait_until_lost(&mut leadership, election_wait).await;
        is_lost.store(true, Ordering::Relaxed);
        if leadership.wait_for(|now| now.leader.is_some()).await.is_err() {
            return;
        }
        is_lost.store(false, Ordering::Relaxed);
    }
}

fn failed(failure: rpc::Failure) -> Failure {
    use rpc::FailureKind as Kind;
    let kind = match failure.kind {
        Kind::NoLeader => FailureKind::NoLeader,
        Kind::NoQuorum | Kind::Unknown | Kind::TimedOut => FailureKind::TimedOut,
        Kind::NotReady | Kind::Stopping | Kind::Internal => FailureKind::Unavailable,
        Kind::Busy => FailureKind::Busy,
        Kind::TooLarge | Kind::BadRequest => FailureKind::Refused,
    };
    Failure { kind, message: failure.message }
}

fn stopped() -> Failure {
    let message = "etcdserver: server stopped".to_owned();
    Failure { kind: FailureKind::Unavailable, message }
}

fn internal(message: String) -> Failure {
    Failure { kind: FailureKind::Unavailable, message }
}

fn unexpected(answer: &Answer) -> Failure {
    internal(format!("unexpected answer of the gateway: {answer:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stops_reading_does_not_keep_a_snapshot_open() {
        let (reader, chunks) = mpsc::channel(2);
        let (client, _unread) = mpsc::channel(1);
        for _ in 0..2 {
            reader.send(Ok(None)).await.unwrap();
        }
        tokio::spawn(pass_on(chunks, client));
        timeout(CHUNK_TIMEOUT * 2, reader.closed()).await.expect("the snapshot is closed");
    }
}

//! The gateway: carries out a client's request, even if the leader changes meanwhile (steps ① and ⑦
//! of a write, see docs/INTERNALS.md).
//!
//! A command gets one request id. It is proposed on this node or forwarded to the leader, and
//! repeated with the same id until it is answered or its deadline passes. `reads.rs` has the reads,
//! `requests.rs` receives the requests, `members.rs` changes the members, `changes.rs` changes the
//! machines, and `quota.rs` refuses writes when the data are too large.

mod admission;
pub(crate) mod changes;
mod listings;
mod log_report;
mod members;
pub(crate) mod other_runtime;
mod quota;
mod readiness;
mod reads;
mod requests;

use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use pgraft_host::{Command, HostCode, Outcome};
use pgraft_monitor::Requests;
use pgraft_replica::limits::COMMAND_BYTES_MAX;
use pgraft_replica::{Index, NodeId, ReadLease, Role};
use pgraft_transport::{AnyNet, EncryptionSetting, RpcError, Transport};
use pgraft_watch as watch;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::clients::failures::{no_quorum, stopping, too_many_unanswered, unknown};
use crate::clients::session::{Begin, RequestId, Session};
use crate::consensus::peer_rpc::{PeerReply, PeerRequest};
use crate::consensus::{DriverEvent, DriverRequest};
use crate::environment::Environment;
use crate::machines::module_loader::ModuleLoader;
use crate::node::settings::Settings;
use crate::rpc::{Failure, FailureKind};
use crate::state::Space;
use crate::state::key_events::KeyEvents;
use crate::state::key_waiters::KeyWaiters;
use crate::state::readers::Readers;
use crate::state::shared_cache::SharedCache;

use quota::Quota;
use reads::Rounds;

/// Longest name of a machine or a principal, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// Largest payload of a command, in bytes. 1024 bytes remain for the other fields of the command.
const PAYLOAD_BYTES_MAX: usize = COMMAND_BYTES_MAX - 1024;
/// Pause before an attempt is repeated. It ends earlier if the leader changes.
const RETRY_MS: u64 = 10;
/// Rejection by the host: the session has expired.
const SESSION_EXPIRED: u32 = HostCode::SessionExpired as u32;
/// Rejection by the host: a repeated command took effect the first time, but its reply is lost.
const REPLY_NOT_KEPT: u32 = HostCode::ReplyNotKept as u32;

/// The current leader, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// The leader of `term`, if known.
    pub(crate) leader: Option<NodeId>,
    /// This node is the leader.
    pub(crate) own: bool,
    /// The node has left the cluster or is stopping. It accepts no more requests.
    pub(crate) closed: bool,
}

impl Leadership {
    pub(crate) fn of(role: Role, term: u64, leader: Option<NodeId>) -> Leadership {
        Leadership { term, leader, own: role == Role::Leader, closed: false }
    }
}

/// The parts of the node that the gateway uses.
pub(crate) struct Parts {
    pub(crate) inbox: UnboundedSender<DriverEvent>,
    pub(crate) transport: Transport<AnyNet>,
    pub(crate) readers: Readers,
    pub(crate) loader: Arc<ModuleLoader>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) applied: watch::Receiver<Index>,
    /// The space that the data of this node need.
    pub(crate) space: Arc<Space>,
    pub(crate) env: Arc<dyn Environment>,
}

/// Handle of the gateway. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Gateway {
    shared: Arc<Shared>,
    /// Shared by the reads of one thread.
    rounds: Arc<Mutex<Rounds>>,
    readers: Readers,
}

/// State shared by all handles.
struct Shared {
    env: Arc<dyn Environment>,
    inbox: UnboundedSender<DriverEvent>,
    leadership: watch::Receiver<Leadership>,
    applied: watch::Receiver<Index>,
    /// Term of the last applied entry.
    applied_term: AtomicU64,
    lease: Mutex<Option<ReadLease>>,
    /// Set when the first client asks for it; `None` if it could not be created.
    cache: OnceLock<Option<Arc<SharedCache>>>,
    /// Whether reads mainly wait for the network, so that their rounds overlap.
    is_far: AtomicBool,
    /// A term whose leader does not know [`PeerRequest::ReadIndexIn`].
    term_of_old_leader: AtomicU64,
    /// See [`Gateway::catch_up`].
    caught_up: watch::Sender<bool>,
    transport: Transport<AnyNet>,
    loader: Arc<ModuleLoader>,
    key_events: KeyEvents,
    key_waiters: KeyWaiters,
    quota: Quota,
    client_encryption: EncryptionSetting,
    /// How long a request waits for a leader before it fails.
    election_wait: Duration,
    default_deadline: Duration,
    /// The address at which this node serves clients of etcd; empty if it does not.
    client_address: String,
    /// The URLs that `pgraft etcd` has in its place.
    client_urls: String,
    /// The setting `initial_cluster_token`.
    token: String,
    /// Each change of the members holds this for reading, so that a removed node still answers.
    answering: Arc<tokio::sync::RwLock<()>>,
    session: Session,
    opening: tokio::sync::Mutex<()>,
    in_flight: AtomicUsize,
    errors: AtomicU64,
    requests: Arc<Requests>,
}

/// Result of one attempt to carry out a command.
enum Attempt {
    Applied(Index, Outcome),
    /// The command was certainly not carried out.
    Refused,
    /// The command may have been carried out. It must be repeated with the same id.
    Lost,
}

impl Gateway {
    pub(crate) fn new(settings: &Settings, parts: Parts) -> Gateway {
        let shared = Shared {
            inbox: parts.inbox,
            leadership: parts.leadership,
            applied: parts.applied,
            applied_term: AtomicU64::new(0),
            lease: Mutex::default(),
            cache: OnceLock::new(),
            is_far: AtomicBool::new(false),
            term_of_old_leader: AtomicU64::new(0),
            // Without clients of etcd, nobody waits for this.
            caught_up: watch::Sender::new(settings.client_address.is_empty()),
            transport: parts.transport,
            loader: parts.loader,
            key_events: KeyEvents::default(),
            key_waiters: KeyWaiters::default(),
            quota: Quota::new(settings.quota_backend_bytes, parts.space),
            client_encryption: parts.env.client_encryption(),
            env: parts.env,
            // An election takes less than one timeout. The second one is for a split vote.
            election_wait: Duration::from_millis(settings.election_timeout_ms) * 2,
            default_deadline: Duration::from_millis(settings.request_timeout_ms),
            client_address: settings.client_address_for_others(),
            client_urls: settings.etcd.iter().map(|etcd| &*etcd.client_urls).collect(),
            token: settings.initial_cluster_token.clone(),
            answering: Arc::default(),
            session: Session::default(),
            opening: tokio::sync::Mutex::new(()),
            in_flight: AtomicUsize::new(0),
            errors: AtomicU64::new(0),
            requests: Arc::default(),
        };
        Gateway { shared: Arc::new(shared), rounds: Arc::default(), readers: parts.readers }
    }

    /// Number of requests that failed since the node started.
    pub(crate) fn errors(&self) -> u64 {
        self.shared.errors.load(Ordering::Relaxed)
    }

    /// Numbers and durations of the requests.
    pub(crate) fn requests(&self) -> Arc<Requests> {
        Arc::clone(&self.shared.requests)
    }

    pub(crate) fn readers(&self) -> &Readers {
        &self.readers
    }

    pub(crate) fn key_events(&self) -> &KeyEvents {
        &self.shared.key_events
    }

    pub(crate) fn key_waiters(&self) -> &KeyWaiters {
        &self.shared.key_waiters
    }

    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.clone()
    }

    /// Becomes true when [`Gateway::catch_up`] ends.
    pub(crate) fn caught_up(&self) -> watch::Receiver<bool> {
        self.shared.caught_up.subscribe()
    }

    /// The URL at which this node serves clients of etcd; empty if it does not.
    pub(crate) fn client_url(&self) -> String {
        let address = &self.shared.client_address;
        match self.shared.client_encryption.get().tls() {
            _ if address.is_empty() => String::new(),
            _ if !self.shared.client_urls.is_empty() => self.shared.client_urls.clone(),
            Some(_) => format!("https://{address}"),
            None => format!("http://{address}"),
        }
    }

    /// Whether connections with clients of etcd are encrypted.
    pub(crate) fn client_encryption(&self) -> &EncryptionSetting {
        &self.shared.client_encryption
    }

    pub(crate) fn loader(&self) -> &Arc<ModuleLoader> {
        &self.shared.loader
    }

    /// Sends a request to the driver and waits for the answer. `None` if the driver ends first; the
    /// outcome is then unknown.
    pub(crate) async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> DriverRequest,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        let _driver_ended = self.shared.inbox.send(DriverEvent::Request(request(reply)));
        answer.await.ok()
    }

    /// Applies a command exactly once, through the log, and returns the outcome.
    pub(crate) async fn command(
        &self,
        machine: &str,
        principal: &str,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(Index, Outcome), Failure> {
        check_size("name of the machine", machine.len(), NAME_BYTES_MAX)?;
        check_size("name of the principal", principal.len(), NAME_BYTES_MAX)?;
        check_size("command", payload.len(), PAYLOAD_BYTES_MAX)?;
        tracing::trace!("way of a write: ① gateway");
        loop {
            let id = self.request_id(deadline).await?;
            let make = |acked_below| Command::Machine {
                machine: machine.to_owned(),
                principal: principal.to_owned(),
                session: id.session,
                seq: id.seq,
                acked_below,
                payload: payload.clone(),
            };
            let mut in_doubt = false;
            let answer = self
                .until_applied(deadline, &mut in_doubt, || {
                    make(self.shared.session.acked_below(id)).encode()
                })
                .await;
            self.shared.session.end(id);
            match answer {
                Ok((_, Err(rejection))) if rejection.code == SESSION_EXPIRED => {
                    self.shared.session.expired(id.session);
                    if in_doubt {
                        return Err(unknown("the session expired while the request was retried"));
                    }
                }
                Ok((_, Err(rejection))) if rejection.code == REPLY_NOT_KEPT => {
                    let message = "the command took effect, but its reply was lost when the \
                                   leader changed or its connection broke";
                    return Err(Failure::new(FailureKind::Unknown, message)
                        .hint("Read the result. Do not repeat the command."));
                }
                answer => {
                    tracing::trace!("way of a write: ⑦ reply");
                    return answer;
                }
            }
        }
    }

    /// Returns a new request id. Opens a session if there is none, and waits while the session is
    /// full.
    async fn request_id(&self, deadline: Instant) -> Result<RequestId, Failure> {
        loop {
            let room = self.shared.session.room();
            match self.shared.session.begin() {
                Begin::Id(id) => return Ok(id),
                Begin::Full => {
                    timeout_at(deadline, room).await.map_err(|_elapsed| too_many_unanswered())?;
                    continue;
                }
                Begin::Closed => {}
            }
            let _only_one = timeout_at(deadline, self.shared.opening.lock())
                .await
                .map_err(|_elapsed| no_quorum())?;
            if self.shared.session.current().is_some() {
                continue;
            }
            let open = || Command::OpenSession.encode();
            // If this command is applied twice, the additional session is harmless: nobody uses it,
            // and it expires.
            let (_, outcome) = match self.until_applied(deadline, &mut false, open).await {
                Err(Failure { kind: FailureKind::Unknown, .. }) => return Err(no_quorum()),
                answer => answer?,
            };
            let session = outcome.ok().and_then(|reply| reply.try_into().ok());
            let session = session.map_or(0, u64::from_le_bytes);
            if session == 0 {
                let message = "the cluster did not open a session";
                return Err(Failure::new(FailureKind::Internal, message));
            }
            self.shared.session.opened(session);
        }
    }

    /// Repeats attempts until one is answered, the deadline passes, or there is no leader for too
    /// long.
    async fn until_applied(
        &self,
        deadline: Instant,
        in_doubt: &mut bool,
        command: impl Fn() -> Bytes,
    ) -> Result<(Index, Outcome), Failure> {
        loop {
            let leader = match self.leader(deadline).await {
                Ok(leader) => leader,
                Err(_) if *in_doubt => return Err(unknown("the leader was lost")),
                Err(failure) => return Err(failure),
            };
            match self.attempt(leader, command(), deadline).await {
                Attempt::Applied(index, outcome) => return Ok((index, outcome)),
                Attempt::Refused => {}
                Attempt::Lost => *in_doubt = true,
            }
            if Instant::now() >= deadline {
                return Err(if *in_doubt { unknown("no answer in time") } else { no_quorum() });
            }
            self.pause(leader, deadline).await;
        }
    }

    async fn attempt(&self, leader: Leadership, command: Bytes, deadline: Instant) -> Attempt {
        let mut changes = self.shared.leadership.clone();
        let changed = changes.wait_for(|now| now.leader != leader.leader || now.closed);
        let answer = async {
            if leader.own {
                self.propose(command).await
            } else {
                self.forward(leader, command, deadline).await
            }
        };
        tokio::select! {
            biased;
            attempt = answer => attempt,
            // The next leader may still commit the entry. Repeating the command with the same id is
            // safe.
            _ = changed => Attempt::Lost,
            () = sleep_until(deadline) => Attempt::Lost,
        }
    }

    async fn propose(&self, command: Bytes) -> Attempt {
        match self.ask(|reply| DriverRequest::Propose { command, reply }).await {
            Some(Ok((index, outcome))) => Attempt::Applied(index, outcome),
            Some(Err(_refusal)) => Attempt::Refused,
            None => Attempt::Lost,
        }
    }

    async fn forward(&self, leader: Leadership, command: Bytes, deadline: Instant) -> Attempt {
        let to = leader.leader.expect("a leader that is not this node has an id");
        match self.call(to, &PeerRequest::Propose(command), deadline).await {
            Ok(PeerReply::Applied(index, outcome)) => Attempt::Applied(index, outcome),
            Ok(_) | Err(RpcError::NotSent) => Attempt::Refused,
            Err(_) => Attempt::Lost,
        }
    }

    /// Sends a request to another node.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        request: &PeerRequest,
        until: Instant,
    ) -> Result<PeerReply, RpcError> {
        let left = until.saturating_duration_since(Instant::now());
        let body = self.shared.transport.rpc(to, request.encode(), left).await?;
        PeerReply::decode(&body).map_err(|_| RpcError::Lost)
    }

    /// Waits for a leader, at most until the deadline and for at most `election_wait`.
    async fn leader(&self, deadline: Instant) -> Result<Leadership, Failure> {
        let mut leadership = self.shared.leadership.clone();
        let until = deadline.min(Instant::now() + self.shared.election_wait);
        let known = leadership.wait_for(|now| now.leader.is_some() || now.closed);
        match timeout_at(until, known).await {
            Ok(Ok(now)) if !now.closed => Ok(*now),
            Ok(_) => Err(stopping()),
            Err(_elapsed) => Err(Failure::new(FailureKind::NoLeader, "no leader is known")
                .hint(self.unreachable_members())),
        }
    }

    /// A hint that names the members to which this node has no connection.
    fn unreachable_members(&self) -> String {
        let peers = self.shared.transport.status().into_iter().filter(|peer| !peer.connected);
        let peers: Vec<String> = peers.map(|peer| peer.node.to_string()).collect();
        let rule = "A majority of the members must be running and connected.";
        match peers.is_empty() {
            true => rule.to_owned(),
            false => format!("{rule} This node cannot reach the members {}.", peers.join(", ")),
        }
    }

    /// Waits until the leadership changes, or for a short time.
    async fn pause(&self, seen: Leadership, deadline: Instant) {
        let mut leadership = self.shared.leadership.clone();
        let until = deadline.min(Instant::now() + Duration::from_millis(RETRY_MS));
        let changed = leadership.wait_for(|now| *now != seen);
        let _either = timeout_at(until, changed).await;
    }
}

/// Returns the answer of a reader, or an error if the deadline passes first.
pub(crate) async fn in_time<T>(
    deadline: Instant,
    answer: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    timeout_at(deadline, answer).await.unwrap_or_else(|_elapsed| {
        let message = "the query did not end before its deadline";
        Err(Failure::new(FailureKind::TimedOut, message)
            .hint("Send a smaller request, or allow more time."))
    })
}

fn check_size(what: &str, bytes: usize, max: usize) -> Result<(), Failure> {
    if bytes <= max {
        return Ok(());
    }
    let message = format!("{what} is {bytes} bytes long, at most {max} are allowed");
    Err(Failure::new(FailureKind::TooLarge, message))
}

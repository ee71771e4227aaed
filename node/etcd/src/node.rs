//! The interface between the API and the node.

use pgraft_membership::Member;
use tokio::sync::mpsc;

/// A pgraft node, as the API sees it.
#[tonic::async_trait]
pub trait Node: Send + Sync + 'static {
    /// Writes a command for a state machine to the log and returns its outcome. The command takes
    /// effect at most once.
    async fn command(
        &self,
        machine: &str,
        user: &str,
        payload: Vec<u8>,
    ) -> Result<Outcome, Failure>;

    /// Runs a query of a state machine. A stale query reads this node's state, which may be out of
    /// date, and needs no leader.
    async fn query(
        &self,
        machine: &str,
        user: &str,
        payload: Vec<u8>,
        stale: bool,
    ) -> Result<Outcome, Failure>;

    /// Carries out a command that changes nothing, like a query.
    async fn evaluate(
        &self,
        machine: &str,
        user: &str,
        payload: Vec<u8>,
        stale: bool,
    ) -> Result<Outcome, Failure>;

    /// Installs a built-in state machine that a new cluster does not have.
    async fn install(&self, machine: &str, config: Vec<u8>) -> Result<Outcome, Failure>;

    /// Waits until this node has applied an entry above this index, and returns the applied index.
    /// `None`: the node has ended.
    async fn applied_above(&self, index: u64) -> Option<u64>;

    /// The encoded events of the state machine `kv` since the last call. `None` if the node does
    /// not have all of them; a later query then sees the missing changes.
    fn take_key_events(&self) -> Option<Vec<Vec<u8>>>;

    /// Waits until there has been no leader for so long that an election should have ended.
    async fn leader_lost(&self);

    /// The node's identity, and the leader that it knows.
    fn view(&self) -> View;

    /// Whether the connections between nodes are encrypted.
    fn are_peers_encrypted(&self) -> bool {
        false
    }

    /// The time in milliseconds since 1970.
    fn unix_ms(&self) -> u64;

    /// The time in milliseconds since the computer started. It goes on while the computer sleeps.
    fn boottime_ms(&self) -> u64;

    /// The sizes and log positions for `Status`.
    async fn report(&self) -> Result<Report, Failure>;

    /// The member that has activated the alarm NOSPACE; `None` while it is not active.
    async fn alarm(&self) -> Result<Option<u64>, Failure>;

    /// Activates the alarm NOSPACE for a member, or ends it.
    async fn set_alarm(&self, member: Option<u64>) -> Result<(), Failure>;

    /// The members, including removed ones, and the URLs at which each member serves this API,
    /// separated by commas, as far as this node knows them.
    async fn members(&self, stale: bool) -> Result<Vec<(Member, Option<String>)>, Failure>;

    /// Transfers leadership to a member.
    async fn transfer(&self, to: u64) -> Result<(), Failure>;

    /// Opens a snapshot of this node's state.
    async fn snapshot(&self) -> Result<Chunks, Failure>;
}

/// The result of a command or query: the reply, or the state machine's refusal.
pub type Outcome = Result<Vec<u8>, Refused>;

/// The chunks of a snapshot. `Ok(None)` is the end.
pub type Chunks = mpsc::Receiver<Result<Option<Vec<u8>>, String>>;

/// A state machine, or the host of the state machines, refused a request. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The code; docs/FORMATS.md lists them. Codes below 100 are from the host.
    pub code: u32,
    /// The reason.
    pub message: String,
}

/// The node's identity, and the leader that it knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// Id of the cluster.
    pub cluster: u64,
    /// Id of this node.
    pub member: u64,
    /// The Raft term.
    pub term: u64,
    /// Id of the leader; 0 if there is none.
    pub leader: u64,
}

/// Sizes and log positions of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Highest index known to be committed.
    pub committed: u64,
    /// Highest applied index.
    pub applied: u64,
    /// Size of the node's files, in bytes.
    pub file_bytes: u64,
    /// The part of it that contains data, in bytes.
    pub used_bytes: u64,
    /// The quota for `used_bytes`; 0 if there is none.
    pub quota_bytes: u64,
}

/// The node did not carry out a request, or does not know whether it did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Decides the gRPC status that clients get.
    pub kind: FailureKind,
    /// A message for people.
    pub message: String,
}

/// Kinds of failure, as far as clients distinguish them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// There is no leader. Nothing was changed.
    NoLeader,
    /// The cluster did not answer in time. A write may still take effect.
    TimedOut,
    /// The node is starting, stopping, or has failed. Nothing was changed.
    Unavailable,
    /// Too many requests are waiting. Nothing was changed.
    Busy,
    /// The request is not allowed.
    Refused,
}

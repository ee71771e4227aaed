//! Checks every received message before it reaches raft-rs, which panics on some malformed messages
//! and accepts other malformed messages as valid.
//!
//! This stops damaged and impossible messages. It does not protect against a malicious member: the
//! transport has authenticated the sender, and its statements about votes and logs are believed.

use crate::conf::codec;
use crate::limits::{
    CONTEXT_BYTES_MAX, ENTRY_BYTES_MAX, MESSAGE_BYTES_MAX, NUMBER_MAX, TERM_JUMP_MAX,
};
use crate::{EntryKind, Index, Message, MessageKind, NodeId, Role, Term};

/// Context of a vote request that a leadership transfer caused; `CAMPAIGN_TRANSFER` in raft-rs.
const TRANSFER_MARK: &[u8] = b"CampaignTransfer";

/// The state of the replica that the checks need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaState {
    pub(crate) id: NodeId,
    pub(crate) term: Term,
    pub(crate) role: Role,
    pub(crate) leader: Option<NodeId>,
    pub(crate) last: Index,
    /// A write to raft.db is not durable yet.
    pub(crate) is_writing: bool,
    /// A received snapshot is not durable yet.
    pub(crate) is_installing: bool,
    /// Too much data waits to be written or applied.
    pub(crate) is_overloaded: bool,
}

/// Why a message was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DropReason {
    /// The message is for another node, or its sender is this node.
    #[error("it is not addressed to this node")]
    Address,
    /// A term or index is zero where it must not be, or too large.
    #[error("a term or an index in it is out of range")]
    Number,
    /// The entries have gaps, decreasing terms, or an invalid size or content.
    #[error("its entries are malformed")]
    Entries,
    /// The snapshot is missing, unexpected, or has an invalid configuration.
    #[error("its snapshot is malformed")]
    Snapshot,
    /// A field is set that this kind of message does not use.
    #[error("it has a field that its kind does not have")]
    Field,
    /// The message comes from a leader, but another node is the leader of this term.
    #[error("another node leads its term")]
    SecondLeader,
    /// Only the current leader may ask this node to start an election.
    #[error("only the leader may hand over leadership")]
    NotOurLeader,
    /// This node is asked to start an election while it installs a snapshot.
    #[error("this node is installing a snapshot and cannot take over")]
    Installing,
    /// A response to a vote request that this node has not sent yet.
    #[error("it responds to a vote request that this node has not sent")]
    NotAsked,
    /// The message acknowledges entries after the end of the leader's log.
    #[error("it acknowledges entries that are not in this leader's log")]
    NotSent,
    /// This node receives entries faster than it writes or applies them.
    #[error("this node receives entries faster than it can write or apply them")]
    Overloaded,
    /// The message has an uncommitted entry where this node has committed another one.
    #[error("this node has committed other entries")]
    Conflict,
}

/// The result of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckResult {
    Pass,
    Drop(DropReason),
    /// The leader knows that this node had more entries than it has now: its log was lost or
    /// replaced by an older copy.
    LogLost {
        commit: Index,
    },
    /// The leader has committed another entry than this node; see `history.rs`.
    OtherHistory {
        index: Index,
    },
}

/// Checks `message`.
pub(crate) fn check_message(message: &Message, replica: &ReplicaState) -> CheckResult {
    let checks = [addresses, numbers, fields, entries, snapshot, roles];
    for check in checks {
        if let Err(reason) = check(message, replica) {
            return CheckResult::Drop(reason);
        }
    }
    let is_current = message.term >= replica.term;
    if message.kind == MessageKind::Heartbeat && is_current && message.commit > replica.last {
        return CheckResult::LogLost { commit: message.commit };
    }
    CheckResult::Pass
}

fn require(holds: bool, otherwise: DropReason) -> Result<(), DropReason> {
    if holds { Ok(()) } else { Err(otherwise) }
}

fn addresses(message: &Message, replica: &ReplicaState) -> Result<(), DropReason> {
    require(message.to == replica.id && message.from != replica.id, DropReason::Address)
}

fn numbers(message: &Message, replica: &ReplicaState) -> Result<(), DropReason> {
    let Message { term, log_term, index, commit, commit_term, request_snapshot, .. } = message;
    require(term.0 > 0 && term.0 <= NUMBER_MAX, DropReason::Number)?;
    require(term.0 <= replica.term.0.saturating_add(TERM_JUMP_MAX), DropReason::Number)?;
    require(log_term.0 <= NUMBER_MAX && commit_term.0 <= NUMBER_MAX, DropReason::Number)?;
    let indexes = [index, commit, request_snapshot, &message.reject_hint];
    require(indexes.iter().all(|index| index.0 <= NUMBER_MAX), DropReason::Number)?;
    // raft-rs returns term 0 for every index after the end of its log. An append with log term 0
    // and such an index would seem to match.
    let is_anchored = (log_term.0 == 0) == (index.0 == 0);
    require(is_anchored || message.kind != MessageKind::Append, DropReason::Number)
}

fn fields(message: &Message, _: &ReplicaState) -> Result<(), DropReason> {
    let kind = message.kind;
    let may_have_context = match kind {
        MessageKind::Heartbeat | MessageKind::HeartbeatResponse => {
            message.context.len() <= CONTEXT_BYTES_MAX
        }
        MessageKind::Vote => message.context.is_empty() || message.context == TRANSFER_MARK,
        _ => message.context.is_empty(),
    };
    require(may_have_context, DropReason::Field)?;
    require(message.entries.is_empty() || kind == MessageKind::Append, DropReason::Field)?;
    // Followers never request snapshots, and all nodes have the same priority.
    require(message.request_snapshot == Index::ZERO && message.priority == 0, DropReason::Field)?;
    let is_answer = matches!(
        kind,
        MessageKind::AppendResponse | MessageKind::VoteResponse | MessageKind::PreVoteResponse
    );
    require(!message.reject || is_answer, DropReason::Field)
}

fn entries(message: &Message, _: &ReplicaState) -> Result<(), DropReason> {
    let mut before = (message.index, message.log_term);
    let mut bytes = 0usize;
    for entry in &message.entries {
        require(entry.index.0 == before.0.0 + 1, DropReason::Entries)?;
        let is_rising = entry.term >= before.1 && entry.term <= message.term;
        require(is_rising && entry.term.0 > 0, DropReason::Entries)?;
        require(entry.data.len() <= ENTRY_BYTES_MAX, DropReason::Entries)?;
        let is_readable = entry.kind == EntryKind::Normal || codec::decode(&entry.data).is_some();
        require(is_readable, DropReason::Entries)?;
        bytes += entry.data.len();
        before = (entry.index, entry.term);
    }
    require(bytes <= MESSAGE_BYTES_MAX, DropReason::Entries)
}

fn snapshot(message: &Message, _: &ReplicaState) -> Result<(), DropReason> {
    let is_snapshot = message.kind == MessageKind::Snapshot;
    require(message.snapshot.is_some() == is_snapshot, DropReason::Snapshot)?;
    let Some(meta) = &message.snapshot else { return Ok(()) };
    let is_in_range = meta.index.0 > 0 && meta.index.0 <= NUMBER_MAX && meta.term.0 > 0;
    require(is_in_range && meta.term <= message.term, DropReason::Snapshot)?;
    require(meta.conf.is_valid(), DropReason::Snapshot)
}

fn roles(message: &Message, replica: &ReplicaState) -> Result<(), DropReason> {
    let is_candidate = matches!(replica.role, Role::PreCandidate | Role::Candidate);
    let is_same_term = message.term == replica.term;
    match message.kind {
        MessageKind::Append | MessageKind::Snapshot | MessageKind::Heartbeat => {
            let other = is_same_term && replica.leader.is_some_and(|leader| leader != message.from);
            require(!other, DropReason::SecondLeader)?;
            let grows = message.kind == MessageKind::Append && !message.entries.is_empty();
            require(!(grows && replica.is_overloaded), DropReason::Overloaded)
        }
        MessageKind::TimeoutNow => {
            let ours = is_same_term && replica.leader == Some(message.from);
            require(ours && replica.role == Role::Follower, DropReason::NotOurLeader)?;
            require(!replica.is_installing, DropReason::Installing)
        }
        // This node sends vote requests only after its own vote is durable. An earlier response
        // belongs to a previous run of this node or is forged. raft-rs would panic if the node won
        // the election while its log is not durable.
        MessageKind::VoteResponse | MessageKind::PreVoteResponse => {
            require(!(is_candidate && replica.is_writing), DropReason::NotAsked)
        }
        MessageKind::AppendResponse => {
            let leads = replica.role == Role::Leader && is_same_term;
            require(!leads || message.reject || message.index <= replica.last, DropReason::NotSent)
        }
        MessageKind::Vote | MessageKind::PreVote | MessageKind::HeartbeatResponse => Ok(()),
    }
}

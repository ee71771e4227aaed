//! Messages between modelled nodes.

use std::fmt;

use pgraft_replica::{Message, MessageKind, NodeId};

use super::disk::Machine;
use super::fingerprint::{Fingerprint, Key};

/// A message in flight, or the confirmation that a snapshot arrived.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Item {
    /// A Raft message. A snapshot message also carries the data of the snapshot in `machine`.
    Message { message: Box<Message>, machine: Option<Machine> },
    /// Tells the leader that node `to` received its snapshot.
    Delivered { leader: NodeId, to: NodeId },
}

impl Item {
    pub(super) fn plain(message: Message) -> Item {
        Item::Message { message: Box::new(message), machine: None }
    }

    /// The receiver of this item.
    pub(super) fn to(&self) -> NodeId {
        match self {
            Item::Message { message, .. } => message.to,
            Item::Delivered { leader, .. } => *leader,
        }
    }

    /// Whether this item can no longer have an effect on a node whose durable term is `term`.
    /// A replica ignores messages of an older term, except for snapshots, which it can install, and
    /// the kinds that raft-rs answers. A durable term never decreases.
    pub(super) fn is_obsolete(&self, term: u64) -> bool {
        let Item::Message { message, .. } = self else { return false };
        let has_effect = matches!(
            message.kind,
            MessageKind::Append
                | MessageKind::Heartbeat
                | MessageKind::PreVote
                | MessageKind::Snapshot
        );
        !has_effect && message.term.0 < term
    }

    pub(super) fn key(&self) -> Key {
        match self {
            Item::Message { message, machine } => {
                let mut hash = Fingerprint::new(2);
                message.canonical(&mut |_, number| hash.add(number));
                if let Some(machine) = machine {
                    machine.hash_into(&mut hash);
                }
                hash.key()
            }
            Item::Delivered { leader, to } => {
                let mut hash = Fingerprint::new(3);
                hash.add(leader.get());
                hash.add(to.get());
                hash.key()
            }
        }
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = match self {
            Item::Message { message, .. } => message,
            Item::Delivered { leader, to } => {
                return write!(f, "word to n{leader} that n{to} has the snapshot");
            }
        };
        let Message { kind, from, to, term, log_term, index, commit, .. } = &**message;
        write!(f, "{kind:?} n{from}->n{to} term {term}")?;
        let no = if message.reject { " no" } else { "" };
        match kind {
            MessageKind::Append => {
                let until = message.entries.last().map_or(*index, |entry| entry.index);
                write!(f, " after {index}@{log_term} until {until} commit {commit}")
            }
            MessageKind::AppendResponse => write!(f, "{no} {index}"),
            MessageKind::Vote | MessageKind::PreVote => write!(f, " log {index}@{log_term}"),
            MessageKind::Snapshot => {
                write!(f, " {}", message.snapshot.as_ref().map_or(0, |meta| meta.index.0))
            }
            MessageKind::Heartbeat | MessageKind::HeartbeatResponse => {
                let read = if message.context.is_empty() { "" } else { " with a read" };
                write!(f, " commit {commit}{read}")
            }
            _ => write!(f, "{no}"),
        }
    }
}

//! The writes to raft.db that are not confirmed yet, and the messages that wait for them. A vote or
//! an acknowledgement must not be sent before the state that it refers to is durable (Raft thesis,
//! section 3.8).

use std::collections::VecDeque;

use crate::canonical::CanonicalWriter;
use crate::{Index, Message};

/// A [`crate::Persist`] that the driver has not confirmed.
#[derive(Debug)]
pub(crate) struct Write {
    /// The [`crate::Persist::number`].
    pub(crate) number: u64,
    /// Number of the newest raft-rs `Ready` that is complete once this write is durable.
    pub(crate) last_ready: u64,
    /// Total data size of its entries.
    pub(crate) bytes: usize,
    /// Whether it contains a new term or vote.
    pub(crate) has_vote: bool,
    /// The index of the snapshot that it installs, if any.
    pub(crate) snapshot: Option<Index>,
    /// Messages to send when the write is durable.
    pub(crate) messages: Vec<Message>,
}

/// The unconfirmed writes, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    queue: VecDeque<Write>,
    bytes: usize,
    votes: usize,
    snapshots: usize,
}

impl Writes {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Total data size of the unconfirmed writes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a new term or vote is not durable yet. No message may be sent until it is durable.
    pub(crate) fn has_vote(&self) -> bool {
        self.votes > 0
    }

    /// Whether a snapshot is being installed.
    pub(crate) fn has_snapshot(&self) -> bool {
        self.snapshots > 0
    }

    pub(crate) fn push(&mut self, write: Write) {
        let last = self.queue.back().map_or(0, |last| last.last_ready);
        assert!(last < write.number, "write {} after ready {last}", write.number);
        self.bytes += write.bytes;
        self.votes += usize::from(write.has_vote);
        self.snapshots += usize::from(write.snapshot.is_some());
        self.queue.push_back(write);
    }

    /// The newest write. Later messages are attached to it so that they keep their order.
    pub(crate) fn last_mut(&mut self) -> Option<&mut Write> {
        self.queue.back_mut()
    }

    /// Removes and returns the oldest write if its number is at most `number`.
    pub(crate) fn pop_up_to(&mut self, number: u64) -> Option<Write> {
        if self.queue.front().is_none_or(|write| write.number > number) {
            return None;
        }
        let write = self.queue.pop_front().expect("the queue is not empty");
        self.bytes -= write.bytes;
        self.votes -= usize::from(write.has_vote);
        self.snapshots -= usize::from(write.snapshot.is_some());
        Some(write)
    }

    /// Omits the numbers of the writes, because only their order matters.
    pub(crate) fn canonical(&self, out: &mut CanonicalWriter<'_>) {
        out.count("writes", self.queue.len());
        for write in &self.queue {
            out.count("writes", write.bytes);
            out.flag("writes", write.has_vote);
            out.number("writes", write.snapshot.map_or(0, |index| index.0 + 1));
            out.messages("held messages", write.messages.iter());
        }
    }
}

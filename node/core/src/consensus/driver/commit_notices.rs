//! Avoids messages that only tell a follower the new commit index.
//!
//! When a majority has stored an entry, raft-rs sends each follower a *notice*: an append without
//! entries. The append with the next entry contains the commit index, too. So the leader holds a
//! notice back, and drops it if that append is sent first.
//!
//! The leader holds a notice until it has applied the entry, but at most for [`WAIT_MAX`]. If one
//! of its own clients writes without a pause, it waits [`NEXT_COMMAND_WITHIN`] longer.

use pgraft_replica::{Message, MessageKind};
use tokio::time::{Duration, Instant};

use super::batch::WAIT_MAX;

/// A command that comes this soon after the previous reply is probably followed by another one.
const NEXT_COMMAND_WITHIN: Duration = Duration::from_millis(1);

/// The delayed notices, at most one for each follower.
#[derive(Debug)]
pub(super) struct CommitNotices {
    delayed: Vec<Message>,
    delay_until: Instant,
    /// When the applier last finished an entry.
    applied_at: Option<Instant>,
    expects_next_command: bool,
}

impl CommitNotices {
    pub(super) fn new(now: Instant) -> CommitNotices {
        let delayed = Vec::new();
        CommitNotices { delayed, delay_until: now, applied_at: None, expects_next_command: false }
    }

    /// Call this when commands are proposed. `is_forwarded` says that a follower has sent one of
    /// them. The client of that follower may read there next, so the notice must not wait longer.
    pub(super) fn on_proposed(&mut self, now: Instant, is_forwarded: bool) {
        let came_soon = self.applied_at.is_some_and(|at| now <= at + NEXT_COMMAND_WITHIN);
        self.expects_next_command = came_soon && !is_forwarded;
        self.delay_until = now + WAIT_MAX;
    }

    pub(super) fn on_applied(&mut self, now: Instant) {
        self.applied_at = Some(now);
        let is_expected = std::mem::take(&mut self.expects_next_command);
        self.delay_until = if is_expected { now + NEXT_COMMAND_WITHIN } else { now };
    }

    /// Returns the message, unless it is a notice that is delayed.
    pub(super) fn filter(&mut self, message: Message, now: Instant) -> Option<Message> {
        if message.kind != MessageKind::Append {
            return Some(message);
        }
        self.delayed.retain(|older| older.to != message.to);
        if !message.entries.is_empty() || now >= self.delay_until {
            return Some(message);
        }
        self.delayed.push(message);
        None
    }

    /// When the delayed notices must be sent; `None` if there are none.
    pub(super) fn due_at(&self) -> Option<Instant> {
        (!self.delayed.is_empty()).then_some(self.delay_until)
    }

    /// Returns the delayed notices.
    pub(super) fn take(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.delayed)
    }
}

#[cfg(test)]
mod tests {
    use pgraft_replica::{Entry, EntryKind, Index, NodeId, Term};

    use super::*;

    fn notice(to: u64) -> Message {
        let id = |id| NodeId::new(id).unwrap();
        Message::new(MessageKind::Append, id(1), id(to), Term(1))
    }

    #[test]
    fn an_append_with_entries_replaces_the_notice_to_the_same_follower() {
        let now = Instant::now();
        let mut notices = CommitNotices::new(now);
        assert_eq!(notices.filter(notice(2), now), Some(notice(2)));
        notices.on_proposed(now, false);
        assert_eq!(notices.filter(notice(2), now), None);
        assert_eq!(notices.filter(notice(3), now), None);
        assert_eq!(notices.due_at(), Some(now + WAIT_MAX));
        let (kind, data) = (EntryKind::Normal, bytes::Bytes::new());
        let entries = vec![Entry { index: Index(1), term: Term(1), kind, data }];
        assert!(notices.filter(Message { entries, ..notice(2) }, now).is_some());
        assert_eq!(notices.take(), [notice(3)]);
        assert_eq!(notices.due_at(), None);
    }

    #[test]
    fn a_notice_waits_for_the_next_command_only_if_the_last_one_came_soon() {
        let mut now = Instant::now();
        let mut notices = CommitNotices::new(now);
        let mut delay_after_reply = |pause, is_forwarded| {
            now += pause;
            notices.on_proposed(now, is_forwarded);
            assert_eq!(notices.filter(notice(2), now), None);
            notices.on_applied(now);
            notices.due_at().unwrap() - now
        };
        assert_eq!(delay_after_reply(Duration::ZERO, false), Duration::ZERO);
        assert_eq!(delay_after_reply(NEXT_COMMAND_WITHIN, false), NEXT_COMMAND_WITHIN);
        assert_eq!(delay_after_reply(NEXT_COMMAND_WITHIN, true), Duration::ZERO);
        assert_eq!(delay_after_reply(NEXT_COMMAND_WITHIN * 2, false), Duration::ZERO);
    }
}

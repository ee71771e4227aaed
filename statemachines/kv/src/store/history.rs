//! Queries about the whole store: the changes since a revision, and statistics.

use pgraft_sdk::{Rows, scan, storage, successor};

use super::range::Span;
use super::{Store, compacted, compaction_progress, pair, readable};
use crate::api::{Event, EventKind, HistoryReply, HistoryRequest, Status};
use crate::bulk::Part;
use crate::limits::{
    EVENT_HEADER_BYTES_MAX, HISTORY_BYTES_MAX, HISTORY_BYTES_SOFT_MAX, HISTORY_CHANGES_MAX,
    HISTORY_EVENTS_MAX,
};
use crate::rejection::Rejection;
use crate::rows::{CHANGE, CURRENT, Change, ChangeId, Current, LEASE};

/// Maximum size of one page of changes, in rows and bytes.
const PAGE_ROWS_MAX: u32 = 256;
const PAGE_BYTES_MAX: u32 = 256 << 10;

impl Store<'_> {
    /// Returns the changes of a range of keys, starting at a revision. A revision is never split
    /// between two replies.
    pub(crate) fn history(&mut self, request: &HistoryRequest) -> Result<HistoryReply, Rejection> {
        let now = self.revision();
        let start = u64::try_from(request.start_revision).unwrap_or(0);
        let start = if start == 0 { now + 1 } else { start };
        if start < compacted() {
            return Err(Rejection::Compacted);
        }
        let span = Span::new(&request.key, &request.range_end);
        let mut reply = HistoryReply { revision: now as i64, ..HistoryReply::default() };
        let (mut changes_read, mut bytes, mut main_before) = (0, 0, 0);
        let mut from = ChangeId::first_of(start).row().to_vec();
        loop {
            let page =
                storage::scan(&from, &[CHANGE + 1], PAGE_ROWS_MAX, PAGE_BYTES_MAX, false, false);
            for (row, change) in Rows::new(&page.rows) {
                let id = ChangeId::of_row(row);
                let full = reply.events.len() >= HISTORY_EVENTS_MAX
                    || bytes >= HISTORY_BYTES_SOFT_MAX
                    || changes_read >= HISTORY_CHANGES_MAX;
                if full && id.main != main_before {
                    reply.next_revision = id.main as i64;
                    return Ok(reply);
                }
                let change = Change::decode(change);
                changes_read += 1;
                if span.contains(change.key) {
                    bytes += change.key.len() + change.value.len();
                    reply.events.push(event(id, &change));
                }
                if bytes + reply.events.len() * EVENT_HEADER_BYTES_MAX > HISTORY_BYTES_MAX {
                    if id.main == start {
                        return Err(Rejection::RevisionTooLarge);
                    }
                    reply.next_revision = id.main as i64;
                    reply.events.retain(|event| event.kv.mod_revision < id.main as i64);
                    return Ok(reply);
                }
                main_before = id.main;
                from = successor(row);
            }
            if !page.more {
                reply.next_revision = (now + 1).max(start) as i64;
                return Ok(reply);
            }
        }
    }

    /// Returns the changes of the first revision of a request, from the change `from` on.
    pub(crate) fn part(&mut self, request: &HistoryRequest, from: u32) -> Result<Part, Rejection> {
        let main = readable(request.start_revision, self.revision())?;
        let span = Span::new(&request.key, &request.range_end);
        let (mut part, mut bytes) =
            (Part { revision: self.header(), events: Vec::new(), next: 0 }, 0);
        let (first, end) = (ChangeId { main, sub: from }, ChangeId::first_of(main + 1));
        for (row, change) in scan(&first.row(), &end.row()) {
            let (id, change) = (ChangeId::of_row(&row), Change::decode(&change));
            if bytes >= HISTORY_BYTES_SOFT_MAX {
                part.next = id.sub;
                break;
            }
            if span.contains(change.key) {
                bytes += change.key.len() + change.value.len() + EVENT_HEADER_BYTES_MAX;
                part.events.push(event(id, &change));
            }
        }
        Ok(part)
    }

    /// Returns statistics about the store. Reads every key.
    pub(crate) fn status(&mut self) -> Status {
        let compaction = compaction_progress();
        let mut status = Status {
            revision: self.header(),
            compact_revision: compaction.map_or(0, |compaction| compaction.revision as i64),
            compacting: compaction.is_some_and(|compaction| compaction.resume_at_ms.is_some()),
            changes: storage::count(&[CHANGE], &[CHANGE + 1], u32::MAX).into(),
            leases: storage::count(&[LEASE], &[LEASE + 1], u32::MAX).into(),
            ..Status::default()
        };
        for (_, row) in scan(&[CURRENT], &[CURRENT + 1]) {
            let exists = Current::decode(&row).exists();
            *(if exists { &mut status.keys } else { &mut status.tombstones }) += 1;
        }
        status
    }
}

fn event(id: ChangeId, change: &Change<'_>) -> Event {
    let kind = if change.exists() { EventKind::Put } else { EventKind::Delete };
    let prev = change.prev.filter(|_| change.prev_exists);
    Event {
        kind,
        kv: pair(id.main, change),
        prev_revision: prev.map_or(0, |prev| prev.main as i64),
    }
}

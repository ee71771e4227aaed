//! Checks what clients received from etcd's service `Watch`. These are the guarantees of etcd, with
//! the names that its own tests use:
//!
//! - ordered, unique, reliable: changes arrive in the order of their revisions, once, without a gap
//! - atomic: all changes of a revision are in one response, unless the client allows fragments
//! - resumable: a watcher gets every change from its start revision on, and none before
//! - bookmarkable: a notification of progress comes after all changes up to its revision
//! - filterable: a watcher gets only the changes that it asked for
//! - previous pair and creation: the revisions and the previous pair in a change are right

use std::collections::BTreeMap;

use pgraft_etcd::proto::etcdserverpb::watch_create_request::FilterType;
use pgraft_etcd::proto::etcdserverpb::watch_request::RequestUnion;
use pgraft_etcd::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use pgraft_etcd::proto::mvccpb;
use pgraft_judge::Verdict;
use pgraft_judge::history::{EventKind, HistoryEvent, Message};
use pgraft_kv as kv;
use prost::Message as _;

use super::changes::Changes;

/// The id with which a node answers a request for progress.
const ALL_WATCHERS: i64 = -1;

/// What the checker has seen of one stream.
#[derive(Default)]
struct Stream {
    /// Requests for watchers that the node has not answered.
    requested: Vec<WatchCreateRequest>,
    watchers: BTreeMap<i64, Watcher>,
}

struct Watcher {
    request: WatchCreateRequest,
    /// The first revision that the watcher can receive.
    start: i64,
    /// The number of the next change that it may receive.
    next: usize,
    /// Every change up to this revision was received.
    received: i64,
}

/// Numbers for the verdict.
#[derive(Default)]
struct Counts {
    streams: usize,
    watchers: usize,
    changes: usize,
    bookmarks: usize,
}

/// Compares all received messages with the changes of the store. `None`: there are no messages.
pub(in crate::judging) fn check(events: &[HistoryEvent], changes: &Changes) -> Option<Verdict> {
    let mut streams: BTreeMap<u64, Stream> = BTreeMap::new();
    let mut counts = Counts::default();
    for event in events {
        let EventKind::Message(message) = &event.kind else { continue };
        let stream = streams.entry(message.stream).or_default();
        if let Err(says) = stream.add(message, changes, &mut counts) {
            let (number, node, at_us) = (message.stream, message.node, event.at_us);
            let received = format!("received at {at_us} us from n{node}: {}", shown(message));
            let says = format!("stream {number}: {says}");
            return Some(Verdict::fail(says, Vec::new()).with_window(vec![received]));
        }
    }
    counts.streams = streams.len();
    let Counts { streams, watchers, changes, bookmarks } = counts;
    (streams > 0).then(|| match (changes, bookmarks) {
        (0, _) | (_, 0) => Verdict::unknown("no watcher received a change and its progress"),
        _ => Verdict::pass(format!(
            "{watchers} watchers on {streams} streams received {changes} changes and {bookmarks} \
             notifications of progress"
        )),
    })
}

fn shown(message: &Message) -> String {
    match WatchResponse::decode(&message.payload[..]) {
        Ok(response) => format!("{response:?}").chars().take(600).collect(),
        Err(error) => error.to_string(),
    }
}

impl Stream {
    /// Returns the violated guarantee.
    fn add(
        &mut self,
        message: &Message,
        changes: &Changes,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let wrong = |error: prost::DecodeError| error.to_string();
        if message.sent {
            let request = WatchRequest::decode(&message.payload[..]).map_err(wrong)?;
            if let Some(RequestUnion::CreateRequest(request)) = request.request_union {
                self.requested.push(request);
            }
            return Ok(());
        }
        let response = WatchResponse::decode(&message.payload[..]).map_err(wrong)?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let id = response.watch_id;
        if response.created {
            counts.watchers += 1;
            return self.create(&response, revision, changes);
        }
        if response.canceled {
            let watcher = self.watchers.remove(&id);
            let watcher = watcher.ok_or_else(|| format!("watcher {id} ended twice"))?;
            return watcher.end(&response, changes);
        }
        if response.events.is_empty() {
            counts.bookmarks += 1;
            let all = self.watchers.iter_mut();
            let mut addressed = all.filter(|(own, _)| id == ALL_WATCHERS || **own == id);
            return addressed.try_for_each(|(_, watcher)| watcher.bookmark(revision, changes));
        }
        counts.changes += response.events.len();
        let watcher = self.watchers.get_mut(&id);
        let watcher = watcher.ok_or_else(|| format!("watcher {id} does not exist"))?;
        watcher.receive(&response, revision, changes)
    }

    fn create(
        &mut self,
        response: &WatchResponse,
        revision: i64,
        changes: &Changes,
    ) -> Result<(), String> {
        if response.canceled {
            return Err(format!("a watcher was refused: {}", response.cancel_reason));
        }
        if self.requested.is_empty() {
            return Err("the node created a watcher that nobody requested".to_owned());
        }
        let request = self.requested.remove(0);
        let start = match request.start_revision {
            0 => revision + 1,
            start => start,
        };
        let next = changes.from(start);
        let watcher = Watcher { request, start, next, received: start - 1 };
        match self.watchers.insert(response.watch_id, watcher) {
            None => Ok(()),
            Some(_) => Err(format!("two watchers have the id {}", response.watch_id)),
        }
    }
}

impl Watcher {
    fn wants(&self, event: &kv::Event) -> bool {
        let WatchCreateRequest { key, range_end, filters, .. } = &self.request;
        let own = &event.kv.key;
        let in_range = match &range_end[..] {
            [] => own == key,
            [0] => own >= key,
            end => own >= key && &own[..] < end,
        };
        let filter = match event.kind {
            kv::EventKind::Put => FilterType::Noput,
            kv::EventKind::Delete => FilterType::Nodelete,
        };
        in_range && !filters.contains(&(filter as i32))
    }

    /// The number of the next change that the watcher must receive.
    fn expected(&self, changes: &Changes) -> Option<usize> {
        let mut later = changes.events.iter().enumerate().skip(self.next);
        later.find(|(_, event)| self.wants(event)).map(|(number, _)| number)
    }

    /// Revision of the next change that the watcher must receive.
    fn expected_revision(&self, changes: &Changes) -> i64 {
        let number = self.expected(changes);
        number.map_or(i64::MAX, |number| changes.events[number].kv.mod_revision)
    }

    fn receive(
        &mut self,
        response: &WatchResponse,
        revision: i64,
        changes: &Changes,
    ) -> Result<(), String> {
        for event in &response.events {
            let found = event.kv.clone().unwrap_or_default();
            let at = found.mod_revision;
            let number = self.expected(changes).filter(|number| is_same(event, changes, *number));
            let Some(number) = number else { return Err(self.mismatch(event, changes)) };
            if at > revision {
                return Err(format!("the header has revision {revision}, a change has {at}"));
            }
            self.check_previous(event, changes, number)?;
            (self.next, self.received) = (number + 1, at);
        }
        if !response.fragment && self.expected_revision(changes) == self.received {
            return Err(format!("atomic: revision {} came in parts", self.received));
        }
        Ok(())
    }

    /// The guarantee that an unexpected change violates.
    fn mismatch(&self, event: &mvccpb::Event, changes: &Changes) -> String {
        let pair = event.kv.clone().unwrap_or_default();
        let (key, at) = (pair.key.escape_ascii().to_string(), pair.mod_revision);
        let from = changes.from(at);
        let mut same = (from..changes.events.len())
            .take_while(|number| changes.events[*number].kv.mod_revision == at);
        let expected = match self.expected_revision(changes) {
            i64::MAX => "no change".to_owned(),
            revision => format!("revision {revision}"),
        };
        let how = match same.find(|number| is_same(event, changes, *number)) {
            None => "creation: the store has no such change",
            Some(_) if at < self.start => "resumable: it is older than the start revision",
            Some(number) if !self.wants(&changes.events[number]) => "filterable: it was not wanted",
            Some(number) if number < self.next => "ordered, unique: it came again or too late",
            Some(_) => "reliable: there is a gap before it",
        };
        format!("{how}: {key} of revision {at}; expected was {expected}")
    }

    fn check_previous(
        &self,
        event: &mvccpb::Event,
        changes: &Changes,
        number: usize,
    ) -> Result<(), String> {
        let expected = changes.previous(number).filter(|_| self.request.prev_kv);
        let at = changes.events[number].kv.mod_revision;
        let is_right = match (&event.prev_kv, expected) {
            (None, None) => true,
            (Some(found), Some(expected)) => is_pair(found, expected),
            // The revision before the change may have been compacted.
            (None, Some(_)) => at <= changes.compacted,
            (Some(_), None) => false,
        };
        let found = &event.prev_kv;
        match is_right {
            true => Ok(()),
            false => Err(format!(
                "previous pair: revision {at} came with {found:?}; expected was {expected:?}"
            )),
        }
    }

    fn bookmark(&mut self, revision: i64, changes: &Changes) -> Result<(), String> {
        let expected = self.expected_revision(changes);
        if expected <= revision {
            return Err(format!(
                "bookmarkable: progress up to revision {revision} came before the change of \
                 revision {expected}"
            ));
        }
        if self.start > revision + 1 {
            let start = self.start;
            return Err(format!(
                "bookmarkable: progress up to revision {revision} came to a watcher that starts at \
                 {start}"
            ));
        }
        self.received = self.received.max(revision);
        self.next = self.next.max(changes.from(revision + 1));
        Ok(())
    }

    /// Checks why the watcher ended. Only two reasons are allowed: the client cancelled it, or a
    /// compaction removed changes that it still needed.
    fn end(&self, response: &WatchResponse, changes: &Changes) -> Result<(), String> {
        let (compacted, received) = (response.compact_revision, self.received);
        if !response.cancel_reason.is_empty() {
            return Err(format!("a watcher ended: {}", response.cancel_reason));
        }
        if compacted > changes.compacted {
            return Err(format!("nobody compacted the store up to revision {compacted}"));
        }
        if compacted > 0 && received + 1 >= compacted {
            return Err(format!(
                "reliable: a watcher that had everything up to revision {received} ended because \
                 of the compaction of revision {compacted}"
            ));
        }
        Ok(())
    }
}

fn is_same(event: &mvccpb::Event, changes: &Changes, number: usize) -> bool {
    let expected = &changes.events[number];
    let kind = match expected.kind {
        kv::EventKind::Put => mvccpb::event::EventType::Put,
        kv::EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    let is_kind = event.r#type == kind as i32;
    is_kind && event.kv.as_ref().is_some_and(|pair| is_pair(pair, &expected.kv))
}

fn is_pair(found: &mvccpb::KeyValue, expected: &kv::KeyValue) -> bool {
    let kv::KeyValue { key, create_revision, mod_revision, version, lease, value } = expected;
    (&found.key, &found.value) == (key, value)
        && (found.create_revision, found.mod_revision) == (*create_revision, *mod_revision)
        && (found.version, found.lease) == (*version, *lease)
}

#[cfg(test)]
mod tests;

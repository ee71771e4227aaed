//! One watcher: which changes it needs, and the responses with them.

use std::sync::Arc;

use pgraft_kv as kv;
use tonic::Status;

use crate::access::{Access, KeyRange};
use crate::api::Api;
use crate::changes::{Change, Newest};
use crate::convert;
use crate::interests::{Inbox, Interest};
use crate::kv_queries::query_kv;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use crate::proto::mvccpb;
use crate::sql_keys::is_sql_key;
use crate::status::{refused, unexpected};

/// Size of a response in bytes after which the next revision begins a new one.
const RESPONSE_BYTES_SOFT_MAX: usize = 1 << 20;
/// Size of a response in bytes above which it is split, if the client allows it.
const FRAGMENT_BYTES_MAX: usize = 3 << 19;

/// A watcher.
pub(super) struct Watcher {
    pub(super) id: i64,
    key: Vec<u8>,
    range_end: Vec<u8>,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    may_fragment: bool,
    pub(super) wants_progress: bool,
    /// The client has everything before this revision.
    pub(super) next: i64,
    /// There were no changes since the last notification of idle watchers.
    pub(super) is_idle: bool,
    interest: Option<Interest>,
}

/// The result of [`Watcher::step`].
pub(super) enum Step {
    /// These changes. There may be none.
    Changes(Vec<Arc<Change>>),
    /// The changes that it needs were deleted by a compaction.
    Compacted(WatchResponse),
}

impl Watcher {
    /// Creates a watcher when the store has the revision `now`.
    pub(super) fn new(id: i64, request: WatchCreateRequest, now: i64) -> Watcher {
        let is_filtered = |filter: FilterType| request.filters.contains(&(filter as i32));
        Watcher {
            id,
            wants_puts: !is_filtered(FilterType::Noput),
            wants_deletes: !is_filtered(FilterType::Nodelete),
            wants_previous: request.prev_kv,
            may_fragment: request.fragment,
            wants_progress: request.progress_notify,
            next: if request.start_revision == 0 { now + 1 } else { request.start_revision },
            is_idle: false,
            interest: None,
            key: request.key,
            range_end: request.range_end,
        }
    }

    /// From now on, `inbox` is told about the changes of its keys.
    pub(super) fn subscribe(&mut self, api: &Api, inbox: &Arc<Inbox>) {
        let range = (&self.key[..], &self.range_end[..]);
        self.interest = Some(Interest::new(&api.changes.interests, range, (inbox, self.id)));
    }

    /// The access that the client needs.
    pub(super) fn access(&self) -> Access {
        let (key, range_end) = (self.key.clone(), self.range_end.clone());
        Access::Keys(vec![KeyRange { key, range_end, write: false }])
    }

    fn wants(&self, event: &kv::Event) -> bool {
        let key = &event.kv.key;
        let in_range = match &self.range_end[..] {
            [] => *key == self.key,
            [0] => *key >= self.key,
            end => *key >= self.key && &key[..] < end,
        };
        in_range
            && !is_sql_key(key)
            && match event.kind {
                kv::EventKind::Put => self.wants_puts,
                kv::EventKind::Delete => self.wants_deletes,
            }
    }

    /// Gets the next changes, from memory if they are there, otherwise from the history.
    pub(super) async fn step(&mut self, api: &Api) -> Result<Step, Status> {
        let recent =
            api.changes.since(self.next, RESPONSE_BYTES_SOFT_MAX, |event| self.wants(event));
        if let Some((changes, next)) = recent {
            self.next = next;
            return Ok(Step::Changes(changes));
        }
        let request = kv::HistoryRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            start_revision: self.next,
        };
        match query_kv(&*api.node, "", &kv::Query::History(request), true).await? {
            Ok(kv::Reply::History(reply)) => {
                self.next = reply.next_revision;
                let mut newest = Newest::new();
                let changes = reply.events.into_iter().map(|it| Change::new(it, &mut newest));
                Ok(Step::Changes(changes.filter(|change| self.wants(&change.event)).collect()))
            }
            Ok(other) => Err(unexpected(&other)),
            Err(refusal) if refusal.code == kv::Rejection::Compacted.code() => {
                self.compacted(api).await.map(Step::Compacted)
            }
            Err(refusal) => Err(refused(refusal)),
        }
    }

    /// The last response, if the first revision is compacted. Its changes may still be in memory.
    pub(super) async fn check_start(&self, api: &Api) -> Result<Option<WatchResponse>, Status> {
        match is_compacted(api, self.next).await? {
            true => self.compacted(api).await.map(Some),
            false => Ok(None),
        }
    }

    /// Finds the compacted revision, which is the first one that can be read. The statistics of the
    /// store also contain it, but they need every key.
    async fn compacted(&self, api: &Api) -> Result<WatchResponse, Status> {
        let now = api.revision().await?;
        let (mut deleted, mut readable) = (self.next, now);
        while readable - deleted > 1 {
            let revision = deleted + (readable - deleted) / 2;
            match is_compacted(api, revision).await? {
                true => deleted = revision,
                false => readable = revision,
            }
        }
        Ok(WatchResponse {
            header: api.header(now),
            watch_id: self.id,
            canceled: true,
            compact_revision: readable,
            ..WatchResponse::default()
        })
    }

    /// The responses that contain these changes: one, or several fragments if the client allows it.
    pub(super) async fn responses(
        &mut self,
        api: &Api,
        changes: &[Arc<Change>],
    ) -> Result<Vec<WatchResponse>, Status> {
        let new = || WatchResponse {
            header: api.header(self.next - 1),
            watch_id: self.id,
            ..WatchResponse::default()
        };
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let (mut responses, mut response, mut bytes) = (Vec::new(), new(), 0);
        for change in changes {
            let previous = match self.wants_previous {
                true => change.previous(&*api.node).await?,
                false => None,
            };
            let added = change.bytes() + previous.as_ref().map_or(0, |pair| pair.value.len());
            if self.may_fragment && bytes > 0 && bytes + added > FRAGMENT_BYTES_MAX {
                response.fragment = true;
                responses.push(std::mem::replace(&mut response, new()));
                bytes = 0;
            }
            bytes += added;
            response.events.push(event(&change.event, previous));
        }
        responses.push(response);
        self.is_idle = false;
        Ok(responses)
    }
}

async fn is_compacted(api: &Api, revision: i64) -> Result<bool, Status> {
    let range = kv::RangeRequest { revision, count_only: true, ..kv::RangeRequest::key([0_u8]) };
    match query_kv(&*api.node, "", &kv::Query::Range(range), true).await? {
        Ok(_) => Ok(false),
        Err(refusal) if refusal.code == kv::Rejection::Compacted.code() => Ok(true),
        Err(refusal) => Err(refused(refusal)),
    }
}

/// The event of a deletion contains only the key and the revision.
fn event(event: &kv::Event, previous: Option<kv::KeyValue>) -> mvccpb::Event {
    let kind = match event.kind {
        kv::EventKind::Put => mvccpb::event::EventType::Put,
        kv::EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind as i32,
        kv: Some(convert::pair(event.kv.clone())),
        prev_kv: previous.map(convert::pair),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Request;

    use super::*;
    use crate::access::AllowAll;
    use crate::lazy_node::{LazyNode, Log, api};
    use crate::proto::etcdserverpb::kv_server::Kv;
    use crate::proto::etcdserverpb::{CompactionRequest, PutRequest};

    #[tokio::test]
    async fn a_watcher_gets_the_compacted_revision_without_a_query_that_reads_every_key() {
        let node = Arc::new(LazyNode::new(&Log::default()));
        let api = api(&node, Some(Arc::new(AllowAll)));
        for _revision in 2..=50 {
            node.append("kv", kv::Command::Put(kv::Put::new("a", "")).encode()).unwrap();
        }
        // From now on, the newest changes are kept in memory, but not these ones.
        api.changes.subscribe().wait_for(|next| *next == 51).await.unwrap();
        for revision in [2, 3, 31, 49, 50] {
            node.append("kv", kv::Command::Compact { revision }.encode()).unwrap();
            for start_revision in [1, revision - 1] {
                let key = b"a".to_vec();
                let request = WatchCreateRequest { key, start_revision, ..Default::default() };
                let step = Watcher::new(1, request, 50).step(&api).await.unwrap();
                let Step::Compacted(last) = step else { panic!("{revision} is not compacted") };
                assert_eq!((last.canceled, last.compact_revision), (true, revision));
            }
        }
        assert!(!node.state().queries.contains(&kv::Query::Status.encode()));
    }

    #[tokio::test]
    async fn a_late_watcher_finds_previous_pairs_among_the_changes() {
        let node = Arc::new(LazyNode::new(&Log::default()));
        let api = api(&node, Some(Arc::new(AllowAll)));
        for _revision in 2..=5 {
            let put = PutRequest { key: b"a".to_vec(), ..PutRequest::default() };
            api.put(Request::new(put)).await.unwrap();
        }
        // From now on, the newest changes are kept in memory, but not these four.
        api.changes.subscribe().wait_for(|next| *next == 6).await.unwrap();
        let (key, start_revision) = (b"a".to_vec(), 3);
        let request =
            WatchCreateRequest { key, start_revision, prev_kv: true, ..Default::default() };
        let mut watcher = Watcher::new(1, request, 5);
        let Step::Changes(changes) = watcher.step(&api).await.unwrap() else {
            panic!("the history was compacted");
        };
        // No pair can be read at an older revision any more.
        let compaction = CompactionRequest { revision: 5, physical: false };
        api.compact(Request::new(compaction)).await.unwrap();
        let responses = watcher.responses(&api, &changes).await.unwrap();
        let previous = responses[0].events.iter().map(|event| event.prev_kv.as_ref());
        let revisions: Vec<_> = previous.map(|pair| pair.map(|pair| pair.mod_revision)).collect();
        assert_eq!(revisions, [None, Some(3), Some(4)]);
    }
}

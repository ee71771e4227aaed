//! All changes of the store `kv`, in order. They are read from the replayed log, so they are right
//! even if a node sent wrong changes to its clients.

use pgraft_judge::history::Reply;
use pgraft_judge::machine_spec::ReplayedLog;
use pgraft_kv::{Event, EventKind, HistoryRequest, KeyValue, Query, Reply as KvReply};

use crate::modules::KV;

/// All changes of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::judging) struct Changes {
    /// The changes, in the order of their revisions.
    pub(in crate::judging) events: Vec<Event>,
    /// For each change, the number of the previous one of the same key, if the key existed before.
    before: Vec<Option<usize>>,
    /// The revision of the store after each log entry. Index 0 is genesis.
    pub(in crate::judging) revisions: Vec<i64>,
    /// The newest revision to which the store was compacted; 0 if it never was.
    pub(in crate::judging) compacted: i64,
}

impl Changes {
    /// Reads the changes after each entry, before a later entry can compact them.
    ///
    /// # Errors
    /// If the module does not return them.
    pub(in crate::judging) fn of(log: &ReplayedLog) -> Result<Changes, String> {
        let mut changes = Changes::default();
        changes.revisions.push(1);
        let mut next = 2;
        for index in 1..=log.last() {
            let state = |at| log.state(KV, at).map(std::ptr::from_ref);
            if state(index).is_none() || state(index) != state(index - 1) {
                next = changes.read(log, index, next)?;
            }
            changes.revisions.push(next - 1);
        }
        if let KvReply::Status(status) = ask(log, log.last(), &Query::Status)? {
            changes.compacted = status.compact_revision;
        }
        Ok(changes)
    }

    /// Reads the changes after an entry, from the revision `next` on. Returns the revision after
    /// them.
    fn read(&mut self, log: &ReplayedLog, index: u64, mut next: i64) -> Result<i64, String> {
        loop {
            let (key, range_end) = pgraft_kv::prefix_range(b"");
            let query = Query::History(HistoryRequest { key, range_end, start_revision: next });
            let KvReply::History(history) = ask(log, index, &query)? else {
                return Err(format!("index {index}: the module did not return its changes"));
            };
            history.events.into_iter().for_each(|event| self.add(event));
            next = history.next_revision.max(next);
            if next > history.revision {
                return Ok(next);
            }
        }
    }

    fn add(&mut self, event: Event) {
        let is_previous = |other: &Event| other.kv.mod_revision == event.prev_revision;
        let same = |other: &Event| other.kv.key == event.kv.key && is_previous(other);
        let before = (event.prev_revision > 0).then(|| {
            // Changes are ordered by revision.
            let from = self.events.partition_point(|it| it.kv.mod_revision < event.prev_revision);
            self.events[from..].iter().position(same).map(|place| from + place)
        });
        self.before.push(before.flatten());
        self.events.push(event);
    }

    /// The pair of the key before a change, if the key existed.
    pub(in crate::judging) fn previous(&self, change: usize) -> Option<&KeyValue> {
        let before = &self.events[self.before[change]?];
        (before.kind == EventKind::Put).then_some(&before.kv)
    }

    /// The number of the first change of this revision or a later one.
    pub(in crate::judging) fn from(&self, revision: i64) -> usize {
        self.events.partition_point(|event| event.kv.mod_revision < revision)
    }

    /// Changes for a test: each text is `key=value`, or `key` for a deletion. The revisions are 2,
    /// 3, 4 and so on.
    #[cfg(test)]
    pub(in crate::judging) fn of_test(texts: &[&str]) -> Changes {
        let mut changes = Changes::default();
        let mut pairs = std::collections::BTreeMap::<Vec<u8>, KeyValue>::new();
        for (text, mod_revision) in texts.iter().zip(2..) {
            let (key, value) = text.split_once('=').map_or((*text, None), |(k, v)| (k, Some(v)));
            let key = key.as_bytes().to_vec();
            let before = pairs.remove(&key);
            let prev_revision = before.as_ref().map_or(0, |pair| pair.mod_revision);
            let mut kv = KeyValue { key: key.clone(), mod_revision, ..KeyValue::default() };
            if let Some(value) = value {
                kv.create_revision = before.as_ref().map_or(mod_revision, |it| it.create_revision);
                kv.version = before.map_or(0, |pair| pair.version) + 1;
                kv.value = value.as_bytes().to_vec();
                pairs.insert(key, kv.clone());
            }
            let kind = if value.is_some() { EventKind::Put } else { EventKind::Delete };
            changes.add(Event { kind, kv, prev_revision });
        }
        changes
    }
}

/// The answer of `kv` to a query after an entry.
pub(in crate::judging) fn ask(
    log: &ReplayedLog,
    index: u64,
    query: &Query,
) -> Result<KvReply, String> {
    let reply = log.query(KV, index, &query.encode()).map_err(|error| format!("{error:?}"))?;
    match reply {
        Some(Reply::Accepted(bytes)) => KvReply::decode(&bytes).map_err(|error| error.to_string()),
        other => Err(format!("index {index}: {other:?}")),
    }
}

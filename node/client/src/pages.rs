//! Reads ranges of keys in pages, so that neither the node nor the client needs memory for all.
//!
//! Version 1.0.0 of the module `kv` does not know [`Query::Page`]. It gets [`Query::Range`], which
//! counts all remaining keys for each page.

use std::collections::VecDeque;

use pgraft_kv::{
    CodecError, KEY_BYTES_BEFORE_1_2, KEY_BYTES_MAX, PageReply, PageRequest, Query, RangeRequest,
    Reply, prefix_range,
};

use crate::rpc::FrameError;
use crate::{Client, ClientError, HostCode, Rejection};

/// Number of keys of the first page. Many readers need no more. Later pages are larger.
const FIRST_KEYS: i64 = 128;
const GROWTH: i64 = 4;
const KEYS_MAX: i64 = 8192;
/// Maximum number of ranges in one request.
const RANGES_MAX: usize = 1000;
/// The code with which the module refuses a query that it does not know.
const UNKNOWN_QUERY: u32 = pgraft_kv::Rejection::TABLE[0].0;
const LONG_KEY: u32 = pgraft_kv::Rejection::KeyTooLarge(0).code();

/// The keys from `start` on, up to `end`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// The first key.
    pub start: Vec<u8>,
    /// The first key after the span; `None` if there is none.
    pub end: Option<Vec<u8>>,
}

impl Span {
    /// One key.
    pub fn key(key: &[u8]) -> Span {
        Span { start: key.to_vec(), end: Some([key, b"\0"].concat()) }
    }

    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Span {
        let (_, end) = prefix_range(prefix);
        Span { start: prefix.to_vec(), end: Some(end).filter(|end| end != &[0]) }
    }

    /// Whether it contains only the key `start`.
    pub fn is_key(&self) -> bool {
        self.end.as_ref().and_then(|end| end.strip_suffix(b"\0")) == Some(&self.start)
    }

    /// Whether all its keys are before `key`.
    pub fn ends_before(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_some_and(|end| **end <= *key)
    }

    /// The keys that are in both spans; `None` if there are none.
    pub fn intersection(&self, other: &Span) -> Option<Span> {
        let end = self.end.iter().chain(&other.end).min().cloned();
        let both = Span { start: self.start.as_slice().max(&other.start).to_vec(), end };
        (!both.ends_before(&both.start)).then_some(both)
    }

    /// The same keys, with ends that are valid in a request; `None` if there can be none.
    fn valid(mut self, key_bytes: usize) -> Option<Span> {
        if self.start.len() > key_bytes {
            self.start = Span::prefix(&self.start[..key_bytes]).end?;
        }
        if let Some(end) = self.end.as_mut().filter(|end| end.len() > key_bytes) {
            end.truncate(key_bytes);
            end.push(0);
        }
        self.intersection(&Span { start: vec![0], end: None })
    }

    fn fields(&self) -> (Vec<u8>, Vec<u8>) {
        let end = if self.is_key() { Vec::new() } else { self.end.clone().unwrap_or(vec![0]) };
        (self.start.clone(), end)
    }
}

/// The position of a reader in some spans. It sends nothing itself.
#[derive(Clone, Debug)]
pub struct Pager {
    spans: VecDeque<Span>,
    keys_only: bool,
    limit: i64,
    limit_max: i64,
    is_old_module: bool,
    /// The longest key that the module may accept.
    key_bytes: usize,
    remaining: i64,
}

impl Pager {
    /// Begins to read spans. They must be in ascending order, and must not overlap.
    pub fn new(spans: impl IntoIterator<Item = Span>, keys_only: bool) -> Pager {
        let spans = spans.into_iter().filter_map(|span| span.valid(KEY_BYTES_MAX)).collect();
        let (limit, limit_max) = (FIRST_KEYS, KEYS_MAX);
        Pager {
            spans,
            keys_only,
            limit,
            limit_max,
            is_old_module: false,
            key_bytes: KEY_BYTES_MAX,
            remaining: 0,
        }
    }

    /// Whether the module has refused [`Query::Page`].
    pub fn is_old_module(&self) -> bool {
        self.is_old_module
    }

    /// With the old module, the number of keys that it has counted for the last page; otherwise 0.
    pub fn counted_by_old_module(&self) -> i64 {
        self.remaining
    }

    /// The query for the next page at a revision; `None` after the last page.
    pub fn query(&self, revision: i64) -> Option<Query> {
        let (first, limit, keys_only) = (self.spans.front()?, self.limit, self.keys_only);
        if self.is_old_module || (self.spans.len() == 1 && first.is_key()) {
            let (key, range_end) = first.fields();
            let all = RangeRequest { range_end, ..RangeRequest::key(key) };
            return Some(Query::Range(RangeRequest { revision, limit, keys_only, ..all }));
        }
        let ranges = self.spans.iter().take(RANGES_MAX).map(Span::fields).collect();
        Some(Query::Page(PageRequest { ranges, revision, limit, keys_only }))
    }

    /// Takes the reply to [`Pager::query`], and moves to the next page. `None` if it has another
    /// type.
    pub fn accept(&mut self, reply: Reply) -> Option<PageReply> {
        let (page, asked) = match reply {
            Reply::Page(page) => (page, RANGES_MAX),
            Reply::Range(range) => {
                self.remaining = if self.is_old_module { range.count } else { 0 };
                let last = range.kvs.last().filter(|_| range.more);
                let next = last.and_then(|last| Span::key(&last.key).end);
                let (revision, kvs) = (range.revision, range.kvs);
                (PageReply { revision, compact_revision: 0, kvs, next }, 1)
            }
            _ => return None,
        };
        match &page.next {
            None => drop(self.spans.drain(..asked.min(self.spans.len()))),
            Some(next) => {
                while self.spans.pop_front_if(|span| span.ends_before(next)).is_some() {}
                let rest = Span { start: next.clone(), end: None };
                let first = self.spans.pop_front().and_then(|span| span.intersection(&rest));
                let first = first.and_then(|span| span.valid(self.key_bytes));
                first.into_iter().for_each(|it| self.spans.push_front(it));
            }
        }
        self.limit = (self.limit * GROWTH).min(self.limit_max);
        Some(page)
    }

    /// Takes the rejection of [`Pager::query`]. Returns whether another query may succeed.
    pub fn retry(&mut self, rejection: &Rejection) -> bool {
        let limits = [HostCode::Quota, HostCode::OutOfMemory, HostCode::OutOfFuel];
        if rejection.code == UNKNOWN_QUERY {
            return !std::mem::replace(&mut self.is_old_module, true);
        }
        if rejection.code == LONG_KEY && self.key_bytes > KEY_BYTES_BEFORE_1_2 {
            self.key_bytes = KEY_BYTES_BEFORE_1_2;
            let spans = std::mem::take(&mut self.spans).into_iter();
            self.spans = spans.filter_map(|span| span.valid(KEY_BYTES_BEFORE_1_2)).collect();
            return true;
        }
        let is_too_large = rejection.host_code().is_some_and(|code| limits.contains(&code));
        if is_too_large && self.limit > 1 {
            self.limit = (self.limit / 8).max(1);
            self.limit_max = self.limit;
            return true;
        }
        false
    }
}

impl Client {
    /// Reads the next page at a revision; 0 is the current one. `None` after the last page.
    ///
    /// # Errors
    /// As for the other typed calls.
    pub fn next_page(
        &mut self,
        pager: &mut Pager,
        revision: i64,
        stale: bool,
    ) -> Result<Option<PageReply>, ClientError> {
        let malformed = FrameError::Malformed("not a page of keys");
        while let Some(query) = pager.query(revision) {
            let (machine, payload) = (crate::system::KV.to_owned(), query.encode());
            match self.reply(crate::rpc::Op::Query { machine, payload, stale }) {
                Err(ClientError::Rejected(rejection)) if pager.retry(&rejection) => {}
                reply => {
                    let reply =
                        Reply::decode(&reply?).map_err(|_: CodecError| malformed.clone())?;
                    return Ok(Some(pager.accept(reply).ok_or(malformed)?));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use pgraft_kv::{KeyValue, RangeReply};

    use super::*;

    #[test]
    fn ends_that_are_longer_than_a_key_are_shortened() {
        let long = [b'a'; KEY_BYTES_MAX + 1];
        assert_eq!(Span::key(&long).valid(KEY_BYTES_MAX), None);
        assert_eq!(Span::prefix(&long).valid(KEY_BYTES_MAX), None);
        assert_eq!(Span::key(&long[1..]).valid(KEY_BYTES_MAX), Some(Span::key(&long[1..])));
        assert_eq!(Span::key(b"").valid(KEY_BYTES_MAX), None);
        assert_eq!(
            Span::prefix(b"").valid(KEY_BYTES_MAX),
            Some(Span { start: vec![0], end: None })
        );
    }

    #[test]
    fn the_old_module_continues_after_the_longest_key() {
        let mut pager = Pager::new([Span::prefix(b"a"), Span::key(b"c")], true);
        assert!(matches!(pager.query(0), Some(Query::Page(_))));
        let unknown = Rejection { code: UNKNOWN_QUERY, message: String::new() };
        assert!(pager.retry(&unknown) && !pager.retry(&unknown));
        let kvs = vec![KeyValue { key: vec![b'a'; KEY_BYTES_BEFORE_1_2], ..KeyValue::default() }];
        pager.accept(Reply::Range(RangeReply { revision: 2, kvs, more: true, count: 2 })).unwrap();
        assert!(pager.retry(&Rejection { code: LONG_KEY, message: String::new() }));
        let Some(Query::Range(next)) = pager.query(2) else { panic!("no range") };
        assert_eq!((next.key.len(), next.key.last()), (KEY_BYTES_BEFORE_1_2, Some(&b'b')));
        for expected in [Some(b"c".to_vec()), None] {
            pager.accept(Reply::Range(RangeReply::default())).unwrap();
            assert_eq!(pager.spans.front().map(|span| span.start.clone()), expected);
        }
    }
}

//! The replica's view of its log, available without reading the disk: the recent entries, the term
//! of every entry, and the approximate size of each part.
//!
//! The log itself is in raft.db. When the view grows too large, it drops entries that are applied
//! and durable. If a slow follower needs them again, they are read back from disk in blocks.

use std::collections::VecDeque;

use crate::canonical::CanonicalWriter;
use crate::limits::{CACHE_BYTES_MAX, FETCH_BLOCKS_MAX};
use crate::{Entry, Fetch, Index, LogRetention, Term};

/// The byte counter is sampled each time this many bytes were appended.
const SAMPLE_BYTES: u64 = 64 << 10;

/// Why entries cannot be returned at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    /// The entries are truncated, so the follower needs a snapshot.
    Truncated,
    /// The entries must be read from disk.
    OnDisk,
}

#[derive(Debug)]
pub(crate) struct LogView {
    truncated: (Index, Term),
    /// First index of each term in the log; both numbers ascend.
    terms: VecDeque<(Index, Term)>,
    last: Index,
    /// The last entries of the log without gaps, up to `last`.
    recent: VecDeque<Entry>,
    recent_bytes: usize,
    /// Blocks of entries read back from disk, oldest first.
    blocks: VecDeque<Vec<Entry>>,
    /// Samples of `appended_bytes`: the data bytes appended up to and including an index.
    samples: VecDeque<(Index, u64)>,
    appended_bytes: u64,
}

impl LogView {
    /// Creates the view after a restart.
    pub(crate) fn new(
        truncated: (Index, Term),
        terms: Vec<(Index, Term)>,
        tail: Vec<Entry>,
        last: Index,
    ) -> LogView {
        // `push` adds the terms of the tail again.
        let before_tail = tail.first().map_or(last, |entry| Index(entry.index.0 - 1));
        let terms = terms.into_iter().filter(|(first, _)| *first <= before_tail);
        let mut view = LogView {
            truncated,
            terms: terms.collect(),
            last: before_tail,
            recent: VecDeque::new(),
            recent_bytes: 0,
            blocks: VecDeque::new(),
            samples: VecDeque::new(),
            appended_bytes: 0,
        };
        for entry in tail {
            view.push(entry);
        }
        view
    }

    /// The first index in the log. If the log is empty, the index of the next entry.
    pub(crate) fn first(&self) -> Index {
        self.truncated.0.next()
    }

    /// The last index in the log. If the log is empty, the index of the last truncated entry.
    pub(crate) fn last(&self) -> Index {
        self.last
    }

    /// Index and term of the last truncated entry.
    pub(crate) fn truncated(&self) -> (Index, Term) {
        self.truncated
    }

    /// First index of each term, in ascending order.
    pub(crate) fn terms(&self) -> impl Iterator<Item = (Index, Term)> + '_ {
        self.terms.iter().copied()
    }

    /// Term of the entry at `index`; `None` outside of `[first - 1, last]`.
    pub(crate) fn term(&self, index: Index) -> Option<Term> {
        if index == self.truncated.0 {
            return Some(self.truncated.1);
        }
        if index < self.truncated.0 || index > self.last {
            return None;
        }
        let after = self.terms.partition_point(|(first, _)| *first <= index);
        let (_, term) = self.terms[after.checked_sub(1).expect("terms cover the whole log")];
        Some(term)
    }

    /// Index of the oldest entry in `recent`.
    fn recent_first(&self) -> Index {
        self.recent.front().map_or(self.last.next(), |entry| entry.index)
    }

    /// Returns entries of `[low, high)` from memory, up to `bytes_max` bytes but at least one
    /// entry.
    ///
    /// # Errors
    /// When the first entry is not in memory.
    ///
    /// # Panics
    /// When the range extends beyond the end of the log. This is a bug in the caller.
    pub(crate) fn entries(
        &self,
        low: Index,
        high: Index,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, Missing> {
        assert!(high.0 <= self.last.0 + 1, "[{low}, {high}) lies beyond the last entry");
        if low < self.first() {
            return Err(Missing::Truncated);
        }
        if let Some(offset) = low.0.checked_sub(self.recent_first().0) {
            let offset = usize::try_from(offset).expect("the view is in memory");
            return Ok(entries_within_limit(self.recent.range(offset..), high, bytes_max));
        }
        for block in self.blocks.iter().rev() {
            let first = block[0].index;
            if first <= low && low.0 < first.0 + block.len() as u64 {
                let offset = usize::try_from(low.0 - first.0).expect("a block is in memory");
                return Ok(entries_within_limit(block[offset..].iter(), high, bytes_max));
            }
        }
        Err(Missing::OnDisk)
    }

    /// The request that reads the entries from `low` on from disk.
    pub(crate) fn fetch(&self, low: Index, bytes_max: u64) -> Fetch {
        Fetch { low, high: self.recent_first(), bytes_max }
    }

    /// Keeps a block of entries that was read from disk.
    ///
    /// # Panics
    /// When the block does not match the log. The disk then returned other data than was written,
    /// and the damage must not spread to followers.
    pub(crate) fn add_block(&mut self, block: Vec<Entry>) {
        let Some(first) = block.first() else { return };
        // The entries were truncated during the read. raft-rs will ask for a snapshot.
        if first.index < self.first() {
            return;
        }
        for (offset, entry) in (0u64..).zip(&block) {
            assert_eq!(entry.index.0, block[0].index.0 + offset, "a fetched block has a gap");
            let term = self.term(entry.index);
            assert_eq!(term, Some(entry.term), "fetched entry {} has another term", entry.index);
        }
        if self.blocks.len() == FETCH_BLOCKS_MAX {
            self.blocks.pop_front();
        }
        self.blocks.push_back(block);
    }

    /// Appends `entries`. They replace existing entries from the index of the first one on.
    ///
    /// # Panics
    /// When `entries` would leave a gap or replace truncated entries.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(first.index >= self.first(), "append at {} into the truncated log", first.index);
        assert!(first.index.0 <= self.last.0 + 1, "append at {} leaves a gap", first.index);
        if first.index <= self.last {
            self.cut_tail(first.index);
        }
        for entry in entries {
            self.push(entry.clone());
        }
    }

    fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.last.next(), "entries must be contiguous");
        let newest = self.terms.back().map_or(self.truncated.1, |(_, term)| *term);
        assert!(newest <= entry.term, "term went back at index {}", entry.index);
        if self.terms.is_empty() || newest < entry.term {
            self.terms.push_back((entry.index, entry.term));
        }
        self.last = entry.index;
        self.recent_bytes += entry.data.len();
        self.appended_bytes += entry.data.len() as u64;
        let sampled = self.samples.back().map_or(0, |(_, bytes)| *bytes);
        if self.appended_bytes >= sampled + SAMPLE_BYTES {
            self.samples.push_back((entry.index, self.appended_bytes));
        }
        self.recent.push_back(entry);
    }

    /// Removes all entries from index `from` on.
    fn cut_tail(&mut self, from: Index) {
        while self.recent.back().is_some_and(|entry| entry.index >= from) {
            let entry = self.recent.pop_back().expect("the queue is not empty");
            self.recent_bytes -= entry.data.len();
            self.appended_bytes -= entry.data.len() as u64;
        }
        while self.terms.back().is_some_and(|(first, _)| *first >= from) {
            self.terms.pop_back();
        }
        while self.samples.back().is_some_and(|(index, _)| *index >= from) {
            self.samples.pop_back();
        }
        self.last = Index(from.0 - 1);
        let first = self.recent_first();
        assert!(first <= from, "entries that left memory are applied, none may be replaced");
    }

    /// Truncates the log up to and including `index`.
    ///
    /// # Panics
    /// When `index` is after the end of the log.
    pub(crate) fn truncate(&mut self, index: Index) {
        if index <= self.truncated.0 {
            return;
        }
        let term = self.term(index).expect("the truncation index is in the log");
        self.truncated = (index, term);
        while self.terms.get(1).is_some_and(|(first, _)| *first <= index.next()) {
            self.terms.pop_front();
        }
        if let Some(oldest) = self.terms.front_mut() {
            oldest.0 = oldest.0.max(index.next());
        }
        if self.last == index {
            self.terms.clear();
        }
        while self.recent.front().is_some_and(|entry| entry.index <= index) {
            self.drop_oldest();
        }
        // Keep the last sample at or before `index`: later sizes are computed relative to it.
        while self.samples.get(1).is_some_and(|(at, _)| *at <= index) {
            self.samples.pop_front();
        }
        self.blocks.retain(|block| block[0].index > index);
    }

    /// Replaces the whole log by a snapshot that ends with the entry at `index`.
    pub(crate) fn reset(&mut self, index: Index, term: Term) {
        *self = LogView::new((index, term), Vec::new(), Vec::new(), index);
    }

    /// Drops entries up to `done` from memory while they exceed [`CACHE_BYTES_MAX`].
    pub(crate) fn evict(&mut self, done: Index) {
        while self.recent_bytes > CACHE_BYTES_MAX
            && self.recent.front().is_some_and(|entry| entry.index <= done)
        {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(entry) = self.recent.pop_front() {
            self.recent_bytes -= entry.data.len();
        }
    }

    /// Approximate size of the entries after `index`. After a restart, entries that are not in the
    /// loaded tail count as 0 bytes.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        let after = self.samples.partition_point(|(at, _)| *at <= index);
        let before = after.checked_sub(1).map_or(0, |at| self.samples[at].1);
        self.appended_bytes - before
    }

    /// The highest sampled index such that the entries after it, up to `end`, have at least `bytes`
    /// bytes; zero if there is none.
    pub(crate) fn index_with_bytes_up_to(&self, end: Index, bytes: u64) -> Index {
        let total = self.appended_bytes - self.bytes_after(end);
        let Some(wanted) = total.checked_sub(bytes) else { return Index::ZERO };
        let after = self.samples.partition_point(|(_, sum)| *sum <= wanted);
        after.checked_sub(1).map_or(Index::ZERO, |at| self.samples[at].0)
    }

    /// Whether the log would be large enough for a truncation if it grew by `entries` entries and
    /// `bytes` bytes.
    pub(crate) fn is_worth_truncating(
        &self,
        retention: &LogRetention,
        entries: u64,
        bytes: u64,
    ) -> bool {
        self.truncated.0.distance_to(self.last) + entries >= retention.truncate_entries_min
            || self.appended_bytes + bytes >= retention.bytes / 16
    }

    pub(crate) fn canonical(&self, out: &mut CanonicalWriter<'_>) {
        out.number("truncated", self.truncated.0.0);
        out.number("truncated", self.truncated.1.0);
        out.count("terms", self.terms.len());
        for (first, term) in &self.terms {
            out.number("terms", first.0);
            out.number("terms", term.0);
        }
        out.number("last", self.last.0);
        out.entries("recent", self.recent.iter());
        out.count("blocks", self.blocks.len());
        self.blocks.iter().for_each(|block| out.entries("blocks", block.iter()));
        out.count("samples", self.samples.len());
        for (index, bytes) in &self.samples {
            out.number("samples", index.0);
            out.number("samples", *bytes);
        }
        out.number("appended bytes", self.appended_bytes);
    }
}

fn entries_within_limit<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    high: Index,
    bytes_max: u64,
) -> Vec<Entry> {
    let mut bytes = 0;
    let mut taken = Vec::new();
    for entry in entries.take_while(|entry| entry.index < high) {
        bytes += entry.data.len() as u64;
        if bytes > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(entry.clone());
    }
    taken
}

#[cfg(test)]
mod tests;

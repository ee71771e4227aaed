//! A ring buffer of answers with one writer, and a hash table of their positions.
//!
//! A position counts all words that were ever written, so it is never used twice. The writer raises
//! the end before it overwrites the oldest records. A reader copies a record, and then checks that
//! the end has not come round to it.
//!
//! A record begins with four words: the log index, the slot plus 1 (or 0), and the lengths of the
//! query and of the reply. The bytes of both follow.

use std::sync::atomic::{Ordering, fence};

use pgraft_replica::Index;
use xxhash_rust::xxh3::xxh3_64;

use super::memory::Memory;

const RING_WORDS: u64 = (16 << 20) / 8;
/// A larger query with its reply is not kept.
const RECORD_BYTES_MAX: u64 = 16 << 10;
const HEADER_WORDS: u64 = 4;
const BUCKETS: usize = 1 << 14;
/// Places in each bucket. A place has two words: the hash of a query, and its position plus 1.
const PLACES: usize = 8;

const END: usize = 0;
const TABLE: usize = 8;
const RING: usize = TABLE + BUCKETS * PLACES * 2;
pub(super) const WORDS: usize = RING + RING_WORDS as usize;

/// The name of a machine, and a request to it.
type Query<'a> = (&'a str, &'a [u8]);

pub(super) struct Stored {
    /// The reply is that of the state after this entry.
    pub(super) index: Index,
    pub(super) slot: Option<usize>,
    pub(super) reply: Vec<u8>,
}

pub(super) struct Answers<'a> {
    memory: &'a Memory,
    first_word: usize,
}

impl Answers<'_> {
    pub(super) fn new(memory: &Memory, first_word: usize) -> Answers<'_> {
        Answers { memory, first_word }
    }

    pub(super) fn get(&self, query: Query<'_>) -> Option<Stored> {
        let query = encode(query);
        let position = self.memory.load(self.place_with(xxh3_64(&query))? + 1).checked_sub(1)?;
        let word =
            |offset| self.memory.words()[self.in_ring(position + offset)].load(Ordering::Relaxed);
        let [index, slot, query_bytes, reply_bytes] = [0, 1, 2, 3].map(word);
        let length = query_bytes.checked_add(reply_bytes).filter(|it| *it <= RECORD_BYTES_MAX)?;
        let body = (0..length.div_ceil(8)).map(|offset| word(HEADER_WORDS + offset).to_ne_bytes());
        let mut bytes = body.collect::<Vec<_>>().into_flattened();
        fence(Ordering::Acquire);
        let is_intact = self.memory.load(self.first_word + END) <= position + RING_WORDS;
        (is_intact && bytes[..query_bytes as usize] == query).then(|| {
            bytes.truncate(length as usize);
            bytes.drain(..query.len());
            Stored { index: Index(index), slot: (slot as usize).checked_sub(1), reply: bytes }
        })
    }

    /// Only one thread at a time may call this.
    pub(super) fn add(&self, query: Query<'_>, stored: &Stored) {
        let mut bytes = encode(query);
        let (query_bytes, reply_bytes) = (bytes.len() as u64, stored.reply.len() as u64);
        if query_bytes + reply_bytes > RECORD_BYTES_MAX {
            return;
        }
        let hash = xxh3_64(&bytes);
        bytes.extend(&stored.reply);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        let slot = stored.slot.map_or(0, |slot| slot as u64 + 1);
        let body = bytes.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word));
        let position = self.memory.load(self.first_word + END);
        self.memory.store(self.first_word + END, position + HEADER_WORDS + body.len() as u64);
        fence(Ordering::Release);
        let record = [stored.index.0, slot, query_bytes, reply_bytes].into_iter().chain(body);
        for (at, word) in (position..).zip(record) {
            self.memory.words()[self.in_ring(at)].store(word, Ordering::Relaxed);
        }
        let oldest = || self.bucket(hash).min_by_key(|place| self.memory.load(place + 1));
        let place = self.place_with(hash).or_else(oldest).expect("a bucket has places");
        self.memory.store(place + 1, position + 1);
        self.memory.store(place, hash);
    }

    fn bucket(&self, hash: u64) -> impl Iterator<Item = usize> {
        let first = self.first_word + TABLE + hash as usize % BUCKETS * PLACES * 2;
        (first..).step_by(2).take(PLACES)
    }

    fn place_with(&self, hash: u64) -> Option<usize> {
        self.bucket(hash).find(|place| self.memory.load(*place) == hash)
    }

    fn in_ring(&self, position: u64) -> usize {
        self.first_word + RING + (position % RING_WORDS) as usize
    }
}

fn encode((machine, request): Query<'_>) -> Vec<u8> {
    [&(machine.len() as u32).to_ne_bytes(), machine.as_bytes(), request].concat()
}

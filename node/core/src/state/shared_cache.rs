//! Answers in shared memory, which PostgreSQL's backends read without asking the node.
//!
//! Only the node writes, and nobody waits for a lock: a reader that is in doubt asks the node.
//! [`CachedAnswer::is_hit`] decides whether an answer may be used. The memory has 64-bit words:
//!
//! | part | written by |
//! |---|---|
//! | the lease and the commit index | the driver, before anybody else learns of a change |
//! | a copy of `last_writes.rs` | the applier, before a query can see the entries |
//! | the answers (`answers.rs`) | the connections that have received the memory |

mod answers;
pub mod descriptor;
mod memory;

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, PoisonError};

use pgraft_host::QueryResult;
use pgraft_replica::{CachedAnswer, Index, ReadLease};

use crate::environment::clock::boottime_ns;
use crate::rpc::{Answer, Op};
use crate::state::key_slots::{SLOTS, is_get, slot_of, with_revision};

use answers::{Answers, Stored};
use memory::Memory;

/// The version of the layout. A node gives its memory only to a client with the same version.
pub const LAYOUT: u32 = 1;

const LEASE_UNTIL_NS: usize = 0;
const COMMIT: usize = 1;
const APPLIED: usize = 2;
const REVISION: usize = 3;
const ALL_WRITTEN: usize = 4;
const FIRST_SLOT: usize = 8;
const ANSWERS: usize = FIRST_SLOT + SLOTS;
const WORDS: usize = ANSWERS + answers::WORDS;

/// Whether the cache can have the answer to this operation. Other stale queries are mostly the
/// further pages of a scan, which nobody repeats.
pub fn is_cacheable(op: &Op) -> bool {
    match op {
        Op::LeaseQuery { .. } => true,
        Op::Query { machine, payload, stale: true } => is_get(machine, payload),
        _ => false,
    }
}

fn query_of(op: &Op) -> Option<(&str, &[u8])> {
    match op {
        Op::LeaseQuery { machine, payload } | Op::Query { machine, payload, stale: true } => {
            Some((machine, payload))
        }
        _ => None,
    }
}

/// The node's side. Each start of a node has new memory, so nothing in it survives a restart.
pub(crate) struct SharedCache {
    file: OwnedFd,
    memory: Memory,
    adding: Mutex<()>,
}

impl SharedCache {
    pub(crate) fn create() -> io::Result<SharedCache> {
        let (file, memory) = Memory::create(WORDS)?;
        Ok(SharedCache { file, memory, adding: Mutex::default() })
    }

    pub(crate) fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    pub(crate) fn set_lease(&self, lease: Option<ReadLease>) {
        if let Some(lease) = lease {
            self.memory.store(COMMIT, lease.index.0);
        }
        self.memory.store(LEASE_UNTIL_NS, lease.map_or(0, |lease| lease.until_ns));
    }

    /// The entry `index` has written a key of this slot; with `None`, any key.
    pub(crate) fn set_written(&self, slot: Option<usize>, index: Index) {
        self.memory.store(slot.map_or(ALL_WRITTEN, |slot| FIRST_SLOT + slot), index.0);
    }

    /// Call this after [`SharedCache::set_written`] for all entries up to `index`.
    pub(crate) fn set_applied(&self, index: Index, revision: u64) {
        self.memory.store(REVISION, revision);
        self.memory.store(APPLIED, index.0);
    }

    /// Keeps an answer. Rejections are not kept: the query may have been stopped early.
    pub(crate) fn add(&self, op: &Op, answer: &Answer) {
        let Answer::Outcome { index, outcome: Ok(reply) } = answer else { return };
        let Some(query) = query_of(op) else { return };
        let _only_writer = self.adding.lock().unwrap_or_else(PoisonError::into_inner);
        let answers = Answers::new(&self.memory, ANSWERS);
        // A second copy of a usable answer would only displace others.
        if answers.get(query).is_none_or(|old| old.index < written(&self.memory, old.slot)) {
            let slot = slot_of(query.0, query.1);
            answers.add(query, &Stored { index: Index(*index), slot, reply: reply.clone() });
        }
    }
}

/// The last applied entry that can have changed an answer with this slot.
fn written(memory: &Memory, slot: Option<usize>) -> Index {
    let own = memory.load(slot.map_or(APPLIED, |slot| FIRST_SLOT + slot));
    Index(own.max(memory.load(ALL_WRITTEN)))
}

/// A client's side.
pub struct CacheReader {
    memory: Memory,
    /// The node's clock is at most this much ahead. It can be in another time namespace.
    clock_offset_ns: i64,
}

impl CacheReader {
    /// Maps the `file` that came with the `reply` to [`Op::SharedCache`]. `asked_ns` is
    /// [`boottime_ns`] before that request.
    ///
    /// # Errors
    /// If this is not such a file or reply, or the address space is used up.
    pub fn open(file: &OwnedFd, reply: &[u8], asked_ns: u64) -> io::Result<CacheReader> {
        let node_ns = u64::from_le_bytes(reply.try_into().map_err(io::Error::other)?);
        let clock_offset_ns = node_ns.wrapping_sub(asked_ns).cast_signed();
        Ok(CacheReader { memory: Memory::open(file, WORDS)?, clock_offset_ns })
    }

    /// The answer that the node would give. `connection` has brought the file, and is idle.
    pub fn get(&self, op: &Op, connection: &UnixStream) -> Option<Answer> {
        let memory = &self.memory;
        let Stored { index, slot, reply } = Answers::new(memory, ANSWERS).get(query_of(op)?)?;
        // The order is the reverse of the writers', so each value is as new as those before it.
        let until_ns = memory.load(LEASE_UNTIL_NS);
        let lease = ReadLease { until_ns, index: Index(memory.load(COMMIT)) };
        let applied = Index(memory.load(APPLIED));
        let revision = memory.load(REVISION);
        let written = written(memory, slot);
        let is_node_running = descriptor::is_open(connection);
        let found = CachedAnswer { index, written, applied, lease, is_node_running };
        let now_ns = boottime_ns().saturating_add_signed(self.clock_offset_ns);
        found.is_hit(now_ns, matches!(op, Op::Query { .. })).then(|| {
            let result = QueryResult { index, outcome: Ok(reply) };
            let QueryResult { index, outcome } = with_revision(result, applied, revision);
            Answer::Outcome { index: index.0, outcome }
        })
    }
}

#[cfg(test)]
mod tests;

//! The state of the machines, state.db. The applier writes it, readers answer queries from it, and
//! snapshots copy it to other nodes. A received snapshot becomes a new file, `state-N.db`; N is its
//! *generation*.

pub(crate) mod applier;
pub(crate) mod checkpointer;
pub(crate) mod commits;
pub(crate) mod key_events;
mod key_slots;
pub(crate) mod key_waiters;
mod last_writes;
mod query_cache;
pub(crate) mod readers;
pub(crate) mod recovery;
mod refusals;
pub mod shared_cache;
pub(crate) mod snapshots;
pub(crate) mod timer_failures;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pgraft_host::{Applier, Effect, Fault, Rejection};
use pgraft_replica::{Index, Term};

use crate::machines::{KV, NO_SPACE};

/// Chunks of a snapshot that are buffered between the connection and the worker that reads or
/// writes the file.
const CHUNKS_IN_FLIGHT: usize = 4;

/// The applier's report after a batch. The leader's duties are based on it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ApplierReport {
    /// Effects that machines have requested and that the leader must perform. The number is the
    /// earliest time for this, in Unix milliseconds.
    pub(crate) outbox: Vec<(u64, Effect)>,
    /// The wake-ups that machines have requested: the machine, and the time in Unix milliseconds.
    pub(crate) wakes: Vec<(String, u64)>,
    /// The machine whose migration needs another step, and the number of that step.
    pub(crate) next_migration: Option<(String, u32)>,
    /// Digests of the tables, and the index at which they were taken.
    pub(crate) digests: (Index, Vec<(u32, u128)>),
    /// Timestamp of the last applied entry, Unix milliseconds. It is the only clock that machines
    /// see.
    pub(crate) time_ms: u64,
    /// Term of the last applied entry.
    pub(crate) term: Term,
    /// Whether `kv` runs the module of an earlier release.
    pub(crate) is_kv_old: bool,
    /// The commands in `outbox` that must not be delivered, by machine and id of the effect.
    pub(crate) refusals: BTreeMap<(u32, u64), Rejection>,
}

impl ApplierReport {
    pub(crate) fn of(applier: &Applier) -> ApplierReport {
        let outbox = applier.due_effects();
        let refusals = outbox.iter().filter_map(|(_, effect)| {
            Some(((effect.machine, effect.id), refusals::refusal_of(applier, effect)?))
        });
        ApplierReport {
            refusals: refusals.collect(),
            outbox,
            wakes: applier.wakes(),
            next_migration: applier.next_migration(),
            digests: applier.digests(),
            time_ms: applier.meta().time_ms,
            term: applier.meta().term,
            is_kv_old: applier.runs(KV, &pgraft_bundle::earlier()[0].sha256),
        }
    }
}

/// The disk space that this node's data uses. The applier updates it.
#[derive(Debug, Default)]
pub(crate) struct Space {
    used_bytes: AtomicU64,
    has_alarm: AtomicBool,
    has_quota: AtomicBool,
}

impl Space {
    /// Size of the pages of state.db that contain data.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Whether the alarm NOSPACE is active; see `clients/gateway/quota.rs`.
    pub(crate) fn has_alarm(&self) -> bool {
        self.has_alarm.load(Ordering::Relaxed)
    }

    /// From now on, the size is measured after each batch, not only after each commit.
    pub(crate) fn enable_quota(&self) {
        self.has_quota.store(true, Ordering::Relaxed);
    }

    pub(crate) fn update(&self, applier: &mut Applier) -> Result<(), Fault> {
        if applier.is_committed() || self.has_quota.load(Ordering::Relaxed) {
            self.used_bytes.store(applier.used_bytes()?, Ordering::Relaxed);
        }
        self.has_alarm.store(applier.has_machine(NO_SPACE), Ordering::Relaxed);
        Ok(())
    }
}

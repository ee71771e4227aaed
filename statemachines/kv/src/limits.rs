//! Limits of the key-value state machine.

/// Maximum size of a key in bytes.
pub const KEY_BYTES_MAX: usize = 2000;
/// Maximum size of a key before version 1.2.0 of the module.
pub const KEY_BYTES_BEFORE_1_2: usize = 1 << 10;
/// Maximum size of a value in bytes.
pub const VALUE_BYTES_MAX: usize = 2_000_000;
/// Size of an encoded command that every version of the module accepts. It is etcd's default limit.
pub const REQUEST_BYTES_MAX: usize = (1 << 20) + (1 << 19);
/// Maximum size of an encoded command. One entry of the log can hold a little more.
pub const REQUEST_BYTES_CEILING: usize = 2_080_000;
/// Number of operations in a transaction that every version of the module accepts. It is etcd's
/// default limit. The longest of the lists `compare`, `success` and `failure` counts. Nested
/// transactions must fit into the rest.
pub const TXN_OPS_MAX: usize = 128;
/// Maximum number of operations in a transaction.
pub const TXN_OPS_CEILING: usize = 65_536;
/// Maximum depth of nested transactions. They are decoded and run recursively, and a module has a
/// small stack.
pub const TXN_DEPTH_MAX: usize = 16;
/// Minimum time to live of a lease in seconds. Shorter times are increased to it. (etcd: one and a
/// half election timeouts.)
pub const LEASE_TTL_SECONDS_MIN: i64 = 2;
/// Maximum time to live of a lease in seconds, as in etcd.
pub const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// Maximum number of keys that one request can change. All other writes wait for it.
pub const REQUEST_CHANGES_MAX: u32 = 200_000;
/// Maximum total size of these keys and their new values in bytes.
pub const REQUEST_CHANGES_BYTES_MAX: usize = 20 << 20;
/// Maximum number of changes of one request for which there are events. The host allows 16,384.
pub const EVENTS_MAX: u32 = 16_000;
/// Maximum total size of the keys and values of these changes, in bytes.
pub const EVENTS_BYTES_MAX: usize = 3 << 20;
/// Maximum number of keys of an ended lease that one revision deletes. Later revisions delete the
/// rest. A wake-up must never fail, so this fits into the default limits of a machine.
pub const LEASE_KEYS_PER_REVISION_MAX: usize = 12_000;
/// Size of these keys, in bytes, after which the revision ends.
pub const LEASE_BYTES_PER_REVISION_MAX: usize = 2 << 20;
/// Number of deleted keys after which a wake-up ends no further lease.
pub const LEASE_KEYS_PER_WAKE_SOFT_MAX: usize = 1000;
/// Maximum number of leases that end in one wake-up, as in etcd. The next wake-up ends the rest.
pub const LEASES_ENDED_PER_WAKE_MAX: usize = 500;
/// Maximum number of change rows that one compaction step reads.
pub const COMPACTION_STEP_ROWS_MAX: u32 = 1000;
/// Maximum size of the change rows that one compaction step reads, in bytes.
pub const COMPACTION_STEP_BYTES_MAX: u32 = 1 << 20;
/// Pause between two compaction steps in milliseconds, measured with the times of the log entries.
pub const COMPACTION_PAUSE_MS: u64 = 10;
/// Maximum number of events in one history reply. It can be exceeded, because a revision is never
/// split.
pub const HISTORY_EVENTS_MAX: usize = 1000;
/// Total size of keys and values, in bytes, after which a history reply ends.
pub const HISTORY_BYTES_SOFT_MAX: usize = 512 << 10;
/// Size of the events, in bytes, above which a revision does not fit into a history reply. Each
/// counts with its key, its value and [`EVENT_HEADER_BYTES_MAX`].
pub const HISTORY_BYTES_MAX: usize = 4_100_000;
/// Maximum size of an encoded event without its key and value.
pub const EVENT_HEADER_BYTES_MAX: usize = 56;
/// Maximum number of changes that are read for one history reply.
pub const HISTORY_CHANGES_MAX: usize = 20_000;
/// Maximum number of keys, including deleted ones, that are examined for one page.
pub const PAGE_KEYS_MAX: usize = 8192;
/// Total size of keys and values, in bytes, after which a page ends.
pub const PAGE_BYTES_SOFT_MAX: usize = 1 << 20;

const _: () = {
    // The host stores keys up to 2 KiB and values up to 2 MiB (see statemachines/wit). Our keys
    // also contain a prefix and a lease id, and our values the key and a header.
    assert!(KEY_BYTES_MAX + 16 <= 2 << 10);
    assert!(VALUE_BYTES_MAX + KEY_BYTES_MAX + 128 <= 2 << 20);
    assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX < REQUEST_BYTES_CEILING);
    // One wake-up can end a lease with this many keys, after other leases.
    assert!(LEASE_KEYS_PER_WAKE_SOFT_MAX + LEASE_KEYS_PER_REVISION_MAX < EVENTS_MAX as usize);
    assert!(LEASE_BYTES_PER_REVISION_MAX + KEY_BYTES_MAX <= EVENTS_BYTES_MAX);
    assert!(HISTORY_BYTES_SOFT_MAX + 2 * KEY_BYTES_MAX + VALUE_BYTES_MAX < HISTORY_BYTES_MAX);
};

//! Commands, queries, replies and events of the key-value state machine. They have the same meaning
//! as in etcd; see docs/SQL.md. codec.rs encodes them.

/// Prefix of the keys of sessions of SQL that hold a lock or wait for it. These keys have no
/// history: a read of an older revision does not find those that have changed since.
pub const LOCKS: &[u8] = b"\0lock/";

/// Commands change the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Writes a key.
    Put(Put),
    /// Deletes a key or a range of keys.
    DeleteRange(DeleteRange),
    /// Runs one of two lists of operations, depending on conditions. All changes get the same
    /// revision.
    Txn(Txn),
    /// Deletes old revisions.
    Compact {
        /// Reads below this revision are refused afterwards.
        revision: i64,
    },
    /// Creates a lease.
    LeaseGrant {
        /// Id of the lease; 0 lets the state machine choose one.
        id: i64,
        /// Time to live in seconds. Values below [`crate::LEASE_TTL_SECONDS_MIN`] are increased to
        /// it.
        ttl: i64,
    },
    /// Ends a lease and deletes its keys.
    LeaseRevoke {
        /// Id of the lease.
        id: i64,
    },
    /// Renews a lease: it gets its full time again.
    LeaseKeepAlive {
        /// Id of the lease.
        id: i64,
    },
}

/// Queries only read the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads a range of keys.
    Range(RangeRequest),
    /// Returns the remaining time of a lease.
    LeaseTimeToLive {
        /// Id of the lease.
        id: i64,
        /// Whether to return the keys attached to the lease.
        keys: bool,
    },
    /// Returns all leases.
    Leases,
    /// Returns statistics about the store.
    Status,
    /// Returns the changes since a revision. Watchers that start at an old revision use this.
    History(HistoryRequest),
    /// Reads the next keys of several ranges. Since version 1.1.0 of the module.
    Page(PageRequest),
}

/// Writes a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Put {
    /// The key. Must not be empty.
    pub key: Vec<u8>,
    /// The value. Can be empty.
    pub value: Vec<u8>,
    /// Id of the lease to attach the key to; 0 means none. The key is detached from its old lease.
    pub lease: i64,
    /// Whether to return the previous key-value pair.
    pub prev_kv: bool,
    /// Keeps the current value. The key must exist, and `value` must be empty.
    pub ignore_value: bool,
    /// Keeps the current lease. The key must exist, and `lease` must be 0.
    pub ignore_lease: bool,
}

impl Put {
    /// Creates a put without options.
    pub fn new(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Put {
        Put { key: key.into(), value: value.into(), ..Put::default() }
    }
}

/// Deletes a key or a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRange {
    /// The first key. Must not be empty.
    pub key: Vec<u8>,
    /// End of the range (excluded). Empty means only `key`; "\0" means all keys from `key` on.
    pub range_end: Vec<u8>,
    /// Whether to return the deleted key-value pairs.
    pub prev_kv: bool,
}

/// A transaction: runs `success` if all conditions in `compare` hold, otherwise `failure`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions. An empty list counts as true.
    pub compare: Vec<Compare>,
    /// Operations to run if all conditions hold.
    pub success: Vec<Op>,
    /// Operations to run otherwise.
    pub failure: Vec<Op>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads keys, including the changes of earlier operations in the transaction.
    Range(RangeRequest),
    /// Writes a key.
    Put(Put),
    /// Deletes keys.
    DeleteRange(DeleteRange),
    /// A nested transaction. Its conditions are checked against the state before the outermost
    /// transaction.
    Txn(Txn),
}

/// A condition on one key, or on every key of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key. Must not be empty.
    pub key: Vec<u8>,
    /// End of the range: see [`RangeRequest`].
    pub range_end: Vec<u8>,
    /// The required relation between the stored value and `target`.
    pub result: CompareResult,
    /// The property to compare, and the value to compare it with.
    pub target: CompareTarget,
}

/// Relation between the stored value and the value in the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareResult {
    /// The stored value is equal.
    Equal,
    /// The stored value is greater.
    Greater,
    /// The stored value is less.
    Less,
    /// The stored value is different.
    NotEqual,
}

/// The property to compare, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    /// The version; 0 if the key does not exist.
    Version(i64),
    /// The create revision; 0 if the key does not exist.
    Create(i64),
    /// The mod revision; 0 if the key does not exist.
    Mod(i64),
    /// The value. If the key does not exist, the condition is false, even for `NotEqual`.
    Value(Vec<u8>),
    /// The lease; 0 if the key does not exist.
    Lease(i64),
}

/// Reads a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRequest {
    /// The first key. Must not be empty.
    pub key: Vec<u8>,
    /// End of the range (excluded). Empty means only `key`; "\0" means all keys from `key` on.
    pub range_end: Vec<u8>,
    /// Maximum number of pairs to return; 0 or less means no limit.
    pub limit: i64,
    /// Read the state after this revision; 0 or less means the current state.
    pub revision: i64,
    /// Sort order of the pairs.
    pub sort_order: SortOrder,
    /// Property to sort by.
    pub sort_target: SortTarget,
    /// Return the pairs without their values.
    pub keys_only: bool,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Minimum mod revision of the returned pairs. In this and the next three fields, 0 means no
    /// limit.
    pub min_mod_revision: i64,
    /// Maximum mod revision of the returned pairs.
    pub max_mod_revision: i64,
    /// Minimum create revision of the returned pairs.
    pub min_create_revision: i64,
    /// Maximum create revision of the returned pairs.
    pub max_create_revision: i64,
}

impl RangeRequest {
    /// Reads one key in its current state.
    pub fn key(key: impl Into<Vec<u8>>) -> RangeRequest {
        RangeRequest { key: key.into(), ..RangeRequest::default() }
    }

    /// Reads all keys with this prefix in their current state. An empty prefix means all keys.
    pub fn prefix(prefix: &[u8]) -> RangeRequest {
        let (key, range_end) = prefix_range(prefix);
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }
}

impl DeleteRange {
    /// Deletes one key.
    pub fn key(key: impl Into<Vec<u8>>) -> DeleteRange {
        DeleteRange { key: key.into(), ..DeleteRange::default() }
    }

    /// Deletes all keys with this prefix. An empty prefix means all keys.
    pub fn prefix(prefix: &[u8]) -> DeleteRange {
        let (key, range_end) = prefix_range(prefix);
        DeleteRange { key, range_end, prev_kv: false }
    }
}

/// Returns `key` and `range_end` for all keys with this prefix.
pub fn prefix_range(prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let key = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
    let end = pgraft_sdk::prefix_end(prefix);
    (key, if end.is_empty() { vec![0] } else { end })
}

/// Sort order of the pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortOrder {
    /// Ascending.
    #[default]
    None,
    /// Ascending.
    Ascend,
    /// Descending.
    Descend,
}

/// Property to sort by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortTarget {
    /// The key.
    #[default]
    Key,
    /// The version.
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Mod,
    /// The value.
    Value,
}

/// Asks for the changes since a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryRequest {
    /// See [`RangeRequest`].
    pub key: Vec<u8>,
    /// See [`RangeRequest`].
    pub range_end: Vec<u8>,
    /// The first revision to return; 0 means the revision after the current one.
    pub start_revision: i64,
}

/// Asks for the first keys of some ranges. Unlike a [`RangeRequest`], it does not count the other
/// keys, so its cost does not depend on their number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageRequest {
    /// The ranges in ascending order, each as `key` and `range_end` of a [`RangeRequest`].
    pub ranges: Vec<(Vec<u8>, Vec<u8>)>,
    /// Read the state after this revision; 0 or less means the current state.
    pub revision: i64,
    /// Maximum number of pairs to return; 0 or less means as many as fit into a page.
    pub limit: i64,
    /// Return the pairs without their values.
    pub keys_only: bool,
}

/// Reply to [`Query::Page`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageReply {
    /// Current revision, even if an older revision was read.
    pub revision: i64,
    /// Reads below this revision are refused; 0 if the store was never compacted.
    pub compact_revision: i64,
    /// The key-value pairs. There can be none although the ranges are not finished.
    pub kvs: Vec<KeyValue>,
    /// The key with which the next page begins; `None` if the ranges are finished.
    pub next: Option<Vec<u8>>,
}

/// A key with its value and metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Vec<u8>,
    /// Revision in which the key was created. A key that is deleted and written again counts as
    /// new.
    pub create_revision: i64,
    /// Revision of the last write.
    pub mod_revision: i64,
    /// Number of writes since the key was created, starting at 1.
    pub version: i64,
    /// Id of the attached lease; 0 means none.
    pub lease: i64,
    /// The value.
    pub value: Vec<u8>,
}

/// Replies to commands and queries. In all of them, `revision` is the current revision of the
/// store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Reply to [`Command::Put`].
    Put {
        /// Revision of this write.
        revision: i64,
        /// The previous pair, if requested and if there was one.
        prev_kv: Option<KeyValue>,
    },
    /// Reply to [`Command::DeleteRange`].
    DeleteRange {
        /// Current revision.
        revision: i64,
        /// Number of deleted keys.
        deleted: i64,
        /// The deleted pairs, if requested.
        prev_kvs: Vec<KeyValue>,
    },
    /// Reply to [`Query::Range`].
    Range(RangeReply),
    /// Reply to [`Command::Txn`].
    Txn(TxnReply),
    /// Reply to [`Command::Compact`].
    Compact {
        /// Current revision.
        revision: i64,
    },
    /// Reply to [`Command::LeaseGrant`].
    LeaseGrant {
        /// Current revision.
        revision: i64,
        /// Id of the lease.
        id: i64,
        /// The granted time to live in seconds.
        ttl: i64,
    },
    /// Reply to [`Command::LeaseRevoke`].
    LeaseRevoke {
        /// Current revision.
        revision: i64,
    },
    /// Reply to [`Command::LeaseKeepAlive`].
    LeaseKeepAlive {
        /// Current revision.
        revision: i64,
        /// Id of the lease.
        id: i64,
        /// New remaining time in seconds; 0 if the lease does not exist.
        ttl: i64,
    },
    /// Reply to [`Query::LeaseTimeToLive`].
    LeaseTimeToLive {
        /// Current revision.
        revision: i64,
        /// Id of the lease.
        id: i64,
        /// Remaining time in seconds; -1 if the lease does not exist.
        ttl: i64,
        /// The granted time to live in seconds; -1 if the lease has ended, but some of its keys
        /// are not deleted yet.
        granted_ttl: i64,
        /// The attached keys in ascending order, if requested.
        keys: Vec<Vec<u8>>,
    },
    /// Reply to [`Query::Leases`].
    Leases {
        /// Current revision.
        revision: i64,
        /// Ids of the leases, sorted as unsigned numbers.
        ids: Vec<i64>,
    },
    /// Reply to [`Query::Status`].
    Status(Status),
    /// Reply to [`Query::History`].
    History(HistoryReply),
    /// Reply to [`Query::Page`].
    Page(PageReply),
}

/// Reply to [`Query::Range`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeReply {
    /// Current revision, even if an older revision was read.
    pub revision: i64,
    /// The key-value pairs.
    pub kvs: Vec<KeyValue>,
    /// True if `limit` left out some pairs.
    pub more: bool,
    /// Number of keys in the range at the requested revision, before filters and limit.
    pub count: i64,
}

/// Reply to [`Command::Txn`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnReply {
    /// Current revision.
    pub revision: i64,
    /// Whether all conditions held.
    pub succeeded: bool,
    /// One reply per operation that was run.
    pub responses: Vec<Reply>,
}

/// Statistics about the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Current revision.
    pub revision: i64,
    /// Reads below this revision are refused; 0 if the store was never compacted.
    pub compact_revision: i64,
    /// True while a compaction still deletes rows.
    pub compacting: bool,
    /// Number of existing keys.
    pub keys: u64,
    /// Number of deleted keys whose old revisions are still stored.
    pub tombstones: u64,
    /// Number of stored changes, including the current ones.
    pub changes: u64,
    /// Number of leases.
    pub leases: u64,
}

/// Reply to [`Query::History`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryReply {
    /// Current revision.
    pub revision: i64,
    /// The changes in order. A revision is never split between two replies.
    pub events: Vec<Event>,
    /// Start revision for the next request.
    pub next_revision: i64,
}

/// A change of one key. The state machine emits it as the payload of an event whose topic is the
/// key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Kind of the change.
    pub kind: EventKind,
    /// The pair after the change. For a deleted key, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    /// Mod revision of the previous pair; 0 if there was none. To read the previous pair, read the
    /// key at this revision, unless it was compacted.
    pub prev_revision: i64,
}

/// Kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
}

//! Reasons to refuse a command or query. The codes are part of the interface. The texts are the
//! same as etcd's where possible, because etcd clients compare them.

use pgraft_sdk::Error;
use pgraft_sdk::codec::CodecError;

use crate::limits::{
    KEY_BYTES_MAX, REQUEST_CHANGES_BYTES_MAX, REQUEST_CHANGES_MAX, VALUE_BYTES_MAX,
};

/// Reason to refuse a command or query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The bytes are not a valid command or query.
    Malformed(CodecError),
    /// The key is empty.
    EmptyKey,
    /// The key is longer than [`KEY_BYTES_MAX`].
    KeyTooLarge(usize),
    /// The value is longer than [`VALUE_BYTES_MAX`].
    ValueTooLarge(usize),
    /// The command is longer than [`crate::REQUEST_BYTES_CEILING`].
    RequestTooLarge,
    /// `ignore_value` or `ignore_lease` was set for a key that does not exist.
    KeyNotFound,
    /// `ignore_value` was set together with a value.
    ValueProvided,
    /// `ignore_lease` was set together with a lease.
    LeaseProvided,
    /// The transaction has more operations than [`crate::TXN_OPS_CEILING`].
    TooManyOps,
    /// The transaction writes a key twice.
    DuplicateKey,
    /// The requested revision was deleted by a compaction.
    Compacted,
    /// The requested revision is greater than the current revision.
    FutureRevision,
    /// The lease does not exist.
    LeaseNotFound,
    /// A lease with this id already exists.
    LeaseExists,
    /// The time to live is longer than [`crate::LEASE_TTL_SECONDS_MAX`].
    LeaseTtlTooLarge,
    /// The request changes more keys than [`crate::REQUEST_CHANGES_MAX`], or these keys and their
    /// new values have more than [`crate::REQUEST_CHANGES_BYTES_MAX`] bytes in total.
    TooManyChanges,
    /// The changes of the first requested revision do not fit into one reply. Read them with
    /// [`crate::LargeRevision`].
    RevisionTooLarge,
    /// An import cannot begin, because clients have written keys.
    HasKeys,
    /// The pairs of an import are out of order, or newer than its beginning.
    InvalidImport,
}

impl Rejection {
    /// All codes with their texts; see docs/FORMATS.md. A code never changes its meaning.
    pub const TABLE: [(u32, &'static str); 19] = [
        (100, "malformed command or query"),
        (101, "etcdserver: key is not provided"),
        (102, "key is too large"),
        (103, "value is too large"),
        (104, "etcdserver: request is too large"),
        (105, "etcdserver: key not found"),
        (106, "etcdserver: value is provided"),
        (107, "etcdserver: lease is provided"),
        (108, "etcdserver: too many operations in txn request"),
        (109, "etcdserver: duplicate key given in txn request"),
        (110, "etcdserver: mvcc: required revision has been compacted"),
        (111, "etcdserver: mvcc: required revision is a future revision"),
        (112, "etcdserver: requested lease not found"),
        (113, "etcdserver: lease already exists"),
        (114, "etcdserver: too large lease TTL"),
        (115, "request changes too many keys"),
        (116, "the changes of this revision do not fit into one reply"),
        (117, "the cluster has keys already"),
        (118, "the pairs do not belong to this import"),
    ];

    const fn position(&self) -> usize {
        match self {
            Rejection::Malformed(_) => 0,
            Rejection::EmptyKey => 1,
            Rejection::KeyTooLarge(_) => 2,
            Rejection::ValueTooLarge(_) => 3,
            Rejection::RequestTooLarge => 4,
            Rejection::KeyNotFound => 5,
            Rejection::ValueProvided => 6,
            Rejection::LeaseProvided => 7,
            Rejection::TooManyOps => 8,
            Rejection::DuplicateKey => 9,
            Rejection::Compacted => 10,
            Rejection::FutureRevision => 11,
            Rejection::LeaseNotFound => 12,
            Rejection::LeaseExists => 13,
            Rejection::LeaseTtlTooLarge => 14,
            Rejection::TooManyChanges => 15,
            Rejection::RevisionTooLarge => 16,
            Rejection::HasKeys => 17,
            Rejection::InvalidImport => 18,
        }
    }

    /// The rejection code, at least 100.
    pub const fn code(&self) -> u32 {
        Rejection::TABLE[self.position()].0
    }

    fn message(&self) -> String {
        let text = Rejection::TABLE[self.position()].1;
        match self {
            Rejection::Malformed(error) => error.to_string(),
            Rejection::KeyTooLarge(size) => {
                format!("{text}: {size} bytes, at most {KEY_BYTES_MAX} are allowed")
            }
            Rejection::ValueTooLarge(size) => {
                format!("{text}: {size} bytes, at most {VALUE_BYTES_MAX} are allowed")
            }
            Rejection::TooManyChanges => format!(
                "{text}: at most {REQUEST_CHANGES_MAX} keys and {} MiB in total; split the request",
                REQUEST_CHANGES_BYTES_MAX >> 20
            ),
            _ => text.to_owned(),
        }
    }
}

impl From<CodecError> for Rejection {
    fn from(error: CodecError) -> Rejection {
        Rejection::Malformed(error)
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        Error::new(rejection.code(), rejection.message())
    }
}

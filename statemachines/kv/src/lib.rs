//! The built-in key-value state machine. It follows etcd's data model: revisions, leases,
//! transactions, reads at older revisions, and compaction. Every change emits an event. docs/SQL.md
//! describes it for users.
//!
//! The module `machine` passes each request through these parts:
//!
//! ```text
//!  command ──▶ codec ──▶ store::{txn, lease, compaction} ──▶ rows ──▶ storage of the host
//!  query ────▶ codec ──▶ store::{range, page, lease, history} ◀ rows ◀┘
//! ```
//!
//! The node implements watches (with the events and [`Query::History`]) and linearizable reads.
//!
//! Gateways and tests use this crate as a library to encode commands and decode replies.

#![warn(missing_docs)]

mod api;
mod bulk;
mod codec;
mod limits;
mod machine;
#[cfg(feature = "next")]
mod next;
mod rejection;
mod rows;
#[cfg(all(feature = "script", not(target_arch = "wasm32")))]
pub mod script;
mod store;

pub use api::*;
pub use bulk::{Import, LargeRevision};
pub use codec::{CodecError, FORMAT};
pub use limits::*;
pub use machine::Kv;
pub use rejection::Rejection;

pgraft_sdk::export!(Kv);

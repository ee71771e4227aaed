//! etcd's v3 API for a pgraft node: gRPC and JSON on one port. docs/ETCD.md describes it for users.
//!
//! This crate translates between etcd's messages and the commands and queries of the state machine
//! `kv`. It reaches the node only through the trait [`Node`], and does not know Raft or the disk.
//!
//! All of it runs on one thread, which the caller provides:
//!
//! ```text
//!  gRPC ────────────┬─▶ service ─▶ access ── command, query ──▶ Node
//!  JSON ─▶ gateway ─┘      ▲                                     │
//!                          └─ watches ◀── changes ◀── events ────┘
//! ```
//!
//! * `server`: the port, and which paths it serves
//! * `codec`: the buffers for the messages of gRPC
//! * `kv`, `lease`, `watch`, `cluster`, `maintenance`, `lock`, `election`, `health`: the services,
//!   all implemented for [`Api`]
//! * `large_replies`, `paging`, `counts`: replies that are larger than those of the state machine
//! * `measured`: counts the calls for the metrics
//! * `changes`: the newest changes, which all watches of the node share
//! * `interests`: finds the watchers that a change can concern
//! * `gateway`: the same services as JSON
//! * `auth`: users, roles and passwords
//! * `access`: the access that each request needs, and the check whether its caller has it
//! * `sql_keys`: hides the grants and locks of SQL
#![warn(missing_docs)]

mod access;
mod api;
mod auth;
mod authority;
mod changes;
mod cluster;
mod codec;
mod convert;
mod counts;
mod election;
mod gateway;
mod health;
mod info;
mod interests;
mod kv;
mod kv_queries;
mod large_replies;
#[cfg(test)]
mod lazy_node;
mod lease;
mod lock;
mod maintenance;
mod measured;
mod node;
mod options;
mod paging;
pub mod proto;
mod quota;
mod refusal;
mod server;
mod snapshot_file;
mod sort;
mod sql_keys;
mod status;
mod waiting_line;
mod watch;

pub use access::{Access, AllowAll, Caller, CertificateName, Guard, KeyRange};
pub use api::Api;
pub use auth::{NOTICED_AFTER, Permissions};
pub use authority::AuthorityRepair;
pub use cluster::provisional_name;
pub use info::VERSION;
pub use node::{Chunks, Failure, FailureKind, Node, Outcome, Refused, Report, View};
pub use options::Options;
pub use quota::needs_space;
pub use refusal::refuse;
pub use server::{Origin, Port, serve};
pub use snapshot_file::snapshot_bytes;
pub use sql_keys::is_sql_key;
pub use status::failed;

//! The replica makes all consensus decisions of a node and does no I/O.
//!
//! [`Replica::step`] takes an [`Input`] and returns [`Effects`], whose fields are listed in the
//! order in which they must be executed. In production the driver in `pgraft-core` executes them.
//! The simulation and the model checker execute them on simulated disks and networks.
//!
//! ```text
//!  Input                                                                   Effects
//!    |                                                                        ^
//!    v                                                                        |
//!  replica.rs        checks messages, packs commands,       effects_of_ready -+
//!    |               refuses requests when busy                    ^
//!    v                                                             |
//!  raft_adapter.rs   raft-rs: elections, replication, commit --- Ready
//!    |
//!    v
//!  log_view.rs       the recent part of the log, in memory
//! ```
//!
//! Everything runs on the thread of the caller. This crate uses no files, sockets, clocks, threads,
//! system random numbers or hash maps, and it does not interpret commands. Only `raft_adapter` uses
//! raft-rs.
#![warn(missing_docs)]

pub mod body;
mod canonical;
mod conf;
mod effects;
mod input;
pub mod invariants;
mod lease;
pub mod limits;
mod log;
mod message;
mod raft_adapter;
mod replica;
mod stored_commit;
mod view;

pub use conf::{ConfChange, ConfChangeKind, ConfError, ConfState};
pub use effects::{Committed, Effects, Fetch, Persist, Refusal, Role, RoleChange, Stop};
pub use input::{Config, Input, LogRetention, Proposal, StoredState, Ticket};
pub use lease::{CachedAnswer, Lease, ReadLease};
pub use log::{Entry, EntryKind, HardState, Index, NodeId, SnapshotMeta, Term};
pub use message::{Message, MessageKind};
pub use replica::{DropReason, Replica, RestoreError};
pub use stored_commit::StoredCommit;
pub use view::{PeerState, PeerView, View};

//! Model of a cluster: real replicas with modelled disks and a modelled network.
//!
//! Each node is a `pgraft_replica::Replica`, the shipped type, which contains raft-rs and cannot be
//! copied. The model therefore identifies the state of a node by a canonical value
//! (`Replica::canonical`, the disk, and the operations in flight between the two) and stores one
//! sequence of inputs that leads to it. To find the effect of an input, it rebuilds a replica from
//! that sequence once and then remembers the result (`table.rs`). So every step of the model was
//! executed by a real replica. The only possible error is that two different states have the same
//! canonical value. The random walks of `driver/tests/fidelity.rs` look for such states.
//!
//! ```text
//!   cluster.rs  states of the cluster: nodes, messages in flight, history
//!      │  event on a node                             ▲ next state of the node, sent messages
//!      ▼                                              │
//!   table.rs    looks up the result, or computes it once:
//!      │
//!      ▼
//!   step.rs     feeds the replica and carries out its effects on disk.rs and network.rs
//! ```
//!
//! # What can happen
//!
//! - Messages arrive in any order, late, twice, or never.
//! - A node crashes between any two inputs. It loses its memory. Of the unconfirmed writes, any
//!   number of the oldest ones are durable. state.db, the database of the state machine, is
//!   unchanged or returns to its last checkpoint.
//! - Entries are written and applied in order, but at any later time.
//! - Clients propose commands, repeat a command whose result they do not know, read, change members
//!   (one at a time and through joint configurations), and transfer leadership.
//! - Logs are truncated. Snapshots are sent, lost and installed. Connections break. A leader is
//!   suspended for longer than an election timeout.
//!
//! # What is checked
//!
//! - Election Safety, Leader Append-Only, Log Matching, Leader Completeness and State Machine
//!   Safety (Raft paper, figure 3), mostly by `pgraft_replica::invariants`.
//! - A read returns a state that includes everything committed on any node before the read began.
//! - A request gets one reply, a refused command never takes effect, and a command takes effect
//!   once even if it is proposed several times.
//! - Majorities of successive configurations overlap. Two nodes can never be elected by majorities
//!   that do not overlap. A node counts votes by the configuration that it has applied.
//! - A node can start again from its disk, and no replica panics.
//!
//! Each property has a canary: a planted bug in `planted_bug.rs` that violates it.
//!
//! # Simplifications
//!
//! - Time: ticks are not part of the state. With the shortest timeouts that a replica accepts, only
//!   three things can happen between two messages: a follower becomes willing to vote for another
//!   leader, a follower campaigns, or a leader sends a heartbeat. Any other number of ticks has one
//!   of these effects, because raft-rs only compares its tick counters with these timeouts. Any
//!   node may time out at any moment; real timeouts, which depend on rank and random jitter, allow
//!   fewer orders. Not modelled: the ten-second timeout of a snapshot transfer (its failure is an
//!   input), and a slow or blocked disk.
//! - There are few commands. So the log's cache never overflows, and the window of unacknowledged
//!   appends is never full.
//! - Two equal messages in flight count as one. If too many messages are in flight, one is lost,
//!   which can happen to any message. Messages of a term older than the receiver's durable term are
//!   dropped if the replica ignores their kind; durable terms never decrease.
//! - If a replica requests old entries or a snapshot from its own disk, it gets them in the same
//!   step. In some scopes, entries are also written or applied in the same step.
//! - After a crash, state.db has one of two complete states, and a write of raft.db is there
//!   completely or not at all. The model of the store checks that SQLite guarantees this.
//! - The state machine is a list of the commands that took effect. The models of the machines check
//!   real machines.
//!
//! There are three kinds of bounds: those of a scope (`scope.rs`: terms, requests, crashes,
//! messages), the depth, and the time. A breadth-first search checks a scope completely up to a
//! depth; random walks reach deeper states.

mod cache;
mod cluster;
mod disk;
mod fingerprint;
mod history;
mod models;
mod network;
mod node;
mod planted_bug;
mod properties;
mod scope;
mod step;
mod table;
#[cfg(test)]
mod tests;

pub use models::models;

//! A pgraft node: the replica (`node/replica`) with its files, network connections and threads. A
//! node runs in a PostgreSQL background worker or in the program `pgraft`; this crate is the same
//! for both.
//!
//! Each box is a thread, except `read`, which is up to 32 threads. ① to ⑦ are the steps of a write,
//! see docs/INTERNALS.md.
//!
//! ```text
//!    clients                                                      other nodes
//!       │ Unix socket                                                  │ TCP
//! ┌─────┴──────────────────────── node ────────────────────────────────┴─────┐
//! │  ① gateway ⑦  ── DriverRequest ─▶  driver: ② replica ⑤  ── ④ transport   │
//! └─────┬────────────────────────────────┬──────────────▲────────────┬───────┘
//!       │ QueryJob                LogJob │  DriverEvent │            │ ApplyJob
//! ┌─────▼───── read (0..32) ─┐  ┌────────▼─── log ──────┴──┐  ┌──────▼─── apply ─────────┐
//! │ snapshots of state.db    │  │ ③ writes raft.db         │  │ ⑥ writes state.db        │
//! └──────────────────────────┘  └──────────────────────────┘  └──────────────────────────┘
//! ```
//!
//! `log` and `apply` send a `DriverEvent` when a job is done; `read` answers the gateway.
//! A further thread, `checkpoint`, copies the write-ahead log of state.db into the database file.
//!
//! The modules form groups. To understand a group, begin with its file, for example `state.rs`, and
//! continue with the folder `state`:
//!
//! * `node`: settings, data directory, start and stop
//! * `clients`: the Unix socket, and the gateway, which carries out requests. The protocol is in
//!   the crate `pgraft-client`
//! * `consensus`: the driver of the replica, the log, and requests between nodes
//! * `state`: applying entries, answering queries, snapshots
//! * `machines`: compiling and loading the modules of state machines
//! * `environment`: clocks, disks, network and threads; a simulation replaces all of it
#![warn(missing_docs)]

mod clients;
mod consensus;
mod environment;
mod machines;
mod node;
mod state;

pub use consensus::driver::status;
pub use consensus::peer_rpc::{PeerReply, PeerRequest};
pub use environment::{Compiling, Environment, Observer, Work, clock, recording};
pub use machines::compiler::{CompileError, Priority};
pub use machines::saved_rows::saved_rows;
pub use machines::{BuiltInModules, failover, staging};
pub use node::data_dir::DataDirError;
pub use node::finding::{was_called, was_removed};
pub use node::{CertificateError, Ended, Node, StartError, address, restore, settings, take_over};
pub use pgraft_client::{client, rpc};
pub use state::shared_cache;

/// An error and all its sources, on one line.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

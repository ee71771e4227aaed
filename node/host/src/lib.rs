//! Runs replicated state machines: applies committed log entries and answers queries.
//!
//! A machine is a WebAssembly component whose state is a set of rows in state.db. The result of a
//! command depends only on the module, its rows and the log entry, so all replicas compute the
//! same.
//!
//! ```text
//! committed entries ──▶ apply: Applier ────┐ Call
//! outcomes, events  ◀── owns state.db      ├──────▶ guest: a fresh instance for each entry
//!                                          │            │                   ▲
//! requests          ──▶ query: Querier ────┘            ▼                   │
//! answers           ◀── owns a snapshot        tables: the machine's   modules: compiled code,
//!                       of state.db            rows                    shared by all threads
//! ```
//!
//! One thread of the node calls the [`Applier`]. Each thread that answers queries has its own
//! [`Querier`]. How a batch of entries is applied:
//!
//! 1. [`Applier::apply`] opens one transaction. `apply/plan.rs` groups the commands of an entry
//!    into calls. `host_rows/sessions.rs` answers repeated commands.
//! 2. `apply/attempt.rs` makes each call inside a savepoint, through `guest.rs`. The guest uses the
//!    host functions in `guest/call.rs`. `guest/verdict.rs` decides whether its writes are kept.
//! 3. The host updates its own rows in the same transaction: sessions, effects (actions that a
//!    machine requested outside itself), wake times, digests (`host_rows.rs`).
//!
//! There are two kinds of failure. A *rejection* is the outcome of a command and equal on every
//! replica; fuel and other limits are therefore equal, too. A *fault* is a failure of this node:
//! the host stops, and the entry counts as not applied. A fault never becomes the outcome of a
//! command.
//!
//! The host reads no clock. It uses *log time* instead: the time in the newest applied entry, which
//! never goes back and is equal on every replica.
//!
//! [`Specification`] makes the same calls on rows in memory. Checkers use it as a pure function to
//! verify the outcomes that nodes returned.
//!
//! This crate has no compiler and starts no threads. Only a machine's module understands the
//! payload of its commands.
#![warn(missing_docs)]

mod apply;
mod command;
mod fault;
mod guest;
mod host_rows;
pub mod limits;
mod modules;
mod query;
mod rejection;
mod specification;
mod tables;

pub use apply::checks::{has_effects, is_name};
pub use apply::key_writes::KeyWrites;
pub use apply::{Applied, Applier, Bootstrap, WakeUps};
pub use command::change::{Change, MACHINES, NewLimits, Sha256Bytes};
pub use command::fields::{from_hex, hex};
pub use command::{Command, CommandError};
pub use fault::Fault;
pub use guest::interface::{EntryContext, Manifest, Progress};
pub use host_rows::events::{Event, KeptEvent};
pub use host_rows::outbox::Effect;
pub use host_rows::registration::{Migration, PreviousModule, Registration};
pub use host_rows::registry::{is_built_in, machine_in_row};
pub use modules::cache::{CacheError, CachedCode, CodeCache};
pub use modules::{Code, LoadedModules};
pub use pgraft_client_types::system;
pub use pgraft_engine::{Place, STACK_BYTES_MAX, fingerprint as engine_fingerprint};
pub use pgraft_layout::{Column, ColumnType, Comparison, Layout, Lines, Table};
pub use query::listing::{RowListing, SavedMachine, check_listed};
pub use query::rehearsal::probes::{Probe, Probes};
pub use query::rehearsal::report::Rehearsal;
pub use query::table_snapshot::TableSnapshot;
pub use query::{Listed, Querier, QueryResult};
pub use rejection::{HostCode, Outcome, Rejection};
pub use specification::state::State;
pub use specification::{Migrated, Request, Specification, Transition};

#[cfg(test)]
mod tests;

/// Whether a rejection with this code means that the module has run, and has refused or failed.
pub fn is_caused_by_module(code: u32) -> bool {
    use HostCode::{BadInterface, OutOfFuel, OutOfMemory, Quota, ReadOnly, StackOverflow, Trap};
    let faults = [Trap, OutOfFuel, OutOfMemory, StackOverflow, ReadOnly, Quota, BadInterface];
    code >= 100 || faults.iter().any(|it| *it as u32 == code)
}

/// What a person should know if this is the message of a trap that the module has not explained.
pub fn hint_for_trap(message: &str) -> &'static str {
    match message == Rejection::host(HostCode::Trap).message {
        true => {
            "; the node's log names the cause. An invalid address can mean that the module's stack \
             of 128 KiB is full, so keep large values on the heap"
        }
        false => "",
    }
}

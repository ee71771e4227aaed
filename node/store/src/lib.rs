//! Durable storage of a node, in SQLite. `raft.db` holds the Raft log and the hard state.
//! `state-<generation>.db` ("state.db") holds the tables of the machines, the replicated programs.
//! Each installed snapshot is a new generation of this file. No other folder uses rusqlite.
//!
//! ```text
//!  thread of the caller     owns                                      file
//!
//!  log writer               LogStore      one fsync per transaction   raft.db
//!  applier                  StateStore    no fsync                    state.db
//!  checkpointer             Checkpointer  makes state.db durable        "
//!  readers                  StateReader   reads a consistent state      "
//!  snapshot sender          SnapshotSource ---- chunks ---> SnapshotSink on another node
//! ```
//!
//! After a power loss state.db is consistent but may be old. The node then applies the log again,
//! from the applied index stored in the file. Therefore the log may be truncated only up to the
//! index that the [`Checkpointer`] returns. `docs/FORMATS.md` describes the file formats.
//!
//! This crate has no threads and no clocks. It does not retry failed operations and does not
//! interpret keys.
#![warn(missing_docs)]

mod connection;
mod decode;
mod disk;
mod fault;
pub mod limits;
mod log;
mod snapshot;
mod sqlite;
mod state;

pub use disk::ballast::{Ballast, FullDisk, FullDiskAction};
pub use disk::{Disk, remove_older_generations, remove_other_generations};
pub use fault::{Fault, OpenError, SinkError};
pub use log::schema::Identity;
pub use log::{LogStore, Opened};
pub use snapshot::SNAPSHOT_MAGIC;
pub use snapshot::parser::{EachRow, SnapshotContent, SnapshotParser};
pub use snapshot::sink::SnapshotSink;
pub use snapshot::source::SnapshotSource;
pub use state::StateStore;
pub use state::checkpointer::Checkpointer;
pub use state::digest::{AllTotals, RowHasher, RowTotals, Totals};
pub use state::meta::Meta;
pub use state::reader::StateReader;
pub use state::tables::{Page, ReadTables};

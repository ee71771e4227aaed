//! The tables that a call works on: state.db, a snapshot of it, or rows in memory.

pub(crate) mod access;
pub(crate) mod memory;
pub(crate) mod overlay;
pub(crate) mod saved_rows;

use pgraft_store::{ReadTables, StateReader, StateStore};

use crate::rejection::HostCode;
use crate::tables::access::WriteTables;
use crate::tables::memory::MemoryTables;
use crate::tables::overlay::Overlay;

/// The tables that a call works on.
#[derive(Debug)]
pub(crate) enum Tables {
    /// state.db, in the transaction of the batch.
    Writer(StateStore),
    /// A snapshot of state.db, for queries and checks.
    Reader(StateReader),
    /// Rows of a [`crate::Specification`] that the call may change.
    MemoryWriter(MemoryTables),
    /// Rows of a [`crate::Specification`] that the call may only read.
    MemoryReader(MemoryTables),
    /// A snapshot of state.db with changes in memory, for rehearsals.
    Scratch(Overlay),
    /// No tables, for calls such as `describe` that must not read or write rows.
    Nothing,
}

impl Tables {
    /// Read access, or the reason why the call may not read.
    pub(crate) fn reader(&self) -> Result<&dyn ReadTables, HostCode> {
        match self {
            Tables::Writer(store) => Ok(store),
            Tables::Reader(reader) => Ok(reader),
            Tables::Scratch(overlay) => Ok(overlay),
            Tables::MemoryWriter(rows) | Tables::MemoryReader(rows) => Ok(rows),
            Tables::Nothing => Err(HostCode::BadInterface),
        }
    }

    /// Write access, or the reason why the call may not write.
    pub(crate) fn writer(&mut self) -> Result<&mut dyn WriteTables, HostCode> {
        match self {
            Tables::Writer(store) => Ok(store),
            Tables::MemoryWriter(rows) => Ok(rows),
            Tables::Scratch(overlay) => Ok(overlay),
            Tables::Reader(_) | Tables::MemoryReader(_) => Err(HostCode::ReadOnly),
            Tables::Nothing => Err(HostCode::BadInterface),
        }
    }
}

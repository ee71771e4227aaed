//! Streams a state.db to a peer from a read transaction. The writer continues meanwhile.
//!
//! The caller must limit the lifetime of a source, because the WAL cannot restart while it exists.

use bytes::Bytes;
use pgraft_replica::SnapshotMeta;

use crate::fault::WithOperation;
use crate::snapshot::{BODY_BYTES_MAX, ChunkKind, encode_chunk, encode_header, encode_trailer};
use crate::state::digest::AllTotals;
use crate::state::rows::value;
use crate::{Disk, Fault, Meta, OpenError, StateReader};

const FIRST: &str = concat!("SELECT machine,k,", value!(), " FROM kv ORDER BY machine,k");
const AFTER: &str =
    concat!("SELECT machine,k,", value!(), " FROM kv WHERE (machine,k)>(?1,?2) ORDER BY machine,k");

/// A snapshot of state.db that is being sent. It is `Send`.
#[derive(Debug)]
pub struct SnapshotSource {
    reader: StateReader,
    meta: Meta,
    totals: AllTotals,
    stage: Stage,
    /// Number of the next chunk.
    number: u64,
    /// The last row that was read.
    last: Option<(u32, Vec<u8>)>,
    pending: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Header,
    Rows,
    /// All rows were read. Some may still be in `pending`.
    Rest,
    Done,
}

impl SnapshotSource {
    /// Starts a read transaction on the committed state of a generation.
    ///
    /// # Errors
    /// As [`StateReader::open`].
    pub fn open(disk: &Disk, generation: u64) -> Result<SnapshotSource, OpenError> {
        let mut reader = StateReader::open(disk, generation)?;
        let (meta, totals) = reader.begin_with_totals()?;
        let (last, pending) = (None, Vec::new());
        Ok(SnapshotSource { reader, meta, totals, stage: Stage::Header, number: 0, last, pending })
    }

    /// Opens the newest generation that can be read, for a node whose raft.db cannot be trusted.
    ///
    /// # Errors
    /// The error of the oldest generation, if none can be read.
    pub fn open_newest(disk: &Disk) -> Result<SnapshotSource, OpenError> {
        let mut opened = Err(OpenError::Missing { path: disk.state_path(0) });
        for generation in disk.generations()?.into_iter().rev() {
            opened = opened.or_else(|_| SnapshotSource::open(disk, generation));
        }
        opened
    }

    /// The metadata of the snapshot.
    pub fn meta(&self) -> SnapshotMeta {
        self.meta.snapshot()
    }

    /// Returns the next chunk of at most [`crate::limits::CHUNK_BYTES_MAX`] bytes, or `None` after
    /// the last one.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Fault> {
        if self.stage == Stage::Rows && self.pending.len() < BODY_BYTES_MAX {
            self.read_rows()?;
        }
        let (kind, body) = match self.stage {
            Stage::Header => {
                self.stage = Stage::Rows;
                (ChunkKind::Header, encode_header(&self.meta))
            }
            Stage::Rows | Stage::Rest if !self.pending.is_empty() => {
                let rest = self.pending.split_off(self.pending.len().min(BODY_BYTES_MAX));
                (ChunkKind::Rows, std::mem::replace(&mut self.pending, rest))
            }
            Stage::Rows | Stage::Rest => {
                self.stage = Stage::Done;
                self.reader.end()?;
                (ChunkKind::Trailer, encode_trailer(&self.totals))
            }
            Stage::Done => return Ok(None),
        };
        let chunk = encode_chunk(kind, self.number, &body);
        self.number += 1;
        Ok(Some(chunk))
    }

    /// Reads rows into `pending` until it fills a chunk or no rows are left.
    fn read_rows(&mut self) -> Result<(), Fault> {
        let tables = self.reader.tables();
        let (pending, last) = (&mut self.pending, &mut self.last);
        let mut read = || -> rusqlite::Result<bool> {
            let sql = if last.is_some() { AFTER } else { FIRST };
            let mut statement = tables.connection.prepare_cached(sql)?;
            let mut rows = match last.as_ref() {
                Some((machine, key)) => statement.query((machine, key))?,
                None => statement.query([])?,
            };
            while let Some(row) = rows.next()? {
                let machine: u32 = row.get(0)?;
                let (key, value) = (row.get_ref(1)?.as_blob()?, row.get_ref(2)?.as_blob()?);
                pending.extend_from_slice(&machine.to_le_bytes());
                for part in [key, value] {
                    let length = u32::try_from(part.len()).expect("VALUE_BYTES_MAX fits u32");
                    pending.extend_from_slice(&length.to_le_bytes());
                }
                pending.extend_from_slice(key);
                pending.extend_from_slice(value);
                if pending.len() >= BODY_BYTES_MAX {
                    *last = Some((machine, key.to_vec()));
                    return Ok(false);
                }
            }
            Ok(true)
        };
        if read().during("read rows for a snapshot", tables.path)? {
            self.stage = Stage::Rest;
        }
        Ok(())
    }
}

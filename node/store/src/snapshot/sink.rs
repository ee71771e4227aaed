//! Builds a new state.db from a snapshot stream, which a peer sends or a file contains. Everything
//! in the stream is verified.
//!
//! The file is used only after raft.db refers to its generation. If the node crashes before that,
//! [`crate::remove_other_generations`] deletes the file.

use std::path::PathBuf;

use pgraft_replica::{ConfState, Index, SnapshotMeta};
use rusqlite::Connection;

use crate::connection::{self, Purpose};
use crate::fault::WithOperation;
use crate::snapshot::parser::{SnapshotContent, SnapshotParser};
use crate::state::meta::encode_row;
use crate::state::{rows, schema};
use crate::{Disk, Fault, Meta, SinkError};

/// A state.db being built from a snapshot. It is `Send`. Dropping it before `finish` has succeeded
/// deletes the file.
#[derive(Debug)]
pub struct SnapshotSink {
    disk: Disk,
    path: PathBuf,
    generation: u64,
    /// `None` after the file was closed, so that it can be deleted.
    connection: Option<Connection>,
    parser: SnapshotParser,
    finished: bool,
}

impl SnapshotSink {
    /// Creates the state.db of a generation that is not in use. Deletes the files of an earlier
    /// attempt.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn create(disk: &Disk, generation: u64) -> Result<SnapshotSink, Fault> {
        let path = disk.state_path(generation);
        disk.remove_database(&path)?;
        let operation = "create a state for a snapshot";
        let connection =
            connection::open(disk, &path, Purpose::SnapshotBuild, true).during(operation, &path)?;
        let sink = SnapshotSink {
            disk: disk.clone(),
            path,
            generation,
            connection: Some(connection),
            parser: SnapshotParser::default(),
            finished: false,
        };
        // No journal is needed: an unfinished file is deleted as a whole.
        sink.run("PRAGMA journal_mode=OFF; PRAGMA auto_vacuum=INCREMENTAL", operation)?;
        sink.run("BEGIN IMMEDIATE", operation)?;
        schema::create_tables(sink.open_connection()).during(operation, &sink.path)?;
        Ok(sink)
    }

    /// Processes the next bytes of the stream. Chunks may be split at any position.
    ///
    /// # Errors
    /// As [`SnapshotParser::write`], or when the disk fails.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), SinkError> {
        let connection = self.connection.as_ref().expect("open until finish is done");
        self.parser.write(bytes, &mut |machine, key, value| {
            let inserted = rows::put(connection, machine, key, value, false);
            inserted.during("insert a row of a snapshot", &self.path)?;
            Ok(())
        })
    }

    /// Verifies that the stream is complete and matches `expected`, and makes the file durable.
    /// This checks the structure of the file and takes two fsyncs.
    ///
    /// # Errors
    /// As [`SnapshotParser::finish`]; [`SinkError::Mismatch`] also if the meta differs from
    /// `expected`. The file is then deleted.
    pub fn finish(mut self, expected: &SnapshotMeta) -> Result<(), SinkError> {
        let content = std::mem::take(&mut self.parser).finish()?;
        content.check(expected)?;
        self.complete(&content.meta, &content)
    }

    /// Like [`SnapshotSink::finish`], for the first state of a new cluster. The state gets an empty
    /// Raft configuration, because the new cluster has other members. Its applied index is higher
    /// than that of the snapshot by `skipped`.
    ///
    /// # Errors
    /// As [`SnapshotParser::finish`]. The file is then deleted.
    pub fn finish_for_new_cluster(mut self, skipped: u64) -> Result<SnapshotContent, SinkError> {
        let content = std::mem::take(&mut self.parser).finish()?;
        let applied = Index(content.meta.applied.0.saturating_add(skipped));
        let meta = Meta { applied, conf: ConfState::default(), ..content.meta.clone() };
        self.complete(&meta, &content)?;
        Ok(content)
    }

    fn complete(mut self, meta: &Meta, content: &SnapshotContent) -> Result<(), SinkError> {
        let operation = "finish the state of a snapshot";
        self.run("COMMIT", operation)?;
        let connection = self.open_connection();
        if let Some(what) = connection::quick_check(connection).during(operation, &self.path)? {
            return Err(Fault::damaged(operation, &self.path, what).into());
        }
        let mut row = Vec::new();
        encode_row(self.generation, meta, &content.totals, &mut row);
        // Only this last commit is synced. Its fsync covers all earlier writes.
        self.run("PRAGMA synchronous=FULL; BEGIN IMMEDIATE", operation)?;
        schema::write_meta(connection, &row)
            .and_then(|()| schema::complete(connection))
            .during(operation, &self.path)?;
        self.run("COMMIT", operation)?;
        self.connection = None;
        self.disk.sync_directory()?;
        self.finished = true;
        Ok(())
    }

    fn open_connection(&self) -> &Connection {
        self.connection.as_ref().expect("open until finish is done")
    }

    fn run(&self, sql: &str, operation: &'static str) -> Result<(), Fault> {
        self.open_connection().execute_batch(sql).during(operation, &self.path)
    }
}

impl Drop for SnapshotSink {
    fn drop(&mut self) {
        self.connection = None;
        if !self.finished {
            // If this fails, the next start deletes the file.
            if let Err(fault) = self.disk.remove_database(&self.path) {
                tracing::warn!(%fault, "cannot remove an unfinished snapshot");
            }
        }
    }
}

//! Stores the Raft log and the hard state in raft.db. A write returns only after its data is
//! durable.
//!
//! One thread owns the only connection and writes all waiting tasks in one transaction with one
//! fsync.
//!
//! Not here: the tables (`log/schema.rs`), and the decision to truncate entries (the replica).

pub(crate) mod rows;
pub(crate) mod schema;

use std::path::PathBuf;

use pgraft_replica::{Entry, Fetch, HardState, Index, Persist, Term};
use rusqlite::Connection;

use crate::connection::{self, Checkpoint};
use crate::disk::ballast::open_with_ballast;
use crate::fault::WithOperation;
use crate::limits::{
    LOG_PAGE_BYTES, LOG_WAL_CHECK_BYTES, LOG_WAL_FORCED_BYTES, LOG_WAL_IDLE_BYTES,
    TRUNCATE_ROWS_MAX,
};
use crate::log::schema::{Found, Identity, Position};
use crate::{Disk, Fault, OpenError};

/// The log and hard state of a node. It is `Send` but not `Sync`: the thread of the log writer owns
/// it.
#[derive(Debug)]
pub struct LogStore {
    connection: Connection,
    path: PathBuf,
    position: Position,
    /// Entries up to this index may be deleted. Later writes and [`LogStore::idle`] delete them in
    /// steps.
    truncate_to: Index,
    /// Set by the first fault other than a full disk. The store does not use the disk after it.
    broken: bool,
    /// Estimated growth of the WAL since [`LogStore::idle`] checked its size.
    unchecked_bytes: u64,
}

/// The content of raft.db when it was opened. All of it is durable.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The identity of this node.
    pub identity: Identity,
    /// The genesis given to [`LogStore::create`].
    pub genesis: Vec<u8>,
    /// The last hard state written.
    pub hard_state: HardState,
    /// Index and term of the last truncated entry; (0, 0) if no entry was truncated.
    pub truncated: (Index, Term),
    /// First index of each term in the log, in ascending order.
    pub terms: Vec<(Index, Term)>,
    /// Index of the last entry. Equal to the index in `truncated` if the log is empty.
    pub last: Index,
    /// The generation of state.db that belongs to this log.
    pub generation: u64,
}

impl LogStore {
    /// Whether the directory contains a log, even a damaged one, or a state.db without a log. A
    /// node must not start as new in such a directory, because it would forget its votes and
    /// entries.
    pub fn exists(disk: &Disk) -> bool {
        schema::completed(disk, &disk.log_path())
            || disk.generations().map_or(true, |found| !found.is_empty())
    }

    /// Creates an empty log. If the node crashes before the commit, [`LogStore::exists`] returns
    /// false.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When a log exists already.
    pub fn create(disk: &Disk, identity: &Identity, genesis: &[u8]) -> Result<(), Fault> {
        schema::create(disk, &disk.log_path(), identity, genesis)
    }

    /// Opens the log exclusively, and reads and verifies all of it. Everything in [`Opened`] is
    /// durable, even if a killed process wrote it without an fsync.
    ///
    /// # Errors
    /// The message of each [`OpenError`] tells how to solve the problem.
    pub fn open(disk: &Disk) -> Result<(LogStore, Opened), OpenError> {
        let path = disk.log_path();
        let (connection, found) = open_with_ballast(disk, || schema::open(disk, &path))?;
        let Found { identity, genesis, position, terms } = found;
        let Position { hard_state, truncated, last, generation } = position;
        let truncate_to = truncated.0;
        let store =
            LogStore { connection, path, position, truncate_to, broken: false, unchecked_bytes: 0 };
        let opened = Opened { identity, genesis, hard_state, truncated, terms, last, generation };
        Ok((store, opened))
    }

    /// Reads the end of the log: all entries above `above`, and older ones as long as the total
    /// data length is at most `bytes_max`. The result has no gaps and ends with the last entry.
    ///
    /// # Errors
    /// When the disk fails or a row is damaged.
    pub fn tail(&mut self, above: Index, bytes_max: usize) -> Result<Vec<Entry>, Fault> {
        self.usable()?;
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        let outcome = rows::read_down(&self.connection, &self.path, |entry| {
            bytes += entry.data.len();
            let wanted = entry.index > above || bytes <= bytes_max;
            if wanted {
                entries.push(entry);
            }
            Ok(wanted)
        });
        self.check_outcome(outcome)?;
        entries.reverse();
        assert!(
            entries.last().is_none_or(|entry| entry.index == self.position.last),
            "the log in memory ends at {}",
            self.position.last
        );
        self.contiguous(&entries)?;
        Ok(entries)
    }

    /// Writes all tasks in order, in one transaction with one fsync.
    ///
    /// # Errors
    /// [`Fault::Full`] leaves the log unchanged, and the write may be repeated. After any other
    /// fault the store can no longer be used.
    ///
    /// # Panics
    /// If a task holds a snapshot, leaves a gap, replaces truncated or committed entries, or
    /// decreases the term or the commit index, or changes the vote within a term. Each of these
    /// violates Raft.
    pub fn write(&mut self, tasks: &[Persist]) -> Result<(), Fault> {
        self.usable()?;
        if tasks.iter().all(|task| task.hard_state.is_none() && task.entries.is_empty()) {
            assert!(tasks.iter().all(|task| task.snapshot.is_none()), "snapshots are installed");
            return Ok(());
        }
        let truncate_to = self.truncate_to;
        self.transaction("append to the log", |writer| {
            for task in tasks {
                assert!(task.snapshot.is_none(), "snapshots are installed");
                writer.append(&task.entries)?;
                writer.adopt(task.hard_state);
            }
            if tasks.iter().any(|task| task.hard_state.is_some()) {
                writer.write_hard_state()?;
            }
            writer.truncate(truncate_to)
        })?;
        let entries = tasks.iter().flat_map(|task| &task.entries);
        self.unchecked_bytes += entries.map(|entry| entry.data.len() as u64).sum::<u64>();
        self.move_large_wal()
    }

    /// Replaces the log by a received snapshot. The state.db of `generation` must be complete and
    /// synced. One transaction empties the log and sets the generation, the truncated entry and the
    /// hard state. It then appends the entries of the task, which follow the snapshot.
    ///
    /// # Errors
    /// As [`LogStore::write`].
    ///
    /// # Panics
    /// If the task holds no snapshot, or if `generation` is not higher than the current one.
    pub fn install(&mut self, task: &Persist, generation: u64) -> Result<(), Fault> {
        self.usable()?;
        let snapshot = task.snapshot.as_ref().expect("only a snapshot is installed");
        let (index, term) = (snapshot.index, snapshot.term);
        assert!(generation > self.position.generation, "generation {generation} is not new");
        assert!(index > self.position.truncated.0, "snapshot {index} is older than the log");
        self.transaction("install a snapshot", |writer| {
            rows::delete_all(writer.connection).during(writer.operation, writer.path)?;
            writer.next.last = index;
            writer.next.truncated = (index, term);
            writer.next.generation = generation;
            schema::write_truncated(writer.connection, (index, term))
                .and_then(|()| schema::write_generation(writer.connection, generation))
                .during(writer.operation, writer.path)?;
            writer.append(&task.entries)?;
            let held = writer.next.hard_state;
            // All entries in a snapshot are committed, even if the hard state has a lower commit
            // index.
            let after = task.hard_state.unwrap_or(held);
            writer.adopt(Some(HardState { commit: after.commit.max(index), ..after }));
            assert!(writer.next.hard_state.term >= term, "snapshot of a term not yet adopted");
            writer.write_hard_state()
        })?;
        self.truncate_to = self.truncate_to.max(index);
        Ok(())
    }

    /// Switches to a state.db that a peer has sent to replace a damaged one. Keeps the log.
    ///
    /// # Errors
    /// As [`LogStore::write`].
    ///
    /// # Panics
    /// If `generation` is not higher than the current one.
    pub fn set_generation(&mut self, generation: u64) -> Result<(), Fault> {
        self.usable()?;
        assert!(generation > self.position.generation, "generation {generation} is not new");
        self.transaction("set the generation", |writer| {
            writer.next.generation = generation;
            schema::write_generation(writer.connection, generation)
                .during(writer.operation, writer.path)
        })
    }

    /// Reads entries from `fetch.low` on, without gaps: at most `fetch.bytes_max` bytes of data,
    /// but at least one entry. The result is empty if `fetch.low` is truncated or beyond the end of
    /// the log.
    ///
    /// # Errors
    /// When the disk fails or a row is damaged.
    pub fn read(&mut self, fetch: Fetch) -> Result<Vec<Entry>, Fault> {
        self.usable()?;
        if fetch.low <= self.position.truncated.0 || fetch.low > self.position.last {
            return Ok(Vec::new());
        }
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        let bounds = (fetch.low, fetch.high);
        let outcome = rows::read_up(&self.connection, &self.path, bounds, |entry| {
            bytes += entry.data.len() as u64;
            let fits = entries.is_empty() || bytes <= fetch.bytes_max;
            if fits {
                entries.push(entry);
            }
            Ok(fits)
        });
        self.check_outcome(outcome)?;
        self.contiguous(&entries)?;
        assert!(entries.first().is_none_or(|entry| entry.index == fetch.low), "read elsewhere");
        Ok(entries)
    }

    /// Allows the deletion of all entries up to and including `index`. Later writes and
    /// [`LogStore::idle`] delete them in steps.
    ///
    /// # Panics
    /// If `index` is beyond the end of the log. state.db is never newer than the log.
    pub fn truncate_up_to(&mut self, index: Index) {
        let last = self.position.last;
        assert!(index <= last, "truncation at {index} above the last entry {last}");
        self.truncate_to = self.truncate_to.max(index);
    }

    /// Does one step of background work: truncates entries or runs a checkpoint. Returns true if
    /// there may be more to do.
    ///
    /// # Errors
    /// As [`LogStore::write`].
    pub fn idle(&mut self) -> Result<bool, Fault> {
        self.usable()?;
        if self.truncate_to.min(self.position.hard_state.commit) > self.position.truncated.0 {
            let truncate_to = self.truncate_to;
            self.transaction("truncate the log", |writer| writer.truncate(truncate_to))?;
            return Ok(true);
        }
        if self.unchecked_bytes >= LOG_WAL_CHECK_BYTES {
            if self.wal_bytes()? > LOG_WAL_IDLE_BYTES {
                self.checkpoint()?;
            }
            self.unchecked_bytes = 0;
        }
        Ok(false)
    }

    fn usable(&self) -> Result<(), Fault> {
        if self.broken { Err(Fault::Broken { path: self.path.clone() }) } else { Ok(()) }
    }

    /// Every result of an operation passes through here. The first fault other than a full disk
    /// disables the store.
    fn check_outcome<T>(&mut self, outcome: Result<T, Fault>) -> Result<T, Fault> {
        self.broken |= outcome.as_ref().is_err_and(|fault| !fault.is_full());
        outcome
    }

    fn contiguous(&mut self, entries: &[Entry]) -> Result<(), Fault> {
        let gap = entries.windows(2).find(|pair| pair[0].index.next() != pair[1].index);
        let outcome = gap.map_or(Ok(()), |pair| {
            let what = format!("entry {} follows {}", pair[1].index, pair[0].index);
            Err(Fault::damaged("read log entries", &self.path, what))
        });
        self.check_outcome(outcome)
    }

    /// Runs a checkpoint when the WAL is large. Without this, the WAL would grow without bound
    /// while the writer is never idle.
    fn move_large_wal(&mut self) -> Result<(), Fault> {
        if self.unchecked_bytes < LOG_WAL_CHECK_BYTES || self.wal_bytes()? <= LOG_WAL_FORCED_BYTES {
            return Ok(());
        }
        match self.checkpoint() {
            // The write itself is durable. Only the checkpoint has to wait for free space.
            Err(fault) if fault.is_full() => {
                tracing::warn!(
                    %fault,
                    "cannot checkpoint raft.db because the disk is full; its WAL keeps growing"
                );
                Ok(())
            }
            other => other,
        }
    }

    fn wal_bytes(&mut self) -> Result<u64, Fault> {
        let outcome = connection::wal_bytes(&self.connection, LOG_PAGE_BYTES)
            .during("measure the log's WAL", &self.path);
        self.check_outcome(outcome)
    }

    fn checkpoint(&mut self) -> Result<(), Fault> {
        let outcome = connection::checkpoint(&self.connection, Checkpoint::Passive)
            .during("checkpoint the log", &self.path);
        let wal = self.check_outcome(outcome)?;
        assert_eq!(wal.moved, wal.frames, "nobody else uses the log, so nothing is in the way");
        Ok(())
    }

    fn transaction(
        &mut self,
        operation: &'static str,
        work: impl FnOnce(&mut Writer<'_>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let execute = |sql| {
            let statement = self.connection.prepare_cached(sql);
            statement.and_then(|mut statement| statement.execute([])).during(operation, &self.path)
        };
        let (connection, path) = (&self.connection, &self.path);
        let mut writer = Writer { connection, path, operation, next: self.position };
        let outcome = execute("BEGIN IMMEDIATE")
            .and_then(|_| work(&mut writer))
            .and_then(|()| execute("COMMIT"));
        let next = writer.next;
        if outcome.as_ref().is_err_and(Fault::is_full) && !self.connection.is_autocommit() {
            // SQLite rolls back most failed transactions itself, but not all.
            let undone = execute("ROLLBACK");
            self.check_outcome(undone)?;
        }
        self.check_outcome(outcome)?;
        self.position = next;
        // Most transactions change one page of the log, and the page with the hard state.
        self.unchecked_bytes += 2 * u64::from(LOG_PAGE_BYTES);
        Ok(())
    }
}

/// A transaction in progress. `next` holds the new position; it becomes valid at the commit.
struct Writer<'a> {
    connection: &'a Connection,
    path: &'a std::path::Path,
    operation: &'static str,
    next: Position,
}

impl Writer<'_> {
    fn append(&mut self, entries: &[Entry]) -> Result<(), Fault> {
        let Some(first) = entries.first() else {
            return Ok(());
        };
        let Position { truncated, last, .. } = self.next;
        assert!(first.index > truncated.0, "entry {} is truncated already", first.index);
        assert!(first.index <= last.next(), "gap between {last} and {}", first.index);
        if first.index <= last {
            // Replace conflicting entries by those of the new leader (Raft paper, section 5.3).
            let commit = self.next.hard_state.commit;
            assert!(first.index > commit, "entry {} is committed at {commit}", first.index);
            rows::delete_from(self.connection, first.index).during(self.operation, self.path)?;
        }
        let mut expected = first.index;
        for entry in entries {
            assert_eq!(entry.index, expected, "gap in the entries of one task");
            rows::insert(self.connection, entry).during(self.operation, self.path)?;
            expected = expected.next();
        }
        self.next.last = entries.last().expect("not empty").index;
        Ok(())
    }

    fn adopt(&mut self, hard_state: Option<HardState>) {
        let Some(new) = hard_state else {
            return;
        };
        let old = self.next.hard_state;
        assert!(new.term >= old.term, "term went back from {} to {}", old.term, new.term);
        assert!(new.commit >= old.commit, "commit went back: {} to {}", old.commit, new.commit);
        assert!(
            new.term > old.term || old.vote.is_none() || new.vote == old.vote,
            "a second vote in term {}: {:?} after {:?}",
            new.term,
            new.vote,
            old.vote
        );
        self.next.hard_state = new;
    }

    fn write_hard_state(&mut self) -> Result<(), Fault> {
        let Position { hard_state, last, .. } = self.next;
        assert!(hard_state.commit <= last, "commit {} beyond {last}", hard_state.commit);
        schema::write_hard_state(self.connection, &hard_state).during(self.operation, self.path)
    }

    /// Deletes entries up to `target`, but at most [`TRUNCATE_ROWS_MAX`] rows.
    fn truncate(&mut self, target: Index) -> Result<(), Fault> {
        let from = self.next.truncated.0;
        // The stored commit index may be older than the applied index. `schema::open` refuses a log
        // that was truncated above its stored commit index.
        let target = target.min(self.next.hard_state.commit);
        if target <= from {
            return Ok(());
        }
        let upto = target.min(Index(from.0 + TRUNCATE_ROWS_MAX));
        let term = self.term_of(upto)?;
        let deleted =
            rows::delete_up_to(self.connection, upto).during(self.operation, self.path)?;
        assert_eq!(deleted as u64, from.distance_to(upto), "the log has no gaps");
        self.next.truncated = (upto, term);
        schema::write_truncated(self.connection, (upto, term)).during(self.operation, self.path)
    }

    fn term_of(&self, index: Index) -> Result<Term, Fault> {
        let mut term = None;
        rows::read_up(self.connection, self.path, (index, index.next()), |entry| {
            term = Some(entry.term);
            Ok(true)
        })?;
        term.ok_or_else(|| Fault::damaged(self.operation, self.path, format!("no entry {index}")))
    }
}

//! The errors of this crate, and how the node must react to each.
//!
//! They are faults of this computer. The store never rejects a request.

use std::path::{Path, PathBuf};

use libsqlite3_sys as ffi;
use rusqlite::ErrorCode;

use crate::decode::Malformed;

/// The underlying error of SQLite or the operating system.
type Source = Box<dyn std::error::Error + Send + Sync>;

/// The disk of this computer failed. After any fault except [`Fault::Full`] the store refuses every
/// later call, and the process must stop and recover at its next start. A failed fsync must not be
/// repeated: the second one may succeed although the kernel has dropped the data ("fsyncgate").
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The disk is full. The transaction was undone and may be repeated when there is free space.
    #[error("cannot {operation} ({}): the disk is full; free some space", path.display())]
    Full {
        /// The operation that failed.
        operation: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The error of SQLite.
        source: Source,
    },
    /// SQLite or the operating system reported an error.
    #[error("cannot {operation} ({})", path.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The error of SQLite or the operating system.
        source: Source,
    },
    /// The content of the file is damaged.
    #[error("cannot {operation}: {} is damaged: {what}", path.display())]
    Damaged {
        /// The operation that found the damage.
        operation: &'static str,
        /// The affected file.
        path: PathBuf,
        /// Description of the damage.
        what: String,
    },
    /// The store was used again after a fault.
    #[error("{} is disabled after an earlier error; restart the node", path.display())]
    Broken {
        /// The affected file.
        path: PathBuf,
    },
}

impl Fault {
    /// Whether the operation may be repeated when there is free space. After any other fault the
    /// process must stop.
    pub fn is_full(&self) -> bool {
        matches!(self, Fault::Full { .. })
    }

    pub(crate) fn sqlite(operation: &'static str, path: &Path, error: rusqlite::Error) -> Fault {
        let path = path.to_owned();
        let is_full = error.sqlite_error().is_some_and(|error| {
            // The second code means that the file `-shm` could not be enlarged.
            matches!(error.extended_code, ffi::SQLITE_FULL | ffi::SQLITE_IOERR_SHMSIZE)
        });
        match error.sqlite_error_code() {
            _ if is_full => Fault::Full { operation, path, source: Box::new(error) },
            // `Unknown` is an SQL error: the tables differ from those this program creates. `None`
            // means that a column has an unexpected type.
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::Unknown)
            | None => Fault::Damaged { operation, path, what: error.to_string() },
            _ => Fault::Io { operation, path, source: Box::new(error) },
        }
    }

    pub(crate) fn damaged(operation: &'static str, path: &Path, what: impl ToString) -> Fault {
        Fault::Damaged { operation, path: path.to_owned(), what: what.to_string() }
    }
}

/// Converts an error into a [`Fault`] and records which operation failed.
pub(crate) trait WithOperation<T> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, Fault>;
}

impl<T> WithOperation<T> for rusqlite::Result<T> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, Fault> {
        self.map_err(|error| Fault::sqlite(operation, path, error))
    }
}

impl<T> WithOperation<T> for Result<T, Malformed> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, Fault> {
        self.map_err(|malformed| Fault::damaged(operation, path, malformed))
    }
}

/// Why a database cannot be opened. The message tells the operator how to solve the problem.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file does not exist.
    #[error("{} does not exist", path.display())]
    Missing {
        /// The affected file.
        path: PathBuf,
    },
    /// Another process has opened the file.
    #[error(
        "{} is in use by another process; a data directory belongs to one running node, stop the \
         other one first",
        path.display()
    )]
    InUse {
        /// The affected file.
        path: PathBuf,
    },
    /// A newer program wrote the file.
    #[error(
        "{} has format version {found}, but this program supports only versions up to {known}; \
         install the newer program again",
        path.display()
    )]
    Newer {
        /// The affected file.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The newest version that this program can read.
        known: u32,
    },
    /// The file has an old format that this program cannot migrate.
    #[error(
        "{} has format version {found}, but this program can migrate only version {oldest} or \
         later; run an intermediate release first",
        path.display()
    )]
    Older {
        /// The affected file.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The oldest version that this program can migrate.
        oldest: u32,
    },
    /// raft.db is damaged. The node may have lost votes and entries that it acknowledged.
    #[error(
        "{} is damaged: {what}. This node may have forgotten votes and entries it confirmed, so it \
         must not take part again under its id",
        path.display()
    )]
    DamagedLog {
        /// The affected file.
        path: PathBuf,
        /// Description of the damage.
        what: String,
    },
    /// state.db is damaged. It must be rebuilt from the log or from a snapshot of a peer.
    #[error(
        "{} is damaged: {what}. It is rebuilt from the log or from a peer's snapshot",
        path.display()
    )]
    Damaged {
        /// The affected file.
        path: PathBuf,
        /// Description of the damage.
        what: String,
    },
    /// The disk failed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// Why a received snapshot was refused.
#[derive(Debug, thiserror::Error)]
pub enum SinkError {
    /// The stream does not have the format that a [`crate::SnapshotSource`] writes.
    #[error("malformed snapshot: {0}")]
    Malformed(String),
    /// The stream is complete, but its content differs from the announced snapshot.
    #[error("snapshot does not match: {0}")]
    Mismatch(String),
    /// The disk of this computer failed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_has_two_codes() {
        let is_full = |code| {
            let error = rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
            Fault::sqlite("write", Path::new("state-0.db"), error).is_full()
        };
        assert!(is_full(ffi::SQLITE_FULL) && is_full(ffi::SQLITE_IOERR_SHMSIZE));
        assert!(!is_full(ffi::SQLITE_IOERR_WRITE));
    }
}

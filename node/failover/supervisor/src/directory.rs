//! Two decisions about a server's data directory, without I/O.
//!
//! Before each start of PostgreSQL, [`ExpectedDirectory::examine`] compares the directory with what
//! the server has stored elsewhere. One that was replaced or restored may lack confirmed commits.
//! The server is then *blank*: it does not count in a failover until it has caught up.
//!
//! For a standby that cannot follow the primary, [`RepairAttempts`] chooses the next remedy: WAL
//! from the archive, `pg_rewind`, or a *copy* (a base backup, or the operator's command for one).

use pgraft_failover::Position;

use crate::interface::Contents;

/// After this many rewinds, the server is copied. `pg_rewind` can do nothing although it is needed,
/// if `pg_control` is behind the WAL.
const REWINDS_MAX: u32 = 3;

/// A file that each start writes into the data directory. It reveals another server's directory,
/// and an older copy of this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marker {
    /// A random number of the server.
    pub identity: u64,
    /// The number of its starts of PostgreSQL.
    pub starts: u64,
}

/// What a server has stored outside of its data directory.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedDirectory {
    /// The marker that the last start has written.
    pub marker: Marker,
    /// The system identifier at the last start.
    pub system_id: u64,
    /// What it must contain.
    pub contents: Contents,
    /// Its WAL must reach this position.
    pub flushed: Position,
}

/// What the files of a data directory show.
#[derive(Clone, Copy, Debug, Default)]
pub struct FoundDirectory {
    /// `None` if the directory has no marker.
    pub marker: Option<Marker>,
    /// The system identifier.
    pub system_id: u64,
    /// Whether it has the file `backup_label`.
    pub has_backup_label: bool,
    /// Whether it was last started as a standby.
    pub is_standby: bool,
}

/// Whether a data directory can be trusted to have the commits that its server has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryVerdict {
    /// It is the directory that the server remembers.
    AsExpected,
    /// It may lack commits, for this reason. That must be stored before it is used.
    Blank(&'static str),
    /// It has run as a primary without pgraft, so it can have WAL of its own on a timeline of the
    /// cluster. It may only be used to bootstrap a cluster.
    RanOutsideCluster,
    /// The directory or its WAL is not there. The server is blank for this start. That is not
    /// stored before a copy begins, because the disk may only be mounted late.
    Missing,
}

impl ExpectedDirectory {
    /// Judges the files, before PostgreSQL starts.
    pub fn examine(&self, found: Option<FoundDirectory>) -> DirectoryVerdict {
        let Some(FoundDirectory { marker, system_id, has_backup_label, is_standby }) = found else {
            return DirectoryVerdict::Missing;
        };
        if marker.is_none() && !has_backup_label && !is_standby {
            return DirectoryVerdict::RanOutsideCluster;
        }
        let Some(own_marker) = marker.filter(|it| it.identity == self.marker.identity) else {
            return DirectoryVerdict::Blank("this server has not started it before");
        };
        // Our own rewind or copy leaves a label, too, which the first start removes. So a label is
        // suspect only if the server has run since: it has caught up, or has flushed some WAL.
        let has_run = self.contents == Contents::Complete || self.flushed != Position::default();
        if own_marker.starts < self.marker.starts {
            DirectoryVerdict::Blank("it is a copy from before the last start")
        } else if has_run && has_backup_label {
            DirectoryVerdict::Blank("it was restored from a backup")
        } else if system_id != self.system_id {
            DirectoryVerdict::Blank("it has another system identifier")
        } else {
            DirectoryVerdict::AsExpected
        }
    }
}

impl Contents {
    /// What to store when a data directory is about to be replaced. In a failover, the server still
    /// counts with all WAL that it has `flushed`, if the end of this WAL is known.
    /// The default position means that it is not. A `Rewound` server reports its position, but
    /// cannot be promoted.
    pub fn given_up(self, flushed: Position) -> Contents {
        match self {
            Contents::Complete if flushed == Position::default() => Contents::Blank,
            Contents::Complete => Contents::Rewound(flushed),
            Contents::Rewound(kept) => Contents::Rewound(kept.max(flushed)),
            Contents::Blank => Contents::Blank,
        }
    }
}

/// How far `pg_rewind` came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindResult {
    /// It has not reached the primary.
    Unconnected,
    /// It has failed before its first change.
    Unchanged,
    /// It may have left a mixture of two servers.
    Broken,
    /// It has reported a success.
    Done,
}

/// Whether PostgreSQL fetches WAL with `restore_command`. That bypasses pgraft's control of the
/// replication, so it is allowed only during a start, before the server takes part in failovers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ArchiveRecovery {
    #[default]
    Untried,
    AtNextStart,
    Tried,
}

/// What has been tried since a server last caught up. Each remedy is followed by a costlier one.
#[derive(Clone, Copy, Debug, Default)]
pub struct RepairAttempts {
    rewinds: u32,
    has_used_copy_command: bool,
    /// Whether the last copy was given up, and the files from before it are in use again.
    has_old_files: bool,
    archive: ArchiveRecovery,
}

impl RepairAttempts {
    /// Whether a rewind is worth trying. Otherwise the server is copied.
    pub fn may_rewind(&self) -> bool {
        self.rewinds < REWINDS_MAX
    }

    /// Notes the end of a rewind. Returns whether the data directory can be started.
    pub fn after_rewind(&mut self, rewind: RewindResult) -> bool {
        self.rewinds += u32::from(rewind != RewindResult::Unconnected);
        rewind != RewindResult::Broken
    }

    /// WAL is missing. Returns whether the next start looks for it in the archive.
    pub fn try_archive(&mut self) -> bool {
        let is_untried = self.archive == ArchiveRecovery::Untried;
        if is_untried {
            self.archive = ArchiveRecovery::AtNextStart;
        }
        is_untried
    }

    /// A start begins. Returns whether it uses the archive.
    pub fn begin_start(&mut self) -> bool {
        let restores = self.archive == ArchiveRecovery::AtNextStart;
        if restores {
            self.archive = ArchiveRecovery::Tried;
        }
        restores
    }

    /// A copy begins. Returns whether it may use the operator's command. The backup that this
    /// restores may be too old, so every other attempt does without.
    pub fn begin_copy(&mut self) -> bool {
        self.has_used_copy_command = !self.has_used_copy_command;
        self.has_used_copy_command
    }

    /// A copy was rolled back to the old files. If these catch up, that does not show that the
    /// operator's command works.
    pub fn after_rollback(&mut self) {
        self.has_old_files = true;
    }

    /// The standby has replayed new WAL.
    pub fn after_progress(&mut self) {
        self.archive = ArchiveRecovery::Untried;
    }

    /// The server has stored all WAL. Its replay can still be stuck.
    pub fn after_catching_up(&mut self) {
        self.rewinds = 0;
        // The last copy has worked, so the next one may use the operator's command again.
        if !self.has_old_files {
            self.has_used_copy_command = false;
        }
    }

    /// A copy is complete.
    pub fn after_copy(&mut self) {
        self.rewinds = 0;
        self.archive = ArchiveRecovery::Untried;
        self.has_old_files = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_or_foreign_data_directory_is_recognised() {
        let marker = Marker { identity: 5, starts: 2 };
        let expected = ExpectedDirectory {
            marker,
            system_id: 7,
            contents: Contents::Complete,
            flushed: Position::default(),
        };
        let own =
            FoundDirectory { marker: Some(marker), system_id: 7, ..FoundDirectory::default() };
        let labeled = FoundDirectory { has_backup_label: true, ..own };
        for other in [
            labeled,
            FoundDirectory { marker: Some(Marker { starts: 1, ..marker }), ..own },
            FoundDirectory { marker: Some(Marker { identity: 6, ..marker }), ..own },
            FoundDirectory { marker: None, is_standby: true, ..own },
            FoundDirectory { system_id: 8, ..own },
        ] {
            assert!(
                matches!(expected.examine(Some(other)), DirectoryVerdict::Blank(_)),
                "{other:?}"
            );
        }
        assert_eq!(expected.examine(Some(own)), DirectoryVerdict::AsExpected);
        assert_eq!(
            expected.examine(Some(FoundDirectory { marker: None, ..own })),
            DirectoryVerdict::RanOutsideCluster
        );
        let copied = ExpectedDirectory { contents: Contents::Blank, ..expected };
        assert_eq!(copied.examine(Some(labeled)), DirectoryVerdict::AsExpected);
    }

    #[test]
    fn only_rewinds_that_reach_the_primary_lead_to_a_copy() {
        let mut attempts = RepairAttempts::default();
        assert!(
            (0..9).all(|_| attempts.after_rewind(RewindResult::Unconnected))
                && attempts.may_rewind()
        );
        assert!(
            (0..3).all(|_| attempts.after_rewind(RewindResult::Unchanged))
                && !attempts.may_rewind()
        );
        assert!(!attempts.after_rewind(RewindResult::Broken));
    }

    #[test]
    fn the_command_is_used_again_when_its_own_copy_has_caught_up() {
        let mut attempts = RepairAttempts::default();
        attempts.after_rollback();
        for _ in 0..2 {
            assert!(attempts.begin_copy());
            attempts.after_copy();
            attempts.after_catching_up();
        }
    }
}

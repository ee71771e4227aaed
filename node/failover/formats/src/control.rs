//! The values in `global/pg_control`. The layout of that file changes with most major versions, so
//! pgraft parses the output of the matching `pg_controldata`, which must run with `LC_ALL=C`.

use std::collections::BTreeMap;

use pgraft_failover::{Lsn, Position, Timeline};

use crate::page::WalSizes;
use crate::record::Checkpoint;
use crate::version::Major;

#[derive(Clone)]
pub struct ControlData {
    pub(crate) major: Major,
    values_by_label: BTreeMap<String, String>,
}

/// The server has last run with `wal_level = minimal`, and so cannot start as a standby.
#[derive(Debug, PartialEq, Eq)]
pub struct WalLevelMinimal;

impl ControlData {
    /// Parses lines of the form `label: value`.
    pub fn parse(major: Major, output: &str) -> ControlData {
        let entry = |line: &str| {
            let (label, rest) = line.split_once(':')?;
            // A transaction id follows its epoch and another colon.
            Some((label.to_owned(), rest.rsplit(':').next()?.trim().to_owned()))
        };
        ControlData { major, values_by_label: output.lines().filter_map(entry).collect() }
    }

    /// The value with this label; empty if it is missing.
    pub fn text(&self, label: &str) -> &str {
        self.values_by_label.get(label).map_or("", String::as_str)
    }

    /// The decimal number or the LSN with this label; 0 if it is missing.
    fn number(&self, label: &str) -> u64 {
        self.try_number(label).unwrap_or_default()
    }

    fn try_number(&self, label: &str) -> Option<u64> {
        let text = self.text(label);
        text.parse().ok().or_else(|| Some(Lsn::parse(text)?.0))
    }

    /// Fails if the server could not start as a standby, which is how pgraft starts every server.
    pub fn check_wal_level(&self) -> Result<(), WalLevelMinimal> {
        if self.text("wal_level setting") == "minimal" { Err(WalLevelMinimal) } else { Ok(()) }
    }

    /// Whether a primary has stopped cleanly.
    pub fn is_shut_down(&self) -> bool {
        self.text("Database cluster state") == "shut down"
    }

    /// Whether a primary runs, or has crashed.
    pub fn is_in_production(&self) -> bool {
        self.text("Database cluster state") == "in production"
    }

    /// Whether the recovery of a base backup has yet to reach the end of that backup.
    pub fn awaits_backup_end(&self) -> bool {
        self.number("Backup start location") != 0
    }

    /// The primary's value of a setting that must not be lower on a hot standby; 0 for any other.
    pub fn primary_limit(&self, setting: &str) -> u64 {
        match setting {
            "max_connections" => self.number("max_connections setting"),
            "max_worker_processes" => self.number("max_worker_processes setting"),
            "max_wal_senders" => self.number("max_wal_senders setting"),
            "max_prepared_transactions" => self.number("max_prepared_xacts setting"),
            "max_locks_per_transaction" => self.number("max_locks_per_xact setting"),
            _ => 0,
        }
    }

    /// The system identifier.
    pub fn system_id(&self) -> u64 {
        self.number("Database system identifier")
    }

    /// The sizes of a segment and of a page of the WAL.
    pub fn wal_sizes(&self) -> WalSizes {
        WalSizes {
            segment_bytes: self.number("Bytes per WAL segment"),
            page_bytes: self.number("WAL block size"),
        }
    }

    /// Where the record of the latest checkpoint begins.
    pub fn checkpoint_lsn(&self) -> Lsn {
        Lsn(self.number("Latest checkpoint location"))
    }

    /// Where a replay from the latest checkpoint begins.
    pub fn redo_lsn(&self) -> Lsn {
        Lsn(self.number("Latest checkpoint's REDO location"))
    }

    /// The control file's copy of the latest checkpoint.
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        Some(Checkpoint {
            redo: Lsn(self.try_number("Latest checkpoint's REDO location")?),
            next_xid: self.try_number("Latest checkpoint's NextXID")?.try_into().ok()?,
        })
    }

    /// `minRecoveryPoint`, which recovery must reach. Timeline and LSN are 0 if there is none.
    pub fn min_recovery_point(&self) -> Position {
        let timeline = self
            .number("Min recovery ending loc's timeline")
            .try_into()
            .map_or(Timeline(0), Timeline);
        Position { timeline, lsn: Lsn(self.number("Minimum recovery ending location")) }
    }

    /// The latest timeline that recovery must reach.
    pub fn timeline(&self) -> Timeline {
        let checkpoint = self.number("Latest checkpoint's TimeLineID").try_into().unwrap_or(1);
        self.min_recovery_point().timeline.max(Timeline(checkpoint))
    }
}

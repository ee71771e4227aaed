//! The little that the gate (the replication proxy), the WAL archive and the cluster's settings
//! need from each other. With these traits, none of the three modules imports another one.

use std::pin::Pin;

use pgraft_failover::{Epoch, ServerId};

use crate::error::Result;

/// The archive's part in the pulses, which are the heartbeats from the primary to its standbys.
pub(crate) trait ArchiveInPulses {
    /// On the primary: whether this standby may have files that the primary must archive.
    fn lacks_wal_of(&self, standby: ServerId) -> bool;

    /// On the primary: whether a former primary may leave its unarchived files to this one.
    fn archives(&self) -> bool;

    /// On a standby: a pulse of `epoch` has brought the primary's answers to those two questions.
    fn on_pulse(&self, epoch: Epoch, lacks_wal: bool, archives: bool);
}

/// A value that is still being read. A trait object cannot have an `async fn`.
pub(crate) type PendingValue<'a> = Pin<Box<dyn Future<Output = Result<String>> + 'a>>;

/// Reads PostgreSQL's settings, such as `restore_command`.
pub(crate) trait ReadSettings {
    /// The value on this server, also if PostgreSQL is stopped or its data directory is empty.
    fn setting<'a>(&'a self, name: &'a str) -> PendingValue<'a>;
}

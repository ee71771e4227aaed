//! Lets replication slots survive a change of the primary. These modules decide, and do no I/O.
//!
//! The primary's *pulses* (heartbeats) carry a [`SlotListing`] of its physical slots: those of the
//! operator's programs, and those that keep WAL for the other servers. Each standby keeps
//! *duplicates* of both kinds: slots with the same names, which it advances. PostgreSQL copies
//! logical slots with the option `failover` itself, but only while they are read.
//!
//! | module | decides |
//! |---|---|
//! | this one | what the primary lists, and which slots a start and a promotion keep or create |
//! | `duplicates` | how a standby follows the listing |
//! | `hand_over` | whether a switchover may go on |

mod duplicates;
mod hand_over;

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Cluster, Lsn, ServerId};
use serde::{Deserialize, Serialize};

pub use self::duplicates::{Duplicates, SlotChange, SlotView};
pub use self::hand_over::{
    HandOverDecision, MissingSlots, SLOT_WAIT_MS, SlotWait, SuccessorView, SwitchoverReason,
};

const PREFIX: &str = "pgraft_";
/// The slot that keeps the WAL which the archive may lack.
pub const ARCHIVE: &str = "pgraft_archive";
/// The temporary slot of the connection on which pgraft tells the primary what the quorum has.
pub const CONFIRMED: &str = "pgraft_confirmed";
/// The lowest valid LSN. A slot that is moved to it keeps WAL, but does not advance.
pub const LOWEST_LSN: Lsn = Lsn(1);

/// The name of each slot, and the position from which it keeps the WAL, or 0.
pub type SlotPositions = BTreeMap<String, Lsn>;

/// The slot that keeps the WAL for a server.
pub fn name_for(id: ServerId) -> String {
    format!("{PREFIX}{id}")
}

/// The reverse of [`name_for`].
pub fn server_of(name: &str) -> Option<ServerId> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// Whether pgraft needs a slot with this name for itself.
pub fn is_pgraft_slot(name: &str) -> bool {
    [ARCHIVE, CONFIRMED].contains(&name) || server_of(name).is_some()
}

/// Whether a slot with this name belongs to a program of the operator.
pub fn is_user_slot(name: &str) -> bool {
    !name.starts_with(PREFIX) && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
}

/// How a slot reaches the next primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotKind {
    /// A standby keeps a duplicate.
    Physical,
    /// PostgreSQL copies this logical slot.
    Failover,
    /// This logical slot stays on its server.
    Local,
    /// It is temporary, or a logical slot that has been invalidated.
    Useless,
}

/// What the file of a slot says. PostgreSQL writes it at each checkpoint, before it removes WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredSlot {
    /// Its kind.
    pub kind: SlotKind,
    /// `restart_lsn`, or 0.
    pub restart_lsn: Lsn,
}

/// The files in a server's `pg_replslot`, by the slot's name. `None` stands for a damaged file.
#[derive(Clone, Debug, Default)]
pub struct SlotFiles(pub BTreeMap<String, Option<StoredSlot>>);

/// The physical slots of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct SlotListing {
    /// The slots of the operator's programs.
    #[serde(rename = "slots")]
    pub users: SlotPositions,
    /// The slots for the other servers. Releases up to 1.2.0 neither send nor read them.
    #[serde(rename = "server_slots", default)]
    pub servers: SlotPositions,
}

impl SlotFiles {
    /// The names of the operator's slots of one kind.
    pub fn names(&self, kind: SlotKind) -> Vec<String> {
        self.positions(kind).into_keys().collect()
    }

    fn positions(&self, kind: SlotKind) -> SlotPositions {
        let intact = self.0.iter().filter_map(|(name, slot)| Some((name, (*slot)?)));
        let wanted = intact.filter(|(name, slot)| is_user_slot(name) && slot.kind == kind);
        wanted.map(|(name, slot)| (name.clone(), slot.restart_lsn)).collect()
    }

    /// Whether a slot of the operator has a damaged file.
    pub fn is_damaged(&self) -> bool {
        self.0.iter().any(|(name, it)| is_user_slot(name) && it.is_none())
    }

    /// Whether PostgreSQL must be asked for the listing. A slot can get its first position from its
    /// reader, and its file has none until the next checkpoint.
    pub fn needs_query(&self, is_primary: bool) -> bool {
        self.is_damaged()
            || (is_primary
                && self.positions(SlotKind::Physical).values().any(|it| *it == Lsn::INVALID))
    }

    /// Lists the physical slots. `memory` is PostgreSQL's answer, if it was asked, and `before` the
    /// last result. There is no listing if it could lack a slot, because the standbys would drop
    /// their duplicates.
    pub fn listing(
        &self,
        memory: Option<&SlotPositions>,
        before: &SlotListing,
    ) -> Option<SlotListing> {
        let mut users =
            if self.is_damaged() { memory?.clone() } else { self.positions(SlotKind::Physical) };
        users.retain(|name, _| is_user_slot(name));
        // For a file without an LSN (`INVALID` is 0), PostgreSQL or the last listing may know one.
        for (name, lsn) in users.iter_mut().filter(|(_, lsn)| **lsn == Lsn::INVALID) {
            *lsn = memory.unwrap_or(&before.users).get(name).copied().unwrap_or(Lsn::INVALID);
        }
        let servers = self.0.iter().filter(|(name, _)| server_of(name).is_some());
        let servers = servers.map(|(name, stored)| {
            // A slot with a damaged file stays listed, at an LSN that does not advance its
            // duplicates.
            let last = before.servers.get(name).copied().unwrap_or(LOWEST_LSN);
            (name.clone(), stored.map_or(last, |it| it.restart_lsn))
        });
        Some(SlotListing { users, servers: servers.collect() })
    }

    /// Whether a slot has just got its first LSN, which a crash before the next checkpoint would
    /// lose. This is true only once, because each request occupies a connection until its
    /// checkpoint ends.
    pub fn needs_checkpoint(&self, now: &SlotListing, before: &SlotListing) -> bool {
        let keeps =
            |all: &SlotListing, name| all.users.get(name).is_some_and(|it| *it > Lsn::INVALID);
        let stored = self.positions(SlotKind::Physical);
        stored
            .iter()
            .any(|(name, lsn)| *lsn == Lsn::INVALID && keeps(now, name) && !keeps(before, name))
    }
}

/// Decides which slots survive a start of PostgreSQL, by what it is started for.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlotPolicy {
    /// Whether it keeps WAL for the cluster's archive.
    pub archives: bool,
    /// Whether it will hear pulses and run SQL, without which no duplicate advances.
    pub follows: bool,
}

impl SlotPolicy {
    /// Whether a slot stays. A new slot could not keep the older WAL that an absent server needs.
    pub fn keeps(self, name: &str, stored: Option<StoredSlot>) -> bool {
        match server_of(name) {
            Some(_) => self.follows && stored.is_some_and(|it| it.restart_lsn > Lsn::INVALID),
            None => name != ARCHIVE || self.archives,
        }
    }
}

/// The slots that a primary needs for the other servers. Those of the voters come first.
pub fn for_standbys(cluster: &Cluster, own: ServerId) -> Vec<String> {
    let mut ids = Vec::from_iter(cluster.members.keys().copied().filter(|id| *id != own));
    ids.sort_by_key(|id| !cluster.rule.voters.contains(id));
    ids.into_iter().map(name_for).collect()
}

/// The slots for servers that are not `wanted`. They would keep WAL for ever.
pub fn obsolete(existing: &[String], wanted: &[String]) -> Vec<String> {
    existing.iter().filter(|it| server_of(it).is_some() && !wanted.contains(it)).cloned().collect()
}

/// The duplicates that a promoted server has recorded but lacks, as after a rewind or a base
/// backup. It creates them before its first pulse. Otherwise the standbys would drop theirs, too.
pub fn missing(recorded: &BTreeSet<String>, existing: &[String]) -> Vec<String> {
    recorded.iter().filter(|it| is_user_slot(it) && !existing.contains(it)).cloned().collect()
}

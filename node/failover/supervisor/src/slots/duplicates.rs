//! Decides which physical replication slots a standby creates, advances and drops, so that it has a
//! *duplicate* of each slot that the primary lists in its heartbeats. After a failover, the readers
//! then find their slots and their WAL on the new primary.
//!
//! There are two kinds: `users` are the slots of the operator's programs, and `servers` are those
//! that pgraft keeps for the other servers. The caller carries each [`SlotChange`] out.

use std::collections::BTreeSet;

use pgraft_failover::{Lsn, ServerId};

use super::{LOWEST_LSN, SlotListing, SlotPositions, is_user_slot, name_for, server_of};

/// What a server with a running PostgreSQL knows.
#[derive(Clone, Debug, Default)]
pub struct SlotView {
    /// This server.
    pub id: ServerId,
    /// Whether it is the primary, which only records the names of its slots.
    pub is_primary: bool,
    /// Whether it has caught up with the primary.
    pub has_caught_up: bool,
    /// Whether it is a delayed standby, which never becomes the primary.
    pub is_delayed: bool,
    /// The end of its replay, or 0 if that is not known yet.
    pub replayed: Lsn,
    /// Its own slots.
    pub own: SlotListing,
    /// The slots of the present primary.
    pub primary: SlotListing,
    /// The number of all its slots. It is only compared, so that a change causes a new decision.
    pub used: usize,
    /// The number of slots that it would have as the primary: pgraft's own, and all others that
    /// exist here now.
    pub needed: usize,
}

/// One action for the caller. After a failure, it skips the rest of the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotChange {
    /// Drop this slot.
    Drop(String),
    /// Store which of the operator's slots follow the primary. The others were created on this
    /// standby, and are left alone.
    RecordNames(BTreeSet<String>),
    /// Create a slot if necessary, and advance it.
    Move {
        /// The slot.
        name: String,
        /// It keeps the WAL from here on, or none for 0.
        lsn: Lsn,
    },
}

/// Where the slots should stand, and all else that can make a change necessary.
#[derive(Debug, PartialEq, Eq)]
struct SlotTargets {
    /// `None` while the standby catches up.
    users: Option<SlotPositions>,
    servers: SlotPositions,
    /// The local slots for other servers that have lost their LSN, because they kept too much WAL.
    emptied: Vec<String>,
    used: usize,
    needed: usize,
}

/// What a server remembers during one run of PostgreSQL.
#[derive(Debug, Default)]
pub struct Duplicates {
    /// The targets for which all changes have succeeded.
    done: Option<SlotTargets>,
    /// The slots for servers that have kept too much WAL here, with their LSN on the primary at
    /// that time. Later WAL is of no use to such a server until it has moved on.
    given_up: SlotPositions,
}

impl SlotView {
    /// Limits the LSNs to the end of the replay, which the slot of a standby cannot pass.
    fn reachable(&self, all: &SlotPositions) -> SlotPositions {
        // `LOWEST_LSN` makes a slot keep WAL without advancing it. The primary needs only the
        // names, so with this constant its targets do not change whenever a slot advances.
        let end = if self.is_primary { LOWEST_LSN } else { self.replayed.max(LOWEST_LSN) };
        all.iter().map(|(name, lsn)| (name.clone(), end.min(*lsn))).collect()
    }

    fn targets(&self) -> SlotTargets {
        let own = name_for(self.id);
        let mut servers = self.reachable(&self.primary.servers);
        servers.retain(|name, lsn| {
            server_of(name).is_some() && *name != own && *lsn > Lsn::INVALID && !self.is_delayed
        });
        let users =
            (self.is_primary || self.has_caught_up).then(|| self.reachable(&self.primary.users));
        let emptied = self.own.servers.iter().filter(|(_, lsn)| **lsn == Lsn::INVALID);
        let emptied = emptied.map(|(name, _)| name.clone()).collect();
        SlotTargets { users, servers, emptied, used: self.used, needed: self.needed }
    }

    /// Whether the changes depend on `max_replication_slots`, which the caller passes as
    /// `max_slots`.
    pub fn needs_limit(&self) -> bool {
        let SlotTargets { users, servers, .. } = self.targets();
        !self.is_primary && (!servers.is_empty() || users.is_some_and(|it| !it.is_empty()))
    }

    /// The changes of the operator's slots. `recorded` is the last [`SlotChange::RecordNames`]. A
    /// standby keeps only as many duplicates as leave room for the slots that it would need after a
    /// promotion. If not all fit, the existing ones are preferred.
    pub fn user_slot_changes(
        &self,
        recorded: &BTreeSet<String>,
        max_slots: usize,
    ) -> Vec<SlotChange> {
        let Some(wanted) = self.targets().users else { return Vec::new() };
        let exists = |name: &String| self.own.users.contains_key(name);
        let duplicates = BTreeSet::from_iter(recorded.iter().filter(|name| exists(name)).cloned());
        let mut wanted = Vec::from_iter(wanted);
        // A slot that exists here but is not recorded is the operator's own on this standby. It is
        // left alone, even if the primary has one of the same name.
        wanted.retain(|(name, _)| {
            is_user_slot(name) && (self.is_primary || duplicates.contains(name) || !exists(name))
        });
        if !self.is_primary {
            wanted.sort_by_key(|(name, _)| !duplicates.contains(name));
            // For example, if `needed` is 7 and includes 2 duplicates, 5 slots are reserved. With
            // `max_slots` = 8, there is room for 3 duplicates.
            let reserved = self.needed.saturating_sub(duplicates.len());
            wanted.truncate(max_slots.saturating_sub(reserved));
        }
        // The names are recorded after the drops and before the creations, so that a failure leaves
        // no duplicate unrecorded.
        let names = BTreeSet::from_iter(wanted.iter().map(|(name, _)| name.clone()));
        let mut changes =
            Vec::from_iter(duplicates.difference(&names).cloned().map(SlotChange::Drop));
        changes.extend((names != *recorded).then_some(SlotChange::RecordNames(names)));
        if !self.is_primary {
            changes.extend(wanted.into_iter().map(|(name, lsn)| SlotChange::Move { name, lsn }));
        }
        changes
    }
}

impl Duplicates {
    /// Whether there can be changes.
    pub fn are_due(&self, view: &SlotView) -> bool {
        self.done != Some(view.targets())
    }

    /// All changes for this view have succeeded.
    pub fn on_done(&mut self, view: &SlotView) {
        self.done = Some(view.targets());
    }

    /// The changes of the slots for the other servers. These also advance while the standby catches
    /// up, because they would otherwise keep all WAL that it fetches.
    pub fn server_slot_changes(&mut self, view: &SlotView, max_slots: usize) -> Vec<SlotChange> {
        if view.is_primary {
            return Vec::new();
        }
        let SlotTargets { servers: mut wanted, emptied, .. } = view.targets();
        let listed = |name: &String| view.primary.servers.get(name).copied();
        // An emptied slot is dropped, and is not created again until the primary's slot has moved.
        self.given_up.retain(|name, lsn| listed(name) == Some(*lsn));
        self.given_up.extend(emptied.iter().filter_map(|it| Some((it.clone(), listed(it)?))));
        // A new primary with too few slots restarts with a higher `max_replication_slots`, but only
        // if it has no slot for any standby. So if not all needed slots fit, a standby keeps none
        // for the other servers.
        wanted.retain(|name, _| !self.given_up.contains_key(name) && view.needed <= max_slots);
        let unwanted = view.own.servers.keys().filter(|it| !wanted.contains_key(*it));
        let mut changes = Vec::from_iter(unwanted.cloned().map(SlotChange::Drop));
        wanted.retain(|name, lsn| view.own.servers.get(name).is_none_or(|own| *own < *lsn));
        changes.extend(wanted.into_iter().map(|(name, lsn)| SlotChange::Move { name, lsn }));
        changes
    }
}

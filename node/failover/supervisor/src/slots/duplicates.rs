//! How a standby follows the listing of its primary.

use std::collections::BTreeSet;

use pgraft_failover::{Lsn, ServerId};

use super::{SlotListing, SlotPositions, is_users, name_for, server_of};

/// What a server with a running PostgreSQL knows.
#[derive(Clone, Debug, Default)]
pub struct SlotView {
    /// This server.
    pub id: ServerId,
    /// Whether it is the primary, which only notes its slots.
    pub leads: bool,
    /// Whether it has caught up with the primary.
    pub has_caught_up: bool,
    /// Whether it is a delayed standby, which never becomes the primary.
    pub is_delayed: bool,
    /// The end of its replay, or 0 if that is not known yet.
    pub replayed: Lsn,
    /// Its own slots.
    pub own: SlotListing,
    /// Those of the present primary.
    pub primary: SlotListing,
    /// The number of all its slots.
    pub used: usize,
    /// The number of slots that it would have as the primary.
    pub needed: usize,
}

/// One action of the driver. A failure ends the actions of its list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotChange {
    /// Drop this slot.
    Drop(String),
    /// Store which of the operator's slots follow the primary. The others were created on this
    /// standby, and are left alone.
    Note(BTreeSet<String>),
    /// Create a slot if necessary, and advance it.
    Move {
        /// The slot.
        name: String,
        /// It keeps the WAL from here on, or none for 0.
        lsn: Lsn,
    },
}

/// All that can make a change necessary.
#[derive(Debug, PartialEq, Eq)]
struct Cause {
    users: Option<SlotPositions>,
    servers: SlotPositions,
    emptied: Vec<String>,
    used: usize,
    needed: usize,
}

/// What a server remembers during one run of PostgreSQL.
#[derive(Debug, Default)]
pub struct Duplicates {
    done: Option<Cause>,
    /// The servers' slots that have passed a limit here, with the primary's position at that time.
    /// Later WAL is of no use to such a server until it has moved on.
    given_up: SlotPositions,
}

impl SlotView {
    /// The slot of a standby cannot pass its replay.
    fn reachable(&self, all: &SlotPositions) -> SlotPositions {
        let end = if self.leads { Lsn(1) } else { self.replayed.max(Lsn(1)) };
        all.iter().map(|(name, lsn)| (name.clone(), end.min(*lsn))).collect()
    }

    fn cause(&self) -> Cause {
        let (mut servers, own) = (self.reachable(&self.primary.servers), name_for(self.id));
        servers.retain(|name, lsn| {
            server_of(name).is_some() && *name != own && *lsn > Lsn::INVALID && !self.is_delayed
        });
        let users = (self.leads || self.has_caught_up).then(|| self.reachable(&self.primary.users));
        let emptied = self.own.servers.iter().filter(|(_, lsn)| **lsn == Lsn::INVALID);
        let emptied = emptied.map(|(name, _)| name.clone()).collect();
        Cause { users, servers, emptied, used: self.used, needed: self.needed }
    }

    /// Whether the changes depend on `max_replication_slots`.
    pub fn needs_limit(&self) -> bool {
        let Cause { users, servers, .. } = self.cause();
        !self.leads && (!servers.is_empty() || users.is_some_and(|it| !it.is_empty()))
    }

    /// The changes of the operator's slots. `noted` is the last [`SlotChange::Note`]. They leave room
    /// for the slots of a primary, and existing duplicates are preferred.
    pub fn for_users(&self, noted: &BTreeSet<String>, limit: usize) -> Vec<SlotChange> {
        let Some(wanted) = self.cause().users else { return Vec::new() };
        let exists = |name: &String| self.own.users.contains_key(name);
        let known = BTreeSet::from_iter(noted.iter().filter(|it| exists(it)).cloned());
        let mut wanted = Vec::from_iter(wanted);
        wanted.retain(|(it, _)| is_users(it) && (self.leads || known.contains(it) || !exists(it)));
        if !self.leads {
            wanted.sort_by_key(|(name, _)| !known.contains(name));
            wanted.truncate(limit.saturating_sub(self.needed.saturating_sub(known.len())));
        }
        let names = BTreeSet::from_iter(wanted.iter().map(|(name, _)| name.clone()));
        let mut changes = Vec::from_iter(known.difference(&names).cloned().map(SlotChange::Drop));
        changes.extend((names != *noted).then_some(SlotChange::Note(names)));
        let moves = wanted.into_iter().map(|(name, lsn)| SlotChange::Move { name, lsn });
        changes.extend(moves.filter(|_| !self.leads));
        changes
    }
}

impl Duplicates {
    /// Whether there can be changes.
    pub fn are_due(&self, view: &SlotView) -> bool {
        self.done != Some(view.cause())
    }

    /// All changes for this view have succeeded.
    pub fn on_done(&mut self, view: &SlotView) {
        self.done = Some(view.cause());
    }

    /// The changes of the slots for the other servers. These also advance while the standby catches
    /// up, because they would otherwise keep all WAL that it fetches.
    pub fn for_servers(&mut self, view: &SlotView, limit: usize) -> Vec<SlotChange> {
        if view.leads {
            return Vec::new();
        }
        let Cause { servers: mut wanted, emptied, .. } = view.cause();
        let listed = |name: &String| view.primary.servers.get(name).copied();
        self.given_up.retain(|name, lsn| listed(name) == Some(*lsn));
        self.given_up.extend(emptied.iter().filter_map(|it| Some((it.clone(), listed(it)?))));
        // A new primary without room restarts with more slots, but only if no standby has one.
        wanted.retain(|name, _| !self.given_up.contains_key(name) && view.needed <= limit);
        let unwanted = view.own.servers.keys().filter(|it| !wanted.contains_key(*it));
        let mut changes = Vec::from_iter(unwanted.cloned().map(SlotChange::Drop));
        wanted.retain(|name, lsn| view.own.servers.get(name).is_none_or(|own| *own < *lsn));
        changes.extend(wanted.into_iter().map(|(name, lsn)| SlotChange::Move { name, lsn }));
        changes
    }
}

//! In the simulation of replication slots, this models how `pgraft run` carries out the real
//! decisions. The primary lists its slots in its heartbeats. Each standby keeps duplicates of them,
//! so that it has the slots and their WAL after a promotion.
//!
//! There are two groups of slots: the operator's, and those that pgraft makes to keep WAL for each
//! other server. Each test of a `PlantedBug` breaks a rule on purpose, so that tests can show that
//! the simulation notices.

use std::collections::BTreeSet;

use pgraft_failover::{Lsn, ServerId};
use pgraft_run_types::status::{HealthStatus, ServerStatus, SlotStatus, WalStatus};
use pgraft_supervisor::slots::{
    self, Duplicates, SlotChange, SlotKind, SlotListing, SlotPolicy, SlotView,
};

use super::State;
use super::postgres::Postgres;
use crate::planted_bug::PlantedBug;

/// `max_replication_slots`.
const LIMIT: usize = 20;

pub(super) struct Server {
    pub(super) postgres: Postgres,
    pub(super) runs: bool,
    /// Whether it runs release 1.2.0, whose standbys have no slots for servers.
    pub(super) runs_old_release: bool,
    /// Whether its slot for a stopped server has exceeded the size limit, and given its WAL up.
    pub(super) is_over_limit: bool,
    /// The server has had no chance to keep WAL before this LSN.
    pub(super) keeps_wal_from: Lsn,
    /// The names of the operator's slots. They are stored outside of the data directory, and so
    /// survive a rewind.
    remembered_slots: BTreeSet<String>,
    duplicates: Duplicates,
    /// On the primary: the slots that it reports to the standbys.
    listing: Option<SlotListing>,
    /// Whether `pgraft run` has read the replay LSN since the start.
    knows_replay: bool,
}

impl Server {
    pub(super) fn new() -> Server {
        Server {
            postgres: Postgres::at(Lsn(1)),
            runs: true,
            runs_old_release: false,
            is_over_limit: false,
            keeps_wal_from: Lsn::INVALID,
            remembered_slots: BTreeSet::new(),
            duplicates: Duplicates::default(),
            listing: None,
            knows_replay: false,
        }
    }

    pub(super) fn stop(&mut self) {
        self.postgres.crash();
        self.duplicates = Duplicates::default();
        self.runs = false;
        self.listing = None;
        self.knows_replay = false;
    }
}

impl State<'_> {
    pub(super) fn start(&mut self, id: ServerId) {
        // The slots for other servers survive a start only if this server will advance them
        // (`follows`), which the old release does not.
        let follows = (!self.server(id).runs_old_release
            || self.has_bug(PlantedBug::OldReleaseKeepsSlots))
            && !self.has_bug(PlantedBug::StartDropsSlots);
        let policy = SlotPolicy { archives: false, follows };
        let server = self.server(id);
        let files = server.postgres.files();
        server.postgres.slots.retain(|name, _| policy.keeps(name, files.0[name]));
        server.runs = true;
    }

    /// A rewind or a base backup, after which the server has no slots and no old WAL.
    pub(super) fn resync(&mut self, id: ServerId) {
        let end = self.end;
        let server = self.server(id);
        server.stop();
        server.postgres = Postgres::at(end);
        server.keeps_wal_from = end;
        self.start(id);
    }

    /// The new primary gets a slot for each other server, and those that a rewind has removed.
    pub(super) fn promote(&mut self, id: ServerId) {
        self.world.trace(format_args!("server {id} is promoted at {:?}", self.end));
        self.cluster.primary = id;
        self.promised_from = self.promised_from.max(self.primary().keeps_wal_from);
        let mut wanted = slots::for_standbys(&self.cluster, id);
        let forgets = self.has_bug(PlantedBug::NotedSlotsForgotten);
        let Server { postgres, remembered_slots, .. } = self.server(id);
        postgres.drop_temporary();
        let existing = Vec::from_iter(postgres.slots.keys().cloned());
        slots::obsolete(&existing, &wanted).iter().for_each(|it| _ = postgres.slots.remove(it));
        if !forgets {
            wanted.extend(slots::missing(remembered_slots, &existing));
        }
        let keeps_wal = true;
        for name in &wanted {
            postgres.create(name, SlotKind::Physical, keeps_wal);
        }
    }

    pub(super) fn status(&self, id: ServerId) -> ServerStatus {
        let postgres = &self.servers[&id].postgres;
        let files = postgres.files();
        let end = Some(postgres.end);
        let hides = self.has_bug(PlantedBug::LogicalSlotsIgnored);
        ServerStatus {
            id,
            health: HealthStatus { fit: true, ..HealthStatus::default() },
            wal: WalStatus { flush_lsn: end, replay_lsn: end, ..WalStatus::default() },
            slots: SlotStatus {
                physical: postgres
                    .memory()
                    .into_keys()
                    .filter(|it| slots::is_user_slot(it))
                    .collect(),
                failover: Some(if hides { Vec::new() } else { files.names(SlotKind::Failover) }),
                ..SlotStatus::default()
            },
            ..ServerStatus::default()
        }
    }

    /// Reads a server's slots from their files, and from memory where these do not suffice. The
    /// primary also publishes the result as its `listing`, after a checkpoint if that is needed.
    fn list_slots(&mut self, id: ServerId) -> Option<SlotListing> {
        let leads = id == self.cluster.primary;
        let bug = self.world.bug;
        let server = self.server(id);
        let mut files = server.postgres.files();
        let before = server.listing.clone().unwrap_or_default();
        if bug == Some(PlantedBug::DamagedSlotUnlisted) {
            // A damaged file is `None`.
            files.0.retain(|_, file| file.is_some());
        }
        // Memory is needed for a damaged file, and on the primary for a file without an LSN.
        let asks = files.needs_query(leads && bug != Some(PlantedBug::FirstPositionUntold));
        let own = files.listing(asks.then(|| server.postgres.memory()).as_ref(), &before)?;
        if leads {
            // A slot's first LSN is only in memory until the next checkpoint. It is stored before
            // the standbys hear of it, because a crash would lose it.
            if files.needs_checkpoint(&own, &before)
                && bug != Some(PlantedBug::FirstPositionUnstored)
            {
                server.postgres.checkpoint();
            }
            let listing = server.listing.insert(own.clone());
            if server.runs_old_release || bug == Some(PlantedBug::OnlyPrimaryKeepsWal) {
                listing.servers.clear();
            }
        }
        Some(own)
    }

    /// Creates, advances and drops the slots of a server, to match the primary's listing.
    pub(super) fn maintain_slots(&mut self, id: ServerId) {
        let Some(own) = self.list_slots(id) else { return };
        let Some(primary) = self.primary().listing.clone() else { return };
        let leads = id == self.cluster.primary;
        // As the primary, it would need one slot for each other server.
        let reserved = self.servers.len() - 1;
        // In the first step after a start, the replay LSN is unknown. In half of these cases, the
        // server counts as caught up already, so that both orders of the two events are tested.
        let is_early = self.world.one_in(2);
        let Server {
            postgres, duplicates, remembered_slots, runs_old_release, knows_replay, ..
        } = self.server(id);
        let knows_replay = std::mem::replace(knows_replay, true);
        let view = SlotView {
            id,
            is_primary: leads,
            has_caught_up: knows_replay || is_early,
            is_delayed: false,
            replayed: if knows_replay { postgres.end } else { Lsn::INVALID },
            own,
            primary,
            used: postgres.slots.len(),
            needed: reserved
                + postgres.slots.keys().filter(|it| !slots::is_pgraft_slot(it)).count(),
        };
        if !duplicates.are_due(&view) {
            return;
        }
        let mut changes = if *runs_old_release {
            Vec::new()
        } else {
            duplicates.server_slot_changes(&view, LIMIT)
        };
        changes.extend(view.user_slot_changes(remembered_slots, LIMIT));
        for change in changes {
            match change {
                SlotChange::Drop(name) => _ = postgres.slots.remove(&name).expect("it exists"),
                SlotChange::RecordNames(names) => *remembered_slots = names,
                SlotChange::Move { name, lsn } => postgres.move_slot(&name, lsn),
            }
        }
        duplicates.on_done(&view);
    }
}

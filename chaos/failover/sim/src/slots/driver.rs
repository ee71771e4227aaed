//! The model of how `pgraft run` carries out the decisions about slots.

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
    pub(super) is_old: bool,
    /// Whether the slot for a server has passed its limit here.
    pub(super) is_tight: bool,
    /// It could not keep older WAL.
    pub(super) answers_from: Lsn,
    noted: BTreeSet<String>,
    duplicates: Duplicates,
    /// On the primary: what its pulses say.
    listing: Option<SlotListing>,
    knows_replay: bool,
}

impl Server {
    pub(super) fn new() -> Server {
        Server {
            postgres: Postgres::at(Lsn(1)),
            runs: true,
            is_old: false,
            is_tight: false,
            answers_from: Lsn::INVALID,
            noted: BTreeSet::new(),
            duplicates: Duplicates::default(),
            listing: None,
            knows_replay: false,
        }
    }

    pub(super) fn stop(&mut self) {
        self.postgres.crash();
        self.duplicates = Duplicates::default();
        (self.runs, self.listing, self.knows_replay) = (false, None, false);
    }
}

impl State<'_> {
    pub(super) fn start(&mut self, id: ServerId) {
        let follows = (!self.server(id).is_old || self.has(PlantedBug::OldReleaseKeepsSlots))
            && !self.has(PlantedBug::StartDropsSlots);
        let (launch, server) = (SlotPolicy { archives: false, follows }, self.server(id));
        let files = server.postgres.files();
        server.postgres.slots.retain(|name, _| launch.keeps(name, files.0[name]));
        server.runs = true;
    }

    /// A rewind or a copy.
    pub(super) fn refill(&mut self, id: ServerId) {
        let (end, server) = (self.end, self.server(id));
        server.stop();
        (server.postgres, server.answers_from) = (Postgres::at(end), end);
        self.start(id);
    }

    pub(super) fn promote(&mut self, id: ServerId) {
        self.world.note(format_args!("server {id} is promoted at {:?}", self.end));
        self.cluster.primary = id;
        self.promised_from = self.promised_from.max(self.primary().answers_from);
        let mut wanted = slots::for_standbys(&self.cluster, id);
        let forgets = self.has(PlantedBug::NotedSlotsForgotten);
        let Server { postgres, noted, .. } = self.server(id);
        postgres.drop_temporary();
        let existing = Vec::from_iter(postgres.slots.keys().cloned());
        slots::obsolete(&existing, &wanted).iter().for_each(|it| _ = postgres.slots.remove(it));
        wanted.extend(slots::missing(noted, &existing).into_iter().filter(|_| !forgets));
        wanted.iter().for_each(|name| _ = postgres.create(name, SlotKind::Physical, true));
    }

    pub(super) fn status(&self, id: ServerId) -> ServerStatus {
        let postgres = &self.servers[&id].postgres;
        let (files, end) = (postgres.files(), Some(postgres.end));
        let hides = self.has(PlantedBug::LogicalSlotsIgnored);
        ServerStatus {
            id,
            health: HealthStatus { fit: true, ..HealthStatus::default() },
            wal: WalStatus { flush_lsn: end, replay_lsn: end, ..WalStatus::default() },
            slots: SlotStatus {
                physical: postgres.memory().into_keys().filter(|it| slots::is_users(it)).collect(),
                failover: Some(if hides { Vec::new() } else { files.names(SlotKind::Failover) }),
                ..SlotStatus::default()
            },
            ..ServerStatus::default()
        }
    }

    fn list(&mut self, id: ServerId) -> Option<SlotListing> {
        let (leads, bug) = (id == self.cluster.primary, self.world.bug);
        let server = self.server(id);
        let (mut files, before) =
            (server.postgres.files(), server.listing.clone().unwrap_or_default());
        files.0.retain(|_, it| it.is_some() || bug != Some(PlantedBug::DamagedSlotUnlisted));
        let asks = files.needs_memory(leads && bug != Some(PlantedBug::FirstPositionUntold));
        let own = files.listing(asks.then(|| server.postgres.memory()).as_ref(), &before)?;
        if leads {
            if files.needs_checkpoint(&own, &before)
                && bug != Some(PlantedBug::FirstPositionUnstored)
            {
                server.postgres.checkpoint();
            }
            let listing = server.listing.insert(own.clone());
            if server.is_old || bug == Some(PlantedBug::OnlyPrimaryKeepsWal) {
                listing.servers.clear();
            }
        }
        Some(own)
    }

    pub(super) fn follow(&mut self, id: ServerId) {
        let Some((own, primary)) = self.list(id).zip(self.primary().listing.clone()) else {
            return;
        };
        let (leads, reserved) = (id == self.cluster.primary, self.servers.len() - 1);
        let is_early = self.world.one_in(2);
        let Server { postgres, duplicates, noted, is_old, knows_replay, .. } = self.server(id);
        let knows_replay = std::mem::replace(knows_replay, true);
        let view = SlotView {
            id,
            leads,
            has_caught_up: knows_replay || is_early,
            is_delayed: false,
            replayed: if knows_replay { postgres.end } else { Lsn::INVALID },
            own,
            primary,
            used: postgres.slots.len(),
            needed: reserved + postgres.slots.keys().filter(|it| !slots::is_ours(it)).count(),
        };
        if !duplicates.are_due(&view) {
            return;
        }
        let mut changes = if *is_old { Vec::new() } else { duplicates.for_servers(&view, LIMIT) };
        changes.extend(view.for_users(noted, LIMIT));
        for change in changes {
            match change {
                SlotChange::Drop(name) => _ = postgres.slots.remove(&name).expect("it exists"),
                SlotChange::Note(names) => *noted = names,
                SlotChange::Move { name, lsn } => postgres.move_slot(&name, lsn),
            }
        }
        duplicates.on_done(&view);
    }
}

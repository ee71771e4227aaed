//! A small simulation of its own takes replication slots through crashes, rewinds, switchovers and
//! changes of pgraft's release. It checks that each new primary has the slots and their WAL, and
//! that no slot keeps WAL for ever. The real `pgraft_supervisor::slots` makes each decision.
//!
//! Slots have a position in memory and one in their file, and checkpoints remove all WAL that no
//! slot keeps. In exchange, a failover and a copy each take one step, and no other failover
//! code runs.

mod actions;
mod driver;
mod postgres;

use std::collections::BTreeMap;

use pgraft_failover::{Cluster, Lsn, Member, ServerId};

use self::driver::Server;
use crate::outcome::{Outcome, Property};
use crate::planted_bug::PlantedBug;
use crate::world::World;

const ACTIONS: u32 = 60;
const STEP_MS: u64 = 1_000;
/// A standby follows a change of the primary's slots within this number of steps.
const PROPAGATION_STEPS: u32 = 2;
/// The logical slot.
const LOGICAL_SLOT: &str = "feed";

struct State<'a> {
    world: &'a mut World,
    cluster: Cluster,
    servers: BTreeMap<ServerId, Server>,
    /// The end of the primary's WAL.
    end: Lsn,
    /// The operator's slots, each with the position that its reader needs next.
    /// It is `None` until the first read.
    readers: BTreeMap<&'static str, Option<Lsn>>,
    /// No older WAL is promised, because a primary has had no chance to keep it.
    promised_from: Lsn,
}

/// Simulates only the slots, which takes far less time than [`run`](crate::run).
pub fn run_slots(seed: u64, bug: Option<PlantedBug>) -> Outcome {
    let mut world = World::new(seed, bug);
    simulate(&mut world);
    world.outcome
}

pub(crate) fn simulate(world: &mut World) {
    let ids = 0..world.draw(3..=5);
    // Only the ids of the members matter here.
    let member = Member { name: String::new(), gate: String::new(), failover_after_ms: 0 };
    let members = ids.clone().map(|id| (id, member.clone())).collect();
    let cluster = Cluster { members, ..Cluster::default() };
    let readers = BTreeMap::new();
    let servers = ids.map(|id| (id, Server::new())).collect();
    let mut state =
        State { world, cluster, servers, end: Lsn(1), readers, promised_from: Lsn::INVALID };
    state.promote(0);
    state.run_steps(PROPAGATION_STEPS);
    for _ in 0..ACTIONS {
        if !state.world.outcome.violations.is_empty() {
            return;
        }
        state.act();
        state.run_steps(PROPAGATION_STEPS);
        state.check_readers();
    }
    state.check_release_of_wal();
}

impl State<'_> {
    fn server(&mut self, id: ServerId) -> &mut Server {
        self.servers.get_mut(&id).expect("it is a member")
    }

    fn primary(&mut self) -> &mut Server {
        self.server(self.cluster.primary)
    }

    fn running_standbys(&self) -> Vec<ServerId> {
        self.standbys(|server| server.runs)
    }

    fn stopped_standbys(&self) -> Vec<ServerId> {
        self.standbys(|server| !server.runs)
    }

    fn standbys(&self, is_wanted: impl Fn(&Server) -> bool) -> Vec<ServerId> {
        let all = self.servers.iter().filter(|(_, server)| is_wanted(server));
        all.map(|(id, _)| *id).filter(|id| *id != self.cluster.primary).collect()
    }

    fn has_bug(&self, bug: PlantedBug) -> bool {
        self.world.bug == Some(bug)
    }

    fn record_decision(&mut self, decision: &str) {
        self.world.outcome.plans.insert(format!("Slots {decision}"));
    }

    /// In each step, the primary writes one record, and all running servers update their slots.
    fn run_steps(&mut self, steps: u32) {
        for _ in 0..steps {
            self.world.now_ms += STEP_MS;
            self.end += 1;
            self.primary().postgres.end = self.end;
            self.maintain_slots(self.cluster.primary);
            for id in self.running_standbys() {
                self.stream(id);
                self.maintain_slots(id);
            }
            // A server with an old release, or with a slot over its size limit, need not keep WAL
            // for others. If it becomes the primary, the checks do not ask for that WAL.
            for it in self.servers.values_mut().filter(|it| it.runs_old_release || it.is_over_limit)
            {
                it.keeps_wal_from = self.end + 1;
            }
            self.promised_from = self.promised_from.max(self.primary().keeps_wal_from);
        }
    }

    /// A standby catches up. It needs a base backup if the primary has removed its next WAL.
    fn stream(&mut self, id: ServerId) {
        let needed = self.server(id).postgres.end;
        let end = self.end;
        if needed < self.primary().postgres.oldest {
            if needed >= self.promised_from {
                let how = format!("server {id} needs the WAL from {needed:?} on");
                self.world.violate(Property::AbsentCatchesUp, &how);
            }
            self.record_decision("Copy");
            self.resync(id);
        }
        self.server(id).postgres.end = end;
        // The standby's slot on the primary advances, and PostgreSQL synchronizes the logical slot.
        self.primary().postgres.read(&pgraft_supervisor::slots::name_for(id));
        let original = self.primary().postgres.slots.get(LOGICAL_SLOT).map(|it| it.restart_lsn);
        self.server(id).postgres.synchronize(LOGICAL_SLOT, original);
    }

    /// The primary must have each slot, and must not have removed promised WAL that a reader needs.
    fn check_readers(&mut self) {
        let primary = &self.servers[&self.cluster.primary].postgres;
        for (name, needed) in &self.readers {
            if !primary.slots.contains_key(*name) {
                self.world.violate(Property::SlotsFollow, &format!("the slot {name} is lost"));
            } else if needed.is_some_and(|it| (self.promised_from..primary.oldest).contains(&it)) {
                self.world.violate(Property::SlotsFollow, &format!("the slot {name} has a gap"));
            }
        }
    }

    /// When all servers run and all readers have caught up, no server may keep old WAL.
    fn check_release_of_wal(&mut self) {
        let end = self.end;
        self.stopped_standbys().into_iter().for_each(|id| self.start(id));
        // A new position takes several rounds: to the file at a checkpoint, then to the standbys.
        for _ in 0..3 {
            self.run_steps(PROPAGATION_STEPS);
            self.readers.clone().into_keys().for_each(|name| self.read(name));
            self.checkpoint();
        }
        if let Some((id, it)) = self.servers.iter().find(|(_, it)| it.postgres.oldest < end) {
            let how = format!("server {id} has {:?}", it.postgres.slots);
            self.world.violate(Property::WalReleased, &how);
        }
    }
}

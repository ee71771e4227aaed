//! Simulates the loss of a majority in runs with an operator. The survivors *take over*: they found
//! a new Raft cluster. The operator removes the lost servers. Some of these return later, and must
//! then learn that they are replaced. A server's *generation* lists the take-overs that it knows
//! of, so one whose generation has a lower rank has missed a take-over.
//!
//! This file also simulates `pgraft member rejoin` of a server that has lost its Raft log.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{OperationStage, ServerId};
use pgraft_run_types::control::Request;
use pgraft_supervisor::keeper::PgdataCondition;

use super::facts::name;
use crate::injection;
use crate::outcome::Property;
use crate::world::{Files, World};

/// The time in which a replaced server that can be reached must hear of the take-over.
const CLOSING_MS_MAX: u64 = 2_000;

#[derive(Default)]
pub(super) struct Survivors {
    /// The servers that the operator believes to be gone for good.
    lost: BTreeSet<ServerId>,
    /// The lost servers that have started again, each with the time since which the new primary
    /// could have told it of the take-over.
    returned: BTreeMap<ServerId, u64>,
}

impl Survivors {
    pub(super) fn inject_faults(&mut self, world: &mut World) {
        let Some(cluster) = world.machine.cluster.clone().filter(|it| it.members.len() > 1) else {
            return;
        };
        let any = world.pick(&Vec::from_iter(cluster.members.keys().copied()));
        let id = world.pick(&[cluster.primary, any]);
        // Two states are so short that chance alone would rarely hit them: the last stages of a
        // restore or an upgrade, and a primary that commits without a standby.
        let changes_database =
            cluster.eras.stage().is_some_and(|stage| stage >= OperationStage::AwaitingQuorum);
        let is_alone = cluster.rule.standbys == 0 && world.has_lease(id);
        if world.one_in(if changes_database { 400 } else { 3_000 }) && world.runs(id) {
            self.lose_majority(world, id);
        } else if world.one_in(if is_alone { 100 } else { 2_000 }) {
            rejoin(world, id);
        }
        for id in self.lost.clone() {
            // A lost server returns only when it can hear of the take-over. Otherwise it could take
            // over too, and both clusters would use the same timelines.
            let may_return = world.generation(id).rank() < world.generation_rank()
                && world.has_lease(cluster.primary)
                && !world.is_line_cut(id, cluster.primary);
            let is_removed = !cluster.members.contains_key(&id);
            if may_return && world.one_in(if is_removed { 30 } else { 300 }) {
                world.trace(format_args!("server {id} starts again"));
                let server = world.server_mut(id);
                server.is_off = false;
                // A simulated crash starts a new process at once.
                server.request = Some(injection::Request::Crash);
                self.lost.remove(&id);
                self.returned.insert(id, world.now_ms);
            }
        }
    }

    /// Switches off the witness (a Raft node without PostgreSQL), and on average four in five of
    /// the other servers. Only those that know that they are members can return later.
    fn lose_majority(&mut self, world: &mut World, survivor: ServerId) {
        world.trace(format_args!("fault: server {survivor} loses its majority"));
        world.nodes.is_witness_lost = true;
        for id in world.ids().filter(|id| *id != survivor) {
            if !world.server(id).is_off && !world.one_in(5) {
                let knows_its_membership = world.members_of(id).contains_key(&id);
                if knows_its_membership {
                    self.lost.insert(id);
                }
                world.switch_off(id);
            }
        }
    }

    /// Now and then, returns the operator's next command on the server `on`: a take-over while it
    /// has no Raft majority, and then the removal of each lost server.
    pub(super) fn draw(&self, world: &mut World, on: ServerId) -> Option<Request> {
        let lost = self.lost.iter().find(|id| !world.nodes.removed.contains(id))?;
        world.one_in(4).then(|| match world.reaches_log(on) {
            true => Request::Remove(name(*lost)),
            false => Request::TakeOver { lose_commits: true },
        })
    }

    /// A server that returns must hear of the take-over, also if it is no member any more.
    pub(super) fn check(&mut self, world: &mut World) {
        for (&id, since_ms) in &mut self.returned {
            let replaces = |other| {
                world.has_lease(other)
                    && world.reaches(other, id)
                    && world.generation(id).rank() < world.generation(other).rank()
            };
            let server = world.server(id);
            let can_be_told = world.ids().any(replaces);
            // A server with a `transition` has heard of the take-over.
            let is_out = server.transition.is_some() || server.files.is_abandoned;
            if !can_be_told || is_out {
                *since_ms = world.now_ms;
            } else if *since_ms + CLOSING_MS_MAX < world.now_ms {
                world.violate(Property::ReplacedCloses, &format!("server {id} is not told"));
            }
        }
    }
}

/// A server loses its `data_dir` (the Raft log), and runs `member rejoin`, which gives it a new id.
/// A simulated host cannot change its id. So `old` is switched off, and the last host, which is a
/// spare, gets its address and PostgreSQL's data directory. Nothing happens if the spare is used
/// up.
fn rejoin(world: &mut World, old: ServerId) {
    let new = world.ids().end - 1;
    let server = world.server(old);
    let others = world.nodes_of(old).filter(|it| it.has_vote && it.id != old);
    // The others must be a majority of all votes, including that of `old`.
    let is_accepted = 2 * others.clone().filter(|it| it.is_reached).count() > others.count() + 1;
    let is_free = !world.nodes.votes.contains_key(&new) && !world.nodes.removed.contains(&new);
    // Its database is intact, and no restore or upgrade has replaced it (the era is current).
    let is_whole = server.status.health.consistent
        && server.persistent.condition == PgdataCondition::Usable
        && world.cluster().is_some_and(|it| it.eras.current.number == server.persistent.era);
    if !(is_accepted && is_free && is_whole && world.reaches_log(old)) {
        return;
    }
    let data = server.data.clone();
    let site = server.site;
    let files =
        Files { config_of: Some(new), saved_config_of: None, may_be_copied: true, ..server.files };
    world.trace(format_args!("fault: server {old} loses its data_dir, and joins again as {new}"));
    // This event also counts lost disks.
    world.count(crate::Event::Restore);
    world.switch_off(old);
    let votes = world.nodes.votes.remove(&old).unwrap_or(false);
    world.nodes.votes.insert(new, votes);
    world.nodes.removed.insert(old);
    world.nodes.former_ids.insert(new, old);
    let server = world.server_mut(new);
    server.data = data;
    server.files = files;
    server.site = site;
    server.is_off = false;
    server.request = Some(injection::Request::Crash);
}

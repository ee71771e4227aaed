//! Accidents of operators in a cluster of three nodes. Each is a sequence of stages, because it
//! harms data only if the nodes stop and start in a certain order.

use std::time::Duration;

use pgraft_sim_disk::Image;

use crate::clients::admin::{Change, Changes};
use crate::plan::AccidentKind;
use crate::sim::cluster::{Cluster, NextStart};

/// Time for some writes, and for state.db to contain them.
const WRITING: Duration = Duration::from_millis(1500);
/// Time in which a node must notice that it cannot take part.
const NOTICING: Duration = Duration::from_secs(3);
/// Time in which two nodes would elect a leader.
const ELECTING: Duration = Duration::from_secs(4);

/// An accident in progress.
pub(super) struct Accident {
    kind: AccidentKind,
    /// The places of the leader and of the two followers, when the accident began.
    leader: u64,
    first: u64,
    second: u64,
    stage: u32,
    stage_since: Duration,
    /// Earlier states of disks.
    images: Vec<Image>,
}

/// What happens after a step of the simulation.
enum Next {
    Wait,
    Stage,
    End,
}

impl Accident {
    /// `None` unless the cluster consists of three running nodes with a leader.
    pub(super) fn new(kind: AccidentKind, cluster: &Cluster) -> Option<Accident> {
        let leader = cluster.checker.leader()?;
        let followers: Vec<u64> =
            cluster.places.keys().copied().filter(|it| *it != leader).collect();
        let [first, second] = followers[..] else { return None };
        let (stage_since, images) = (cluster.now(), Vec::new());
        let accident = Accident { kind, leader, first, second, stage: 0, stage_since, images };
        (cluster.is_up(first) && cluster.is_up(second)).then_some(accident)
    }

    /// Continues the accident. Returns false when it is over.
    pub(super) fn advance(&mut self, cluster: &mut Cluster, changes: &Changes) -> bool {
        let waited = cluster.now() - self.stage_since;
        let next = match self.kind {
            AccidentKind::RolledBack => self.rolled_back(cluster, waited),
            AccidentKind::Emptied => self.emptied(cluster, waited),
            AccidentKind::OtherHistory => self.other_history(cluster, changes, waited),
        };
        if let Next::Stage = next {
            (self.stage, self.stage_since) = (self.stage + 1, cluster.now());
        }
        !matches!(next, Next::End)
    }

    fn rolled_back(&mut self, cluster: &mut Cluster, waited: Duration) -> Next {
        match self.stage {
            0 => {
                self.images.push(cluster.places[&self.first].process.disk.image());
                stop(cluster, self.second);
            }
            1 if waited >= WRITING => {
                put_disk(cluster, self.first, &self.images[0], true);
                cluster.start(self.first);
            }
            2 if cluster.places[&self.first].excluded => {
                stop(cluster, self.leader);
                cluster.start(self.second);
                cluster.journal.mark("rolled_back_node_met_follower");
            }
            // Nothing was written, or the node has received it again.
            2 if waited >= NOTICING => {
                cluster.start(self.second);
                return Next::End;
            }
            3 if waited >= ELECTING => {
                cluster.start(self.leader);
                return Next::End;
            }
            _ => return Next::Wait,
        }
        Next::Stage
    }

    fn emptied(&mut self, cluster: &mut Cluster, waited: Duration) -> Next {
        let followers = [self.first, self.second];
        match self.stage {
            0 => {
                for place in followers {
                    stop(cluster, place);
                    self.images.push(cluster.places[&place].process.disk.image());
                    put_disk(cluster, place, &Image::default(), true);
                    cluster.wipe_markers(place).expect("the folder of a stopped node is removable");
                }
                followers.into_iter().for_each(|place| cluster.start(place));
            }
            1 if waited >= WRITING => {
                stop(cluster, self.leader);
                cluster.journal.mark("emptied_nodes_left_alone");
            }
            // No change of the members is possible without a majority, so the operator brings back
            // the old disks.
            2 if waited >= ELECTING => {
                for (place, image) in followers.into_iter().zip(&self.images) {
                    put_disk(cluster, place, image, false);
                    cluster.wipe_markers(place).expect("the folder of a stopped node is removable");
                    cluster.start(place);
                }
                cluster.start(self.leader);
                return Next::End;
            }
            _ => return Next::Wait,
        }
        Next::Stage
    }

    /// Raft cannot prevent the loss of the write in stage 1. So no client and no checker sees it.
    fn other_history(
        &mut self,
        cluster: &mut Cluster,
        changes: &Changes,
        waited: Duration,
    ) -> Next {
        let is_quiet = || {
            let (views, last) = (cluster.checker.views(), cluster.checker.last_committed());
            !cluster.journal.is_writing() && views.values().all(|view| view.applied == last)
        };
        match self.stage {
            0 => cluster.places.keys().for_each(|place| cluster.roster.set_up(*place, false)),
            1 if waited >= WRITING && is_quiet() => {
                self.images.push(cluster.places[&self.first].process.disk.image());
                stop(cluster, self.second);
                for place in [self.leader, self.first] {
                    cluster.roster.bar(place);
                    cluster.places[&place].process.set_observed(false);
                }
                changes.push(Change::Write { place: self.leader });
            }
            2 if changes.is_idle() => {}
            3 if waited >= WRITING => {
                stop(cluster, self.leader);
                put_disk(cluster, self.first, &self.images[0], false);
                cluster.places[&self.first].process.set_observed(true);
                cluster.start(self.first);
                cluster.start(self.second);
            }
            4 if waited >= WRITING && cluster.checker.leader().is_some() => {
                cluster.places.get_mut(&self.leader).expect("it exists").causes.damaged = true;
                cluster.start(self.leader);
                cluster.roster.bar(self.leader);
            }
            5 if cluster.places[&self.leader].excluded => return Next::End,
            5 if waited >= NOTICING => {
                let says = format!("n{} runs beside a leader that lacks its entries", self.leader);
                cluster.journal.violation("a node with another history stops", says);
                return Next::End;
            }
            _ => return Next::Wait,
        }
        Next::Stage
    }
}

/// Kills a node. It stays down until the accident starts it.
fn stop(cluster: &mut Cluster, place: u64) {
    cluster.keep_down(place, NextStart::WhenAsked);
    cluster.kill(place, false, Duration::ZERO);
}

/// Stops a node and replaces its disk. With `is_damaged`, the node may end by itself afterwards.
fn put_disk(cluster: &mut Cluster, place: u64, image: &Image, is_damaged: bool) {
    stop(cluster, place);
    let node = cluster.places.get_mut(&place).expect("the place exists");
    node.process.disk.restore(image);
    (node.causes.damaged, node.excluded) = (is_damaged, false);
    cluster.journal.mark("accident_happened");
}

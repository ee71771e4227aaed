//! Starts and ends the faults of a plan on real nodes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pgraft_judge::history::{EventKind, Fault as FaultEvent};
use pgraft_servers::network;

use super::nodes::Cluster;
use super::role_monitor::RoleMonitor;
use crate::clients::admin::{Change, Changes};
use crate::plan::{Fault, Plan, Step, Target};

pub(super) struct Nemesis {
    steps: Vec<Step>,
    next: usize,
    /// The end time of each active fault, and the place of the node that it hit.
    active: BTreeMap<usize, (Duration, Option<u64>)>,
    changes: Rc<Changes>,
}

impl Nemesis {
    pub(super) fn new(plan: &Plan, changes: Rc<Changes>) -> Nemesis {
        let mut steps = plan.steps.clone();
        steps.sort_by_key(|step| step.at_ms);
        Nemesis { steps, next: 0, active: BTreeMap::new(), changes }
    }

    /// Ends and starts the faults that are due. `at` is the time since the start of the safety
    /// phase.
    pub(super) fn act(
        &mut self,
        cluster: &mut Cluster,
        monitor: &Rc<RoleMonitor>,
        at: Duration,
    ) -> Result<(), String> {
        let over = self.active.iter().filter(|(_, (ends, _))| *ends <= at);
        let over: Vec<usize> = over.map(|(number, _)| *number).collect();
        for number in over {
            self.end(cluster, number)?;
        }
        while self.steps.get(self.next).is_some_and(|one| Duration::from_millis(one.at_ms) <= at) {
            self.next += 1;
            self.begin(cluster, monitor, self.next - 1, at)?;
        }
        Ok(())
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        let active: Vec<usize> = self.active.keys().copied().collect();
        active.into_iter().try_for_each(|number| self.end(cluster, number))?;
        cluster.heal();
        Ok(())
    }

    fn resolve(cluster: &Cluster, leader: Option<u64>, target: Target) -> Option<u64> {
        let present = cluster.present();
        let place = match target {
            Target::Node(place) => Some(place),
            Target::Leader => leader,
            Target::Follower => cluster.running().find(|place| Some(*place) != leader),
        };
        place.filter(|place| present.contains(place))
    }

    fn begin(
        &mut self,
        cluster: &mut Cluster,
        monitor: &Rc<RoleMonitor>,
        number: usize,
        at: Duration,
    ) -> Result<(), String> {
        let Step { fault, for_ms, .. } = self.steps[number].clone();
        let target = fault.target();
        let place = target.and_then(|one| Nemesis::resolve(cluster, monitor.leader(), one));
        if target.is_some() && place.is_none() {
            return Ok(());
        }
        let node = place.map_or(String::new(), |place| format!(" (n{place})"));
        let (id, says) = (number as u64, format!("{fault}{node}"));
        cluster.journal.note(EventKind::Fault(FaultEvent { number: id, begins: true, says }));
        cluster.journal.mark("fault_began");
        let lasts = Duration::from_millis(for_ms);
        self.active.insert(number, (at + lasts, place));
        match (&fault, place) {
            (Fault::Cut { pairs, .. }, _) => cluster.network.cut(number, pairs.clone())?,
            (Fault::Isolate { .. }, Some(place)) => {
                let others = cluster.present().into_iter().filter(|other| *other != place);
                let pairs = others.flat_map(|other| [(place, other), (other, place)]).collect();
                cluster.network.cut(number, pairs)?;
            }
            (Fault::Noise { lose, .. }, _) => cluster.network.set_packet_loss(*lose)?,
            (Fault::Crash { .. }, Some(place)) => cluster.kill(place, lasts),
            (Fault::CrashAll { .. }, _) => cluster.kill_all(lasts),
            (Fault::Restart { .. }, Some(place)) => cluster.restart(place, lasts),
            (Fault::Pause { .. }, Some(place)) => cluster.pause(place),
            (Fault::Hammer { .. }, Some(place)) => cluster.roster.pin_clients(Some(place)),
            (Fault::AddNode, _) => {
                let place = cluster.add()?;
                monitor.follow(place);
                let (name, address) = (format!("n{place}"), network::address(place));
                self.changes.push(Change::Add { name, address, mark: "node_joined" });
            }
            (Fault::RemoveNode { .. }, Some(place)) => {
                cluster.mark_leaving(place, monitor.is_member(place));
                self.changes.push(Change::Remove { address: network::address(place) });
            }
            (Fault::Transfer { .. }, Some(place)) => {
                self.changes.push(Change::Transfer { address: network::address(place) });
            }
            (other, _) => return Err(format!("{other}: only the simulation can do this")),
        }
        Ok(())
    }

    fn end(&mut self, cluster: &mut Cluster, number: usize) -> Result<(), String> {
        let Some((_, place)) = self.active.remove(&number) else { return Ok(()) };
        let fault = &self.steps[number].fault;
        match (fault, place) {
            (Fault::Cut { .. } | Fault::Isolate { .. }, _) => cluster.network.heal(number)?,
            (Fault::Noise { .. }, _) => cluster.network.set_packet_loss(0)?,
            (Fault::Pause { .. }, Some(place)) => cluster.resume(place),
            (Fault::Hammer { .. }, _) => cluster.roster.pin_clients(None),
            // A stopped process starts again when its down time is over.
            _ => {}
        }
        let has_cut = cluster.network.has_cut_packets == Some(true);
        match fault {
            Fault::Cut { shape, .. } if has_cut && shape == "one-way" => {
                cluster.journal.mark("links_cut_one_way");
            }
            Fault::Cut { .. } | Fault::Isolate { .. } if has_cut => {
                cluster.journal.mark("links_cut")
            }
            _ if cluster.network.has_lost_packets => cluster.journal.mark("frames_spoilt"),
            _ => {}
        }
        let (id, says) = (number as u64, fault.to_string());
        cluster.journal.note(EventKind::Fault(FaultEvent { number: id, begins: false, says }));
        Ok(())
    }
}

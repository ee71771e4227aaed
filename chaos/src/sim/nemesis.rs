//! The nemesis (a term from Jepsen) starts and ends the faults of a plan. At the end it repairs
//! everything. `process` and `cluster` implement crashes and restarts.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pgraft_judge::history::{EventKind, Fault as FaultEvent};
use pgraft_sim_disk::Image;

use crate::clients::admin::{Change, Changes};
use crate::plan::{ARMED_MS, Fault, NamedPoint, Plan, Step, Target, UpgradeTo};
use crate::sim::accident::Accident;
use crate::sim::cluster::{Cluster, NextStart};
use crate::sim::links::Noise;
use crate::sim::points::damage_entry;
use crate::sim::process::ProcessState;

/// Time between two copies of a disk.
const IMAGE_EVERY: Duration = Duration::from_millis(1_500);
/// Maximum number of older copies per disk.
const IMAGES_MAX: usize = 4;

pub(super) struct Nemesis {
    steps: Vec<Step>,
    next: usize,
    active: BTreeMap<usize, Active>,
    changes: Rc<Changes>,
    /// The changes of a second administrator, who makes upgrades at the same time.
    second_admin: Rc<Changes>,
    disk_ms_max: u64,
    /// How long a node with an older disk may run before it is replaced.
    settle: Duration,
    last_image: Duration,
    wants_images: bool,
    /// Places whose node came back with an older disk, and the time at which the administrator
    /// replaces it.
    replace_at: BTreeMap<u64, Duration>,
    /// Places with an empty disk, and the name of their new member. The node starts when its member
    /// is being added, after the old member was removed.
    renewed: BTreeMap<u64, String>,
    accident: Option<Accident>,
}

/// A fault that has begun.
struct Active {
    ends: Duration,
    place: Option<u64>,
}

impl Nemesis {
    /// A nemesis for `plan`. It queues administrative changes in `changes` and `second_admin`.
    /// Jobs of a healthy disk take up to `disk_ms_max`. A node with an older disk runs for `settle`
    /// before it is replaced.
    pub(super) fn new(
        plan: &Plan,
        [changes, second_admin]: [Rc<Changes>; 2],
        disk_ms_max: u64,
        settle: Duration,
    ) -> Nemesis {
        let mut steps = plan.steps.clone();
        steps.sort_by_key(|step| step.at_ms);
        let wants_images = steps.iter().any(|step| matches!(step.fault, Fault::OldDisk { .. }));
        Nemesis {
            steps,
            next: 0,
            active: BTreeMap::new(),
            changes,
            second_admin,
            disk_ms_max,
            settle,
            last_image: Duration::ZERO,
            wants_images,
            replace_at: BTreeMap::new(),
            renewed: BTreeMap::new(),
            accident: None,
        }
    }

    /// Ends and starts the faults that are due. `at` is the time since the start of the workload.
    pub(super) fn act(&mut self, cluster: &mut Cluster, at: Duration) {
        let due: Vec<usize> = self
            .active
            .iter()
            .filter(|(_, active)| active.ends <= at)
            .map(|(number, _)| *number)
            .collect();
        for number in due {
            self.end(cluster, number);
        }
        self.follow_misdirections(cluster);
        while let Some(step) = self.steps.get(self.next)
            && Duration::from_millis(step.at_ms) <= at
        {
            let (number, step) = (self.next, step.clone());
            self.next += 1;
            self.begin(cluster, number, &step, at);
        }
        let is_due = self.last_image.is_zero() || at >= self.last_image + IMAGE_EVERY;
        if self.wants_images && is_due {
            self.last_image = at;
            for place in cluster.places.values_mut() {
                if place.images.len() < IMAGES_MAX && place.process.state() == ProcessState::Up {
                    place.images.push(place.process.disk.image());
                }
            }
        }
    }

    /// Ends all faults, and has nodes with an older disk replaced now.
    pub(super) fn heal(&mut self, cluster: &mut Cluster) {
        let active: Vec<usize> = self.active.keys().copied().collect();
        for number in active {
            self.end(cluster, number);
        }
        let now = cluster.now();
        self.replace_at.values_mut().for_each(|at| *at = now);
        let places: Vec<u64> = cluster.places.keys().copied().collect();
        for number in places {
            let place = cluster.places.get_mut(&number).expect("the place exists");
            place.process.resume(now);
            place.process.disk.cancel_planned_faults();
            place.process.cancel_planned_faults();
            place.power = false;
            place.down_for = None;
        }
    }

    /// Replaces nodes as an administrator does: those that cannot be used any more, and those with
    /// an older disk. An excluded node joins anew. This also happens after the safety phase.
    pub(super) fn replace_nodes(&mut self, cluster: &mut Cluster) {
        self.accident.take_if(|accident| !accident.advance(cluster, &self.changes));
        if self.accident.is_some() {
            return;
        }
        self.rejoin_excluded(cluster);
        let now = cluster.now();
        let mut places = cluster.to_be_replaced();
        places.extend(self.replace_at.iter().filter(|(_, at)| **at <= now).map(|(place, _)| place));
        for place in places {
            self.replace_at.remove(&place);
            if cluster.is_member(place) {
                self.replace(cluster, place);
            }
        }
        let changes = &self.changes;
        self.renewed.retain(|place, name| {
            let starts = changes.is_adding(name);
            if starts {
                cluster.start(*place);
            }
            !starts
        });
    }

    fn rejoin_excluded(&mut self, cluster: &mut Cluster) {
        let waiting = cluster.places.iter_mut().filter(|(_, node)| node.excluded && !node.wiped);
        let places: Vec<u64> = waiting
            .map(|(place, node)| {
                node.excluded = false;
                *place
            })
            .collect();
        for place in places.into_iter().filter(|place| cluster.is_member(*place)) {
            self.replace_at.remove(&place);
            let (name, address) = (cluster.name(place), Cluster::address(place));
            self.changes.push(Change::Rejoin { place, name, address });
        }
    }

    /// Kills a node after its misdirected write, before it writes much more.
    fn follow_misdirections(&mut self, cluster: &mut Cluster) {
        let misdirected = |(number, active): (&usize, &Active)| {
            let place = active.place?;
            let step = &self.steps[*number];
            let is_over = matches!(step.fault, Fault::Misdirect { .. })
                && !cluster.places[&place].process.disk.has_planned_failure();
            is_over.then_some((*number, place, Duration::from_millis(step.for_ms)))
        };
        let over: Vec<(usize, u64, Duration)> =
            self.active.iter().filter_map(misdirected).collect();
        for (number, place, down_for) in over {
            cluster.journal.mark("write_misdirected");
            cluster.places.get_mut(&place).expect("the fault's place exists").causes.damaged = true;
            cluster.kill(place, false, down_for);
            self.end(cluster, number);
        }
    }

    fn resolve(cluster: &Cluster, target: Target) -> Option<u64> {
        let leader = cluster.checker.leader();
        let place = match target {
            Target::Node(place) => Some(place),
            Target::Leader => leader,
            Target::Follower => {
                let mut places = cluster.places.keys().copied();
                places.find(|place| cluster.is_up(*place) && Some(*place) != leader)
            }
        };
        place.filter(|place| cluster.is_member(*place))
    }

    fn begin(&mut self, cluster: &mut Cluster, number: usize, step: &Step, at: Duration) {
        let place = match step.fault.target() {
            Some(target) => match Nemesis::resolve(cluster, target) {
                Some(place) => Some(place),
                // There is no node at this place.
                None => return,
            },
            None => None,
        };
        let says = match place {
            Some(place) => format!("{} (n{place})", step.fault),
            None => step.fault.to_string(),
        };
        let event = FaultEvent { number: number as u64, begins: true, says };
        cluster.journal.note(EventKind::Fault(event));
        cluster.journal.mark("fault_began");
        if let Some(mark) = mark_of(&step.fault)
            && place.is_some_and(|place| cluster.is_up(place))
        {
            cluster.journal.mark(mark);
        }
        let lasts = if step.fault.waits() { ARMED_MS } else { step.for_ms };
        self.active.insert(number, Active { ends: at + Duration::from_millis(lasts), place });
        self.begin_network(cluster, number, &step.fault, place);
        if let Fault::Accident { kind } = step.fault {
            self.accident = self.accident.take().or_else(|| Accident::new(kind, cluster));
        }
        if let Some(place) = place {
            let down_for = Duration::from_millis(step.for_ms);
            self.begin_process(cluster, number, &step.fault, place, down_for);
            Nemesis::begin_disk(cluster, &step.fault, place);
            Nemesis::begin_clock(cluster, &step.fault, place);
        }
    }

    fn begin_network(
        &self,
        cluster: &mut Cluster,
        number: usize,
        fault: &Fault,
        place: Option<u64>,
    ) {
        let links = &cluster.links;
        match fault {
            Fault::Cut { pairs, .. } => links.cut(number as u64, pairs.iter().copied()),
            Fault::Isolate { .. } => {
                let place = place.expect("an isolation has a target");
                let others = cluster.places.keys().filter(|other| **other != place);
                links.cut(
                    number as u64,
                    others.flat_map(|other| [(place, *other), (*other, place)]),
                );
            }
            Fault::Noise { lose, duplicate, reorder, corrupt } => links.set_noise(Noise {
                lose: u64::from(*lose),
                duplicate: u64::from(*duplicate),
                reorder: u64::from(*reorder),
                corrupt: u64::from(*corrupt),
            }),
            Fault::Delay { ms_max } => links.set_delay(*ms_max),
            Fault::SlowLink { from, to, ms } => links.set_slow(*from, *to, *ms),
            Fault::At(NamedPoint::IdleTimer) => cluster.roster.pause_leases(true),
            Fault::At(point) => links.points.enable(number, *point),
            Fault::CrashAll { power } => {
                let places: Vec<u64> = cluster.places.keys().copied().collect();
                let step = &self.steps[number];
                for place in places {
                    cluster.kill(place, *power, Duration::from_millis(step.for_ms));
                }
            }
            Fault::AddNode => {
                let place = cluster.add();
                let (name, address) = (cluster.name(place), Cluster::address(place));
                self.changes.push(Change::Add { name, address, mark: "node_joined" });
            }
            Fault::Upgrade { to, force } => {
                self.changes.push(Change::Upgrade { to: *to, force: *force });
                if *force {
                    // A second administrator forces a different upgrade at the same time.
                    let other = match to {
                        UpgradeTo::Again => UpgradeTo::Next,
                        _ => UpgradeTo::Again,
                    };
                    self.second_admin.push(Change::Upgrade { to: other, force: true });
                }
            }
            _ => {}
        }
    }

    fn begin_process(
        &mut self,
        cluster: &mut Cluster,
        number: usize,
        fault: &Fault,
        place: u64,
        down_for: Duration,
    ) {
        let now = cluster.now();
        let leads = cluster.checker.leader() == Some(place);
        match fault {
            Fault::Crash { power, .. } => cluster.kill(place, *power, down_for),
            Fault::RotEntry { .. } => cluster.kill(place, false, down_for),
            Fault::CrashAt { point, after, power, .. } => {
                let node = cluster.places.get_mut(&place).expect("resolved to a place");
                node.power |= *power;
                node.down_for = Some(down_for);
                node.process.die_at(*point, *after);
            }
            Fault::Restart { .. } | Fault::OtherBuild { .. } => {
                if matches!(fault, Fault::OtherBuild { .. }) {
                    cluster.change_build(place);
                }
                let node = cluster.places.get_mut(&place).expect("resolved to a place");
                node.down_for = Some(down_for);
                node.process.ask_to_stop();
            }
            Fault::Pause { .. } => {
                if leads {
                    cluster.journal.mark("leader_paused");
                }
                cluster.roster.note_pause(place);
                // If the fault has an even number, the clocks stop too. Otherwise they continue, as
                // after SIGSTOP.
                let clocks = number.is_multiple_of(2) && !cluster.setup.has_lease_reads();
                cluster.places[&place].process.pause(now, clocks);
            }
            Fault::Wipe { .. } => Nemesis::lose_disk(cluster, place),
            Fault::OldDisk { .. } => {
                // If the fault has an even number, the copy is in a new folder, so the node can
                // detect that its disk is a copy.
                Nemesis::restore_old_disk(cluster, place, down_for, number.is_multiple_of(2));
                self.replace_at.insert(place, now + down_for + self.settle);
            }
            Fault::BitFlip { state, byte_permille, bit, .. } => {
                cluster.kill(place, false, down_for);
                let part = if *state { "state-" } else { "raft.db" };
                let node = cluster.places.get_mut(&place).expect("resolved to a place");
                node.causes.damaged = true;
                // The fault's number selects either the database or its write-ahead log. The log is
                // much larger, so a random bit of both files would rarely be in the database.
                let of_wal = number.is_multiple_of(2);
                let chosen = |name: &str| {
                    name.contains(part)
                        && (if of_wal { name.ends_with("-wal") } else { name.ends_with(".db") })
                };
                if node.process.disk.flip_at(chosen, *byte_permille, *bit).is_some() {
                    cluster.journal.mark("bit_flipped");
                }
            }
            Fault::RemoveNode { .. } => {
                if self.renewed.remove(&place).is_some() {
                    cluster.keep_down(place, NextStart::Never);
                }
                cluster.give_up_unless_joined(place);
                cluster.places.get_mut(&place).expect("resolved to a place").causes.removed = true;
                self.changes.push(Change::Remove { address: Cluster::address(place) });
            }
            Fault::Transfer { .. } => {
                self.changes.push(Change::Transfer { address: Cluster::address(place) });
            }
            Fault::Hammer { .. } => cluster.roster.pin_clients(Some(place)),
            _ => {}
        }
    }

    fn begin_disk(cluster: &mut Cluster, fault: &Fault, place: u64) {
        let node = cluster.places.get_mut(&place).expect("resolved to a place");
        node.causes.failing |= matches!(fault, Fault::DiskError { .. } | Fault::DiskFull { .. });
        node.causes.slow |= matches!(fault, Fault::SlowDisk { .. });
        let disk = &node.process.disk;
        match fault {
            Fault::LyingSync { .. } => {
                disk.set_lying(true);
                node.causes.damaged = true;
            }
            Fault::RotEntry { .. } if damage_entry(&node.process).is_some() => {
                node.causes.damaged = true;
                cluster.journal.mark("entry_damaged");
            }
            Fault::DiskError { on_sync: true, after, .. } => disk.fail_sync_in(*after),
            Fault::DiskError { on_sync: false, after, .. } => {
                disk.fail_write_in(*after, pgraft_sim_disk::Failure::Io);
            }
            Fault::DiskFull { .. } => disk.set_capacity(Some(disk.used())),
            Fault::SlowDisk { ms_max, .. } => node.process.set_job_ms_max(*ms_max),
            Fault::Misdirect { after, .. } => node.process.misdirect_in(*after),
            _ => {}
        }
    }

    fn begin_clock(cluster: &mut Cluster, fault: &Fault, place: u64) {
        let now = cluster.now();
        let process = &cluster.places[&place].process;
        match fault {
            Fault::ClockJump { ms, .. } => process.jump(*ms),
            Fault::ClockSkew { permille, .. } => {
                process.set_speed(now, 1000_u64.saturating_add_signed(i64::from(*permille)));
            }
            _ => {}
        }
    }

    /// The node soon comes back without its disk. It must not take part in the cluster.
    fn lose_disk(cluster: &mut Cluster, place: u64) {
        cluster.kill(place, true, Duration::from_millis(200));
        if cluster.is_up(place) {
            return;
        }
        let node = cluster.places.get_mut(&place).expect("resolved to a place");
        (node.causes.damaged, node.wiped) = (true, true);
        node.process.disk.restore(&Image::default());
        cluster.wipe_markers(place).expect("the folder of a stopped node can be removed");
    }

    /// The node comes back with an older copy of its disk. With `elsewhere`, its folder is also a
    /// copy. The node must not take part in the cluster.
    fn restore_old_disk(cluster: &mut Cluster, place: u64, down_for: Duration, elsewhere: bool) {
        cluster.kill(place, true, down_for);
        let node = cluster.places.get_mut(&place).expect("resolved to a place");
        let Some(image) = node.images.first().cloned() else { return };
        node.causes.damaged = true;
        node.process.disk.restore(&image);
        cluster.journal.mark("old_disk_returned");
        if elsewhere {
            cluster.copy_markers(place).expect("the folder of a node that has run is there");
        }
    }

    fn end(&mut self, cluster: &mut Cluster, number: usize) {
        let Some(Active { place, .. }) = self.active.remove(&number) else { return };
        let now = cluster.now();
        let fault = self.steps[number].fault.clone();
        match (&fault, place) {
            (Fault::Cut { .. } | Fault::Isolate { .. }, _) => cluster.links.heal(number as u64),
            (Fault::Noise { .. }, _) => cluster.links.set_noise(Noise::default()),
            (Fault::Delay { .. }, _) => cluster.links.set_delay(0),
            (Fault::SlowLink { from, to, .. }, _) => cluster.links.set_slow(*from, *to, 0),
            (Fault::At(NamedPoint::IdleTimer), _) => cluster.roster.pause_leases(false),
            (Fault::At(_), _) => cluster.links.points.disable(number),
            (Fault::Hammer { .. }, _) => cluster.roster.pin_clients(None),
            (_, Some(place)) => self.end_on(cluster, &fault, place, now),
            _ => {}
        }
        let event = FaultEvent { number: number as u64, begins: false, says: fault.to_string() };
        cluster.journal.note(EventKind::Fault(event));
    }

    fn end_on(&mut self, cluster: &mut Cluster, fault: &Fault, place: u64, now: Duration) {
        let node = cluster.places.get_mut(&place).expect("resolved to a place");
        let process = &node.process;
        match fault {
            Fault::CrashAt { .. } => {
                process.disk.cancel_planned_faults();
                process.cancel_planned_faults();
                if process.state() == ProcessState::Up {
                    node.power = false;
                    node.down_for = None;
                }
            }
            Fault::Pause { .. } => process.resume(now),
            Fault::LyingSync { .. } => {
                if process.disk.counters().lies > 0 {
                    cluster.journal.mark("syncs_lied");
                }
                process.disk.set_lying(false);
            }
            Fault::DiskError { .. } => {
                if process.disk.counters().failures > 0 {
                    cluster.journal.mark("disk_call_failed");
                }
                process.disk.cancel_planned_faults();
            }
            Fault::DiskFull { .. } => {
                if process.disk.counters().full > 0 {
                    cluster.journal.mark("disk_filled");
                }
                process.disk.set_capacity(None);
            }
            Fault::SlowDisk { .. } => process.set_job_ms_max(self.disk_ms_max),
            Fault::ClockSkew { .. } => process.set_speed(now, 1000),
            Fault::Misdirect { .. } => process.cancel_misdirection(),
            Fault::Wipe { .. } => self.replace(cluster, place),
            _ => {}
        }
    }

    /// Removes the member and adds a new one at the same address, as an administrator does.
    pub(super) fn replace(&mut self, cluster: &mut Cluster, place: u64) {
        cluster.keep_down(place, NextStart::WhenAsked);
        cluster.kill(place, true, Duration::ZERO);
        cluster.keep_down(place, NextStart::WhenAsked);
        let address = Cluster::address(place);
        self.changes.push(Change::Remove { address: address.clone() });
        let name = cluster.renew(place);
        self.renewed.insert(place, name.clone());
        self.changes.push(Change::Add { name, address, mark: "node_rejoined" });
    }
}

/// The mark of a fault that needs nothing but a running node to take effect.
fn mark_of(fault: &Fault) -> Option<&'static str> {
    match fault {
        Fault::Pause { .. } => Some("node_paused"),
        Fault::SlowDisk { .. } => Some("disk_slowed"),
        Fault::ClockJump { .. } => Some("clock_jumped"),
        Fault::ClockSkew { .. } => Some("clock_skewed"),
        _ => None,
    }
}

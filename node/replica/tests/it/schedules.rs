//! Random schedules with lost, repeated and reordered messages, crashes that lose unwritten data,
//! network partitions, leadership transfers, slow disks and configuration changes. The invariants
//! are checked after each step. At the end the faults stop, and all nodes must reach the same
//! state.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_random::Rng;
use pgraft_replica::{ConfChangeKind, Index, Input, Message, MessageKind, Role, Stop};

use crate::cluster::{Cluster, id};
use crate::random_numbers;

/// Number of schedules per test. Together they take about ten seconds in the dev profile.
const SCHEDULES: u64 = 120;
/// Environment variable that overrides the number of schedules, for long runs.
const SCHEDULES_VARIABLE: &str = "REPLICA_SCHEDULES";
const ACTIONS: u32 = 4_000;
/// Schedules with greater seeds also change the configuration.
const FIRST_SEED_WITH_CONF: u64 = 10_000;
/// Node ids are between 1 and this number.
const NODES_MAX: u64 = 6;

/// Counts events, so that a test can check that the schedules covered the interesting cases.
#[derive(Debug, Default)]
struct Coverage {
    elections: u64,
    applied: u64,
    reads: u64,
    snapshots: u64,
    conf_changes: u64,
    joint: u64,
    refused: u64,
    fetches: u64,
}

struct Schedule {
    cluster: Cluster,
    rng: Rng,
    with_conf: bool,
    /// Delivered messages that may be delivered again.
    old: Vec<Message>,
    /// Pairs (sender, receiver) whose messages are dropped.
    cut: BTreeSet<(u64, u64)>,
    /// Nodes whose removal was requested.
    removed: BTreeSet<u64>,
    coverage: Coverage,
}

impl Schedule {
    fn new(seed: u64, with_conf: bool) -> Schedule {
        Schedule::of(seed, with_conf, Cluster::new)
    }

    fn of(seed: u64, with_conf: bool, make: fn(u64, u64) -> Cluster) -> Schedule {
        let mut rng = random_numbers(seed);
        let voters = 3 + 2 * (rng.number() % 2);
        let mut cluster = make(seed, voters);
        if with_conf {
            for number in voters + 1..=NODES_MAX {
                cluster.join(number);
            }
        } else {
            cluster.fixed_voters = Some(voters);
        }
        Schedule {
            cluster,
            rng,
            with_conf,
            old: Vec::new(),
            cut: BTreeSet::new(),
            removed: BTreeSet::new(),
            coverage: Coverage::default(),
        }
    }

    fn run(&mut self) {
        for action in 0..ACTIONS {
            self.act();
            if action % 50 == 0 {
                self.cluster.check_logs();
            }
        }
        self.end_faults();
    }

    fn act(&mut self) {
        let up = self.cluster.up();
        let any = self.rng.pick(&up);
        match (self.rng.index(1000), any) {
            (0..60, Some(number)) => self.cluster.tick(number),
            (60..120, _) => up.iter().for_each(|number| self.cluster.tick(*number)),
            (120..600, _) => (0..=self.rng.index(3)).for_each(|_| self.deliver()),
            (600..740, Some(number)) => {
                let count = 1 + self.rng.index(3);
                self.cluster.persist(number, count);
            }
            (740..850, Some(number)) => {
                let count = 1 + self.rng.index(4);
                self.cluster.apply(number, count);
            }
            (850..870, Some(number)) => {
                self.cluster.fetch(number);
                self.cluster.pin(number);
            }
            (870..920, Some(number)) => self.request(number),
            (920..928, Some(number)) => self.crash(number),
            (928..955, _) => self.start(),
            (955..960, _) => self.repartition(),
            (960..975, Some(number)) => self.cluster.checkpoint(number),
            (975..990, Some(number)) => self.change(number),
            (990..1000, Some(number)) => self.inject_event(number),
            _ => {}
        }
        self.limit_queues();
    }

    fn deliver(&mut self) {
        if self.rng.chance(3)
            && let Some(at) = (!self.old.is_empty()).then(|| self.rng.index(self.old.len()))
        {
            let message = self.old[at].clone();
            return self.arrive(message);
        }
        if self.cluster.net.is_empty() {
            return;
        }
        // Deliver most messages in order, like a TCP connection.
        let at = if self.rng.chance(70) { 0 } else { self.rng.index(self.cluster.net.len()) };
        let message = self.cluster.net.remove(at);
        if self.rng.chance(10) {
            self.old.push(message.clone());
        }
        if !self.rng.chance(4) {
            self.arrive(message);
        } else if message.kind == MessageKind::Snapshot && self.rng.chance(50) {
            // In the other cases the loss is not reported, and the leader must detect it by a
            // timeout.
            let sent = Input::SnapshotSent { to: message.to, delivered: false };
            self.cluster.step(message.from.get(), sent);
        }
    }

    fn arrive(&mut self, message: Message) {
        if !self.cut.contains(&(message.from.get(), message.to.get())) {
            self.cluster.arrive(message);
        }
    }

    fn request(&mut self, any: u64) {
        let at = self.cluster.leader().filter(|_| self.rng.chance(80)).unwrap_or(any);
        match self.rng.index(10) {
            0..6 => {
                for _ in 0..=self.rng.index(3) {
                    self.cluster.propose(at, b"command");
                }
            }
            6..9 => {
                self.cluster.read(at);
            }
            _ => {
                let to = self.rng.chance(50).then(|| 1 + self.rng.number() % NODES_MAX);
                self.cluster.transfer(at, to);
            }
        }
    }

    fn crash(&mut self, number: u64) {
        let queued = self.cluster.node(number).writes.len();
        let survive = self.rng.index(queued + 1);
        let state = self.rng.chance(50);
        self.cluster.crash(number, survive, state);
    }

    fn start(&mut self) {
        let down: Vec<u64> =
            (1..=NODES_MAX).filter(|n| self.cluster.nodes.contains_key(n)).collect();
        let down: Vec<u64> = down.into_iter().filter(|n| !self.cluster.is_up(*n)).collect();
        let Some(number) = self.rng.pick(&down) else { return };
        // Simulate a node whose log was truncated earlier.
        if self.rng.chance(30) {
            let durable = self.cluster.node(number).disk.durable.applied;
            let below = self.rng.number() % (durable.0 + 1);
            self.cluster.node(number).disk.truncate(Index(below));
        }
        self.cluster.start(number);
    }

    fn repartition(&mut self) {
        self.cut.clear();
        if self.rng.chance(70) {
            return;
        }
        for from in 1..=NODES_MAX {
            for to in 1..=NODES_MAX {
                if self.rng.chance(25) {
                    self.cut.insert((from, to));
                    if self.rng.chance(60) {
                        self.cut.insert((to, from));
                    }
                }
            }
        }
    }

    fn change(&mut self, any: u64) {
        if !self.with_conf {
            return;
        }
        let at = self.cluster.leader().unwrap_or(any);
        let kinds = [ConfChangeKind::AddVoter, ConfChangeKind::AddLearner, ConfChangeKind::Remove];
        let view = self.cluster.view(at);
        let mut changes = Vec::new();
        for _ in 0..=self.rng.index(3) {
            let number = 1 + self.rng.number() % NODES_MAX;
            let kind = kinds[self.rng.index(kinds.len())];
            let is_voter = view.voters.contains(&id(number));
            let can_lose = !is_voter || view.voters.len() > 3;
            let fits = match kind {
                ConfChangeKind::AddVoter => true,
                ConfChangeKind::AddLearner => can_lose,
                ConfChangeKind::Remove => can_lose && self.rng.chance(10),
            };
            // The id of a removed node must not be reused.
            if fits && !self.removed.contains(&number) {
                changes.push((kind, number));
            }
            if fits && kind == ConfChangeKind::Remove {
                self.removed.insert(number);
            }
        }
        if !changes.is_empty() {
            self.cluster.change(at, &changes);
        }
    }

    fn inject_event(&mut self, number: u64) {
        match self.rng.index(4) {
            0 => self.cluster.step(number, Input::TimeJumped),
            1 => {
                let peer = id(1 + self.rng.number() % NODES_MAX);
                self.cluster.step(number, Input::Unreachable(peer));
            }
            2 => {
                let for_ms = 50 * (self.rng.number() % 6);
                self.cluster.step(number, Input::DiskStalled { for_ms });
            }
            _ => self.cluster.step(number, Input::DiskStalled { for_ms: 0 }),
        }
    }

    /// Drops the oldest messages to limit the size of the queues.
    fn limit_queues(&mut self) {
        let excess = self.cluster.net.len().saturating_sub(200);
        self.cluster.net.drain(..excess);
        let excess = self.old.len().saturating_sub(40);
        self.old.drain(..excess);
    }

    /// Ends all faults. The cluster must then elect a leader and accept a write, and all members
    /// must apply it.
    fn end_faults(&mut self) {
        self.cut.clear();
        self.cluster.net.clear();
        for number in self.cluster.nodes.keys().copied().collect::<Vec<u64>>() {
            if !self.cluster.is_up(number) {
                self.cluster.start(number);
            }
            let stop = self.cluster.node(number).stop.clone();
            let is_removed = stop == Some(Stop::Removed) && self.removed.contains(&number);
            assert!(stop.is_none() || is_removed, "node {number} stopped: {stop:?}");
            self.cluster.step(number, Input::DiskStalled { for_ms: 0 });
        }
        let mut ticket = None;
        for _ in 0..40 {
            self.cluster.run(20);
            if let Some(leader) = self.cluster.leader() {
                let proposed = self.cluster.propose(leader, b"the end");
                self.cluster.settle();
                if matches!(
                    self.cluster.outcome_of(proposed),
                    Some(crate::cluster::RequestOutcome::Applied(_))
                ) {
                    ticket = Some(proposed);
                    break;
                }
            }
        }
        let ticket = ticket.expect("a healed cluster accepts a write");
        let index = self.cluster.assert_applied(ticket);
        // Long enough for the leader to detect a lost snapshot.
        let mut behind = self.member_behind(index);
        for _ in 0..13 {
            if behind.is_none() {
                break;
            }
            self.cluster.run(100);
            behind = self.member_behind(index);
        }
        assert_eq!(behind, None, "a member stays behind {index}");
        let leader = self.cluster.leader().expect("there is a leader");
        let view = self.cluster.view(leader);
        assert!(!view.joint, "the cluster stays joint");
        self.cluster.check_logs();
        self.sum();
    }

    /// Returns a member that has not applied `index`, if there is one.
    fn member_behind(&self, index: Index) -> Option<u64> {
        let view = self.cluster.view(self.cluster.leader().expect("there is a leader"));
        let members = view.voters.iter().chain(&view.learners).map(|number| number.get());
        members.into_iter().find(|number| self.cluster.view(*number).applied < index)
    }

    fn sum(&mut self) {
        let trace = &self.cluster.trace;
        let count = |what: &str| trace.matches(what).count() as u64;
        self.coverage.elections += count("is Leader");
        self.coverage.applied += count("commands");
        self.coverage.reads += count("answers read");
        self.coverage.snapshots += count("snapshot ") - count("pins a snapshot ");
        self.coverage.conf_changes += count("Add");
        self.coverage.joint += count("leave joint");
        self.coverage.refused += count("refuses");
        self.coverage.fetches += count("fetches");
    }
}

/// Runs a schedule and returns the recording of each node.
pub(crate) fn recordings(seed: u64, with_conf: bool) -> BTreeMap<u64, Vec<u8>> {
    let mut schedule = Schedule::of(seed, with_conf, Cluster::recorded);
    schedule.run();
    let recorders = schedule.cluster.recorders.expect("it was recorded");
    let end = |(number, mut recorder): (u64, pgraft_replay::Recorder)| {
        recorder.ended("the schedule is over");
        (number, recorder.take())
    };
    recorders.into_iter().map(end).collect()
}

fn run_all(first_seed: u64, with_conf: bool) {
    let mut total = Coverage::default();
    let schedules = std::env::var(SCHEDULES_VARIABLE).ok();
    let schedules = schedules.and_then(|count| count.parse().ok()).unwrap_or(SCHEDULES);
    for seed in first_seed..first_seed + schedules {
        // The test runner shows this line if the schedule fails.
        println!("reproduce: REPLICA_SEED={seed} cargo test -p pgraft-replica one_schedule");
        let mut schedule = Schedule::new(seed, with_conf);
        schedule.run();
        let coverage = &schedule.coverage;
        total.elections += coverage.elections;
        total.applied += coverage.applied;
        total.reads += coverage.reads;
        total.snapshots += coverage.snapshots;
        total.conf_changes += coverage.conf_changes;
        total.joint += coverage.joint;
        total.refused += coverage.refused;
        total.fetches += coverage.fetches;
    }
    println!("{total:?}");
    assert!(total.elections > schedules, "hardly anybody was elected: {total:?}");
    assert!(total.applied > 10 * schedules, "hardly anything was written: {total:?}");
    assert!(total.reads > schedules, "hardly anything was read: {total:?}");
    assert!(total.snapshots > 0, "no snapshot was installed: {total:?}");
    assert!(total.fetches > 0, "no old entries were fetched: {total:?}");
    assert!(total.refused > 0, "nothing was refused: {total:?}");
    if with_conf {
        assert!(total.conf_changes > schedules, "hardly any member changed: {total:?}");
        assert!(total.joint > 0, "no joint configuration was left: {total:?}");
    }
}

/// In the C extension, nodes had different entries at the same place of the log.
#[test]
fn random_schedules_keep_all_invariants() {
    run_all(1, false);
}

#[test]
fn random_schedules_with_changing_members_keep_all_invariants() {
    run_all(FIRST_SEED_WITH_CONF + 1, true);
}

/// Two runs with the same seed must have the same trace.
#[test]
fn same_seed_gives_same_trace() {
    let trace = |seed| {
        let mut schedule = Schedule::new(seed, true);
        schedule.run();
        schedule.cluster.trace
    };
    assert_eq!(trace(77), trace(77));
    assert_ne!(trace(77), trace(78));
}

/// Without faults, the leader does not change.
///
/// In the C extension, the log of an idle cluster grew every second.
#[test]
fn quiet_cluster_keeps_its_leader() {
    let mut cluster = Cluster::with_leader(5, 3);
    let before = cluster.view(1);
    cluster.run(500);
    let after = cluster.view(1);
    assert_eq!((after.role, after.term), (Role::Leader, before.term));
    assert_eq!(after.last_index, before.last_index, "an idle cluster writes no entries");
}

/// Runs a single schedule: `REPLICA_SEED=10042 cargo test -p pgraft-replica one_schedule`. Prints
/// its trace if it fails.
#[test]
fn one_schedule() {
    let seed = std::env::var("REPLICA_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed: u64 = seed.unwrap_or(1);
    println!("seed {seed}");
    let mut schedule = Schedule::new(seed, seed > FIRST_SEED_WITH_CONF);
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| schedule.run()));
    if let Err(panic) = outcome {
        println!("{}", schedule.cluster.trace);
        std::panic::resume_unwind(panic);
    }
}

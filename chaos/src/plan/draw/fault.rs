//! Draws a single fault: its target, its duration and its other values. The values of a partition
//! are the cut links.

use crate::plan::budget::Budget;
use crate::plan::{ARMED_MS, AccidentKind, Fault, NamedPoint, Point, Step, Target, UpgradeTo};
use crate::scenario::{Allowed, Kind, Scenario, TargetKind};
use crate::seed::{Range, Rng};

/// An accident begins when the cluster knows the data directories of its members.
const ACCIDENT_AT_MS_MIN: u64 = 3_000;
/// Time for all stages of an accident.
const ACCIDENT_MS: u64 = 10_000;

/// The context for drawing one fault.
pub(super) struct Draw<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) allowed: &'a Allowed,
    /// Number of places, including nodes that join later.
    pub(super) places: u64,
    pub(super) safety_ms: u64,
    pub(super) rng: &'a mut Rng,
}

impl Draw<'_> {
    /// Draws the steps of a fault that begins at `at_ms`. Returns `None` if the fault cannot end
    /// within the safety phase.
    pub(super) fn group(&mut self, kind: Kind, at_ms: u64) -> Option<Vec<Step>> {
        let mut for_ms = self.allowed.for_ms.map_or(0, |range| self.rng.within(range));
        if loses_acknowledged(kind) {
            for_ms = for_ms.max(Budget::of(self.scenario).away_ms);
        }
        if kind == Kind::LyingPowerLoss {
            return self.lying_power_loss(at_ms, for_ms);
        }
        if kind == Kind::SlowAnswers {
            return self.slow_answers(at_ms, for_ms);
        }
        if kind == Kind::Accident {
            return self.accident(at_ms);
        }
        let fault = self.fault(kind);
        if let Fault::At(point) = fault {
            return self.at_point(point, at_ms, for_ms);
        }
        let armed_ms = if fault.waits() { ARMED_MS } else { 0 };
        let left_ms = self.safety_ms.checked_sub(at_ms + armed_ms)?;
        let is_cut_short = for_ms > left_ms;
        if is_cut_short && (loses_acknowledged(kind) || left_ms == 0) {
            return None;
        }
        Some(vec![Step { at_ms, for_ms: for_ms.min(left_ms), fault }])
    }

    /// Enables a point, and makes the changes that lead the cluster to it.
    fn at_point(&self, point: NamedPoint, at_ms: u64, for_ms: u64) -> Option<Vec<Step>> {
        let at_ms = at_ms.min(self.safety_ms.checked_sub(for_ms)?);
        let upgrade = |to| Fault::Upgrade { to, force: false };
        let changes = match point {
            NamedPoint::LateReadIndex { .. } => Vec::new(),
            // Only this migration can be repeated at will.
            NamedPoint::LateCopy { .. } | NamedPoint::IdleTimer => {
                vec![upgrade(UpgradeTo::FailingMigration)]
            }
            // The administrator asks the first node, which must forward the change.
            NamedPoint::SessionsAroundChange => {
                vec![Fault::Transfer { to: self.scenario.nodes }, upgrade(UpgradeTo::Again)]
            }
        };
        let mut steps = vec![Step { at_ms, for_ms, fault: Fault::At(point) }];
        steps.extend(changes.into_iter().map(|fault| Step { at_ms, for_ms: 0, fault }));
        Some(steps)
    }

    fn accident(&mut self, at_ms: u64) -> Option<Vec<Step>> {
        let kinds = [AccidentKind::RolledBack, AccidentKind::Emptied, AccidentKind::OtherHistory];
        let fault = Fault::Accident { kind: *self.rng.pick(&kinds) };
        let at_ms = at_ms.max(ACCIDENT_AT_MS_MIN).min(self.safety_ms.checked_sub(ACCIDENT_MS)?);
        (at_ms >= ACCIDENT_AT_MS_MIN).then(|| vec![Step { at_ms, for_ms: ACCIDENT_MS, fault }])
    }

    /// The disk stops syncing, and some time later its node loses power.
    fn lying_power_loss(&mut self, at_ms: u64, for_ms: u64) -> Option<Vec<Step>> {
        let target = Target::Node(self.rng.between(1, self.scenario.nodes));
        let lies_ms = self.rng.between(100, 3000);
        let crash_ms = at_ms + lies_ms;
        if crash_ms + for_ms > self.safety_ms {
            return None;
        }
        let crash = Fault::Crash { target, power: true };
        Some(vec![
            Step { at_ms, for_ms: lies_ms, fault: Fault::LyingSync { target } },
            Step { at_ms: crash_ms, for_ms, fault: crash },
        ])
    }

    /// Makes one node the leader and delays the frames that it receives. Then isolates it while
    /// answers of the followers are still on their way.
    fn slow_answers(&mut self, at_ms: u64, for_ms: u64) -> Option<Vec<Step>> {
        let to = self.rng.between(1, self.scenario.nodes);
        let (ms, slow_at_ms, half_ms) = (self.ms(), at_ms + 1_000, for_ms / 2);
        if slow_at_ms + for_ms > self.safety_ms {
            return None;
        }
        let mut steps = vec![Step { at_ms, for_ms: 0, fault: Fault::Transfer { to } }];
        for from in (1..=self.scenario.nodes).filter(|from| *from != to) {
            let fault = Fault::SlowLink { from, to, ms };
            steps.push(Step { at_ms: slow_at_ms, for_ms, fault });
        }
        let fault = Fault::Isolate { target: Target::Node(to) };
        steps.push(Step { at_ms: slow_at_ms + half_ms, for_ms: for_ms - half_ms, fault });
        Some(steps)
    }

    fn fault(&mut self, kind: Kind) -> Fault {
        match kind {
            Kind::Partition | Kind::OneWay | Kind::Ring | Kind::Bridge | Kind::SlowLink => {
                self.link_fault(kind)
            }
            Kind::Noise => self.noise(),
            Kind::Delay => Fault::Delay { ms_max: self.ms() },
            Kind::Isolate => Fault::Isolate { target: self.target() },
            Kind::Crash => Fault::Crash { target: self.target(), power: false },
            Kind::PowerLoss => Fault::Crash { target: self.target(), power: true },
            Kind::CrashAt => self.crash_at(false),
            Kind::PowerLossAt => self.crash_at(true),
            Kind::CrashAll => Fault::CrashAll { power: false },
            Kind::PowerLossAll => Fault::CrashAll { power: true },
            Kind::Restart => Fault::Restart { target: self.target() },
            Kind::Pause => Fault::Pause { target: self.target() },
            Kind::ClockJump => {
                let (target, ms) = (self.target(), self.ms() as i64);
                Fault::ClockJump { target, ms: if self.rng.coin() { ms } else { -ms } }
            }
            Kind::ClockSkew => {
                let (target, share) = (self.target(), self.permille() as i32);
                Fault::ClockSkew { target, permille: self.signed(share) }
            }
            Kind::AddNode => Fault::AddNode,
            Kind::RemoveNode => Fault::RemoveNode { target: self.target() },
            Kind::Transfer => Fault::Transfer { to: self.rng.between(1, self.places) },
            Kind::Hammer => Fault::Hammer { target: self.target() },
            Kind::OtherBuild => Fault::OtherBuild { target: self.target() },
            Kind::Upgrade => {
                let wanted = [
                    UpgradeTo::Again,
                    UpgradeTo::Next,
                    UpgradeTo::FailingMigration,
                    UpgradeTo::Back,
                ];
                let to = *self.rng.pick(&wanted);
                Fault::Upgrade { to, force: self.rng.permille(400) }
            }
            Kind::LateReadIndex => Fault::At(NamedPoint::LateReadIndex { ms: self.ms() }),
            Kind::LateCopy => Fault::At(NamedPoint::LateCopy { ms: self.ms() }),
            Kind::SessionsAroundChange => Fault::At(NamedPoint::SessionsAroundChange),
            Kind::IdleTimer => Fault::At(NamedPoint::IdleTimer),
            _ => self.disk_fault(kind),
        }
    }

    fn link_fault(&mut self, kind: Kind) -> Fault {
        let mut places: Vec<u64> = (1..=self.places).collect();
        self.rng.shuffle(&mut places);
        match kind {
            Kind::Partition => partition(&places, self.rng),
            Kind::OneWay => one_way(&places, self.rng),
            Kind::Ring => ring(&places),
            Kind::Bridge => bridge(&places),
            Kind::SlowLink => Fault::SlowLink { from: places[0], to: places[1], ms: self.ms() },
            other => unreachable!("{other} is not a link fault"),
        }
    }

    fn disk_fault(&mut self, kind: Kind) -> Fault {
        let target = self.target();
        let flip = |state: bool, rng: &mut Rng| Fault::BitFlip {
            target,
            state,
            byte_permille: rng.below(1000) as u32,
            bit: rng.below(8) as u8,
        };
        match kind {
            Kind::Wipe => Fault::Wipe { target },
            Kind::OldDisk => Fault::OldDisk { target },
            Kind::LyingSync => Fault::LyingSync { target },
            Kind::WriteError => Fault::DiskError { target, on_sync: false, after: self.after() },
            Kind::SyncError => Fault::DiskError { target, on_sync: true, after: self.after() },
            Kind::DiskFull => Fault::DiskFull { target },
            Kind::SlowDisk => Fault::SlowDisk { target, ms_max: self.ms() },
            Kind::Misdirect => Fault::Misdirect { target, after: self.after() },
            Kind::RotEntry => Fault::RotEntry { target },
            Kind::RotLog => flip(false, self.rng),
            Kind::RotState => flip(true, self.rng),
            other => unreachable!("{other} is not a disk fault"),
        }
    }

    /// Each of the four effects occurs with probability 1/2, and at least one occurs.
    fn noise(&mut self) -> Fault {
        let mut shares = [0_u32; 4];
        let required = self.rng.below(4) as usize;
        for (place, share) in shares.iter_mut().enumerate() {
            if place == required || self.rng.coin() {
                *share = self.rng.within(needed(self.allowed.permille)) as u32;
            }
        }
        let [lose, duplicate, reorder, corrupt] = shares;
        Fault::Noise { lose, duplicate, reorder, corrupt }
    }

    fn crash_at(&mut self, power: bool) -> Fault {
        let points = [Point::Disk, Point::Disk, Point::Step, Point::Frame, Point::Job];
        let point = *self.rng.pick(&points);
        Fault::CrashAt { target: self.target(), point, after: self.after(), power }
    }

    fn target(&mut self) -> Target {
        let usual = [TargetKind::Any, TargetKind::Leader];
        let target_kinds = self.allowed.targets.as_deref().unwrap_or(&usual);
        match self.rng.pick(target_kinds) {
            TargetKind::Any => Target::Node(self.rng.between(1, self.places)),
            TargetKind::Leader => Target::Leader,
            TargetKind::Follower => Target::Follower,
        }
    }

    fn ms(&mut self) -> u64 {
        self.rng.within(needed(self.allowed.ms))
    }

    fn permille(&mut self) -> u64 {
        self.rng.within(needed(self.allowed.permille))
    }

    fn after(&mut self) -> u64 {
        self.rng.within(needed(self.allowed.after))
    }

    fn signed(&mut self, share: i32) -> i32 {
        if self.rng.coin() { share } else { -share }
    }
}

/// Whether the node comes back without data that it acknowledged.
fn loses_acknowledged(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::OldDisk | Kind::LyingPowerLoss | Kind::Misdirect | Kind::RotLog | Kind::RotEntry
    )
}

fn needed(range: Option<Range>) -> Range {
    range.expect("Scenario::parse refuses a kind without the parameters it needs")
}

/// Two sides that cannot reach each other. Each side has at least one node.
fn partition(places: &[u64], rng: &mut Rng) -> Fault {
    let (left, right) = sides(places, rng);
    let pairs = across(left, right).chain(across(right, left));
    cut("partition", pairs.collect())
}

/// One side cannot send to the other, but receives from it.
fn one_way(places: &[u64], rng: &mut Rng) -> Fault {
    let (left, right) = sides(places, rng);
    cut("one-way", across(left, right).collect())
}

/// Each node reaches only its two neighbours in a circle, so every node sees a different majority.
fn ring(places: &[u64]) -> Fault {
    let count = places.len();
    let mut pairs = Vec::new();
    for (place, from) in places.iter().enumerate() {
        for (other, to) in places.iter().enumerate() {
            let distance = place.abs_diff(other).min(count - place.abs_diff(other));
            if distance > 1 {
                pairs.push((*from, *to));
            }
        }
    }
    cut("ring", pairs)
}

/// Two sides that cannot reach each other, and one node that reaches both.
fn bridge(places: &[u64]) -> Fault {
    let (_, others) = places.split_first().expect("a cluster has nodes");
    let (left, right) = others.split_at(others.len() / 2);
    cut("bridge", across(left, right).chain(across(right, left)).collect())
}

fn sides<'a>(places: &'a [u64], rng: &mut Rng) -> (&'a [u64], &'a [u64]) {
    assert!(places.len() > 1, "one node has no sides");
    places.split_at(rng.between(1, places.len() as u64 - 1) as usize)
}

fn across<'a>(from: &'a [u64], to: &'a [u64]) -> impl Iterator<Item = (u64, u64)> + 'a {
    from.iter().flat_map(|from| to.iter().map(|to| (*from, *to)))
}

fn cut(shape: &str, mut pairs: Vec<(u64, u64)>) -> Fault {
    pairs.sort_unstable();
    Fault::Cut { shape: shape.to_owned(), pairs }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seed::Seed;

    #[test]
    fn shapes_cut_what_their_names_say() {
        let mut rng = Seed::new(1).stream("shapes");
        assert_eq!(ring(&[1, 2, 3, 4]).to_string(), "ring 1-3 2-4");
        assert_eq!(ring(&[1, 2, 3, 4, 5]).to_string(), "ring 1-3 1-4 2-4 2-5 3-5");
        assert_eq!(bridge(&[3, 1, 2, 4, 5]).to_string(), "bridge 1 2 | 4 5");
        assert_eq!(bridge(&[2, 1, 3]).to_string(), "bridge 1 | 3");
        assert_eq!(one_way(&[1, 2], &mut rng).to_string(), "one-way 1>2");
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..200 {
            seen.insert(partition(&[1, 2, 3], &mut rng).to_string());
        }
        let sides: Vec<&str> = seen.iter().map(String::as_str).collect();
        assert_eq!(sides, ["partition 1 2 | 3", "partition 1 | 2 3"]);
    }
}

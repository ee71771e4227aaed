//! Draws the faults of the soak, the scenario that runs rounds of overlapping random faults. The
//! draws depend only on the seed, and not on what the cluster does.

use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;
use rand::seq::SliceRandom as _;

/// The faults of a round begin within this time, and last at most as long.
const SPAN_MS: u64 = 9_000;
const FAULTS_PER_ROUND_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// This number of servers loses power.
    Kill(usize),
    /// Only `pgraft run` is killed, and not its PostgreSQL.
    KillRun,
    KillPostmaster,
    KillBackend,
    /// The server gets SIGTERM.
    Terminate,
    Freeze,
    /// Only `pgraft run` is suspended.
    FreezeRun,
    /// The server is cut off from all others.
    Isolate,
    /// The server is cut off from one other.
    CutLink,
    /// Only its replication is cut.
    CutGate,
    /// Only its Raft messages are cut.
    CutRaft,
    CutOneWay,
    LosePackets,
    SlowLink,
    /// The link between the sites gets more latency or less bandwidth. Without sites, the link of
    /// one server does.
    Distance,
    /// The link between the sites is cut.
    CutLine,
    /// A planned move to the other site.
    Move,
    /// A switchover.
    Switch,
    /// Automatic failover is paused.
    Pause,
    /// A standby becomes asynchronous, which leaves two voters.
    MakeCopy,
    /// The server is killed, and loses its `pgdata`.
    Wipe,
}

/// A kind that is listed twice comes up twice as often.
const KINDS: [Kind; 22] = [
    Kind::Kill(1),
    Kind::Kill(1),
    Kind::Kill(2),
    Kind::Kill(3),
    Kind::KillRun,
    Kind::KillPostmaster,
    Kind::KillBackend,
    Kind::Terminate,
    Kind::Freeze,
    Kind::FreezeRun,
    Kind::Isolate,
    Kind::CutLink,
    Kind::CutGate,
    Kind::CutRaft,
    Kind::CutOneWay,
    Kind::LosePackets,
    Kind::SlowLink,
    Kind::Distance,
    Kind::Switch,
    Kind::Pause,
    Kind::MakeCopy,
    Kind::Wipe,
];
/// With two sites, these replace `MakeCopy`.
const KINDS_WITH_SITES: [Kind; 7] = [
    Kind::Distance,
    Kind::CutLine,
    Kind::CutLine,
    Kind::CutLine,
    Kind::Move,
    Kind::Move,
    Kind::Move,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// The times since the round began.
    pub(super) begin_ms: u64,
    pub(super) end_ms: u64,
    /// Its server: 0 is the primary at that moment, and 1 and 2 are the next ones of its site.
    /// With two sites, 3 is a server of the other one.
    pub(super) target: usize,
    /// A random number that decides the details, such as the share of lost packets.
    pub(super) variant: u32,
}

/// Draws from a shuffled list of the kinds, and refills it only when it is empty. So every kind
/// comes up regularly.
#[derive(Default)]
pub(super) struct FaultSchedule {
    pub(super) has_sites: bool,
    remaining: Vec<Kind>,
}

impl FaultSchedule {
    /// The faults of the next round, in the order in which they begin.
    pub(super) fn round(&mut self, rng: &mut ChaCha8Rng) -> Vec<Fault> {
        if self.remaining.is_empty() {
            self.remaining.extend(KINDS);
            if self.has_sites {
                self.remaining.retain(|kind| *kind != Kind::MakeCopy);
                self.remaining.extend(KINDS_WITH_SITES);
            }
            self.remaining.shuffle(rng);
        }
        let mut faults: Vec<Fault> = Vec::new();
        // The largest number of faults is twice as likely as each other one.
        for _ in 0..rng.random_range(1..=FAULTS_PER_ROUND_MAX + 1).min(FAULTS_PER_ROUND_MAX) {
            // Of two voters, one can be alone with a commit. So it must not lose its disk.
            // A second of these kinds therefore stays in the list, and begins the next round.
            let is_unsafe = |it: Kind| matches!(it, Kind::Wipe | Kind::MakeCopy);
            let has_unsafe = faults.iter().any(|fault| is_unsafe(fault.kind));
            let Some(kind) = self.remaining.pop_if(|kind| !(has_unsafe && is_unsafe(*kind))) else {
                break;
            };
            // The disk is lost first, while the other servers are whole.
            let begin_ms = if kind == Kind::Wipe { 0 } else { rng.random_range(1..SPAN_MS) };
            let end_ms = begin_ms + rng.random_range(100..SPAN_MS);
            // The primary is three times as likely as each other target.
            // The draws 0, 1 and 2 all become target 0.
            let target = rng.random_range(0..5 + usize::from(self.has_sites)).saturating_sub(2);
            faults.push(Fault { kind, begin_ms, end_ms, target, variant: rng.random() });
        }
        faults.sort_by_key(|fault| fault.begin_ms);
        faults
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn all_kinds_come_up_and_overlap_but_a_disk_is_lost_only_in_a_whole_cluster() {
        let draw = |seed| {
            let mut plan = FaultSchedule::default();
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            (0..KINDS.len()).map(|_| plan.round(&mut rng)).collect::<Vec<_>>()
        };
        assert!(draw(1) == draw(1) && draw(1) != draw(2));
        for rounds in (0..100).map(draw) {
            let has = |faults: &[Fault], kind| faults.iter().any(|it| it.kind == kind);
            assert!(KINDS.iter().all(|kind| has(&rounds.concat(), *kind)));
            let mut neighbours = rounds.iter().flat_map(|round| round.windows(2));
            assert!(neighbours.any(|pair| pair[1].begin_ms < pair[0].end_ms));
            for round in rounds.iter().filter(|round| has(round, Kind::Wipe)) {
                assert!(!has(&round[1..], Kind::Wipe) && !has(round, Kind::MakeCopy), "{round:?}");
            }
        }
    }
}

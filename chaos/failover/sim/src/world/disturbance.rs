//! Draws the disturbances of a busy day (a run in which replay, disks and links take time), and
//! says which of them justify a failover. An appointment is the choice of a new primary, and begins
//! an epoch.

use pgraft_failover::{Epoch, ServerId};

use super::World;
use super::pace::STALLED;

/// How long a primary may be silent before a failover. All servers have this default.
pub(crate) const FAILOVER_AFTER_MS: u32 = 2_000;
/// The longest disturbance that must end no session.
const SHORT_MS: u64 = FAILOVER_AFTER_MS as u64 / 4 * 3;
/// A frozen receiver must be replaced within this time.
const FROZEN_MS: u64 = 35_000;

/// A kind of disturbance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disturbance {
    /// The network of some servers loses all packets.
    Gap,
    /// The computers of some servers pause.
    Pause,
    /// The disks of some servers take no write.
    Stall,
    /// The disks of some servers are slow.
    SlowDisk,
    /// The links to some standbys are slow, and their streams begin anew.
    SlowLink,
    /// The WAL receiver of a standby freezes.
    FrozenReceiver,
    /// A standby lacks the folder of a new tablespace.
    MissingFolder,
    /// The operator asks for a switchover.
    Switchover,
    /// The operator restarts the primary in its role.
    Restart,
    /// The primary loses its power.
    Death,
    /// The primary's PostgreSQL hangs.
    Hang,
}

impl Disturbance {
    /// All of them.
    pub const ALL: [Disturbance; 11] = [
        Disturbance::Gap,
        Disturbance::Pause,
        Disturbance::Stall,
        Disturbance::SlowDisk,
        Disturbance::SlowLink,
        Disturbance::FrozenReceiver,
        Disturbance::MissingFolder,
        Disturbance::Switchover,
        Disturbance::Restart,
        Disturbance::Death,
        Disturbance::Hang,
    ];
}

/// A replay that falls behind before a disturbance, because of a bulk load or a long query.
#[derive(Clone, Debug)]
pub(crate) struct Backlog {
    pub(crate) standbys: Vec<ServerId>,
    /// The time that the replay of one record takes.
    pub(crate) replay_ms: u64,
    /// How long the replay stays slow after the start of the disturbance.
    pub(crate) lasts_ms: u64,
}

/// One disturbance, with the primary and the epoch at its start.
#[derive(Clone, Debug)]
pub(crate) struct Episode {
    pub(crate) kind: Disturbance,
    pub(crate) primary: ServerId,
    pub(crate) epoch: Epoch,
    /// The servers that are disturbed. For a switchover, this is the successor.
    pub(crate) hit: Vec<ServerId>,
    pub(crate) lasts_ms: u64,
    pub(crate) backlog: Option<Backlog>,
    /// Whether the clients only read, until a second after its end.
    pub(crate) is_idle: bool,
}

impl Episode {
    pub(crate) fn draw(world: &mut World) -> Episode {
        use Disturbance::*;
        let (primary, epoch) = world.cluster().map_or((0, Epoch(0)), |it| (it.primary, it.epoch));
        // Half of the draws are limited to three kinds, which makes these more frequent.
        let kinds = if world.one_in(2) { &[Gap, Pause, Stall][..] } else { &Disturbance::ALL };
        let kind = world.pick(kinds);
        let standbys = Vec::from_iter(world.ids().filter(|id| *id != primary));
        let some_standbys = |world: &mut World| {
            let one = world.pick(&standbys);
            let are_all = world.one_in(2);
            let is_hit = |id: &ServerId| are_all || *id == one || world.one_in(3);
            Vec::from_iter(standbys.iter().copied().filter(is_hit))
        };
        // For the kinds that can hit any server: 0 hits standbys, 2 the primary, and 1 both.
        let hit = match (kind, world.draw(0..=2)) {
            (FrozenReceiver | MissingFolder | Switchover, _) => vec![world.pick(&standbys)],
            (SlowLink, _) | (Gap | Pause | Stall | SlowDisk, 0) => some_standbys(world),
            (Gap | Pause | Stall | SlowDisk, 1) => [vec![primary], some_standbys(world)].concat(),
            _ => vec![primary],
        };
        // The ranges lie below, around and beyond the time at which the cluster reacts:
        // `FAILOVER_AFTER_MS` for silence, and about 10 s more for a stalled disk.
        let range = match kind {
            Gap | Pause | Hang => world.pick(&[900..=SHORT_MS, SHORT_MS..=3_500, 100..=15_000]),
            Stall => world.pick(&[100..=5_000, 9_000..=14_000, 14_000..=30_000]),
            SlowDisk | SlowLink => 12_000..=30_000,
            Death => 4_000..=10_000,
            FrozenReceiver => FROZEN_MS..=FROZEN_MS,
            MissingFolder => 5_000..=45_000,
            Switchover | Restart => 0..=0,
        };
        let lasts_ms = world.draw(range);
        let has_backlog = !matches!(kind, FrozenReceiver | MissingFolder) && !world.one_in(3);
        let backlog = has_backlog.then(|| Backlog {
            standbys: some_standbys(world),
            // A repeated value is twice as likely. With `STALLED`, the replay stands still.
            replay_ms: world.pick(&[STALLED, STALLED, 150, 600]),
            lasts_ms: world.pick(&[lasts_ms / 2, lasts_ms + 6_000, lasts_ms + 15_000]),
        });
        let is_idle =
            matches!(kind, Gap | Pause | Stall) && world.one_in(if kind == Gap { 2 } else { 4 });
        Episode { kind, primary, epoch, hit, lasts_ms, backlog, is_idle }
    }

    /// A case of this kind in which a failover manager most easily does harm.
    pub(crate) fn hardest(world: &mut World, kind: Disturbance) -> Episode {
        use Disturbance::*;
        let (primary, epoch) = world.cluster().map_or((0, Epoch(0)), |it| (it.primary, it.epoch));
        let standbys = Vec::from_iter(world.ids().filter(|id| *id != primary));
        let (hit, lasts_ms) = match kind {
            // The longest gap that must be harmless, or one that needs a failover.
            Gap => (vec![primary], world.pick(&[SHORT_MS, SHORT_MS, 10_000])),
            // The primary returns soon after `FAILOVER_AFTER_MS`.
            Pause => (vec![primary], 3_000),
            Death | Hang => (vec![primary], 12_000),
            // All disks are hit, so no failover can help.
            Stall | SlowDisk => (world.ids().collect(), 20_000),
            SlowLink => (standbys.clone(), 20_000),
            FrozenReceiver | MissingFolder => (vec![world.pick(&standbys)], FROZEN_MS),
            Switchover | Restart => (vec![if kind == Restart { primary } else { standbys[0] }], 0),
        };
        let backlog =
            Backlog { standbys, replay_ms: STALLED, lasts_ms: world.pick(&[10_000, 35_000]) };
        let has_backlog =
            matches!(kind, Pause | Switchover | Restart) || (kind == Hang && world.one_in(2));
        let backlog = has_backlog.then_some(backlog);
        Episode { kind, primary, epoch, hit, lasts_ms, backlog, is_idle: kind == Gap }
    }

    pub(crate) fn is_planned(&self) -> bool {
        matches!(self.kind, Disturbance::Switchover | Disturbance::Restart)
    }

    pub(crate) fn is_short(&self) -> bool {
        !self.is_planned() && self.lasts_ms <= SHORT_MS
    }

    /// Whether the servers that are not hit suffice for an appointment and for commits.
    pub(crate) fn spares_a_quorum(&self, world: &World) -> bool {
        // Half of the servers suffice, because a cluster of two also has a witness.
        2 * self.hit.len() <= world.servers.len()
    }

    /// Whether the primary is stuck, and working servers can replace it.
    pub(crate) fn calls_for_failover(&self, world: &World) -> bool {
        use Disturbance::{Death, Gap, Hang, Pause, Stall};
        matches!(self.kind, Gap | Pause | Stall | Death | Hang)
            && self.hit.contains(&self.primary)
            && self.spares_a_quorum(world)
    }

    /// Whether enough standbys for an appointment cannot tell the primary from a dead one.
    pub(crate) fn silences_primary(&self, world: &World) -> bool {
        let is_hit = self.hit.contains(&self.primary);
        match self.kind {
            // A standby without a network does not hear a healthy primary either.
            Disturbance::Gap => is_hit || 2 * self.hit.len() >= world.servers.len(),
            _ => self.calls_for_failover(world),
        }
    }
}

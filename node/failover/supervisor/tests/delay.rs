//! Runs the schedule of a delayed standby through random crashes, forks and commands. It must
//! replay no WAL that is younger than the delay, and in the end all that is older. A *hold* is an
//! operator's command to keep the replay at one LSN. Each LSN is one record.

use pgraft_failover::{Lsn, Position, Timeline};
use pgraft_random::Rng;
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::delay::{DelayConflict, DelaySchedule};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlantedBug {
    /// The clock is the time of day, which can jump.
    TimeOfDay,
    /// After a fork, the new WAL gets the times of the WAL that it replaces.
    OldArrivals,
    /// A hold is kept only in memory.
    HoldNotStored,
}

/// A WAL record: its timeline, and the true time at which the primary has written it.
type Record = (Timeline, u64);

#[derive(Default)]
struct World {
    bug: Option<PlantedBug>,
    now_ms: u64,
    /// Where each earlier timeline of the primary ends.
    history: Vec<Position>,
    primary: Vec<Record>,
    /// What the standby has received. The schedule *releases* it for replay after the delay.
    stored: Vec<Record>,
    replayed: Vec<Record>,
    is_held: bool,
    /// The standby's schedule, of which `disk` is the last saved state.
    memory: DelaySchedule,
    disk: DelaySchedule,
}

impl World {
    fn wal(&self) -> WalHistory {
        let timeline = self.history.last().map_or(Timeline(1), |it| it.timeline + 100);
        WalHistory(
            [&self.history[..], &[Position { timeline, lsn: Lsn(self.primary.len() as u64) }]]
                .concat(),
        )
    }

    fn write(&mut self) {
        self.primary.push((self.wal().end().timeline, self.now_ms));
    }

    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.memory.clock_ms += ms;
    }

    fn receive(&mut self) -> Result<(), DelayConflict> {
        let (wal, arrivals) = (self.wal(), self.memory.arrivals.clone());
        // `follow` gives up the stored WAL after a fork. Its closure says whether a whole record is
        // stored at a position.
        self.memory.follow(&wal, |_| true)?;
        if self.bug == Some(PlantedBug::OldArrivals) {
            self.memory.arrivals = arrivals;
        }
        self.stored.truncate(self.memory.end().lsn.0 as usize);
        self.stored.extend(&self.primary[self.stored.len()..]);
        self.memory.on_stored(&wal, wal.end().lsn);
        Ok(())
    }

    /// Stores the schedule, and replays the released WAL. Returns the guarantee that is broken.
    fn save_and_replay(&mut self) -> Result<(), &'static str> {
        if let Some((lsn, _)) = self.memory.due_release() {
            self.memory.released = lsn;
        }
        if self.memory.must_replace(&self.disk) {
            self.disk = self.memory.clone();
            if self.bug == Some(PlantedBug::HoldNotStored) {
                self.disk.hold = None;
            }
        }
        let released = self.stored.get(..self.disk.released.0 as usize).ok_or("WAL is missing")?;
        let new = released.strip_prefix(&self.replayed[..]).ok_or("replayed WAL is replaced")?;
        if new.iter().any(|(_, at_ms)| self.now_ms < at_ms + self.disk.delay_ms) {
            return Err("young WAL is replayed");
        } else if self.is_held && !new.is_empty() {
            return Err("a held server replays");
        }
        self.replayed = released.to_vec();
        Ok(())
    }

    /// Does one action. The width of its range is its weight, and `size` (below 1,000) varies it.
    fn act(&mut self, action: u64, size: u64) {
        match action {
            0..8 => self.write(),
            8..14 => self.pass(size * 30),
            14..18 => drop(self.receive()),
            // A crash loses what is not on disk.
            18 => (self.memory, self.now_ms) = (self.disk.clone(), self.now_ms + size * 100),
            // A failover begins a new timeline, and can lose the last records.
            19 => {
                // A fork before the replay ends the work of the server, so it is rare.
                let wal = self.wal();
                let least = if size < 900 { self.memory.released } else { Lsn(1) };
                let lsn = wal.end().lsn.saturating_sub(size % 4).max(least).min(wal.end().lsn);
                if lsn > self.history.last().map_or(Lsn::INVALID, |it| it.lsn) {
                    self.primary.truncate(lsn.0 as usize);
                    self.history = wal.until(lsn).0;
                    self.write();
                }
            }
            20 if self.bug == Some(PlantedBug::TimeOfDay) => self.memory.clock_ms += size * 100,
            21 => self.memory.delay_ms = 10_000 + size * 100,
            // The operator sets or ends a hold.
            22 => {
                self.is_held = size < 200;
                self.memory.hold = self.is_held.then_some(self.memory.released);
            }
            _ => {}
        }
    }
}

/// Returns whether the server has caught up at the end.
fn run(seed: u64, bug: Option<PlantedBug>) -> Result<bool, &'static str> {
    let mut rng = Rng::new(seed);
    let mut world = World { bug, ..World::default() };
    world.write();
    (world.stored, world.replayed) = (world.primary.clone(), world.primary.clone());
    world.memory.delay_ms = 60_000;
    world.memory.begin(world.wal(), 0);
    for _ in 0..300 {
        world.save_and_replay()?;
        world.act(rng.below(23), rng.below(1_000));
    }
    // This ends any hold.
    world.act(22, 999);
    if let Err(conflict) = world.receive() {
        let has_forked = !world.primary.starts_with(&world.replayed);
        let is_justified = has_forked && matches!(conflict, DelayConflict::Replayed(_));
        return if is_justified { Ok(false) } else { Err("the primary is refused") };
    }
    world.pass(world.memory.delay_ms);
    world.save_and_replay()?;
    if world.replayed == world.primary { Ok(true) } else { Err("old WAL is not replayed") }
}

#[test]
fn nothing_young_is_replayed_and_all_old_wal_is() {
    let ends = (0..500).map(|seed| run(seed, None).unwrap_or_else(|why| panic!("{seed}: {why}")));
    // Both ends must occur: many runs catch up, and some have replayed beyond a fork.
    assert!((100..500).contains(&ends.filter(|has_caught_up| *has_caught_up).count()));
}

#[test]
fn canary_each_planted_bug_is_found() {
    for (bug, expected) in [
        (PlantedBug::TimeOfDay, "young WAL is replayed"),
        (PlantedBug::OldArrivals, "young WAL is replayed"),
        (PlantedBug::HoldNotStored, "a held server replays"),
    ] {
        assert!((0..500).any(|seed| run(seed, Some(bug)) == Err(expected)), "{bug:?}");
    }
}

#[test]
fn neither_a_former_primary_nor_a_fork_takes_records_from_a_held_server() {
    let wal = |ends: &[(u32, u64)]| {
        WalHistory(
            ends.iter()
                .map(|&(timeline, lsn)| Position { timeline: Timeline(timeline), lsn: Lsn(lsn) })
                .collect(),
        )
    };
    let mut schedule =
        DelaySchedule { delay_ms: 1, hold: Some(Lsn::INVALID), ..DelaySchedule::default() };
    schedule.begin(wal(&[(1, 5)]), 0);
    schedule.on_stored(&wal(&[(1, 7), (2, 9)]), Lsn(9));
    // A former primary is still on timeline 1.
    assert_eq!(schedule.follow(&wal(&[(1, 8)]), |_| false), Err(DelayConflict::Outdated));
    // Timeline 3 forks at 8, and the standby has stored up to 9. The hold forbids giving that up if
    // it is a whole record (`true`), but not if it is only a part of one.
    let forked = wal(&[(1, 7), (2, 8), (3, 20)]);
    assert_eq!(schedule.follow(&forked, |_| true), Err(DelayConflict::Held(Lsn(8))));
    assert_eq!(schedule.follow(&forked, |_| false).map(|()| schedule.end().lsn), Ok(Lsn(8)));
}

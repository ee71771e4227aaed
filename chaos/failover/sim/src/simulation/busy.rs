//! Runs a busy day (a run in which replay, disks and links take time). One disturbance after
//! another hits a healthy cluster, and the world checks how long each interrupts the commits. At
//! last several overlap. An [`Episode`] is one disturbance with its servers and its duration.

use std::cell::RefCell;

use pgraft_failover::{Command, Lsn};
use turmoil::Sim;

use super::{RECOVERY_MS_MAX, step};
use crate::host::{TICK_MS, address};
use crate::injection::Request;
use crate::log;
use crate::outcome::{Event, Property};
use crate::world::World;
use crate::world::connections::{ConnectionStage, Purpose};
use crate::world::disturbance::{Disturbance, Episode};
use crate::world::pace::STALLED;

const EPISODES: u32 = 3;
const OVERLAPPING: u32 = 5;
/// A late reaction within this time still belongs to its disturbance.
const CALM_MS: u64 = 2_500;

/// Whether a fault begins or ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Switch {
    On,
    Off,
}

struct Run<'a, 'b> {
    sim: &'a mut Sim<'b>,
    shared: &'a RefCell<World>,
}

pub(super) fn run(sim: &mut Sim<'_>, shared: &RefCell<World>) -> turmoil::Result {
    let has_old_kernel = shared.borrow_mut().one_in(2);
    shared.borrow_mut().day.has_old_kernel = has_old_kernel;
    let mut run = Run { sim, shared };
    run.recover()?;
    let only = shared.borrow().day.only;
    if let Some(kind) = only {
        let episode = Episode::hardest(&mut shared.borrow_mut(), kind);
        return run.disturb(episode);
    }
    for _ in 0..EPISODES {
        let episode = Episode::draw(&mut shared.borrow_mut());
        run.disturb(episode)?;
        if !shared.borrow().outcome.violations.is_empty() {
            return Ok(());
        }
    }
    run.overlap()
}

impl Run<'_, '_> {
    fn run_for(&mut self, ms: u64) -> turmoil::Result {
        for _ in 0..ms / TICK_MS {
            step(self.sim, self.shared)?;
            self.shared.borrow_mut().check_service(TICK_MS);
        }
        Ok(())
    }

    fn run_for_up_to(&mut self, ms: u64) -> turmoil::Result {
        let ms = self.shared.borrow_mut().draw(0..=ms);
        self.run_for(ms)
    }

    fn recover(&mut self) -> turmoil::Result {
        for _ in 0..RECOVERY_MS_MAX / TICK_MS {
            self.run_for(TICK_MS)?;
            if self.shared.borrow().is_healthy() {
                return self.run_for(CALM_MS);
            }
        }
        let how = format!("the machine has {:?}", self.shared.borrow().cluster());
        self.shared.borrow_mut().violate(Property::Progress, &how);
        Ok(())
    }

    /// Runs one episode until the cluster has recovered. Its slow replay, if it has one, begins
    /// before the disturbance, and can end before or after it.
    fn disturb(&mut self, episode: Episode) -> turmoil::Result {
        self.set_slow_replay(&episode, Switch::On);
        self.run_for_up_to(if episode.backlog.is_some() { 4_000 } else { 1_000 })?;
        if episode.kind == Disturbance::Stall && !episode.is_short() {
            // Shared storage does not stop at one moment, so WAL still reaches the receivers.
            let hit = episode.hit.iter().copied().filter(|id| *id != episode.primary).collect();
            self.set_disturbance(&Episode { hit, ..episode.clone() }, Switch::On);
            self.run_for_up_to(300)?;
        }
        self.shared.borrow_mut().watch_episode(Some(episode.clone()));
        self.set_disturbance(&episode, Switch::On);
        // The slow replay (`backlog`) and the disturbance run together until the shorter one ends.
        // Of the two waits after that, only the one for the longer takes any time.
        let backlog_ms = episode.backlog.as_ref().map_or(0, |it| it.lasts_ms);
        let first_ms = backlog_ms.min(episode.lasts_ms);
        self.run_for(first_ms)?;
        self.set_slow_replay(
            &episode,
            if first_ms < backlog_ms { Switch::On } else { Switch::Off },
        );
        self.run_for(episode.lasts_ms - first_ms)?;
        // By now, the standby must have got rid of a frozen WAL receiver by itself.
        if self.shared.borrow().servers.iter().any(|it| it.pace.has_frozen_receiver) {
            self.shared
                .borrow_mut()
                .violate_in_episode(Property::Progress, "the receiver stays frozen");
        }
        self.set_disturbance(&episode, Switch::Off);
        self.run_for(backlog_ms - first_ms)?;
        self.set_slow_replay(&episode, Switch::Off);
        self.run_for(CALM_MS)?;
        self.recover()?;
        let world = &mut *self.shared.borrow_mut();
        // A planned switchover or restart ends in a new epoch (appointment of a primary). Only a
        // slow replay justifies its refusal.
        let is_done = |it: &pgraft_failover::Cluster| it.epoch > episode.epoch;
        if episode.is_planned()
            && episode.backlog.is_none()
            && !world.cluster().is_some_and(is_done)
        {
            world.violate_in_episode(Property::ChecksFirst, "it is refused without a reason");
        }
        world.watch_episode(None);
        Ok(())
    }

    /// Runs several episodes at once. Only safety and the recovery are checked.
    fn overlap(&mut self) -> turmoil::Result {
        let mut active = Vec::new();
        for turn in 0.. {
            if turn < OVERLAPPING {
                let episode = Episode::draw(&mut self.shared.borrow_mut());
                self.set_slow_replay(&episode, Switch::On);
                self.set_disturbance(&episode, Switch::On);
                active.push(episode);
            } else if active.is_empty() {
                break;
            }
            self.run_for_up_to(5_000)?;
            for episode in active.extract_if(.., |_| self.shared.borrow_mut().one_in(2)) {
                self.set_disturbance(&episode, Switch::Off);
                self.set_slow_replay(&episode, Switch::Off);
            }
        }
        self.recover()
    }

    /// Slows the replay of the episode's standbys down, or restores its speed.
    fn set_slow_replay(&self, episode: &Episode, switch: Switch) {
        let is_on = switch == Switch::On;
        let world = &mut *self.shared.borrow_mut();
        let Some(backlog) = &episode.backlog else { return };
        let replay_ms = if is_on { backlog.replay_ms } else { 0 };
        for &id in &backlog.standbys {
            if world.server(id).pace.replay_ms != replay_ms {
                world.server_mut(id).pace.replay_ms = replay_ms;
                world.trace(format_args!("server {id} replays a record in {replay_ms} ms"));
            }
        }
    }

    /// Begins or ends a disturbance.
    fn set_disturbance(&mut self, episode: &Episode, switch: Switch) {
        let is_on = switch == Switch::On;
        let mut world = self.shared.borrow_mut();
        let &Episode { kind, primary, epoch, .. } = episode;
        if is_on {
            world.trace(format_args!("fault: {episode:?}"));
            world.count(Event::Disturbance);
        } else {
            world.trace(format_args!("repaired: {kind:?} of {:?}", episode.hit));
        }
        // In an idle episode, no client commits until a second after the repair.
        if episode.is_idle {
            world.idle_until_ms = if is_on { u64::MAX } else { world.now_ms + 1_000 };
        }
        let ends = world.servers.iter().filter_map(|it| Some(it.data.as_ref()?.end().lsn));
        let next_lsn = ends.max().unwrap_or(Lsn::INVALID) + 1;
        let slow_ms = world.pick(&[100, 400, 800]);
        let while_on = |ms| if is_on { ms } else { 0 };
        for &id in &episode.hit {
            let streams = world.accepted_connection(primary, id, Purpose::Wal).is_some();
            let server = world.server_mut(id);
            match kind {
                Disturbance::Gap | Disturbance::Death => server.pace.is_cut = is_on,
                Disturbance::Pause if is_on => world.frozen.extend([id]),
                Disturbance::Pause => world.frozen.retain(|it| *it != id),
                Disturbance::Stall => server.pace.sync_ms = while_on(STALLED),
                Disturbance::SlowDisk => server.pace.sync_ms = while_on(5 * slow_ms),
                Disturbance::SlowLink => {
                    server.pace.link_ms = while_on(slow_ms);
                    // The standby must connect again, over the slow link.
                    if let Some(stream) = world.connection(id, Purpose::Wal)
                        && is_on
                    {
                        stream.stage = ConnectionStage::Closed;
                    }
                }
                Disturbance::FrozenReceiver => server.pace.has_frozen_receiver = is_on && streams,
                Disturbance::MissingFolder => {
                    // The replay of the next new record needs a folder that this server lacks.
                    server.pace.lacks_folder_at = is_on.then_some(next_lsn)
                }
                Disturbance::Hang => server.postgres_hangs = is_on,
                Disturbance::Switchover | Disturbance::Restart if !is_on => {}
                Disturbance::Restart => server.request = Some(Request::Restart),
                Disturbance::Switchover => {
                    log::apply(&mut world, Command::Switch { epoch, to: Some(id) });
                }
            }
        }
        if kind == Disturbance::Death && is_on {
            crate::faults::crash(self.sim, &mut world, primary);
        } else if kind == Disturbance::Death {
            // The new process borrows the world.
            drop(world);
            self.sim.bounce(address(primary));
        }
    }
}

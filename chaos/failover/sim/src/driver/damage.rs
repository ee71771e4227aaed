//! The duties that notice a replay without progress, and a wrong history file.

use pgraft_failover::{Command, Fork, ForkReport, Position, Timeline};
use pgraft_supervisor::history;
use pgraft_supervisor::keeper::{EndOfWal, Job, JobOutcome, PostgresEvent};

use super::Driver;
use crate::network::{LOG, Message};
use crate::planted_bug::PlantedBug;
use crate::world::World;

impl Driver {
    /// A standby replays each record at once.
    pub(super) fn watch_replay(&mut self, world: &mut World) {
        let server = world.server(self.id);
        let waits = self.keeper.followed_primary().is_some()
            || (server.lacks_receiver && self.keeper.job() == Some(Job::ReadWal));
        if !waits || self.postgres.is_none() || server.postgres_hangs {
            return;
        }
        let lsn = world.data(self.id).end().lsn;
        if world.bug != Some(PlantedBug::NeverStarved) {
            self.see(world, PostgresEvent::LacksWal(lsn));
        }
    }

    /// The timeline, and its history in the file and in the machine.
    fn histories(&self, world: &World) -> (Timeline, Vec<Position>, Vec<Position>) {
        let (mut found, era) = (world.wal(self.id).0, self.keeper.persistent_state().era);
        let timeline = found.pop().unwrap_or_default().timeline;
        (timeline, found, Fork::history(timeline, |it| world.forks.get(&(era, it)).cloned()))
    }

    pub(super) fn report_forks(&mut self, world: &mut World) {
        let own = self.keeper.history().filter(|it| world.has_damage && it.0 != self.reported);
        let Some((timeline, lines)) = own else { return };
        let (.., known) = self.histories(world);
        let (era, forks) =
            (self.keeper.persistent_state().era, history::unknown(timeline, lines, &known));
        self.reported = if forks.is_empty() { timeline } else { Timeline(0) };
        let command = Command::Forks(ForkReport { from: self.id, era, forks });
        world.mail.send(self.id, LOG, Message::Command(command));
    }

    pub(super) fn read_wal(&self, world: &mut World) -> JobOutcome {
        if world.server(self.id).files.lacks_checkpoint {
            return JobOutcome::Replayed(EndOfWal::default());
        }
        let (timeline, found, known) = self.histories(world);
        let from_cluster = self.keeper.has_followed(timeline);
        if let Some(right) = history::corrected(timeline, &found, &known, from_cluster)
            && world.bug != Some(PlantedBug::HistoryUnchecked)
        {
            assert!(world.data(self.id).wal().0.starts_with(&right), "the machine has {right:?}");
            world.server_mut(self.id).files.has_wrong_history = false;
            return JobOutcome::NeedsStart;
        }
        let (wal, is_cut) = (world.wal(self.id), world.bug == Some(PlantedBug::DamageIsEnd));
        JobOutcome::Replayed(EndOfWal { wal, is_cut, is_consistent: true, ..EndOfWal::default() })
    }
}

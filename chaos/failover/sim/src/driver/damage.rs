//! Simulates how a server notices damage: it reports a replay that lacks WAL, and compares its
//! timeline history file with the forks that the failover state machine has recorded. The results
//! go to the keeper (the decisions of one server, without I/O).

use pgraft_failover::{Command, Fork, ForkReport, Position, Timeline};
use pgraft_supervisor::history;
use pgraft_supervisor::keeper::{EndOfWal, Job, JobOutcome, PostgresEvent};

use super::Driver;
use crate::network::{LOG, Message};
use crate::planted_bug::PlantedBug;
use crate::world::World;

/// The history of a server's timeline, from two sources.
struct Histories {
    timeline: Timeline,
    in_file: Vec<Position>,
    in_machine: Vec<Position>,
}

impl Driver {
    /// Reports that the replay waits for WAL. It always does, because this standby replays each
    /// record at once.
    pub(super) fn watch_replay(&mut self, world: &mut World) {
        let server = world.server(self.id);
        // `ReadWal` finds the end of the WAL after a start. It waits for ever if PostgreSQL cannot
        // start a WAL receiver.
        let waits = self.keeper.followed_primary().is_some()
            || (server.lacks_receiver && self.keeper.running_job() == Some(Job::ReadWal));
        if !waits || self.postgres.is_none() || server.postgres_hangs {
            return;
        }
        let lsn = world.data(self.id).end().lsn;
        if world.bug != Some(PlantedBug::NeverStarved) {
            self.on_postgres_event(world, PostgresEvent::LacksWal(lsn));
        }
    }

    fn histories(&self, world: &World) -> Histories {
        // This lists the end of each timeline. All but the last are forks.
        let mut in_file = world.wal(self.id).0;
        let era = self.keeper.persistent_state().era;
        let timeline = in_file.pop().unwrap_or_default().timeline;
        let in_machine = Fork::history(timeline, |it| world.forks.get(&(era, it)).cloned());
        Histories { timeline, in_file, in_machine }
    }

    /// Sends the machine the forks of this server's history that it does not know yet.
    pub(super) fn report_forks(&mut self, world: &mut World) {
        let Some((timeline, lines)) = self.keeper.timeline_history() else { return };
        if !world.has_damage || timeline == self.reported_timeline {
            return;
        }
        let Histories { in_machine, .. } = self.histories(world);
        let era = self.keeper.persistent_state().era;
        let forks = history::unreported_forks(timeline, lines, &in_machine);
        // No timeline has the number 0, so the report is repeated until the machine has all forks.
        self.reported_timeline = if forks.is_empty() { timeline } else { Timeline(0) };
        let command = Command::Forks(ForkReport { from: self.id, era, forks });
        world.mail.send(self.id, LOG, Message::Command(command));
    }

    /// The job `ReadWal`: returns the end of the WAL, or corrects a wrong history file and asks for
    /// a restart.
    pub(super) fn read_wal(&self, world: &mut World) -> JobOutcome {
        if world.server(self.id).files.lacks_checkpoint {
            // Without its checkpoint, the replay finds no WAL and reaches no consistent state.
            return JobOutcome::Replayed(EndOfWal::default());
        }
        let Histories { timeline, in_file, in_machine } = self.histories(world);
        let from_cluster = self.keeper.has_followed_timeline(timeline);
        if let Some(right) = history::corrected(timeline, &in_file, &in_machine, from_cluster)
            && world.bug != Some(PlantedBug::HistoryUnchecked)
        {
            assert!(world.data(self.id).wal().0.starts_with(&right), "the machine has {right:?}");
            world.server_mut(self.id).files.has_wrong_history = false;
            return JobOutcome::NeedsRestart;
        }
        let wal = world.wal(self.id);
        // With this bug, a damaged record looks like one that a crash has cut short.
        let is_cut = world.bug == Some(PlantedBug::DamageIsEnd);
        JobOutcome::Replayed(EndOfWal {
            wal,
            is_record_incomplete: is_cut,
            is_consistent: true,
            ..EndOfWal::default()
        })
    }
}

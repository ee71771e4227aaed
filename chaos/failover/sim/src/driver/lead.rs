//! On a busy day: the connections of the primary, and its clients. The model of `gate::lead`.

use pgraft_failover::{Position, ServerId};
use pgraft_supervisor::keeper::{Event, Observation, PostgresEvent};
use pgraft_supervisor::{Gate, Input};

use super::Driver;
use super::gate::RECORDS_MAX;
use super::timed::SECOND_MS;
use crate::host::TICK_MS;
use crate::network::{Message, Report};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::world::connections::{Purpose, Stage};
use crate::world::{Change, World};

/// Each waits for its commit before it sends the next.
const CLIENTS: u64 = 4;
/// The number of messages that fill the buffers of a connection.
const WINDOW: usize = 16;
/// How long idle sessions may outlast the opening of the next primary.
const OVERLAP_MS_MAX: u64 = 6_000;

impl Driver {
    pub(super) fn serve_standbys(&mut self, world: &mut World) {
        for of in world.ids() {
            for purpose in [Purpose::Pulses, Purpose::Wal] {
                self.accept_or_close(world, of, purpose);
                while world.served(self.id, of, purpose).is_some()
                    && let Some(message) = world.read(self.id, of, purpose)
                {
                    self.on_message(world, of, message);
                }
            }
            self.run_sender(world, of);
        }
    }

    fn accept_or_close(&mut self, world: &mut World, of: ServerId, purpose: Purpose) {
        let (keeper, hangs) = (&self.keeper, world.server(self.id).postgres_hangs);
        let Some(it) = world.connection(of, purpose).filter(|it| it.primary == self.id) else {
            return;
        };
        let leads = keeper.gate() == Gate::Lead { epoch: it.epoch };
        let (is_ready, is_over) = match purpose {
            Purpose::Pulses => (
                leads || keeper.announcement() == Some(Input::Promoting(it.epoch)),
                keeper.epoch() != it.epoch || self.sign == Some(Input::Resigned(it.epoch)),
            ),
            Purpose::Wal => (
                leads && !hangs && !keeper.is_stopping(),
                !leads
                    || self.postgres.is_none()
                    || (keeper.is_stopping() && !keeper.shutdown_awaits(of)),
            ),
        };
        let is_late = it.since_ms + u64::from(keeper.failover_after_ms() / 4) < self.now_ms;
        match it.stage {
            Stage::Asked if is_ready => {
                it.stage = Stage::Accepted;
                self.send_pulses(world);
            }
            Stage::Asked if is_late => it.stage = Stage::Closed,
            Stage::Accepted if is_over => it.stage = Stage::Closed,
            _ => {}
        }
    }

    fn run_sender(&self, world: &mut World, to: ServerId) {
        let (link_ms, hangs) = (world.pace(to).link_ms, world.server(self.id).postgres_hangs);
        let Some(it) = world.served(self.id, to, Purpose::Wal) else { return };
        if hangs || self.now_ms < it.free_ms || it.to_standby.len() >= WINDOW {
            return;
        }
        let (epoch, after) = (it.epoch, it.sent);
        let records = self.sendable(world, to, after, if link_ms > 0 { 1 } else { RECORDS_MAX });
        if let (Some(last), Some(it)) = (records.last(), world.connection(to, Purpose::Wal)) {
            it.sent = Position { timeline: last.timeline, lsn: after.lsn + records.len() as u64 };
            it.free_ms = self.now_ms + link_ms;
            it.to_standby.push(Message::Wal { epoch, after, records });
        }
    }

    pub(super) fn on_report(&mut self, world: &mut World, from: ServerId, report: Report) {
        let Report { flushed, applied, .. } = report;
        if flushed.timeline != self.keeper.flushed().timeline {
            return self.step(world, Input::Flushed(from, flushed));
        }
        if self.standbys.insert(from, flushed) < Some(flushed) {
            self.step(world, Input::Flushed(from, flushed));
        }
        if self.keeper.read_lease_ms() > 0 {
            self.step(world, Input::Replayed(from, applied));
        }
        let is_confused = world.bug == Some(PlantedBug::FlushedIsApplied);
        self.note_applied(world, from, if is_confused { flushed.lsn } else { applied });
    }

    /// A shutdown waits until each standby that is connected has all WAL.
    pub(super) fn has_sent_all(&self, world: &mut World) -> bool {
        world.ids().all(|of| {
            world.served(self.id, of, Purpose::Wal).is_none()
                || self.standbys.get(&of) == Some(&world.data(self.id).end())
        })
    }

    pub(super) fn serve_clients(&mut self, world: &mut World) {
        if self.keeper.serving_port().is_some()
            && self.keeper.flushed().lsn < self.keeper.commit_lsn() + CLIENTS
            && world.rest_ms <= world.now_ms
            && world.now_ms.is_multiple_of(world.ticks_per_commit * TICK_MS)
        {
            self.timed.commit_ms.get_or_insert(self.now_ms);
        }
        if self.timed.commit_ms.take_if(|it| world.has_synced(self.id, *it)).is_some() {
            self.flush(world, Change::Commit);
        }
    }

    /// A closed primary asks the voters for their timelines.
    pub(super) fn watch_sessions(&mut self, world: &mut World) {
        let asks = self.is_every(SECOND_MS) && world.bug != Some(PlantedBug::VotersNotAsked);
        for server in if asks { self.keeper.voters_to_ask() } else { Vec::new() } {
            let answers = world.runs(server) && !world.loses_packets(self.id, server);
            let source = if world.bug == Some(PlantedBug::SilenceIsAnswer) {
                Some(self.id)
            } else {
                answers.then_some(server)
            };
            if let Some(data) = source.and_then(|id| world.server(id).data.as_ref()) {
                let timeline = data.end().timeline;
                self.tell(world, Event::Observed(Observation::OnTimeline { server, timeline }));
            }
        }
        if self.keeper.ends_idle_sessions() {
            world.check_end_of_sessions(self.id);
        } else if self.keeper.gate_leads()
            && !self.keeper.is_stopping()
            && world.ids().any(|id| id != self.id && world.has_lease(id))
        {
            self.timed.overlap_ms += TICK_MS;
            if self.timed.overlap_ms > OVERLAP_MS_MAX {
                world.violate(Property::SessionsEnd, &format!("server {} keeps them", self.id));
            }
        }
    }

    /// The checkpoint before a switchover begins a new segment.
    pub(super) fn switch_wal(&mut self, world: &mut World) {
        world.day.switches.insert(world.data(self.id).end().lsn);
        self.flush(world, Change::Nothing);
    }

    fn flush(&mut self, world: &mut World, change: Change) {
        if self.keeper.gate_leads() && !self.keeper.is_stopping() {
            world.write(self.id, world.data(self.id).end().timeline, change);
            self.see(world, PostgresEvent::Flushed(world.data(self.id).end()));
        }
    }
}

//! Simulates the primary on a busy day (a run in which replay, disks and links take time). It
//! accepts the standbys' connections for WAL and pulses (heartbeats), sends WAL, and lets clients
//! commit. It also checks that a replaced primary ends its idle sessions.
//!
//! This is the model of `gate::lead` in `pgraft run`; the gate is the replication proxy. The events
//! go to the keeper (the decisions of one server, without I/O).

use pgraft_failover::{Position, ServerId};
use pgraft_supervisor::keeper::{Event, Observation, PostgresEvent};
use pgraft_supervisor::{Gate, Input};

use super::Driver;
use super::gate::RECORDS_MAX;
use super::timed::SECOND_MS;
use crate::host::TICK_MS;
use crate::network::{Message, ReceiverReport};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::world::connections::{ConnectionStage, Purpose};
use crate::world::{Change, World};

/// The number of clients. Each waits for its commit before it sends the next.
const CLIENTS: u64 = 4;
/// The number of messages that fill the buffers of a connection.
const WINDOW: usize = 16;
/// How long idle sessions may outlast the opening of the next primary.
const OVERLAP_MS_MAX: u64 = 6_000;

impl Driver {
    pub(super) fn serve_standbys(&mut self, world: &mut World) {
        for standby in world.ids() {
            for purpose in [Purpose::Pulses, Purpose::Wal] {
                self.accept_or_close(world, standby, purpose);
                while world.accepted_connection(self.id, standby, purpose).is_some()
                    && let Some(message) = world.read_message(self.id, standby, purpose)
                {
                    self.on_message(world, standby, message);
                }
            }
            self.run_sender(world, standby);
        }
    }

    fn accept_or_close(&mut self, world: &mut World, standby: ServerId, purpose: Purpose) {
        let keeper = &self.keeper;
        let hangs = world.server(self.id).postgres_hangs;
        let Some(connection) =
            world.connection(standby, purpose).filter(|connection| connection.primary == self.id)
        else {
            return;
        };
        let leads = keeper.gate() == Gate::Lead { epoch: connection.epoch };
        // Whether a new connection can be accepted, and whether an accepted one must end. Pulses
        // connect during the promotion already, so that the standbys hear of a slow one.
        let (is_ready, is_over) = match purpose {
            Purpose::Pulses => (
                leads || keeper.announcement() == Some(Input::Promoting(connection.epoch)),
                keeper.epoch() != connection.epoch
                    || self.announcement == Some(Input::Resigned(connection.epoch)),
            ),
            Purpose::Wal => (
                leads && !hangs && !keeper.is_stopping(),
                !leads
                    || self.postgres.is_none()
                    || (keeper.is_stopping() && !keeper.shutdown_awaits(standby)),
            ),
        };
        let is_late = connection.since_ms + u64::from(keeper.failover_after_ms() / 4) < self.now_ms;
        match connection.stage {
            ConnectionStage::Asked if is_ready => {
                connection.stage = ConnectionStage::Accepted;
                self.send_pulses(world);
            }
            ConnectionStage::Asked if is_late => connection.stage = ConnectionStage::Closed,
            ConnectionStage::Accepted if is_over => connection.stage = ConnectionStage::Closed,
            _ => {}
        }
    }

    /// The WAL sender: sends the next records if the link is free and the buffers have room.
    fn run_sender(&self, world: &mut World, to: ServerId) {
        let link_ms = world.pace(to).link_ms;
        let hangs = world.server(self.id).postgres_hangs;
        let Some(connection) = world.accepted_connection(self.id, to, Purpose::Wal) else { return };
        if hangs || self.now_ms < connection.free_ms || connection.to_standby.len() >= WINDOW {
            return;
        }
        let epoch = connection.epoch;
        let after = connection.sent;
        // A slow link carries one record in `link_ms`.
        let records = self.sendable(world, to, after, if link_ms > 0 { 1 } else { RECORDS_MAX });
        if let (Some(last), Some(connection)) = (records.last(), world.connection(to, Purpose::Wal))
        {
            connection.sent =
                Position { timeline: last.timeline, lsn: after.lsn + records.len() as u64 };
            connection.free_ms = self.now_ms + link_ms;
            connection.to_standby.push(Message::Wal { epoch, after, records });
        }
    }

    pub(super) fn on_report(&mut self, world: &mut World, from: ServerId, report: ReceiverReport) {
        let ReceiverReport { flushed, applied, .. } = report;
        if flushed.timeline != self.keeper.flushed().timeline {
            return self.on_input(world, Input::Flushed(from, flushed));
        }
        let previous = self.standbys.insert(from, flushed);
        if previous.is_none_or(|previous| previous < flushed) {
            self.on_input(world, Input::Flushed(from, flushed));
        }
        // With read leases, commits also wait for the replay on standbys.
        if self.keeper.read_lease_ms() > 0 {
            self.on_input(world, Input::Replayed(from, applied));
        }
        let is_confused = world.bug == Some(PlantedBug::FlushedIsApplied);
        self.note_applied(world, from, if is_confused { flushed.lsn } else { applied });
    }

    /// A shutdown waits until each standby that is connected has all WAL.
    pub(super) fn has_sent_all(&self, world: &mut World) -> bool {
        world.ids().all(|standby| {
            world.accepted_connection(self.id, standby, Purpose::Wal).is_none()
                || self.standbys.get(&standby) == Some(&world.data(self.id).end())
        })
    }

    /// Begins a commit if a client is free, and flushes it when the disk is done. A commit takes
    /// one LSN, so the WAL beyond `commit_lsn` counts the waiting clients.
    pub(super) fn serve_clients(&mut self, world: &mut World) {
        if self.keeper.serving_port().is_some()
            && self.keeper.flushed().lsn < self.keeper.commit_lsn() + CLIENTS
            && world.idle_until_ms <= world.now_ms
            && world.now_ms.is_multiple_of(world.ticks_per_commit * TICK_MS)
        {
            self.timed.commit_ms.get_or_insert(self.now_ms);
        }
        if self.timed.commit_ms.is_some_and(|since_ms| world.has_synced(self.id, since_ms)) {
            self.timed.commit_ms = None;
            self.flush(world, Change::Commit);
        }
    }

    /// A primary without a lease asks the voters for their timelines, to learn whether it is
    /// replaced. It must end its idle sessions neither too early nor too late.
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
                self.handle(world, Event::Observed(Observation::OnTimeline { server, timeline }));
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
            world.write_record(self.id, world.data(self.id).end().timeline, change);
            self.on_postgres_event(world, PostgresEvent::Flushed(world.data(self.id).end()));
        }
    }
}

//! On a busy day: the connections of a standby, and its WAL receiver. The model of `gate/follow.rs`.

use pgraft_failover::{Position, ServerId};
use pgraft_model_postgres::Record;
use pgraft_supervisor::Gate;
use pgraft_supervisor::keeper::Fact;

use super::Driver;
use crate::network::{Message, Progress};
use crate::world::World;
use crate::world::connections::{Attempt, Purpose, Stage};

/// The pause after a connection has failed.
const RETRY_MS: u64 = 50;
const LASTING_MS: u64 = 2_000;
/// `wal_receiver_status_interval`
const STATUS_MS: u64 = 1_000;

/// The wish for a connection to a primary.
#[derive(Default)]
pub(super) struct Dial {
    epoch: u64,
    /// The start of the present wait.
    since_ms: u64,
    attempts: Vec<Attempt>,
}

impl Dial {
    fn at(since_ms: u64, epoch: u64) -> Dial {
        Dial { epoch, since_ms, ..Dial::default() }
    }

    /// Returns whether a SYN has arrived.
    fn advance(&mut self, world: &World, from: ServerId, to: ServerId) -> bool {
        let now_ms = world.now_ms;
        if self.attempts.is_empty() && self.since_ms <= now_ms {
            self.attempts.push(Attempt::new(now_ms));
        }
        self.attempts.iter_mut().any(|it| it.sends_syn(now_ms)) && !world.loses_packets(from, to)
    }
}

#[derive(Default)]
pub(super) enum Receiver {
    /// PostgreSQL starts one only at the end of its replay.
    #[default]
    Absent,
    /// It waits until the gate is open, and the primary has accepted.
    Waiting(Dial),
    Streaming(Stream),
}

#[derive(Default)]
pub(super) struct Stream {
    since_ms: u64,
    /// The end of the WAL that it has brought to the disk.
    written: Position,
    /// The records after that, and since when they wait for the disk.
    unflushed: Vec<Record>,
    syncs_since_ms: u64,
    reported: Progress,
    reported_ms: u64,
}

impl Driver {
    pub(super) fn hear_pulses(&mut self, world: &mut World) {
        let Some(cluster) = self.keeper.cluster() else { return };
        let (id, primary, epoch) = (self.id, cluster.primary, cluster.epoch);
        if self.pulses.epoch != epoch || primary == id {
            self.pulses = Dial::at(self.now_ms, epoch);
            return world.hang_up(id, Purpose::Pulses);
        }
        while let Some(message) = world.read(id, id, Purpose::Pulses) {
            self.pulses.since_ms = self.now_ms;
            self.on_message(world, primary, message);
        }
        let limit_ms = u64::from(self.keeper.failover_after_ms() / 2);
        if world.has_ended(id, Purpose::Pulses) || self.pulses.since_ms + limit_ms <= self.now_ms {
            world.hang_up(id, Purpose::Pulses);
            self.pulses = Dial::at(self.now_ms + RETRY_MS, epoch);
        } else if world.connection(id, Purpose::Pulses).is_none()
            && self.pulses.advance(world, id, primary)
        {
            world.connect(id, Purpose::Pulses, primary, epoch);
        }
    }

    pub(super) fn run_receiver(&mut self, world: &mut World) {
        let (id, pace) = (self.id, world.pace(self.id));
        if world.has_ended(id, Purpose::Wal)
            && matches!(self.timed.receiver, Receiver::Streaming(_))
        {
            world.hang_up(id, Purpose::Wal);
        }
        if pace.has_frozen_receiver || self.keeper.is_stopping() {
            return;
        }
        self.timed.receiver = match std::mem::take(&mut self.timed.receiver) {
            Receiver::Absent if pace.replayed < world.data(id).end().lsn => Receiver::Absent,
            Receiver::Absent => Receiver::Waiting(Dial::default()),
            Receiver::Waiting(dial) => self.open(world, dial),
            Receiver::Streaming(stream) => self.receive(world, stream),
        };
    }

    fn open(&mut self, world: &mut World, mut dial: Dial) -> Receiver {
        let Gate::Follow { primary, epoch } = self.keeper.gate() else {
            return Receiver::Waiting(Dial::default());
        };
        let (id, limit_ms) = (self.id, u64::from(self.keeper.failover_after_ms() * 2));
        let start = world.segment_start(world.data(id).end().lsn);
        let written = world.data(id).prefix(start).expect("it is before the end").end;
        let has_failed =
            world.has_ended(id, Purpose::Wal) || dial.since_ms + limit_ms <= self.now_ms;
        match world.connection(id, Purpose::Wal) {
            _ if dial.epoch != epoch => dial = Dial::at(self.now_ms, epoch),
            Some(connection) if connection.stage == Stage::Accepted => {
                connection.sent = written;
                let since_ms = self.now_ms;
                return Receiver::Streaming(Stream { since_ms, written, ..Stream::default() });
            }
            _ if has_failed => {
                world.hang_up(id, Purpose::Wal);
                (dial, self.timed.is_excused) = (Dial::at(self.now_ms + RETRY_MS, epoch), true);
            }
            Some(_) => {}
            None => {
                if dial.advance(world, id, primary) {
                    world.connect(id, Purpose::Wal, primary, epoch);
                }
            }
        }
        Receiver::Waiting(dial)
    }

    /// While the receiver waits for its disk, it neither reports nor notices the end of its stream.
    fn receive(&mut self, world: &mut World, mut stream: Stream) -> Receiver {
        let id = self.id;
        if stream.unflushed.is_empty() {
            stream.syncs_since_ms = self.now_ms;
            while let Some(Message::Wal { records, .. }) = world.read(id, id, Purpose::Wal) {
                stream.unflushed.extend(records);
                self.timed.is_excused |= stream.since_ms + LASTING_MS < self.now_ms;
            }
        }
        if let Some(&Record { timeline, .. }) = stream.unflushed.last() {
            if !world.has_synced(id, stream.syncs_since_ms) {
                return Receiver::Streaming(stream);
            }
            let records = std::mem::take(&mut stream.unflushed);
            self.receive_wal(world, stream.written, &records);
            stream.written = Position { timeline, lsn: stream.written.lsn + records.len() as u64 };
        }
        let (flushed, applied) = (world.data(id).end(), world.pace(id).replayed);
        let progress = Progress { written: stream.written.lsn, flushed, applied };
        let Some(connection) = world.connection(id, Purpose::Wal) else { return Receiver::Absent };
        // The replay asks for a report when it has used up its WAL.
        if progress.written != stream.reported.written
            || (applied != stream.reported.applied && applied == flushed.lsn)
            || stream.reported_ms + STATUS_MS <= self.now_ms
        {
            (stream.reported, stream.reported_ms) = (progress, self.now_ms);
            connection.to_primary.push(Message::Progress(progress));
            if applied > self.keeper.replayed() {
                self.see(world, Fact::Replayed(applied));
            }
            if flushed > self.keeper.flushed() {
                self.see(world, Fact::Flushed(flushed));
            }
        }
        Receiver::Streaming(stream)
    }
}

//! Simulates a standby's side of replication on a busy day (a run in which replay, disks and links
//! take time). The standby has two TCP connections to the primary: one for pulses (heartbeats), and
//! one for its WAL receiver. It opens both, and replaces them when they fall silent.
//!
//! This is the model of `gate::follow` in `pgraft run`; the gate is the replication proxy. The
//! events go to the keeper (the decisions of one server, without I/O).

use std::time::Duration;

use pgraft_failover::{Epoch, Position, ServerId};
use pgraft_model_postgres::Record;
use pgraft_supervisor::Gate;
use pgraft_supervisor::keeper::{Activity, PostgresEvent};
use pgraft_supervisor::redial::{Redial, replaces_stream};
use pgraft_transport::attempts::{OPEN_MAX, pause};

use super::Driver;
use crate::host::TICK_MS;
use crate::network::{Message, ReceiverReport};
use crate::planted_bug::PlantedBug;
use crate::world::World;
use crate::world::connections::{Attempt, ConnectionStage, Purpose};

/// The pause after a connection has failed.
const RETRY_MS: u64 = 50;
/// Arriving WAL counts as progress when its stream is this old, as in the real gate.
const LASTING_MS: u64 = 2_000;
/// A WAL receiver that sends no report for this time counts as blocked.
const SILENT_MS_MAX: u64 = 3_000;
/// `wal_receiver_status_interval`
const STATUS_MS: u64 = 1_000;

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().expect("a run is short")
}

/// The overlapping attempts to connect to the primary of one epoch (one choice of a primary).
#[derive(Default)]
pub(super) struct Dial {
    epoch: Epoch,
    /// When the first round of attempts began. The pauses between attempts grow from then on.
    first_ms: u64,
    /// When the present round begins, which can lie in the future. A round ends with a connection,
    /// a failure or a timeout.
    since_ms: u64,
    /// When the next attempt begins.
    next_ms: u64,
    attempts: Vec<Attempt>,
}

impl Dial {
    fn at(since_ms: u64, epoch: Epoch) -> Dial {
        Dial { epoch, first_ms: since_ms, since_ms, next_ms: since_ms, attempts: Vec::new() }
    }

    /// Drops all attempts, and begins a new round at `at_ms`. The pauses keep their length.
    fn restart(&mut self, at_ms: u64) {
        *self = Dial { first_ms: self.first_ms.min(at_ms), ..Dial::at(at_ms, self.epoch) };
    }

    /// Begins an attempt if one is due. Returns whether a SYN has reached the primary.
    fn advance(&mut self, world: &World, from: ServerId, to: ServerId) -> bool {
        let now_ms = world.now_ms;
        let may_overlap = world.bug != Some(PlantedBug::OneAttempt);
        if self.next_ms <= now_ms && (may_overlap || self.attempts.is_empty()) {
            self.next_ms = now_ms + millis(pause(Duration::from_millis(now_ms - self.first_ms)));
            if self.attempts.len() == OPEN_MAX {
                // The oldest stays, because it is the first to get through a long queue.
                self.attempts.remove(1);
            }
            self.attempts.push(Attempt::new(now_ms));
        }
        let mut sends_syn = false;
        for attempt in &mut self.attempts {
            sends_syn |= attempt.sends_syn(now_ms);
        }
        sends_syn && !world.loses_packets(from, to)
    }
}

/// The state of PostgreSQL's WAL receiver.
#[derive(Default)]
pub(super) enum Receiver {
    /// PostgreSQL starts one only at the end of its replay.
    #[default]
    Absent,
    /// It waits until the gate is open, and the primary has accepted.
    Waiting(Dial),
    Streaming(Stream),
}

/// One stream of WAL, which has been open since `since_ms`.
#[derive(Default)]
pub(super) struct Stream {
    since_ms: u64,
    /// How far this stream has written. It begins at the start of a segment, so this can lie before
    /// the end of the standby's WAL.
    written: Position,
    /// The received records that wait for the disk, since `syncs_since_ms`.
    unflushed: Vec<Record>,
    syncs_since_ms: u64,
    /// Whether WAL has arrived since the last check of the traffic.
    has_wal: bool,
    /// The longest pause between TCP's retransmissions while the primary was silent.
    backoff_ms: u64,
    /// The last time at which the primary was silent.
    last_silent_ms: u64,
    reported: ReceiverReport,
    reported_ms: u64,
}

impl Driver {
    /// Reads the pulses that have arrived, and keeps their connection alive. A new connection is
    /// always scheduled, but each pulse postpones it. So the standby dials only after a silence.
    pub(super) fn hear_pulses(&mut self, world: &mut World) {
        let Some(cluster) = self.keeper.cluster() else { return };
        let id = self.id;
        let primary = cluster.primary;
        let epoch = cluster.epoch;
        let failover_after = Duration::from_millis(cluster.failover_after_ms.into());
        // The standby dials after a silence of `after`, and begins anew after dialling for `limit`.
        let Redial { after, limit } = Redial::new(failover_after, cluster.is_async_standby(id));
        if self.pulse_dial.epoch != epoch || primary == id {
            self.pulse_dial = Dial::at(self.now_ms, epoch);
            return world.hang_up(id, Purpose::Pulses);
        }
        while let Some(message) = world.read_message(id, id, Purpose::Pulses) {
            self.pulse_dial = Dial::at(self.now_ms + millis(after), epoch);
            self.on_message(world, primary, message);
        }
        let dial_ms = self.pulse_dial.since_ms;
        if world.has_ended(id, Purpose::Pulses) || dial_ms + millis(limit) <= self.now_ms {
            world.hang_up(id, Purpose::Pulses);
            self.pulse_dial.restart(self.now_ms + RETRY_MS);
        } else if world.bug == Some(PlantedBug::OneAttempt) && dial_ms == self.now_ms {
            world.hang_up(id, Purpose::Pulses);
        } else if self.pulse_dial.advance(world, id, primary) && world.runs(primary) {
            // The new connection replaces the old one, on which the standby has listened while it
            // dialled. With the planted bug above, it hangs up as soon as it begins to dial.
            world.connect(id, Purpose::Pulses, primary, epoch);
            self.pulse_dial = Dial::at(self.now_ms + millis(after), epoch);
        }
    }

    pub(super) fn run_receiver(&mut self, world: &mut World) {
        let id = self.id;
        let pace = world.pace(id);
        if world.has_ended(id, Purpose::Wal)
            && matches!(self.timed.receiver, Receiver::Streaming(_))
        {
            world.hang_up(id, Purpose::Wal);
        }
        self.watch_backoff(world);
        if pace.has_frozen_receiver || self.keeper.is_stopping() {
            return;
        }
        self.timed.receiver = match std::mem::take(&mut self.timed.receiver) {
            Receiver::Absent if pace.replayed < world.data(id).end().lsn => Receiver::Absent,
            Receiver::Absent => Receiver::Waiting(Dial::default()),
            Receiver::Waiting(dial) => self.open_stream(world, dial),
            Receiver::Streaming(stream) => self.receive(world, stream),
        };
    }

    /// Ends the WAL stream if the primary is back, but TCP would still wait long to retransmit. The
    /// receiver then opens a new one.
    ///
    /// For example, an outage has raised TCP's pause to 6 s. A standby that has replayed all its
    /// WAL hangs up as soon as pulses arrive again. One that still replays keeps the stream,
    /// because PostgreSQL would open no new one yet. It hangs up if it becomes idle within the 6 s.
    fn watch_backoff(&mut self, world: &mut World) {
        let (Receiver::Streaming(stream), Some(connection)) =
            (&mut self.timed.receiver, world.connection(self.id, Purpose::Wal))
        else {
            return;
        };
        let keeper = &self.keeper;
        let back_for_ms = self.now_ms - stream.last_silent_ms;
        let is_async_standby = false;
        let has_just_returned = back_for_ms <= TICK_MS;
        if keeper.doubts_primary() {
            // The primary has been silent for half of `failover_after`.
            stream.backoff_ms = stream.backoff_ms.max(connection.to_primary.pause_ms);
            stream.last_silent_ms = self.now_ms;
        } else if back_for_ms > stream.backoff_ms {
            // TCP has retransmitted by now.
            stream.backoff_ms = 0;
        } else if replaces_stream(
            Duration::from_millis(stream.backoff_ms),
            keeper.has_unreplayed_wal(),
            is_async_standby,
        ) && (has_just_returned || keeper.activity() == Activity::Idle)
        {
            world.trace(format_args!("server {} replaces its stream", self.id));
            world.hang_up(self.id, Purpose::Wal);
        }
    }

    /// Tells the keeper whether the WAL receiver is blocked or advances. It is called each second.
    pub(super) fn check_traffic(&mut self, world: &mut World) {
        let is_connected = world.connection(self.id, Purpose::Wal).is_some();
        let Receiver::Streaming(stream) = &mut self.timed.receiver else { return };
        if !is_connected {
            return;
        }
        let has_wal = std::mem::take(&mut stream.has_wal);
        if stream.reported_ms.max(stream.since_ms) + SILENT_MS_MAX < self.now_ms {
            self.on_postgres_event(world, PostgresEvent::Blocked);
        } else if has_wal && stream.since_ms + LASTING_MS < self.now_ms {
            self.on_postgres_event(world, PostgresEvent::Advancing);
        }
    }

    /// Connects for WAL. As in PostgreSQL, the stream begins at the start of the last segment.
    fn open_stream(&mut self, world: &mut World, mut dial: Dial) -> Receiver {
        let Gate::Follow { primary, epoch } = self.keeper.gate() else {
            return Receiver::Waiting(Dial::default());
        };
        let id = self.id;
        let limit_ms = u64::from(self.keeper.failover_after_ms() * 2);
        let start = world.segment_start(world.data(id).end().lsn);
        let written = world.data(id).prefix(start).expect("it is before the end").end;
        let has_failed =
            world.has_ended(id, Purpose::Wal) || dial.since_ms + limit_ms <= self.now_ms;
        match world.connection(id, Purpose::Wal) {
            _ if dial.epoch != epoch => dial = Dial::at(self.now_ms, epoch),
            Some(connection) if connection.stage == ConnectionStage::Accepted => {
                connection.sent = written;
                let since_ms = self.now_ms;
                return Receiver::Streaming(Stream { since_ms, written, ..Stream::default() });
            }
            _ if has_failed => {
                world.hang_up(id, Purpose::Wal);
                dial.restart(self.now_ms + RETRY_MS);
                self.timed.has_failed_to_connect = true;
            }
            // The primary has not accepted the connection yet.
            Some(_) => {}
            None => {
                if dial.advance(world, id, primary) {
                    world.connect(id, Purpose::Wal, primary, epoch);
                }
            }
        }
        Receiver::Waiting(dial)
    }

    /// Reads the WAL that has arrived, flushes it, and reports to the primary. While the receiver
    /// waits for its disk, it neither reports nor notices the end of its stream.
    fn receive(&mut self, world: &mut World, mut stream: Stream) -> Receiver {
        let id = self.id;
        if stream.unflushed.is_empty() {
            stream.syncs_since_ms = self.now_ms;
            while let Some(Message::Wal { records, .. }) = world.read_message(id, id, Purpose::Wal)
            {
                stream.unflushed.extend(records);
                stream.has_wal = true;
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
        let flushed = world.data(id).end();
        let applied = world.pace(id).replayed;
        let report = ReceiverReport { written: stream.written.lsn, flushed, applied };
        let Some(connection) = world.connection(id, Purpose::Wal) else { return Receiver::Absent };
        // The receiver reports when it has written more, when the replay has just used up the WAL,
        // and otherwise once in `STATUS_MS`.
        if report.written != stream.reported.written
            || (applied != stream.reported.applied && applied == flushed.lsn)
            || stream.reported_ms + STATUS_MS <= self.now_ms
        {
            stream.reported = report;
            stream.reported_ms = self.now_ms;
            connection.to_primary.push(Message::Report(report));
            if applied > self.keeper.replayed() {
                self.on_postgres_event(world, PostgresEvent::Replayed(applied));
            }
            if flushed > self.keeper.flushed() {
                self.on_postgres_event(world, PostgresEvent::Flushed(flushed));
            }
        }
        Receiver::Streaming(stream)
    }
}

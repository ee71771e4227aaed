//! Simulates the gate, the replication proxy of a server. It handles each arriving message, sends
//! WAL and pulses (the primary's heartbeats), and lets clients commit.
//!
//! The keeper, which makes the server's decisions, sets the gate to lead or to follow in one epoch
//! (one choice of a primary). WAL of other epochs is dropped. The host `LOG` stands for the Raft
//! log, and sends the states of the failover state machine.

use pgraft_failover::{Epoch, Lsn, Position, ServerId};
use pgraft_model_postgres::Record;
use pgraft_supervisor::keeper::{
    DriftEvent, Event, JobId, Observation, PostgresEvent, ServingPrimary,
};
use pgraft_supervisor::pool::PrimaryTime;
use pgraft_supervisor::{Gate, Input, Phase, Pulse, Supervisor};

use super::{Driver, NS_PER_MS};
use crate::injection::LastingFault;
use crate::network::{LOG, MachineState, Message, PrimaryData};
use crate::planted_bug::PlantedBug;
use crate::world::connections::Purpose;
use crate::world::{Change, World};

/// The most records in one message, so that catching up takes time.
pub(super) const RECORDS_MAX: usize = 8;

impl Driver {
    pub(super) fn on_message(&mut self, world: &mut World, from: ServerId, message: Message) {
        if world.has_operator && from != LOG && self.is_separated(world, from) {
            return;
        }
        let gate = world.server(self.id).gate;
        match message {
            Message::State { state, job } => self.on_log_message(world, state, job),
            Message::PausePool(at) => {
                self.handle(world, Event::Observed(Observation::PauseAsked(at)))
            }
            Message::Pulse { pulse, defects, sent_ms, serves, limits, progress } => {
                self.handle(world, Event::Observed(Observation::PeerActivity(from, progress)));
                defects
                    .into_iter()
                    .for_each(|it| self.on_drift(world, DriftEvent::PrimaryDefects(it)));
                if serves {
                    self.on_primary_serves(world, from, pulse.epoch, sent_ms);
                }
                if gate == (Gate::Follow { primary: from, epoch: pulse.epoch }) {
                    self.replay_limits(world, limits);
                }
                self.on_pulse(world, from, pulse, sent_ms);
            }
            Message::PulseReply { reply, is_intact, is_blank, progress, sent_ms } => {
                self.handle(world, Event::Observed(Observation::PeerActivity(from, progress)));
                self.handle(world, Event::Observed(Observation::StandbyBlank { from, is_blank }));
                self.on_drift(world, DriftEvent::StandbyIntact { from, is_intact });
                let age_ms = self.age_ms(world, sent_ms);
                self.on_input(world, Input::PulseAnswered { from, age_ms, answer: reply });
            }
            // A fault keeps the next WAL from this standby, with an error or silently.
            Message::Wal { .. } if world.server(self.id).files.lacks_new_wal => {
                let is_silent = world.server(self.id).files.gets_no_error;
                if !is_silent {
                    self.on_postgres_event(world, PostgresEvent::StreamFailed);
                }
            }
            Message::Wal { epoch, after, records }
                if gate == (Gate::Follow { primary: from, epoch })
                    && !world.server(self.id).postgres_hangs
                    && self.receive_wal(world, after, &records) =>
            {
                let position = world.data(self.id).end();
                world.mail.send(self.id, from, Message::Flushed { epoch, position });
                self.on_postgres_event(world, PostgresEvent::Flushed(position));
            }
            Message::Flushed { epoch, position } if gate == (Gate::Lead { epoch }) => {
                self.standbys.insert(from, position);
                self.send_wal(world, epoch, from, position);
                self.on_input(world, Input::Flushed(from, position));
                self.note_applied(world, from, position.lsn);
                self.send_wal_to_non_voters(world, epoch, from);
            }
            Message::Report(report) => self.on_report(world, from, report),
            Message::LeaseRequest { epoch, connection, request }
                if gate == (Gate::Lead { epoch }) =>
            {
                self.on_lease_request(world, from, connection, request);
            }
            Message::LeaseGrant { connection, grant } => {
                self.on_lease_grant(world, connection, grant)
            }
            Message::Announcement(announcement) => self.on_input(world, announcement),
            Message::Fetch(job) => self.on_fetch(world, from, job),
            Message::Fetched(job, source) => self.on_job_reply(job, Some(source)),
            // The gate refuses it, or it is for an earlier run.
            _ => {}
        }
    }

    /// Takes a state from the Raft log. It is also the reply to `job`, if one has asked for it.
    fn on_log_message(&mut self, world: &mut World, state: MachineState, job: Option<JobId>) {
        if self.jobs.iter().any(|running| running.misses_log) {
            return;
        }
        let is_stored = self.store_on_node(world, &state);
        if !is_stored {
            return;
        }
        self.on_state(world, state);
        if let Some(job) = job {
            self.on_job_reply(job, None);
        }
    }

    /// Whether a cut between the sites, or a take-over, separates this server from another.
    fn is_separated(&self, world: &World, other: ServerId) -> bool {
        world.is_line_cut(other, self.id)
            || world.generation(other).rank() != world.generation(self.id).rank()
    }

    fn on_primary_serves(&mut self, world: &mut World, from: ServerId, epoch: Epoch, sent_ms: u64) {
        let serving = ServingPrimary {
            primary: from,
            at: PrimaryTime { epoch, ns: sent_ms * NS_PER_MS },
            port: 0,
        };
        self.handle(world, Event::Observed(Observation::PrimaryServes(serving)));
    }

    /// Sends the primary's data directory to a server that wants to rewind or to take a base
    /// backup.
    fn on_fetch(&self, world: &mut World, from: ServerId, job: JobId) {
        if self.keeper.phase() == Phase::Primary
            && world.server(from).persistent.era == self.keeper.persistent_state().era
        {
            let data = world.data(self.id).clone();
            let source = PrimaryData { data, is_checkpointed: self.is_checkpointed };
            world.mail.send(self.id, from, Message::Fetched(job, source));
        }
    }

    /// Tells the keeper how far a standby has replayed, which matters only before a planned stop.
    pub(super) fn note_applied(&mut self, world: &mut World, from: ServerId, lsn: Lsn) {
        if self.keeper.plans_hand_over() {
            self.handle(world, Event::Observed(Observation::StandbyReplayed(from, lsn)));
        }
    }

    /// Sends WAL to the asynchronous standbys with fresh reads. They get only WAL that the quorum
    /// has, so they may have waited for the flush of the voter `from`.
    fn send_wal_to_non_voters(&self, world: &mut World, epoch: Epoch, from: ServerId) {
        for (to, position) in &self.standbys {
            let has_fresh_reads = world.server(*to).replayed.is_some();
            if has_fresh_reads && self.keeper.is_voter(from) && !self.keeper.is_voter(*to) {
                self.send_wal(world, epoch, *to, *position);
            }
        }
    }

    pub(super) fn on_drift(&mut self, world: &mut World, event: DriftEvent) {
        self.handle(world, Event::Observed(Observation::Drift(event)));
    }

    /// Stores a state on the server's Raft node. During a take-over, which founds a new Raft
    /// cluster, it returns false until the first state of that cluster arrives.
    fn store_on_node(&mut self, world: &mut World, state: &MachineState) -> bool {
        let rank = state.cluster.as_ref().map(|it| it.sites.generation.rank()).unwrap_or_default();
        let server = world.server_mut(self.id);
        // A `transition` is a take-over in progress, and the rank identifies its Raft cluster. This
        // process knows only the transition with which it has started.
        let awaits_restart = server.transition != self.transition;
        let is_other_cluster = self.transition.as_ref().is_some_and(|(new, _)| new.rank() != rank);
        if awaits_restart || is_other_cluster {
            return false;
        }
        (server.transition, self.transition) = (None, None);
        if state.index > server.node.index {
            server.node = state.clone();
        }
        true
    }

    pub(super) fn on_state(&mut self, world: &mut World, state: MachineState) {
        if self.keeper.id().is_none() {
            self.handle(world, Event::Observed(Observation::Joined(self.id)));
        }
        if state.index > self.keeper.raft_index() {
            let cluster =
                state.cluster.as_deref().map(|it| self.cluster_with_bug(world, it.clone()));
            self.handle(
                world,
                Event::Observed(Observation::ClusterState {
                    index: state.index,
                    cluster,
                    settings: Some(state.settings),
                }),
            );
        }
    }

    fn on_pulse(&mut self, world: &mut World, from: ServerId, pulse: Pulse, sent_ms: u64) {
        if let Some(reply) =
            self.step_keeper(world, Event::Protocol(Input::Pulse(pulse))).pulse_reply
        {
            // An intact standby could replace a primary with a defect, such as a missing library. A
            // blank one may have forgotten commits.
            let is_intact =
                self.keeper.is_intact() == Some(true) && world.bug != Some(PlantedBug::NeverIntact);
            let is_blank = self.keeper.is_blank();
            let progress = self.keeper.activity();
            let reply = Message::PulseReply { reply, is_intact, is_blank, progress, sent_ms };
            // Connections exist only on a busy day, a run in which links and disks take time.
            match world.connection(self.id, Purpose::Pulses) {
                Some(connection) => connection.to_primary.push(reply),
                None => world.mail.send(self.id, from, reply),
            }
        }
        // The WAL receiver has its own connection, and asks for WAL without an answer, too.
        if let Gate::Follow { primary, epoch } = world.server(self.id).gate
            && !world.is_busy
        {
            let position = world.data(self.id).end();
            world.mail.send(self.id, primary, Message::Flushed { epoch, position });
        }
    }

    /// Clients commit. They need no lease, because their transaction can have begun during one.
    pub(super) fn commit(&mut self, world: &mut World) {
        let Gate::Lead { epoch } = world.server(self.id).gate else { return };
        let works = !self.keeper.is_stopping() && !world.server(self.id).postgres_hangs;
        let statement = world.server_mut(self.id).next_change.take();
        if works
            && (statement.is_some()
                || (world.one_in(world.ticks_per_commit) && world.idle_until_ms <= world.now_ms))
        {
            world.write_record(
                self.id,
                world.data(self.id).end().timeline,
                statement.unwrap_or(Change::Commit),
            );
            for (to, position) in &self.standbys {
                self.send_wal(world, epoch, *to, *position);
            }
            self.on_postgres_event(world, PostgresEvent::Flushed(world.data(self.id).end()));
        }
    }

    /// The records behind `after` that the standby `to` may get now.
    pub(super) fn sendable(
        &self,
        world: &World,
        to: ServerId,
        after: Position,
        count_max: usize,
    ) -> Vec<Record> {
        let may_send = |lsn: &Lsn| self.keeper.supervisor().iter().all(|it| it.may_send(to, *lsn));
        let allowed =
            (1..).map(|count| after.lsn + count).take(count_max).take_while(may_send).count();
        world.data(self.id).after(after).iter().take(allowed).copied().collect()
    }

    fn send_wal(&self, world: &mut World, epoch: Epoch, to: ServerId, after: Position) {
        let records = self.sendable(world, to, after, RECORDS_MAX);
        let sends_no_wal = world.server(self.id).lasting_fault == Some(LastingFault::Barren);
        if !records.is_empty() && self.postgres.is_some() && !sends_no_wal {
            world.mail.send(self.id, to, Message::Wal { epoch, after, records });
        }
    }

    /// Appends the records that continue this server's WAL. Returns whether the WAL has grown.
    pub(super) fn receive_wal(
        &self,
        world: &mut World,
        mut after: Position,
        records: &[Record],
    ) -> bool {
        let before = world.data(self.id).end();
        for record in records {
            if world.data(self.id).end() == after {
                world.append(self.id, record.timeline, record.content);
            }
            after = Position { timeline: record.timeline, lsn: after.lsn + 1 };
        }
        world.data(self.id).end() > before
    }

    pub(super) fn send_pulses(&self, world: &mut World) {
        let Some(pulse) = self.keeper.supervisor().and_then(Supervisor::pulse) else { return };
        let serves = self.keeper.serving_port().is_some();
        let limits = world.server(self.id).limits;
        for to in world.ids().filter(|to| *to != self.id) {
            let pulse = Message::Pulse {
                pulse: pulse.clone(),
                defects: self.keeper.served_defects(),
                sent_ms: self.now_ms,
                serves,
                limits,
                progress: self.keeper.activity(),
            };
            self.send_as_pulse(world, to, pulse);
        }
    }

    fn send_as_pulse(&self, world: &mut World, to: ServerId, message: Message) {
        if !world.is_busy {
            world.mail.send(self.id, to, message);
        } else if let Some(connection) = world.accepted_connection(self.id, to, Purpose::Pulses) {
            connection.to_standby.push(message);
        }
    }

    /// Tells the standbys that this server is being promoted, or has resigned. A resignation is the
    /// last message of a connection, so it is not repeated.
    pub(super) fn send_announcement(&mut self, world: &mut World, is_due: bool) {
        let announcement = match (world.bug, self.keeper.announcement()) {
            (Some(PlantedBug::HandOverEarly), _) if self.keeper.is_draining() => {
                Some(Input::Resigned(self.keeper.epoch()))
            }
            (Some(PlantedBug::SilentPromotion), Some(Input::Promoting(_))) => None,
            (_, announcement) => announcement,
        };
        let is_new =
            std::mem::replace(&mut self.announcement, announcement.clone()) != announcement;
        if let Some(announcement) =
            announcement.filter(|it| is_new || (is_due && matches!(it, Input::Promoting(_))))
        {
            for to in world.ids().filter(|to| *to != self.id) {
                self.send_as_pulse(world, to, Message::Announcement(announcement.clone()));
            }
        }
    }
}

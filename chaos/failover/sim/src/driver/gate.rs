//! Pulses, WAL, and the other messages between the hosts.

use pgraft_failover::{Epoch, Lsn, Position, ServerId};
use pgraft_model_postgres::Record;
use pgraft_supervisor::keeper::{
    DriftEvent, Event, JobId, Observation, PostgresEvent, ServingPrimary,
};
use pgraft_supervisor::{Gate, Input, Phase, Pulse, Supervisor};

use super::{Driver, NS_PER_MS};
use crate::injection::Lasting;
use crate::network::{LOG, Message, State};
use crate::planted_bug::PlantedBug;
use crate::world::connections::Purpose;
use crate::world::{Change, World};

/// The most records in one message, so that catching up takes time.
pub(super) const RECORDS_MAX: usize = 8;

impl Driver {
    pub(super) fn on_message(&mut self, world: &mut World, from: ServerId, message: Message) {
        let gate = world.server(self.id).gate;
        let is_foreign = |id| {
            world.is_line_cut(id, self.id)
                || world.generation(id).rank() != world.generation(self.id).rank()
        };
        match message {
            _ if world.has_operator && from != LOG && is_foreign(from) => {}
            Message::State { .. } if self.work.iter().any(|it| it.misses_news) => {}
            Message::State { state, .. } if !self.accepts(world, &state) => {}
            Message::State { state, job } => {
                self.on_state(world, state);
                job.into_iter().for_each(|job| self.on_answer(job, None));
            }
            Message::Pause(at) => self.tell(world, Event::Observed(Observation::PauseAsked(at))),
            Message::Pulse { pulse, defects, sent_ms, serves, limits, progress } => {
                self.tell(world, Event::Observed(Observation::Progress(from, progress)));
                defects.into_iter().for_each(|it| self.compare(world, DriftEvent::Primary(it)));
                if serves {
                    let served = ServingPrimary {
                        primary: from,
                        at: (pulse.epoch, sent_ms * NS_PER_MS),
                        port: 0,
                    };
                    self.tell(world, Event::Observed(Observation::PrimaryServes(served)));
                }
                if gate == (Gate::Follow { primary: from, epoch: pulse.epoch }) {
                    self.replay_limits(world, limits);
                }
                self.on_pulse(world, from, pulse, sent_ms);
            }
            Message::Answer { answer, is_intact, is_blank, progress, sent_ms } => {
                self.tell(world, Event::Observed(Observation::Progress(from, progress)));
                self.tell(world, Event::Observed(Observation::Blank(from, is_blank)));
                self.compare(world, DriftEvent::Standby(from, is_intact));
                let age_ms = self.age_ms(world, sent_ms);
                self.step(world, Input::PulseAnswered { from, age_ms, answer });
            }
            Message::Wal { .. } if world.server(self.id).files.lacks_new_wal => {
                let error = (!world.server(self.id).files.gets_no_error)
                    .then_some(PostgresEvent::StreamFailed);
                error.into_iter().for_each(|it| self.see(world, it));
            }
            Message::Wal { epoch, after, records }
                if gate == (Gate::Follow { primary: from, epoch })
                    && !world.server(self.id).postgres_hangs
                    && self.receive_wal(world, after, &records) =>
            {
                let position = world.data(self.id).end();
                world.mail.send(self.id, from, Message::Flushed { epoch, position });
                self.see(world, PostgresEvent::Flushed(position));
            }
            Message::Flushed { epoch, position } if gate == (Gate::Lead { epoch }) => {
                self.standbys.insert(from, position);
                self.send_wal(world, epoch, from, position);
                self.step(world, Input::Flushed(from, position));
                self.note_applied(world, from, position.lsn);
                self.feed_others(world, epoch, from);
            }
            Message::Report(report) => self.on_report(world, from, report),
            Message::Ask { epoch, loan, ask } if gate == (Gate::Lead { epoch }) => {
                self.on_ask(world, from, loan, ask);
            }
            Message::Offer { loan, offer } => self.on_offer(world, loan, offer),
            Message::Sign(sign) => self.step(world, sign),
            Message::Fetch(job) => self.on_fetch(world, from, job),
            Message::Fetched(job, data, is_checkpointed) => {
                self.on_answer(job, Some((data, is_checkpointed)))
            }
            // The gate refuses it, or it is for an earlier run.
            _ => {}
        }
    }

    fn on_fetch(&self, world: &mut World, from: ServerId, job: JobId) {
        if self.keeper.phase() == Phase::Primary
            && world.server(from).notes.era == self.keeper.persistent_state().era
        {
            let data = world.data(self.id).clone();
            world.mail.send(self.id, from, Message::Fetched(job, data, self.is_checkpointed));
        }
    }

    pub(super) fn note_applied(&mut self, world: &mut World, from: ServerId, lsn: Lsn) {
        if self.keeper.plans_hand_over() {
            self.tell(world, Event::Observed(Observation::Applied(from, lsn)));
        }
    }

    /// A fresh copy may have waited for the flush of a voter.
    fn feed_others(&self, world: &mut World, epoch: Epoch, from: ServerId) {
        for (to, position) in &self.standbys {
            if world.server(*to).replayed.is_some()
                && self.keeper.is_voter(from)
                && !self.keeper.is_voter(*to)
            {
                self.send_wal(world, epoch, *to, *position);
            }
        }
    }

    pub(super) fn compare(&mut self, world: &mut World, news: DriftEvent) {
        self.tell(world, Event::Observed(Observation::Drift(news)));
    }

    /// Stores a state on the node. The first state of a take-over's cluster ends the transition.
    fn accepts(&mut self, world: &mut World, state: &State) -> bool {
        let rank = state.cluster.as_ref().map(|it| it.sites.generation.rank()).unwrap_or_default();
        let server = world.server_mut(self.id);
        if server.transition != self.transition
            || self.transition.iter().any(|it| it.0.rank() != rank)
        {
            return false;
        }
        (server.transition, self.transition) = (None, None);
        if state.index > server.node.index {
            server.node = state.clone();
        }
        true
    }

    pub(super) fn on_state(&mut self, world: &mut World, state: State) {
        if self.keeper.id().is_none() {
            self.tell(world, Event::Observed(Observation::Joined(self.id)));
        }
        if state.index > self.keeper.raft_index() {
            let cluster = state.cluster.as_deref().map(|it| self.observed(world, it.clone()));
            self.tell(
                world,
                Event::Observed(Observation::ClusterState(state.index, cluster, Some(state.plan))),
            );
        }
    }

    fn on_pulse(&mut self, world: &mut World, from: ServerId, pulse: Pulse, sent_ms: u64) {
        if let Some(answer) = self.answer(world, Event::Protocol(Input::Pulse(pulse))).pulse_reply {
            let is_intact =
                self.keeper.is_intact() == Some(true) && world.bug != Some(PlantedBug::NeverIntact);
            let (is_blank, progress) = (self.keeper.is_blank(), self.keeper.progress());
            let answer = Message::Answer { answer, is_intact, is_blank, progress, sent_ms };
            match world.connection(self.id, Purpose::Pulses) {
                Some(connection) => connection.to_primary.push(answer),
                None => world.mail.send(self.id, from, answer),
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
        let statement = world.server_mut(self.id).statement.take();
        if works
            && (statement.is_some()
                || (world.one_in(world.ticks_per_commit) && world.rest_ms <= world.now_ms))
        {
            world.write(
                self.id,
                world.data(self.id).end().timeline,
                statement.unwrap_or(Change::Commit),
            );
            for (to, position) in &self.standbys {
                self.send_wal(world, epoch, *to, *position);
            }
            self.see(world, PostgresEvent::Flushed(world.data(self.id).end()));
        }
    }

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
        let is_barren = world.server(self.id).lasting == Some(Lasting::Barren);
        if !records.is_empty() && self.postgres.is_some() && !is_barren {
            world.mail.send(self.id, to, Message::Wal { epoch, after, records });
        }
    }

    /// Returns whether the WAL has grown.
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
        let (serves, limits) = (self.keeper.serving_port().is_some(), world.server(self.id).limits);
        for to in world.ids().filter(|to| *to != self.id) {
            let pulse = Message::Pulse {
                pulse: pulse.clone(),
                defects: self.keeper.served_defects(),
                sent_ms: self.now_ms,
                serves,
                limits,
                progress: self.keeper.progress(),
            };
            self.send_as_pulse(world, to, pulse);
        }
    }

    fn send_as_pulse(&self, world: &mut World, to: ServerId, message: Message) {
        if !world.is_busy {
            world.mail.send(self.id, to, message);
        } else if let Some(connection) = world.served(self.id, to, Purpose::Pulses) {
            connection.to_standby.push(message);
        }
    }

    /// A resignation is the last message of a connection, so it is not repeated.
    pub(super) fn send_sign(&mut self, world: &mut World, is_due: bool) {
        let sign = match (world.bug, self.keeper.announcement()) {
            (Some(PlantedBug::HandOverEarly), _) if self.keeper.is_draining() => {
                Some(Input::Resigned(self.keeper.epoch()))
            }
            (Some(PlantedBug::SilentPromotion), Some(Input::Promoting(_))) => None,
            (_, sign) => sign,
        };
        let is_new = std::mem::replace(&mut self.sign, sign.clone()) != sign;
        if let Some(sign) =
            sign.filter(|it| is_new || (is_due && matches!(it, Input::Promoting(_))))
        {
            for to in world.ids().filter(|to| *to != self.id) {
                self.send_as_pulse(world, to, Message::Sign(sign.clone()));
            }
        }
    }
}

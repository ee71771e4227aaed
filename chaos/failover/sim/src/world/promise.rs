//! Checks that the cluster is no worse than plain replication during one disturbance.

use pgraft_failover::{Epoch, ServerId};
use pgraft_supervisor::keeper::{Job, StopMode};

use super::World;
use super::connections::Purpose;
use super::disturbance::{Disturbance, Episode, FAILOVER_AFTER_MS};
use crate::outcome::Property;

/// How long commits may wait after a disturbance, and during a planned change.
const WAIT_MS_MAX: u64 = 2_000;
/// The time from the end of the standbys' patience to the first commit of the new primary.
const APPOINTMENT_MS: u64 = 1_000;
/// How long a primary may need to notice that its PostgreSQL hangs, and that its disk does.
const HANG_MS: u64 = 2_500;
const DISK_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Promise {
    /// There is none while disturbances overlap.
    episode: Option<Episode>,
    end_ms: u64,
    acknowledgements: u64,
    /// The time without commits that counts against the cluster.
    waited_ms: u64,
}

impl World {
    pub(crate) fn promise(&mut self, episode: Option<Episode>) {
        let end_ms = self.now_ms + episode.as_ref().map_or(0, |it| it.lasts_ms);
        self.day.promise = Promise { episode, end_ms, ..Promise::default() };
    }

    /// A job begins. `promoted_in` is the epoch in which its PostgreSQL became the primary.
    pub(crate) fn check_remedy(&mut self, id: ServerId, job: Job, promoted_in: Option<Epoch>) {
        use Disturbance::{FrozenReceiver, MissingFolder};
        let Some(episode) = &self.day.promise.episode else { return };
        let epoch = self.cluster().map_or(Epoch(0), |it| it.epoch);
        let is_allowed = match (job, promoted_in) {
            (Job::ClearFolders(_), _) => false,
            (Job::Stop(_) | Job::ReadWal, _) if episode.is_short() => false,
            // It precedes a rewind.
            (Job::Stop(StopMode::Patient), _) => epoch != episode.epoch,
            (Job::Stop(_), Some(own)) if own != epoch => true,
            (Job::Stop(how), Some(_)) if episode.is_planned() => how == StopMode::Fast,
            (Job::Stop(_), Some(own)) => own == episode.epoch && episode.calls_for_failover(self),
            (Job::Stop(_), None) => {
                matches!(episode.kind, FrozenReceiver | MissingFolder) && episode.hit == [id]
            }
            _ => true,
        };
        if !is_allowed {
            self.break_promise(Property::SlowIsNotStuck, &format!("server {id} begins {job:?}"));
        }
    }

    /// A primary ends its idle sessions.
    pub(crate) fn check_end_of_sessions(&mut self, id: ServerId) {
        let Some(episode) = &self.day.promise.episode else { return };
        let hides_quorum = match episode.kind {
            Disturbance::Gap => episode.hit.contains(&id) || !episode.spares_a_quorum(self),
            Disturbance::Pause => !episode.hit.contains(&id) && !episode.spares_a_quorum(self),
            _ => false,
        };
        let is_replaced = self.cluster().is_some_and(|it| it.primary != id);
        if episode.is_short() || !(hides_quorum || is_replaced) {
            self.break_promise(Property::SessionsEnd, &format!("server {id} ends them early"));
        }
    }

    /// Called in each tick.
    pub(crate) fn check_service(&mut self, tick_ms: u64) {
        let (count, is_open) = (self.acknowledgements(), self.ids().any(|id| self.has_lease(id)));
        let Promise { episode: Some(episode), end_ms, .. } = &self.day.promise else { return };
        let is_replaced = self.cluster().is_some_and(|it| it.epoch != episode.epoch);
        let may_be_replaced = episode.is_planned() || episode.silences_primary(self);
        if is_replaced && (episode.is_short() || !may_be_replaced) {
            return self.break_promise(Property::PrimaryKept, "the primary is given up");
        }
        let is_over = *end_ms <= self.now_ms;
        let limit = if is_over { self.limit_after(episode) } else { self.limit_during(episode) };
        let promise = &mut self.day.promise;
        let has_committed = std::mem::replace(&mut promise.acknowledgements, count) != count;
        let has_just_ended = is_over && self.now_ms < promise.end_ms + tick_ms;
        match limit.filter(|_| !(has_just_ended || (has_committed && is_open))) {
            None => promise.waited_ms = 0,
            Some((_, limit_ms)) if promise.waited_ms < limit_ms => promise.waited_ms += tick_ms,
            Some((property, ms)) => self.break_promise(property, &format!("no commit for {ms} ms")),
        }
    }

    fn limit_during(&self, episode: &Episode) -> Option<(Property, u64)> {
        let noticed_ms = match episode.kind {
            Disturbance::Hang => HANG_MS,
            Disturbance::Stall => DISK_MS,
            _ => 0,
        };
        // A standby can state its position only at the end of its replay.
        let is_due = episode.calls_for_failover(self) && !episode.is_idle && !self.has_backlog();
        let limit_ms = noticed_ms + u64::from(FAILOVER_AFTER_MS) + APPOINTMENT_MS;
        is_due.then_some((Property::FastFailover, limit_ms))
    }

    fn limit_after(&self, episode: &Episode) -> Option<(Property, u64)> {
        // Plain replication waits for these two, too.
        let mut streams = self.day.connections.iter().filter(|((_, it), _)| *it == Purpose::Wal);
        let keeps_streams = self.day.has_old_kernel && episode.backlog.is_some();
        let awaits_tcp = keeps_streams
            && streams.any(|(_, it)| {
                [&it.to_standby, &it.to_primary]
                    .iter()
                    .any(|it| it.awaits_retransmission(self.now_ms))
            });
        let ends_streams = matches!(episode.kind, Disturbance::SlowLink | Disturbance::Death);
        let property =
            if episode.is_planned() { Property::ChecksFirst } else { Property::PrimaryKept };
        (!(awaits_tcp || (ends_streams && self.has_backlog()))).then_some((property, WAIT_MS_MAX))
    }

    fn has_backlog(&self) -> bool {
        self.servers.iter().any(|it| it.pace.replay_ms > 0)
    }

    pub(crate) fn break_promise(&mut self, property: Property, how: &str) {
        let Some(episode) = &self.day.promise.episode else { return self.violate(property, how) };
        let property = if episode.is_short() { Property::ShortIsHarmless } else { property };
        self.violate(
            property,
            &format!("{how}, with {} servers in {episode:?}", self.servers.len()),
        );
    }
}

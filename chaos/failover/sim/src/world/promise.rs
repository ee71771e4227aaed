//! Checks that the cluster is no worse than plain replication during one disturbance, which an
//! [`Episode`] describes. No server may be stopped or copied without need, a working primary must
//! stay, a dead one must be replaced in time, and commits must continue soon afterwards. An epoch
//! is one choice of a primary.

use pgraft_failover::{Epoch, ServerId};
use pgraft_supervisor::keeper::{Job, StopMode};

use super::World;
use super::connections::Purpose;
use super::disturbance::{Disturbance, Episode, FAILOVER_AFTER_MS};
use crate::outcome::Property;

/// How long commits may wait after a disturbance, and during a planned change.
const WAIT_MS_MAX: u64 = 2_000;
/// The time from the end of `failover_after` to the first commit of the new primary.
const APPOINTMENT_MS: u64 = 1_000;
/// How long a primary may need to notice that its PostgreSQL hangs.
const HANG_MS: u64 = 2_500;
/// How long a primary may need to notice that its disk hangs.
const DISK_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(crate) struct EpisodeWatch {
    /// The watched disturbance. It is `None` between disturbances, and while they overlap.
    episode: Option<Episode>,
    end_ms: u64,
    /// The number of acknowledgements of commits at the last tick.
    acknowledgements: u64,
    /// The time without commits that counts against the cluster.
    waited_ms: u64,
}

impl World {
    pub(crate) fn watch_episode(&mut self, episode: Option<Episode>) {
        let end_ms = self.now_ms + episode.as_ref().map_or(0, |it| it.lasts_ms);
        self.day.episode_watch = EpisodeWatch { episode, end_ms, ..EpisodeWatch::default() };
    }

    /// Checks that the disturbance justifies a job that begins, such as a stop. `promoted_in` is
    /// the epoch in which the server's PostgreSQL became the primary, or `None` on a standby.
    pub(crate) fn check_job_is_needed(
        &mut self,
        id: ServerId,
        job: Job,
        promoted_in: Option<Epoch>,
    ) {
        use Disturbance::{FrozenReceiver, MissingFolder};
        let Some(episode) = &self.day.episode_watch.episode else { return };
        let epoch = self.cluster().map_or(Epoch(0), |it| it.epoch);
        let is_allowed = match (job, promoted_in) {
            // This job empties the data directory for a base backup.
            (Job::ClearFolders(_), _) => false,
            // A short disturbance ends well before a failover is due. `ReadWal` prepares one: a
            // standby replays all its WAL to report the end.
            (Job::Stop(_) | Job::ReadWal, _) if episode.is_short() => false,
            // A patient stop precedes a rewind, which only a change of the primary justifies.
            (Job::Stop(StopMode::Patient), _) => epoch != episode.epoch,
            // This primary has been replaced.
            (Job::Stop(_), Some(own)) if own != epoch => true,
            // A switchover or a restart must shut the primary down cleanly.
            (Job::Stop(how), Some(_)) if episode.is_planned() => how == StopMode::Fast,
            // The disturbed primary may stop if it is stuck and others can replace it.
            (Job::Stop(_), Some(own)) => own == episode.epoch && episode.calls_for_failover(self),
            // A standby may stop only for a defect of its own.
            (Job::Stop(_), None) => {
                matches!(episode.kind, FrozenReceiver | MissingFolder) && episode.hit == [id]
            }
            _ => true,
        };
        if !is_allowed {
            self.violate_in_episode(
                Property::SlowIsNotStuck,
                &format!("server {id} begins {job:?}"),
            );
        }
    }

    /// A primary may end its idle sessions only if it is replaced, or cannot reach its quorum.
    pub(crate) fn check_end_of_sessions(&mut self, id: ServerId) {
        let Some(episode) = &self.day.episode_watch.episode else { return };
        let hides_quorum = match episode.kind {
            Disturbance::Gap => episode.hit.contains(&id) || !episode.spares_a_quorum(self),
            // A primary that was paused itself must not blame the standbys for the silence.
            Disturbance::Pause => !episode.hit.contains(&id) && !episode.spares_a_quorum(self),
            _ => false,
        };
        let is_replaced = self.cluster().is_some_and(|it| it.primary != id);
        if episode.is_short() || !(hides_quorum || is_replaced) {
            self.violate_in_episode(Property::SessionsEnd, &format!("server {id} ends them early"));
        }
    }

    /// Checks in each tick that the primary is not replaced without need, and that commits
    /// continue.
    pub(crate) fn check_service(&mut self, tick_ms: u64) {
        let count = self.acknowledgements();
        let is_open = self.ids().any(|id| self.has_lease(id));
        let EpisodeWatch { episode: Some(episode), end_ms, .. } = &self.day.episode_watch else {
            return;
        };
        let is_replaced = self.cluster().is_some_and(|it| it.epoch != episode.epoch);
        let may_be_replaced = episode.is_planned() || episode.silences_primary(self);
        if is_replaced && (episode.is_short() || !may_be_replaced) {
            return self.violate_in_episode(Property::PrimaryKept, "the primary is given up");
        }
        let is_over = *end_ms <= self.now_ms;
        let limit = if is_over { self.limit_after(episode) } else { self.limit_during(episode) };
        let watch = &mut self.day.episode_watch;
        let has_committed = watch.acknowledgements != count;
        watch.acknowledgements = count;
        let has_just_ended = is_over && self.now_ms < watch.end_ms + tick_ms;
        // The limit after the disturbance counts from its end.
        if has_just_ended || (has_committed && is_open) {
            watch.waited_ms = 0;
            return;
        }
        match limit {
            None => watch.waited_ms = 0,
            Some((_, limit_ms)) if watch.waited_ms < limit_ms => watch.waited_ms += tick_ms,
            Some((property, ms)) => {
                self.violate_in_episode(property, &format!("no commit for {ms} ms"))
            }
        }
    }

    /// How long commits may wait during the disturbance, and the property that sets this limit.
    /// There is a limit only if a failover is due and clients try to commit.
    fn limit_during(&self, episode: &Episode) -> Option<(Property, u64)> {
        let noticed_ms = match episode.kind {
            Disturbance::Hang => HANG_MS,
            Disturbance::Stall => DISK_MS,
            _ => 0,
        };
        // A failover needs the end of the standbys' WAL, which they report only when they have
        // replayed it. So there is no limit while a replay is slow.
        let is_due = episode.calls_for_failover(self) && !episode.is_idle && !self.has_backlog();
        let limit_ms = noticed_ms + u64::from(FAILOVER_AFTER_MS) + APPOINTMENT_MS;
        is_due.then_some((Property::FastFailover, limit_ms))
    }

    /// How long commits may wait after the disturbance, and the property that sets this limit.
    /// There is none while plain replication would wait, too: for TCP's next retransmission on a
    /// stream that has survived, or for a slow replay, which must end before a new stream begins.
    fn limit_after(&self, episode: &Episode) -> Option<(Property, u64)> {
        // Only the connections that carry WAL matter here, not those for heartbeats.
        let mut streams = self.day.connections.iter().filter(|((_, it), _)| *it == Purpose::Wal);
        // On an old kernel, TCP's pauses have no limit. A standby with a backlog (unreplayed WAL)
        // keeps its stream nevertheless, because a new one would begin only after the replay.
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
        let awaits_replay = ends_streams && self.has_backlog();
        if awaits_tcp || awaits_replay { None } else { Some((property, WAIT_MS_MAX)) }
    }

    /// Whether the replay of any server is slowed down right now.
    fn has_backlog(&self) -> bool {
        self.servers.iter().any(|it| it.pace.replay_ms > 0)
    }

    /// Records a violation. During a short disturbance, any harm counts against `ShortIsHarmless`
    /// instead of `property`.
    pub(crate) fn violate_in_episode(&mut self, property: Property, how: &str) {
        let Some(episode) = &self.day.episode_watch.episode else {
            return self.violate(property, how);
        };
        let property = if episode.is_short() { Property::ShortIsHarmless } else { property };
        self.violate(
            property,
            &format!("{how}, with {} servers in {episode:?}", self.servers.len()),
        );
    }
}

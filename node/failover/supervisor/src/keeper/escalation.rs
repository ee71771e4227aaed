//! What a standby does that gets no further, whatever the error is. PostgreSQL repeats its attempt;
//! then it starts again; then it uses the archive; then the server is copied.
//!
//! Only the time counts in which the replay is [starved](super::Fact::LacksWal). Without a primary
//! that has more WAL, PostgreSQL at most starts again.

use pgraft_failover::{Lsn, ServerId};

use super::Keeper;
use super::job::{Job, StartMode, StopMode};
use super::progress::{SEEN_MS, STUCK_MS};

/// How long a replay that has used up its WAL may take to say so, and the same with the archive.
const END_OF_REPLAY_MS: u32 = 3_000;
const ARCHIVE_MS: u32 = 60_000;
/// The time until a restart counts this much more while an error shows that the wait is in vain.
const ERROR_FACTOR: u32 = 3;
/// With the pauses between them, so many starts take about as long as one remedy.
const FAILED_REPLAYS_MAX: u32 = 6;
/// Each limit doubles when its remedy has not helped, up to this number of times.
const DOUBLINGS_MAX: u32 = 4;
/// How long a voter keeps its turn to copy after it has asked for it.
const COPY_TURN_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Escalation {
    /// The furthest replay since the last rewind or copy. To repeat a replay is no progress.
    replayed: Lsn,
    /// Where the replay was last seen, and for how long.
    seen: Lsn,
    stalled_ms: u32,
    starved_until_ms: u64,
    failing_until_ms: u64,
    pub(super) has_restarted: bool,
    /// The copies since the standby last got on, and the starts since a replay last ended.
    copies: u32,
    starts: u32,
    /// How often in a row PostgreSQL has ended in its replay.
    failed_replays: u32,
    /// Whether a start has followed the preparation of the copy, which creates missing folders.
    has_had_last_start: bool,
    /// On the primary: the voter that copies it, and the end of that turn.
    copier: Option<(ServerId, u64)>,
}

impl Escalation {
    pub(super) fn on_starved(&mut self, now_ms: u64) {
        self.starved_until_ms = now_ms + SEEN_MS;
    }

    pub(super) fn on_error(&mut self, now_ms: u64) {
        self.failing_until_ms = now_ms + SEEN_MS;
    }

    pub(super) fn on_failed_replay(&mut self) {
        self.has_had_last_start &= self.failed_replays > 0;
        self.failed_replays += 1;
    }

    /// The archive would have the same record, so a replay that fails needs the last remedy.
    pub(super) fn is_copy_due(&self) -> bool {
        self.failed_replays >= FAILED_REPLAYS_MAX << (self.copies / 2).min(DOUBLINGS_MAX)
    }

    /// Called when a copy is prepared. Returns whether PostgreSQL first starts once more.
    pub(super) fn take_last_start(&mut self) -> bool {
        self.is_copy_due() && !std::mem::replace(&mut self.has_had_last_start, true)
    }

    /// Begins to count anew, for the same remedy.
    fn wait_again(&mut self) {
        (self.stalled_ms, self.starved_until_ms) = (0, 0);
    }

    pub(super) fn on_end_of_replay(&mut self, lsn: Lsn) {
        (self.starts, self.failed_replays, self.replayed) = (0, 0, self.replayed.max(lsn));
    }

    /// Old files that return have had their start.
    pub(super) fn on_other_files(&mut self, are_old: bool) {
        self.copies += u32::from(std::mem::take(&mut self.failed_replays) > 0);
        (self.replayed, self.has_restarted) = (Lsn::INVALID, are_old);
    }
}

impl Keeper {
    pub(super) fn note_replay(&mut self, lsn: Lsn) {
        if std::mem::replace(&mut self.escalation.seen, lsn) != lsn {
            self.run.unended_ms = 0;
            self.escalation.wait_again();
        }
        if lsn > self.escalation.replayed && self.followed_primary().is_some() {
            self.escalation = Escalation { replayed: lsn, seen: lsn, ..Escalation::default() };
            self.attempts.after_progress();
            self.on_advance();
        }
    }

    /// `is_withheld` says that the primary keeps its last WAL from this server.
    pub(super) fn check_replay_progress(&mut self, ms: u32, is_withheld: bool) {
        let is_stuck = self.now_ms < self.escalation.starved_until_ms && !self.is_only_slow();
        if !is_stuck || self.is_shutting_down() || self.is_leaving() {
            return;
        }
        // If the fault is the primary's, it must get the time to step back before any copy begins.
        let is_restart_next = !self.escalation.has_restarted || self.followed_primary().is_none();
        let ms = if is_restart_next && self.now_ms < self.escalation.failing_until_ms {
            ms * ERROR_FACTOR
        } else {
            ms
        };
        let is_behind = self.primary_end().is_some_and(|end| end.lsn > self.escalation.seen);
        match self.jobs.current() {
            Some(Job::ReadWal) => self.await_end_of_replay(ms),
            None if is_behind && !is_withheld && self.followed_primary().is_some() => {
                self.climb(ms)
            }
            _ => {}
        }
    }

    /// Nothing reaches the data directory while the gate is closed, so the run goes on.
    fn await_end_of_replay(&mut self, ms: u32) {
        let limit_ms = if self.run.restores { ARCHIVE_MS } else { END_OF_REPLAY_MS };
        self.run.unended_ms += ms;
        if self.run.unended_ms > limit_ms << self.escalation.starts.min(DOUBLINGS_MAX) {
            self.warn("PostgreSQL must start again, because it asks the gate for no more WAL");
            (self.run.unended_ms, self.escalation.starts) = (0, self.escalation.starts + 1);
            self.escalation.wait_again();
            self.jobs.stop(StopMode::Immediate);
            self.jobs.replace(Some(Job::Configure(StartMode::Standby)));
        }
    }

    fn climb(&mut self, ms: u32) {
        self.escalation.stalled_ms += ms;
        if self.escalation.stalled_ms <= STUCK_MS << (self.escalation.copies / 2).min(DOUBLINGS_MAX)
        {
            return;
        }
        self.escalation.wait_again();
        if std::mem::replace(&mut self.escalation.has_restarted, true) {
            return self.jobs.replace(Some(Job::FindArchive));
        }
        self.warn("this standby gets no further in the primary's WAL; PostgreSQL starts again");
        self.start_again(StopMode::Fast);
    }

    /// Chooses one of the last two remedies. A start that finds no WAL needs them, too.
    pub(super) fn on_lack_of_wal(&mut self, has_archive: bool) -> Option<Job> {
        if has_archive && self.attempts.try_archive() {
            return Some(self.start_again(StopMode::Fast));
        }
        let primary = self.followed_primary()?;
        self.warn("this standby gets no further in the primary's WAL, and needs a copy");
        self.escalation.copies += 1;
        Some(self.begin_copy(primary, true))
    }

    /// Called when a start has failed.
    pub(super) fn copy_if_replay_fails(&mut self) {
        let primary = self.cluster.as_ref().map(|it| it.primary).filter(|it| Some(*it) != self.id);
        let is_due = self.escalation.is_copy_due()
            && self.primary_end().is_some()
            && self.delay_ms().is_none()
            && !(self.is_leaving() || self.is_in_other_era());
        if let Some(primary) = primary.filter(|_| is_due) {
            self.warn(match self.escalation.has_had_last_start {
                true => "the replay of this standby fails again and again, so it needs a copy",
                false => "the replay fails; creating any folder that a tablespace lacks",
            });
            self.jobs.next = Some(self.begin_copy(primary, false));
        }
    }

    /// A fault of the primary must not take all voters away at once.
    pub(super) fn grant_copy(&mut self, to: ServerId) -> Result<(), String> {
        match self.escalation.copier.filter(|(id, until_ms)| *id != to && self.now_ms < *until_ms) {
            _ if !self.is_voter(to) => {}
            Some((other, _)) => return Err(format!("{} is copied first", self.name_of(other))),
            None if let Some(why) = self.why_needed(to) => return Err(why),
            None => self.escalation.copier = Some((to, self.now_ms + COPY_TURN_MS)),
        }
        Ok(())
    }
}

//! Escalates the remedies for a standby whose replay gets no further, whatever the error is:
//!
//! 1. PostgreSQL repeats its attempt by itself.
//! 2. PostgreSQL is restarted.
//! 3. PostgreSQL is restarted with `restore_command`, to fetch WAL from the archive.
//! 4. The data directory is replaced by a *copy*: a new base backup of the primary.
//!
//! Only the time in which the replay [lacks WAL](super::PostgresEvent::LacksWal) counts. Without a
//! primary that has more WAL, PostgreSQL is at most restarted. On the primary, this file lets one
//! voter (synchronous standby) take such a copy at a time.

use pgraft_failover::{Lsn, ServerId};

use super::Keeper;
use super::job::{Job, StartMode, StopMode};
use super::progress::{OBSERVATION_VALID_MS, STUCK_MS};
use super::resync::IfCopyCannotBegin;

/// How long PostgreSQL may take to ask for more WAL after it has replayed all that it has.
const END_OF_REPLAY_MS: u32 = 3_000;
/// The same limit while PostgreSQL runs with `restore_command`.
const END_OF_ARCHIVE_REPLAY_MS: u32 = 60_000;
/// While streaming fails with an error, the restart comes this many times sooner.
const ERROR_FACTOR: u32 = 3;
/// A copy is due after this many failed replays, which take about as long as one remedy.
const FAILED_REPLAYS_MAX: u32 = 6;
/// Each limit doubles when its remedy has not helped, up to this number of times.
const DOUBLINGS_MAX: u32 = 4;
/// How long a voter keeps its turn to copy after it has asked for it.
const COPY_TURN_MS: u64 = 10_000;

/// The primary's permission for one voter to copy it.
#[derive(Clone, Copy, Debug)]
struct CopyPermit {
    voter: ServerId,
    until_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Escalation {
    /// The furthest replay since the last rewind or copy. To repeat a replay is no progress.
    furthest_lsn: Lsn,
    /// The LSN at which the replay was last seen.
    last_lsn: Lsn,
    /// How long the replay has been stuck there since the last remedy.
    stalled_ms: u32,
    /// When the last report that the replay lacks WAL expires.
    lacks_wal_until_ms: u64,
    /// When the last report of a streaming error expires.
    failing_until_ms: u64,
    /// Whether a restart has been tried since the replay last advanced.
    pub(super) has_restarted: bool,
    /// The number of copies since the replay last advanced.
    copies: u32,
    /// The number of restarts since a replay last reached its end.
    restarts: u32,
    /// How often in a row PostgreSQL has ended in its replay.
    failed_replays: u32,
    /// Whether [`Self::take_last_start`] has granted its one start.
    has_had_last_start: bool,
    /// On the primary: the voter that may copy it now.
    copy_permit: Option<CopyPermit>,
}

impl Escalation {
    pub(super) fn on_replay_lacks_wal(&mut self, now_ms: u64) {
        self.lacks_wal_until_ms = now_ms + OBSERVATION_VALID_MS;
    }

    pub(super) fn on_stream_error(&mut self, now_ms: u64) {
        self.failing_until_ms = now_ms + OBSERVATION_VALID_MS;
    }

    pub(super) fn on_failed_replay(&mut self) {
        // Each new series of failures gets its own last start.
        if self.failed_replays == 0 {
            self.has_had_last_start = false;
        }
        self.failed_replays += 1;
    }

    /// Whether PostgreSQL has exited in its replay so often that only a copy can help. The archive
    /// is not tried, because it would have the same record.
    pub(super) fn is_copy_due(&self) -> bool {
        self.failed_replays >= FAILED_REPLAYS_MAX << self.doublings()
    }

    /// How often the limits are doubled: once for every two copies that have not helped.
    /// Copies alternate between the operator's command and a base backup, so two try both ways.
    fn doublings(&self) -> u32 {
        (self.copies / 2).min(DOUBLINGS_MAX)
    }

    /// Returns whether PostgreSQL starts once more before a prepared copy begins. The preparation
    /// creates missing folders of tablespaces, which may already repair the replay.
    pub(super) fn take_last_start(&mut self) -> bool {
        if !self.is_copy_due() || self.has_had_last_start {
            return false;
        }
        self.has_had_last_start = true;
        true
    }

    /// Begins to count anew, for the same remedy.
    fn reset_stall_timer(&mut self) {
        self.stalled_ms = 0;
        self.lacks_wal_until_ms = 0;
    }

    pub(super) fn on_end_of_replay(&mut self, lsn: Lsn) {
        self.restarts = 0;
        self.failed_replays = 0;
        self.furthest_lsn = self.furthest_lsn.max(lsn);
    }

    /// Called when a rewind or a copy has changed the data directory.
    pub(super) fn on_files_replaced(&mut self) {
        // A copy for a stalled replay is counted when it begins; one for failed replays, here.
        if self.failed_replays > 0 {
            self.copies += 1;
        }
        self.failed_replays = 0;
        self.furthest_lsn = Lsn::INVALID;
        self.has_restarted = false;
    }

    /// Called when the old files are back after a failed copy. They need no second restart.
    pub(super) fn on_old_files_restored(&mut self) {
        self.on_files_replaced();
        self.has_restarted = true;
    }
}

impl Keeper {
    /// Records where the replay stands. Real progress resets the escalation.
    pub(super) fn note_replay(&mut self, lsn: Lsn) {
        if self.escalation.last_lsn != lsn {
            self.escalation.last_lsn = lsn;
            self.run.end_of_replay_wait_ms = 0;
            self.escalation.reset_stall_timer();
        }
        if lsn > self.escalation.furthest_lsn && self.followed_primary().is_some() {
            self.escalation =
                Escalation { furthest_lsn: lsn, last_lsn: lsn, ..Escalation::default() };
            self.attempts.after_progress();
            self.on_advance();
        }
    }

    /// Called at each tick. `is_withheld` says that the primary does not send its last WAL at the
    /// moment, so that the standby is not at fault.
    pub(super) fn check_replay_progress(&mut self, elapsed_ms: u32, is_withheld: bool) {
        // A server is only slow if it advances or waits for its disk. No remedy helps then.
        let is_stuck = self.now_ms < self.escalation.lacks_wal_until_ms && !self.is_only_slow();
        if !is_stuck || self.is_shutting_down() || self.is_leaving_cluster() {
            return;
        }
        // Only a restart is hastened. A faulty primary must get the time to resign before a copy.
        let is_restart_next = !self.escalation.has_restarted || self.followed_primary().is_none();
        let elapsed_ms = if is_restart_next && self.now_ms < self.escalation.failing_until_ms {
            elapsed_ms * ERROR_FACTOR
        } else {
            elapsed_ms
        };
        let is_behind =
            self.live_primary_wal_end().is_some_and(|end| end.lsn > self.escalation.last_lsn);
        match self.jobs.current() {
            // This job replays all local WAL to find its end. A streaming standby has no job.
            Some(Job::ReadWal) => self.await_end_of_replay(elapsed_ms),
            None if is_behind && !is_withheld && self.followed_primary().is_some() => {
                self.escalate_if_due(elapsed_ms)
            }
            _ => {}
        }
    }

    /// Restarts PostgreSQL if [`Job::ReadWal`] does not end. The gate (replication proxy) is closed
    /// and lets no WAL in, so the failover protocol need not know of this restart.
    fn await_end_of_replay(&mut self, elapsed_ms: u32) {
        let limit_ms =
            if self.run.uses_archive { END_OF_ARCHIVE_REPLAY_MS } else { END_OF_REPLAY_MS };
        self.run.end_of_replay_wait_ms += elapsed_ms;
        if self.run.end_of_replay_wait_ms > limit_ms << self.escalation.restarts.min(DOUBLINGS_MAX)
        {
            self.log_warning(
                "PostgreSQL must start again, because it asks the gate for no more WAL",
            );
            self.run.end_of_replay_wait_ms = 0;
            self.escalation.restarts += 1;
            self.escalation.reset_stall_timer();
            self.jobs.stop(StopMode::Immediate);
            self.jobs.replace(Some(Job::Configure(StartMode::Standby)));
        }
    }

    /// Counts the time without progress, and begins the next remedy when the limit has passed.
    fn escalate_if_due(&mut self, elapsed_ms: u32) {
        self.escalation.stalled_ms += elapsed_ms;
        if self.escalation.stalled_ms <= STUCK_MS << self.escalation.doublings() {
            return;
        }
        self.escalation.reset_stall_timer();
        if self.escalation.has_restarted {
            // Remedies 3 and 4: the result of this job goes to `choose_archive_or_copy`.
            return self.jobs.replace(Some(Job::FindArchive));
        }
        self.escalation.has_restarted = true;
        self.log_warning(
            "this standby gets no further in the primary's WAL; PostgreSQL starts again",
        );
        self.start_again(StopMode::Fast);
    }

    /// Chooses between the archive and a copy, also for a start that finds no WAL. Returns `None`
    /// if a copy is needed, but this server follows no primary.
    pub(super) fn choose_archive_or_copy(&mut self, has_archive: bool) -> Option<Job> {
        if has_archive && self.attempts.try_archive() {
            return Some(self.start_again(StopMode::Fast));
        }
        let primary = self.followed_primary()?;
        self.log_warning("this standby gets no further in the primary's WAL, and needs a copy");
        self.escalation.copies += 1;
        Some(self.begin_copy(primary, IfCopyCannotBegin::KeepRunning))
    }

    /// Called when PostgreSQL has exited. Begins a copy if the replay has failed too often.
    pub(super) fn copy_if_replay_fails(&mut self) {
        let primary = self.cluster.as_ref().map(|it| it.primary).filter(|it| Some(*it) != self.id);
        // A copy needs a live primary with the same database (era). A delayed standby is never
        // copied automatically.
        let is_due = self.escalation.is_copy_due()
            && self.live_primary_wal_end().is_some()
            && self.delay_ms().is_none()
            && !(self.is_leaving_cluster() || self.is_in_other_era());
        if is_due && let Some(primary) = primary {
            self.log_warning(match self.escalation.has_had_last_start {
                true => "the replay of this standby fails again and again, so it needs a copy",
                false => "the replay fails; creating any folder that a tablespace lacks",
            });
            self.jobs.next = Some(self.begin_copy(primary, IfCopyCannotBegin::Restart));
        }
    }

    /// On the primary: lets a standby copy it, or returns why the standby must wait. A fault of the
    /// primary must not make all voters give up their data at once.
    pub(super) fn grant_copy(&mut self, to: ServerId) -> Result<(), String> {
        if !self.is_voter(to) {
            return Ok(());
        }
        if let Some(CopyPermit { voter, until_ms }) = self.escalation.copy_permit
            && voter != to
            && self.now_ms < until_ms
        {
            return Err(format!("{} is copied first", self.name_of(voter)));
        }
        // It also waits if commits would stop without it.
        if let Some(why) = self.why_needed(to) {
            return Err(why);
        }
        self.escalation.copy_permit =
            Some(CopyPermit { voter: to, until_ms: self.now_ms + COPY_TURN_MS });
        Ok(())
    }
}

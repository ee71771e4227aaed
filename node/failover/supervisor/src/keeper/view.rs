//! The read-only accessors of the *keeper*, which makes one server's decisions. The driver, which
//! does the I/O, reads them. All answers are for the time of the keeper's last step.
//!
//! - The *machine* is the failover state machine, which the servers' Raft *nodes* replicate. It
//!   *appoints* one primary for each *epoch*. The *voters* are the servers that count for commits.
//! - The *gate* is the server's replication proxy. It *leads* on the primary, *follows* on a
//!   standby, or is closed. A *pulse* is a heartbeat of the primary.
//! - A *run* is the time in which one start of PostgreSQL takes part in the cluster. Its
//!   *supervisor* implements the failover protocol.
//! - A *job* is slow work that the driver does for the keeper, such as a rewind.

use pgraft_failover::{Cluster, Epoch, Lsn, Position, ServerId, SettingsState, Timeline};

use super::events::ServingPrimary;
use super::job::Job;
use super::persistent_state::PersistentState;
use super::resync::IfCopyCannotBegin;
use super::{Keeper, Timestamped, saturating_u32};
use crate::directory::DirectoryVerdict;
use crate::health::{HealthProblems, Probe};
use crate::interface::{Contents, Gate};
use crate::phase::Phase;
use crate::pool::Pool;
use crate::rollout::{Rollout, RolloutAction};
use crate::supervisor::Supervisor;
use crate::wal::WalHistory;

/// How long a reported obstacle to a promotion is valid. It must expire, because a standby may stop
/// taking the connections on which a new check would find the obstacle removed.
const OBSTACLE_MS: u64 = 15_000;

impl Keeper {
    /// The id of the node, once it is known.
    pub fn id(&self) -> Option<ServerId> {
        self.id
    }

    /// Whether the node's files lack something that it has confirmed, so that it must join Raft as
    /// a new member.
    pub fn is_excluded(&self) -> bool {
        self.is_excluded
    }

    /// The index of the log at which the machine was read.
    pub fn raft_index(&self) -> u64 {
        self.raft_index
    }

    /// The state of the machine.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }

    /// The cluster's PostgreSQL settings in the machine, with any task to test them or to restart.
    pub fn settings_state(&self) -> &SettingsState {
        &self.settings
    }

    /// Whether the machine has version 1.0, which stores no settings.
    pub fn is_old_machine(&self) -> bool {
        self.is_old_machine
    }

    /// The present epoch; 0 before the cluster is founded.
    pub fn epoch(&self) -> Epoch {
        self.cluster.as_ref().map_or(Epoch(0), |cluster| cluster.epoch)
    }

    /// How long a standby waits for a silent primary.
    pub fn failover_after_ms(&self) -> u32 {
        self.cluster.as_ref().map_or(self.setup.failover_after_ms, |it| it.failover_after_ms)
    }

    /// The name of a server, for messages.
    pub fn name_of(&self, id: ServerId) -> String {
        let member = self.cluster.as_ref().and_then(|cluster| cluster.members.get(&id));
        member.map_or_else(|| format!("server {id}"), |member| member.name.clone())
    }

    /// Whether a server counts for commits.
    pub fn is_voter(&self, id: ServerId) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.rule.voters.contains(&id))
    }

    /// What the server does.
    pub fn phase(&self) -> Phase {
        // `pgraft failover release` gives the data directory back to the operator. It is complete
        // only when its last job has removed pgraft's files.
        let is_releasing =
            self.final_phase == Some(Phase::Released) && self.jobs.current().is_some();
        if self.is_stopping() || is_releasing {
            return Phase::Stopping;
        }
        if let Some(final_phase) = self.final_phase {
            return final_phase;
        }
        match self.gate() {
            Gate::Lead { .. } => Phase::Primary,
            // It has given the primary up, but cannot report the end of its WAL yet.
            Gate::Follow { .. } if self.waits_to_leave() => Phase::Waiting,
            Gate::Follow { .. } => Phase::Standby,
            Gate::Closed => {
                if let Some(rewinding_or_copying) = self.resync.kind
                    && self.run.supervisor.is_none()
                {
                    rewinding_or_copying
                } else if self.runs_as_delayed_standby() {
                    Phase::Standby
                } else if self.run.is_appointed {
                    Phase::Promoting
                } else {
                    Phase::Waiting
                }
            }
        }
    }

    /// `Abandoned` or `Released`, if the server has left the cluster.
    pub fn final_phase(&self) -> Option<Phase> {
        self.final_phase
    }

    /// The job that runs, unless it is canceled.
    pub fn running_job(&self) -> Option<Job> {
        self.jobs.running().map(|(job, _)| job)
    }

    /// Whether the base backup that is being prepared must wait while another voter takes one.
    pub fn needs_turn_to_copy(&self) -> bool {
        // The turn is requested before the copy begins. A standby that streams on after a refusal
        // can afford to wait.
        let keeps_running = self.resync.if_copy_cannot_begin == IfCopyCannotBegin::KeepRunning;
        let streams_while_waiting = keeps_running && self.followed_primary().is_some();
        let replay_keeps_failing = self.escalation.is_copy_due();
        streams_while_waiting || replay_keeps_failing
    }

    /// Whether PostgreSQL is being stopped.
    pub fn is_stopping(&self) -> bool {
        self.jobs.stop.is_some() || self.run.gate_closes_at_ms.is_some()
    }

    /// The latest persistent state. It may not be on disk yet.
    pub fn persistent_state(&self) -> PersistentState {
        self.persistent.latest
    }

    /// Whether a condition holds for each persistent state that a crash could leave.
    pub fn has_stored(&self, holds: impl Fn(&PersistentState) -> bool) -> bool {
        self.persistent.is_on_disk(holds)
    }

    /// Whether the data directory or its WAL was missing at the start of this run.
    pub fn was_pgdata_missing(&self) -> bool {
        self.run.verdict == Some(DirectoryVerdict::Missing)
    }

    /// What the data directory is known to contain, which decides the server's part in a failover:
    /// - `Complete`: all commits that it has confirmed. It counts, and can be promoted.
    /// - `Rewound`: it counts with the position that it once had, but cannot be promoted.
    /// - `Blank`: it may lack any commit, and does not count.
    pub fn contents(&self) -> Contents {
        let stored = self.persistent.latest.contents;
        if !self.was_pgdata_missing() {
            return stored;
        }
        let is_only_wal_missing = self.run.system_id.is_some();
        if is_only_wal_missing && self.knows_flush_lsn {
            // This turns `Complete` into `Rewound`, if the position is known.
            stored.given_up(self.exact_flush_position())
        } else {
            Contents::Blank
        }
    }

    /// The supervisor, during a run.
    pub fn supervisor(&self) -> Option<&Supervisor> {
        self.run.supervisor.as_ref()
    }

    /// Whether a run has begun, with a supervisor or as a delayed standby.
    pub fn has_active_run(&self) -> bool {
        self.run.supervisor.is_some() || self.run.is_delayed
    }

    /// Which replication may pass.
    pub fn gate(&self) -> Gate {
        self.run.effects.gate
    }

    /// Whether the gate is that of a primary.
    pub fn gate_leads(&self) -> bool {
        matches!(self.gate(), Gate::Lead { .. })
    }

    /// The primary from which the gate lets WAL in.
    pub fn followed_primary(&self) -> Option<ServerId> {
        if let Gate::Follow { primary, .. } = self.gate() { Some(primary) } else { None }
    }

    /// Whether this primary can acknowledge commits. It needs a lease from a quorum, and PostgreSQL
    /// must get the standbys' confirmations from the gate. It must not be stopping, or refusing
    /// clients because it has a defect and is about to hand over to an intact server.
    pub fn takes_commits(&self) -> bool {
        self.run.effects.lease_ms > 0
            && self.run.receives_confirmations
            && !self.is_stopping()
            && !self.passes_appointment_on()
    }

    /// The port of this server, if it takes new transactions as the primary.
    pub fn serving_port(&self) -> Option<u16> {
        (self.takes_commits() && !self.is_draining()).then_some(self.run.port)
    }

    /// The last primary that took new transactions.
    pub fn last_serving_primary(&self) -> Option<ServingPrimary> {
        self.last_serving.map(|it| it.value)
    }

    /// The time since this server was last appointed.
    pub fn tenure_ms(&self) -> u64 {
        self.now_ms - self.tenure.since_ms
    }

    /// Whether this primary holds new transactions back, because it is about to stop.
    pub fn is_draining(&self) -> bool {
        self.supervisor().is_some_and(Supervisor::is_draining)
    }

    /// On the primary: whether a standby answers, and has nearly all WAL.
    pub fn is_nearly_caught_up(&self, id: ServerId) -> bool {
        self.supervisor().is_some_and(|supervisor| supervisor.is_nearly_caught_up(id))
    }

    /// On a primary that stops: whether its shutdown waits until this standby has all WAL. A
    /// switchover does not wait for an asynchronous standby, which gets the rest from the
    /// successor.
    pub fn shutdown_awaits(&self, id: ServerId) -> bool {
        let is_async = self.cluster.as_ref().is_some_and(|cluster| cluster.is_async_standby(id));
        self.is_nearly_caught_up(id) && !(is_async && self.is_draining())
    }

    /// Whether a server is an asynchronous standby at another site than the primary.
    pub fn is_remote_standby(&self, id: ServerId) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.is_remote_standby(id))
    }

    /// How long ago the primary's WAL went beyond this position, as far as this process has seen.
    pub fn lag_ms(&self, lsn: Lsn) -> u64 {
        self.lag_tracker.age_ms(lsn, self.now_ms)
    }

    /// The time since the last pulse.
    pub fn primary_silence_ms(&self) -> Option<u64> {
        self.last_pulse.map(|it| self.now_ms - it.at_ms)
    }

    /// On the primary: how far enough voters have flushed its WAL.
    pub fn commit_lsn(&self) -> Lsn {
        self.supervisor().map_or(Lsn::INVALID, Supervisor::commit_lsn)
    }

    /// How long a standby may still serve fresh reads, which see every acknowledged commit, under
    /// a lease from this server.
    pub fn read_lease_ms(&self) -> u32 {
        saturating_u32(self.read_lease_until_ms.saturating_sub(self.now_ms))
    }

    /// The WAL when it was last read with a closed gate.
    pub fn wal(&self) -> &WalHistory {
        &self.run.wal
    }

    /// The timeline on which this server leads or has last followed, with the history that the
    /// primary had at its promotion. No later damage to a file changes it.
    pub fn timeline_history(&self) -> Option<(Timeline, &[Position])> {
        let timeline = self.run.flushed.timeline;
        if self.gate_leads() {
            // This was read before the promotion, and so lacks the present timeline.
            let WalHistory(ancestor_ends) = &self.run.wal;
            return Some((timeline, ancestor_ends.as_slice()));
        }
        let WalHistory(ends_in_last_pulse) = &self.primary_wal.history;
        let (primary_end, ancestor_ends) = ends_in_last_pulse.split_last()?;
        // After a failover, the pulse can describe a timeline that this server has not reached.
        let pulse_describes_timeline = primary_end.timeline == timeline;
        let has_answered_its_primary = self.run.followed_timeline == timeline;
        (pulse_describes_timeline && has_answered_its_primary).then_some((timeline, ancestor_ends))
    }

    /// The end of the flushed WAL, or the default if it is not known.
    pub fn flushed(&self) -> Position {
        self.run.flushed
    }

    /// On a standby: the end of the replayed WAL.
    pub fn replayed(&self) -> Lsn {
        self.run.replayed
    }

    /// Whether this standby has caught up with a primary that it still follows. Its `contents` must
    /// be on disk, so that other servers may rely on them.
    pub fn has_caught_up(&self) -> bool {
        let has_given_primary_up = self.waits_to_leave();
        self.run.caught_up && !has_given_primary_up && self.persistent.has_stored_contents()
    }

    /// The end of the primary's WAL in its last pulse.
    pub fn wal_end_in_last_pulse(&self) -> Option<Position> {
        self.last_pulse.map(|it| it.value)
    }

    /// The end of the primary's WAL, or `None` if no pulse has come for `failover_after`.
    pub fn live_primary_wal_end(&self) -> Option<Position> {
        let Timestamped { value: end, at_ms } = self.last_pulse?;
        (self.now_ms < at_ms + u64::from(self.failover_after_ms())).then_some(end)
    }

    /// Another server that takes commits in this epoch with this server's database, and its WAL.
    pub fn other_serving_primary(&self, epoch: Epoch) -> Option<(ServerId, WalHistory)> {
        let serving = self
            .last_serving_primary()
            .filter(|it| it.at.epoch == epoch && Some(it.primary) != self.id)?;
        let is_heard = self.primary_wal.epoch == epoch
            && self.epoch() == epoch
            && self.live_primary_wal_end().is_some();
        let has_same_database = !self.is_in_other_era();
        (is_heard && has_same_database).then(|| (serving.primary, self.primary_wal.history.clone()))
    }

    /// What keeps this server from working.
    pub fn health_problems(&self) -> HealthProblems {
        self.health.problems(self.failover_after_ms(), self.promotion_obstacle().is_some())
    }

    /// Why this server could not work as the primary.
    pub fn promotion_obstacle(&self) -> Option<&str> {
        let Timestamped { value: why, at_ms } = self.obstacle.as_ref()?;
        (self.now_ms < at_ms + OBSTACLE_MS).then_some(why)
    }

    /// A message that names the part of this server that fails its health check.
    pub fn failed_probe(&self) -> Option<&'static str> {
        let failed = self.health.failure(self.failover_after_ms()).map(|probe| match probe {
            Probe::WalDisk => "the disk of the WAL does not answer",
            Probe::DataDisks => "a disk of the tables takes no writes",
            Probe::Fork => "PostgreSQL cannot start a process",
            Probe::Postmaster => "PostgreSQL does not answer",
            Probe::WalSender => "the WAL sender that releases the commits does not answer",
        });
        let stall = "its disk or its postmaster does not answer, and no server can replace it";
        failed.or(self.has_stalled_for_long().then_some(stall))
    }

    /// The messages of the failures that are not resolved yet.
    pub fn failures(&self) -> impl Iterator<Item = &str> {
        self.failures.texts(self.now_ms)
    }

    /// Whether PostgreSQL runs with its `restore_command`.
    pub fn uses_archive(&self) -> bool {
        self.run.uses_archive
    }

    /// Whether no run is active, and something has failed since PostgreSQL last completed a start.
    pub fn has_failed_to_start(&self) -> bool {
        self.failures.since_start > 0 && !self.has_active_run()
    }

    /// How many jobs and runs have failed in this process.
    pub fn failure_count(&self) -> u64 {
        self.failures.count
    }

    /// The message of the last failure of a job or a run.
    pub fn last_failure(&self) -> &str {
        &self.failures.last
    }

    /// Whether the connection pooler is paused, or is to be paused or resumed.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// The state of the cluster's settings on this server.
    pub fn rollout(&self) -> &Rollout {
        &self.rollout
    }

    /// What the driver must do next to apply the cluster's settings.
    pub fn next_settings_action(&self) -> Option<RolloutAction> {
        let works = self.phase().is_steady() && self.has_active_run();
        if !works {
            return None;
        }
        self.rollout.next_action(&self.settings, self.id?, self.gate_leads())
    }
}

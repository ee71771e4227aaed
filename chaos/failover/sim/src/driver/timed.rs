//! Simulates PostgreSQL on a busy day (a run in which replay, disks and links take time), and the
//! periodic checks with which `pgraft run` watches it. From their results, the keeper (the
//! decisions of one server, without I/O) must tell a slow server from a stuck one.
//!
//! A server's `pace` has its present speeds and its replay LSN. An LSN counts records. Pulses are
//! the primary's heartbeats. The gate is the replication proxy: it *leads* on a primary, and is
//! closed while the server is neither a primary nor follows one.

use pgraft_failover::{Epoch, Lsn};
use pgraft_supervisor::keeper::{Event, Job, Observation, PostgresEvent, StopMode};
use pgraft_supervisor::{Gate, PROBE_MS, Probe};

use super::Driver;
use super::follow::Receiver;
use super::jobs::STUCK_MS;
use crate::injection::Request;
use crate::planted_bug::PlantedBug;
use crate::world::World;
use crate::world::pace::STALLED;

/// The records that an undisturbed replay applies in one tick.
const REPLAY_RECORDS: u64 = 8;
/// How often the job `ReadWal`, which awaits the replay of the local WAL after a start, polls.
const REPLAY_POLL_MS: u64 = 200;
/// How often a standby looks for unreplayed WAL while its primary is silent.
const BACKLOG_POLL_MS: u64 = 20;
pub(super) const SECOND_MS: u64 = 1_000;
/// A fast shutdown that waits for a frozen WAL receiver becomes an immediate one after this time.
const FAST_STOP_MS: u64 = 60_000;
/// An immediate shutdown sends SIGKILL after this time.
const SIGKILL_MS: u64 = 5_000;

/// The state of a running PostgreSQL. It is reset when the process ends.
#[derive(Default)]
pub(super) struct TimedPostgres {
    pub(super) receiver: Receiver,
    /// The epoch in which it was promoted.
    pub(super) promoted_in: Option<Epoch>,
    /// Since when a commit waits for the disk.
    pub(super) commit_ms: Option<u64>,
    /// Since when the health probe waits for the disk.
    probe_since_ms: Option<u64>,
    /// Since when the replay works on its present record.
    record_since_ms: u64,
    /// How long this primary has kept its idle sessions while another one was open.
    pub(super) overlap_ms: u64,
    /// The replay LSN at the last periodic check.
    lsn_at_check: Lsn,
    /// The replay LSN at the last poll of the job `ReadWal`.
    lsn_at_poll: Lsn,
    /// Whether a connection has failed since the last periodic check, which explains a lack of WAL.
    pub(super) has_failed_to_connect: bool,
}

impl Driver {
    pub(super) fn tick_busy_day(&mut self, world: &mut World) {
        self.hear_pulses(world);
        if self.postgres.is_some() && !world.server(self.id).postgres_hangs {
            if self.timed.promoted_in.is_some() {
                self.serve_clients(world);
                world.server_mut(self.id).pace.replayed = world.data(self.id).end().lsn;
            } else {
                self.run_receiver(world);
                self.replay(world);
                let server = world.server_mut(self.id);
                // `server.replayed` repeats the replay LSN for the checks of fresh reads (reads on
                // a standby that show all acknowledged commits). It is `None` if those are off.
                let has_fresh_reads = server.replayed.is_some();
                if has_fresh_reads {
                    server.replayed = Some(server.pace.replayed);
                }
            }
        }
        self.serve_standbys(world);
        self.watch_sessions(world);
        if self.postgres.is_some() {
            self.probe_disk(world);
            if self.is_every(SECOND_MS) {
                self.check_traffic(world);
                self.check_shutdown(world);
            }
            if !world.server(self.id).postgres_hangs {
                self.probe_postgres(world);
                self.check_replay(world);
                self.watch_silence(world);
            }
        }
        if self.is_every(SECOND_MS) && self.has_hanging_write() {
            self.handle(world, Event::Observed(Observation::WorkHangs("a write hangs".to_owned())));
        }
    }

    fn has_hanging_write(&self) -> bool {
        let hangs = |since_ms: u64| since_ms + STUCK_MS < self.now_ms;
        // On a busy day, a write begins to wait for the disk at its `due_ms`.
        self.timed.probe_since_ms.is_some_and(hangs)
            || self.state_write.iter().any(|write| hangs(write.due_ms))
    }

    /// True once in `ms` milliseconds. Each server has another offset, so they do not act together.
    /// The clock advances in ticks of 10 ms, so `ms` and the offset must be multiples of 10.
    pub(super) fn is_every(&self, ms: u64) -> bool {
        (self.now_ms + self.id * 370).is_multiple_of(ms)
    }

    fn replay(&mut self, world: &mut World) {
        let pace = world.pace(self.id);
        let end = world.data(self.id).end().lsn;
        if pace.replayed == end || pace.sync_ms == STALLED || self.keeper.is_stopping() {
            self.timed.record_since_ms = self.now_ms;
        } else if self.timed.record_since_ms + pace.replay_ms <= self.now_ms {
            let next = end.min(pace.replayed + if pace.replay_ms > 0 { 1 } else { REPLAY_RECORDS });
            // The record creates a tablespace whose folder is missing, so PostgreSQL crashes. The
            // replay is blamed only after a start has failed, too.
            if pace.lacks_folder_at.is_some_and(|lsn| lsn <= next) {
                if self.keeper.has_failed_to_start() {
                    self.on_postgres_event(world, PostgresEvent::ReplayFailed);
                }
                return self.on_request(world, Request::CrashOfPostgres);
            }
            world.server_mut(self.id).pace.replayed = next;
            self.timed.record_since_ms = self.now_ms;
        }
    }

    fn probe_disk(&mut self, world: &mut World) {
        if self.is_every(SECOND_MS) {
            self.timed.probe_since_ms.get_or_insert(self.now_ms);
            // The tables have no disk of their own.
            self.on_postgres_event(world, PostgresEvent::ProbeSucceeded(Probe::DataDisks));
        }
        if self.timed.probe_since_ms.is_some_and(|since_ms| world.has_synced(self.id, since_ms)) {
            self.timed.probe_since_ms = None;
            self.on_postgres_event(world, PostgresEvent::ProbeSucceeded(Probe::WalDisk));
        } else if self.is_every(PROBE_MS.into())
            && self.timed.probe_since_ms.is_some_and(|it| it < self.now_ms)
        {
            self.on_postgres_event(world, PostgresEvent::AwaitsDisk(Probe::WalDisk));
        }
    }

    /// Reports a clean shutdown that still writes to a slow disk as progress.
    fn check_shutdown(&mut self, world: &mut World) {
        let writes =
            world.pace(self.id).sync_ms > 0 || world.bug == Some(PlantedBug::ShutdownAlwaysWrites);
        if writes
            && matches!(
                self.keeper.running_job(),
                Some(Job::Stop(how)) if how != StopMode::Immediate
            )
        {
            self.on_postgres_event(world, PostgresEvent::Advancing);
        }
    }

    /// While the primary is silent, reports the two reasons to keep following it: unreplayed WAL,
    /// and a Raft node without a majority.
    fn watch_silence(&mut self, world: &mut World) {
        if self.is_every(BACKLOG_POLL_MS) && self.keeper.doubts_primary() {
            let is_behind = world.pace(self.id).replayed < self.keeper.flushed().lsn
                || world.bug == Some(PlantedBug::EndlessBacklog);
            if !is_behind && world.is_cut_off(self.id) {
                self.handle(world, Event::Observed(Observation::NodeCutOff));
            }
            self.on_postgres_event(world, PostgresEvent::HasUnreplayedWal(is_behind));
        }
    }

    /// Reports that the postmaster reacts to a connection and forks a process for it, and on a
    /// primary that the WAL sender answers.
    fn probe_postgres(&mut self, world: &mut World) {
        if self.is_every(PROBE_MS.into()) && self.keeper.gate() != Gate::Closed {
            self.on_postgres_event(world, PostgresEvent::ProbeSucceeded(Probe::Postmaster));
            self.on_postgres_event(world, PostgresEvent::ProbeSucceeded(Probe::Fork));
        }
        if self.is_every(SECOND_MS / 10) && self.keeper.gate_leads() {
            self.on_postgres_event(world, PostgresEvent::ProbeSucceeded(Probe::WalSender));
        }
    }

    /// Reports a replay that stands still without a good reason. It is `Blocked` if its next record
    /// is on disk, and otherwise `LacksWal`.
    fn check_replay(&mut self, world: &mut World) {
        let lsn = world.pace(self.id).replayed;
        let data = world.data(self.id);
        let Some(replayed) = data.prefix(lsn) else { return };
        if self.timed.promoted_in.is_some() {
            return;
        }
        let has_next = lsn < data.end().lsn;
        let mut is_stuck = false;
        if self.is_every(SECOND_MS) {
            self.on_postgres_event(world, PostgresEvent::ReplayableUpTo(replayed.end));
            is_stuck = self.is_stuck_behind_primary(lsn, has_next);
            self.timed.lsn_at_check = lsn;
            self.timed.has_failed_to_connect = false;
        }
        // If both checks are due in one tick, this one decides.
        if self.is_every(REPLAY_POLL_MS) && self.keeper.running_job() == Some(Job::ReadWal) {
            let stands_still = self.timed.lsn_at_poll == lsn;
            is_stuck = stands_still && !self.has_replayed_local_wal();
            self.timed.lsn_at_poll = lsn;
        }
        if is_stuck {
            self.on_postgres_event(
                world,
                if has_next { PostgresEvent::Blocked } else { PostgresEvent::LacksWal(lsn) },
            );
        }
    }

    fn is_stuck_behind_primary(&self, replay_lsn: Lsn, has_next_record: bool) -> bool {
        let Some(primary_end) = self.keeper.live_primary_wal_end() else { return false };
        let stands_still = self.timed.lsn_at_check == replay_lsn;
        let is_lack_of_wal_excused =
            self.timed.has_failed_to_connect || self.keeper.flushed() >= primary_end;
        stands_still
            && replay_lsn < primary_end.lsn
            && self.keeper.followed_primary().is_some()
            && (has_next_record || !is_lack_of_wal_excused)
    }

    /// PostgreSQL starts its WAL receiver only at the end of the local WAL.
    fn has_replayed_local_wal(&self) -> bool {
        matches!(self.timed.receiver, Receiver::Waiting(_))
    }

    /// Whether a job still waits for PostgreSQL or for the disk.
    pub(super) fn is_held_up(&self, world: &mut World, job: Job, since_ms: u64) -> bool {
        match job {
            Job::AwaitCluster | Job::ReadClusterState | Job::Drain | Job::FindArchive => false,
            // The job is canceled.
            Job::ReadWal | Job::Stop(_) if self.keeper.running_job().is_none() => false,
            Job::ReadWal => !self.has_replayed_local_wal(),
            Job::Stop(mode) => self.is_stop_held_up(world, mode, since_ms),
            _ => !world.has_synced(self.id, since_ms),
        }
    }

    /// A stop waits for one write to the disk, and then until a frozen receiver is killed, or the
    /// standbys have all WAL.
    fn is_stop_held_up(&self, world: &mut World, mode: StopMode, since_ms: u64) -> bool {
        if !world.has_synced(self.id, since_ms) {
            return true;
        }
        let is_immediate = mode == StopMode::Immediate;
        if world.pace(self.id).has_frozen_receiver {
            let kill_after_ms = if is_immediate { SIGKILL_MS } else { FAST_STOP_MS + SIGKILL_MS };
            return self.now_ms < since_ms + kill_after_ms;
        }
        !is_immediate && !self.has_sent_all(world)
    }

    /// Applies the effects that a job has only on a busy day.
    pub(super) fn perform_on_busy_day(&mut self, world: &mut World, job: Job) {
        match job {
            Job::Start(_) => {
                // The replay begins again at the start of its segment. LSN 1 ends the first record.
                let restartpoint = world.pace(self.id).replayed.min(world.data(self.id).end().lsn);
                world.server_mut(self.id).pace.replayed =
                    world.segment_start(restartpoint.max(Lsn(1)));
            }
            Job::Promote(_) => self.timed.promoted_in = Some(self.keeper.epoch()),
            Job::PrepareShutdown => self.switch_wal(world),
            // These jobs create a missing tablespace folder, except with the planted bug.
            Job::CheckSpace(_) if world.bug == Some(PlantedBug::FolderOnlyByCopy) => {}
            Job::CheckSpace(_) | Job::ClearFolders(_) => {
                world.server_mut(self.id).pace.lacks_folder_at = None
            }
            _ => {}
        }
    }
}

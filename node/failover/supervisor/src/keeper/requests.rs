//! Accepts or refuses the requests to one server, and ends `pgraft run` in order.
//!
//! - *Restart* restarts PostgreSQL in its present role.
//! - *Reinit* replaces a standby's data directory by a copy (a base backup) of the primary.
//! - *Release* stops PostgreSQL with all commits, and gives the data directory back to the
//!   operator.
//! - *Abandon* makes the server a standalone one at once, even if it lacks commits.
//! - *Shutdown* ends the process. A primary first tries a switchover.
//!
//! An accepted reinit or release is stored on disk, so a crash does not lose it silently.

use pgraft_failover::{Command, Epoch, Position, ServerId};

use super::Keeper;
use super::events::KeeperRequest;
use super::job::{Job, StopMode};
use super::persistent_state::{PendingRequest, PersistentState, PgdataCondition};
use crate::interface::Input;
use crate::phase::Phase;
use crate::release::has_all_wal;

/// How long the failover state machine may take to show a request for a switchover.
const SWITCHOVER_REQUEST_MS: u64 = 4_000;
/// How long a primary that has handed over may take to start again and to report the end of its
/// WAL. If a standby is down, the successor cannot be chosen without that report.
const ELECTION_MS: u64 = 10_000;
/// How long the shutdown waits for a stop without progress, and for work that hangs.
const SHUTDOWN_MS: u64 = 80_000;
const STATE_WRITE: &str = PersistentState::DESCRIPTION;
const SEE_STATUS: &str = "see `pgraft failover status`";

/// How far the shutdown of `pgraft run` has come. Progress extends each deadline `until_ms`.
#[derive(Clone, Debug)]
pub(super) enum Shutdown {
    /// The primary waits for its switchover, which ends this epoch (its time as the primary).
    HandingOver { epoch: Epoch, until_ms: u64 },
    /// PostgreSQL stops, and no other job begins. The process then exits with this result.
    Now { result: Result<(), String>, until_ms: u64 },
}

impl Keeper {
    /// The result of the program, when nothing is left to do.
    pub fn exit_result(&self) -> Option<Result<(), String>> {
        let Some(Shutdown::Now { result, until_ms }) = &self.shutdown else { return None };
        // A primary's gate (its replication proxy) leads while it sends the last WAL.
        let is_busy = self.jobs.is_busy() || self.persistent.is_writing() || self.gate_leads();
        (!is_busy || *until_ms <= self.now_ms).then(|| result.clone())
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        matches!(self.shutdown, Some(Shutdown::Now { .. }))
    }

    /// Whether this server has been released or has abandoned its cluster, or is about to.
    pub(super) fn is_leaving_cluster(&self) -> bool {
        self.final_phase.is_some()
            || self.persistent.latest.pending_request == Some(PendingRequest::Release)
            || self.jobs.current() == Some(Job::Abandon)
    }

    /// Whether this request is pending, and would survive a crash.
    pub fn has_stored_request(&self, request: PendingRequest) -> bool {
        self.persistent.latest.pending_request == Some(request)
            && self.persistent.is_on_disk(|it| it.pending_request == Some(request))
    }

    /// Begins the work for a request, or returns why it is refused. The order of the arms matters:
    /// a refusal applies to all requests below it.
    pub(super) fn on_request(&mut self, request: KeeperRequest) -> Result<(), String> {
        let name = self.setup.name.clone();
        match request {
            KeeperRequest::PermitBaseBackup(to) => self.grant_copy(to)?,
            KeeperRequest::ShutDown(_) if self.shutdown.is_some() => {}
            KeeperRequest::ShutDown(standbys) => self.hand_over_and_shut_down(&standbys),
            _ if self.shutdown.is_some() => {
                return Err(format!("{name} is ending; start it again"));
            }
            KeeperRequest::Abandon if self.final_phase == Some(Phase::Abandoned) => {}
            _ if self.is_leaving_cluster() => {
                return Err(format!("{name} has left its cluster, or is leaving it; {SEE_STATUS}"));
            }
            KeeperRequest::ReleasePrimary(_) | KeeperRequest::ReleaseStandby(_)
                if self.operation().is_some() || self.is_in_other_era() =>
            {
                return Err(format!("a restore or an upgrade has not ended; {SEE_STATUS}"));
            }
            KeeperRequest::Reinit if self.must_switch_database() => {
                return Err(format!("{name} is changing its database; {SEE_STATUS}"));
            }
            KeeperRequest::Restart => self.restart(),
            KeeperRequest::Reinit if self.cluster.as_ref().map(|it| it.primary) == self.id => {
                return Err(format!("{name} is no standby; {SEE_STATUS}"));
            }
            KeeperRequest::Reinit => {
                self.log_info("the operator has asked for a new copy");
                self.persistent.latest.pending_request = Some(PendingRequest::Reinit);
                // The copy may interrupt any job but the inspection of the data directory, which
                // may show that the server has left the cluster.
                self.resync.reinit_may_interrupt = self.jobs.current() != Some(Job::InspectPgdata);
            }
            KeeperRequest::ReleasePrimary(streaming) => self.release_primary(&streaming)?,
            KeeperRequest::ReleaseStandby(last_record) => self.release_standby(last_record)?,
            KeeperRequest::Abandon => self.abandon()?,
        }
        Ok(())
    }

    fn abandon(&mut self) -> Result<(), String> {
        let name = &self.setup.name;
        let state = self.persistent.latest;
        // `Ruined` means that a rewind or a copy has begun and not ended.
        let is_whole = state.condition != PgdataCondition::Ruined && !self.was_pgdata_missing();
        // Normally the persistent state shows that this server has started the database. A server
        // that has lost that state can still have the cluster's last database. So if it knows no
        // cluster, any database that it has found will do.
        let has_started_before = state.marker.starts > 0;
        let has_found_database = self.run.system_id.is_some();
        let is_known = has_started_before || (self.cluster.is_none() && has_found_database);
        if !is_whole || !is_known || self.phase() == Phase::Copying {
            return Err(format!("{name} has no usable data; run this on another server"));
        }
        self.log_warning("this server abandons its cluster");
        self.discard.has_all_commits = self.takes_commits();
        self.start_again(StopMode::Fast);
        self.persistent.latest.pending_request = None;
        self.tenure.keeps_standbys_waiting = false;
        self.jobs.next = Some(Job::Abandon);
        Ok(())
    }

    /// Restarts PostgreSQL, for the operator or for a *trial*: a test of new cluster settings.
    fn restart(&mut self) {
        let is_trial = self.settings.is_trial_running();
        match self.phase() {
            Phase::Primary => self.step_supervisor(Input::RestartAsPrimary),
            Phase::Standby => {
                let purpose = if is_trial { " for a trial" } else { "" };
                self.log_info(format!("restarting PostgreSQL{purpose}"));
                self.start_again(StopMode::Fast);
                if !is_trial {
                    self.rollout.retry();
                }
            }
            _ => {}
        }
    }

    /// Begins the release, if all standbys are `streaming` and have nearly caught up. PostgreSQL's
    /// shutdown sends the last WAL only to such standbys, and nothing sends it later. The standbys
    /// are told to wait meanwhile. `failover pause` is not used for that, because it would stay in
    /// effect after a crash.
    fn release_primary(&mut self, streaming: &[ServerId]) -> Result<(), String> {
        let cluster = match &self.cluster {
            Some(cluster) if self.phase() == Phase::Primary => cluster,
            _ => return Err(format!("it takes no commits now; {SEE_STATUS}")),
        };
        let standbys = cluster.members.iter().filter(|(id, _)| **id != cluster.primary);
        let lagging =
            standbys.filter(|(id, _)| !(self.is_nearly_caught_up(**id) && streaming.contains(id)));
        if let Some((_, member)) =
            lagging.clone().find(|(id, _)| cluster.sites.delays.contains_key(id))
        {
            let name = &member.name;
            return Err(format!(
                "{name} would miss its last commits, because it is a delayed standby; remove it \
                 from the cluster, or end its delay with `pgraft failover role {name} copy \
                 --delay 0 --apply`"
            ));
        }
        let names = Vec::from_iter(lagging.map(|(_, member)| member.name.as_str())).join(" and ");
        if !names.is_empty() {
            return Err(format!(
                "{names} would miss its last commits; wait until all standbys run and have caught \
                 up, or remove them from the cluster"
            ));
        }
        self.stop_without_failover(StopMode::ForRelease);
        // With the primary as the only voter, no standby can be promoted afterwards.
        self.begin_release(Job::BecomeOnlyVoter(self.epoch()));
        Ok(())
    }

    /// Begins the release, if this standby has the released primary's last record.
    fn release_standby(&mut self, last_record: Position) -> Result<(), String> {
        let end = self.run.flushed;
        if !has_all_wal(end, last_record)
            || self.persistent.latest.pending_request.is_some()
            || self.wal_damage().is_some()
        {
            let lsn = last_record.lsn;
            return Err(format!(
                "it may lack commits, because it has not read the primary's WAL beyond \
                 {lsn}; if it is starting, try again, and otherwise replace its data \
                 directory by a copy"
            ));
        }
        self.start_again(StopMode::ForRelease);
        self.begin_release(Job::Release(end));
        Ok(())
    }

    fn begin_release(&mut self, job: Job) {
        self.log_info("PostgreSQL stops for its release");
        self.persistent.latest.pending_request = Some(PendingRequest::Release);
        self.jobs.next = Some(job);
    }

    /// Handles the end of a write of the persistent state. A new `reinit` that could not be stored
    /// is dropped, and reported as failed.
    pub(super) fn on_stored(&mut self, result: Result<(), String>) {
        self.persistent.end_write(self.now_ms, result.is_ok());
        if let Err(why) = &result {
            let stored = self.persistent.stored;
            // A `reinit` is not new if the disk already has it, in one of two forms: as the pending
            // request, or as the record that the files from before its copy are damaged. That
            // record renews the request when a failed copy puts those files back.
            let is_accepted = stored.pending_request.is_some() || stored.keeps_damaged_files();
            if self.awaits_reinit() && !is_accepted {
                self.persistent.latest.pending_request = None;
                self.record_failure("reinit", why);
            } else if self.jobs.next.is_some() && !self.persistent.is_safely_stored() {
                self.on_stuck(format!("{STATE_WRITE} has failed: {why}"));
            }
        }
        self.on_work_result(STATE_WRITE, result);
    }

    /// Begins the shutdown, with a switchover if a standby can take over. A successor that is
    /// already chosen comes first, then the preferred server, then `standbys` in their order.
    fn hand_over_and_shut_down(&mut self, standbys: &[ServerId]) {
        let favorites =
            self.cluster.iter().filter_map(|it| it.successor).chain(self.preferred_successor());
        let is_able = |id: &ServerId| self.run.supervisor.iter().any(|it| it.can_succeed(*id));
        let able = favorites.chain(standbys.iter().copied()).filter(is_able);
        // A *defect* is something that a standby lacks as a primary, such as a library. The first
        // candidate that reports none wins (`false` sorts first), or else the first of all.
        let reports_defect = |id: &ServerId| self.says_intact(*id) == Some(false);
        let to = able.min_by_key(reports_defect);
        // If the winner has a defect, but a standby that is not ready has none, stop without a
        // switchover. A chosen successor would serve at once despite its defect, whereas a failover
        // waits for the intact standby.
        let to = to.filter(|id| !self.has_intact_alternative(*id));
        if to.is_none() || self.is_leaving_cluster() {
            return self.shut_down(Ok(()));
        }
        let epoch = self.epoch();
        self.orders.commands.push(Command::Switch { epoch, to });
        self.shutdown =
            Some(Shutdown::HandingOver { epoch, until_ms: self.now_ms + SWITCHOVER_REQUEST_MS });
    }

    /// Stops PostgreSQL without a switchover, and then ends the process with this result.
    pub(super) fn shut_down(&mut self, result: Result<(), String>) {
        if !self.is_shutting_down() {
            self.stop_postgres(StopMode::Fast);
            self.resync.kind = None;
            self.tenure.keeps_standbys_waiting = false;
            self.shutdown = Some(Shutdown::Now { result, until_ms: self.now_ms + SHUTDOWN_MS });
        }
    }

    /// Called when PostgreSQL makes progress. An exit would kill a shutdown that still writes.
    pub(super) fn extend_shutdown_deadline(&mut self) {
        if let Some(Shutdown::Now { until_ms, .. }) = &mut self.shutdown {
            *until_ms = self.now_ms + SHUTDOWN_MS;
        }
    }

    /// Begins a pending `reinit`, or continues a shutdown that waits for its switchover.
    pub(super) fn advance_requests(&mut self) {
        match self.shutdown {
            // A server in another era must first switch to the restored or upgraded database.
            None if !self.is_leaving_cluster() && !self.is_in_other_era() => {
                self.begin_reinit_if_due()
            }
            Some(Shutdown::HandingOver { epoch, until_ms }) => {
                self.await_hand_over(epoch, until_ms)
            }
            _ => {}
        }
    }

    /// Extends the deadline while the switchover advances, and shuts down at the deadline or
    /// when another primary is chosen.
    fn await_hand_over(&mut self, epoch: Epoch, until_ms: u64) {
        let successor = self.cluster.as_ref().and_then(|cluster| cluster.successor);
        let until_ms = match self.jobs.running() {
            // While PostgreSQL stops, the deadline stays `ELECTION_MS` ahead, so that this time is
            // left afterwards. It no longer moves once the stop has taken `SHUTDOWN_MS`.
            Some((Job::Stop(_), since_ms)) if self.handed_over.is_some() => {
                self.now_ms.min(since_ms + SHUTDOWN_MS) + ELECTION_MS
            }
            _ if successor.is_some_and(|id| self.is_nearly_caught_up(id)) => {
                self.now_ms + SWITCHOVER_REQUEST_MS
            }
            _ => until_ms,
        };
        self.shutdown = Some(Shutdown::HandingOver { epoch, until_ms });
        if epoch != self.epoch() || until_ms <= self.now_ms {
            if self.gate_leads() {
                self.log_warning(
                    "stopping without a switchover, which needs a majority and a standby",
                );
            }
            self.shut_down(Ok(()));
        }
    }
}

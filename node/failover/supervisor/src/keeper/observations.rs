//! Handles what a server observes about its cluster, and reports on the server to the failover
//! state machine, which Raft replicates and which chooses one primary for each *epoch*.
//!
//! Most observations only update a field, or go to the module for their subject. The reports
//! register the server's address, site and role. A server that cannot run PostgreSQL may also have
//! to *leave*: to report its WAL position so that a failover can proceed. A command can be lost, so
//! each report is repeated until the state machine shows it.
//!
//! The *node* is the server's member of the Raft cluster. A *voter* is a server that counts for
//! commits and can be promoted.

use pgraft_failover::{
    Cluster, Command, Member, Place, SettingsCommand, SettingsState, SiteChange, VOTERS_MAX,
};

use super::events::{Observation, ServingPrimary, SettingsEvent};
use super::job::StopMode;
use super::progress::OBSERVATION_VALID_MS;
use super::{Keeper, Timestamped};
use crate::interface::Input;
use crate::phase::Phase;
use crate::pool::PrimaryTime;
use crate::rollout::Rollout;
use crate::supervisor::RESEND_MS;

const NS_PER_MS: u64 = 1_000_000;

impl Keeper {
    /// The advice for a server whose Raft node has lost data, and therefore takes no part.
    pub const EXCLUDED: &str = "\
        the node is excluded; if a majority of the nodes works without it, run `pgraft member \
        rejoin` on this server";

    pub(super) fn on_observation(&mut self, observation: Observation) {
        match observation {
            Observation::Joined(id) => {
                let old_id = self.id.replace(id);
                if old_id.is_some_and(|old| old != id) && !self.is_leaving_cluster() {
                    self.log_warning("the node has joined again, with a new id");
                    self.start_again(StopMode::Fast);
                }
            }
            Observation::Excluded(is_excluded) => {
                let was_excluded = std::mem::replace(&mut self.is_excluded, is_excluded);
                if is_excluded && !was_excluded {
                    self.log_info(Keeper::EXCLUDED);
                }
            }
            // A node that has started again can be behind.
            Observation::ClusterState { index, .. } if index < self.raft_index => {}
            Observation::ClusterState { index, cluster, settings } => {
                self.on_cluster_state(index, cluster, settings)
            }
            Observation::PrimaryServes(serving) => {
                if serving.at.epoch == self.epoch() {
                    // The cluster works again, so this server's failures as a primary are
                    // forgotten.
                    self.persistent.latest.failed_appointments = 0;
                }
                self.note_serving_primary(serving);
            }
            Observation::CommitLsn(lsn) => self.on_commit_lsn(lsn),
            Observation::Archived(position) => self.persistent.latest.archived = position,
            Observation::StoredDelay(ms) => self.delay.stored_ms = ms,
            Observation::DiskAppeared if self.was_pgdata_missing() => {
                self.log_info("the files in the data directory have changed");
                self.start_again(StopMode::Fast);
            }
            Observation::DiskAppeared => {}
            // `pool` pauses the connection pooler while the primary changes.
            Observation::PauseAsked(at) => self.pool.on_pause_requested(at),
            Observation::PoolCalled => self.pool.on_call_started(),
            Observation::PoolAnswered { call, has_succeeded } => {
                self.pool.on_call_ended(call, has_succeeded)
            }
            // The primary's clock is unknown here, so 0 stands for the start of its epoch.
            Observation::PrimaryFound(epoch) => self.pool.on_served(PrimaryTime { epoch, ns: 0 }),
            Observation::PoolUnattended => self.pool.on_ending(),
            Observation::Settings(event) => self.on_settings(event),
            Observation::Drift(event) => self.on_drift(event),
            Observation::StandbyBlank { from, is_blank } => self.tenure.on_blank(from, is_blank),
            Observation::PeerActivity(from, progress) => self.on_progress_of(from, progress),
            Observation::StandbyReplayed(from, lsn) => {
                _ = self.run.successor.replay_lsns.insert(from, lsn)
            }
            // After an outage of the whole network, the primary's heartbeats get this time to
            // arrive before the standby gives the primary up.
            Observation::NodeCutOff => {
                self.activity.cut_off_until_ms = self.now_ms + OBSERVATION_VALID_MS
            }
            Observation::WorkResult(work, result) => self.on_work_result(work, result),
            Observation::EraPrimaryRuns => self.era_switch.silent_ms = 0,
            Observation::OnTimeline { server, timeline } => self.on_timeline(server, timeline),
            Observation::WorkHangs(what) => self.on_stuck(what),
            Observation::ClusterReplaced => self.on_cluster_replaced(),
            Observation::Fatal(why) => self.shut_down(Err(why)),
        }
    }

    /// Stops PostgreSQL for good, because other servers have formed a new cluster.
    fn on_cluster_replaced(&mut self) {
        // A primary must not acknowledge the commits of a clean shutdown.
        self.stop_postgres(if self.gate_leads() { StopMode::Immediate } else { StopMode::Fast });
        self.is_replaced = true;
        self.tenure.keeps_standbys_waiting = false;
        self.resync.kind = None;
    }

    fn on_settings(&mut self, event: SettingsEvent) {
        let rollout = &mut self.rollout;
        match event {
            SettingsEvent::Written(version) => rollout.written = version,
            SettingsEvent::Verified { version, verdict, needs_start } => {
                rollout.on_verified(version, verdict, needs_start);
                rollout.update_missed_rules(&self.settings);
            }
            SettingsEvent::NewRules(version) => rollout.on_new_rules(version),
            SettingsEvent::Stored(stored) => rollout.stored = stored,
            SettingsEvent::Obstacle(settings, why) => rollout.on_action_failed(&settings, &why),
            SettingsEvent::Reloaded => rollout.retry(),
            SettingsEvent::Forgotten => *rollout = Rollout::default(),
        }
    }

    /// Stores the state machine's state. A change goes to the supervisor, which runs the protocol.
    fn on_cluster_state(
        &mut self,
        index: u64,
        cluster: Option<Cluster>,
        settings: Option<SettingsState>,
    ) {
        self.raft_index = index;
        // Only version 1.0 of the state machine stores no settings.
        self.is_old_machine = settings.is_none();
        self.settings = settings.unwrap_or_default();
        let Some(cluster) = cluster.filter(|new| Some(new) != self.cluster.as_ref()) else {
            return;
        };
        let Cluster { epoch, timeline, primary, .. } = cluster;
        if epoch != self.epoch() {
            let name = cluster.members.get(&primary).map_or("the founder", |it| &it.name);
            let numbers = format!("epoch={epoch} timeline={timeline}");
            self.log_info(format!("{name} is appointed as the primary {numbers}"));
            self.tenure.keeps_standbys_waiting = false;
        }
        // The era changes when a restore or a major upgrade replaces the cluster's database.
        let era = self.eras().map_or(self.persistent.latest.era, |eras| eras.current.number);
        self.cluster = Some(cluster.clone());
        self.restart_if_era_changed(era != cluster.eras.current.number);
        self.step_supervisor(Input::Observed(cluster));
    }

    /// Records this server as the serving primary, if it takes new transactions.
    pub(super) fn note_own_service(&mut self) {
        if let (Some(primary), Some(port)) = (self.id, self.serving_port()) {
            self.note_serving_primary(ServingPrimary {
                primary,
                at: PrimaryTime { epoch: self.epoch(), ns: self.now_ms * NS_PER_MS },
                port,
            });
        }
    }

    /// Records that a primary takes new transactions. If this server has just become that primary,
    /// it reports the length of the outage, for the cluster's history.
    fn note_serving_primary(&mut self, serving: ServingPrimary) {
        let epoch = serving.at.epoch;
        self.pool.on_served(serving.at);
        // This counts how often this server has tried to hand over to a better one without serving.
        self.drift.pass_on_attempts = 0;
        let previous = self.last_serving.replace(self.timestamped(serving));
        if let Some(before) = previous
            && before.value.at.epoch != epoch
            && Some(serving.primary) == self.id
            && !self.is_old_machine
        {
            let pause_ms = self.now_ms - before.at_ms;
            self.orders.commands.push(Command::Order(SettingsCommand::Opened { epoch, pause_ms }));
        }
    }

    /// Sends the most urgent report that is due, unless the same one has just been sent.
    pub(super) fn report_to_state_machine(&mut self) {
        // `new_era_command` opens or gives up the first primary after a restore or an upgrade.
        let most_urgent = self
            .new_era_command()
            .or_else(|| self.leave_during_resync())
            .or_else(|| self.leave_if_unstartable())
            .or_else(|| self.leave_without_replay())
            .or_else(|| self.registration());
        let Some(command) = most_urgent else { return };
        let is_on_its_way = |sent: &Timestamped<Command>| {
            sent.value == command && self.now_ms < sent.at_ms + u64::from(RESEND_MS)
        };
        if !self.last_report.as_ref().is_some_and(is_on_its_way) {
            self.last_report = Some(self.timestamped(command.clone()));
            self.orders.commands.push(command);
        }
    }

    /// The next command that registers this server: its site, its address, its replay delay, and
    /// then its role as an asynchronous standby (a "copy") or as a voter.
    fn registration(&self) -> Option<Command> {
        let id = self.id?;
        let cluster = self.cluster.as_ref()?;
        let setup = &self.setup;
        if self.final_phase == Some(Phase::Released) {
            // A primary that was given back to the operator pauses the failover, so the standbys
            // stay as they are. None of them could be promoted anyway.
            return (cluster.primary == id && !cluster.paused).then_some(Command::Pause(true));
        }
        let name = setup.name.clone();
        let gate = setup.gate_address.clone();
        let member = Member { name, gate, failover_after_ms: setup.failover_after_ms };
        let place = cluster.sites.places.get(&id).cloned().unwrap_or_default();
        // The site comes first, because the role of each new server depends on that of the primary.
        // `is_unsupported` means that the state machine is too old to store sites.
        let entry = if place != setup.place && !cluster.sites.is_unsupported {
            Some(Command::Site(SiteChange::Place(id, setup.place.clone())))
        } else {
            (cluster.members.get(&id) != Some(&member)).then_some(Command::Register(id, member))
        };
        if entry.is_some() {
            // A server whose data directory is refused must not be registered. An active *run*, in
            // which the server takes part in the cluster, shows that it has passed that check.
            return if self.has_active_run() { entry } else { None };
        } else if let Some(command) = self.delay_registration() {
            return Some(command);
        }
        let has_role = cluster.wanted_voters.contains(&id) || cluster.copies.contains(&id);
        let joins_as_async =
            setup.joins_as_async_standby || (cluster.is_at_other_site(id) && !setup.joins_as_voter);
        if joins_as_async && !has_role {
            return Some(match cluster.sites.is_unsupported {
                true => Command::MakeCopy(id),
                false => Command::Site(SiteChange::JoinAsCopy(id)),
            });
        } else if setup.place != Place::default() && cluster.sites.is_unsupported {
            // The role depends on the site, which this state machine cannot store.
            return None;
        }
        // The role also depends on the primary's site, which a founder reports before it registers.
        if !setup.place.site.is_empty() && !cluster.members.contains_key(&cluster.primary) {
            return None;
        }
        // `Enlist` asks to make this server a voter.
        let has_room = cluster.wanted_voters.len() < VOTERS_MAX;
        (self.has_caught_up() && has_room && !has_role).then_some(Command::Enlist(id))
    }
}

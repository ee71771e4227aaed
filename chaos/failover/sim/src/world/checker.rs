//! Checks the properties. It is told of each record, promotion, acknowledgement and lease when it
//! happens, so that no violation can begin and end between two checks.
//!
//! The main properties are that no acknowledged commit is lost, that no read is stale, and that
//! only one primary has a lease. An epoch is one choice of a primary. An era is one database of the
//! cluster; a restore or a major upgrade begins the next. A primary is *deposed* if the operator
//! has replaced it by force, and has given up its further commits.
//!
//! A `Prefix` identifies all WAL up to one record, and stands for the commits in it. A server's
//! *gate* is its replication proxy, which leads, follows a primary, or is closed.

use std::collections::BTreeMap;

use pgraft_failover::{Epoch, Era, Lsn, Position, QuorumRule, ServerId};
use pgraft_model_postgres::{Data, Prefix};
use pgraft_supervisor::{Contents, Gate};

use super::{Server, SettingsEffect, World};
use crate::outcome::{Event, Property};

#[derive(Debug, Default)]
pub(super) struct Checker {
    /// By epoch: the data directory of its primary at the promotion.
    began_with: BTreeMap<Epoch, Data>,
    /// By epoch: all that its primary has acknowledged.
    acknowledged: BTreeMap<Epoch, Prefix>,

    /// One entry for each acknowledgement: all that the latest primary had acknowledged by then. A
    /// read that begins when there are n entries must see the commits of the nth.
    history: Vec<Prefix>,
    /// By system identifier and position: the WAL of the first server that reached it.
    written: BTreeMap<(u64, Position), Prefix>,
}

impl World {
    /// Records the first violation of a property.
    pub(crate) fn violate(&mut self, property: Property, how: &str) {
        if !self.outcome.violations.contains_key(&property) {
            self.trace(format_args!("VIOLATED: {property}: {how}"));
            self.outcome.violations.insert(property, format!("at {} ms, {how}", self.now_ms));
        }
    }

    /// Checks a new record: all servers must have the same WAL up to its position, and the tables
    /// must have no changes of other WAL.
    pub(crate) fn check_append(&mut self, id: ServerId) {
        let system = self.data(id).system;
        let all = self.data(id).all();
        // After damage to the WAL, `tables` is the WAL whose changes the tables have. It is
        // compared and forgotten when the WAL has that length again.
        let tables = self.server_mut(id).files.tables.take_if(|it| it.end <= all.end);
        if tables.is_some_and(|it| !self.data(id).contains(it)) {
            self.violate(Property::WholeFiles, &format!("server {id} has changes of lost WAL"));
        }
        let first_written = *self.checker.written.entry((system, all.end)).or_insert(all);
        if first_written != all {
            let how = format!("server {id} has other records up to {:?}", all.end);
            self.violate(Property::OneContent, &how);
        }
    }

    /// From now on, each primary must have these commits instead of all acknowledged ones. This is
    /// called when the operator gives commits up, and when the era changes.
    pub(super) fn require_commits(&mut self, commits: BTreeMap<Epoch, Prefix>) {
        let Checker { acknowledged, history, began_with, .. } = &mut self.checker;
        *acknowledged = commits;
        // Running reads refer to `history` by its length, so it cannot be cleared. Instead, each
        // entry is reduced to the first record of the WAL, and no longer demands any commit.
        let first = std::mem::take(began_with).into_values().find_map(|data| data.prefix(Lsn(1)));
        if let Some(first) = first {
            history.fill(first);
        }
    }

    /// A new primary must have all that the earlier ones have acknowledged.
    pub(crate) fn check_promotion(&mut self, id: ServerId, epoch: Epoch) {
        // A promotion can end after the cluster has given its database up.
        let era = self.cluster().map_or(Era(0), |it| it.eras.current.number);
        // The primaries before `first_epoch` are deposed.
        if epoch < self.discards.first_epoch || self.server(id).persistent.era != era {
            return;
        }
        self.checker.began_with.insert(epoch, self.data(id).clone());
        for earlier in (1..epoch.0).map(Epoch) {
            self.check_succession(earlier, epoch);
        }
    }

    /// The primary of this epoch tells its clients that all commits up to `lsn` have succeeded.
    pub(crate) fn acknowledge(&mut self, id: ServerId, epoch: Epoch, lsn: Lsn) {
        let prefix = self.data(id).prefix(lsn).expect("a primary confirms only its own WAL");
        if self.is_deposed(id) {
            return;
        }
        let is_era_given_up = epoch < self.discards.era_epoch;
        if is_era_given_up {
            // The acknowledgement comes after the operator has given this era up. The present
            // database need not have these commits, but a return to that era must find them.
            return self.note_commit(id, epoch, lsn);
        }
        let previous = self.checker.acknowledged.insert(epoch, prefix);
        if previous == Some(prefix) {
            return;
        }
        self.count(Event::Acknowledgement);
        self.note_commit(id, epoch, lsn);
        self.checker.history.extend(self.checker.acknowledged.values().next_back());
        // A former primary can acknowledge late, when its successors are already promoted.
        let present = self.cluster().map_or(Epoch(0), |cluster| cluster.epoch);
        for later in (epoch.0 + 1..=present.0).map(Epoch) {
            self.check_succession(epoch, later);
        }
        for reader in self.ids() {
            self.check_read(reader);
        }
    }

    /// A bad version is never stored as good, and is written only on the server that tries it.
    pub(crate) fn check_settings(&mut self, id: ServerId) {
        let is_bad = |version| {
            let (effect, _) = self.settings_versions[&version];
            matches!(effect, SettingsEffect::ShutsOut | SettingsEffect::Unstartable)
        };
        let is_tried_here = |version| {
            let (_, tried_on) = self.settings_versions[&version];
            tried_on == id
        };
        let written = self.server(id).written_settings;
        let stored = self.server(id).stored_settings;
        if is_bad(stored.good) || (is_bad(written) && !is_tried_here(written)) {
            let how = format!("server {id} has version {written}, and {stored:?}");
            self.violate(Property::NoBadSettings, &how);
        }
    }

    /// `pgraft run` ends, and must not leave PostgreSQL running. An end that is not planned means
    /// that it refuses its data directory, which the simulated operator then empties.
    pub(crate) fn check_exit(&mut self, id: ServerId, is_planned: bool, has_postgres: bool) {
        // A server may refuse a database that a replaced disk or a take-over has made unusable.
        let (take_overs, _) = self.generation_rank();
        let was_disk_replaced = self.outcome.events.contains_key(&Event::Restore);
        let is_excused = (was_disk_replaced || take_overs > 0) && !self.is_usable(id);
        if has_postgres || !(is_planned || is_excused) {
            self.violate(Property::Progress, &format!("server {id} has ended"));
        }
        if is_planned { self.count(Event::End) } else { self.empty_pgdata(id) }
    }

    /// No replicating standby may have lower limits, such as `max_connections`, than the primary.
    pub(crate) fn check_limits(&mut self) {
        let Some(primary) = self.ids().find(|id| self.has_lease(*id)) else { return };
        let needed = self.server(primary).limits;
        let lacks = |it: &Server| it.gate != Gate::Closed && !it.limits.covers(needed);
        if let Some(id) = self.servers.iter().position(lacks) {
            self.violate(Property::RollingRestart, &format!("server {id} lacks {needed:?}"));
        }
    }

    /// Checks a lease that begins now.
    pub(crate) fn check_lease(&mut self, id: ServerId) {
        if let Some(other) = self
            .ids()
            .find(|other| *other != id && self.has_lease(*other) && !self.is_deposed(*other))
            && !self.is_deposed(id)
        {
            self.violate(Property::OneLease, &format!("servers {other} and {id} hold one"));
        }
        self.check_read(id);
    }

    /// The primary of the later epoch must have begun with all that the earlier one has
    /// acknowledged.
    fn check_succession(&mut self, earlier: Epoch, later: Epoch) {
        if let Some(&prefix) = self.checker.acknowledged.get(&earlier)
            && self.checker.began_with.get(&later).is_some_and(|data| !data.contains(prefix))
        {
            let end = prefix.end;
            let how = format!("epoch {later} lacks {end:?}, which epoch {earlier} acknowledged");
            self.violate(Property::NoLoss, &how);
        }
    }

    /// A server with a lease or a read lease must show each acknowledged commit. So must a
    /// *released* one, which the operator has taken out of the cluster to use it without pgraft.
    pub(crate) fn check_read(&mut self, id: ServerId) {
        let mut acknowledged = self.checker.acknowledged.values();
        // A standby with a read lease must also have replayed the commits.
        let replayed = if self.has_read_lease(id) { self.server(id).replayed } else { None };
        let lacks = |it: &&Prefix| {
            !self.data(id).contains(**it) || replayed.is_some_and(|lsn| lsn < it.end.lsn)
        };
        if (self.has_lease(id)
            || self.has_read_lease(id)
            || self.server(id).files.released.is_some())
            && !self.is_deposed(id)
            && let Some(missing) = acknowledged.find(lacks)
        {
            let how = format!("server {id} answers reads without {:?}", missing.end);
            self.violate(Property::NoStaleRead, &how);
        }
    }

    /// The number of acknowledgements so far. It also serves as the clock for read indexes.
    pub(crate) fn acknowledgements(&self) -> u64 {
        self.checker.history.len() as u64
    }

    /// A standby without a read lease claims that it may answer a read that began when there were
    /// `covered` acknowledgements. It must have replayed the commits of all these.
    pub(crate) fn check_read_index(&mut self, id: ServerId, covered: u64) {
        let count = usize::try_from(covered).expect("it was a length");
        let Some(&needed) = self.checker.history[..count].last() else { return };
        let has_replayed = self.server(id).replayed.is_some_and(|lsn| lsn >= needed.end.lsn);
        if !self.data(id).contains(needed) || !has_replayed {
            let how = format!("the read index of server {id} lacks {:?}", needed.end);
            self.violate(Property::NoStaleRead, &how);
        }
    }

    /// Whether the cluster is at rest: the primary has acknowledged all its WAL, every other server
    /// has it, and no change is in progress. All servers must count for the quorum, except the
    /// asynchronous standbys (`copies`).
    pub(crate) fn is_healthy(&self) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        let (primary, epoch) = (cluster.primary, cluster.epoch);
        let Some(&acknowledged) = self.checker.acknowledged.get(&epoch) else { return false };
        let takes_part = |id: ServerId| {
            let server = self.server(id);
            let follows = Gate::Follow { primary, epoch };
            // `replayed` is `None` on a server that offers no fresh reads.
            let needs_read_lease =
                id != primary && server.replayed.is_some() && !cluster.is_remote_standby(id);
            server.gate == if id == primary { Gate::Lead { epoch } } else { follows }
                && self.is_usable(id)
                && server.pool_leads_to == Some(epoch)
                && server.limits.covers(self.server(primary).limits)
                && (!needs_read_lease || self.has_read_lease(id))
                && server.written_settings == self.machine.settings.accepted
                && server.stored_settings.good == self.machine.settings.accepted
                && self.data(id).all() == acknowledged
                && cluster.members.contains_key(&id)
        };
        let voters = self.ids().filter(|id| *id == primary || !cluster.copies.contains(id));
        self.has_lease(primary)
            && self.ids().all(takes_part)
            && cluster.rule == QuorumRule::majority(voters.collect())
            && !cluster.paused
            && cluster.eras.operation.is_none()
            && self.machine.settings.task.is_none()
            && cluster.successor.is_none()
            && cluster.sites.moving.is_none()
    }

    /// Whether an acknowledged commit may exist on no usable server if this one is lost, too.
    pub(crate) fn needs_an_operator(&self, lost: Option<ServerId>) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        let is_lost = |id: &&ServerId| Some(**id) == lost || !self.is_usable(**id);
        // Each acknowledged commit is on the primary and on this number of standbys.
        match cluster.rule.standbys {
            0 => is_lost(&&cluster.primary),
            standbys => cluster.rule.voters.iter().filter(is_lost).count() > standbys,
        }
    }

    /// Whether the server has an undamaged and complete database of this cluster, and no accepted
    /// command such as `reinit` is pending. A data directory that was replaced unnoticed
    /// (`is_restored`) counts only while the server replicates with it.
    pub(crate) fn is_usable(&self, id: ServerId) -> bool {
        let server = self.server(id);
        server.persistent.contents == Contents::Complete
            && server.files.tables.is_none()
            && !server.owes_copy
            && server.persistent.pending_request.is_none()
            && (!server.is_restored || server.gate != Gate::Closed)
            && server.data.as_ref().map(|data| data.system) == self.cluster().map(|it| it.system_id)
    }
}

//! Checks that only announced commits disappear, from the database and from the archive.
//!
//! A command such as `force` (a forced promotion) or a restore *announces* its losses to the
//! operator. This file records them, and reduces the commits that later primaries must have
//! accordingly. An epoch is one choice of a primary. An era is one database of the cluster; a
//! restore or a major upgrade begins the next, and an undo returns to the former.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Cluster, Epoch, Era, Lsn, OperationKind, ServerId};
use pgraft_model_postgres::Prefix;
use pgraft_supervisor::Gate;
use pgraft_supervisor::operator::Loss;

use super::World;
use super::followers::{Change, last_change};
use crate::outcome::Property;

#[derive(Debug, Default)]
pub(super) struct Discards {
    /// By the number of an operation: the losses that the operator has accepted. A restore or an
    /// upgrade has the number of the era that it begins.
    announced: BTreeMap<u64, Vec<Loss>>,
    /// By era and epoch: the last acknowledged commit of a client that has not been given up.
    commits: BTreeMap<Era, BTreeMap<Epoch, Prefix>>,
    /// By era: the last commit that an upgrade has carried over.
    pub(super) upgraded: BTreeMap<Era, Option<Prefix>>,
    /// The primaries of earlier epochs were replaced by force, and may still run. The checks ignore
    /// whatever they acknowledge from now on.
    pub(super) first_epoch: Epoch,
    /// The epoch of the last change of the era that was allowed to lose commits. A late
    /// acknowledgement of an earlier epoch is still recorded in `commits`, for an undo, but the
    /// present era need not have it.
    pub(super) era_epoch: Epoch,
}

impl World {
    pub(crate) fn announce_losses(&mut self, operation: u64, losses: Vec<Loss>) {
        self.discards.announced.entry(operation).or_default().extend(losses);
    }

    /// The primary `id` has acknowledged its WAL up to `lsn`. A commit is stored as a [`Prefix`],
    /// which identifies all WAL up to its record.
    pub(super) fn note_commit(&mut self, id: ServerId, epoch: Epoch, lsn: Lsn) {
        let era = self.server(id).persistent.era;
        let commit = last_change(self.data(id), Change::Commit, lsn);
        let by_epoch = self.discards.commits.entry(era).or_default();
        if let Some(commit) = commit {
            by_epoch.insert(epoch, commit);
            self.note_restorable(id, epoch, commit);
        }
    }

    /// Whether this server still acts as a primary whose commits the operator has given up.
    pub(crate) fn is_deposed(&self, id: ServerId) -> bool {
        matches!(self.server(id).gate, Gate::Lead { epoch } if epoch < self.discards.first_epoch)
    }

    /// An operation takes effect in `epoch`. Returns whether it may lose acknowledged commits.
    fn apply_announced_losses(&mut self, operation: u64, epoch: Epoch) -> bool {
        let losses = self.discards.announced.remove(&operation).unwrap_or_default();
        // `FutureCommits` are those that a replaced primary may still acknowledge.
        if losses.contains(&Loss::FutureCommits) {
            self.discards.first_epoch = epoch;
        }
        losses.contains(&Loss::Commits)
    }

    /// Stops requiring the commits whose loss `force` or a take-over has announced.
    pub(crate) fn discard_as_announced(&mut self, operation: u64) {
        let cluster = self.machine.cluster.clone().expect("it has appointed a server");
        if self.apply_announced_losses(operation, cluster.epoch) {
            self.discards.commits.remove(&cluster.eras.current.number);
            self.require_commits(BTreeMap::new());
        }
        // A take-over (survivors found a new Raft cluster) can begin with an older state. The
        // restores that this state does not know are given up.
        self.accepted_restores.retain(|era| *era <= cluster.eras.last_operation);
    }

    /// The cluster changes its era. The next database must have the commits of the previous one,
    /// unless their loss was announced. After an undo, it must also have those that were
    /// acknowledged when it was last in use.
    pub(crate) fn change_era(&mut self, before: &Cluster, after: &Cluster) {
        let may_lose = self.apply_announced_losses(after.eras.last_operation.0, after.epoch);
        if may_lose {
            self.discards.era_epoch = after.epoch;
        }
        let commits = &mut self.discards.commits;
        let inherited =
            if may_lose { None } else { commits.get(&before.eras.current.number).cloned() };
        let required = commits.entry(after.eras.current.number).or_default();
        required.extend(inherited.unwrap_or_default());
        let required = required.clone();
        self.require_commits(required);
        if let Some(OperationKind::Restore { .. }) =
            after.eras.operation.as_ref().map(|it| &it.kind)
        {
            // The restored database is the first backup of its era.
            let restored = self.restored.get(&after.eras.last_operation).cloned();
            self.followers.backups.extend(restored.map(|it| (after.eras.last_operation, it)));
        }
    }

    pub(crate) fn note_upgrade(&mut self, id: ServerId, era: Era) {
        self.discards.upgraded.insert(era, last_change(self.data(id), Change::Commit, Lsn::MAX));
    }

    /// Whether no client has changed the database since its upgrade.
    pub(crate) fn is_unchanged(&self, id: ServerId) -> bool {
        let at_upgrade = self.discards.upgraded.get(&self.server(id).persistent.era);
        at_upgrade == Some(&last_change(self.data(id), Change::Commit, Lsn::MAX))
    }

    /// The last acknowledged commit of an era that these data have.
    fn last_required_commit(&self, era: Era, data: &pgraft_model_postgres::Data) -> Option<Prefix> {
        let end = data.end().lsn;
        let required = self.discards.commits.get(&era)?.values().map(|it| it.end);
        // For each epoch, find how much of its acknowledged WAL the data have. If its last commit
        // is at LSN 9 and the data end at 7, they share the WAL up to 7, provided that their record
        // 7 is on the timeline of that commit. The longest shared WAL has the result.
        let shared = required.filter_map(|it| {
            data.prefix(it.lsn.min(end)).filter(|own| own.end.timeline == it.timeline)
        });
        last_change(data, Change::Commit, shared.map(|it| it.end.lsn).max()?)
    }

    /// The last acknowledged commit of the current era that a running server has, apart from
    /// delayed standbys. An operator who follows the advice of the status must not lose it. `None`
    /// also if the operator has chosen another database anyway.
    pub(crate) fn savable(&self) -> Option<Prefix> {
        let eras = &self.cluster()?.eras;
        // From `Accepted` on, a restore or an upgrade replaces the database.
        if eras.stage().is_some_and(|stage| stage >= pgraft_failover::OperationStage::Accepted) {
            return None;
        }
        let servers = self.ids().filter(|id| self.runs(*id)).map(|id| self.server(id));
        let able = servers.filter(|it| {
            it.status.running
                && it.status.delay.is_none()
                && it.persistent.era == eras.current.number
        });
        able.filter_map(|it| self.last_required_commit(it.persistent.era, it.data.as_ref()?))
            .max_by_key(|it| it.end)
    }

    /// The servers are about to delete the databases of these eras. The archive must have their
    /// commits, unless the loss is announced.
    pub(crate) fn check_finish(&mut self, eras: &BTreeSet<Era>, is_announced: bool) {
        let folders = self.servers.iter().filter(|it| !it.is_off).flat_map(|it| &it.era_folders);
        // An era folder keeps a former database beside the data directory.
        let unarchived = folders.filter(|(era, _)| eras.contains(era)).find_map(|(era, folder)| {
            let (_, data) = folder.database.as_ref()?;
            let lsn = self.last_required_commit(*era, data)?.end.lsn;
            // An LSN counts records from 1, and a record's content identifies it.
            let record = data.records[usize::try_from(lsn.0).ok()? - 1];
            (!self.followers.archived.contains(&record.content)).then_some((*era, lsn))
        });
        if !is_announced && let Some(it) = unarchived {
            self.violate(Property::KeptUntilFinish, &format!("the archive lacks {it:?}"));
        }
    }
}

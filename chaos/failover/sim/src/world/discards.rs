//! Checks that only announced commits disappear, from the database and from the archive.
//!
//! A command such as `force` or a restore *announces* its losses to the operator. This file records
//! them, and reduces the commits that later primaries must have accordingly. An epoch is one choice
//! of a primary. An era is one database of the cluster; a restore or a major upgrade begins the
//! next.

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
    /// By operation: the losses that the operator has accepted.
    announced: BTreeMap<u64, Vec<Loss>>,
    /// By era and epoch: the last acknowledged commit of a client that has not been given up.
    commits: BTreeMap<Era, BTreeMap<Epoch, Prefix>>,
    /// By era: the last commit that an upgrade has carried over.
    pub(super) upgraded: BTreeMap<Era, Option<Prefix>>,
    /// The operator has given up what the primaries of earlier epochs still acknowledge.
    pub(super) first_epoch: Epoch,
    /// The first epoch after the last era whose commits the operator has given up.
    pub(super) era_epoch: Epoch,
}

impl World {
    pub(crate) fn announce_losses(&mut self, operation: u64, losses: Vec<Loss>) {
        self.discards.announced.entry(operation).or_default().extend(losses);
    }

    pub(super) fn note_commit(&mut self, id: ServerId, epoch: Epoch, lsn: Lsn) {
        let era = self.server(id).persistent.era;
        let commit = last_change(self.data(id), Change::Commit, lsn);
        self.discards.commits.entry(era).or_default().extend(commit.map(|it| (epoch, it)));
        commit.into_iter().for_each(|it| self.note_restorable(id, epoch, it));
    }

    /// Whether this server still acts as a primary whose commits the operator has given up.
    pub(crate) fn is_deposed(&self, id: ServerId) -> bool {
        matches!(self.server(id).gate, Gate::Lead { epoch } if epoch < self.discards.first_epoch)
    }

    /// An operation takes effect in `epoch`. Returns whether it may lose acknowledged commits.
    fn apply_announced_losses(&mut self, operation: u64, epoch: Epoch) -> bool {
        let losses = self.discards.announced.remove(&operation).unwrap_or_default();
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
        self.accepted_restores.retain(|era| *era <= cluster.eras.last_operation);
    }

    /// The cluster changes its database. The next one must have the commits that it has
    /// acknowledged itself before, and those of the previous one unless their loss was announced.
    pub(crate) fn change_era(&mut self, before: &Cluster, after: &Cluster) {
        let may_lose = self.apply_announced_losses(after.eras.last_operation.0, after.epoch);
        if may_lose {
            self.discards.era_epoch = after.epoch;
        }
        let commits = &mut self.discards.commits;
        let left = commits.get(&before.eras.current.number).cloned().filter(|_| !may_lose);
        let required = commits.entry(after.eras.current.number).or_default();
        required.extend(left.into_iter().flatten());
        let required = required.clone();
        self.require_commits(required);
        if let Some(OperationKind::Restore { .. }) =
            after.eras.operation.as_ref().map(|it| &it.kind)
        {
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
        let shared = required.filter_map(|it| {
            data.prefix(it.lsn.min(end)).filter(|own| own.end.timeline == it.timeline)
        });
        last_change(data, Change::Commit, shared.map(|it| it.end.lsn).max()?)
    }

    /// The last acknowledged commit that a running server has, unless the operator wants another
    /// database anyway.
    pub(crate) fn savable(&self) -> Option<Prefix> {
        let eras = &self
            .cluster()
            .filter(|it| it.eras.stage() < Some(pgraft_failover::OperationStage::Accepted))?
            .eras;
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
        let lacks = folders.filter(|it| eras.contains(it.0)).find_map(|(era, folder)| {
            let (_, data) = folder.database.as_ref()?;
            let lsn = self.last_required_commit(*era, data)?.end.lsn;
            let record = data.records[usize::try_from(lsn.0).ok()? - 1];
            (!self.followers.archived.contains(&record.content)).then_some((*era, lsn))
        });
        if let Some(it) = lacks.filter(|_| !is_announced) {
            self.violate(Property::KeptUntilFinish, &format!("the archive lacks {it:?}"));
        }
    }
}

//! Models the systems outside of the cluster that depend on its commits: the WAL archive with its
//! backups, a logical subscriber, and the publisher of the cluster's own subscription. It checks
//! that logical replication skips nothing after a loss of commits.
//!
//! An LSN counts records, and a record's random content identifies it. An era is one database of
//! the cluster; a restore or a major upgrade begins the next.

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Era, Lsn, Position, ServerId, Timeline, WalTail};
use pgraft_model_postgres::{Data, Prefix, lsn_after};
use pgraft_supervisor::Gate;

use super::{EraFolder, World};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;

/// The number of records in a file of the archive.
pub(super) const SEGMENT: usize = 8;
/// A record's content modulo this number is its [`Change`].
pub(super) const CHANGE_KINDS: u64 = 4;

/// The kind of a record, which is in the last two bits of its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// A record of PostgreSQL itself.
    Nothing,
    Commit,
    /// The subscription of the cluster is created again.
    Subscribe,
    /// The subscription is disabled.
    Unsubscribe,
}

/// The WAL up to the last such change at or before `lsn`.
pub(crate) fn last_change(data: &Data, change: Change, lsn: Lsn) -> Option<Prefix> {
    let records = data.records.iter().take(usize::try_from(lsn.0).unwrap_or(usize::MAX));
    // The first record is from `initdb`. Its content is the system identifier, and has no kind.
    let mut changes = records.enumerate().skip(1);
    let (place, _) = changes.rfind(|(_, it)| it.content % CHANGE_KINDS == change as u64)?;
    data.prefix(lsn_after(place + 1))
}

/// The beginning of the subscription, if it is enabled.
pub(crate) fn subscription(data: &Data) -> Option<Lsn> {
    let lsn = |change| last_change(data, change, Lsn::MAX).map(|it| it.end.lsn);
    let created = lsn(Change::Subscribe)?;
    let is_enabled = lsn(Change::Unsubscribe).is_none_or(|disabled| disabled < created);
    is_enabled.then_some(created)
}

#[derive(Debug, Default)]
pub(crate) struct Followers {
    /// The contents of the archived records.
    pub(crate) archived: BTreeSet<u64>,
    /// By era: what its backup and the archive can restore.
    pub(crate) backups: BTreeMap<Era, Data>,
    /// Until then, the archive takes no files.
    pub(crate) outage_until_ms: u64,
    /// The last commit that the subscriber has got.
    pub(crate) subscriber: Option<Prefix>,
    /// For each subscription: the last commit that it has confirmed to its publisher.
    publisher: BTreeMap<u64, Prefix>,
}

impl World {
    pub(crate) fn write_record(&mut self, id: ServerId, timeline: Timeline, change: Change) {
        let content = self.draw(0..=u64::MAX) / CHANGE_KINDS * CHANGE_KINDS + change as u64;
        self.append(id, timeline, content);
    }

    /// Archives a primary's full segments up to `confirmed`, unless the archive is down. Returns
    /// the end of the last full segment up to which the archive has this server's WAL.
    pub(crate) fn archive_records(&mut self, id: ServerId, confirmed: Lsn) -> Position {
        let era = self.server(id).persistent.era;
        let data = self.data(id);
        let end = usize::try_from(confirmed.0).expect("a run is short") / SEGMENT * SEGMENT;
        let is_new =
            end > 0 && self.followers.backups.get(&era).is_none_or(|it| it.records.len() != end);
        if is_new && self.followers.outage_until_ms <= self.now_ms {
            let whole = Data { system: data.system, records: data.records[..end].to_vec() };
            self.store_in_archive(&whole);
            self.followers.backups.insert(era, whole);
        }
        let data = self.data(id);
        let len = data.records.partition_point(|it| self.followers.archived.contains(&it.content));
        Position { lsn: lsn_after(len / SEGMENT * SEGMENT), ..data.end() }
    }

    /// What a restore on this server can recover.
    pub(crate) fn backup_for(&self, id: ServerId, era: Era) -> Option<&Data> {
        let server = self.server(id);
        // A delayed standby is a backup itself.
        let is_delayed_in_era = server.files.delay.is_some() && server.persistent.era == era;
        if is_delayed_in_era && let Some(own) = &server.data {
            return Some(own);
        }
        self.followers.backups.get(&era)
    }

    /// The archived WAL, if it continues the timeline of a server that follows no primary.
    pub(crate) fn archived_continuation(&self, id: ServerId) -> Option<&Data> {
        let server = self.server(id);
        // The gate is the server's replication proxy. While it is closed, no WAL is streamed.
        if server.gate != Gate::Closed || self.now_ms < self.followers.outage_until_ms {
            return None;
        }
        let own = server.data.as_ref()?;
        let all = self.followers.backups.get(&server.persistent.era)?;
        (all.records.starts_with(&own.records) && all.end().timeline == own.end().timeline)
            .then_some(all)
    }

    /// Replays archived WAL on a server, up to `end`.
    pub(crate) fn catch_up(&mut self, id: ServerId, end: Lsn) {
        let Some(all) = self.archived_continuation(id).cloned() else { return };
        let count = usize::try_from(end.0).unwrap_or(usize::MAX);
        for record in all.records.iter().take(count).skip(self.data(id).records.len()) {
            self.append(id, all.end().timeline, record.content);
        }
    }

    /// The ends of the databases that a server keeps in era folders, beside its data directory.
    pub(crate) fn wal_tails(&self, id: ServerId) -> BTreeMap<Era, WalTail> {
        let all = self.server(id).era_folders.iter().filter_map(
            |(era, EraFolder { state, database })| {
                let (_, data) = database.as_ref()?;
                let end = data.end();
                let archived = Some(state.archived.map_or(Lsn::INVALID, |it| it.lsn));
                Some((*era, WalTail { end, archived, is_whole: state.is_usable() }))
            },
        );
        all.collect()
    }

    /// Archives the WAL in an era folder, and returns how far. `with_last` includes the unfinished
    /// last segment.
    pub(crate) fn archive_rest(&mut self, id: ServerId, era: Era, with_last: bool) -> Option<Lsn> {
        let (_, mut data) = self.server(id).era_folders.get(&era)?.database.clone()?;
        if !with_last {
            data.records.truncate(data.records.len() / SEGMENT * SEGMENT);
        }
        if self.followers.outage_until_ms <= self.now_ms {
            self.store_in_archive(&data);
        } else if self.bug != Some(PlantedBug::ArchiveBelieved) {
            // The archive is down. The planted bug reports a success nevertheless.
            return None;
        }
        Some(lsn_after(data.records.len()))
    }

    /// Adds the records from the end backwards, until one is archived already.
    fn store_in_archive(&mut self, data: &Data) {
        for record in data.records.iter().rev() {
            let is_new = self.followers.archived.insert(record.content);
            if !is_new {
                break;
            }
        }
    }

    /// Advances logical replication in both directions to the last confirmed commit of the primary
    /// `id`. Neither direction may continue if the primary has lost the commit at which it stood.
    ///
    /// An outside *subscriber* reads from the cluster's slot. It would continue after the lost
    /// commit, and skip what the primary has written in its place. The cluster's own *subscription*
    /// reads from an outside publisher, which never sends the rows of the lost commit again.
    pub(crate) fn replicate_logically(&mut self, id: ServerId, confirmed: Lsn) {
        let data = self.data(id);
        let files = self.server(id).files;
        let end = last_change(data, Change::Commit, confirmed);
        let is_lost = |it: &Prefix| !data.contains(*it);
        // After a loss of commits, pgraft *holds* the subscription, which then does not run. A
        // subscription's `name` is the content of the record that has created it, so the publisher
        // has no position for one that was created anew.
        let begun = if files.holds_subscriptions { None } else { subscription(data) };
        let name = begun
            .map(|lsn| data.records[usize::try_from(lsn.0).expect("it was a place") - 1].content);
        let misses = name.and_then(|it| self.followers.publisher.get(&it)).is_some_and(is_lost);
        if files.has_logical_slot && self.followers.subscriber.as_ref().is_some_and(is_lost) {
            self.violate(
                Property::SubscriberRight,
                &format!("the subscriber of server {id} skips commits"),
            );
        } else if misses {
            self.violate(
                Property::SubscriberRight,
                &format!("the subscription of server {id} skips rows"),
            );
        }
        let Some(end) = end else { return };
        if files.has_logical_slot {
            self.followers.subscriber = Some(end);
        }
        if let Some(name) = name {
            self.followers.publisher.insert(name, end);
        }
    }
}

//! Simulates point-in-time restores from base backups, the archive and the servers' WAL. The real
//! [`Restore`] chooses the backup, and the *path*: the timelines that lead to the target. At each
//! appointment of a primary, which begins an epoch, this file checks that a restore finds the last
//! acknowledged commits that still exist. An LSN counts records.
//!
//! A *fork* is where a timeline branches off its parent. In a *take-over*, the survivors of a lost
//! majority found a new Raft cluster. A record's random `content` identifies it.

use std::collections::BTreeMap;

use pgraft_failover::{
    Appointment, AppointmentReason, Cluster, Command, Epoch, Lsn, Position, RecoveryTarget,
    ServerId, Statement, Timeline,
};
use pgraft_model_postgres::{Data, Prefix, Record};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::restore::{
    Backup, Branch, Fallback, PathStep, Restore, Shortfall, forks_within,
};

use super::followers::CHANGE_KINDS;
use super::{Change, World};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;

/// The number of records in a segment.
const SEGMENT: u64 = super::followers::SEGMENT as u64;
/// The end of the one record that `initdb` writes.
const AFTER_INITDB: Lsn = Lsn(1);
/// The first base backup ends with the record after that.
const FIRST_BACKUP_END: Lsn = Lsn(2);
/// The number of records between two base backups.
const BACKUP_INTERVAL: u64 = 13;
/// The number of records that are written during a base backup.
const BACKUP_LENGTH: u64 = 3;
/// A check restores the last commit of each of so many epochs.
const CHECKED_EPOCHS: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Restores {
    /// The history of appointments, as the failover state machine records it.
    appointments: Vec<Appointment>,
    backups: Vec<Backup>,
    /// By name: the WAL up to the end of each backup.
    contents: BTreeMap<String, Data>,
    /// By content: when each record was written. Each record and each appointment takes 1 ms.
    times_us: BTreeMap<u64, u64>,
    clock_ms: u64,
    /// The last acknowledged commit of each epoch.
    last_commits: BTreeMap<Epoch, Commit>,
}

#[derive(Clone, Copy, Debug)]
struct Commit {
    wal: Prefix,
    time_us: u64,
}

/// A place that has WAL: the archive of one database, or a folder of a server.
struct Source<'a> {
    data: &'a Data,
    wal: WalHistory,
}

/// A recovered database. If it does not reach the target, it ends at the last possible one.
pub(crate) struct Recovered {
    pub(crate) data: Data,
    pub(crate) is_at_target: bool,
}

/// The index of the record after `lsn`.
fn record_index(lsn: Lsn) -> usize {
    usize::try_from(lsn.0).unwrap_or(usize::MAX)
}

impl Source<'_> {
    /// The lines of a history file. Only a timeline with a record has one.
    fn history(&self, timeline: Timeline) -> Option<&[Position]> {
        let WalHistory(timeline_ends) = &self.wal;
        let ancestors = timeline_ends.iter().position(|it| it.timeline == timeline)?;
        Some(&timeline_ends[..ancestors])
    }

    /// The record after `lsn`, in a segment with the name of this timeline.
    fn record(&self, timeline: Timeline, lsn: Lsn) -> Option<Record> {
        let fork = self.history(timeline)?.last().map_or(Lsn::INVALID, |it| it.lsn);
        let record = *self.data.records.get(record_index(lsn))?;
        // A timeline's files begin with the segment of its fork, which includes the parent's
        // records before the fork.
        (fork.segment_number(SEGMENT) <= lsn.segment_number(SEGMENT) && record.timeline <= timeline)
            .then_some(record)
    }
}

fn find_path(restore: &Restore, branch: Branch, sources: &[Source<'_>]) -> Option<WalHistory> {
    let mut search = restore.path(branch);
    loop {
        let history = sources.iter().find_map(|it| it.history(search.wanted()));
        match search.answer(history.unwrap_or_default()) {
            PathStep::Found(path) => return Some(path),
            PathStep::Next => {}
            PathStep::Missing => return None,
        }
    }
}

/// Builds the entry that the failover state machine adds to its history of appointments, with only
/// the fields that a restore reads.
fn appointment(time_ms: u64, before: &Cluster, command: &Command, after: &Cluster) -> Appointment {
    let Cluster { epoch, primary, timeline, .. } = *after;
    // A server reports the end of its WAL when it *leaves* the old primary. The new primary's
    // report is either this command or already in the state.
    let position = match command {
        Command::State { from, statement: Statement::Leave(it), .. } if *from == primary => {
            it.position
        }
        _ => before.leave_report(primary).map(|it| it.position).unwrap_or_default(),
    };
    let reason = if before.eras.current.number != after.eras.current.number {
        // A new era means that the cluster has another database.
        AppointmentReason::Restore
    } else if before.sites.replaced.is_some() {
        AppointmentReason::TakeOver
    } else if matches!(command, Command::Force(_)) {
        AppointmentReason::Forced
    } else {
        AppointmentReason::Failover
    };

    Appointment { epoch, time_ms, reason, timeline, position, ..Appointment::default() }
}

impl World {
    /// Gives a new record its time, and makes a base backup if one is due. Only the first server
    /// that appends a record counts, so the backups come from primaries, including replaced ones.
    pub(super) fn note_record(&mut self, id: ServerId, content: u64) {
        if !self.has_operator || self.restores.times_us.contains_key(&content) {
            return;
        }
        self.restores.clock_ms += 1;
        self.restores.times_us.insert(content, self.restores.clock_ms * 1_000);
        let lsn = self.data(id).end().lsn;
        if lsn == FIRST_BACKUP_END || lsn.is_multiple_of(BACKUP_INTERVAL) {
            let data = self.data(id).clone();
            let name = content.to_string();
            let start_lsn = lsn.saturating_sub(BACKUP_LENGTH).max(AFTER_INITDB);
            let start = data.prefix(start_lsn).expect("it is early").end;
            let start_us = self.time_us(data.records[record_index(start.lsn)]);
            self.restores.contents.insert(name.clone(), data);
            self.restores.backups.push(Backup { name, start, start_us, has_errors: false });
        }
    }

    fn time_us(&self, record: Record) -> u64 {
        self.restores.times_us.get(&record.content).copied().unwrap_or(0)
    }

    /// A primary has acknowledged this commit.
    pub(super) fn note_restorable(&mut self, id: ServerId, epoch: Epoch, wal: Prefix) {
        let is_present = |it: &Cluster| it.epoch == epoch && it.timeline == wal.end.timeline;
        if self.has_operator && self.cluster().is_some_and(is_present) {
            let time_us = self.time_us(self.data(id).records[record_index(wal.end.lsn - 1)]);
            self.restores.last_commits.insert(epoch, Commit { wal, time_us });
        }
    }

    /// The state machine is about to get the state `after`. If that appoints a primary, this
    /// records the appointment and checks the restores. The new timeline has no file yet, so the
    /// check also covers what a failed promotion leaves behind.
    pub(crate) fn note_appointment(&mut self, command: &Command, after: &Cluster) {
        let before = self.machine.cluster.clone();
        // A new Raft cluster begins with an older state, or with none. The epochs that it does not
        // know are forgotten here, too.
        let known = before.as_ref().map_or(Epoch(0), |it| it.epoch);
        self.restores.appointments.retain(|it| it.epoch <= known);
        self.restores.last_commits.retain(|epoch, _| *epoch <= known);
        // `replaced` is set from a take-over by the surviving servers until its first appointment.
        let is_new = self.has_operator && known != after.epoch && after.sites.replaced.is_none();
        if is_new && let Some(before) = before {
            self.restores.clock_ms += 1;
            let row = appointment(self.restores.clock_ms, &before, command, after);
            self.restores.appointments.push(row);
            self.check_restores(after);
        }
    }

    /// For the last commit of each recent epoch: if any source still has it, a restore to its time
    /// must recover it.
    fn check_restores(&mut self, cluster: &Cluster) {
        let sources = self.sources();
        let commits = self.restores.last_commits.values().rev().take(CHECKED_EPOCHS);
        let mut existing = commits.filter(|it| sources.iter().any(|to| to.data.contains(it.wal)));
        let hidden = existing.find(|commit| {
            let found = self.recover(cluster, RecoveryTarget::Time(commit.time_us));
            !found.is_some_and(|it| it.is_at_target && it.data.contains(commit.wal))
        });
        if let Some(commit) = hidden {
            let how = format!("a restore lacks {commit:?} after {:?}", self.restores.appointments);
            self.violate(Property::RestoreComplete, &how);
        }
    }

    /// The archive of each database, and all that the running servers have: former databases, files
    /// that a base backup has moved aside, and the data directory.
    fn sources(&self) -> Vec<Source<'_>> {
        let servers = self.ids().filter(|id| self.runs(*id)).map(|id| self.server(id));
        let folders = servers.flat_map(|server| {
            let kept = server
                .era_folders
                .values()
                .flat_map(|folder| &folder.database)
                .chain(&server.moved_aside);
            kept.map(|(_, data)| data).chain(&server.data)
        });
        let all = self.followers.backups.values().chain(folders);
        all.map(|data| Source { data, wal: data.wal() }).collect()
    }

    /// What `pgraft failover restore --to` recovers. It tries one backup after the other, and
    /// replays the WAL along the path. `None` if it gets no consistent database.
    pub(crate) fn recover(&self, cluster: &Cluster, target: RecoveryTarget) -> Option<Recovered> {
        let appointments = self.restores.appointments.clone();
        let mut sources = self.sources();
        let restore = Restore { target, appointments, timeline: cluster.timeline };
        // A forced promotion or a take-over splits the history. A restore first tries the branch
        // with the discarded commits, and then the one that the cluster has kept.
        let first = find_path(&restore, Branch::Discarded, &sources)?;
        for backup in restore.backups(&first, &self.restores.backups) {
            let mut branch = Branch::Discarded;
            let mut path = first.clone();
            while path.leads_to(backup.start) {
                let content = &self.restores.contents[&backup.name];
                let records = content.records[..record_index(backup.start.lsn)].to_vec();
                let mut data = Data { system: cluster.system_id, records };
                // A finished backup has the WAL that makes it consistent.
                sources.push(Source { data: content, wal: content.wal() });
                let is_at_target = self.replay(&mut data, &path, target, &sources);
                sources.pop();
                let end_lsn = data.end().lsn;
                let is_consistent = data.contains(content.all());
                if is_at_target {
                    if is_consistent {
                        return Some(Recovered { data, is_at_target });
                    }
                    // The replay has stopped before the end of this backup, so try the next one.
                    break;
                }
                // The WAL ends before the target. The real code decides what to try next.
                let wal = Shortfall { end_lsn, cut_lsn: end_lsn, is_consistent };
                match restore.fallback(branch, &path, backup, wal) {
                    Fallback::NextBackup => break,
                    Fallback::KeptBranch => branch = Branch::Kept,
                    Fallback::Refuse => {
                        return is_consistent.then_some(Recovered { data, is_at_target });
                    }
                }
                path = find_path(&restore, branch, &sources)?;
            }
        }
        None
    }

    /// Appends the WAL along `path` to `data`. Returns whether the target is reached.
    fn replay(
        &self,
        data: &mut Data,
        path: &WalHistory,
        target: RecoveryTarget,
        sources: &[Source<'_>],
    ) -> bool {
        while let Some(record) = self.next_record(path, data.end().lsn, sources) {
            // As in PostgreSQL, only commits are compared with a target time.
            let is_commit = record.content % CHANGE_KINDS == Change::Commit as u64;
            let time_us = self.time_us(record);
            if is_commit && matches!(target, RecoveryTarget::Time(us) if time_us > us) {
                return true;
            }
            data.append(record.timeline, record.content);
            if (is_commit && RecoveryTarget::Time(time_us) == target)
                || RecoveryTarget::Lsn(data.end().lsn) == target
            {
                return true;
            }
        }
        false
    }

    /// Reads the record after `lsn`. If timeline 2 forks from 1 within its segment, the file of
    /// timeline 2 is tried first. A record before the fork can also come from that of timeline 1.
    fn next_record(&self, path: &WalHistory, lsn: Lsn, sources: &[Source<'_>]) -> Option<Record> {
        let start = lsn.align_down(SEGMENT);
        let WalHistory(timeline_ends) = path;
        // The segment's file has the name of the timeline at the segment's end.
        let owner = timeline_ends.iter().copied().find(|it| it.lsn >= start + SEGMENT);
        let parents = forks_within(path, start..start + SEGMENT)
            .filter(|it| lsn < it.lsn && self.bug != Some(PlantedBug::ParentSegmentUnread));
        let mut files = owner.into_iter().chain(parents);
        files.find_map(|file| sources.iter().find_map(|it| it.record(file.timeline, lsn)))
    }
}

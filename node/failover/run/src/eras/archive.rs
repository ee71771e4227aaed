//! Fetches the WAL for a point-in-time restore into the era folder (a database kept beside the data
//! directory) that has the base backup, and truncates it at the target. PostgreSQL cannot replay
//! what it lacks, so no setting and no restart lets the database pass the target.
//!
//! Each segment comes from the archive or, failing that, from a server. A [`TargetSearch`] reads
//! the records as they arrive, and finds the *cut*: the LSN at which the restore ends. The *path*
//! is the chain of timelines that leads to the target. Where a forced promotion has discarded
//! commits, there are two paths, and a [`Branch`] selects one: `Discarded` follows those commits
//! and is tried first, and `Kept` follows the history that the cluster has continued. An era is one
//! database of the cluster; a restore or a major upgrade begins the next.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::{EraEnd, Lsn, Position, RecoveryTarget, ServerId, Timeline};
use pgraft_supervisor::WalHistory;
use pgraft_supervisor::keeper::Keeper;
use pgraft_supervisor::restore::{
    Backup, Branch, Fallback, PathStep, Restore, Shortfall, forks_within,
};
use tokio::time::{Instant, sleep, timeout};

use super::backups::{self, LABEL};
use super::{RETRY_INTERVAL, Staging, sources, times};
use crate::archive::lookup::{self, INCOMING};
use crate::directory::WAL;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::protocol::SegmentRequest;
use crate::postgres::children::run_tool;
use crate::postgres::process_tree::require_stopped;
use crate::postgres::records::wal_reader;
use crate::postgres::scan::{RestoreEnd, TargetSearch, TargetSearchOutcome};
use crate::postgres::timelines::{TimelineFiles, history_text};
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::run_blocking;
use crate::{files, history};

/// How long a segment that the primary has written may take to reach the archive.
const ARCHIVER_LIMIT: Duration = Duration::from_secs(30);

/// How long `restore_command` may take for a file that no server has.
const FILE_LIMIT: Duration = Duration::from_mins(60);

/// Fetches the WAL of one restore.
pub(super) struct WalFetcher<'a> {
    /// Whether the last `restore_command` has timed out. The servers are then asked sooner.
    pub(super) is_slow: Cell<bool>,
    pub(super) hub: &'a Hub,
    pub(super) staging: &'a Staging,
    pub(super) era_folder: &'a Path,
    pub(super) restore_command: String,
    pub(super) restore: &'a Restore,
    /// The first file that only a server had, although it was not on its way to the archive.
    pub(super) first_missing_file: Cell<Option<String>>,
}

/// Where a copy of a segment can be.
#[derive(Clone, Copy)]
struct SegmentSource {
    /// `None` stands for the archive and the backup.
    server: Option<ServerId>,
    /// The timeline in the name of the file, and where the restore leaves that timeline.
    end: Position,
}

impl WalFetcher<'_> {
    /// Runs `restore_command` for one file. Keeps it only if it is the `wanted` segment or, for a
    /// history file, not empty.
    async fn fetch(
        &self,
        wal_folder: &WalFolder,
        name: WalFile,
        wanted: Option<SegmentRequest>,
    ) -> Result<()> {
        let file_name = wal_folder.file_name(name);
        let file = wal_folder.path(name);
        let incoming = self.era_folder.join(INCOMING);
        // pgBackRest needs a data directory with a control file to find the archive. History files
        // are fetched before the backup is in the era folder. The running server's data directory
        // stands in then, and the destination is given with its whole path.
        let has_backup = files::exists(&self.era_folder.join("global"))?;
        let pgdata = if has_backup { self.era_folder } else { &self.hub.options.pgdata };
        let to = if has_backup { INCOMING.into() } else { incoming.to_string_lossy() };
        let mut command =
            lookup::command(self.hub.programs, &self.restore_command, pgdata, &file_name, &to);
        command.current_dir(self.era_folder);
        let fetched = run_tool("restore_command", self.staging.as_writer(&mut command)).await;
        let fits = move |it: Vec<u8>| {
            wanted.map_or(!it.is_empty(), |wanted| sources::is_wanted_segment(wanted, &it))
        };
        run_blocking(move || match fetched {
            // The archiver may have written only a part so far.
            Ok(()) if !files::read(&incoming)?.is_some_and(fits) => {
                files::remove(&incoming).and(retryable("its file is incomplete or damaged"))
            }
            Ok(()) => files::rename(&incoming, &file),
            failed => files::remove(&incoming).and(failed),
        })
        .await
    }

    /// The cluster's record of the end of the era whose last timeline is `last`.
    fn era_end(&self, last: Option<Timeline>) -> Option<EraEnd> {
        self.hub.keeper().cluster()?.discards.era_ends.get(&last?).cloned()
    }

    /// The timelines that lead to the target.
    pub(super) async fn path(&self, branch: Branch) -> Result<WalHistory> {
        let mut search = self.restore.path(branch);
        let folder = self.era_folder.join(WAL);
        run_blocking(move || files::create_private_folder(&folder)).await?;
        loop {
            let timeline = search.wanted();
            let history = self.history(timeline).await?;
            match search.answer(history.as_deref().unwrap_or_default()) {
                PathStep::Found(path) => return Ok(path),
                PathStep::Next => {}
                PathStep::Missing => {
                    let why = history.err().map_or("it has no parent".into(), |it| it.to_string());
                    return retryable(format!(
                        "the archive lacks {timeline:08X}.history ({why}); check restore_command, \
                         or copy this file from the pg_wal of a server into the archive"
                    ));
                }
            }
        }
    }

    /// Returns the forks in the history of a timeline. Asks the failover state machine, this
    /// server's data directory, and then the archive. The inner error is that of `restore_command`.
    async fn history(&self, timeline: Timeline) -> Result<Result<Vec<Position>>> {
        if let Some(forks) =
            history::whole_history(self.hub, self.staging.history, timeline).await?
        {
            return Ok(Ok(forks));
        }
        let own = TimelineFiles::of(&self.hub.options.pgdata).history(timeline)?;
        if !own.is_empty() || timeline == Timeline(1) {
            return Ok(Ok(own));
        }
        // The name of a history file does not depend on the segment size, so 0 will do.
        let fetched =
            self.fetch(&WalFolder::new(self.era_folder, 0), WalFile::History(timeline), None).await;
        let lines = TimelineFiles::of(self.era_folder).history(timeline)?;
        Ok(if lines.is_empty() { fetched.map(|()| lines) } else { Ok(lines) })
    }

    /// Fetches the WAL from the start of the backup `origin` to the target. Returns where the
    /// restore ends, or `None` if an older backup must be tried.
    pub(super) async fn fetch_up_to_target(
        &self,
        branch: Branch,
        path: &WalHistory,
        origin: &Backup,
    ) -> Result<Option<(Timeline, RestoreEnd)>> {
        let start = origin.start.lsn;
        let target = self.restore.target;
        let control = self.hub.programs.control_data(self.era_folder).await?;
        let wal_folder = WalFolder::new(self.era_folder, control.wal_sizes().segment_bytes);
        let label =
            String::from_utf8_lossy(&files::required(&self.era_folder.join(LABEL))?).into_owned();
        let is_of_standby = backups::label_field(&label, "BACKUP FROM") == Some("standby");
        // If this is true, the backup is used only if its WAL has a commit before the cut.
        let needs_commit = self.may_precede_backup(&label).await;
        let reader = wal_reader(self.era_folder.join(WAL), path.clone(), control.wal_sizes());
        // A standby writes no record for the end of its backup; the control file has that LSN.
        let backup_end = is_of_standby.then(|| control.min_recovery_point().lsn);
        let mut search = TargetSearch::new(reader, target, start, backup_end);
        // `last` is the last timeline of the target's era, if that era is over. `fork` is where
        // the cluster has left the discarded commits, if this branch follows some.
        let last = self.restore.last_of_era();
        let fork = self.restore.discarded(branch);
        let mut why = String::new();
        // These are the fetched segments that the search has not passed, as a record can span
        // several.
        let mut unread: Vec<SegmentRequest> = Vec::new();
        for name in wal_folder.segments(path, start) {
            let WalFile::Segment(start) = name else { continue };
            let progress = format!("fetching {} for the restore", wal_folder.file_name(name));
            self.staging.progress.replace(progress);
            let finding;
            let wanted = SegmentRequest {
                system: control.system_id(),
                start,
                bytes: wal_folder.segment_bytes,
            };
            unread.retain(|it| search.next_lsn < it.start.lsn + it.bytes);
            (search, finding) =
                self.search_segment(search, &wal_folder, path, (&unread, wanted)).await?;
            unread.push(wanted);
            // Usually a commit after the target proves that the target is reached. If the target
            // lies after the last commit of a former era, there is no such commit. The search then
            // ends where the cluster has recorded the end of that era's WAL (`tail`), provided that
            // no commit can lie beyond it (`is_whole`).
            let tail = if fork.is_none() { self.era_end(last).map(|it| it.tail) } else { None };
            let is_at_end = tail.is_some_and(|it| it.is_whole && it.end.lsn <= search.next_lsn);
            let is_undecided = matches!(finding, Err(_) | Ok(TargetSearchOutcome::NeedsMoreWal));
            match if is_undecided && is_at_end { Ok(search.finish()) } else { finding } {
                Err(error) => why = error.to_string(),
                Ok(TargetSearchOutcome::NeedsMoreWal) => continue,
                Ok(TargetSearchOutcome::BackupTooNew) => return Ok(None),
                Ok(TargetSearchOutcome::Reached) => {
                    if needs_commit && search.cut.commit_us.is_none() {
                        return Ok(None);
                    }
                    return self.end_at(wal_folder, path, search.cut).await;
                }
                Ok(TargetSearchOutcome::NewTablespace) => {
                    // The replay of that record would write into a folder of the running server.
                    why = "a tablespace was created then, so a later target needs a later backup"
                        .to_owned()
                }
            }
            break;
        }
        // The usable WAL has ended without a commit after the target. The refusal of `fall_back`
        // names the time of the last commit as the last reachable target. So exactly that time must
        // be accepted, if the WAL reaches the end of the backup (`is_consistent`).
        if search.is_consistent() && search.cut.commit_us.map(RecoveryTarget::Time) == Some(target)
        {
            return self.end_at(wal_folder, path, search.cut).await;
        }
        self.fall_back(branch, path, origin, search, &why).await
    }

    /// Goes on after the WAL has ended before the target, for the reason `why`: with the other
    /// branch, with an older backup (`None`), or with a refusal.
    async fn fall_back(
        &self,
        branch: Branch,
        path: &WalHistory,
        origin: &Backup,
        search: TargetSearch,
        why: &str,
    ) -> Result<Option<(Timeline, RestoreEnd)>> {
        let wal = Shortfall {
            end_lsn: search.next_lsn,
            cut_lsn: search.cut.lsn,
            is_consistent: search.is_consistent(),
        };
        match self.restore.fallback(branch, path, origin, wal) {
            // No discarded commit is left, so the history that the cluster has continued is tried.
            Fallback::KeptBranch => {
                let path = self.path(Branch::Kept).await?;
                if !path.leads_to(origin.start) {
                    return Ok(None);
                }
                Box::pin(self.fetch_up_to_target(Branch::Kept, &path, origin)).await
            }
            Fallback::NextBackup => Ok(None),
            Fallback::Refuse => {
                let is_former = self.restore.last_of_era().is_some()
                    || self.restore.discarded(branch).is_some();
                let last = self.describe_last_target(&search, is_former).await?;
                retryable(format!("{last}: {why}"))
            }
        }
    }

    /// Whether the target may lie before the start of the backup. The label has only whole seconds:
    /// with a start at 12:00:00, the target 12:00:00.4 can be earlier or later. It is surely later
    /// if the WAL after that start has a commit up to the target.
    async fn may_precede_backup(&self, label: &str) -> bool {
        let start_time = backups::label_field(label, "START TIME").unwrap_or_default();
        let start_us = times::parse(self.staging.config, start_time).await;
        let surely_started_us = start_us.map_or(u64::MAX, |us| us + 1_000_000);
        matches!(self.restore.target, RecoveryTarget::Time(us) if us < surely_started_us)
    }

    /// Truncates the fetched WAL at the cut, and returns the cut with its timeline.
    async fn end_at(
        &self,
        wal_folder: WalFolder,
        path: &WalHistory,
        cut: RestoreEnd,
    ) -> Result<Option<(Timeline, RestoreEnd)>> {
        let path = path.clone();
        let era_folder = self.era_folder.to_owned();
        run_blocking(move || {
            truncate_wal(&era_folder, &wal_folder, &path, cut.lsn).map(|it| Some((it, cut)))
        })
        .await
    }

    /// Tells the operator how far a restore can reach. An LSN would refer to the present database,
    /// so only a time is named for a former one.
    async fn describe_last_target(&self, search: &TargetSearch, is_former: bool) -> Result<String> {
        if !search.is_consistent() {
            return Ok("the WAL does not reach the end of the backup".to_owned());
        }
        let lsn = search.cut.lsn.to_string();
        let last = match search.cut.commit_us {
            None if is_former => return Ok("the WAL has no commit after the backup".to_owned()),
            None => lsn,
            Some(us) if is_former => {
                times::format_time(self.staging.config, us).await? + ", in a former database"
            }
            Some(us) => {
                format!(
                    "{lsn}, after the commit of {}",
                    times::format_time(self.staging.config, us).await?
                )
            }
        };
        Ok(format!("the last target that can be reached is {last}"))
    }

    /// Where to look for a segment that the archive lacks: on the servers, this one first, and then
    /// under the name of each parent timeline that ends inside the segment.
    fn other_sources(
        &self,
        path: &WalHistory,
        SegmentRequest { start, bytes, .. }: SegmentRequest,
    ) -> Vec<SegmentSource> {
        let mut ids =
            Vec::from_iter(self.hub.known_members().unwrap_or_default().members.into_keys());
        ids.sort_by_key(|id| Some(*id) != self.hub.keeper().id());
        let of_servers = |end| ids.iter().map(move |id| SegmentSource { server: Some(*id), end });
        let of_parents = forks_within(path, start.lsn..start.lsn + bytes)
            .flat_map(|end| of_servers(end).chain([SegmentSource { server: None, end }]));
        // The segment's own timeline does not end inside it, which `Lsn::MAX` expresses.
        of_servers(Position { lsn: Lsn::MAX, ..start }).chain(of_parents).collect()
    }

    /// The copies of a segment that one source has, zeroed after the end of their timeline.
    async fn copies(
        &self,
        wal_folder: &WalFolder,
        wanted: SegmentRequest,
        source: SegmentSource,
    ) -> Result<Vec<Vec<u8>>> {
        let start = Position { timeline: source.end.timeline, ..wanted.start };
        let wanted = SegmentRequest { start, ..wanted };
        let name = WalFile::Segment(start);
        let mut all = match source.server {
            Some(id) => {
                sources::copies(self.hub, self.staging.links, id, wanted).await.unwrap_or_default()
            }
            None => {
                let _is_often_absent =
                    timeout(ARCHIVER_LIMIT, self.fetch(wal_folder, name, Some(wanted))).await;
                let file = wal_folder.path(name);
                let content = run_blocking(move || files::read(&file)).await?;
                Vec::from_iter(content.filter(|it| sources::is_wanted_segment(wanted, it)))
            }
        };
        let valid = usize::try_from(source.end.lsn - start.lsn).unwrap_or(usize::MAX);
        all.iter_mut().filter_map(|it| it.get_mut(valid..)).for_each(|rest| rest.fill(0));
        Ok(all)
    }

    /// Continues the search through the `wanted` segment: first in the file of the archive or the
    /// backup, then in the other copies. The slice in `segments` has the earlier segments in which
    /// the next record can begin. The inner error says why no copy was good.
    ///
    /// If none is good, all are tried again in two cases: `restore_command` has timed out and can
    /// get more time, or the primary is about to archive the segment.
    async fn search_segment(
        &self,
        mut search: TargetSearch,
        wal_folder: &WalFolder,
        path: &WalHistory,
        segments @ (_, wanted): (&[SegmentRequest], SegmentRequest),
    ) -> Result<(TargetSearch, Result<TargetSearchOutcome>)> {
        let start = wanted.start;
        let began = Instant::now();
        let name = WalFile::Segment(start);
        // The segment lies between the end of the archive and the end of a live primary's WAL.
        // `gate_leads` means that this server is that primary.
        let awaits_archiving = |keeper: &Keeper| {
            let end =
                keeper.live_primary_wal_end().or(keeper.gate_leads().then(|| keeper.flushed()));
            keeper.persistent_state().archived.is_some_and(|it| it.lsn <= start.lsn)
                && end.is_some_and(|end| start.lsn < end.lsn)
        };
        let other_sources = self.other_sources(path, wanted);
        let mut limit = if self.is_slow.get() { RETRY_INTERVAL } else { ARCHIVER_LIMIT };
        loop {
            let may_come = awaits_archiving(&self.hub.keeper());
            let mut finding;
            let fetched = timeout(limit, self.fetch(wal_folder, name, Some(wanted))).await;
            self.is_slow.set(fetched.is_err());
            let fetched = fetched.unwrap_or_else(|_| retryable("restore_command does not answer"));
            (search, finding) =
                sources::advance(self.hub, self.staging.links, search, wal_folder, segments)
                    .await?;
            // No finding means that the file is missing, short or damaged. Then each copy of each
            // other source is written over the unread part, until the search gets through.
            let is_first_copy_good = finding.is_some();
            let mut other_sources = other_sources.iter();
            let mut copies = Vec::new();
            while finding.is_none() {
                if let Some(content) = copies.pop() {
                    // The records that the search has read stay. If it has read none yet, the whole
                    // file is replaced.
                    let valid_up_to = if search.next_lsn > search.backup_start {
                        search.next_lsn
                    } else {
                        Lsn::INVALID
                    };
                    sources::write_segment_from(wal_folder.path(name), start, valid_up_to, content)
                        .await?;
                    (search, finding) = sources::advance(
                        self.hub,
                        self.staging.links,
                        search,
                        wal_folder,
                        segments,
                    )
                    .await?;
                } else if let Some(source) = other_sources.find(|it| search.next_lsn < it.end.lsn) {
                    copies = self.copies(wal_folder, wanted, *source).await?;
                } else {
                    break;
                }
            }
            let file = wal_folder.file_name(name);
            let lsn = search.next_lsn;
            // The operator is warned if the archive should have the file by now (a gap), or has
            // delivered a bad one (damage). A file that is still on its way is no fault.
            if !is_first_copy_good && (!may_come || fetched.is_ok()) {
                self.first_missing_file.set(self.first_missing_file.take().or(Some(file.clone())));
            }
            let may_come = may_come && fetched.is_err();
            let why = match (finding, fetched) {
                (Some(finding), _) => return Ok((search, Ok(finding))),
                (None, Ok(())) => {
                    format!("the archived WAL is damaged or ends at {lsn}, in {file}")
                }
                (None, Err(why)) => format!("the archive lacks {file} ({why})"),
            };
            // No server could stand in for a slow `restore_command`, so it now gets much more time.
            if self.is_slow.get() && limit < FILE_LIMIT {
                limit = FILE_LIMIT;
            } else if !may_come || began.elapsed() > ARCHIVER_LIMIT {
                let why = format!("{why}, and no server that answers has more");
                return Ok((search, retryable(why)));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Removes all WAL from `lsn` on, writes the history files, and marks the rest as archived. Returns
/// the timeline at `lsn`.
pub(super) fn truncate_wal(
    era_folder: &Path,
    wal_folder: &WalFolder,
    path: &WalHistory,
    lsn: Lsn,
) -> Result<Timeline> {
    require_stopped(era_folder)?;
    let WalHistory(timeline_ends) = path;
    let index = timeline_ends.partition_point(|end| end.lsn < lsn);
    let timeline = timeline_ends[index].timeline;
    // The last segment is the one with the last byte that stays.
    let start = (lsn - 1).align_down(wal_folder.segment_bytes);
    let last = Position { timeline, lsn: start };
    let kept = wal_folder.path(WalFile::Segment(last));
    // A segment that contains a fork was fetched under the name of the later timeline. If the cut
    // lies before that fork, the file needs the name of the earlier one.
    wal_folder
        .segments(path, start)
        .take(1)
        .try_for_each(|it| files::rename(&wal_folder.path(it), &kept))?;
    files::zero_from(&kept, lsn - start)?;
    for name in files::names(&era_folder.join(WAL))?.iter().filter_map(|it| wal_folder.parse(it)) {
        let stays =
            matches!(name, WalFile::Segment(it) if it == last || (it < last && it.lsn < start));
        if !stays {
            files::remove(&wal_folder.path(name))?;
        }
    }
    for &Position { timeline, .. } in &timeline_ends[1..=index] {
        files::write(&wal_folder.path(WalFile::History(timeline)), history_text(path, timeline))?;
    }
    // PostgreSQL treats the first timeline without a history file as unused, so gaps are filled.
    TimelineFiles::of(era_folder).write_placeholders(Timeline(1), timeline)?;
    wal_folder.set_all_done(last).map(|()| timeline)
}

//! Fetches the WAL for a restore into the shelf, and cuts it off at the target. PostgreSQL cannot
//! replay what it lacks, so no setting and no restart lets the database pass the target.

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
use super::{RETRY, Staging, sources, times};
use crate::archive::lookup::{self, INCOMING};
use crate::directory::WAL;
use crate::error::{Result, retryable};
use crate::hub::Hub;
use crate::link::protocol::Segment;
use crate::postgres::children::run_tool;
use crate::postgres::records::Reader;
use crate::postgres::scan::{Finding, RestoreEnd, Search};
use crate::postgres::timelines::{TimelineFiles, history_text};
use crate::postgres::wal_folder::{WalFile, WalFolder};
use crate::scope::run_blocking;
use crate::{files, history};

/// How long a segment that the primary has written may take to reach the archive.
const ARCHIVER_LIMIT: Duration = Duration::from_secs(30);

/// How long `restore_command` may take for a file that no server has.
const FILE_LIMIT: Duration = Duration::from_mins(60);

pub(super) struct Archive<'a> {
    /// Whether its last answer was late. The servers are then asked sooner.
    pub(super) is_slow: Cell<bool>,
    pub(super) hub: &'a Hub,
    pub(super) staging: &'a Staging,
    pub(super) shelf: &'a Path,
    /// `restore_command`.
    pub(super) line: String,
    pub(super) restore: &'a Restore,
    /// The first file that only a server had, although it was not on its way to the archive.
    pub(super) lacking: Cell<Option<String>>,
}

/// Where a copy of a segment can be.
#[derive(Clone, Copy)]
struct SegmentSource {
    /// `None` stands for the archive and the backup.
    server: Option<ServerId>,
    /// The timeline in the name of the file, and where the restore leaves that timeline.
    end: Position,
}

impl Archive<'_> {
    async fn fetch(&self, marks: &WalFolder, name: WalFile, wanted: Option<Segment>) -> Result<()> {
        let (text, file, incoming) =
            (marks.file_name(name), marks.path(name), self.shelf.join(INCOMING));
        // pgBackRest needs a control file to find the archive.
        let is_filled = files::exists(&self.shelf.join("global"))?;
        let pgdata = if is_filled { self.shelf } else { &self.hub.options.pgdata };
        let to = if is_filled { INCOMING.into() } else { incoming.to_string_lossy() };
        let mut command = lookup::command(self.hub.programs, &self.line, pgdata, &text, &to);
        command.current_dir(self.shelf);
        let fetched = run_tool("restore_command", self.staging.as_side(&mut command)).await;
        let fits =
            move |it: Vec<u8>| wanted.map_or(!it.is_empty(), |wanted| sources::fits(wanted, &it));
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

    fn ending(&self, last: Option<Timeline>) -> Option<EraEnd> {
        self.hub.keeper().cluster()?.discards.era_ends.get(&last?).cloned()
    }

    /// The timelines that lead to the target.
    pub(super) async fn path(&self, branch: Branch) -> Result<WalHistory> {
        let (mut search, folder) = (self.restore.path(branch), self.shelf.join(WAL));
        run_blocking(move || files::private_folder(&folder)).await?;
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

    /// Asks the machine, the own data directory, and the archive. The inner error is the archive's.
    async fn history(&self, timeline: Timeline) -> Result<Result<Vec<Position>>> {
        if let Some(forks) = history::whole(self.hub, self.staging.history, timeline).await? {
            return Ok(Ok(forks));
        }
        let own = TimelineFiles::of(&self.hub.options.pgdata).history(timeline)?;
        if !own.is_empty() || timeline == Timeline(1) {
            return Ok(Ok(own));
        }
        let fetched =
            self.fetch(&WalFolder::new(self.shelf, 0), WalFile::History(timeline), None).await;
        let lines = TimelineFiles::of(self.shelf).history(timeline)?;
        Ok(if lines.is_empty() { fetched.map(|()| lines) } else { Ok(lines) })
    }

    /// Completes the WAL of the backup on the shelf. Returns `None` if the backup is too new.
    pub(super) async fn fetch_all(
        &self,
        branch: Branch,
        path: &WalHistory,
        origin: &Backup,
    ) -> Result<Option<(Timeline, RestoreEnd)>> {
        let (start, target) = (origin.start.lsn, self.restore.target);
        let control = self.hub.programs.control_data(self.shelf).await?;
        let (label, marks) =
            (self.shelf.join(LABEL), WalFolder::new(self.shelf, control.sizes().0));
        let label = String::from_utf8_lossy(&files::required(&label)?).into_owned();
        let is_of_standby = backups::field(&label, "BACKUP FROM") == Some("standby");
        // The label has whole seconds, and the WAL shows no commit from before the backup.
        let began = times::parse(
            self.staging.config,
            backups::field(&label, "START TIME").unwrap_or_default(),
        );
        let sure_us = began.await.map_or(u64::MAX, |us| us + 1_000_000);
        let needs_commit = matches!(target, RecoveryTarget::Time(us) if us < sure_us);
        let reader = Reader::new(self.shelf.join(WAL), path.clone(), control.sizes());
        let backup = (start, is_of_standby.then(|| control.consistent_at().lsn));
        let mut search = Search::new(reader, target, backup);
        let (last, fork) = (self.restore.last_of_era(), self.restore.discarded(branch));
        let mut why = String::new();
        let mut unread: Vec<Segment> = Vec::new();
        for name in marks.segments(path, start) {
            let WalFile::Segment(start) = name else { continue };
            self.staging
                .doing
                .replace(format!("fetching {} for the restore", marks.file_name(name)));
            let finding;
            let wanted = Segment { system: control.system(), start, bytes: marks.segment_bytes };
            unread.retain(|it| search.at < it.start.lsn + it.bytes);
            (search, finding) = self.read(search, &marks, path, (&unread, wanted)).await?;
            unread.push(wanted);
            // No later commit can prove a target at the end of an era.
            let tail = self.ending(last).map(|it| it.tail).filter(|_| fork.is_none());
            let is_at_end = tail.is_some_and(|it| it.is_whole && it.end.lsn <= search.at);
            let is_open = matches!(finding, Err(_) | Ok(Finding::NeedsMore));
            match if is_open && is_at_end { Ok(search.end()) } else { finding } {
                Err(lack) => why = lack.to_string(),
                Ok(Finding::NeedsMore) => continue,
                Ok(Finding::TooNew) => return Ok(None),
                Ok(Finding::Reached) if needs_commit && search.cut.commit_us.is_none() => {
                    return Ok(None);
                }
                Ok(Finding::Reached) => return self.cut(marks, path, search.cut).await,
                Ok(Finding::NewTablespace) => {
                    why = "a tablespace was created then, so a later target needs a later backup"
                        .to_owned()
                }
            }
            break;
        }
        if search.is_consistent() && search.cut.commit_us.map(RecoveryTarget::Time) == Some(target)
        {
            return self.cut(marks, path, search.cut).await;
        }
        let wal = Shortfall {
            end_lsn: search.at,
            cut_lsn: search.cut.lsn,
            is_consistent: search.is_consistent(),
        };
        match self.restore.fallback(branch, path, origin, wal) {
            Fallback::KeptBranch => {
                let path = self.path(Branch::Kept).await?;
                if !path.leads_to(origin.start) {
                    return Ok(None);
                }
                Box::pin(self.fetch_all(Branch::Kept, &path, origin)).await
            }
            Fallback::NextBackup => Ok(None),
            Fallback::Refuse => {
                let last = self.last_target(&search, last.is_some() || fork.is_some()).await?;
                retryable(format!("{last}: {why}"))
            }
        }
    }

    async fn cut(
        &self,
        marks: WalFolder,
        path: &WalHistory,
        cut: RestoreEnd,
    ) -> Result<Option<(Timeline, RestoreEnd)>> {
        let (path, shelf) = (path.clone(), self.shelf.to_owned());
        run_blocking(move || trim(&shelf, &marks, &path, cut.lsn).map(|it| Some((it, cut)))).await
    }

    /// A position would refer to the present database, so a former one gets only a time.
    async fn last_target(&self, search: &Search, is_former: bool) -> Result<String> {
        let lsn = search.cut.lsn.to_string();
        let last = match search.cut.commit_us {
            _ if !search.is_consistent() => {
                return Ok("the WAL does not reach the end of the backup".to_owned());
            }
            None if is_former => return Ok("the WAL has no commit after the backup".to_owned()),
            None => lsn,
            Some(us) if is_former => {
                times::text(self.staging.config, us).await? + ", in a former database"
            }
            Some(us) => {
                format!(
                    "{lsn}, after the commit of {}",
                    times::text(self.staging.config, us).await?
                )
            }
        };
        Ok(format!("the last target that can be reached is {last}"))
    }

    /// Where to look for a segment that the archive lacks, in this order.
    fn places(
        &self,
        path: &WalHistory,
        Segment { start, bytes, .. }: Segment,
    ) -> Vec<SegmentSource> {
        let mut ids = Vec::from_iter(self.hub.known_members().unwrap_or_default().1.into_keys());
        ids.sort_by_key(|id| Some(*id) != self.hub.keeper().id());
        let of_servers = |end| ids.iter().map(move |id| SegmentSource { server: Some(*id), end });
        let of_parents = forks_within(path, start.lsn..start.lsn + bytes)
            .flat_map(|end| of_servers(end).chain([SegmentSource { server: None, end }]));
        of_servers(Position { lsn: Lsn::MAX, ..start }).chain(of_parents).collect()
    }

    /// The copies of a segment at one place, up to the end of their timeline.
    async fn copies(
        &self,
        marks: &WalFolder,
        wanted: Segment,
        place: SegmentSource,
    ) -> Result<Vec<Vec<u8>>> {
        let start = Position { timeline: place.end.timeline, ..wanted.start };
        let (wanted, name) = (Segment { start, ..wanted }, WalFile::Segment(start));
        let mut all = match place.server {
            Some(id) => {
                sources::copies(self.hub, self.staging.links, id, wanted).await.unwrap_or_default()
            }
            None => {
                let _is_often_absent =
                    timeout(ARCHIVER_LIMIT, self.fetch(marks, name, Some(wanted))).await;
                let file = marks.path(name);
                let content = run_blocking(move || files::read(&file)).await?;
                Vec::from_iter(content.filter(|it| sources::fits(wanted, it)))
            }
        };
        let valid = usize::try_from(place.end.lsn - start.lsn).unwrap_or(usize::MAX);
        all.iter_mut().filter_map(|it| it.get_mut(valid..)).for_each(|rest| rest.fill(0));
        Ok(all)
    }

    /// Searches one segment: that of the archive or of the backup, and then the other copies.
    /// The inner error says why none of them has let the search get on.
    async fn read(
        &self,
        mut search: Search,
        marks: &WalFolder,
        path: &WalHistory,
        segments @ (_, wanted): (&[Segment], Segment),
    ) -> Result<(Search, Result<Finding>)> {
        let (start, began) = (wanted.start, Instant::now());
        let name = WalFile::Segment(start);
        let is_on_its_way = |keeper: &Keeper| {
            let end = keeper.primary_end().or(keeper.gate_leads().then(|| keeper.flushed()));
            keeper.persistent_state().archived.is_some_and(|it| it.lsn <= start.lsn)
                && end.is_some_and(|end| start.lsn < end.lsn)
        };
        let places = self.places(path, wanted);
        let mut limit = if self.is_slow.get() { RETRY } else { ARCHIVER_LIMIT };
        loop {
            let may_come = is_on_its_way(&self.hub.keeper());
            let mut finding;
            let fetched = timeout(limit, self.fetch(marks, name, Some(wanted))).await;
            self.is_slow.set(fetched.is_err());
            let fetched = fetched.unwrap_or_else(|_| retryable("restore_command does not answer"));
            (search, finding) =
                sources::advance(self.hub, self.staging.links, search, marks, segments).await?;
            let is_archived = finding.is_some();
            let (mut places, mut copies) = (places.iter(), Vec::new());
            while finding.is_none() {
                if let Some(content) = copies.pop() {
                    let good = if search.at > search.backup.0 { search.at } else { Lsn::INVALID };
                    sources::extend(marks.path(name), start, good, content).await?;
                    (search, finding) =
                        sources::advance(self.hub, self.staging.links, search, marks, segments)
                            .await?;
                } else if let Some(place) = places.find(|it| search.at < it.end.lsn) {
                    copies = self.copies(marks, wanted, *place).await?;
                } else {
                    break;
                }
            }
            let (file, lsn) = (marks.file_name(name), search.at);
            if !is_archived && (!may_come || fetched.is_ok()) {
                self.lacking.set(self.lacking.take().or(Some(file.clone())));
            }
            let may_come = may_come && fetched.is_err();
            let why = match (finding, fetched) {
                (Some(finding), _) => return Ok((search, Ok(finding))),
                (None, Ok(())) => {
                    format!("the archived WAL is damaged or ends at {lsn}, in {file}")
                }
                (None, Err(why)) => format!("the archive lacks {file} ({why})"),
            };
            if self.is_slow.get() && limit < FILE_LIMIT {
                limit = FILE_LIMIT;
            } else if !may_come || began.elapsed() > ARCHIVER_LIMIT {
                return Ok((
                    search,
                    retryable(format!("{why}, and no server that answers has more")),
                ));
            }
            sleep(RETRY).await;
        }
    }
}

/// Leaves exactly the WAL before a position, and returns its timeline.
pub(super) fn trim(
    shelf: &Path,
    marks: &WalFolder,
    path: &WalHistory,
    lsn: Lsn,
) -> Result<Timeline> {
    let place = path.0.partition_point(|end| end.lsn < lsn);
    let (timeline, start) = (path.0[place].timeline, (lsn - 1).align_down(marks.segment_bytes));
    let last = Position { timeline, lsn: start };
    let kept = marks.path(WalFile::Segment(last));
    // The last segment of a timeline is archived only as the first one of the next.
    marks.segments(path, start).take(1).try_for_each(|it| files::rename(&marks.path(it), &kept))?;
    files::zero_from(&kept, lsn - start)?;
    for name in files::names(&shelf.join(WAL))?.iter().filter_map(|it| marks.parse(it)) {
        if !matches!(name, WalFile::Segment(it) if it == last || (it < last && it.lsn < start)) {
            files::remove(&marks.path(name))?;
        }
    }
    for &Position { timeline, .. } in &path.0[1..=place] {
        files::write(&marks.path(WalFile::History(timeline)), history_text(path, timeline))?;
    }
    TimelineFiles::of(shelf).skip(Timeline(1), timeline)?;
    marks.set_all_done(last).map(|()| timeline)
}

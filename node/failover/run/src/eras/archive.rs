//! Fetches the WAL for a restore into the shelf, and cuts it off at the target. PostgreSQL cannot
//! replay what it lacks, so no setting and no restart lets the database pass the target.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Appointment, Ending, Position, Query, ServerId, Target};
use pgraft_run_types::control::lsn_text;
use pgraft_supervisor::Wal;

use pgraft_supervisor::keeper::Keeper;
use tokio::time::{Instant, sleep, timeout};

use super::backups::{self, Backup, LABEL};
use super::{RETRY, Workshop, sources, times};
use crate::directory::WAL;
use crate::duties::archive::lookup::{self, INCOMING};
use crate::duties::history;
use crate::files;
use crate::link::protocol::Segment;
use crate::postgres::children::run_tool;
use crate::postgres::marks::{Marks, Name};
use crate::postgres::records::Reader;
use crate::postgres::scan::{Cut, Finding, Search};
use crate::postgres::timelines::{Timelines, history_text};
use crate::scope::aside;
use crate::trouble::{Result, passing};

/// How long a segment that the primary has written may take to reach the archive.
const ARCHIVER_LIMIT: Duration = Duration::from_secs(30);

/// How long `restore_command` may take for a file that no server has.
const FILE_LIMIT: Duration = Duration::from_mins(60);

pub(super) struct Archive<'a> {
    /// Whether its last answer was late. The servers are then asked sooner.
    pub(super) is_slow: Cell<bool>,
    pub(super) server: &'a Workshop,
    pub(super) shelf: &'a Path,
    /// `restore_command`.
    pub(super) line: String,
    pub(super) target: Target,
    /// Whether the restore follows commits that `force` or a take-over has discarded after the
    /// target.
    pub(super) takes_discarded: Cell<bool>,
    /// The first file that only a server had, although it was not on its way to the archive.
    pub(super) lacking: Cell<Option<String>>,
}

fn discards(it: &Appointment) -> bool {
    ["forced", "take-over"].contains(&&*it.reason)
}

/// The timeline to try instead of one without a history file. Its server may never have begun that
/// timeline, but `restore_command` can also have failed. So a target after the fork is refused with
/// the position of the fork: there, other timelines have the WAL of another database.
fn substitute(
    history: &[Appointment],
    timeline: u32,
    target: Target,
) -> std::result::Result<u32, u64> {
    let has_parent =
        |it: &&Appointment| !it.begins_era() && (1..timeline).contains(&it.position.timeline);
    let Some(it) = history.iter().find(|it| it.timeline == timeline).filter(has_parent) else {
        return Ok(timeline - 1);
    };
    let is_before_fork = match target {
        // These appointments discard commits, so their fork can be much older than they are.
        Target::Time(_) if discards(it) => false,
        Target::Time(us) => us < it.time_ms * 1_000,
        Target::Lsn(lsn) => lsn <= it.position.lsn,
    };
    if is_before_fork { Ok(it.position.timeline) } else { Err(it.position.lsn) }
}

impl Archive<'_> {
    async fn fetch(&self, marks: &Marks, name: Name, wanted: Option<Segment>) -> Result<()> {
        let (text, file, incoming) =
            (marks.text(name), marks.file(name), self.shelf.join(INCOMING));
        // pgBackRest needs a control file to find the archive.
        let is_filled = files::exists(&self.shelf.join("global"))?;
        let pgdata = if is_filled { self.shelf } else { &self.server.options.pgdata };
        let to = if is_filled { INCOMING.into() } else { incoming.to_string_lossy() };
        let mut command = lookup::command(&self.server.programs, &self.line, pgdata, &text, &to);
        command.current_dir(self.shelf);
        let fetched = run_tool("restore_command", self.server.as_side(&mut command)).await;
        let fits =
            move |it: Vec<u8>| wanted.map_or(!it.is_empty(), |wanted| sources::fits(wanted, &it));
        aside(move || match fetched {
            // The archiver may have written only a part so far.
            Ok(()) if !files::read(&incoming)?.is_some_and(fits) => {
                files::remove(&incoming).and(passing("its file is incomplete or damaged"))
            }
            Ok(()) => files::rename(&incoming, &file),
            failed => files::remove(&incoming).and(failed),
        })
        .await
    }

    /// The appointments, and the last timeline of the target's era if that era is over.
    async fn history(&self) -> Result<(Vec<Appointment>, Option<u32>)> {
        let history: Vec<Appointment> =
            self.server.node.query(Query::History).await?.unwrap_or_default();
        let is_later =
            |it: &Appointment| matches!(self.target, Target::Time(us) if us < it.time_ms * 1_000);
        let last =
            history.iter().find(|it| it.begins_era() && is_later(it)).map(|it| it.timeline - 1);
        Ok((history, last))
    }

    /// If the commits at the target were discarded: their timeline, and where the cluster has left
    /// it.
    pub(super) async fn discarded(&self) -> Result<Option<Position>> {
        let ((history, _), Target::Time(us)) = (self.history().await?, self.target) else {
            return Ok(None);
        };
        let is_break =
            |it: &&Appointment| us < it.time_ms * 1_000 && (it.begins_era() || discards(it));
        let found =
            history.iter().find(is_break).filter(|it| discards(it) && self.takes_discarded.get());
        Ok(found.map(|it| {
            let before = history.iter().rfind(|row| row.epoch < it.epoch && !row.begins_era());
            Position {
                timeline: before.map_or(0, |it| it.timeline).max(it.position.timeline),
                ..it.position
            }
        }))
    }

    fn ending(&self, last: Option<u32>) -> Option<Ending> {
        self.server.keeper().cluster()?.discards.endings.get(&last?).cloned()
    }

    /// The timelines that lead to the target. After an earlier restore or undo, they need not lead
    /// to the present.
    pub(super) async fn path(&self) -> Result<Wal> {
        let (server, folder) = (self.server, self.shelf.join(WAL));
        aside(move || files::private_folder(&folder)).await?;
        let (history, last) = self.history().await?;
        let present = server.keeper().cluster().map_or(1, |cluster| cluster.timeline);
        let mut timeline =
            self.discarded().await?.map(|it| it.timeline).or(last).unwrap_or(present);
        while timeline > 1 {
            if let Some(forks) = history::whole(server, timeline).await? {
                return Ok(Wal([forks, vec![Position { timeline, lsn: u64::MAX }]].concat()));
            }
            let path = |pgdata| Timelines::of(pgdata).wal(Position { timeline, lsn: u64::MAX });
            if path(&server.options.pgdata)?.0.len() > 1 {
                return path(&server.options.pgdata);
            }
            let (marks, name) = (Marks::new(self.shelf, 0), Name::History(timeline));
            let fetched = self.fetch(&marks, name, None).await;
            if path(self.shelf)?.0.len() > 1 {
                return path(self.shelf);
            }
            timeline = substitute(&history, timeline, self.target).or_else(|fork| {
                let why = fetched.err().map_or("it has no parent".to_owned(), |it| it.to_string());
                passing(format!(
                    "the archive lacks {} ({why}); without it, the target must be a position \
                     before {}",
                    marks.text(name),
                    lsn_text(fork)
                ))
            })?;
        }
        passing("restore_command finds no history file of this cluster; see the log of this server")
    }

    /// Completes the WAL of the backup on the shelf. Returns `None` if the backup is too new.
    pub(super) async fn fetch_all(
        &self,
        path: &Wal,
        origin: &Backup,
    ) -> Result<Option<(u32, Cut)>> {
        let (server, start) = (self.server, origin.start.lsn);
        let control = server.programs.control_data(self.shelf).await?;
        let (label, marks) = (self.shelf.join(LABEL), Marks::new(self.shelf, control.sizes().0));
        let label = String::from_utf8_lossy(&files::required(&label)?).into_owned();
        let is_of_standby = backups::field(&label, "BACKUP FROM") == Some("standby");
        // The label has whole seconds, and the WAL shows no commit from before the backup.
        let began = times::parse(server, backups::field(&label, "START TIME").unwrap_or_default());
        let sure_us = began.await.map_or(u64::MAX, |us| us + 1_000_000);
        let needs_commit = matches!(self.target, Target::Time(us) if us < sure_us);
        let reader = Reader::new(self.shelf.join(WAL), path.clone(), control.sizes());
        let backup = (start, is_of_standby.then(|| control.consistent_at().lsn));
        let mut search = Search::new(reader, self.target, backup);
        let (mut why, (_, last), fork) =
            (String::new(), self.history().await?, self.discarded().await?);
        let mut unread: Vec<Segment> = Vec::new();
        for name in marks.segments(path, start) {
            let Name::Segment(start) = name else { continue };
            server.doing.replace(format!("fetching {} for the restore", marks.text(name)));
            let finding;
            let wanted = Segment { system: control.system(), start, bytes: marks.segment_bytes };
            unread.retain(|it| search.at < it.start.lsn + it.bytes);
            (search, finding) = self.read(search, &marks, (&unread, wanted)).await?;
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
        if search.is_consistent() && search.cut.commit_us.map(Target::Time) == Some(self.target) {
            return self.cut(marks, path, search.cut).await;
        }
        // No discarded commit is left, so the cluster's own history has all that there is.
        if fork.is_some_and(|it| search.cut.lsn <= it.lsn) {
            self.takes_discarded.set(false);
            let path = self.path().await?;
            if !path.leads_to(origin.start) {
                return Ok(None);
            }
            return Box::pin(self.fetch_all(&path, origin)).await;
        }
        passing(format!(
            "{}: {why}",
            self.last_target(&search, last.is_some() || fork.is_some()).await?
        ))
    }

    async fn cut(&self, marks: Marks, path: &Wal, cut: Cut) -> Result<Option<(u32, Cut)>> {
        let (path, shelf) = (path.clone(), self.shelf.to_owned());
        aside(move || trim(&shelf, &marks, &path, cut.lsn).map(|it| Some((it, cut)))).await
    }

    /// A position would refer to the present database, so a former one gets only a time.
    async fn last_target(&self, search: &Search, is_former: bool) -> Result<String> {
        let lsn = lsn_text(search.cut.lsn);
        let last = match search.cut.commit_us {
            _ if !search.is_consistent() => {
                return Ok("the WAL does not reach the end of the backup".to_owned());
            }
            None if is_former => return Ok("the WAL has no commit after the backup".to_owned()),
            None => lsn,
            Some(us) if is_former => times::text(self.server, us).await? + ", in a former database",
            Some(us) => {
                format!("{lsn}, after the commit of {}", times::text(self.server, us).await?)
            }
        };
        Ok(format!("the last target that can be reached is {last}"))
    }

    /// Searches one segment: that of the archive or of the backup, and then those of the servers.
    /// The inner error says why none of them has let the search get on.
    async fn read(
        &self,
        mut search: Search,
        marks: &Marks,
        segments @ (_, wanted): (&[Segment], Segment),
    ) -> Result<(Search, Result<Finding>)> {
        let (server, start, began) = (self.server, wanted.start, Instant::now());
        let name = Name::Segment(start);
        let is_on_its_way = |keeper: &Keeper| {
            let end = keeper.primary_end().or(keeper.leads().then(|| keeper.flushed()));
            keeper.notes().archived.is_some_and(|it| it.lsn <= start.lsn)
                && end.is_some_and(|end| start.lsn < end.lsn)
        };
        let mut ids =
            Vec::<ServerId>::from_iter(server.directory().unwrap_or_default().1.into_keys());
        ids.sort_by_key(|id| Some(*id) != server.keeper().id());
        let mut limit = if self.is_slow.get() { RETRY } else { ARCHIVER_LIMIT };
        loop {
            let may_come = is_on_its_way(&server.keeper());
            let mut finding;
            let fetched = timeout(limit, self.fetch(marks, name, Some(wanted))).await;
            self.is_slow.set(fetched.is_err());
            let fetched = fetched.unwrap_or_else(|_| passing("restore_command does not answer"));
            (search, finding) = sources::advance(server, search, marks, segments).await?;
            let is_archived = finding.is_some();
            let (mut ids, mut copies) = (ids.iter(), Vec::new());
            while finding.is_none() {
                if let Some(content) = copies.pop() {
                    let good = if search.at > search.backup.0 { search.at } else { 0 };
                    sources::extend(marks.file(name), start, good, content).await?;
                    (search, finding) = sources::advance(server, search, marks, segments).await?;
                } else if let Some(id) = ids.next() {
                    copies = sources::copies(server, *id, wanted).await.unwrap_or_default();
                } else {
                    break;
                }
            }
            let (file, lsn) = (marks.text(name), lsn_text(search.at));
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
                    passing(format!("{why}, and no server that answers has more")),
                ));
            }
            sleep(RETRY).await;
        }
    }
}

/// Leaves exactly the WAL before a position, and returns its timeline.
pub(super) fn trim(shelf: &Path, marks: &Marks, path: &Wal, lsn: u64) -> Result<u32> {
    let place = path.0.partition_point(|end| end.lsn < lsn);
    let (timeline, start) =
        (path.0[place].timeline, (lsn - 1) / marks.segment_bytes * marks.segment_bytes);
    let last = Position { timeline, lsn: start };
    let kept = marks.file(Name::Segment(last));
    // The last segment of a timeline is archived only as the first one of the next.
    marks.segments(path, start).take(1).try_for_each(|it| files::rename(&marks.file(it), &kept))?;
    files::zero_from(&kept, lsn - start)?;
    for name in files::names(&shelf.join(WAL))?.iter().filter_map(|it| marks.parse(it)) {
        if !matches!(name, Name::Segment(it) if it == last || (it < last && it.lsn < start)) {
            files::remove(&marks.file(name))?;
        }
    }
    for &Position { timeline, .. } in &path.0[1..=place] {
        files::write(&marks.file(Name::History(timeline)), history_text(path, timeline))?;
    }
    Timelines::of(shelf).skip(1, timeline)?;
    marks.set_all_done(last).map(|()| timeline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_target_before_the_fork_does_without_its_history() {
        let position = Position { timeline: 4, lsn: 80 };
        for (reason, target, expected) in [
            ("failover", Target::Time(999), Ok(4)),
            ("failover", Target::Time(1_000), Err(80)),
            ("failover", Target::Lsn(81), Err(80)),
            ("forced", Target::Lsn(80), Ok(4)),
            ("forced", Target::Time(999), Err(80)),
            ("take-over", Target::Time(999), Err(80)),
        ] {
            let (former, primary, pause_ms) = Default::default();
            let (epoch, time_ms, timeline, reason) = (2, 1, 7, reason.to_owned());
            let history = [Appointment {
                epoch,
                time_ms,
                former,
                primary,
                reason,
                timeline,
                position,
                pause_ms,
            }];
            assert_eq!(substitute(&history, 7, target), expected, "{history:?}, {target:?}");
        }
    }
}

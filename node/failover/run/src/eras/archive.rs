//! Fetches the WAL for a restore into the shelf, and cuts it off at the target. PostgreSQL cannot
//! replay what it lacks, so no setting and no restart lets the database pass the target.

use std::path::Path;
use std::time::Duration;

use pgraft_failover::{Appointment, Ending, Position, Query, Target};
use pgraft_run_types::control::lsn_text;
use pgraft_supervisor::Wal;
use pgraft_supervisor::history::is_whole;
use pgraft_supervisor::keeper::Keeper;
use tokio::time::{Instant, sleep};

use super::backups::{self, Backup, LABEL};
use super::{RETRY, Workshop, times};
use crate::directory::WAL;
use crate::duties::archive::lookup::{self, INCOMING};
use crate::files;
use crate::postgres::children::run_tool;
use crate::postgres::marks::{Marks, Name};
use crate::postgres::records::Reader;
use crate::postgres::scan::{Cut, Finding, Search};
use crate::postgres::timelines::{Timelines, history_text};
use crate::scope::aside;
use crate::trouble::{Result, Trouble, passing};

/// How long a segment that the primary has written may take to reach the archive.
const ARCHIVER_LIMIT: Duration = Duration::from_secs(30);

pub(super) struct Archive<'a> {
    pub(super) server: &'a Workshop,
    pub(super) shelf: &'a Path,
    /// `restore_command`.
    pub(super) line: String,
    pub(super) target: Target,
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
        Target::Time(_) if ["forced", "take-over"].contains(&&*it.reason) => false,
        Target::Time(us) => us < it.time_ms * 1_000,
        Target::Lsn(lsn) => lsn <= it.position.lsn,
    };
    if is_before_fork { Ok(it.position.timeline) } else { Err(it.position.lsn) }
}

impl Archive<'_> {
    async fn fetch(&self, marks: &Marks, name: Name) -> Result<()> {
        let (text, file, incoming) =
            (marks.text(name), marks.file(name), self.shelf.join(INCOMING));
        // pgBackRest needs a control file to find the archive.
        let is_filled = files::exists(&self.shelf.join("global"))?;
        let pgdata = if is_filled { self.shelf } else { &self.server.options.pgdata };
        let to = if is_filled { INCOMING.into() } else { incoming.to_string_lossy() };
        let mut command = lookup::command(&self.server.programs, &self.line, pgdata, &text, &to);
        command.current_dir(self.shelf);
        let fetched = run_tool("restore_command", self.server.as_side(&mut command)).await;
        aside(move || match fetched {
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
        let mut timeline = last.unwrap_or(present);
        let era = self.ending(last).map(|it| it.era);
        while timeline > 1 {
            let path = |pgdata| Timelines::of(pgdata).wal(Position { timeline, lsn: u64::MAX });
            if path(&server.options.pgdata)?.0.len() > 1 {
                return path(&server.options.pgdata);
            }
            let (marks, name) = (Marks::new(self.shelf, 0), Name::History(timeline));
            let fetched = self.fetch(&marks, name).await;
            if path(self.shelf)?.0.len() > 1 {
                return path(self.shelf);
            }
            // The archive has only a placeholder if it took no files when the era ended.
            let forks = match era {
                Some(era) => {
                    server.node.query::<Vec<Position>>(Query::Forks(era, timeline)).await?
                }
                None => None,
            };
            if let Some(forks) = forks.filter(|it| is_whole(it)) {
                return Ok(Wal([forks, vec![Position { timeline, lsn: u64::MAX }]].concat()));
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
        backup: &Backup,
    ) -> Result<Option<(u32, Cut)>> {
        let (server, start) = (self.server, backup.start.lsn);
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
        let mut search =
            Search { reader, target: self.target, backup, at: start, cut: Cut::default() };
        let (mut why, (_, last)) = (String::new(), self.history().await?);
        let ends = (start / marks.segment_bytes + 1..).map(|it| it * marks.segment_bytes);
        for (name, end) in marks.segments(path, start).zip(ends) {
            server.doing.replace(format!("fetching {} for the restore", marks.text(name)));
            let lacks = |trouble| format!("the archive lacks {} ({trouble})", marks.text(name));
            let has_next = marks
                .segments(path, end)
                .take(1)
                .any(|it| files::exists(&marks.file(it)) != Ok(false));
            let failure = match self.fetch_patiently(&marks, name, has_next).await {
                Ok(failure) => failure,
                Err(trouble) => {
                    why = lacks(trouble);
                    break;
                }
            };
            let (finding, is_stuck);
            (finding, is_stuck, search) =
                aside(move || (search.advance(), search.is_stuck_before(end), search)).await;
            // No later commit can prove a target at the end of an era.
            let tail = self
                .ending(last)
                .map(|it| it.tail)
                .filter(|it| it.is_whole && it.end.lsn <= search.at);
            match finding.map(|it| {
                if it == Finding::NeedsMore && tail.is_some() { search.end() } else { it }
            })? {
                Finding::NeedsMore if is_stuck => {
                    let (file, lsn) = (marks.text(name), lsn_text(search.at));
                    let damage = format!("the archived WAL is damaged or ends at {lsn}, in {file}");
                    why = failure.map_or(damage, lacks);
                }
                Finding::NeedsMore => continue,
                Finding::TooNew => return Ok(None),
                Finding::Reached if needs_commit && search.cut.commit_us.is_none() => {
                    return Ok(None);
                }
                Finding::NewTablespace => {
                    why = "a tablespace was created then, so a later target needs a later backup"
                        .to_owned()
                }
                Finding::Reached => return self.cut(marks, path, search.cut).await,
            }
            break;
        }
        if search.is_consistent() && search.cut.commit_us.map(Target::Time) == Some(self.target) {
            return self.cut(marks, path, search.cut).await;
        }
        passing(format!("{}: {why}", self.last_target(&search, last.is_some()).await?))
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

    /// If the backup's own file is used, returns why the archive has not delivered. `has_next` says
    /// that this file is not the backup's last one, which can end in zeros instead of later WAL.
    async fn fetch_patiently(
        &self,
        marks: &Marks,
        name: Name,
        has_next: bool,
    ) -> Result<Option<Trouble>> {
        let is_on_its_way = |keeper: &Keeper| match (name, keeper.notes().archived) {
            (Name::Segment(start), Some(archived)) => {
                let end = keeper.primary_end().or(keeper.leads().then(|| keeper.flushed()));
                archived.lsn <= start.lsn && end.is_some_and(|end| start.lsn < end.lsn)
            }
            _ => false,
        };
        let began = Instant::now();
        loop {
            let may_come = is_on_its_way(&self.server.keeper()) && began.elapsed() < ARCHIVER_LIMIT;
            let fetched = self.fetch(marks, name).await;
            // The archiver may have written only a part so far.
            let is_full =
                marks.file(name).metadata().is_ok_and(|it| it.len() == marks.segment_bytes);
            if is_full && (fetched.is_ok() || has_next || !may_come) {
                return Ok(fetched.err());
            } else if !may_come {
                return fetched.and(passing("its file is incomplete"));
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

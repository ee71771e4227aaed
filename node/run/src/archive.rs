//! Keeps the WAL archive complete across failovers.
//!
//! PostgreSQL archives only the WAL that it has written as the primary, so what a failed primary
//! had not archived would be missing for ever. Therefore the pulses say how far the archive is
//! complete, and every server keeps the later WAL in a slot. A new primary *inherits* these files,
//! and the history files of skipped timelines: it marks them for PostgreSQL's archiver, which takes
//! the oldest first. The other servers send it those that it lacks (`gate/segments.rs`).
//!
//! The former primary may have archived an inherited file after its last pulse, and many commands
//! for archiving fail if the file exists. So an inherited file that fails is set aside, and is
//! given up if it fails again and again while the archive takes other files.

mod marks;

use std::collections::{BTreeMap, BTreeSet};

use pgraft_failover::{Position, ServerId};
use pgraft_run_types::control::lsn_text;
use rustix::process::{Pid, Signal};

use crate::server::{Server, State};
use crate::sql;
use crate::trouble::Result;
pub(crate) use marks::{Marks, Name};

/// The slot that keeps the WAL which the archive may lack.
pub(crate) const SLOT: &str = "pgraft_archive";
/// An inherited file is given up at this number of failures.
const FAILURES_MAX: u32 = 3;
const ARCHIVER: &str = "SELECT archived_count, failed_count, last_failed_wal,
    (SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver') FROM pg_stat_archiver";

/// What a primary knows about the files that it must still archive.
#[derive(Default)]
pub(crate) struct Backlog {
    inherited: BTreeMap<Name, Stage>,
    /// The beginning of the first segment of its own timeline that may not be archived.
    own: u64,
    /// The last `failed_count` of `pg_stat_archiver`.
    failed_count: u64,
    /// Whether the archiver must be told that marks have changed.
    must_wake: bool,
}

/// Where an inherited file is.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// Neither here, nor on these servers.
    Lacking(BTreeSet<ServerId>),
    /// Marked for the archiver.
    Ready { failures: u32 },
    /// It has failed at this `archived_count`, and is tried again when that has grown.
    Aside { failures: u32, archived_count: u64 },
}

impl Backlog {
    /// The files that this primary lacks, and has not asked this server for.
    pub(crate) fn lacking(&self, id: ServerId) -> impl Iterator<Item = Name> {
        let is_wanted =
            move |stage: &Stage| matches!(stage, Stage::Lacking(by) if !by.contains(&id));
        self.inherited.iter().filter(move |(_, stage)| is_wanted(stage)).map(|(name, _)| *name)
    }

    /// A server has sent a lacking file, or does not have it.
    pub(crate) fn note_answer(&mut self, marks: &Marks, name: Name, from: ServerId) -> Result<()> {
        match self.inherited.get_mut(&name) {
            Some(Stage::Lacking(_)) if marks.file(name).exists() => self.queue(marks, name, 0)?,
            Some(Stage::Lacking(asked)) => drop(asked.insert(from)),
            _ => {}
        }
        Ok(())
    }

    fn queue(&mut self, marks: &Marks, name: Name, failures: u32) -> Result<()> {
        let mut stage = Stage::Lacking(BTreeSet::new());
        if marks.file(name).exists() {
            marks.set_ready(name)?;
            (stage, self.must_wake) = (Stage::Ready { failures }, true);
        }
        self.inherited.insert(name, stage);
        Ok(())
    }

    /// Reacts to the archiver's counts, and to the file of its last failure.
    fn review(&mut self, marks: &Marks, counts: [u64; 2], failed: &str) -> Result<()> {
        let [archived_count, failed_count] = counts;
        let is_new = std::mem::replace(&mut self.failed_count, failed_count) != failed_count;
        for (name, stage) in self.inherited.clone() {
            match stage {
                Stage::Ready { .. } if !marks.is_ready(name) => drop(self.inherited.remove(&name)),
                Stage::Ready { failures } if is_new && marks.text(name) == failed => {
                    marks.set_done(failed)?;
                    let failures = failures + 1;
                    self.inherited.insert(name, Stage::Aside { failures, archived_count });
                    self.must_wake = true;
                    if failures == FAILURES_MAX {
                        self.inherited.remove(&name);
                        tracing::warn!(
                            "the archive takes other files, but not {failed}; probably a former \
                             primary has archived it. If not, make a new base backup"
                        );
                    }
                }
                Stage::Aside { failures, archived_count: then } if then != archived_count => {
                    self.queue(marks, name, failures)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Gives up the files that none of the `others` has. Returns the number that are still lacking.
    fn give_up(&mut self, marks: &Marks, others: &BTreeSet<ServerId>) -> usize {
        let is_lost = |stage: &Stage| matches!(stage, Stage::Lacking(by) if by.is_superset(others));
        let lost: Vec<_> = self.inherited.extract_if(.., |_, stage| is_lost(stage)).collect();
        if let Some((first, _)) = lost.first() {
            let (first, count) = (marks.text(*first), lost.len());
            tracing::error!(
                "no server has {first}, so the archive may lack it ({count} such files in all); \
                 make a new base backup"
            );
        }
        self.inherited.values().filter(|stage| matches!(stage, Stage::Lacking(_))).count()
    }

    /// How far the archive is complete. Only the WAL up to `confirmed` is in every later primary.
    fn advance(&mut self, marks: &Marks, confirmed: Position) -> Position {
        let timeline = confirmed.timeline;
        while self.own + marks.segment_bytes <= confirmed.lsn
            && !marks.is_ready(Name::Segment(Position { timeline, lsn: self.own }))
        {
            self.own += marks.segment_bytes;
        }
        let history = Some(Name::History(timeline)).filter(|name| marks.is_ready(*name));
        let pending = self.inherited.keys().copied().chain(history);
        pending.fold(Position { timeline, lsn: self.own }, Name::limit)
    }
}

/// The marks of this server, if it runs with `archive_mode = on`. With `always`, each standby
/// archives all WAL by itself.
pub(crate) fn marks(server: &Server) -> Option<Marks> {
    let state = server.state();
    state.configured.as_ref().filter(|it| it.get("archive_mode") == "on")?;
    Some(Marks::new(&server.options.pgdata, state.segment_bytes))
}

/// Prepares the archiver's marks for a promotion that begins this timeline.
pub(crate) fn inherit(server: &Server, timeline: u32) -> Result<()> {
    let wal = server.state().present.wal.clone();
    let Some(marks) = marks(server) else {
        server.change(|state| state.archived = None);
        let is_always = server.state().configured.iter().any(|it| it.get("archive_mode") != "off");
        let marks = Marks::new(&server.options.pgdata, 0);
        let mut skipped = (wal.end().timeline + 1..timeline).filter(|_| is_always);
        return skipped.try_for_each(|skipped| marks.set_ready(Name::History(skipped)));
    };
    let end = Position { lsn: wal.end().lsn - wal.end().lsn % marks.segment_bytes, ..wal.end() };
    // A founder has only the marks of its earlier life.
    let known = server.state().archived.filter(|_| server.state().epoch() > 1);
    let from = match known {
        Some(known) => Position { lsn: known.lsn.min(end.lsn), ..known },
        None => marks.ready()?.into_iter().fold(end, Name::limit),
    };
    marks.set_all_done(end)?;
    let mut backlog = Backlog { own: end.lsn, ..Backlog::default() };
    let histories = (from.timeline + 1..timeline).map(Name::History);
    for name in histories.chain(marks.segments(&wal, from.lsn)) {
        backlog.queue(&marks, name, 0)?;
    }
    server.change(|state| (state.archived, state.present.backlog) = (Some(from), backlog));
    Ok(())
}

/// On the primary: follows the archiver.
pub(crate) async fn watch(server: &Server) -> Result<()> {
    let is_active = |state: &State| state.leads() && !state.is_stopping();
    let Some(marks) = marks(server).filter(|_| is_active(&server.state())) else {
        return Ok(());
    };
    let has_inherited = !server.state().present.backlog.inherited.is_empty();
    let epoch = server.state().epoch();
    let row = if has_inherited { sql::row(server, ARCHIVER).await? } else { Vec::new() };
    let confirmed = server.confirmed.borrow().0;
    server.change_quietly(|state| {
        if !is_active(state) || state.epoch() != epoch {
            return Ok(());
        }
        if let [archived, failed, name, pid] = &row[..] {
            let backlog = &mut state.present.backlog;
            backlog.review(&marks, [archived, failed].map(|it| it.parse().unwrap_or(0)), name)?;
            // After a failure, the archiver would sleep for a minute.
            if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw)
                && std::mem::take(&mut backlog.must_wake)
            {
                let _ended = rustix::process::kill_process(pid, Signal::USR1);
            }
            note_lacking(state, &marks);
        }
        if confirmed > 0 {
            let confirmed = Position { lsn: confirmed, ..state.present.flushed };
            state.archived = Some(state.present.backlog.advance(&marks, confirmed));
        }
        Ok(())
    })
}

fn note_lacking(state: &mut State, marks: &Marks) {
    const NOTE: &str = "the archive waits for absent servers, which may have";
    let members = state.cluster.iter().flat_map(|cluster| cluster.members.keys().copied());
    let others = members.filter(|id| Some(*id) != state.id).collect();
    match state.present.backlog.give_up(marks, &others) {
        0 if state.note.starts_with(NOTE) => state.note.clear(),
        0 => {}
        count => state.note = format!("{NOTE} {count} of its files"),
    }
}

/// Moves the slot to the end of the archive. `kept` is the process and the position of the last
/// time.
pub(crate) async fn keep_wal(server: &Server, kept: &mut Option<(u32, Option<u64>)>) -> Result<()> {
    let (Some(process), Some(marks)) = (server.process(), marks(server)) else {
        return Ok(());
    };
    let wanted = {
        let State { present, archived, activity, .. } = &*server.state();
        if activity.is_some() || !(present.caught_up || server.state().leads()) {
            return Ok(());
        }
        // The slot of a standby cannot pass its replay.
        let end = if server.state().leads() { u64::MAX } else { present.replayed };
        archived.map(|archived| archived.lsn.min(end - end % marks.segment_bytes))
    };
    if *kept == Some((process.pid, wanted)) {
        return Ok(());
    }
    let ours = format!("FROM pg_replication_slots WHERE slot_name = '{SLOT}'");
    let statements = match wanted.map(lsn_text) {
        None => format!("SELECT pg_drop_replication_slot(slot_name) {ours}"),
        // A slot that has passed `max_slot_wal_keep_size` begins anew.
        Some(lsn) => format!(
            "SELECT pg_drop_replication_slot(slot_name) {ours} AND wal_status = 'lost';
             SELECT pg_create_physical_replication_slot('{SLOT}', true)
              WHERE NOT EXISTS (SELECT {ours});
             SELECT pg_replication_slot_advance(slot_name, '{lsn}') {ours} AND restart_lsn < '{lsn}'"
        ),
    };
    sql::run(server, &statements).await?;
    *kept = Some((process.pid, wanted));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Name = Name::Segment(Position { timeline: 2, lsn: 0x300 });
    const CONFIRMED: Position = Position { timeline: 4, lsn: 0x780 };

    fn prepared(exists: bool) -> (tempfile::TempDir, Marks, Backlog) {
        let pgdata = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(pgdata.path().join("pg_wal/archive_status")).unwrap();
        let marks = Marks::new(pgdata.path(), 0x100);
        if exists {
            std::fs::write(marks.file(FILE), "").unwrap();
        }
        let mut backlog = Backlog { own: 0x500, ..Backlog::default() };
        backlog.queue(&marks, FILE, 0).unwrap();
        (pgdata, marks, backlog)
    }

    #[test]
    fn a_file_is_given_up_only_if_the_archive_takes_others() {
        let (_pgdata, marks, mut backlog) = prepared(true);
        let mut review = |counts| {
            backlog.review(&marks, counts, &marks.text(FILE)).unwrap();
            (marks.is_ready(FILE), backlog.advance(&marks, CONFIRMED).lsn)
        };
        for failures in 1..20 {
            assert_eq!(review([0, failures]), (false, 0x300), "the archive is down");
        }
        assert_eq!(review([1, 19]), (true, 0x300));
        assert_eq!(review([1, 19]), (true, 0x300), "the failure is not new");
        assert_eq!(review([1, 20]), (false, 0x300));
        assert_eq!(review([2, 22]), (true, 0x300));
        assert_eq!(review([2, 23]), (false, 0x700));
    }

    #[test]
    fn a_lacking_file_is_given_up_only_if_no_server_has_it() {
        let (_pgdata, marks, mut backlog) = prepared(false);
        backlog.note_answer(&marks, FILE, 2).unwrap();
        assert_eq!([2, 3].map(|id| backlog.lacking(id).count()), [0, 1]);
        assert_eq!(backlog.give_up(&marks, &BTreeSet::from([2, 3])), 1);
        assert_eq!(backlog.advance(&marks, CONFIRMED).lsn, 0x300);
        assert_eq!(backlog.give_up(&marks, &BTreeSet::from([2])), 0);
        assert_eq!(backlog.advance(&marks, CONFIRMED).lsn, 0x700);
    }

    #[test]
    fn the_archive_ends_before_the_first_marked_file() {
        let (_pgdata, marks, mut backlog) = prepared(true);
        marks.set_ready(Name::History(4)).unwrap();
        marks.set_ready(Name::Segment(Position { timeline: 4, lsn: 0x600 })).unwrap();
        marks.set_done(&marks.text(FILE)).unwrap();
        backlog.review(&marks, [1, 0], "").unwrap();
        assert_eq!(backlog.advance(&marks, CONFIRMED), Position { timeline: 3, lsn: 0x600 });
    }
}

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

pub(crate) mod backlog;
mod marks;

use pgraft_failover::Position;
use rustix::process::{Pid, Signal};

use crate::server::{Server, State};
use crate::sql::{self, ARCHIVE_SLOT as SLOT};
use crate::trouble::Result;
use backlog::Backlog;
pub(crate) use marks::{Marks, Name};

const ARCHIVER: &str = "SELECT archived_count, failed_count, last_failed_wal,
    (SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver') FROM pg_stat_archiver";

/// The marks of this server, if it runs with `archive_mode = on`. With `always`, each standby
/// archives all WAL by itself.
pub(crate) fn marks(server: &Server) -> Option<Marks> {
    let state = server.state();
    state.configured.as_ref().filter(|it| it.archives())?;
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
        return skipped.try_for_each(|it| marks.set_ready(Name::History(it)).and(marks.sync()));
    };
    let end = Position { lsn: wal.end().lsn - wal.end().lsn % marks.segment_bytes, ..wal.end() };
    // A founder has only the marks of its earlier life.
    let known = server.state().archived.filter(|_| server.state().epoch() > 1);
    let from = match known {
        Some(known) => Position { lsn: known.lsn.min(end.lsn), ..known },
        None => marks.ready()?.into_iter().fold(end, Name::limit),
    };
    // The next step erases what the marks say, and a power cut can follow it.
    server.change(|state| state.archived = Some(from));
    server.change_notes(|notes| notes.archived = Some(from))?;
    marks.set_all_done(end)?;
    let mut backlog = Backlog::new(end.lsn);
    let histories = (from.timeline + 1..timeline).map(Name::History);
    for name in histories.chain(marks.segments(&wal, from.lsn)) {
        backlog.queue(&marks, name, 0)?;
    }
    server.change(|state| state.present.backlog = backlog);
    marks.sync()
}

/// On the primary: follows the archiver.
pub(crate) async fn watch(server: &Server) -> Result<()> {
    let is_active = |state: &State| state.leads() && !state.is_stopping();
    let Some(marks) = marks(server).filter(|_| is_active(&server.state())) else {
        return Ok(());
    };
    let has_inherited = server.state().present.backlog.has_inherited();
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
        let State { present, archived, phase, .. } = &*server.state();
        if !phase.is_steady() || !(present.caught_up || server.state().leads()) {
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
    let statements = match wanted {
        None => format!("SELECT pg_drop_replication_slot(slot_name) {ours}"),
        Some(lsn) => sql::moving_slot(SLOT, lsn.max(1)),
    };
    sql::run(server, &statements).await?;
    *kept = Some((process.pid, wanted));
    Ok(())
}

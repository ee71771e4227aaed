//! Completes the archive after `abandon`, so that the cluster's backups lead to this server's
//! commits. The server inherits files as a new primary does, and keeps its slot only for them.

use pgraft_failover::Position;
use pgraft_supervisor::Phase;
use pgraft_supervisor::keeper::News;

use super::backlog::Backlog;
use super::{Duties, SLOT, change_backlog};
use crate::duties::replay::serves_alone;
use crate::postgres::marks::{Marks, Name};
use crate::postgres::timelines::Timelines;
use crate::sql;
use crate::trouble::Result;

pub(super) fn serves(server: &Duties) -> bool {
    server.keeper().phase() == Phase::Abandoned && serves_alone(server)
}

/// `begun` is the process for which the files were last inherited.
pub(crate) async fn complete(server: &Duties, begun: &mut Option<u32>) -> Result<()> {
    let instance = server.running()?;
    if !serves(server) || instance.configured.get("archive_mode") == "off" {
        return Ok(());
    }
    let known = server.keeper().notes().archived.filter(|_| instance.configured.archives());
    if *begun != Some(instance.pid) {
        let pgdata = &server.options.pgdata;
        let (timelines, marks) =
            (Timelines::of(pgdata), Marks::new(pgdata, instance.segment_bytes));
        change_backlog(server, move |it| inherit(it, &timelines, &marks, known)).await?;
        *begun = Some(instance.pid);
    }
    if known.is_some() && !server.backlog.borrow().has_inherited() {
        let ours = format!("FROM pg_replication_slots WHERE slot_name = '{SLOT}'");
        sql::run(server, &format!("SELECT pg_drop_replication_slot(slot_name) {ours}")).await?;
        server.learn(News::Archived(None));
    }
    Ok(())
}

fn inherit(
    backlog: &mut Backlog,
    timelines: &Timelines,
    marks: &Marks,
    known: Option<Position>,
) -> Result<()> {
    *backlog = Backlog::default();
    let timeline = timelines.newest()?;
    let Some(fork) = timelines.fork(timeline)? else { return Ok(()) };
    let (from, wal) = (known.unwrap_or(fork), timelines.wal(Position { timeline, ..fork })?);
    let histories = (from.timeline + 1..=fork.timeline).map(Name::History);
    for name in histories.chain(marks.segments(&wal, from.lsn)) {
        backlog.inherit(marks, name)?;
    }
    for skipped in (fork.timeline + 1..timeline).map(Name::History) {
        // A file that was set aside before a restart is marked as done, too.
        if known.is_some() || !marks.is_done(skipped)? {
            backlog.inherit(marks, skipped)?;
        }
    }
    marks.sync()
}

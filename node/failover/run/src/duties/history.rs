//! Checks the history files against the forks in the state machine, and reports new forks to it.
//!
//! PostgreSQL never changes such a file, and does not miss it. But at a promotion it copies the
//! file into the next history. With other lines, the other servers would take their own WAL for
//! that of another cluster.

use pgraft_failover::{Command, FORKS_MAX, Forks, Position, Query};
use pgraft_supervisor::history::{corrected, is_whole, unknown};

use super::{Duties, SECOND, votes};
use crate::postgres::timelines::Timelines;
use crate::scope::{aside, in_time};
use crate::trouble::Result;

/// An era and a timeline, with its history.
pub(super) type History = ((u64, u32), Vec<Position>);

/// The last lines of a history that the own node knows; `None` if its machine records no forks.
pub(crate) async fn known(server: &Duties, timeline: u32) -> Result<Option<Vec<Position>>> {
    let (era, mut lines) = (server.keeper().notes().era, Vec::<Position>::new());
    if server.forks.borrow().0 == (era, timeline) {
        return Ok(Some(server.forks.borrow().1.clone()));
    }
    loop {
        let query = Query::Forks(era, lines.first().map_or(timeline, |it| it.timeline));
        let older: Option<Vec<Position>> = in_time(SECOND, server.node.query(query)).await?;
        let Some(older) = older else { return Ok(None) };
        let is_all = older.len() < FORKS_MAX;
        lines.splice(..0, older);
        if is_whole(&lines) {
            server.forks.replace(((era, timeline), lines.clone()));
        }
        if is_all {
            return Ok(Some(lines));
        }
    }
}

/// Returns whether the file of this timeline was wrong.
pub(crate) async fn correct(server: &Duties, timeline: u32, known: Vec<Position>) -> Result<bool> {
    let timelines = Timelines::of(&server.options.pgdata);
    let from_cluster = server.keeper().has_followed(timeline);
    aside(move || {
        let found = timelines.history(timeline);
        let lines = found.as_deref().unwrap_or_default();
        let Some(right) = corrected(timeline, lines, &known, from_cluster) else {
            return found.map(|_| false);
        };
        timelines.write_history(timeline, &right)?;
        let path = timelines.history_file(timeline);
        tracing::warn!("wrote {} again; it was missing, changed or unreadable", path.display());
        Ok(true)
    })
    .await
}

/// While the machine does not know the fork, the `first` content of the file counts.
pub(super) async fn keep(server: &Duties, first: &mut History) -> Result<()> {
    let (era, timeline) = (server.keeper().notes().era, server.keeper().flushed().timeline);
    let is_source = server.keeper().leads() || server.keeper().has_caught_up();
    let Some(from) = server.keeper().id().filter(|_| is_source && timeline > 1) else {
        return Ok(());
    };
    if first.0 != (era, timeline) || first.1.is_empty() {
        let timelines = Timelines::of(&server.options.pgdata);
        let found = aside(move || timelines.history(timeline)).await;
        *first = ((era, timeline), found.unwrap_or_default());
    }
    // Another duty reports a node that does not answer.
    let known = known(server, timeline).await.ok().flatten();
    let lines = known.clone().filter(|it| !first.1.ends_with(it));
    correct(server, timeline, lines.unwrap_or_else(|| first.1.clone())).await?;
    let forks = known.map(|it| unknown(timeline, &first.1, &it)).unwrap_or_default();
    let claim = Forks { from, era, forks };
    if !claim.forks.is_empty()
        && server.claimed.borrow().as_ref() != Some(&claim)
        && server.keeper().delay_ms().is_none()
        && server.node.command(&Command::Forks(claim.clone())).await.is_ok()
    {
        server.claimed.replace(Some(claim));
    }
    Ok(())
}

/// On the primary: lets a machine of an earlier release record the forks.
pub(super) async fn upgrade_machine(server: &Duties) -> Result<()> {
    let cluster = server.keeper().cluster().filter(|_| server.keeper().leads()).cloned();
    match cluster.filter(|it| !it.sites.is_missing) {
        Some(cluster) if known(server, cluster.timeline).await == Ok(None) => {
            votes::upgrade_machine(server, &cluster).await
        }
        _ => Ok(()),
    }
}

//! The scenario for sessions that hold an advisory lock, and send no statement. A replaced primary
//! must end them, or their clients would believe that they still hold the lock.
//!
//! In the code, `a` is the primary at the start, and `b` is a standby.

use pgraft_servers::Sql;

use super::{bootstrap_three, require};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};

/// One session is idle, and the other one is idle in a transaction.
fn open_lock_holders(cluster: &Cluster<'_>, primary: u64) -> Result<[Sql; 2], String> {
    let [mut idle, mut busy] =
        [cluster.login.connect_to(primary)?, cluster.login.connect_to(primary)?];
    idle.ask("LISTEN jobs; SELECT pg_advisory_lock(1)")?;
    busy.ask("BEGIN; SELECT pg_advisory_xact_lock(2)")?;
    Ok([idle, busy])
}

/// Counts the sessions that still exist. The query is empty, because a primary that is fenced, and
/// so runs no statements, still answers that one.
fn count_open(sessions: &mut [Sql]) -> usize {
    sessions.iter_mut().filter_map(|it| it.run("").ok()).count()
}

/// The sessions must outlast a freeze of the primary without a failover. They must end on a primary
/// that is replaced because it is cut off, or because its `pgraft run` hangs.
pub(super) fn idle(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, _] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    let mut sessions = open_lock_holders(cluster, a)?;
    cluster.pgraft(a, "failover pause")?;
    cluster.freeze(a);
    cluster
        .require_for_seconds(20, "the primary stays", |it| it.appointed_primary(b) == Some(a))?;
    cluster.thaw(a);
    cluster.wait_for_commits(5).and_then(|()| cluster.wait_until_stable())?;
    require(count_open(&mut sessions) == 2, "a pause has ended a session")?;
    cluster.pgraft(a, "failover resume")?;

    let since_us = cluster.journal.now_us();
    cluster.isolate(a)?;
    cluster.wait_for_new_primary(since_us, a)?;
    wait_for_end_of_sessions(cluster, &mut sessions, "cut off")?;

    let a = cluster.heal_and_start_all()?;
    let mut sessions = open_lock_holders(cluster, a)?;
    let since_us = cluster.journal.now_us();
    // Only `pgraft run` is suspended, so the extension in PostgreSQL must end the sessions.
    cluster.process(a).signal(libc::SIGSTOP);
    let ended = cluster
        .wait_for_new_primary(since_us, a)
        .and_then(|_| wait_for_end_of_sessions(cluster, &mut sessions, "hung"));
    cluster.process(a).signal(libc::SIGCONT);
    ended
}

/// Waits until all sessions have ended, and reports the time. `how` names the fault.
fn wait_for_end_of_sessions(
    cluster: &mut Cluster<'_>,
    sessions: &mut [Sql],
    how: &str,
) -> Result<(), String> {
    let since_us = cluster.journal.now_us();
    cluster.wait_until("the idle sessions end", |_| count_open(sessions) == 0)?;
    let overlap = crate::cluster::format_seconds(cluster.journal.now_us() - since_us);
    cluster.add_to_report(format!("{how}: the sessions end {overlap} after the failover"));
    Ok(())
}

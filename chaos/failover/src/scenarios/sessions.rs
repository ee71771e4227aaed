//! Sessions that hold an advisory lock, and send no statement.

use pgraft_servers::Sql;

use super::{begin_three, require};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};

/// One session is idle, and the other one is idle in a transaction.
fn holders(cluster: &Cluster<'_>, primary: u64) -> Result<[Sql; 2], String> {
    let [mut idle, mut busy] = [cluster.login.server(primary)?, cluster.login.server(primary)?];
    idle.ask("LISTEN jobs; SELECT pg_advisory_lock(1)")?;
    busy.ask("BEGIN; SELECT pg_advisory_xact_lock(2)")?;
    Ok([idle, busy])
}

/// An empty query does not meet the fence.
fn count_open(sessions: &mut [Sql]) -> usize {
    sessions.iter_mut().filter_map(|it| it.run("").ok()).count()
}

/// They outlast a pause without a failover, and end on a primary that is replaced.
pub(super) fn idle(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, _] = begin_three(cluster)?;
    cluster.slow_clients_down();
    let mut sessions = holders(cluster, a)?;
    cluster.pgraft(a, "failover pause")?;
    cluster.freeze(a);
    cluster.during(20, "the primary stays", |it| it.appointed(b) == Some(a))?;
    cluster.thaw(a);
    cluster.commit(5).and_then(|()| cluster.settle())?;
    require(count_open(&mut sessions) == 2, "a pause has ended a session")?;
    cluster.pgraft(a, "failover resume")?;

    let since_us = cluster.journal.now_us();
    cluster.isolate(a)?;
    cluster.takeover(since_us, a)?;
    ends(cluster, &mut sessions, "cut off")?;

    let a = cluster.recover()?;
    let (mut sessions, since_us) = (holders(cluster, a)?, cluster.journal.now_us());
    cluster.process(a).signal(libc::SIGSTOP);
    let ended = cluster.takeover(since_us, a).and_then(|_| ends(cluster, &mut sessions, "hung"));
    cluster.process(a).signal(libc::SIGCONT);
    ended
}

fn ends(cluster: &mut Cluster<'_>, sessions: &mut [Sql], how: &str) -> Result<(), String> {
    let since_us = cluster.journal.now_us();
    cluster.until("the idle sessions end", |_| count_open(sessions) == 0)?;
    let overlap = crate::cluster::seconds(cluster.journal.now_us() - since_us);
    cluster.note(format!("{how}: the sessions end {overlap} after the failover"));
    Ok(())
}

//! Rewinds and copies.

use pgraft_run_types::control::Role;

use super::{begin_three, require, wal_record};
use crate::cluster::{COPY, Cluster, GATE, RAFT, REWIND, pairs};

/// A rewind or a copy hangs after this number of bytes.
const STALL_BYTES: u64 = 3_000_000;

/// Runs `work`, in which a server must be rewound and no server may be copied.
pub(super) fn rewinding(
    cluster: &mut Cluster<'_>,
    node: u64,
    work: impl FnOnce(&mut Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let before = cluster.count(&[node], REWIND);
    cluster.without(&[COPY], &cluster.servers(), |it| work(it).and_then(|()| it.recover()))?;
    require(!cluster.log(node, 0).contains("removed-wal"), "an ordinary rewind raises an alarm")?;
    require(cluster.count(&[node], REWIND) > before, &format!("n{node} was not rewound"))
}

pub(super) fn standby_ahead(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.begin()?;
    let standbys = cluster.others(a);
    let (ahead, others) = (standbys[0], &standbys[1..]);
    let mut session = cluster.login.server(a)?;
    rewinding(cluster, ahead, |cluster| {
        cluster.cut(pairs(&[a], others), GATE)?;
        let since_us = cluster.journal.now_us();
        session.send(&wal_record(100_000));
        require(cluster.takeover(since_us, a)? != ahead, "the standby that is ahead was appointed")
    })
}

pub(super) fn primary_without_third(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, ..] = begin_three(cluster)?;
    rewinding(cluster, a, |cluster| {
        let (new, _) = diverge(cluster, a)?;
        let third = cluster.others(a).into_iter().find(|node| *node != new).unwrap_or(a);
        cluster.kill(&[third]);
        cluster.until("the new primary closes", |it| !it.own(new).open)?;
        // A rewind would remove this file from the intact server, too.
        cluster.shell(new, "rm PG_VERSION")?;
        let since_us = cluster.journal.now_us();
        cluster.heal_all()?;
        cluster.resumption(since_us, |server| server == new).map(drop)
    })
}

/// Isolates the primary while it writes, until another server has taken over. Returns that one,
/// and the cut.
pub(super) fn diverge(cluster: &mut Cluster<'_>, primary: u64) -> Result<(u64, usize), String> {
    let mut session = cluster.login.server(primary)?;
    let cut = cluster.isolate(primary)?;
    let since_us = cluster.journal.now_us();
    session.send(&wal_record(100_000));
    Ok((cluster.takeover(since_us, primary)?, cut))
}

/// Returns when the former primary `target` is in the middle of a rewind, with its source.
fn begin_rewind(cluster: &mut Cluster<'_>, target: u64) -> Result<u64, String> {
    let (source, isolation) = diverge(cluster, target)?;
    let create = "DROP TABLE IF EXISTS ballast; CREATE TABLE ballast AS \
                  SELECT repeat('x', 1000) FROM generate_series(1, 8000); CHECKPOINT; \
                  SELECT pg_relation_filepath('ballast')";
    let file = cluster.members[&target].pgdata.join(cluster.sql(source, create)?);
    cluster.stall(&[source], target, STALL_BYTES)?;
    cluster.heal(isolation)?;
    cluster.until("the rewind has changed the data directory", |_| file.exists())?;
    Ok(source)
}

/// Waits until a server is in the middle of a new copy, after `before` earlier ones.
fn wait_for_copy(cluster: &mut Cluster<'_>, node: u64, before: usize) -> Result<(), String> {
    let new = cluster.members[&node].pgdata.join("pgraft.new/backup_label");
    cluster.until("a new copy has begun", |it| {
        it.count(&[node], COPY) > before && it.own(node).role == Role::Copying && new.exists()
    })
}

/// Fails unless the first program after the last rewind was that of a copy.
fn require_copy_after_rewind(
    cluster: &Cluster<'_>,
    node: u64,
    rewinds: usize,
) -> Result<(), String> {
    let starts = cluster.starts(node);
    let next = starts.iter().rposition(|it| it == REWIND).and_then(|last| starts.get(last + 1));
    let is_right = next.is_some_and(|it| it == COPY) && cluster.count(&[node], REWIND) == rewinds;
    require(is_right, &format!("n{node} has used a half-rewound directory: {starts:?}"))
}

pub(super) fn interruptions(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The target is killed during a rewind, and during the copy that follows.
    let [target, ..] = begin_three(cluster)?;
    let source = begin_rewind(cluster, target)?;
    let rewinds = cluster.count(&[target], REWIND);
    for _ in 0..2 {
        cluster.kill(&[target]);
        let copies = cluster.count(&[target], COPY);
        cluster.start(target)?;
        wait_for_copy(cluster, target, copies)?;
    }
    // Without the vote of the target, there is no majority.
    let third = cluster.others(target).into_iter().find(|node| *node != source).unwrap_or(target);
    let cut = cluster.cut(pairs(&[third], &[source, target]), RAFT)?;
    cluster.until("Raft commits", |it| it.pgraft(source, "kv put key value").is_ok())?;
    require(cluster.own(target).role == Role::Copying, "the copy has ended too early")?;
    cluster.heal(cut)?;
    // The source is killed during the copy.
    cluster.kill(&[source]);
    let second = cluster.recover()?;
    require_copy_after_rewind(cluster, target, rewinds)?;

    // The source is killed during a rewind.
    let source = begin_rewind(cluster, second)?;
    let rewinds = cluster.count(&[second], REWIND);
    cluster.kill(&[source]);
    cluster.recover()?;
    require_copy_after_rewind(cluster, second, rewinds)
}

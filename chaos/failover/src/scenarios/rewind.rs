//! Scenarios in which a server has WAL that the new primary lacks, and so needs `pg_rewind`. After
//! an interrupted rewind it needs a *copy*, a new base backup. Other scenarios use the helpers that
//! cause a rewind.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. A server is *open* while
//! it accepts clients.

use pgraft_run_types::status::Role;

use super::{bootstrap_three, require, sql_writing_wal};
use crate::cluster::{Cluster, GATE, PG_BASEBACKUP, PG_REWIND, RAFT, links_between};

/// A rewind or a copy hangs after this number of bytes.
const STALL_BYTES: u64 = 3_000_000;

/// Runs `work`, in which a server must be rewound and no server may be copied. Then heals the
/// cluster. The server must not report lost commits (`removed-wal`).
pub(super) fn require_rewind(
    cluster: &mut Cluster<'_>,
    node: u64,
    work: impl FnOnce(&mut Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let before = cluster.count_starts(&[node], PG_REWIND);
    cluster.forbid_starts(&[PG_BASEBACKUP], &cluster.servers(), |it| {
        work(it).and_then(|()| it.heal_and_start_all())
    })?;
    require(
        !cluster.log_since(node, 0).contains("removed-wal"),
        "an ordinary rewind raises an alarm",
    )?;
    require(cluster.count_starts(&[node], PG_REWIND) > before, &format!("n{node} was not rewound"))
}

/// The primary `a` reaches only one of its four standbys, which so gets unconfirmed WAL. The other
/// three must choose a new primary, and that standby must be rewound.
pub(super) fn standby_ahead(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.bootstrap()?;
    let standbys = cluster.other_servers(a);
    let ahead = standbys[0];
    let others = &standbys[1..];
    let mut session = cluster.login.connect_to(a)?;
    require_rewind(cluster, ahead, |cluster| {
        cluster.cut_links(links_between(&[a], others), GATE)?;
        let since_us = cluster.journal.now_us();
        session.send(&sql_writing_wal(100_000));
        require(
            cluster.wait_for_new_primary(since_us, a)? != ahead,
            "the standby that is ahead was appointed",
        )
    })
}

/// The third server is killed after a failover, so the new primary closes for lack of a standby.
/// The former primary `a` must still be rewound from it, so that commits continue.
pub(super) fn primary_without_third(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, ..] = bootstrap_three(cluster)?;
    require_rewind(cluster, a, |cluster| {
        let (new, _) = fail_over_with_diverged_wal(cluster, a)?;
        let third = cluster.other_servers(a).into_iter().find(|node| *node != new).unwrap_or(a);
        cluster.kill(&[third]);
        cluster.wait_until("the new primary closes", |it| !it.status_of(new).open)?;
        // The source loses a file, which `pg_rewind` would then remove from `a`, too. `pgraft run`
        // must write it again before the rewind.
        cluster.shell(new, "rm PG_VERSION")?;
        let since_us = cluster.journal.now_us();
        cluster.heal_all()?;
        cluster.wait_for_commit_on(since_us, |server| server == new).map(drop)
    })
}

/// Isolates the primary while it writes, so that it will need a rewind, and waits for the failover.
/// Returns the new primary, and the number of the cut.
/// [`Cluster::heal`] takes that number; the former primary is still isolated.
pub(super) fn fail_over_with_diverged_wal(
    cluster: &mut Cluster<'_>,
    primary: u64,
) -> Result<(u64, usize), String> {
    let mut session = cluster.login.connect_to(primary)?;
    let cut = cluster.isolate(primary)?;
    let since_us = cluster.journal.now_us();
    session.send(&sql_writing_wal(100_000));
    Ok((cluster.wait_for_new_primary(since_us, primary)?, cut))
}

/// Returns when the former primary `target` is in the middle of a rewind, with its source.
fn begin_rewind(cluster: &mut Cluster<'_>, target: u64) -> Result<u64, String> {
    let (source, isolation) = fail_over_with_diverged_wal(cluster, target)?;
    // Only the source has this table of 8 MB, which is more than `STALL_BYTES`. So its file appears
    // on the target, but the rewind cannot finish.
    let create = "DROP TABLE IF EXISTS ballast; CREATE TABLE ballast AS \
                  SELECT repeat('x', 1000) FROM generate_series(1, 8000); CHECKPOINT; \
                  SELECT pg_relation_filepath('ballast')";
    let file = cluster.members[&target].pgdata.join(cluster.sql(source, create)?);
    cluster.stall_gate_after(&[source], target, STALL_BYTES)?;
    cluster.heal(isolation)?;
    cluster.wait_until("the rewind has changed the data directory", |_| file.exists())?;
    Ok(source)
}

/// Waits until a server is in the middle of a new copy, after `before` earlier ones.
fn wait_for_copy(cluster: &mut Cluster<'_>, node: u64, before: usize) -> Result<(), String> {
    // A base backup is written into the subfolder `pgraft.new`.
    let new = cluster.members[&node].pgdata.join("pgraft.new/backup_label");
    cluster.wait_until("a new copy has begun", |it| {
        it.count_starts(&[node], PG_BASEBACKUP) > before
            && it.status_of(node).role == Role::Copying
            && new.exists()
    })
}

/// Fails unless the first program after the last rewind was that of a copy.
/// The number of rewinds must still be `rewinds`: a second attempt is wrong, too.
fn require_copy_after_rewind(
    cluster: &Cluster<'_>,
    node: u64,
    rewinds: usize,
) -> Result<(), String> {
    let starts = cluster.started_programs(node);
    let next = starts.iter().rposition(|it| it == PG_REWIND).and_then(|last| starts.get(last + 1));
    let is_right = next.is_some_and(|it| it == PG_BASEBACKUP)
        && cluster.count_starts(&[node], PG_REWIND) == rewinds;
    require(is_right, &format!("n{node} has used a half-rewound directory: {starts:?}"))
}

/// Kills the target and the source during rewinds and copies. A half-rewound data directory must
/// never be started, and the target must keep voting in Raft during its copy.
pub(super) fn interruptions(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The target is killed during a rewind, and during the copy that follows.
    let [target, ..] = bootstrap_three(cluster)?;
    let source = begin_rewind(cluster, target)?;
    let rewinds = cluster.count_starts(&[target], PG_REWIND);
    // The stall from `begin_rewind` also holds each copy.
    for _ in 0..2 {
        cluster.kill(&[target]);
        let copies = cluster.count_starts(&[target], PG_BASEBACKUP);
        cluster.start(target)?;
        wait_for_copy(cluster, target, copies)?;
    }
    // Without the vote of the target, there is no majority.
    let third =
        cluster.other_servers(target).into_iter().find(|node| *node != source).unwrap_or(target);
    let cut = cluster.cut_links(links_between(&[third], &[source, target]), RAFT)?;
    cluster.wait_until("Raft commits", |it| it.pgraft(source, "kv put key value").is_ok())?;
    require(cluster.status_of(target).role == Role::Copying, "the copy has ended too early")?;
    cluster.heal(cut)?;
    // The source is killed during the copy.
    cluster.kill(&[source]);
    let second = cluster.heal_and_start_all()?;
    require_copy_after_rewind(cluster, target, rewinds)?;

    // The source is killed during a rewind.
    let source = begin_rewind(cluster, second)?;
    let rewinds = cluster.count_starts(&[second], PG_REWIND);
    cluster.kill(&[source]);
    cluster.heal_and_start_all()?;
    require_copy_after_rewind(cluster, second, rewinds)
}

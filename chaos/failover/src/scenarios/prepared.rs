//! The scenario for files in `pg_twophase` that are newer than the checkpoint at which recovery
//! begins. A rewind or a power cut leaves such files. `pgraft run` must remove those that the
//! replay creates again, and keep the others.
//!
//! In the code, `a` is the primary at the start, and `b` and `c` are its standbys.

use std::fs;

use super::rewind::fail_over_with_diverged_wal;
use super::{bootstrap_three, require, sql_writing_wal};
use crate::cluster::{Cluster, PG_BASEBACKUP};
use crate::testbed::at;
use crate::timelines::file_names;

const BEGIN: &str = "BEGIN; INSERT INTO prepared VALUES (1)";

/// Prepares transactions around a rewind and an interrupted checkpoint. Both servers must then work
/// as the primary without a base backup, and all four transactions must commit.
pub(super) fn early_files(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    // After the checkpoint, this transaction exists only in its file, which must stay.
    let old = format!("CREATE TABLE prepared (n int); {BEGIN}; PREPARE TRANSACTION 'old'");
    cluster.sql(a, &format!("{old}; CHECKPOINT"))?;
    cluster.forbid_starts(&[PG_BASEBACKUP], &[a, b, c], |cluster| {
        let (source, _) = fail_over_with_diverged_wal(cluster, a)?;
        // `a` is cut off and needs a rewind, which will copy the file that this checkpoint writes.
        cluster.sql(source, &format!("{BEGIN}; PREPARE TRANSACTION 'rewound'; CHECKPOINT"))?;
        cluster.heal_all()?;
        cluster.make_primary(a)?;
        require_prepared(cluster, a, "old rewound")?;
        interrupt_checkpoint(cluster, a, b)?;
        cluster.make_primary(b)
    })?;
    require_prepared(cluster, b, "later old rewound torn")?;
    let finish = "VACUUM prepared; \
                  SELECT format('COMMIT PREPARED %L', gid) FROM pg_prepared_xacts";
    cluster.run_generated_sql(b, finish)?;
    require(cluster.sql(b, "SELECT count(*) FROM prepared")? == "4", "a prepared row is lost")
}

fn require_prepared(cluster: &Cluster<'_>, node: u64, expected: &str) -> Result<(), String> {
    let list = "SELECT string_agg(gid, ' ' ORDER BY gid) FROM pg_prepared_xacts";
    let found = cluster.sql(node, list)?;
    require(found == expected, &format!("n{node} has prepared {found:?}, not {expected:?}"))
}

/// Gives a standby what a power cut in a checkpoint leaves: the whole file of a transaction that
/// began after the last checkpoint, and the empty file of one that began before it.
fn interrupt_checkpoint(cluster: &mut Cluster<'_>, primary: u64, node: u64) -> Result<(), String> {
    let mut session = cluster.login.connect_to(primary)?;
    // This runs SQL in one lasting session on the primary, and waits for the standby's replay.
    let mut replicate = |cluster: &mut Cluster<'_>, sql: &str| {
        session.ask(sql)?;
        let end = session.ask("SELECT pg_current_wal_flush_lsn()")?;
        cluster.wait_for_sql(node, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t")
    };
    // The future 'torn' gets its xid before the checkpoint at which the standby's recovery will
    // begin. So its xid does not tell that replay creates its file; only its PREPARE record does.
    replicate(cluster, &format!("{BEGIN}; CHECKPOINT"))?;
    cluster.sql(node, "CHECKPOINT")?;
    // That record comes several segments after the checkpoint.
    let far = format!("SELECT pg_switch_wal(); {}", sql_writing_wal(3_000_000));
    let both = format!("PREPARE TRANSACTION 'torn'; {BEGIN}; PREPARE TRANSACTION 'later'");
    replicate(cluster, &format!("{far}; {both}"))?;
    cluster.kill(&[node]);
    // The primary writes both files, which are then planted on the dead standby.
    cluster.sql(primary, "CHECKPOINT")?;
    let [from, to] = [primary, node].map(|it| cluster.members[&it].pgdata.join("pg_twophase"));
    let mut new = Vec::from_iter(file_names(&from).into_iter().filter(|it| !to.join(it).exists()));
    new.sort();
    require(new.len() == 2, &format!("expected two new files, but found {new:?}"))?;
    new.iter().for_each(|name| cluster.testbed.installation.copy(&from.join(name), &to));
    // The names are xids, so the first file is that of 'torn'.
    fs::write(to.join(&new[0]), "").map_err(at(&to))?;
    cluster.start(node)
}

//! Files of prepared transactions that are newer than the checkpoint at which recovery begins.

use std::fs;

use super::rewind::diverge;
use super::{begin_three, require, wal_record};
use crate::cluster::{COPY, Cluster};
use crate::site::at;
use crate::timelines::names;

const BEGIN: &str = "BEGIN; INSERT INTO prepared VALUES (1)";

pub(super) fn early_files(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    // The file of this one is its only copy, and must stay.
    let old = format!("CREATE TABLE prepared (n int); {BEGIN}; PREPARE TRANSACTION 'old'");
    cluster.sql(a, &format!("{old}; CHECKPOINT"))?;
    cluster.without(&[COPY], &[a, b, c], |cluster| {
        let (source, _) = diverge(cluster, a)?;
        cluster.sql(source, &format!("{BEGIN}; PREPARE TRANSACTION 'rewound'; CHECKPOINT"))?;
        cluster.heal_all()?;
        cluster.lead(a)?;
        require_prepared(cluster, a, "old rewound")?;
        interrupt_checkpoint(cluster, a, b)?;
        cluster.lead(b)
    })?;
    require_prepared(cluster, b, "later old rewound torn")?;
    let finish = "VACUUM prepared; \
                  SELECT format('COMMIT PREPARED %L', gid) FROM pg_prepared_xacts";
    cluster.generated_sql(b, finish)?;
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
    let mut session = cluster.login.server(primary)?;
    let mut replicate = |cluster: &mut Cluster<'_>, sql: &str| {
        session.ask(sql)?;
        let end = session.ask("SELECT pg_current_wal_flush_lsn()")?;
        cluster.wait_for_sql(node, &format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t")
    };
    replicate(cluster, &format!("{BEGIN}; CHECKPOINT"))?;
    cluster.sql(node, "CHECKPOINT")?;
    let far = format!("SELECT pg_switch_wal(); {}", wal_record(3_000_000));
    let both = format!("PREPARE TRANSACTION 'torn'; {BEGIN}; PREPARE TRANSACTION 'later'");
    replicate(cluster, &format!("{far}; {both}"))?;
    cluster.kill(&[node]);
    cluster.sql(primary, "CHECKPOINT")?;
    let [from, to] = [primary, node].map(|it| cluster.members[&it].pgdata.join("pg_twophase"));
    let mut new = Vec::from_iter(names(&from).into_iter().filter(|it| !to.join(it).exists()));
    new.sort();
    require(new.len() == 2, &format!("expected two new files, but found {new:?}"))?;
    new.iter().for_each(|name| cluster.site.installation.copy(&from.join(name), &to));
    fs::write(to.join(&new[0]), "").map_err(at(&to))?;
    cluster.start(node)
}

//! Scenarios in which replication slots, WAL senders or disk space run out, or a slot holds vacuum
//! back. The status must name the problem, and the cluster must keep working.
//!
//! The primary has a slot for each standby. Each standby keeps *duplicates* of the primary's
//! physical slots, except its own, so that they survive a failover. To *empty* a slot means to give
//! up the WAL that it keeps.
//!
//! An *unfit* server has a defect because of which it should not be the primary. The *gate* is the
//! proxy in `pgraft run` that carries all replication. The *epoch* grows each time that a primary
//! is appointed.

use pgraft_servers::disks::Disk;
use pgraft_servers::{Process, network};

use super::drift::{Fitness, wait_for_defects};
use super::{bootstrap_three, require, require_any_of, require_refusal, sql_writing_wal};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, PG_BASEBACKUP, links_between};
use crate::testbed::at;

const COUNT: &str = "SELECT count(*) FROM pg_replication_slots";

fn sql_creating_slots(count: u32) -> String {
    format!(
        "SELECT pg_create_physical_replication_slot('s' || n) FROM generate_series(1, {count}) n"
    )
}

/// Uses up the 20 WAL senders and the 20 slots of standbys. They must become unfit, and a
/// switchover must be refused. A failover must still succeed.
pub(super) fn slots(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    // Only the primary n1 has room for more than 20 slots.
    cluster.member(1).settings.push("max_replication_slots=40");
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    cluster.slow_clients_down();
    // Each replication connection occupies a WAL sender of n2, even while it only sleeps.
    let keywords = format!("host={} user=postgres replication=database", network::host(2));
    let log = cluster.folder.join("readers.log");
    let readers = (0..20).map(|_| {
        let mut psql = cluster.testbed.command("psql");
        Process::start(psql.args([&keywords, "-Xc", "SELECT pg_sleep(600)"]), &log)
    });
    let _readers: Vec<_> = readers.collect::<Result<_, _>>().map_err(at(&log))?;
    let senders = "FROM pg_stat_replication WHERE application_name = 'psql'";
    // As the primary, n2 would need 4 of its 20 senders: two for standbys, and two for pgraft.
    cluster.wait_for_sql(2, &format!("SELECT count(*) > 16 {senders}"), "t")?;
    wait_for_defects(cluster, 2, &["senders"], Fitness::Unfit)?;
    cluster.sql(2, &format!("SELECT pg_terminate_backend(pid) {senders}"))?;

    // At first, n2 has only its duplicate of the slot for n3.
    cluster.wait_for_sql(2, COUNT, "1")?;
    cluster.sql(2, &sql_creating_slots(19))?;
    // There would be 20. But as the primary, n2 would need these 19 and two for its standbys. A
    // standby without that room drops its duplicates for other servers. `s20` takes the last slot.
    cluster.wait_for_sql(2, COUNT, "19")?;
    cluster.sql(2, "SELECT pg_create_physical_replication_slot('s20')")?;
    wait_for_defects(cluster, 2, &["slots"], Fitness::Unfit)?;
    // n3 duplicates only 18 of these 22, to leave room for two standbys. Its 19th slot is for n2.
    cluster.sql(1, &sql_creating_slots(22))?;
    cluster.wait_for_sql(3, COUNT, "19")?;
    wait_for_defects(cluster, 3, &["slots"], Fitness::Unfit)?;
    require_any_of(
        &require_refusal(cluster.pgraft(1, "failover switch"))?,
        &["max_replication_slots"],
    )?;

    // Only the server without a free slot has the last commits.
    cluster.cut_links(links_between(&[1], &[3]), GATE)?;
    cluster.wait_for_commits(5)?;
    let since_us = cluster.kill(&[1]);
    cluster.wait_for_new_primary(since_us, 1).map(drop)
}

fn bootstrap_with_little_wal(
    cluster: &mut Cluster<'_>,
    more: &[&'static str],
) -> Result<[u64; 3], String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let sizes = ["wal_keep_size=4MB", "min_wal_size=2MB", "max_wal_size=4MB"];
    cluster.members.values_mut().for_each(|it| it.settings.extend(sizes.iter().chain(more)));
    let all = bootstrap_three(cluster)?;
    cluster.stop_clients();
    Ok(all)
}

/// Leaves 40 MB free on the disk of `node`, and writes WAL until it gives up the WAL of a slot. The
/// server must keep running, and its status must have named the slot before.
fn write_until_slot_is_emptied(
    cluster: &mut Cluster<'_>,
    primary: u64,
    node: u64,
    slot: &str,
) -> Result<(), String> {
    let fill = "fallocate -l $(($(df -k --output=avail . | tail -1) - 40000))K ../filler";
    cluster.shell(node, fill)?;
    let mut was_named = false;
    // At most 30 times 2 MB are written, which is more than the free space.
    for _ in 0..30 {
        cluster.sql(primary, &sql_writing_wal(2 << 20))?;
        [primary, node].iter().try_for_each(|it| cluster.sql(*it, "CHECKPOINT").map(drop))?;
        cluster.require_for_seconds(1, "the server runs", |it| it.status_of(node).running)?;
        was_named |= cluster.status_of(node).note.contains(slot);
        if cluster.log_since(node, 0).contains(&format!("emptied a slot, because the slot {slot}"))
        {
            cluster.shell(node, "rm ../filler")?;
            return require(was_named, &format!("the status has not named {slot}"));
        }
    }
    Err(format!("{slot} was not emptied"))
}

/// The slot of a dead standby, and then an unused slot of the user, would fill a disk. The servers
/// must give up that WAL in time, without a failover.
pub(super) fn disk(cluster: &mut Cluster<'_>) -> Result<(), String> {
    for node in [1, 2] {
        let mount = cluster.members[&node].home.join("disk");
        cluster.testbed.installation.folder(&mount);
        // The size is in MB.
        cluster.disks.push(Disk::in_memory(&mount, 256)?);
        cluster.testbed.installation.own(&mount);
        cluster.member(node).pgdata = mount.join("pgdata");
    }
    require(bootstrap_with_little_wal(cluster, &[])?[0] == 1, "the founder is not the primary")?;
    let epoch = cluster.overview_on(1).epoch;
    let slot = format!("pgraft_{} of n3", cluster.status_of(3).id);
    cluster.kill(&[3]);
    // The standby n2 and the primary n1 each keep WAL for n3, in a slot of their own.
    write_until_slot_is_emptied(cluster, 1, 2, &slot)?;
    cluster.wait_for_sql(2, COUNT, "0")?;
    write_until_slot_is_emptied(cluster, 1, 1, &slot)?;
    cluster.sql(1, "SELECT pg_create_physical_replication_slot('forgotten', true)")?;
    // n2 must empty only its duplicate of the user's slot. So `forgotten` remains as the primary's
    // one inactive slot with WAL.
    write_until_slot_is_emptied(cluster, 1, 2, "forgotten")?;
    cluster.wait_for_sql(
        1,
        &format!("{COUNT} WHERE NOT active AND restart_lsn IS NOT NULL"),
        "1",
    )?;
    cluster.heal_and_start_all()?;
    // The first base backup was at the bootstrap. A second one shows that n3's WAL was gone.
    require(
        cluster.count_starts(&[3], PG_BASEBACKUP) > 1,
        "the WAL for the absent standby was kept",
    )?;
    require(cluster.overview_on(1).epoch == epoch, "there was a takeover")
        .map_err(cluster.note_stall())
}

/// The slot of the dead standby `c` keeps old rows through its `xmin`. The status must say so, and
/// the primary `a` must release the `xmin` when it grows too old.
pub(super) fn old_rows(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, _, c] = bootstrap_with_little_wal(
        cluster,
        &["hot_standby_feedback=on", "autovacuum_freeze_max_age=100000"],
    )?;
    let holding = format!("{COUNT} WHERE xmin IS NOT NULL");
    let transactions = |count| {
        format!(
            "DO 'BEGIN FOR n IN 1..{count} LOOP PERFORM txid_current(); ROLLBACK; END LOOP; END'"
        )
    };
    // Each standby's feedback gives its slot an `xmin`.
    cluster.wait_for_sql(a, &holding, "2")?;
    cluster.kill(&[c]);
    cluster.sql(a, &sql_writing_wal(8 << 20))?;
    // The status names a slot that is older than 1/200 of `autovacuum_freeze_max_age`: 500.
    cluster.sql(a, &transactions(1_000))?;
    cluster
        .wait_until("the status names the slot", |it| it.status_of(a).note.contains("old rows"))?;
    // The age now exceeds half of that setting. Only the live standby's `xmin` may remain.
    cluster.sql(a, &transactions(50_000))?;
    cluster.wait_for_sql(a, &holding, "1")
}

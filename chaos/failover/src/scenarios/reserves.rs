//! Slots, WAL senders and disk space run out.

use pgraft_servers::disks::Disk;
use pgraft_servers::{Process, network};

use super::drift::expect;
use super::{begin_three, refusal, require, require_words, wal_record};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, GATE, pairs};
use crate::site::at;

const COUNT: &str = "SELECT count(*) FROM pg_replication_slots";

fn create(count: u32) -> String {
    format!(
        "SELECT pg_create_physical_replication_slot('s' || n) FROM generate_series(1, {count}) n"
    )
}

pub(super) fn slots(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.member(1).settings.push("max_replication_slots=40");
    cluster.begin()?;
    cluster.lead(1)?;
    cluster.slow_clients_down();
    let keywords = format!("host={} user=postgres replication=database", network::host(2));
    let log = cluster.folder.join("readers.log");
    let readers = (0..20).map(|_| {
        let mut psql = cluster.site.command("psql");
        Process::start(psql.args([&keywords, "-Xc", "SELECT pg_sleep(600)"]), &log)
    });
    let _readers: Vec<_> = readers.collect::<Result<_, _>>().map_err(at(&log))?;
    let senders = "FROM pg_stat_replication WHERE application_name = 'psql'";
    cluster.wait_for_sql(2, &format!("SELECT count(*) > 16 {senders}"), "t")?;
    expect(cluster, 2, &["senders"], false)?;
    cluster.sql(2, &format!("SELECT pg_terminate_backend(pid) {senders}"))?;

    // Each standby has a slot for the other one, until it lacks room for those of a primary.
    cluster.wait_for_sql(2, COUNT, "1")?;
    cluster.sql(2, &create(19))?;
    cluster.wait_for_sql(2, COUNT, "19")?;
    cluster.sql(2, "SELECT pg_create_physical_replication_slot('s20')")?;
    expect(cluster, 2, &["slots"], false)?;
    cluster.sql(1, &create(22))?;
    cluster.wait_for_sql(3, COUNT, "19")?;
    expect(cluster, 3, &["slots"], false)?;
    require_words(&refusal(cluster.pgraft(1, "failover switch"))?, &["max_replication_slots"])?;

    // Only the server without a free slot has the last commits.
    cluster.cut(pairs(&[1], &[3]), GATE)?;
    cluster.commit(5)?;
    let since_us = cluster.kill(&[1]);
    cluster.takeover(since_us, 1).map(drop)
}

fn begin_small(cluster: &mut Cluster<'_>, more: &[&'static str]) -> Result<[u64; 3], String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let sizes = ["wal_keep_size=4MB", "min_wal_size=2MB", "max_wal_size=4MB"];
    cluster.members.values_mut().for_each(|it| it.settings.extend(sizes.iter().chain(more)));
    let all = begin_three(cluster)?;
    cluster.stop_clients();
    Ok(all)
}

/// Writes WAL until a slot on this server keeps none. Fails if the disk is full before.
fn until_emptied(
    cluster: &mut Cluster<'_>,
    primary: u64,
    node: u64,
    slot: &str,
) -> Result<(), String> {
    let fill = "fallocate -l $(($(df -k --output=avail . | tail -1) - 40000))K ../filler";
    cluster.shell(node, fill)?;
    let mut was_named = false;
    for _ in 0..30 {
        cluster.sql(primary, &wal_record(2 << 20))?;
        [primary, node].iter().try_for_each(|it| cluster.sql(*it, "CHECKPOINT").map(drop))?;
        cluster.during(1, "the server runs", |it| it.own(node).running)?;
        was_named |= cluster.own(node).note.contains(slot);
        if cluster.log(node, 0).contains(&format!("emptied a slot, because the slot {slot}")) {
            cluster.shell(node, "rm ../filler")?;
            return require(was_named, &format!("the status has not named {slot}"));
        }
    }
    Err(format!("{slot} was not emptied"))
}

pub(super) fn disk(cluster: &mut Cluster<'_>) -> Result<(), String> {
    for node in [1, 2] {
        let mount = cluster.members[&node].home.join("disk");
        cluster.site.installation.folder(&mount);
        cluster.disks.push(Disk::in_memory(&mount, 256)?);
        cluster.site.installation.own(&mount);
        cluster.member(node).pgdata = mount.join("pgdata");
    }
    require(begin_small(cluster, &[])?[0] == 1, "the founder is not the primary")?;
    let (epoch, slot) = (cluster.view(1).epoch, format!("pgraft_{} of n3", cluster.own(3).id));
    cluster.kill(&[3]);
    until_emptied(cluster, 1, 2, &slot)?;
    cluster.wait_for_sql(2, COUNT, "0")?;
    until_emptied(cluster, 1, 1, &slot)?;
    cluster.sql(1, "SELECT pg_create_physical_replication_slot('forgotten', true)")?;
    until_emptied(cluster, 1, 2, "forgotten")?;
    cluster.wait_for_sql(
        1,
        &format!("{COUNT} WHERE NOT active AND restart_lsn IS NOT NULL"),
        "1",
    )?;
    cluster.recover()?;
    require(cluster.count(&[3], COPY) > 1, "the WAL for the absent standby was kept")?;
    require(cluster.view(1).epoch == epoch, "there was a takeover")
}

pub(super) fn old_rows(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, _, c] =
        begin_small(cluster, &["hot_standby_feedback=on", "autovacuum_freeze_max_age=100000"])?;
    let holding = format!("{COUNT} WHERE xmin IS NOT NULL");
    let transactions = |count| {
        format!(
            "DO 'BEGIN FOR n IN 1..{count} LOOP PERFORM txid_current(); ROLLBACK; END LOOP; END'"
        )
    };
    cluster.wait_for_sql(a, &holding, "2")?;
    cluster.kill(&[c]);
    cluster.sql(a, &wal_record(8 << 20))?;
    cluster.sql(a, &transactions(1_000))?;
    cluster.until("the status names the slot", |it| it.own(a).note.contains("old rows"))?;
    cluster.sql(a, &transactions(50_000))?;
    cluster.wait_for_sql(a, &holding, "1")
}

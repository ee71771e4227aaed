//! The scenario for a logical subscriber outside of the cluster, whose failover slot must follow
//! the primary.
//!
//! The *gate* is the proxy in `pgraft run` that carries all replication. In the code, `a` is the
//! primary at the start, and `b` and `c` are its standbys.

use pgraft_servers::Server;

use super::standalone::{self, DIGEST};
use super::{bootstrap_three, primary_and_standbys, require, require_any_of};
use crate::clients::TABLE;
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, PG_REWIND, links_between};
use crate::journal::Kind;

const FIRST_MAJOR_WITH_SLOT_SYNC: u32 = 17;
/// Whether a standby could continue the subscription.
const IS_READY: &str = "SELECT count(*) FROM pg_replication_slots \
    WHERE synced AND NOT temporary AND invalidation_reason IS NULL";
/// A row of the table `unconfirmed` is written while the primary reaches no standby.
const UNCONFIRMED: &str = "SELECT count(*) FROM unconfirmed";

/// Causes switchovers, the stop of a standby, and a failover. The subscriber must get every
/// acknowledged row, and none that the failover loses. Before PostgreSQL 17, only a warning is
/// required.
pub(super) fn subscriber(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(2 * CALM_FAILOVER_AFTER);
    cluster.members.values_mut().for_each(|member| member.settings.push("wal_level=logical"));
    let [a, b, c] = bootstrap_three(cluster)?;
    if cluster.testbed.installation.major < FIRST_MAJOR_WITH_SLOT_SYNC {
        cluster.add_to_report("this version only warns".to_owned());
        return require_any_of(&cluster.log_since(a, 0), &["slots do not follow the primary"]);
    }
    cluster.slow_clients_down();
    let subscriber = subscribe(cluster, a)?;
    wait_for_slots(cluster, a)?;

    // The server on which the slot was created must continue with it later.
    cluster.forbid_starts(&[PG_REWIND], &[a], |cluster| cluster.make_primary(b))?;
    wait_for_subscriber(cluster, &subscriber)?;
    // The slot on `a`, now a standby, must follow the new primary's slot beyond this LSN.
    let place = cluster.sql(b, "SELECT pg_current_wal_lsn()")?;
    let has_moved = format!("{IS_READY} AND confirmed_flush_lsn > '{place}'");
    cluster.wait_for_sql(a, &has_moved, "1")?;
    cluster.make_primary(a)?;

    // A stopped standby must not hold the subscriber back.
    cluster.stop(c)?;
    wait_for_subscriber(cluster, &subscriber)?;
    cluster.heal_and_start_all()?;
    wait_for_slots(cluster, a)?;
    let next = lose_unconfirmed_commit(cluster, &subscriber, a)?;
    wait_for_subscriber(cluster, &subscriber)?;

    // A rewind has removed the slot of `a`, which gets it again.
    cluster.heal_and_start_all()?;
    wait_for_slots(cluster, next)?;
    cluster.make_primary(a)?;
    cluster.stop_clients();
    // The digest is the number of the clients' rows, and after a `|` a checksum of them.
    let rows = cluster.sql(a, DIGEST)?;
    standalone::wait_for(cluster, &subscriber, DIGEST, &rows)?;
    require(subscriber.connect().ask(UNCONFIRMED)? == "0", "the subscriber has a lost row")?;
    cluster.add_to_report(format!(
        "the subscriber has all {} rows",
        rows.split('|').next().unwrap_or("")
    ));
    Ok(())
}

/// Starts a server that subscribes to all tables, and waits for their initial copy.
fn subscribe(cluster: &mut Cluster<'_>, primary: u64) -> Result<Server, String> {
    let pgdata = cluster.folder.join("subscriber");
    cluster.testbed.installation.copy_template(&pgdata);
    let subscriber = standalone::start(cluster, &pgdata, &["wal_retrieve_retry_interval=200ms"])?;
    let table = "CREATE TABLE unconfirmed (n int)";
    cluster.sql(primary, &format!("{table}; CREATE PUBLICATION everything FOR ALL TABLES"))?;
    let hosts: Vec<_> = cluster.servers().into_iter().map(pgraft_servers::network::host).collect();
    let hosts = format!("host={} target_session_attrs=read-write", hosts.join(","));
    let from = format!("CONNECTION '{hosts} user=postgres dbname=postgres' PUBLICATION everything");
    let subscription = format!("CREATE SUBSCRIPTION follows {from} WITH (failover = true)");
    // The background clients write two tables: `entries` (`TABLE`), and one of lists. With
    // `unconfirmed`, three tables must reach the state `r` (ready).
    let lists = cluster.journal.workload.tables();
    subscriber.connect().ask(&format!("{TABLE}; {lists}; {table}; {subscription}"))?;
    let is_copied = "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate = 'r'";
    standalone::wait_for(cluster, &subscriber, is_copied, "3")?;
    Ok(subscriber)
}

/// Waits until both standbys have the slot. They can keep it only once it has advanced, which needs
/// records of the running transactions; `pg_log_standby_snapshot` writes one at once.
fn wait_for_slots(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let [_, standbys @ ..] = primary_and_standbys(cluster, primary);
    cluster.wait_until("the standbys have the slot", |cluster| {
        std::thread::sleep(std::time::Duration::from_millis(300));
        cluster.sql(primary, "SELECT pg_log_standby_snapshot()").is_ok()
            && standbys.iter().all(|it| cluster.sql(*it, IS_READY).is_ok_and(|count| count == "1"))
    })
}

/// Waits until the subscriber has a new commit.
fn wait_for_subscriber(cluster: &mut Cluster<'_>, subscriber: &Server) -> Result<(), String> {
    let since_us = cluster.journal.now_us();
    // The journal records the clients' commits. The number of an insert is the id of its row.
    let last = cluster.wait_for("a row is inserted", |it| {
        Some(it.journal.commits_since(since_us).iter().find(|it| it.kind == Kind::Row)?.number)
    })?;
    standalone::wait_for(
        cluster,
        subscriber,
        &format!("SELECT count(*) FROM entries WHERE id = {last}"),
        "1",
    )
}

/// Kills the primary after a commit that no standby has. A slot without `failover` gets it, which
/// shows that the subscriber would, too. Returns the new primary.
fn lose_unconfirmed_commit(
    cluster: &mut Cluster<'_>,
    subscriber: &Server,
    a: u64,
) -> Result<u64, String> {
    let mut session = cluster.login.connect_to(a)?;
    session.ask("SELECT pg_create_logical_replication_slot('plain', 'test_decoding')")?;
    // pgraft makes each commit wait for the standbys, unless the session opts out like this.
    session.ask("SET pgraft.async_commits = allow; SET synchronous_commit = local")?;
    cluster.cut_links(links_between(&[a], &cluster.other_servers(a)), GATE)?;
    session.ask("INSERT INTO unconfirmed VALUES (1)")?;
    let changes = "SELECT count(*) FROM pg_logical_slot_peek_changes('plain', NULL, NULL) \
                   WHERE data LIKE '%unconfirmed%'";
    require(session.ask(changes)? == "1", "the commit cannot be decoded")?;
    cluster.require_for_seconds(2, "the subscriber is not ahead", |_| {
        subscriber.connect().ask(UNCONFIRMED).is_ok_and(|count| count == "0")
    })?;
    let since_us = cluster.kill(&[a]);
    let next = cluster.wait_for_new_primary(since_us, a)?;
    require(cluster.sql(next, UNCONFIRMED)? == "0", "the commit has reached a standby")?;
    Ok(next)
}

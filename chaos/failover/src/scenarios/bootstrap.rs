//! Scenarios for the bootstrap of a cluster: from nothing, from an existing server, and from a
//! backup. n1 is the *founder*, the first primary, of which the others take base backups.
//!
//! The *epoch* grows each time that a primary is appointed. A *node* is the Raft member of a
//! server; its files are in `data_dir`, the folder `node`.

use std::fs;

use pgraft_run_types::Epoch;
use pgraft_servers::{Server, run};

use super::refusals::{OTHER_CLUSTER, create_foreign, fingerprint, require_failed_start};
use super::{require, require_any_of, standalone};
use crate::cluster::{Cluster, PG_BASEBACKUP};
use crate::testbed::at;

/// No server may accept clients before all first members have started. Then n1 must be the primary,
/// and each other server must have taken one base backup.
pub(super) fn from_empty_folders(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // initdb names the superuser after the account.
    cluster.login.user = run(cluster.testbed.command("/usr/bin/id").arg("-un"))?;
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.wait_until("two nodes have a leader", |it| it.pgraft(1, "kv put key value").is_ok())?;
    cluster.require_for_seconds(
        4,
        "nobody serves before all first members have started",
        |it| {
            [1, 2].iter().all(|node| {
                it.overview_on(*node).epoch == Epoch(0) && it.login.connect_to(*node).is_err()
            })
        },
    )?;
    let primary = cluster.bootstrap_without_template()?;
    let copies = [1, 2, 3].map(|node| cluster.count_starts(&[node], PG_BASEBACKUP));
    require((primary, copies) == (1, [0, 1, 1]), &format!("n{primary} leads; copies: {copies:?}"))
}

/// n1 has the data directory of an ordinary server, whose rows must reach all servers. n3 has that
/// of another cluster, and must exit without changing it.
pub(super) fn from_a_server(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let installation = &cluster.testbed.installation;
    let folder = cluster.folder.join("earlier");
    installation.folder(&folder);
    let mut server = Server::create_in(installation, &folder, "earlier", &[("fsync", "on")]);
    server.start(installation);
    let keywords = format!("host={}", folder.display());
    let mut session = cluster.wait_for("the server runs", |it| it.login.connect(&keywords).ok())?;
    session.ask("CREATE TABLE earlier AS SELECT generate_series(1, 1000) AS n")?;
    server.stop();
    fs::rename(server.data(), &cluster.members[&1].pgdata).map_err(at(&folder))?;

    let foreign = cluster.members[&3].pgdata.clone();
    create_foreign(cluster, &foreign)?;
    let before = fingerprint(&foreign)?;
    cluster.start_all()?;
    require(!cluster.wait_for_end(3)?.success(), "n3 has ended without an error")?;
    require_any_of(&cluster.log_since(3, 0), &OTHER_CLUSTER)?;
    require(fingerprint(&foreign)? == before, "the foreign data directory of n3 was changed")?;
    fs::remove_dir_all(&foreign).map_err(at(&foreign))?;

    cluster.bootstrap_without_template()?;
    let mut servers = cluster.servers().into_iter();
    servers.try_for_each(|it| cluster.wait_for_sql(it, "SELECT sum(n) FROM earlier", "500500"))?;
    require(cluster.count_starts(&[1], PG_BASEBACKUP) == 0, "the founder has made a copy")
}

/// The founder is a backup that is to be recovered up to the moment before a wrong `DELETE`.
/// `pgraft run` must refuse it until an ordinary server has completed that recovery.
pub(super) fn from_a_backup(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let earlier = cluster.folder.join("earlier");
    let pgdata = cluster.members[&1].pgdata.clone();
    // n1 gets a cold backup of the server `earlier`, whose `pg_wal` then serves as the archive.
    cluster.testbed.installation.copy_template(&earlier);
    standalone::start(cluster, &earlier, &[])?.stop();
    cluster.testbed.installation.copy(&earlier, &pgdata);
    let mut server = standalone::start(cluster, &earlier, &["wal_keep_size=64MB"])?;
    let mut session = server.try_connect("postgres")?;
    session.ask("CREATE TABLE orders AS SELECT generate_series(1, 100)")?;
    session.ask("SELECT pg_create_restore_point('before'); DELETE FROM orders")?;
    server.stop();
    let settings =
        "restore_command = 'cp ../../earlier/pg_wal/%f %p'\nrecovery_target_name = before";
    cluster
        .shell(1, &format!("echo \"{settings}\" >> postgresql.auto.conf; touch standby.signal"))?;
    require_failed_start(cluster, 1, &["recovery_target_name"], |_| ())?;
    cluster.shell(1, "mv standby.signal recovery.signal && mv $PGDATA ../backup")?;

    // Now n1 has no data directory, and `--init-command` fills it in place of initdb. That backup
    // must be refused too, both at once and at the next start.
    cluster
        .member(1)
        .flags
        .push(format!("--init-command=cp -a {}/../backup/. $PGDATA", pgdata.display()));
    cluster.start_all()?;
    require(!cluster.wait_for_end(1)?.success(), "n1 has ended without an error")?;
    require_failed_start(cluster, 1, &["recovery.signal"], |_| ())?;
    standalone::start(cluster, &pgdata, &["recovery_target_action=promote"])?.stop();
    let primary = cluster.bootstrap_without_template()?;
    // Each backup would inherit the target.
    cluster.shell(primary, "! grep ^recovery_target postgresql.auto.conf")?;
    cluster.wait_for_sql(primary, "SELECT count(*) FROM orders", "100")
}

/// The founder loses all its files, and starts with the same settings. It must not serve a new,
/// empty database, and must work again after `member rejoin`.
pub(super) fn wiped_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    let since_us = cluster.kill(&[1]);
    let founder = cluster.members[&1].clone();
    for folder in [&founder.data_dir, &founder.pgdata] {
        fs::remove_dir_all(folder).map_err(at(folder))?;
    }
    cluster.testbed.create_data_dir(&founder.data_dir);
    let logged = cluster.log_since(1, 0).len();
    cluster.start(1)?;
    let is_closed = |cluster: &Cluster<'_>| cluster.login.connect_to(1).is_err();
    // The wait also ends if n1 accepts a client, which is the failure.
    let has_served = cluster.wait_for("the log of n1 says how to add it again", |it| {
        let has_served = !is_closed(it);
        (has_served || it.log_since(1, logged).contains("rejoin")).then_some(has_served)
    })?;
    require(!has_served, "n1 has accepted a client")?;
    cluster.require_for_seconds(
        cluster.failover_wait_seconds(),
        "n1 accepts no client",
        is_closed,
    )?;
    cluster.wait_for_new_primary(since_us, 1)?;
    cluster.record_event("n1 joins anew");
    cluster.pgraft(1, "--timeout 30000 member rejoin")?;
    let mut session = cluster.wait_for("n1 serves again", |it| it.login.connect_to(1).ok())?;
    require(session.ask("SELECT count(*) > 0 FROM entries")? == "t", "n1 has served no rows")
}

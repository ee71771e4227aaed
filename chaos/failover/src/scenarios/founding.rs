//! The first start of a cluster, and a founder that has lost everything.

use std::fs;

use pgraft_servers::{Server, run};

use super::refusals::{OTHER_CLUSTER, create_foreign, fingerprint, refuse};
use super::{ordinary, require, require_words};
use crate::cluster::{COPY, Cluster};
use crate::site::at;

pub(super) fn from_empty_folders(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // initdb names the superuser after the account.
    cluster.login.user = run(cluster.site.command("/usr/bin/id").arg("-un"))?;
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.until("two nodes have a leader", |it| it.pgraft(1, "kv put key value").is_ok())?;
    cluster.during(4, "nobody serves before all first members have started", |it| {
        [1, 2].iter().all(|node| it.view(*node).epoch == 0 && it.login.server(*node).is_err())
    })?;
    let primary = cluster.found()?;
    let copies = [1, 2, 3].map(|node| cluster.count(&[node], COPY));
    require((primary, copies) == (1, [0, 1, 1]), &format!("n{primary} leads; copies: {copies:?}"))
}

pub(super) fn from_a_server(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (installation, folder) = (&cluster.site.installation, cluster.folder.join("earlier"));
    installation.folder(&folder);
    let mut server = Server::create_in(installation, &folder, "earlier", &[("fsync", "on")]);
    server.start(installation);
    let keywords = format!("host={}", folder.display());
    let mut session = cluster.wait("the server runs", |it| it.login.connect(&keywords).ok())?;
    session.ask("CREATE TABLE earlier AS SELECT generate_series(1, 1000) AS n")?;
    server.stop();
    fs::rename(server.data(), &cluster.members[&1].pgdata).map_err(at(&folder))?;

    let foreign = cluster.members[&3].pgdata.clone();
    create_foreign(cluster, &foreign)?;
    let before = fingerprint(&foreign)?;
    cluster.start_all()?;
    require(!cluster.wait_for_end(3)?.success(), "n3 has ended without an error")?;
    require_words(&cluster.log(3, 0), &OTHER_CLUSTER)?;
    require(fingerprint(&foreign)? == before, "the foreign data directory of n3 was changed")?;
    fs::remove_dir_all(&foreign).map_err(at(&foreign))?;

    cluster.found()?;
    let mut servers = cluster.servers().into_iter();
    servers.try_for_each(|it| cluster.wait_for_sql(it, "SELECT sum(n) FROM earlier", "500500"))?;
    require(cluster.count(&[1], COPY) == 0, "the founder has made a copy")
}

/// The founder is a backup that is to be recovered up to the moment before a wrong `DELETE`.
pub(super) fn from_a_backup(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (earlier, pgdata) = (cluster.folder.join("earlier"), cluster.members[&1].pgdata.clone());
    cluster.site.installation.copy_template(&earlier);
    ordinary::start(cluster, &earlier, &[])?.stop();
    cluster.site.installation.copy(&earlier, &pgdata);
    let mut server = ordinary::start(cluster, &earlier, &["wal_keep_size=64MB"])?;
    let mut session = server.try_connect("postgres")?;
    session.ask("CREATE TABLE orders AS SELECT generate_series(1, 100)")?;
    session.ask("SELECT pg_create_restore_point('before'); DELETE FROM orders")?;
    server.stop();
    let settings =
        "restore_command = 'cp ../../earlier/pg_wal/%f %p'\nrecovery_target_name = before";
    cluster
        .shell(1, &format!("echo \"{settings}\" >> postgresql.auto.conf; touch standby.signal"))?;
    refuse(cluster, 1, &["recovery_target_name"], |_| ())?;
    cluster.shell(1, "mv standby.signal recovery.signal && mv $PGDATA ../backup")?;

    cluster
        .member(1)
        .flags
        .push(format!("--init-command=cp -a {}/../backup/. $PGDATA", pgdata.display()));
    cluster.start_all()?;
    require(!cluster.wait_for_end(1)?.success(), "n1 has ended without an error")?;
    refuse(cluster, 1, &["recovery.signal"], |_| ())?;
    ordinary::start(cluster, &pgdata, &["recovery_target_action=promote"])?.stop();
    let primary = cluster.found()?;
    // Each backup would inherit the target.
    cluster.shell(primary, "! grep ^recovery_target postgresql.auto.conf")?;
    cluster.wait_for_sql(primary, "SELECT count(*) FROM orders", "100")
}

pub(super) fn wiped_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.begin()?;
    cluster.lead(1)?;
    let since_us = cluster.kill(&[1]);
    let founder = cluster.members[&1].clone();
    for folder in [&founder.data_dir, &founder.pgdata] {
        fs::remove_dir_all(folder).map_err(at(folder))?;
    }
    cluster.site.create_data_dir(&founder.data_dir);
    let logged = cluster.log(1, 0).len();
    cluster.start(1)?;
    let is_closed = |cluster: &Cluster<'_>| cluster.login.server(1).is_err();
    let has_served = cluster.wait("the log of n1 says how to add it again", |it| {
        let has_served = !is_closed(it);
        (has_served || it.log(1, logged).contains("rejoin")).then_some(has_served)
    })?;
    require(!has_served, "n1 has accepted a client")?;
    cluster.during(cluster.takeover_time(), "n1 accepts no client", is_closed)?;
    cluster.takeover(since_us, 1)?;
    cluster.event("n1 joins anew");
    cluster.pgraft(1, "--timeout 30000 member rejoin")?;
    let mut session = cluster.wait("n1 serves again", |it| it.login.server(1).ok())?;
    require(session.ask("SELECT count(*) > 0 FROM entries")? == "t", "n1 has served no rows")
}

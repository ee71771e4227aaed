//! Scenarios for planned work: switchovers, rolling upgrades of PostgreSQL, and new
//! certificates. The *leader* is that of Raft, which need not be on the primary.
//!
//! Clients write meanwhile, and checkers look for lost commits after each scenario. The *epoch*
//! grows each time that a primary is appointed. In the code, `a` is the primary at the start, and
//! `b` and `c` are its standbys.

use std::fs;
use std::path::Path;
use std::time::Duration;

use pgraft_servers::run;
use rand::RngExt as _;

use super::{bootstrap_three, require, require_any_of};
use crate::cluster::{Cluster, PG_BASEBACKUP, PG_REWIND};
use crate::testbed::at;

/// Asks random servers for switchovers, most with a named successor, which must become the primary.
/// No server may need a rewind or a base backup.
pub(super) fn switchovers(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.bootstrap()?;
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &cluster.servers(), |cluster| {
        for round in 0..cluster.testbed.options.repetitions() {
            let wished = cluster.other_servers(primary)[cluster.rng.random_range(0..2)];
            let asked = cluster.rng.random_range(1..=3);
            let name = if round % 3 == 2 { String::new() } else { format!(" n{wished}") };
            let since_us = cluster.record_event(&format!("on n{asked}: switch{name}"));
            cluster.pgraft(asked, &format!("failover switch{name}"))?;
            let new = cluster.wait_for_new_primary(since_us, primary)?;
            require(name.is_empty() || new == wished, &format!("n{new} leads, not n{wished}"))?;
            primary = cluster.heal_and_start_all()?;
        }
        Ok(())
    })
}

/// Raft's leadership must move to each new primary. If an operator transfers it to a standby, the
/// present primary must not take it back.
pub(super) fn leadership(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    let leads = |node| {
        move |it: &Cluster<'_>| it.sql(node, "SELECT pgraft_is_leader()").as_deref() == Ok("t")
    };
    cluster.sql(a, "CREATE EXTENSION IF NOT EXISTS pgraft")?;
    cluster.wait_until("the founder is the leader", leads(a))?;
    cluster.pgraft(a, &format!("leader transfer {c}"))?;
    cluster.wait_until("the transfer is complete", leads(c))?;
    cluster.require_for_seconds(4, "the transfer stays", |it| !leads(a)(it))?;
    cluster.make_primary(b)?;
    cluster.wait_until("the leadership follows a switchover", leads(b))?;
    let since_us = cluster.kill(&[b]);
    let new = cluster.wait_for_new_primary(since_us, b)?;
    cluster.wait_until("the leadership follows a takeover", leads(new))
}

/// Freezes the successor for most of a second at the start of a switchover, which must still
/// succeed.
pub(super) fn slow_successor(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.bootstrap()?;
    // Each standby is the successor once. If the frozen one is Raft's leader, the command waits for
    // it anyway, and that round proves nothing.
    for wished in cluster.other_servers(primary) {
        let mut command = cluster.pgraft_command(primary, &format!("failover switch n{wished}"));
        cluster.freeze(wished);
        let switch = std::thread::spawn(move || run(&mut command));
        std::thread::sleep(Duration::from_millis(900));
        cluster.thaw(wished);
        switch.join().expect("running a command does not panic")?;
        primary = cluster.heal_and_start_all()?;
        require(primary == wished, &format!("n{primary} leads, not n{wished}"))?;
    }
    Ok(())
}

/// Restarts the servers one by one with the programs of a later minor version, the primary last.
/// None may need a rewind or a base backup.
pub(super) fn minor_upgrade(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let testbed = cluster.testbed;
    let older = testbed.options.upgrade_from.as_deref().unwrap_or(testbed.installation.programs());
    let older = std::path::absolute(older).map_err(at(older))?;
    for node in cluster.servers() {
        let bindir = cluster.members[&node].home.join("older");
        cluster.create_bindir(node, &bindir, &older)?;
        cluster.member(node).bindir = bindir;
    }
    let [a, b, c] = bootstrap_three(cluster)?;
    let from = cluster.sql(a, "SHOW server_version")?;
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &[a, b, c], |cluster| {
        for node in [b, c, a] {
            let since_us = cluster.journal.now_us();
            cluster.stop(node)?;
            if node == a {
                cluster.wait_for_new_primary(since_us, a)?;
            }
            // `bin`, beside `older`, has the programs of the version under test.
            cluster.member(node).bindir.set_file_name("bin");
            cluster.heal_and_start_all()?;
            require_any_of(&testbed.version, &[&cluster.sql(node, "SHOW server_version")?])?;
        }
        Ok(())
    })?;
    let to = cluster.sql(a, "SHOW server_version")?;
    cluster.add_to_report(match from == to {
        true => format!("only to another folder of {to}, see --upgrade-from"),
        false => format!("from {from} to {to}"),
    });
    Ok(())
}

/// Replaces the certificate authority in three steps, each followed by a reload: the servers trust
/// both authorities, they get new certificates, and they trust only the new authority. The primary
/// must keep accepting clients. `before_last_step` runs before the third step.
pub(super) fn replace_authority(
    cluster: &mut Cluster<'_>,
    before_last_step: impl FnOnce(&Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let primary = cluster.wait_until_stable()?;
    let servers = cluster.servers();
    let used = cluster.folder.join("ca");
    let new = cluster.folder.join("new-ca");
    run(cluster.testbed.command("pgraft").args(["cert", "init"]).arg(&new))?;
    servers.iter().try_for_each(|node| cluster.issue_certificate(&new, *node))?;
    let read = |file: &Path| fs::read(file).map_err(at(file));
    let write = |name: &str, bytes: &[u8]| fs::write(used.join(name), bytes).map_err(at(&used));
    let reload = |cluster: &mut Cluster<'_>| {
        cluster.record_event("reload the certificates");
        servers.iter().for_each(|node| cluster.process(*node).signal(libc::SIGHUP));
        cluster
            .require_for_seconds(3, "the primary stays open", |it| it.status_of(primary).open)
            .map_err(cluster.note_stall())
    };
    write("ca.crt", &[read(&used.join("ca.crt"))?, read(&new.join("ca.crt"))?].concat())?;
    reload(cluster)?;
    for name in servers.iter().flat_map(|it| [format!("n{it}.crt"), format!("n{it}.key")]) {
        write(&name, &read(&new.join(&name))?)?;
    }
    reload(cluster)?;
    before_last_step(cluster)?;
    write("ca.crt", &read(&new.join("ca.crt"))?)?;
    reload(cluster)
}

/// Replaces the certificate authority under load. New certificates must not interrupt the
/// replication, and no failover may happen.
pub(super) fn certificates(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_three(cluster)?;
    let receivers = |cluster: &Cluster<'_>| {
        [b, c].map(|node| cluster.sql(node, "SELECT pid FROM pg_stat_wal_receiver"))
    };
    let epoch = cluster.overview_on(a).epoch;
    let before = receivers(cluster);
    replace_authority(cluster, |cluster| {
        require(receivers(cluster) == before, "a reload has interrupted the replication")
    })?;
    // This server can follow only if the others use their new certificates.
    cluster.stop(b)?;
    require(
        cluster.heal_and_start_all()? == a && cluster.overview_on(a).epoch == epoch,
        "there was a takeover",
    )
    .map_err(cluster.note_stall())
}

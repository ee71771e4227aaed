//! What an operator does on purpose: switchovers, upgrades, new certificates.

use std::fs;
use std::path::Path;

use pgraft_servers::run;
use rand::RngExt as _;

use super::{begin_three, require, require_words};
use crate::cluster::{COPY, Cluster, REWIND};
use crate::site::at;

pub(super) fn switchovers(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.begin()?;
    cluster.without(&[REWIND, COPY], &cluster.servers(), |cluster| {
        for round in 0..cluster.site.options.repetitions() {
            let wished = cluster.others(primary)[cluster.rng.random_range(0..2)];
            let asked = cluster.rng.random_range(1..=3);
            let name = if round % 3 == 2 { String::new() } else { format!(" n{wished}") };
            let since_us = cluster.event(&format!("on n{asked}: switch{name}"));
            cluster.pgraft(asked, &format!("failover switch{name}"))?;
            let new = cluster.takeover(since_us, primary)?;
            require(name.is_empty() || new == wished, &format!("n{new} leads, not n{wished}"))?;
            primary = cluster.recover()?;
        }
        Ok(())
    })
}

pub(super) fn minor_upgrade(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let site = cluster.site;
    let older = site.options.upgrade_from.as_deref().unwrap_or(site.installation.programs());
    let older = std::path::absolute(older).map_err(at(older))?;
    for node in cluster.servers() {
        let bindir = cluster.members[&node].home.join("older");
        cluster.create_bindir(node, &bindir, &older)?;
        cluster.member(node).bindir = bindir;
    }
    let [a, b, c] = begin_three(cluster)?;
    let from = cluster.sql(a, "SHOW server_version")?;
    cluster.without(&[REWIND, COPY], &[a, b, c], |cluster| {
        for node in [b, c, a] {
            let since_us = cluster.journal.now_us();
            cluster.stop(node)?;
            if node == a {
                cluster.takeover(since_us, a)?;
            }
            cluster.member(node).bindir.set_file_name("bin");
            cluster.recover()?;
            require_words(&site.version, &[&cluster.sql(node, "SHOW server_version")?])?;
        }
        Ok(())
    })?;
    let to = cluster.sql(a, "SHOW server_version")?;
    cluster.note(match from == to {
        true => format!("only to another folder of {to}, see --upgrade-from"),
        false => format!("from {from} to {to}"),
    });
    Ok(())
}

/// Replaces the authority: all trust both, all get new certificates, all trust only the new one.
pub(super) fn certificates(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    let (used, new) = (cluster.folder.join("ca"), cluster.folder.join("new-ca"));
    run(cluster.site.command("pgraft").args(["cert", "init"]).arg(&new))?;
    [a, b, c].iter().try_for_each(|node| cluster.issue_certificate(&new, *node))?;
    let read = |file: &Path| fs::read(file).map_err(at(file));
    let write = |name: &str, bytes: &[u8]| fs::write(used.join(name), bytes).map_err(at(&used));
    let reload = |cluster: &mut Cluster<'_>| {
        cluster.event("reload the certificates");
        [a, b, c].iter().for_each(|node| cluster.process(*node).signal(libc::SIGHUP));
        cluster.during(3, "the primary stays open", |it| it.own(a).open)
    };
    let receivers = |cluster: &Cluster<'_>| {
        [b, c].map(|node| cluster.sql(node, "SELECT pid FROM pg_stat_wal_receiver"))
    };
    let (epoch, before) = (cluster.view(a).epoch, receivers(cluster));
    write("ca.crt", &[read(&used.join("ca.crt"))?, read(&new.join("ca.crt"))?].concat())?;
    reload(cluster)?;
    for name in [a, b, c].iter().flat_map(|it| [format!("n{it}.crt"), format!("n{it}.key")]) {
        write(&name, &read(&new.join(&name))?)?;
    }
    reload(cluster)?;
    write("ca.crt", &read(&new.join("ca.crt"))?)?;
    reload(cluster)?;
    require(receivers(cluster) == before, "a reload has interrupted the replication")?;
    // This server can follow only if the others use their new certificates.
    cluster.stop(b)?;
    require(cluster.recover()? == a && cluster.view(a).epoch == epoch, "there was a takeover")
}

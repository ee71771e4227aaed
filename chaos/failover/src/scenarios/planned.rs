//! What an operator does on purpose: switchovers, upgrades, new certificates.

use std::fs;
use std::path::Path;
use std::time::Duration;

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

/// The leadership of the nodes follows each new primary, and stays where an operator has put it.
pub(super) fn leadership(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    let leads = |node| {
        move |it: &Cluster<'_>| it.sql(node, "SELECT pgraft_is_leader()").as_deref() == Ok("t")
    };
    cluster.sql(a, "CREATE EXTENSION IF NOT EXISTS pgraft")?;
    cluster.until("the founder is the leader", leads(a))?;
    cluster.pgraft(a, &format!("leader transfer {c}"))?;
    cluster.until("the transfer is complete", leads(c))?;
    cluster.during(4, "the transfer stays", |it| !leads(a)(it))?;
    cluster.lead(b)?;
    cluster.until("the leadership follows a switchover", leads(b))?;
    let since_us = cluster.kill(&[b]);
    let new = cluster.takeover(since_us, b)?;
    cluster.until("the leadership follows a takeover", leads(new))
}

/// A server that answers after most of a second is busy, not gone.
pub(super) fn slow_successor(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = cluster.begin()?;
    // Both standbys, because the command waits anyway for the one whose node is the leader.
    for wished in cluster.others(primary) {
        let mut command = cluster.pgraft_command(primary, &format!("failover switch n{wished}"));
        cluster.freeze(wished);
        let switch = std::thread::spawn(move || run(&mut command));
        std::thread::sleep(Duration::from_millis(900));
        cluster.thaw(wished);
        switch.join().expect("running a command does not panic")?;
        primary = cluster.recover()?;
        require(primary == wished, &format!("n{primary} leads, not n{wished}"))?;
    }
    Ok(())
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

/// The servers of an earlier release get first the new extension and then the new program, one by
/// one. Each is the primary after both steps, and is then killed.
pub(super) fn upgrade(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(release) = &cluster.site.options.release else {
        cluster.is_skipped = true;
        cluster.note("this needs --release; scripts/test upgrade runs it".to_owned());
        return Ok(());
    };
    // The servers' account may not be able to read the given folder.
    let old = cluster.folder.join("release");
    cluster.site.installation.folder(&old);
    // PostgreSQL would take a program named pgraft in the same folder for the library.
    cluster.site.installation.folder(&old.join("lib"));
    for name in ["pgraft", "pgraft-compile", "libpgraft.so"] {
        let file = release.join(name);
        fs::copy(&file, old.join(name.replace("lib", "lib/"))).map_err(at(&file))?;
    }
    let library = format!("dynamic_library_path={}/lib:$libdir", old.display()).leak();
    for member in cluster.members.values_mut() {
        member.program = old.join("pgraft").display().to_string();
        member.settings.push(library);
    }
    let [a, b, c] = begin_three(cluster)?;
    cluster.slow_clients_down();
    let old_has_eras = cluster.site.shell("$PGDATA/pgraft failover restore --help", &old).is_ok();
    let is_old = format!("SELECT pg_read_file('/proc/self/maps') ~ '{}'", old.display());
    cluster.without(&[COPY], &[a, b, c], |cluster| {
        for node in [b, c, a] {
            require(cluster.sql(node, &is_old)? == "t", "the old extension is not loaded")?;
            cluster.member(node).settings.pop();
            for program in [cluster.members[&node].program.clone(), "pgraft".to_owned()] {
                cluster.stop(node)?;
                cluster.member(node).program = program;
                cluster.recover()?;
                cluster.lead(node)?;
            }
            require(cluster.sql(node, &is_old)? == "f", "the new extension is not loaded")?;
            cluster.until_status(node, "tells whether the versions differ", |status| {
                let line = status.lines().find(|it| it.starts_with("versions")).unwrap_or_default();
                let group = |id| line.split(';').position(|it| it.contains(&format!(" n{id}")));
                match (group(node), group(a)) {
                    (Some(new), Some(old)) => new != old,
                    _ => node == a && line.is_empty() && status.contains("primary"),
                }
            })?;
            // A restore begins only if all servers know restores. It then finds no archive.
            let older = format!("n{a} runs an older pgraft");
            let bindir = format!("upgrade --bindir {}", cluster.members[&a].bindir.display());
            for (words, last) in [("restore --to now", "is empty"), (&bindir, "a later one")] {
                let said = super::refusal(cluster.pgraft(node, &format!("failover {words}")))?;
                require_words(&said, &[if node == a || old_has_eras { last } else { &older }])?;
            }
            let since_us = cluster.kill(&[node]);
            cluster.takeover(since_us, node)?;
            cluster.recover()?;
        }
        cluster.pgraft(a, "config set max_connections=90")?;
        cluster.pgraft(a, "failover restart --pending")?;
        super::config::all_show(cluster, "max_connections", "90")
    })
}

/// Replaces the authority: all trust both, all get new certificates, all trust only the new one.
pub(super) fn replace_authority(
    cluster: &mut Cluster<'_>,
    before_last_step: impl FnOnce(&Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let (primary, servers) = (cluster.settle()?, cluster.servers());
    let (used, new) = (cluster.folder.join("ca"), cluster.folder.join("new-ca"));
    run(cluster.site.command("pgraft").args(["cert", "init"]).arg(&new))?;
    servers.iter().try_for_each(|node| cluster.issue_certificate(&new, *node))?;
    let read = |file: &Path| fs::read(file).map_err(at(file));
    let write = |name: &str, bytes: &[u8]| fs::write(used.join(name), bytes).map_err(at(&used));
    let reload = |cluster: &mut Cluster<'_>| {
        cluster.event("reload the certificates");
        servers.iter().for_each(|node| cluster.process(*node).signal(libc::SIGHUP));
        cluster.during(3, "the primary stays open", |it| it.own(primary).open)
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

pub(super) fn certificates(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_three(cluster)?;
    let receivers = |cluster: &Cluster<'_>| {
        [b, c].map(|node| cluster.sql(node, "SELECT pid FROM pg_stat_wal_receiver"))
    };
    let (epoch, before) = (cluster.view(a).epoch, receivers(cluster));
    replace_authority(cluster, |cluster| {
        require(receivers(cluster) == before, "a reload has interrupted the replication")
    })?;
    // This server can follow only if the others use their new certificates.
    cluster.stop(b)?;
    require(cluster.recover()? == a && cluster.view(a).epoch == epoch, "there was a takeover")
}

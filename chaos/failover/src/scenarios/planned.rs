//! Scenarios for planned work: switchovers, rolling upgrades of PostgreSQL and of pgraft, and new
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

/// Upgrades a cluster from an earlier release of pgraft, one server at a time. A server is
/// restarted first with the new extension, and then also with the new program. After each restart
/// it is made the primary, and at the end it is killed. The mixed versions must work together, and
/// the status must show them.
pub(super) fn upgrade(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(release) = &cluster.testbed.options.release else {
        cluster.is_skipped = true;
        cluster.add_to_report("this needs --release; scripts/test upgrade runs it".to_owned());
        return Ok(());
    };
    // The servers' account may not be able to read the given folder.
    let old = cluster.folder.join("release");
    cluster.testbed.installation.folder(&old);
    // PostgreSQL would take a program named pgraft in the same folder for the library.
    cluster.testbed.installation.folder(&old.join("lib"));
    for name in ["pgraft", "pgraft-compile", "libpgraft.so"] {
        let file = release.join(name);
        // `libpgraft.so` becomes `lib/pgraft.so`. The two programs keep their names.
        fs::copy(&file, old.join(name.replace("lib", "lib/"))).map_err(at(&file))?;
    }
    let library = format!("dynamic_library_path={}/lib:$libdir", old.display()).leak();
    for member in cluster.members.values_mut() {
        member.program = old.join("pgraft").display().to_string();
        member.settings.push(library);
    }
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    // `shell` sets `$PGDATA` to its second argument, here the folder of the old release.
    let old_can_restore =
        cluster.testbed.shell("$PGDATA/pgraft failover restore --help", &old).is_ok();
    // The memory map of a backend shows from which folder it has loaded the extension.
    let is_old = format!("SELECT pg_read_file('/proc/self/maps') ~ '{}'", old.display());
    cluster.forbid_starts(&[PG_BASEBACKUP], &[a, b, c], |cluster| {
        for node in [b, c, a] {
            require(cluster.sql(node, &is_old)? == "t", "the old extension is not loaded")?;
            // Without `library`, the next start loads the new extension. The first restart keeps
            // the old program, and the second one uses the new `pgraft`.
            cluster.member(node).settings.pop();
            for program in [cluster.members[&node].program.clone(), "pgraft".to_owned()] {
                cluster.stop(node)?;
                cluster.member(node).program = program;
                cluster.heal_and_start_all()?;
                cluster.make_primary(node)?;
            }
            require(cluster.sql(node, &is_old)? == "f", "the new extension is not loaded")?;
            cluster.wait_for_status(node, "tells whether the versions differ", |status| {
                // This line groups the servers by version, with `;` between the groups. It
                // disappears when `a`, the last server, is upgraded.
                let line = status.lines().find(|it| it.starts_with("versions")).unwrap_or_default();
                let group = |id| line.split(';').position(|it| it.contains(&format!(" n{id}")));
                match (group(node), group(a)) {
                    (Some(new), Some(old)) => new != old,
                    _ => node == a && line.is_empty() && status.contains("primary"),
                }
            })?;
            // While `a` runs a release without restores and major upgrades, both commands must be
            // refused for that reason. Otherwise they must pass that check, and fail at a later
            // one: the archive "is empty", and the PostgreSQL in `bindir` is not "a later one".
            let older = format!("n{a} runs an older pgraft");
            let bindir = format!("upgrade --bindir {}", cluster.members[&a].bindir.display());
            for (words, later_refusal) in
                [("restore --to now", "is empty"), (&bindir, "a later one")]
            {
                let said =
                    super::require_refusal(cluster.pgraft(node, &format!("failover {words}")))?;
                let all_can_restore = node == a || old_can_restore;
                require_any_of(&said, &[if all_can_restore { later_refusal } else { &older }])?;
            }
            let since_us = cluster.kill(&[node]);
            cluster.wait_for_new_primary(since_us, node)?;
            cluster.heal_and_start_all()?;
        }
        cluster.pgraft(a, "config set max_connections=90")?;
        cluster.pgraft(a, "failover restart --pending")?;
        super::config::wait_for_setting(cluster, "max_connections", "90")
    })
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
        cluster.require_for_seconds(3, "the primary stays open", |it| it.status_of(primary).open)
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
}

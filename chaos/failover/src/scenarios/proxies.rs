//! Scenarios with clients that know only one address: that of HAProxy, of PgBouncer, or a virtual
//! IP address. With the configurations of the manual, they must reach each new primary.
//!
//! The role `copy` is an asynchronous standby; a *voter* counts for commits and can be promoted. A
//! *blank* server may lack commits, so it does not count until it has caught up. In the code, `a`
//! is the primary at the start, and `b` and `c` are its standbys.

mod haproxy;
mod writers;

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use pgraft_run_types::status::Role;
use pgraft_servers::disks::Disk;
use pgraft_servers::network::{Packets, host, within};
use pgraft_servers::{Process, run};

use super::tools::{self, TOOLS_HOST, VIRTUAL_HOST};
use super::{bootstrap_three, primary_and_standbys, require, require_any_of};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, links_between};
use crate::testbed::at;
use writers::{PASSWORD, Route, Writers};

/// The network namespace of the PgBouncer that a callback points at the primary.
const REPOINTED: u64 = 5;
const ROUTES: [Route; 5] = [
    Route { name: "HAProxy", host: TOOLS_HOST, port: 5000 },
    Route { name: "slow checks", host: TOOLS_HOST, port: haproxy::USUAL_PORTS[0] },
    Route { name: "PgBouncer behind", host: TOOLS_HOST, port: haproxy::USUAL_PORTS[1] },
    Route { name: "PgBouncer in front", host: TOOLS_HOST, port: 6432 },
    Route { name: "callback", host: REPOINTED, port: 6432 },
];
const READ_PORT: Route = Route { name: "the port for reads", host: TOOLS_HOST, port: 5001 };

/// Gives all servers the example of `on_role_change` that names this script, and writes the script.
fn set_role_change_command(
    cluster: &mut Cluster<'_>,
    path: &str,
    script: &str,
) -> Result<(), String> {
    let script = tools::write(cluster, "script", script)?;
    let setting = tools::example(&format!("on_role_change = '{path}"))?.replace(path, &script);
    let flag = format!("--config={}", tools::write(cluster, "run.toml", &setting)?);
    cluster.servers().into_iter().for_each(|node| cluster.member(node).flags.push(flag.clone()));
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    writers::name_servers(cluster);
    Ok(())
}

/// Starts PgBouncer in front of HAProxy, on each server, and where the callback finds it.
fn start_pools(cluster: &Cluster<'_>, program: &Path) -> Result<Vec<Process>, String> {
    let users = tools::write(cluster, "users", &format!("\"postgres\" \"{PASSWORD}\"\n"))?;
    let front = tools::example("[pgbouncer]")?.replace("/etc/pgbouncer/userlist.txt", &users)
        + "unix_socket_dir =\nadmin_users = postgres\n";
    let behind = front.replace("port=5000", "port=5432");
    let started = [1, 2, 3, TOOLS_HOST, REPOINTED].map(|node| {
        let text = if node == TOOLS_HOST { &front } else { &behind };
        let file = tools::write(cluster, &format!("pgbouncer-{node}.ini"), text)?;
        tools::start(cluster, node, program, &[&file])
    });
    started.into_iter().collect()
}

/// A script as it would be written for Patroni. It logs its arguments, and on a new primary it
/// points one PgBouncer at that server.
fn callback(folder: &Path) -> String {
    let folder = folder.display();
    let pool = host(REPOINTED);
    format!(
        "#!/bin/sh -e\n\
         echo \"$*\" >> {folder}/calls\n\
         [ \"$2\" = primary ] || exit 0\n\
         own=$(ip -brief -4 address show eth0 | sed 's|.* \\(.*\\)/.*|\\1|')\n\
         sed -i \"s/host=[0-9.]*/host=$own/\" {folder}/pgbouncer-{REPOINTED}.ini\n\
         psql 'host={pool} port=6432 user=postgres password={PASSWORD} dbname=pgbouncer' \
         -c RELOAD\n"
    )
}

/// The servers that some connections to the port for reads reach.
fn servers_behind_read_port(cluster: &Cluster<'_>) -> BTreeSet<u64> {
    (0..4)
        .flat_map(|_| writers::connect(&cluster.login, READ_PORT))
        .map(|(_, server)| server)
        .collect()
}

/// Waits until HAProxy has noticed the roles, and tries the port for reads.
fn expect_roles(cluster: &mut Cluster<'_>, primary: u64, standbys: &[u64]) -> Result<(), String> {
    haproxy::wait_for_backends(cluster, primary, standbys, &[])?;
    let found = servers_behind_read_port(cluster);
    let expected = standbys.iter().copied().collect();
    require(found == expected, &format!("the port for reads leads to {found:?}, not {standbys:?}"))
}

/// The primary is killed, cut off and switched. Each route must then bring commits to the new
/// primary, and the port for reads must lead exactly to the working standbys.
pub(super) fn proxies(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([haproxy, pgbouncer]) = tools::find_or_skip(cluster, ["haproxy", "pgbouncer"]) else {
        return Ok(());
    };
    let script = callback(&cluster.folder);
    set_role_change_command(cluster, "/etc/patroni/callback", &script)?;
    let _programs = (haproxy::start(cluster, &haproxy)?, start_pools(cluster, &pgbouncer)?);
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    let writers = Writers::start(cluster, &ROUTES);
    let since_us = cluster.journal.now_us();
    writers.wait_for_commits_on(cluster, a, since_us)?;
    expect_roles(cluster, a, &[b, c])?;
    for fault in ["kill", "cut from the standbys", "cut from all", "switch"] {
        let old = cluster.wait_until_stable()?;
        let since_us = cluster.journal.now_us();
        match fault {
            "kill" => drop(cluster.kill(&[old])),
            "cut from the standbys" => drop(cluster.isolate(old)?),
            "cut from all" => {
                cluster.cut_links(
                    links_between(&[old], &[1, 2, 3, TOOLS_HOST, REPOINTED]),
                    Packets::All,
                )?;
            }
            _ => drop(cluster.pgraft(old, "failover switch")?),
        }
        let new = cluster.wait_for_new_primary(since_us, old)?;
        let times = writers.wait_for_commits_on(cluster, new, since_us)?;
        cluster.add_to_report(format!("{fault}: {times}"));
        let mut standbys = cluster.other_servers(new);
        standbys.retain(|node| *node != old || fault == "switch");
        expect_roles(cluster, new, &standbys)?;
        cluster.heal_and_start_all()?;
    }
    drop(writers);
    let calls = cluster.folder.join("calls");
    let calls = fs::read_to_string(&calls).map_err(at(&calls))?;
    // These are the arguments of a Patroni callback: action, role and cluster name.
    require_any_of(&calls, &["on_role_change replica main\n"])?;
    check_special_standbys(cluster)
}

/// A copy must pass HAProxy's checks for asynchronous standbys. A blank standby must get no reads,
/// and a standby without a primary must still get them.
fn check_special_standbys(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.wait_until_stable()?;
    let [a, b, c] = primary_and_standbys(cluster, primary);
    cluster.pgraft(a, &format!("failover role n{c} copy"))?;
    let voters = [b];
    let copies = [c];
    haproxy::wait_for_backends(cluster, a, &voters, &copies)?;
    cluster.pgraft(a, &format!("failover role n{c} voter"))?;
    cluster.wait_until_stable()?;

    // The lag keeps `c` from catching up, so that it stays blank.
    tools::make_lagging(cluster, a, c)?;
    tools::make_blank(cluster, c)?;
    expect_roles(cluster, a, &[b])?;
    cluster.require_for_seconds(3, "only the complete standby gets reads", |it| {
        servers_behind_read_port(it) == [b].into()
    })?;
    require(cluster.status_of(c).health.blank, "the blank standby has caught up too early")?;
    require(cluster.heal_and_start_all()? == a, "there was a takeover")
        .map_err(cluster.note_stall())?;
    expect_roles(cluster, a, &[b, c])?;

    cluster.kill(&[a, b]);
    cluster.wait_for_role(c, Role::Waiting)?;
    cluster.require_for_seconds(3, "the last standby gets reads", |it| {
        servers_behind_read_port(it) == [c].into()
    })
}

/// Gives the servers' account the manual's rules for sudo, only in the namespace of this program.
fn allow_sudo(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let account = fs::metadata(&cluster.folder).map_err(at(&cluster.folder))?.uid();
    let rules = tools::example("NOPASSWD")?.replace("postgres ", &format!("#{account} "));
    let folder = Path::new("/etc/sudoers.d");
    cluster.disks.push(Disk::in_memory(folder, 1)?);
    let file = folder.join("pgraft");
    let written = fs::write(&file, format!("Defaults !fqdn, !syslog\n{rules}"));
    written
        .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o440)))
        .map_err(at(&file))
}

/// Waits until exactly these servers have the virtual address.
fn expect_holders(cluster: &mut Cluster<'_>, expected: &[u64]) -> Result<(), String> {
    let expected: BTreeSet<u64> = expected.iter().copied().collect();
    tools::wait_for_value(cluster, "the right servers have the address", &expected, || {
        let mut holders = BTreeSet::new();
        for node in 1..=3 {
            let shown =
                run(within(node, "ip").args(["address", "show", "to", &host(VIRTUAL_HOST)]))?;
            if !shown.is_empty() {
                holders.insert(node);
            }
        }
        Ok(holders)
    })
}

/// Runs [`move_address`] with the manual's script, which moves a virtual IP address to the primary.
pub(super) fn virtual_address(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if tools::find_or_skip(cluster, ["sudo", "arping"]).is_none() {
        return Ok(());
    }
    allow_sudo(cluster)?;
    set_role_change_command(cluster, "/etc/pgraft/move-address", &tools::example("arping")?)?;
    let moved = move_address(cluster);
    // Later scenarios use the same namespaces.
    for node in 1..=3 {
        run(within(node, "ip").args(["address", "flush", "to", &host(VIRTUAL_HOST)]))?;
    }
    moved
}

/// Changes the primary in four ways. The address must follow, and the former primary must give it
/// up, after `kill -9` at its next start.
fn move_address(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let first = cluster.bootstrap()?;
    cluster.slow_clients_down();
    let since_us = cluster.journal.now_us();
    let writers =
        Writers::start(cluster, &[Route { name: "the address", host: VIRTUAL_HOST, port: 5432 }]);
    writers.wait_for_commits_on(cluster, first, since_us)?;
    for fault in ["kill -9", "cut", "switch", "stop"] {
        let old = cluster.heal_and_start_all()?;
        expect_holders(cluster, &[old])?;
        let since_us = cluster.journal.now_us();
        match fault {
            "kill -9" => {
                cluster.record_event(&format!("kill only pgraft run of n{old}"));
                cluster.process(old).signal(libc::SIGKILL);
                cluster.wait_for_end(old)?;
            }
            "cut" => drop(cluster.isolate(old)?),
            "switch" => drop(cluster.pgraft(old, "failover switch")?),
            _ => cluster.stop(old)?,
        }
        let new = cluster.wait_for_new_primary(since_us, old)?;
        let times = writers.wait_for_commits_on(cluster, new, since_us)?;
        cluster.add_to_report(format!("{fault}: {times}"));
        if fault == "kill -9" {
            expect_holders(cluster, &[old, new])?;
            // It must give up the address before it finds the new primary.
            cluster.isolate(old)?;
            cluster.start(old)?;
        }
        expect_holders(cluster, &[new])?;
    }
    require(!cluster.logs().contains("--on-role-change failed"), "the manual's script has failed")
}

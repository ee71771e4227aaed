//! Scenarios with a PgBouncer, a *pool*, on each server. `pgraft run` calls the shipped script
//! `pgraft-pgbouncer` as its `--switchover-command`. The script pauses the pool for a switchover,
//! points it at the new primary, and closes it while its server knows no primary.
//!
//! A *paused* pool makes its clients wait. A *closed* pool leaves logins unanswered, so that a
//! client with a list of hosts tries the next one. The script reads its step, `pause` or `resume`,
//! from `PGRAFT_STEP`. The servers are n1 to n3, and n1 is the first primary.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use pgraft_servers::network::host;
use pgraft_servers::{PATIENCE, Process, Sql, page, run};

use super::config::{self, set_config, wait_for_setting};
use super::{require, require_any_of, require_refusal, tools};
use crate::cluster::{Cluster, format_seconds};
use crate::testbed::at;

/// An entry of `primary.ini` without an address. The script must add one, and must not change the
/// quoted words that look like one.
const NAMED: &str = "\nnamed = dbname=postgres application_name='it''s host=x port=1'\n";

/// Starts the cluster, and a PgBouncer with the manual's configuration on each server. Returns
/// `None` if the scenario is skipped.
///
/// After each successful call of the script, the shell commands in the file `trouble` run. That
/// file is empty at first. A scenario fills it to make the `--switchover-command` fail or hang.
pub(super) fn bootstrap_with_pools(
    cluster: &mut Cluster<'_>,
) -> Result<Option<Vec<Process>>, String> {
    let Some([program]) = tools::find_or_skip(cluster, ["pgbouncer"]) else { return Ok(None) };
    let shipped = tools::document("scripts/package-files/pgraft-pgbouncer")?;
    let script = tools::write(cluster, "pgraft-pgbouncer", &shipped)?;
    let manual = tools::document("docs/CLUSTER.md")?;
    let trouble = tools::write(cluster, "trouble", "")?;
    let users = tools::write(cluster, "users", "\"postgres\" \"\"\n")?;
    let mut pools = Vec::new();
    for node in cluster.servers() {
        let home = cluster.members[&node].home.display().to_string();
        // `primary.ini` lists the cluster's databases. The script rewrites their addresses.
        let file = tools::write(
            cluster,
            &format!("n{node}/primary.ini"),
            &(page::example(&manual, "* = host")? + NAMED),
        )?;
        // The pool of n1 serves only this cluster, so the script pauses it as a whole. The others
        // also have the database `other`, on the local socket, which the script must leave alone.
        let other =
            if node == 1 { String::new() } else { format!("other = host={home} dbname=postgres") };
        let text = page::example(&manual, "[pgbouncer]")?
            .replace("/etc/pgbouncer/userlist.txt", &users)
            .replace("/etc/pgbouncer", &home)
            .replace("/var/run/postgresql", &home)
            .replace("[databases]", &format!("[databases]\n{other}"))
            .replace("scram-sha-256", "trust\nauth_user = postgres");
        let main = tools::write(cluster, &format!("n{node}/pgbouncer.ini"), &text)?;
        pools.push(tools::start(cluster, node, &program, &[&main])?);
        // The script's arguments are the file to rewrite, and the address of the pool's console.
        let flag =
            format!("--switchover-command={script} --close {file} host={home} && . {trouble}");
        cluster.member(node).flags.push(flag);
    }
    config::bootstrap_configurable(cluster)?;
    Ok(Some(pools))
}

fn connect_to_pool(cluster: &Cluster<'_>, node: u64) -> Result<Sql, String> {
    cluster.login.connect(&format!("host={} port=6432", host(node)))
}

/// Waits until the pools on these servers send their clients to `primary`.
pub(super) fn wait_for_pool_target(
    cluster: &mut Cluster<'_>,
    pools: &[u64],
    primary: u64,
) -> Result<(), String> {
    let target =
        |it: &Cluster<'_>, node| connect_to_pool(it, node)?.ask("SELECT host(inet_server_addr())");
    cluster.wait_until("the pools lead to the primary", |it| {
        pools.iter().all(|node| target(it, *node) == Ok(host(primary)))
    })
}

/// pgbench runs through a pool during switchovers and rolling restarts, and must get no error.
/// Reports its pauses.
pub(super) fn unnoticed(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(_pools) = bootstrap_with_pools(cluster)? else { return Ok(()) };
    wait_for_pool_target(cluster, &[1, 2, 3], 1)?;
    let pgbench = |words: &str| {
        let mut command = cluster.testbed.command("pgbench");
        command.args(["--host", &host(1), "--port=6432", "--username=postgres"]);
        command.args(words.split(' ')).current_dir(&cluster.folder);
        command
    };
    run(&mut pgbench("--initialize --scale=2"))?;
    let log = cluster.folder.join("pgbench.log");
    let mut command = pgbench("--client=16 --time=9999 --no-vacuum --log --log-prefix=times");
    let clients = Process::start(&mut command, &log).map_err(at(&log))?;
    let rounds = cluster.testbed.options.repetitions();
    let said = || fs::read_to_string(&log).unwrap_or_default();
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // Each switchover lies between two neighbours in this list of times.
    let mut starts = Vec::new();
    cluster.wait_for_sql(1, "SELECT count(*) > 50 FROM pgbench_history", "t")?;
    for _ in 0..rounds {
        starts.push(now());
        cluster.pgraft(2, "failover switch")?;
        cluster.heal_and_start_all()?;
    }
    starts.push(now());
    for (name, value) in [("shared_buffers", "24MB"), ("max_connections", "90")] {
        set_config(cluster, 1, &format!("{name}={value}"))?;
        cluster.pgraft(1, "failover restart --pending")?;
        wait_for_setting(cluster, name, value)?;
    }
    // SIGALRM makes pgbench end as if its time were over.
    clients.signal(libc::SIGALRM);
    cluster.wait_until("pgbench ends", |_| said().contains("tps = "))?;
    require(!said().contains("error") && !said().contains("aborted"), &said())?;
    // Columns 5 and 6 of pgbench's log are the end of a transaction, in seconds and microseconds.
    // The pause of a switchover is the longest gap between two ends.
    let times = cluster.testbed.shell("cut -d ' ' -f 5,6 \"$PGDATA\"/times.*", &cluster.folder)?;
    let ends = Vec::from_iter(times.lines().filter_map(|line| {
        let (whole, us) = line.split_once(' ')?;
        Some(whole.parse::<u64>().ok()? * 1_000_000 + us.parse::<u64>().ok()?)
    }));
    let mut pauses = Vec::from_iter(starts.windows(2).map(|round| {
        let round_us = round[0].as_micros()..round[1].as_micros();
        let gaps = ends.windows(2).filter(|gap| round_us.contains(&gap[0].into()));
        gaps.map(|gap| gap[1].saturating_sub(gap[0])).max().unwrap_or(0)
    }));
    pauses.sort_unstable();
    // These are percentiles by nearest rank.
    let [p50, p99] =
        [50, 99].map(|it| format_seconds(pauses[(pauses.len() * it).div_ceil(100) - 1]));
    let count = ends.len();
    cluster.add_to_report(format!(
        "pgbench: {count} transactions, no error; {rounds} pauses, p50 {p50}, p99 {p99}"
    ));
    Ok(())
}

/// Switchovers meet an endless transaction, a script that fails or hangs, and killed servers. The
/// pools of the running servers must lead to the primary afterwards.
pub(super) fn failures(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(_pools) = bootstrap_with_pools(cluster)? else { return Ok(()) };
    let all = [1, 2, 3];
    wait_for_pool_target(cluster, &all, 1)?;
    // The switchover must let `short` commit, but must not wait forever for `endless`.
    let mut short = cluster.login.connect_to(1)?;
    let mut endless = connect_to_pool(cluster, 2)?;
    short.ask("BEGIN; CREATE TABLE finished ()")?;
    endless.ask("BEGIN; SELECT 1")?;
    short.send("SELECT pg_sleep(3); COMMIT");
    cluster.pgraft(1, "failover switch n2")?;
    short.receive(PATIENCE).map_err(|why| format!("a running transaction was ended: {why}"))?;
    cluster.sql(2, "TABLE finished")?;
    wait_for_pool_target(cluster, &all, 2)?;
    // The `--switchover-command` first fails, and then hangs after it has paused the pool. Both
    // switchovers must succeed, and `failover switch` must mention the problem.
    let hang = "[ $PGRAFT_STEP = resume ] || { echo pool is paused; sleep 999; }";
    for trouble in ["false", hang] {
        cluster.heal_and_start_all()?;
        tools::write(cluster, "trouble", trouble)?;
        let said = cluster.pgraft(1, "failover switch")?;
        require_any_of(
            &said,
            &[if trouble == hang { "has not paused" } else { "has not succeeded" }],
        )?;
        let primary = cluster.heal_and_start_all()?;
        wait_for_pool_target(cluster, &all, primary)?;
    }
    // A server dies while all pools are paused. In the first round it is the successor, and the
    // pools must return to the old primary. In the second it is the primary, and they must follow
    // the failover.
    for kills_primary in [false, true] {
        // `hang` is still in the file `trouble`. It holds each pool paused, and logs these words.
        let pauses = |it: &Cluster<'_>| it.logs().matches("pool is paused").count();
        let old = cluster.heal_and_start_all()?;
        let before = pauses(cluster);
        let successor = cluster.other_servers(old)[0];
        let _command = cluster.spawn_pgraft(old, &format!("failover switch n{successor}"))?;
        cluster.wait_until("all pools are paused", |it| pauses(it) >= before + 3)?;
        // The database `other` must still answer. The last of the other servers is never n1, so its
        // pool has that database.
        let other = format!("host={} port=6432 dbname=other", host(cluster.other_servers(old)[1]));
        cluster.login.connect(&other)?.ask("SELECT 1")?;
        let victim = if kills_primary { old } else { successor };
        let since_us = cluster.record_event(&format!("kill only pgraft run on n{victim}"));
        let process = cluster.take_process(victim);
        process.signal(libc::SIGKILL);
        cluster.wait_until("it has ended", |it| !it.status_of(victim).running)?;
        drop(process);
        match kills_primary {
            true => {
                let new = cluster.wait_for_new_primary(since_us, old)?;
                wait_for_pool_target(cluster, &cluster.other_servers(old), new)?;
            }
            false => wait_for_pool_target(cluster, &cluster.other_servers(victim), old)?,
        }
        // The script has left a guard process, which closes the pool when `pgraft run` dies.
        wait_for_closed_pool(cluster, victim)?;
    }
    let primary = cluster.heal_and_start_all()?;
    // A stopped primary hands over, and closes its pool.
    tools::write(cluster, "trouble", "")?;
    cluster.stop(primary)?;
    let new = cluster.appointed_primary(cluster.other_servers(primary)[0]).unwrap_or(primary);
    wait_for_pool_target(cluster, &cluster.other_servers(primary), new)?;
    wait_for_closed_pool(cluster, primary)
}

/// Waits until the pool of a server leaves logins unanswered, and a client reaches another pool.
/// libpq tries the next host only if the login gets no answer.
fn wait_for_closed_pool(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let login =
        format!("psql -X -U postgres -c '' 'host={} port=6432 connect_timeout=2'", host(node));
    let folder = cluster.folder.clone();
    cluster.wait_until("its pool admits no clients", |it| {
        it.testbed.shell(&login, &folder).is_err_and(|why| why.contains("timeout expired"))
    })?;
    let hosts =
        Vec::from_iter([node].into_iter().chain(cluster.other_servers(node)).map(host)).join(",");
    let all = format!("host={hosts} port=6432 target_session_attrs=read-write connect_timeout=2");
    let write = format!("psql -X -U postgres -c 'SELECT txid_current()' '{all}'");
    cluster.wait_until("a client writes through another pool", |it| {
        it.testbed.shell(&write, &folder).is_ok()
    })
}

/// Calls the script as an operator would, which must open the closed pool of the stopped server n1.
fn check_script_by_hand(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    // `guest` is not in the pool's list of users, so the pool must ask a server. Even then a closed
    // pool must give no error, also at a second attempt.
    let login = format!(
        "psql -X -c '' 'host={} port=6432 user=guest dbname=postgres connect_timeout=2'",
        host(1)
    );
    for _ in 0..2 {
        require_any_of(
            &require_refusal(cluster.testbed.shell(&login, &cluster.folder))?,
            &["timeout expired"],
        )?;
    }
    let home = cluster.members[&1].home.display().to_string();
    let call =
        format!("PGRAFT_STEP=resume {home}/../pgraft-pgbouncer {home}/primary.ini host={home}");
    // Naming a primary resumes the databases that the script has closed with PgBouncer's KILL.
    cluster.shell(1, &format!("PGRAFT_PRIMARY_HOST={} {call}", host(primary)))?;
    wait_for_pool_target(cluster, &[1], primary)?;
    let mut idle = connect_to_pool(cluster, 1)?;
    // Without `--close`, a call that names no primary must keep the pool and its sessions.
    cluster.shell(1, &call)?;
    idle.ask("SELECT 1").map(drop)
}

/// A server hangs, stops, or cannot start PostgreSQL. Its pool must close or follow the primary,
/// and sessions of other databases must continue.
pub(super) fn clients(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(_pools) = bootstrap_with_pools(cluster)? else { return Ok(()) };
    let all = [1, 2, 3];
    let session = |it: &Cluster<'_>, name: &str| {
        it.login.connect(&format!("host={} port=6432 dbname={name}", host(3)))
    };
    wait_for_pool_target(cluster, &all, 1)?;
    // The script has given `NAMED` the primary's address, and has kept its quoted value.
    require_any_of(&session(cluster, "named")?.ask("SELECT inet_server_addr()")?, &[&host(1)])?;
    cluster.shell(3, "grep \"it''s host=x port=1'\" ../primary.ini")?;

    // The primary hangs during a statement. The pool of n3 must end that session with an error
    // about its database, and keep the session of `other`.
    let mut waiting = connect_to_pool(cluster, 3)?;
    let mut other = session(cluster, "other")?;
    waiting.ask("BEGIN")?;
    cluster.isolate(1)?;
    let since_us = cluster.freeze(1);
    waiting.send("SELECT 1");
    let new = cluster.wait_for_new_primary(since_us, 1)?;
    require_any_of(
        &require_refusal(waiting.receive(PATIENCE).map_err(String::from))?,
        &["database"],
    )?;
    wait_for_pool_target(cluster, &[2, 3], new)?;
    other.ask("SELECT 1")?;
    // n1 is still isolated. Its pool could reach the former primary, so it must close.
    cluster.thaw(1);
    wait_for_closed_pool(cluster, 1)?;
    cluster.heal_and_start_all()?;
    wait_for_pool_target(cluster, &all, new)?;

    let mut idle = connect_to_pool(cluster, 1)?;
    // A stop must end even the idle sessions of the server's pool.
    cluster.stop(1)?;
    require_refusal(idle.ask("SELECT 1"))?;
    wait_for_closed_pool(cluster, 1)?;
    check_script_by_hand(cluster, new)?;
    // An invalid line keeps PostgreSQL on n1 from starting. Its pool must still follow a switchover
    // between n2 and n3.
    cluster.shell(1, "echo x >> pg_hba.conf")?;
    cluster.start(1)?;
    wait_for_pool_target(cluster, &all, new)?;
    let next = cluster.other_servers(new)[1];
    cluster.pgraft(new, &format!("failover switch n{next}"))?;
    wait_for_pool_target(cluster, &all, next)?;
    cluster.shell(1, "sed -i '/^x/d' pg_hba.conf")?;

    // The script must refuse a file that PgBouncer's configuration does not include. `PG_VERSION`
    // serves as an example, because `shell` runs in the data directory.
    let home = cluster.members[&2].home.display().to_string();
    let call = format!("PGRAFT_STEP=pause {home}/../pgraft-pgbouncer PG_VERSION host={home}");
    require_any_of(&require_refusal(cluster.shell(2, &call))?, &["PgBouncer does not read"])
}

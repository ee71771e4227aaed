//! Scenarios for fresh reads on standbys under faults. The checker of the transactions fails a
//! scenario if such a standby returns old data.
//!
//! A *fresh* read sees every commit that was acknowledged before it began. A standby either holds a
//! *read lease*, during which commits wait for its replay, or asks the primary how far it must
//! replay. The role `copy` is an asynchronous standby; a *voter* counts for commits and can be
//! promoted. The *gate* is the proxy in `pgraft run` that carries all replication. In the code, `a`
//! is the primary at the start, and `b` and `c` are its standbys.

use std::process::Command;

use pgraft_servers::network::{Packets, host};
use pgraft_servers::wire::{Wire, dial};
use pgraft_servers::{PATIENCE, Process, page, poll};

use super::config::wait_for_setting;
use super::patroni::http_get;
use super::{bootstrap_three, require, require_any_of, require_refusal, soak, tools};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, format_seconds, links_between};
use crate::testbed::at;

const ALL: [u64; 3] = [1, 2, 3];
const WRITE_AND_READ_SCRIPT: &str = "chaos/failover/tests/write_and_read.py";

/// Whether a standby holds a read lease. The status says only that it is fresh, so the log decides.
pub(super) fn has_lease(cluster: &Cluster<'_>, standby: u64) -> bool {
    let log = cluster.log_since(standby, 0);
    // The later message counts. A missing one (`None`) sorts first, and a standby that has logged
    // neither counts as holding a lease.
    let took_lease_at = log.rfind("takes a read lease");
    let gave_up_lease_at = log.rfind("fresh reads now ask the primary");
    cluster.status_of(standby).wal.fresh == Some(true) && took_lease_at >= gave_up_lease_at
}

/// Opens a session. A standby that is late can refuse the first attempts.
pub(super) fn connect(cluster: &Cluster<'_>, standby: u64) -> Result<Wire, String> {
    let attempt = || {
        let mut wire = Wire::start(dial(&host(standby), 5432).ok()?, &cluster.login.user);
        // The answer to a login is empty unless it is an error.
        wire.answer().is_empty().then_some(wire)
    };
    poll(PATIENCE, attempt).ok_or_else(|| format!("n{standby} refuses each login"))
}

/// Three servers with the settings that the manual advises, and without the usual clients.
pub(super) fn bootstrap_without_clients(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for member in cluster.members.values_mut() {
        member.flags.push("--fresh-reads".to_owned());
        member.settings.extend(["hot_standby_feedback=on", "max_connections=100"]);
    }
    let all = bootstrap_three(cluster)?;
    cluster.stop_clients();
    Ok(all)
}

/// Ends all faults, and waits until each standby holds a read lease. Returns the primary.
fn heal_and_wait_for_leases(cluster: &mut Cluster<'_>) -> Result<u64, String> {
    let primary = cluster.heal_and_start_all()?;
    let are_fresh = |it: &Cluster<'_>| it.other_servers(primary).iter().all(|n| has_lease(it, *n));
    cluster.wait_until("the standbys are fresh", are_fresh).map(|()| primary)
}

fn bootstrap_with_fresh_reads(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    let all @ [a, ..] = bootstrap_three(cluster)?;
    require_any_of(
        &require_refusal(cluster.pgraft(a, "config set fresh_reads=of"))?,
        &["on or off"],
    )?;
    cluster.pgraft(a, "config set fresh_reads=on")?;
    cluster.demand_fresh_reads(&all);
    // One more session reads on each server, with pauses of at most 10 ms.
    cluster.read_on_standbys(1, 10);
    heal_and_wait_for_leases(cluster).map(|_| all)
}

/// Requires that a standby has answered reads. Then allows old reads, because the final checks can
/// make a standby fall behind.
fn allow_old_reads_again(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.heal_and_start_all()?;
    let standbys = cluster.judge_transactions()?.standbys;
    require(standbys.values().any(|reads| reads.all > 0), "no standby has answered a read")?;
    // From now on, the checker demands fresh reads of no server.
    cluster.demand_fresh_reads(&[]);
    cluster.sql(primary, "ALTER ROLE postgres SET pgraft.old_reads = allow")?;
    wait_for_setting(cluster, "pgraft.old_reads", "allow")
}

/// Causes a fault, and reports the longest pause of the commits under this name.
fn measure_pause(
    cluster: &mut Cluster<'_>,
    name: &str,
    fault: impl FnOnce(&mut Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let since_us = cluster.record_event(name);
    fault(cluster)?;
    cluster.wait_for_commits(100)?;
    let pause =
        format_seconds(cluster.journal.longest_pause_us(since_us, cluster.journal.now_us()));
    cluster.add_to_report(format!("{name} {pause}"));
    Ok(())
}

/// Standbys are killed, frozen, cut off, stopped and blocked in their replay. Commits must
/// continue, and a standby that is behind must refuse reads and fail its health check.
pub(super) fn faults(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = bootstrap_with_fresh_reads(cluster)?;
    cluster
        .sql(a, "CREATE EXTENSION pgraft; CREATE TABLE report (); CREATE TABLE bulk (t text)")?;
    // Two standbys are fresh, and the primary shows how long its commits wait for them.
    cluster.wait_for_sql(
        a,
        "SELECT count(*) FROM pgraft.servers WHERE fresh OR fresh_delay > '0'",
        "3",
    )?;
    measure_pause(cluster, "pauses: no fault", |_| Ok(()))?;
    measure_pause(cluster, "kill", |it| Ok(_ = it.kill(&[b])))?;
    heal_and_wait_for_leases(cluster)?;
    measure_pause(cluster, "freeze", |it| Ok(_ = it.freeze(c)))?;
    cluster.thaw(c);
    heal_and_wait_for_leases(cluster)?;
    measure_pause(cluster, "cut", |it| it.isolate(b).map(drop))?;
    cluster.wait_until("/replica fails", |_| {
        http_get(b, "/replica").is_ok_and(|it| it.ends_with("503"))
    })?;
    require_any_of(&http_get(b, "/metrics")?, &["pgraft_failover_fresh 0"])?;
    // The standby refuses the login, so libpq goes on to the primary.
    let hosts =
        format!("host={},{} user=postgres target_session_attrs=prefer-standby", host(b), host(a));
    require_any_of(
        &cluster.shell(a, &format!("psql -XAtc 'SHOW in_hot_standby' '{hosts}'"))?,
        &["off"],
    )?;
    heal_and_wait_for_leases(cluster)?;
    cluster.wait_until("/replica passes", |_| {
        http_get(b, "/replica").is_ok_and(|it| it.ends_with("200"))
    })?;
    measure_pause(cluster, "stop", |it| it.stop(c))?;
    heal_and_wait_for_leases(cluster)?;
    measure_pause(cluster, "blocked replay", |cluster| {
        let mut report =
            cluster.login.connect(&format!("host={} options=-cpgraft.old_reads=allow", host(c)))?;
        // This session's lock blocks the replay of the DROP. Another session must then be refused,
        // or see the drop, but never read the table.
        report.ask("BEGIN; TABLE report")?;
        cluster.sql(a, "DROP TABLE report")?;
        require_any_of(
            &require_refusal(cluster.sql(c, "TABLE report"))?,
            &["may lack", "does not exist"],
        )
    })?;
    heal_and_wait_for_leases(cluster)?;

    // The WAL writer flushes only whole pages, so the standbys have a part of a record.
    cluster.stop_clients();
    let mut open = cluster.login.connect_to(a)?;
    let is_cut = "SELECT (pg_current_wal_flush_lsn() - '0/0') % 8192 = 0";
    cluster.wait_for("the standbys are fresh inside of a record", |it| {
        // Repeat until the flushed WAL ends at a page boundary. No commit flushes the rest.
        let _repeated = open.ask("BEGIN; INSERT INTO bulk SELECT generate_series(1, 500)");
        std::thread::sleep(std::time::Duration::from_secs(1));
        (has_lease(it, b) && it.sql(a, is_cut).ok()? == "t").then_some(())
    })?;
    drop(open);
    cluster.start_clients(&ALL);
    cluster.read_on_standbys(1, 10);
    measure_pause(cluster, "switchover", |it| it.make_primary(b))?;
    heal_and_wait_for_leases(cluster)?;
    cluster.demand_fresh_reads(&[]);
    // Without the setting, a standby that is cut off answers again.
    cluster.pgraft(a, "config reset fresh_reads")?;
    cluster.isolate(c)?;
    cluster.wait_for_commits(20)?;
    cluster.sql(c, "TABLE bulk").map(drop)
}

/// The asynchronous standby n4 stays with a primary that is cut off from its voters. It must stop
/// being fresh, and must never show the commit that no voter has.
pub(super) fn async_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.member(4).flags.extend(["--initial-role=copy", "--fresh-reads"].map(str::to_owned));
    cluster.member(4).is_async_standby = true;
    cluster.demand_fresh_reads(&[4]);
    let a = cluster.bootstrap()?;
    cluster.read_on_standbys(1, 10);
    cluster.wait_until("the copy is fresh", |it| it.status_of(4).wal.fresh == Some(true))?;
    let mut writer = cluster.login.connect_to(a)?;
    // n2 and n3 are the voters, one of which will be promoted.
    // A standby counts as fresh for five more seconds, in which it could reach the next primary.
    cluster.cut_links(links_between(&[4], &[2, 3]), GATE)?;
    cluster.cut_links(links_between(&[a], &[2, 3]), Packets::All)?;
    let since_us = cluster.journal.now_us();
    writer.send("CREATE TABLE vanishing ()");
    let mut reader =
        cluster.login.connect(&format!("host={} options=-cpgraft.old_reads=allow", host(4)))?;
    cluster.wait_until("the lease ends", |it| it.status_of(4).wal.fresh == Some(false))?;
    require_any_of(&require_refusal(reader.ask("TABLE vanishing"))?, &["does not exist"])?;
    cluster.wait_for_new_primary(since_us, a)?;
    cluster.heal_and_start_all()?;
    require(writer.receive(PATIENCE).is_err(), "the commit was acknowledged")?;
    cluster.wait_until("the copy is fresh", |it| it.status_of(4).wal.fresh == Some(true))?;
    allow_old_reads_again(cluster)
}

/// Runs the manual's recipe for Python, with one pool for writes and one for reads. Each of 10,000
/// reads must see the write before it, although the primary is killed halfway.
pub(super) fn two_pools(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([python]) = tools::find_or_skip(cluster, ["../python/bin/python"]) else {
        return Ok(());
    };
    let [a, ..] = bootstrap_with_fresh_reads(cluster)?;
    cluster.slow_clients_down();
    cluster.sql(a, "CREATE TABLE notes (id int PRIMARY KEY)")?;
    let recipe = page::example(&tools::document("docs/FRESH_READS.md")?, "ConnectionPool(")?;
    let recipe = recipe.replace("10.0.1.11,10.0.1.12,10.0.1.13", &ALL.map(host).join(","));
    tools::write(cluster, "recipe.py", &recipe)?;
    let mut command = Command::new(python);
    let log = cluster.folder.join("python.log");
    command.arg(tools::write(cluster, "loop.py", &tools::document(WRITE_AND_READ_SCRIPT)?)?);
    let _program =
        Process::start(command.env_clear().env("PGUSER", "postgres"), &log).map_err(at(&log))?;
    let said = || std::fs::read_to_string(&log).unwrap_or_default();
    // The script prints its progress. Waiting in steps gives each step its own time limit.
    for done in (500..=10_000).step_by(500) {
        let words = format!("{done} reads");
        cluster.wait_until(&words, |_| said().contains(&words) || said().contains("Traceback"))?;
        require(!said().contains("Traceback"), &said())?;
        if done == 5_000 {
            let primary = cluster.wait_until_stable()?;
            let since_us = cluster.kill(&[primary]);
            cluster.wait_for_new_primary(since_us, primary)?;
            cluster.heal_and_start_all()?;
        }
    }
    cluster.add_to_report(
        said().lines().rfind(|it| it.contains(" reads")).unwrap_or_default().to_owned(),
    );
    allow_old_reads_again(cluster)
}

/// Demands fresh reads during the random faults of the soak.
pub(super) fn soak(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|it| it.flags.push("--fresh-reads".to_owned()));
    cluster.demand_fresh_reads(&ALL);
    let read_pause_ms = 0;
    soak::with_reads(cluster, read_pause_ms)?;
    allow_old_reads_again(cluster)
}

/// A planted fault: demands fresh reads without turning them on, and cuts a standby off. The
/// checker must find old reads.
pub(super) fn without_the_setting(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [_, b, _] = bootstrap_three(cluster)?;
    cluster.demand_fresh_reads(&ALL);
    cluster.read_on_standbys(1, 0);
    cluster.isolate(b)?;
    cluster.wait_for_commits(200)
}

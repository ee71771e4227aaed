//! Standbys that show every acknowledged commit.

use std::process::Command;

use pgraft_servers::network::{Packets, host};
use pgraft_servers::wire::{Wire, dial};
use pgraft_servers::{PATIENCE, Process, page, poll};

use super::config::all_show;
use super::patroni::get;
use super::{begin_three, refusal, require, require_words, soak, tools};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, pairs, seconds};
use crate::site::at;

const ALL: [u64; 3] = [1, 2, 3];
const LOOP: &str = "chaos/failover/tests/write_and_read.py";

/// The status does not say in which way a standby is fresh.
pub(super) fn has_lease(cluster: &Cluster<'_>, standby: u64) -> bool {
    let log = cluster.log(standby, 0);
    cluster.own(standby).fresh == Some(true)
        && log.rfind("takes a read lease") >= log.rfind("fresh reads now ask the primary")
}

/// Opens a session. A standby that is late can refuse the first attempts.
pub(super) fn connect(cluster: &Cluster<'_>, standby: u64) -> Result<Wire, String> {
    let attempt = || {
        let mut wire = Wire::start(dial(&host(standby), 5432).ok()?, &cluster.login.user);
        wire.answer().is_empty().then_some(wire)
    };
    poll(PATIENCE, attempt).ok_or_else(|| format!("n{standby} refuses each login"))
}

/// Three servers with the settings that the manual advises, and without the usual clients.
pub(super) fn begin_quietly(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    for member in cluster.members.values_mut() {
        member.flags.push("--fresh-reads".to_owned());
        member.settings.extend(["hot_standby_feedback=on", "max_connections=100"]);
    }
    let all = begin_three(cluster)?;
    cluster.stop_clients();
    Ok(all)
}

fn until_fresh(cluster: &mut Cluster<'_>) -> Result<u64, String> {
    let primary = cluster.recover()?;
    let are_fresh = |it: &Cluster<'_>| it.others(primary).iter().all(|n| has_lease(it, *n));
    cluster.until("the standbys are fresh", are_fresh).map(|()| primary)
}

fn begin(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    let all @ [a, ..] = begin_three(cluster)?;
    require_words(&refusal(cluster.pgraft(a, "config set fresh_reads=of"))?, &["on or off"])?;
    cluster.pgraft(a, "config set fresh_reads=on")?;
    cluster.demand_fresh_reads(&all);
    cluster.read_on_standbys(1, 10);
    until_fresh(cluster).map(|_| all)
}

/// The last checks can make a standby fall behind.
fn end(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let primary = cluster.recover()?;
    let standbys = cluster.judge_transactions()?.standbys;
    require(standbys.values().any(|reads| reads.all > 0), "no standby has answered a read")?;
    cluster.demand_fresh_reads(&[]);
    cluster.sql(primary, "ALTER ROLE postgres SET pgraft.old_reads = allow")?;
    all_show(cluster, "pgraft.old_reads", "allow")
}

/// Notes the longest pause of the commits.
fn measure(
    cluster: &mut Cluster<'_>,
    name: &str,
    fault: impl FnOnce(&mut Cluster<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let since_us = cluster.event(name);
    fault(cluster)?;
    cluster.commit(100)?;
    let pause = seconds(cluster.journal.longest_pause_us(since_us, cluster.journal.now_us()));
    cluster.note(format!("{name} {pause}"));
    Ok(())
}

pub(super) fn faults(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = begin(cluster)?;
    cluster
        .sql(a, "CREATE EXTENSION pgraft; CREATE TABLE report (); CREATE TABLE bulk (t text)")?;
    cluster.wait_for_sql(
        a,
        "SELECT count(*) FROM pgraft.servers WHERE fresh OR fresh_delay > '0'",
        "3",
    )?;
    measure(cluster, "pauses: no fault", |_| Ok(()))?;
    measure(cluster, "kill", |it| Ok(_ = it.kill(&[b])))?;
    until_fresh(cluster)?;
    measure(cluster, "freeze", |it| Ok(_ = it.freeze(c)))?;
    cluster.thaw(c);
    until_fresh(cluster)?;
    measure(cluster, "cut", |it| it.isolate(b).map(drop))?;
    cluster.until("/replica fails", |_| get(b, "/replica").is_ok_and(|it| it.ends_with("503")))?;
    require_words(&get(b, "/metrics")?, &["pgraft_failover_fresh 0"])?;
    let hosts =
        format!("host={},{} user=postgres target_session_attrs=prefer-standby", host(b), host(a));
    require_words(
        &cluster.shell(a, &format!("psql -XAtc 'SHOW in_hot_standby' '{hosts}'"))?,
        &["off"],
    )?;
    until_fresh(cluster)?;
    cluster.until("/replica passes", |_| get(b, "/replica").is_ok_and(|it| it.ends_with("200")))?;
    measure(cluster, "stop", |it| it.stop(c))?;
    until_fresh(cluster)?;
    measure(cluster, "blocked replay", |cluster| {
        let mut report =
            cluster.login.connect(&format!("host={} options=-cpgraft.old_reads=allow", host(c)))?;
        report.ask("BEGIN; TABLE report")?;
        cluster.sql(a, "DROP TABLE report")?;
        require_words(&refusal(cluster.sql(c, "TABLE report"))?, &["may lack", "does not exist"])
    })?;
    until_fresh(cluster)?;

    // The WAL writer flushes only whole pages, so the standbys have a part of a record.
    cluster.stop_clients();
    let mut open = cluster.login.server(a)?;
    let is_cut = "SELECT (pg_current_wal_flush_lsn() - '0/0') % 8192 = 0";
    cluster.wait("the standbys are fresh inside of a record", |it| {
        let _repeated = open.ask("BEGIN; INSERT INTO bulk SELECT generate_series(1, 500)");
        std::thread::sleep(std::time::Duration::from_secs(1));
        (has_lease(it, b) && it.sql(a, is_cut).ok()? == "t").then_some(())
    })?;
    drop(open);
    cluster.start_clients(&ALL);
    cluster.read_on_standbys(1, 10);
    measure(cluster, "switchover", |it| it.lead(b))?;
    until_fresh(cluster)?;
    cluster.demand_fresh_reads(&[]);
    cluster.pgraft(a, "config reset fresh_reads")?;
    cluster.isolate(c)?;
    cluster.commit(20)?;
    cluster.sql(c, "TABLE bulk").map(drop)
}

/// The copy stays with a primary that is cut off from its voter.
pub(super) fn copy(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.member(4).flags.extend(["--initial-role=copy", "--fresh-reads"].map(str::to_owned));
    cluster.member(4).is_copy = true;
    cluster.demand_fresh_reads(&[4]);
    let a = cluster.begin()?;
    cluster.read_on_standbys(1, 10);
    cluster.until("the copy is fresh", |it| it.own(4).fresh == Some(true))?;
    let mut writer = cluster.login.server(a)?;
    // A standby counts as fresh for five more seconds, in which it could reach the next primary.
    cluster.cut(pairs(&[4], &[2, 3]), GATE)?;
    cluster.cut(pairs(&[a], &[2, 3]), Packets::All)?;
    let since_us = cluster.journal.now_us();
    writer.send("CREATE TABLE vanishing ()");
    let mut reader =
        cluster.login.connect(&format!("host={} options=-cpgraft.old_reads=allow", host(4)))?;
    cluster.until("the lease ends", |it| it.own(4).fresh == Some(false))?;
    require_words(&refusal(reader.ask("TABLE vanishing"))?, &["does not exist"])?;
    cluster.takeover(since_us, a)?;
    cluster.recover()?;
    require(writer.receive(PATIENCE).is_err(), "the commit was acknowledged")?;
    cluster.until("the copy is fresh", |it| it.own(4).fresh == Some(true))?;
    end(cluster)
}

/// The recipe of the manual, with the program [`LOOP`].
pub(super) fn two_pools(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some([python]) = tools::find(cluster, ["../python/bin/python"]) else { return Ok(()) };
    let [a, ..] = begin(cluster)?;
    cluster.slow_clients_down();
    cluster.sql(a, "CREATE TABLE notes (id int PRIMARY KEY)")?;
    let recipe = page::example(&tools::document("docs/FRESH_READS.md")?, "ConnectionPool(")?;
    let recipe = recipe.replace("10.0.1.11,10.0.1.12,10.0.1.13", &ALL.map(host).join(","));
    tools::write(cluster, "recipe.py", &recipe)?;
    let (mut command, log) = (Command::new(python), cluster.folder.join("python.log"));
    command.arg(tools::write(cluster, "loop.py", &tools::document(LOOP)?)?);
    let _program =
        Process::start(command.env_clear().env("PGUSER", "postgres"), &log).map_err(at(&log))?;
    let said = || std::fs::read_to_string(&log).unwrap_or_default();
    for done in (500..=10_000).step_by(500) {
        let words = format!("{done} reads");
        cluster.until(&words, |_| said().contains(&words) || said().contains("Traceback"))?;
        require(!said().contains("Traceback"), &said())?;
        if done == 5_000 {
            let primary = cluster.settle()?;
            let since_us = cluster.kill(&[primary]);
            cluster.takeover(since_us, primary)?;
            cluster.recover()?;
        }
    }
    cluster.note(said().lines().rfind(|it| it.contains(" reads")).unwrap_or_default().to_owned());
    end(cluster)
}

pub(super) fn soak(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.members.values_mut().for_each(|it| it.flags.push("--fresh-reads".to_owned()));
    cluster.demand_fresh_reads(&ALL);
    soak::with_reads(cluster, 0)?;
    end(cluster)
}

/// The same demand without the setting.
pub(super) fn missing(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [_, b, _] = begin_three(cluster)?;
    cluster.demand_fresh_reads(&ALL);
    cluster.read_on_standbys(1, 0);
    cluster.isolate(b)?;
    cluster.commit(200)
}

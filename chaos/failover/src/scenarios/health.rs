//! Scenarios with servers whose processes exist but cannot work, and with clients that delay a
//! change of the primary. `pgraft run` must notice each case, and resolve or report it.
//!
//! The *epoch* grows each time that a primary is appointed. A server is *open* while it accepts
//! clients. An *unfit* server has a defect because of which it should not be the primary. In the
//! code, `a` is the primary at the start, and `b` and `c` are its standbys.

use pgraft_servers::{Process, network};

use super::{bootstrap_three, primary_and_standbys, require, require_any_of};
use crate::cluster::{Cluster, PG_BASEBACKUP, POSTMASTER};
use crate::testbed::at;

/// The WAL receiver of the only standby is frozen, so the primary must continue alone. Then its
/// postmaster is frozen, so the standby must close.
pub(super) fn stuck_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.bootstrap()?;
    let b = cluster.other_servers(a)[0];
    cluster.record_event("freeze the WAL receiver");
    cluster.process(b).signal_titled("walreceiver", libc::SIGSTOP);
    // `standbys_needed` is the number of standbys that must store each commit.
    cluster.wait_until("the primary is alone", |it| it.overview_on(a).standbys_needed == 0)?;
    cluster.wait_for_commits(10)?;
    require_any_of(&cluster.status_of(b).note, &["stores no WAL"])?;
    cluster.process(b).signal_titled("walreceiver", libc::SIGCONT);
    cluster.heal_and_start_all()?;
    cluster.process(b).signal_titled(POSTMASTER, libc::SIGSTOP);
    cluster.wait_until("the standby that admits nobody is closed", |it| !it.status_of(b).open)?;
    cluster.process(b).signal_titled(POSTMASTER, libc::SIGCONT);
    Ok(())
}

/// Freezes the synchronous WAL sender, all of PostgreSQL, and only the postmaster. Then ends the
/// postmaster while a backend is busy. Each time, a primary must be appointed anew.
pub(super) fn stuck_primary(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.bootstrap()?;
    // Commits wait for the confirmations that this WAL sender receives.
    let counter =
        cluster.sql(a, "SELECT pid FROM pg_stat_replication WHERE sync_state = 'sync'")?;
    let epoch = cluster.overview_on(a).epoch;
    cluster.shell(a, &format!("kill -STOP {counter}"))?;
    cluster.wait_until("the primary has resigned", |it| it.overview_on(a).epoch > epoch)?;

    let a = cluster.heal_and_start_all()?;
    let since_us = cluster.record_event("freeze PostgreSQL");
    let signal_all = |cluster: &Cluster<'_>, signal| {
        // The titles of all children of the postmaster begin with `postgres: `.
        [POSTMASTER, "postgres: "].map(|title| cluster.process(a).signal_titled(title, signal))
    };
    signal_all(cluster, libc::SIGSTOP);
    let next = cluster.wait_for_new_primary(since_us, a);
    signal_all(cluster, libc::SIGCONT);
    next?;

    // The WAL keeps growing, which must not hide that the postmaster accepts no connection.
    let a = cluster.heal_and_start_all()?;
    let mut writer = cluster.login.connect_to(a)?;
    let write = "PERFORM pg_logical_emit_message(true, '', repeat('x', 20000)), pg_sleep(0.1)";
    writer.send(&format!("DO $$BEGIN LOOP {write}; END LOOP; END$$"));
    let since_us = cluster.record_event("freeze the postmaster, while a statement writes WAL");
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGSTOP);
    let next = cluster.wait_for_new_primary(since_us, a);
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGCONT);
    next?;

    // A backend in an endless loop outlives a killed postmaster, and blocks a smart shutdown.
    for command in ["kill -KILL $(head -1 postmaster.pid)", "pg_ctl -W -m smart stop"] {
        let a = cluster.heal_and_start_all()?;
        let mut busy = cluster.login.connect_to(a)?;
        let epoch = cluster.overview_on(a).epoch;
        busy.send("DO 'BEGIN LOOP END LOOP; END'");
        cluster.wait_for_sql(
            a,
            "SELECT count(*) FROM pg_stat_activity WHERE query ~ '^DO'",
            "1",
        )?;
        cluster.shell(a, command)?;
        cluster.wait_until("a server is appointed", |it| it.overview_on(a).epoch > epoch)?;
        cluster.heal_and_start_all()?;
    }
    Ok(())
}

/// The preferred standby asks `pgraft run` for a password. It must become unfit, and must not be
/// appointed until that is repaired.
pub(super) fn unfit_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // The servers share one `pg_hba.conf`, so n2 gets its own copy to change.
    let home = cluster.members[&2].home.clone();
    let usual = cluster.testbed.hba_file();
    cluster.testbed.installation.copy(&usual, &home.join("hba"));
    cluster.member(2).settings.push(format!("hba_file={}/hba", home.display()).leak());
    cluster.bootstrap()?;
    cluster.make_primary(1)?;
    cluster.pgraft(1, "failover prefer n2")?;
    cluster.shell(2, "sed -i '1i local all all scram-sha-256' ../hba && pg_ctl reload")?;
    cluster.wait_until("n2 is not fit", |it| !it.status_of(2).health.fit)?;
    require_any_of(&cluster.status_of(2).note, &["asks for a password"])?;
    let epoch = cluster.overview_on(1).epoch;
    let since_us = cluster.kill(&[1]);
    cluster.start(1)?;
    cluster.wait_until("a server is appointed", |it| it.overview_on(2).epoch > epoch)?;
    require(cluster.appointed_primary(2) != Some(2), "the unfit server was appointed")?;
    // A commit on any server will do: n1 may be appointed again.
    cluster.wait_for_commit_on(since_us, |_| true)?;
    cluster.shell(2, "sed -i 1d ../hba && pg_ctl reload")?;
    cluster.make_primary(2)
}

/// Makes a timeline's history file unreadable, removes it, and changes it. Running and stopped
/// servers must repair it, without a base backup.
pub(super) fn lost_history(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, _] = bootstrap_three(cluster)?;
    for node in [a, b] {
        let file = cluster.shell(node, "ls $PWD/pg_wal/*.history | tail -1")?.trim().to_owned();
        cluster.shell(node, &format!("cp {file} ../history"))?;
        let home = cluster.members[&node].home.clone();
        // `testbed.shell` sets `$PGDATA` to `home`, which has the intact copy.
        let is_intact = format!("cmp {file} $PGDATA/history");
        // `cmp` succeeds only if the server has replaced the unreadable file. It must have read the
        // file once for that, so each attempt first makes it readable for a second.
        let hide = format!("chmod 600 {file}; sleep 1; chmod 0 {file}; sleep 1; {is_intact}");
        cluster.wait_until("the file is readable again", |it| {
            it.testbed.shell(&hide, &home).is_ok()
        })?;
        for damage in ["rm", "sed -i 1d"] {
            cluster.shell(node, &format!("{damage} {file}"))?;
            cluster
                .wait_until("the file is back", |it| it.testbed.shell(&is_intact, &home).is_ok())?;
        }
    }
    // A server that was stopped can learn the history only from the state that Raft stores.
    cluster.make_primary(b)?;
    // The `sed` adds a digit to each LSN: the file stays well-formed, but is wrong.
    for damage in ["rm", "sed -i 's|/|/1|'"] {
        cluster.stop(a)?;
        cluster.shell(a, &format!("{damage} $(ls pg_wal/*.history | tail -1)"))?;
        cluster.forbid_starts(&[PG_BASEBACKUP], &[a], Cluster::heal_and_start_all)?;
    }
    cluster.make_primary(a)
}

/// A frozen `pg_receivewal` must not delay a switchover. If a query blocks a standby's replay
/// during a failover, the status must name the query.
pub(super) fn third_parties(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // With these settings, PostgreSQL itself ends neither the frozen reader nor the query.
    let settings = ["wal_sender_timeout=0", "max_standby_streaming_delay=1h"];
    cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    let [a, b, _] = bootstrap_three(cluster)?;
    let folder = &cluster.members[&a].home;
    let mut reader = cluster.testbed.command("pg_receivewal");
    reader.args(["-h", &network::host(a), "-U", "postgres", "-D"]).arg(folder);
    let reader = Process::start(&mut reader, &folder.join("reader.log")).map_err(at(folder))?;
    let streams = "SELECT state FROM pg_stat_replication WHERE application_name = 'pg_receivewal'";
    cluster.wait_for_sql(a, streams, "streaming")?;
    reader.suspend();
    cluster.make_primary(b)?;
    // `pgraft run` logs these words when a shutdown has exceeded its time limit.
    require(
        !cluster.log_since(a, 0).contains("harder signal"),
        "the reader has held up the shutdown",
    )?;

    let [a, b, c] = primary_and_standbys(cluster, b);
    cluster.sql(a, "CREATE TABLE report ()")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM report", "0")?;
    let mut query = cluster.login.connect_to(c)?;
    // The open transaction keeps a lock, for which the replay of the DROP must wait.
    query.ask("BEGIN; TABLE report")?;
    cluster.sql(a, "DROP TABLE report")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1")?;
    let since_us = cluster.kill(&[a]);
    cluster.wait_for_status(b, "names the query, and no destructive command", |status| {
        status.contains("cancel that query") && !status.contains("abandon")
    })?;
    drop(query);
    cluster.wait_for_new_primary(since_us, a).map(drop)
}

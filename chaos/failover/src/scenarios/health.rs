//! Servers that show signs of life but cannot work, and others that hold them up.

use pgraft_servers::{Process, network};

use super::{begin_three, require, require_words, roles};
use crate::cluster::{COPY, Cluster, POSTMASTER};
use crate::site::at;

pub(super) fn stuck_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.begin()?;
    let b = cluster.others(a)[0];
    cluster.event("freeze the WAL receiver");
    cluster.process(b).signal_titled("walreceiver", libc::SIGSTOP);
    cluster.until("the primary is alone", |it| it.view(a).standbys_needed == 0)?;
    cluster.commit(10)?;
    require_words(&cluster.own(b).note, &["stores no WAL"])?;
    cluster.process(b).signal_titled("walreceiver", libc::SIGCONT);
    cluster.recover()?;
    cluster.process(b).signal_titled(POSTMASTER, libc::SIGSTOP);
    cluster.until("the standby that admits nobody is closed", |it| !it.own(b).open)?;
    cluster.process(b).signal_titled(POSTMASTER, libc::SIGCONT);
    Ok(())
}

pub(super) fn stuck_primary(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.begin()?;
    let counter =
        cluster.sql(a, "SELECT pid FROM pg_stat_replication WHERE sync_state = 'sync'")?;
    let epoch = cluster.view(a).epoch;
    cluster.shell(a, &format!("kill -STOP {counter}"))?;
    cluster.until("the primary has resigned", |it| it.view(a).epoch > epoch)?;

    let a = cluster.recover()?;
    let since_us = cluster.event("freeze PostgreSQL");
    let signal_all = |cluster: &Cluster<'_>, signal| {
        [POSTMASTER, "postgres: "].map(|title| cluster.process(a).signal_titled(title, signal))
    };
    signal_all(cluster, libc::SIGSTOP);
    let next = cluster.takeover(since_us, a);
    signal_all(cluster, libc::SIGCONT);
    next?;

    let a = cluster.recover()?;
    let mut writer = cluster.login.server(a)?;
    let write = "PERFORM pg_logical_emit_message(true, '', repeat('x', 20000)), pg_sleep(0.1)";
    writer.send(&format!("DO $$BEGIN LOOP {write}; END LOOP; END$$"));
    let since_us = cluster.event("freeze the postmaster, while a statement writes WAL");
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGSTOP);
    let next = cluster.takeover(since_us, a);
    cluster.process(a).signal_titled(POSTMASTER, libc::SIGCONT);
    next?;

    for command in ["kill -KILL $(head -1 postmaster.pid)", "pg_ctl -W -m smart stop"] {
        let a = cluster.recover()?;
        let (mut busy, epoch) = (cluster.login.server(a)?, cluster.view(a).epoch);
        busy.send("DO 'BEGIN LOOP END LOOP; END'");
        cluster.wait_for_sql(
            a,
            "SELECT count(*) FROM pg_stat_activity WHERE query ~ '^DO'",
            "1",
        )?;
        cluster.shell(a, command)?;
        cluster.until("a server is appointed", |it| it.view(a).epoch > epoch)?;
        cluster.recover()?;
    }
    Ok(())
}

pub(super) fn unfit_standby(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (home, usual) = (cluster.members[&2].home.clone(), cluster.site.hba_file());
    cluster.site.installation.copy(&usual, &home.join("hba"));
    cluster.member(2).settings.push(format!("hba_file={}/hba", home.display()).leak());
    cluster.begin()?;
    cluster.lead(1)?;
    cluster.pgraft(1, "failover prefer n2")?;
    cluster.shell(2, "sed -i '1i local all all scram-sha-256' ../hba && pg_ctl reload")?;
    cluster.until("n2 is not fit", |it| !it.own(2).fit)?;
    require_words(&cluster.own(2).note, &["asks for a password"])?;
    let (epoch, since_us) = (cluster.view(1).epoch, cluster.kill(&[1]));
    cluster.start(1)?;
    cluster.until("a server is appointed", |it| it.view(2).epoch > epoch)?;
    require(cluster.appointed(2) != Some(2), "the unfit server was appointed")?;
    cluster.resumption(since_us, |_| true)?;
    cluster.shell(2, "sed -i 1d ../hba && pg_ctl reload")?;
    cluster.lead(2)
}

pub(super) fn lost_history(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, _] = begin_three(cluster)?;
    for node in [a, b] {
        let file = cluster.shell(node, "ls $PWD/pg_wal/*.history | tail -1")?.trim().to_owned();
        cluster.shell(node, &format!("cp {file} ../history"))?;
        let home = cluster.members[&node].home.clone();
        let is_intact = format!("cmp {file} $PGDATA/history");
        // This is repeated, because the server must have read the file once.
        let hide = format!("chmod 600 {file}; sleep 1; chmod 0 {file}; sleep 1; {is_intact}");
        cluster.until("the file is readable again", |it| it.site.shell(&hide, &home).is_ok())?;
        for damage in ["rm", "sed -i 1d"] {
            cluster.shell(node, &format!("{damage} {file}"))?;
            cluster.until("the file is back", |it| it.site.shell(&is_intact, &home).is_ok())?;
        }
    }
    // A stopped server has only the machine to learn from.
    cluster.lead(b)?;
    for damage in ["rm", "sed -i 's|/|/1|'"] {
        cluster.stop(a)?;
        cluster.shell(a, &format!("{damage} $(ls pg_wal/*.history | tail -1)"))?;
        cluster.without(&[COPY], &[a], Cluster::recover)?;
    }
    cluster.lead(a)
}

pub(super) fn third_parties(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let settings = ["wal_sender_timeout=0", "max_standby_streaming_delay=1h"];
    cluster.members.values_mut().for_each(|member| member.settings.extend(settings));
    let [a, b, _] = begin_three(cluster)?;
    let (folder, mut reader) = (&cluster.members[&a].home, cluster.site.command("pg_receivewal"));
    reader.args(["-h", &network::host(a), "-U", "postgres", "-D"]).arg(folder);
    let reader = Process::start(&mut reader, &folder.join("reader.log")).map_err(at(folder))?;
    let streams = "SELECT state FROM pg_stat_replication WHERE application_name = 'pg_receivewal'";
    cluster.wait_for_sql(a, streams, "streaming")?;
    reader.suspend();
    cluster.lead(b)?;
    require(!cluster.log(a, 0).contains("harder signal"), "the reader has held up the shutdown")?;

    let [a, b, c] = roles(cluster, b);
    cluster.sql(a, "CREATE TABLE report ()")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM report", "0")?;
    let mut query = cluster.login.server(c)?;
    query.ask("BEGIN; TABLE report")?;
    cluster.sql(a, "DROP TABLE report")?;
    cluster.wait_for_sql(c, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1")?;
    let since_us = cluster.kill(&[a]);
    cluster.until_status(b, "names the query, and no destructive command", |status| {
        status.contains("cancel that query") && !status.contains("abandon")
    })?;
    drop(query);
    cluster.takeover(since_us, a).map(drop)
}

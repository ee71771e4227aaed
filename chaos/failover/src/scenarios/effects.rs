//! Settings of the cluster that are accepted, but do not work on some or all servers.

use pgraft_servers::network::host;

use super::config::{LOCAL, NETWORK, all_agree, all_show, begin, set};
use super::{refusal, require, require_words};
use crate::cluster::{Cluster, POSTGRES};

const PENDING: &str = "failover restart --pending";

pub(super) fn in_force(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.member(3).flags.push("--client-address=127.0.0.1:2379".to_owned());
    cluster.members.values_mut().for_each(|it| it.settings.push("max_prepared_transactions"));
    let all @ [a, b, _] = begin(cluster)?;
    let said = set(cluster, a, "max_standby_streaming_delay=30s|max_standby_archive_delay=-1")?;
    require_words(&said, &["not in force on n1, n2, n3: max_standby_archive_delay;"])?;
    require_words(&said, &["etcd's API on n3 can save a snapshot"])?;
    cluster.wait_for_sql(b, "SHOW max_standby_streaming_delay", "30s")?;
    cluster.status_says(1, "not in force: max_standby_archive_delay")?;
    let diff = cluster.pgraft(a, "config show --diff max_standby_archive_delay")?;
    require_words(&diff, &["pgraft run"])?;
    cluster.pgraft(a, "config reset max_standby_archive_delay")?;
    cluster.without(&[POSTGRES], &[a], |it| files_of_the_primary(it, all))?;
    rules_of_the_primary(cluster, all)?;
    set(cluster, a, "max_prepared_transactions=25|logging_collector=on")?;
    cluster.pgraft(a, PENDING)?;
    all_show(cluster, "max_standby_streaming_delay", "30s")?;
    let primary = cluster.settle()?;
    cluster.shell(primary, "touch ../logs")?;
    require_words(&refusal(set(cluster, a, "log_directory=../logs"))?, &["cannot write its log"])?;
    cluster.pgraft(a, "config rollback")?;
    hopeless_restarts(cluster, primary)?;
    all_agree(cluster)
}

/// The trial passes, because only the primary lacks the certificate.
fn files_of_the_primary(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    let issued = cluster.folder.join("ca/n1").display().to_string();
    for (name, pair) in [("server", "ssl=on"), ("next", "ssl_cert_file=next.crt")] {
        let copy = format!("cp {issued}.crt {name}.crt; install -m 600 {issued}.key server.key");
        [b, c].iter().try_for_each(|node| cluster.shell(*node, &copy).map(drop))?;
        let why = refusal(set(cluster, a, pair))?;
        require_words(&why, &[&format!("failed on n{a}: could not load server certificate")])?;
        require_words(&why, &[&format!("not in force on n{a}: ssl")])?;
        cluster.status_says(1, "not in force: ssl")?;
        cluster.shell(a, &copy)?;
        let said = set(cluster, a, &format!("app.certificate={name}"))?;
        require(!said.contains("not in force"), &said)?;
    }
    let option = format!("pg_hba={LOCAL}hostssl all app all md5 clientcert=1\n{NETWORK}");
    require_words(&refusal(set(cluster, a, &option))?, &["line 3 of pg_hba"])?;
    set(cluster, a, &format!("pg_hba={NETWORK}{LOCAL}")).map(drop)
}

/// Only the primary has bad rules of its own.
fn rules_of_the_primary(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    cluster
        .shell(a, "sed -i '1i local all guest reject' pg_hba.conf; echo x >> pg_hba.own.conf")?;
    let why = refusal(cluster.pgraft(a, "config reset pg_hba"))?;
    require_words(&why, &[&format!("failed on n{a}: line")])?;
    cluster.status_says(1, "not in force: pg_hba")?;
    cluster.wait("the primary hands over", |it| it.login.primary_of(&[b, c]).ok())?;
    cluster.status_says(b, "lacks the accepted rules")?;
    cluster.shell(a, "grep guest pg_hba.edited-1.conf && sed -i '/^x/d' pg_hba.own.conf")?;
    cluster.pgraft(a, "config reset app.certificate")?;
    cluster.settle().and_then(|_| cluster.lead(a)).map(drop)
}

fn hopeless_restarts(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let refused = |cluster: &mut Cluster<'_>, words| {
        let why = cluster.without(&[POSTGRES], &[1, 2, 3], |it| refusal(it.pgraft(1, PENDING)))?;
        require_words(&why, &[words])
    };
    cluster.sql(primary, "BEGIN; PREPARE TRANSACTION 'x'")?;
    set(cluster, primary, "max_prepared_transactions=0")?;
    refused(cluster, "pg_prepared_xacts lists 1")?;
    cluster.sql(primary, "ROLLBACK PREPARED 'x'")?;
    cluster.shell(primary, "mv next.crt away")?;
    refused(cluster, "next.crt")?;
    cluster.shell(primary, "mv away next.crt")?;
    cluster.sql(primary, "ALTER SYSTEM SET shared_preload_libraries = pgraft, absent")?;
    refused(cluster, "the library absent is missing")?;
    cluster.sql(primary, "ALTER SYSTEM SET shared_preload_libraries = 'pgraft,plpgsql'")?;
    refused(cluster, "the library pgraft,plpgsql is missing")?;
    cluster.sql(primary, "ALTER SYSTEM RESET shared_preload_libraries")?;
    cluster.pgraft(1, PENDING)?;
    all_show(cluster, "max_prepared_transactions", "0")
}

/// The rules name a file, which is gone at the next start.
pub(super) fn rollback(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = begin(cluster)?;
    let on_all = |it: &mut Cluster<'_>, line| {
        all.iter().try_for_each(|node| it.shell(*node, line).map(drop))
    };
    set(cluster, a, "work_mem=5MB")?;
    refusal(set(cluster, a, "session_preload_libraries=absent"))?;
    on_all(cluster, "echo guest > guests")?;
    set(cluster, a, &format!("pg_hba=local all @guests reject\n{LOCAL}{NETWORK}"))?;
    let since_us = cluster.kill(&all);
    on_all(cluster, "rm guests")?;
    // Like a locale that an upgrade of the system has removed.
    cluster.shell(b, "echo lc_time = xx_YY >> pgraft.cluster.conf")?;
    for node in [a, b] {
        cluster.start(node)?;
        cluster.until("its start fails", |it| it.log(node, 0).contains("could not load"))?;
    }
    cluster.shell(a, "sed -i /guests/d pg_hba.conf")?;
    let local = format!("host={}", cluster.members[&a].home.display());
    cluster.until("a repair by hand works", |it| it.login.connect(&local).is_ok())?;
    require_words(&refusal(cluster.pgraft(b, "config rollback 2"))?, &["without a primary"])?;
    require_words(
        &cluster.pgraft(b, "config rollback")?,
        &["without a trial", "version 1 has changed pg_hba"],
    )?;
    refusal(cluster.pgraft(b, "config rollback"))?;
    cluster.takeover(since_us, c)?;
    cluster.recover()?;
    outdated_rules(cluster)?;
    rollback_during_trial(cluster)?;
    all_show(cluster, "work_mem", "5MB")?;
    all_agree(cluster)
}

/// First the primary lacks a library, and then a standby lacks a file that the rules name.
fn outdated_rules(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.settle()?;
    let [b, c] = [0, 1].map(|it| cluster.others(a)[it]);
    let visit = |it: &Cluster<'_>, node| {
        it.login.connect(&format!("host={} dbname=template1", host(node)))?.ask("SELECT 1")
    };
    let libdir = cluster.sql(a, "SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'")?;
    for node in [b, c] {
        cluster.shell(node, &format!("install -D {libdir}/auto_explain.so lib/own.so"))?;
    }
    let rules = |name| format!("pg_hba=host {name} all all reject\n{LOCAL}{NETWORK}");
    let both = format!("session_preload_libraries=lib/own|{}", rules("template1"));
    let why = refusal(set(cluster, a, &both))?;
    require_words(&why, &[&format!("not in force on n{a}: session_preload_libraries;")])?;
    require_words(&refusal(visit(cluster, a))?, &["rejects"])?;
    refusal(set(cluster, a, &both))?;
    cluster.pgraft(a, "config rollback")?;
    for (value, words) in [("$libdir/plpgsql", "logins fail"), ("$libdir/plpgsql,", "empty item")] {
        let change = format!("local_preload_libraries={value}");
        require_words(&refusal(set(cluster, a, &change))?, &[words])?;
    }

    let supply = "echo template1 > closed";
    cluster.stop(c)?;
    [a, b].iter().try_for_each(|node| cluster.shell(*node, supply).map(drop))?;
    set(cluster, a, &rules("@closed"))?;
    cluster.start(c)?;
    cluster.status_says(1, "lacks the accepted rules")?;
    cluster.status_says(1, "not in force: pg_hba")?;
    refusal(cluster.pgraft(a, &format!("failover switch n{c}")))?;
    refusal(visit(cluster, c))?;
    set(cluster, a, &rules("template1"))?;
    cluster.recover()?;
    require_words(&refusal(visit(cluster, c))?, &["rejects"])
}

/// The trial fails, so the rollback has nothing more to undo.
fn rollback_during_trial(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let before = cluster.pgraft(1, "config show")?;
    let _command = cluster.begin_pgraft(1, "config set shared_preload_libraries=absent")?;
    cluster.until("the trial runs", |it| {
        it.pgraft(1, "config history").is_ok_and(|text| text.contains("on trial"))
    })?;
    require_words(&cluster.pgraft(1, "config rollback")?, &["was on trial"])?;
    require(cluster.pgraft(1, "config show")? == before, "the accepted version has changed")?;
    cluster.recover().map(drop)
}

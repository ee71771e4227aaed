//! Scenarios with changes through `pgraft config` that are accepted, but do not work on some or all
//! servers. The commands and the status must say so, and a rollback must repair it. *Rules* are the
//! lines of `pg_hba.conf`.
//!
//! A change of the settings is a new *version*, which is accepted after a *trial* on one server. If
//! another server then cannot apply it, the version stays accepted, but is *not in force* there,
//! and the command fails. So `require_refusal`, which returns the message of a failed command, does
//! not imply that nothing has changed.
//!
//! `set_config` takes `name=value` pairs that `|` separates. `LOCAL` and `NETWORK` are rules that
//! admit all clients. Shell commands run in the data directory. In the code, `a` is the primary at
//! the start, and `b` and `c` are its standbys.

use pgraft_servers::network::host;

use super::config::{
    LOCAL, NETWORK, bootstrap_configurable, set_config, wait_for_equal_settings, wait_for_setting,
};
use super::{require, require_any_of, require_refusal};
use crate::cluster::{Cluster, POSTGRES};

const RESTART_PENDING: &str = "failover restart --pending";

/// Sets values that `pgraft run` overrides, or that fail only on the primary. Each must be refused,
/// or reported as not in force.
pub(super) fn in_force(cluster: &mut Cluster<'_>) -> Result<(), String> {
    // n3 serves etcd's API, so `config set` must warn that its snapshots expose the settings.
    cluster.member(3).flags.push("--client-address=127.0.0.1:2379".to_owned());
    // A name without a value takes that setting off the command line.
    cluster.members.values_mut().for_each(|it| it.settings.push("max_prepared_transactions"));
    let all @ [a, b, _] = bootstrap_configurable(cluster)?;
    // `pgraft run` overrides the unlimited delay (-1), because a failover waits for the replay.
    let said =
        set_config(cluster, a, "max_standby_streaming_delay=30s|max_standby_archive_delay=-1")?;
    require_any_of(&said, &["not in force on n1, n2, n3: max_standby_archive_delay;"])?;
    require_any_of(&said, &["etcd's API on n3 can save a snapshot"])?;
    cluster.wait_for_sql(b, "SHOW max_standby_streaming_delay", "30s")?;
    cluster.wait_for_status_text(1, "not in force: max_standby_archive_delay")?;
    let diff = cluster.pgraft(a, "config show --diff max_standby_archive_delay")?;
    require_any_of(&diff, &["pgraft run"])?;
    cluster.pgraft(a, "config reset max_standby_archive_delay")?;
    cluster.forbid_starts(&[POSTGRES], &[a], |it| check_missing_certificate(it, all))?;
    check_bad_rules_on_primary(cluster, all)?;
    // The remaining cases need prepared transactions and a log file, and so a rolling restart.
    set_config(cluster, a, "max_prepared_transactions=25|logging_collector=on")?;
    cluster.pgraft(a, RESTART_PENDING)?;
    wait_for_setting(cluster, "max_standby_streaming_delay", "30s")?;
    let primary = cluster.wait_until_stable()?;
    // On the primary, a plain file is in the place of the log's folder.
    cluster.shell(primary, "touch ../logs")?;
    require_any_of(
        &require_refusal(set_config(cluster, a, "log_directory=../logs"))?,
        &["cannot write its log"],
    )?;
    cluster.pgraft(a, "config rollback")?;
    check_refused_restarts(cluster, primary)?;
    wait_for_equal_settings(cluster)
}

/// The trial passes, because only the primary lacks the certificate. The command must report the
/// failure there, and the next change must succeed once the file exists.
fn check_missing_certificate(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    // Any valid pair will do, so use that of n1. The first round turns TLS on, and the second
    // changes the certificate to `next.crt`.
    let issued = cluster.folder.join("ca/n1").display().to_string();
    for (name, pair) in [("server", "ssl=on"), ("next", "ssl_cert_file=next.crt")] {
        let copy = format!("cp {issued}.crt {name}.crt; install -m 600 {issued}.key server.key");
        [b, c].iter().try_for_each(|node| cluster.shell(*node, &copy).map(drop))?;
        let why = require_refusal(set_config(cluster, a, pair))?;
        require_any_of(&why, &[&format!("failed on n{a}: could not load server certificate")])?;
        require_any_of(&why, &[&format!("not in force on n{a}: ssl")])?;
        cluster.wait_for_status_text(1, "not in force: ssl")?;
        cluster.shell(a, &copy)?;
        // This setting has no meaning. It only makes a new version.
        let said = set_config(cluster, a, &format!("app.certificate={name}"))?;
        require(!said.contains("not in force"), &said)?;
    }
    // PostgreSQL 14 and later reject `clientcert=1`. It follows the two lines of `LOCAL`.
    let option = format!("pg_hba={LOCAL}hostssl all app all md5 clientcert=1\n{NETWORK}");
    require_any_of(&require_refusal(set_config(cluster, a, &option))?, &["line 3 of pg_hba"])?;
    set_config(cluster, a, &format!("pg_hba={NETWORK}{LOCAL}")).map(drop)
}

/// `config reset pg_hba` ends the shared rules, and each server returns to those that it had
/// before. These are invalid only on the primary, which must then hand over to a standby.
fn check_bad_rules_on_primary(
    cluster: &mut Cluster<'_>,
    [a, b, c]: [u64; 3],
) -> Result<(), String> {
    // Edit the shared rules by hand, and add the invalid line `x` to `pg_hba.own.conf`, from which
    // `config reset` restores the server's own rules.
    cluster
        .shell(a, "sed -i '1i local all guest reject' pg_hba.conf; echo x >> pg_hba.own.conf")?;
    let why = require_refusal(cluster.pgraft(a, "config reset pg_hba"))?;
    require_any_of(&why, &[&format!("failed on n{a}: line")])?;
    cluster.wait_for_status_text(1, "not in force: pg_hba")?;
    cluster.wait_for("the primary hands over", |it| it.login.connect_to_primary(&[b, c]).ok())?;
    cluster.wait_for_status_text(b, "lacks the accepted rules")?;
    // pgraft must have saved the edited file. Remove the invalid line, and make a new version.
    cluster.shell(a, "grep guest pg_hba.edited-1.conf && sed -i '/^x/d' pg_hba.own.conf")?;
    cluster.pgraft(a, "config reset app.certificate")?;
    cluster.wait_until_stable().and_then(|_| cluster.make_primary(a)).map(drop)
}

/// A rolling restart after which the primary could not start must be refused before any server
/// stops.
fn check_refused_restarts(cluster: &mut Cluster<'_>, primary: u64) -> Result<(), String> {
    let refused = |cluster: &mut Cluster<'_>, words| {
        let why = cluster.forbid_starts(&[POSTGRES], &[1, 2, 3], |it| {
            require_refusal(it.pgraft(1, RESTART_PENDING))
        })?;
        require_any_of(&why, &[words])
    };
    cluster.sql(primary, "BEGIN; PREPARE TRANSACTION 'x'")?;
    set_config(cluster, primary, "max_prepared_transactions=0")?;
    refused(cluster, "pg_prepared_xacts lists 1")?;
    cluster.sql(primary, "ROLLBACK PREPARED 'x'")?;
    // `check_missing_certificate` has made this file the `ssl_cert_file`.
    cluster.shell(primary, "mv next.crt away")?;
    refused(cluster, "next.crt")?;
    cluster.shell(primary, "mv away next.crt")?;
    cluster.sql(primary, "ALTER SYSTEM SET shared_preload_libraries = pgraft, absent")?;
    refused(cluster, "the library absent is missing")?;
    // The quotes make this the name of a single library.
    cluster.sql(primary, "ALTER SYSTEM SET shared_preload_libraries = 'pgraft,plpgsql'")?;
    refused(cluster, "the library pgraft,plpgsql is missing")?;
    cluster.sql(primary, "ALTER SYSTEM RESET shared_preload_libraries")?;
    cluster.pgraft(1, RESTART_PENDING)?;
    wait_for_setting(cluster, "max_prepared_transactions", "0")
}

/// The rules name a file, which is gone at the next start. So no server starts, and `config
/// rollback` must work without a primary.
pub(super) fn rollback(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = bootstrap_configurable(cluster)?;
    let on_all = |it: &mut Cluster<'_>, line| {
        all.iter().try_for_each(|node| it.shell(*node, line).map(drop))
    };
    // Version 1 is good, version 2 fails its trial, and version 3 needs the file `guests`.
    set_config(cluster, a, "work_mem=5MB")?;
    require_refusal(set_config(cluster, a, "session_preload_libraries=absent"))?;
    on_all(cluster, "echo guest > guests")?;
    set_config(cluster, a, &format!("pg_hba=local all @guests reject\n{LOCAL}{NETWORK}"))?;
    let since_us = cluster.kill(&all);
    on_all(cluster, "rm guests")?;
    // `b` also gets an invalid value in the file of the shared settings, as if an upgrade of the
    // system had removed a locale.
    cluster.shell(b, "echo lc_time = xx_YY >> pgraft.cluster.conf")?;
    for node in [a, b] {
        cluster.start(node)?;
        cluster
            .wait_until("its start fails", |it| it.log_since(node, 0).contains("could not load"))?;
    }
    cluster.shell(a, "sed -i /guests/d pg_hba.conf")?;
    let local = format!("host={}", cluster.members[&a].home.display());
    cluster.wait_until("a repair by hand works", |it| it.login.connect(&local).is_ok())?;
    // No trial can run without a primary. Version 2 was never accepted and would need one, so it is
    // refused. The plain rollback goes to the accepted version 1, which needs none.
    require_any_of(
        &require_refusal(cluster.pgraft(b, "config rollback 2"))?,
        &["without a primary"],
    )?;
    require_any_of(
        &cluster.pgraft(b, "config rollback")?,
        &["without a trial", "version 1 has changed pg_hba"],
    )?;
    // A second rollback would bring the bad version 3 back, which must not happen without a trial.
    require_refusal(cluster.pgraft(b, "config rollback"))?;
    // `c` is still down, so this waits for `a` or `b`.
    cluster.wait_for_new_primary(since_us, c)?;
    cluster.heal_and_start_all()?;
    check_outdated_rules(cluster)?;
    rollback_during_trial(cluster)?;
    wait_for_setting(cluster, "work_mem", "5MB")?;
    wait_for_equal_settings(cluster)
}

/// First the primary lacks a library, and then a standby lacks a file that the rules name. Neither
/// may admit a client that the accepted rules reject.
fn check_outdated_rules(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let a = cluster.wait_until_stable()?;
    let [b, c] = [0, 1].map(|it| cluster.other_servers(a)[it]);
    // The rules below reject the database `template1`, so this login must fail.
    let visit = |it: &Cluster<'_>, node| {
        it.login.connect(&format!("host={} dbname=template1", host(node)))?.ask("SELECT 1")
    };
    let libdir = cluster.sql(a, "SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'")?;
    for node in [b, c] {
        cluster.shell(node, &format!("install -D {libdir}/auto_explain.so lib/own.so"))?;
    }
    let rules = |name| format!("pg_hba=host {name} all all reject\n{LOCAL}{NETWORK}");
    // One version has both a library and a rule. The rule must apply even where the library fails.
    let both = format!("session_preload_libraries=lib/own|{}", rules("template1"));
    let why = require_refusal(set_config(cluster, a, &both))?;
    require_any_of(&why, &[&format!("not in force on n{a}: session_preload_libraries;")])?;
    require_any_of(&require_refusal(visit(cluster, a))?, &["rejects"])?;
    // Repeating the command must not report a success.
    require_refusal(set_config(cluster, a, &both))?;
    cluster.pgraft(a, "config rollback")?;
    // This setting allows only libraries in `$libdir/plugins`.
    for (value, words) in [("$libdir/plpgsql", "logins fail"), ("$libdir/plpgsql,", "empty item")] {
        let change = format!("local_preload_libraries={value}");
        require_any_of(&require_refusal(set_config(cluster, a, &change))?, &[words])?;
    }

    // `@closed` reads the names of databases from the file `closed`, which `c` does not get. So `c`
    // cannot load the rules. It must neither serve clients nor become the primary.
    let supply = "echo template1 > closed";
    cluster.stop(c)?;
    [a, b].iter().try_for_each(|node| cluster.shell(*node, supply).map(drop))?;
    set_config(cluster, a, &rules("@closed"))?;
    cluster.start(c)?;
    cluster.wait_for_status_text(1, "lacks the accepted rules")?;
    cluster.wait_for_status_text(1, "not in force: pg_hba")?;
    require_refusal(cluster.pgraft(a, &format!("failover switch n{c}")))?;
    require_refusal(visit(cluster, c))?;
    set_config(cluster, a, &rules("template1"))?;
    cluster.heal_and_start_all()?;
    require_any_of(&require_refusal(visit(cluster, c))?, &["rejects"])
}

/// A rollback during a trial must discard only the version on trial, and keep the accepted one.
fn rollback_during_trial(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let before = cluster.pgraft(1, "config show")?;
    let _command = cluster.spawn_pgraft(1, "config set shared_preload_libraries=absent")?;
    cluster.wait_until("the trial runs", |it| {
        it.pgraft(1, "config history").is_ok_and(|text| text.contains("on trial"))
    })?;
    require_any_of(&cluster.pgraft(1, "config rollback")?, &["was on trial"])?;
    require(cluster.pgraft(1, "config show")? == before, "the accepted version has changed")?;
    cluster.heal_and_start_all().map(drop)
}

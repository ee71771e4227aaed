//! Scenarios with servers that lack a library or a locale, or have another C library. The status
//! calls such a difference a *defect*. A further scenario tests the advice that the status gives on
//! a server that is cut off.
//!
//! An *unfit* server has a defect because of which it should not be the primary. The *gate* is the
//! proxy in `pgraft run` that carries all replication. A standby has *left* when it has stopped
//! following the primary and has reported the end of its WAL, so that a successor can be chosen. In
//! the code, `a` is the primary at the start, and `b` and `c` are its standbys.

use std::fs;

use pgraft_servers::{network, run};

use super::{bootstrap_three, require, require_any_of, require_refusal};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, POSTGRES, RAFT, links_between};
use crate::testbed::at;

/// Whether a server is expected to be fit to become the primary.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fitness {
    Fit,
    Unfit,
}

/// Whether advice names `force` or `abandon`, which can lose commits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Advice {
    Safe,
    Destructive,
}

/// Waits until a server has exactly these kinds of defects, and this fitness.
pub(super) fn wait_for_defects(
    cluster: &mut Cluster<'_>,
    node: u64,
    kinds: &[&str],
    fitness: Fitness,
) -> Result<(), String> {
    let fit = fitness == Fitness::Fit;
    // SIGHUP makes the server check itself now, instead of many seconds later.
    cluster.process(node).signal(libc::SIGHUP);
    cluster.wait_until(&format!("n{node} has the defects {kinds:?}, and fit is {fit}"), |cluster| {
        let own = cluster.status_of(node);
        let mut found = Vec::from_iter(own.health.defects.iter().map(|it| it.kind.as_str()));
        found.sort_unstable();
        // `works` means that it serves clients; these defects do not count against that.
        found == kinds && own.health.fit == fit && own.works()
    })
}

/// Each server gets its own library `numbers` and locale `xx`. With the file `other.so`, its C
/// library reports another version.
fn install_library_and_locale(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let member = cluster.member(node);
    let home = member.home.clone();
    let program = member.bindir.join(POSTGRES);
    member.settings.push(format!("dynamic_library_path=$libdir:{}", home.display()).leak());
    let variables = format!(
        "\nexport LOCPATH='{}'\ntest -e $LOCPATH/other.so && export LD_PRELOAD=$LOCPATH/other.so\n",
        home.display()
    );
    // The harness's `postgres` is a shell script. The variables go after its first line.
    let script = fs::read_to_string(&program).map_err(at(&program))?;
    fs::write(&program, script.replacen('\n', &variables, 1)).map_err(at(&program))?;
    // `$PGDATA` is `home` here. Later commands run in the data directory, and reach it as `..`.
    let copies = "cd $PGDATA && cp -r /usr/lib/locale/C.utf8 xx && \
                  cp $(pg_config --pkglibdir)/autoinc.so numbers.so";
    cluster.testbed.shell(copies, &home).map(drop)
}

/// Starts three servers, with a database `shop` that needs their library and their locale.
fn bootstrap_equal_servers(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.servers().into_iter().try_for_each(|node| install_library_and_locale(cluster, node))?;
    let all @ [a, ..] = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    cluster.sql(a, "CREATE DATABASE shop TEMPLATE template0 ENCODING utf8 LOCALE 'xx'")?;
    cluster.login.connect(&format!("host={} dbname=shop", network::host(a)))?.ask(
        "CREATE FUNCTION autoinc() RETURNS trigger LANGUAGE c AS 'numbers';
         CREATE COLLATION names (locale = 'xx');
         CREATE TABLE users (name text COLLATE names PRIMARY KEY)",
    )?;
    Ok(all)
}

/// One standby gets defects. A switchover to it must be refused. If only it has the last commits in
/// a failover, it must hand over to the other standby without taking commits.
pub(super) fn one_differs(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = bootstrap_equal_servers(cluster)?;
    // Without its locale, the database `shop` cannot be opened.
    cluster.shell(b, "mv ../xx ../yy")?;
    wait_for_defects(cluster, b, &["database"], Fitness::Unfit)?;
    cluster.shell(b, "mv ../yy ../xx")?;
    wait_for_defects(cluster, b, &[], Fitness::Fit)?;
    cluster.stop(b)?;
    // Another version of the C library affects the collation. A missing library counts as a defect
    // of the kind `extension`.
    let source = r#"const char *gnu_get_libc_version(void) { return "2.99"; }"#;
    cluster.shell(
        b,
        &format!("echo '{source}' | cc -shared -fPIC -xc -o ../other.so - && rm ../numbers.so"),
    )?;
    cluster.heal_and_start_all()?;
    wait_for_defects(cluster, b, &["collation", "extension"], Fitness::Unfit)?;
    for said in [
        require_refusal(cluster.pgraft(a, &format!("failover switch n{b}")))?,
        cluster.check_warnings(b)?,
    ] {
        ["has 2.99", "library numbers"].iter().try_for_each(|it| require_any_of(&said, &[it]))?;
    }

    // Only the server with the defects has the last commits.
    cluster.cut_links(links_between(&[a], &[c]), GATE)?;
    cluster.wait_for_commits(5)?;
    let since_us = cluster.kill(&[a]);
    require(
        cluster.wait_for_new_primary(since_us, a)? == c,
        "the server with the defects has taken commits",
    )?;
    require_any_of(&cluster.log_since(b, 0), &[&format!("handing over to n{c}")])?;
    cluster.heal_and_start_all()?;
    // A difference is a defect only while a database depends on it.
    cluster.sql(c, "DROP DATABASE shop")?;
    wait_for_defects(cluster, b, &[], Fitness::Fit)
}

/// Both standbys lack a library, but one must still replace a killed primary. Defects that all
/// servers share must make none unfit.
pub(super) fn all_differ(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = bootstrap_equal_servers(cluster)?;
    for node in [b, c] {
        cluster.shell(node, "rm ../numbers.so")?;
        wait_for_defects(cluster, node, &["extension"], Fitness::Unfit)?;
    }
    let since_us = cluster.kill(&[a]);
    let next = cluster.wait_for_new_primary(since_us, a)?;
    cluster.shell(a, "rm ../numbers.so")?;
    cluster.heal_and_start_all()?;
    // All servers now have two defects: they lack `numbers`, and version 99 of amcheck.
    cluster.sql(next, "UPDATE pg_extension SET extversion = '99' WHERE extname = 'amcheck'")?;
    all.iter()
        .try_for_each(|node| wait_for_defects(cluster, *node, &["extension"; 2], Fitness::Fit))?;
    cluster.make_primary(a)
}

/// Waits until the status names a problem with these words, and checks the kind of its advice.
fn wait_for_advice(
    cluster: &mut Cluster<'_>,
    node: u64,
    words: &str,
    advice: Advice,
) -> Result<(), String> {
    let is_destructive = advice == Advice::Destructive;
    let problem =
        cluster.wait_for(&format!("the problem on n{node} has the words {words:?}"), |it| {
            let status = it.pgraft(node, "failover status").ok()?;
            status
                .lines()
                .find(|it| it.starts_with("problem") && it.contains(words))
                .map(str::to_owned)
        })?;
    require(["force", "abandon"].iter().any(|it| problem.contains(it)) == is_destructive, &problem)
}

/// A standby loses contact through cuts, frozen servers, killed servers and a foreign certificate.
/// Its status may suggest a destructive command only while the others are really down.
pub(super) fn advice(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = bootstrap_three(cluster)?;
    cluster.stop_clients();
    // `c` first loses the primary's replication, and then Raft's messages, too.
    cluster.cut_links(links_between(&[a], &[c]), GATE)?;
    cluster.wait_until("the standby has left", |it| it.has_left_primary(c))?;
    wait_for_advice(cluster, c, &format!("n{b} heard from it"), Advice::Safe)?;
    cluster.cut_links(links_between(&[a, b], &[c]), RAFT)?;
    wait_for_advice(cluster, c, "no majority", Advice::Safe)?;
    cluster.heal_all()?;
    cluster.wait_until_stable()?;

    // The kernel still accepts connections for a frozen server, unlike for a killed one.
    [a, b].into_iter().for_each(|node| _ = cluster.freeze(node));
    wait_for_advice(cluster, c, "its gate listens", Advice::Safe)?;
    cluster.kill(&[a, b]);
    wait_for_advice(cluster, c, "start the missing servers", Advice::Destructive)?;

    // `a` returns with a certificate of another authority: it runs, but `c` cannot talk to it.
    let usual = cluster.members[&a].certificates.clone();
    let other = cluster.folder.join("other");
    run(cluster.testbed.command("pgraft").args(["cert", "init"]).arg(&other))?;
    cluster.issue_certificate(&other, a)?;
    cluster.member(a).certificates = Some(other);
    cluster.start(a)?;
    wait_for_advice(cluster, c, "certificate", Advice::Safe)?;
    cluster.kill(&[a]);
    cluster.member(a).certificates = usual;
    Ok(())
}

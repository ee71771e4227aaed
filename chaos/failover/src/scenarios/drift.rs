//! Servers that differ from each other, and the advice of a server that is shut out.

use std::fs;

use pgraft_servers::{network, run};

use super::{begin_three, refusal, require, require_words};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, GATE, POSTGRES, RAFT, pairs};
use crate::site::at;

/// Waits until a server has exactly these kinds of defects, and this fitness.
pub(super) fn expect(
    cluster: &mut Cluster<'_>,
    node: u64,
    kinds: &[&str],
    fit: bool,
) -> Result<(), String> {
    // Otherwise the next check can be many seconds away.
    cluster.process(node).signal(libc::SIGHUP);
    cluster.until(&format!("n{node} has the defects {kinds:?}, and fit is {fit}"), |cluster| {
        let own = cluster.own(node);
        let mut found = Vec::from_iter(own.defects.iter().map(|it| it.kind.as_str()));
        found.sort_unstable();
        found == kinds && own.fit == fit && own.works()
    })
}

/// Each server gets its own library `numbers` and locale `xx`. With the file `other.so`, its C
/// library reports another version.
fn equip(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let member = cluster.member(node);
    let (home, program) = (member.home.clone(), member.bindir.join(POSTGRES));
    member.settings.push(format!("dynamic_library_path=$libdir:{}", home.display()).leak());
    let variables = format!(
        "\nexport LOCPATH='{}'\ntest -e $LOCPATH/other.so && export LD_PRELOAD=$LOCPATH/other.so\n",
        home.display()
    );
    let script = fs::read_to_string(&program).map_err(at(&program))?;
    fs::write(&program, script.replacen('\n', &variables, 1)).map_err(at(&program))?;
    let copies = "cd $PGDATA && cp -r /usr/lib/locale/C.utf8 xx && \
                  cp $(pg_config --pkglibdir)/autoinc.so numbers.so";
    cluster.site.shell(copies, &home).map(drop)
}

fn begin_equal(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    cluster.servers().into_iter().try_for_each(|node| equip(cluster, node))?;
    let all @ [a, ..] = begin_three(cluster)?;
    cluster.slow_clients_down();
    cluster.sql(a, "CREATE DATABASE shop TEMPLATE template0 ENCODING utf8 LOCALE 'xx'")?;
    cluster.login.connect(&format!("host={} dbname=shop", network::host(a)))?.ask(
        "CREATE FUNCTION autoinc() RETURNS trigger LANGUAGE c AS 'numbers';
         CREATE COLLATION names (locale = 'xx');
         CREATE TABLE users (name text COLLATE names PRIMARY KEY)",
    )?;
    Ok(all)
}

pub(super) fn one_differs(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let [a, b, c] = begin_equal(cluster)?;
    cluster.shell(b, "mv ../xx ../yy")?;
    expect(cluster, b, &["database"], false)?;
    cluster.shell(b, "mv ../yy ../xx")?;
    expect(cluster, b, &[], true)?;
    cluster.stop(b)?;
    let source = r#"const char *gnu_get_libc_version(void) { return "2.99"; }"#;
    cluster.shell(
        b,
        &format!("echo '{source}' | cc -shared -fPIC -xc -o ../other.so - && rm ../numbers.so"),
    )?;
    cluster.recover()?;
    expect(cluster, b, &["collation", "extension"], false)?;
    for said in [refusal(cluster.pgraft(a, &format!("failover switch n{b}")))?, cluster.check(b)?] {
        ["has 2.99", "library numbers"].iter().try_for_each(|it| require_words(&said, &[it]))?;
    }

    // Only the server with the defects has the last commits.
    cluster.cut(pairs(&[a], &[c]), GATE)?;
    cluster.commit(5)?;
    let since_us = cluster.kill(&[a]);
    require(cluster.takeover(since_us, a)? == c, "the server with the defects has taken commits")?;
    require_words(&cluster.log(b, 0), &[&format!("handing over to n{c}")])?;
    cluster.recover()?;
    cluster.sql(c, "DROP DATABASE shop")?;
    expect(cluster, b, &[], true)
}

pub(super) fn all_differ(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = begin_equal(cluster)?;
    for node in [b, c] {
        cluster.shell(node, "rm ../numbers.so")?;
        expect(cluster, node, &["extension"], false)?;
    }
    let since_us = cluster.kill(&[a]);
    let next = cluster.takeover(since_us, a)?;
    cluster.shell(a, "rm ../numbers.so")?;
    cluster.recover()?;
    cluster.sql(next, "UPDATE pg_extension SET extversion = '99' WHERE extname = 'amcheck'")?;
    all.iter().try_for_each(|node| expect(cluster, *node, &["extension"; 2], true))?;
    cluster.lead(a)
}

fn advises(
    cluster: &mut Cluster<'_>,
    node: u64,
    words: &str,
    is_destructive: bool,
) -> Result<(), String> {
    let problem =
        cluster.wait(&format!("the problem on n{node} has the words {words:?}"), |it| {
            let status = it.pgraft(node, "failover status").ok()?;
            status
                .lines()
                .find(|it| it.starts_with("problem") && it.contains(words))
                .map(str::to_owned)
        })?;
    require(["force", "abandon"].iter().any(|it| problem.contains(it)) == is_destructive, &problem)
}

pub(super) fn advice(cluster: &mut Cluster<'_>) -> Result<(), String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let [a, b, c] = begin_three(cluster)?;
    cluster.stop_clients();
    cluster.cut(pairs(&[a], &[c]), GATE)?;
    cluster.until("the standby has left", |it| it.has_left(c))?;
    advises(cluster, c, &format!("n{b} heard from it"), false)?;
    cluster.cut(pairs(&[a, b], &[c]), RAFT)?;
    advises(cluster, c, "no majority", false)?;
    cluster.heal_all()?;
    cluster.settle()?;

    [a, b].into_iter().for_each(|node| _ = cluster.freeze(node));
    advises(cluster, c, "its gate listens", false)?;
    cluster.kill(&[a, b]);
    advises(cluster, c, "start the missing servers", true)?;

    let (usual, other) = (cluster.members[&a].certificates.clone(), cluster.folder.join("other"));
    run(cluster.site.command("pgraft").args(["cert", "init"]).arg(&other))?;
    cluster.issue_certificate(&other, a)?;
    cluster.member(a).certificates = Some(other);
    cluster.start(a)?;
    advises(cluster, c, "certificate", false)?;
    cluster.kill(&[a]);
    cluster.member(a).certificates = usual;
    Ok(())
}

//! The take-over by the far site, and the way back. The clients rest whenever commits are lost on
//! purpose. The table `marks` then shows which commits the cluster has.

use std::process::Command;
use std::thread;
use std::time::Duration;

use pgraft_servers::network::Packets;
use pgraft_servers::run;
use rand::RngExt as _;

use super::super::{refusal, require, require_words};
use super::moves::words;
use super::{EAST, Place, WEST, await_votes, begin, typed};
use crate::cluster::{Cluster, RAFT, pairs};
use crate::timelines::names;

const ASK: &str = "failover take-over";
const TAKE_OVER: &str = "failover take-over --lose-commits";
const MARKS: &str = "SELECT string_agg(mark, ' ' ORDER BY mark) FROM marks";
const TOKEN: &str = "SELECT pgraft_xact_lock('drill')";

/// The text of a mark in the WAL. The start of a page can divide only one of its two copies.
fn trace(mark: &str) -> String {
    format!("the mark {mark} was here")
}

fn mark(cluster: &mut Cluster<'_>, primary: u64, mark: &str) -> Result<(), String> {
    cluster.event(&format!("mark {mark} on n{primary}"));
    let insert = format!("INSERT INTO marks VALUES ('{mark}', '{}')", trace(mark).repeat(2));
    cluster.sql(primary, &insert).map(drop)
}

fn token(cluster: &Cluster<'_>, node: u64) -> Result<u64, String> {
    cluster.sql(node, TOKEN).and_then(|it| it.parse().map_err(|_| it))
}

/// Stops the clients, and writes a mark, a key and a setting. Waits until all servers have them,
/// and returns the primary.
fn write_everywhere(cluster: &mut Cluster<'_>, name: &str, marks: &str) -> Result<u64, String> {
    cluster.stop_clients();
    let primary = cluster.settle()?;
    cluster.sql(primary, "CREATE TABLE IF NOT EXISTS marks (mark text, trace text)")?;
    cluster.pgraft(primary, &format!("config set drill.mark={name}"))?;
    cluster.pgraft(primary, &format!("kv put drill {name}"))?;
    mark(cluster, primary, name)?;
    all_have(cluster, &cluster.servers(), name, marks).map(|()| primary)
}

fn all_have(cluster: &mut Cluster<'_>, on: &[u64], name: &str, marks: &str) -> Result<(), String> {
    let sql = format!("SELECT pgraft_kv_get('drill'), current_setting('drill.mark'), ({MARKS})");
    on.iter()
        .try_for_each(|node| cluster.wait_for_sql(*node, &sql, &format!("{name}|{name}|{marks}")))
}

/// Waits until no server of the site hears a primary, and the command tells the loss.
fn await_silence(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.until("the command tells what is lost", |it| {
        it.pgraft(node, ASK).is_err_and(|said| said.contains("--lose-commits"))
    })
}

/// Waits until a site works alone, and gives it the clients. Returns its primary.
fn works_alone(cluster: &mut Cluster<'_>, site: Place) -> Result<u64, String> {
    site.expect_voters(cluster);
    let primary = cluster.settle_among(&site.servers)?;
    await_votes(cluster, primary, &site.servers)?;
    cluster.start_clients(&site.servers);
    cluster.slow_clients_down();
    cluster.commit(10).map(|()| primary)
}

/// Whether a server refuses clients, writes of keys and current reads of keys.
fn is_closed(cluster: &Cluster<'_>, node: u64) -> bool {
    let refuses = |words| cluster.pgraft(node, &format!("--timeout 1000 kv {words}")).is_err();
    cluster.sql(node, "SELECT 1").is_err() && refuses("put drill stale") && refuses("get drill")
}

/// Waits until these servers know of the take-over, and fails if one opens afterwards.
fn stay_closed(cluster: &mut Cluster<'_>, nodes: &[u64]) -> Result<(), String> {
    let knows = |it: &Cluster<'_>| nodes.iter().all(|node| it.own(*node).note.contains("rejoin"));
    cluster.until(&format!("{nodes:?} know of the take-over"), knows)?;
    let are_closed = |it: &Cluster<'_>| nodes.iter().all(|node| is_closed(it, *node));
    cluster.until(&format!("{nodes:?} are closed"), are_closed)?;
    cluster.during(cluster.takeover_time(), &format!("{nodes:?} stay closed"), are_closed)
}

/// Fails unless a server has saved the WAL of this mark.
fn has_saved(cluster: &Cluster<'_>, node: u64, mark: &str) -> Result<(), String> {
    let folder = cluster.members[&node].data_dir.join("run");
    let saved = names(&folder).into_iter().filter(|name| name.starts_with("lost-wal-"));
    let saved = Vec::from_iter(saved.map(|name| folder.join(name)));
    require(!saved.is_empty(), &format!("n{node} has saved no WAL"))?;
    let found = run(Command::new("grep").args(["-rq", &trace(mark)]).args(&saved));
    require(found.is_ok(), &format!("the mark {mark} is not in {saved:?}"))
}

/// The home site runs on behind a cut line.
pub(crate) fn cut_line(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !begin(cluster, false)? {
        return Ok(());
    }
    let a = write_everywhere(cluster, "a", "a")?;
    require_words(&refusal(typed(cluster, 4, TAKE_OVER))?, &["primary"])?;
    // Only n6 still hears the primary, and gets the mark b.
    cluster.cut(pairs(&EAST.servers, &[4, 5]), Packets::All)?;
    mark(cluster, a, "b")?;
    cluster.wait_for_sql(6, MARKS, "a b")?;
    refusal(cluster.wait("n6 prevents a take-over", |it| {
        Some(it.pgraft(4, TAKE_OVER))
            .filter(|it| it.as_ref().err().is_none_or(|it| it.contains("n6")))
    })?)?;
    cluster.cut_line()?;
    mark(cluster, a, "lost")?;
    await_silence(cluster, 4)?;
    require_words(&refusal(typed(cluster, 4, ASK))?, &["n6"])?;
    require(cluster.login.primary_of(&WEST.servers).is_err(), "the far site has a primary")?;
    typed(cluster, 4, TAKE_OVER)?;
    require(works_alone(cluster, WEST)? == 6, "the furthest server is not the primary")?;
    all_have(cluster, &WEST.servers, "a", "a b")?;
    let epoch = cluster.view(6).epoch;
    let _may_be_refused = typed(cluster, 5, TAKE_OVER);
    require(works_alone(cluster, WEST)? == 6 && cluster.view(6).epoch == epoch, "it ran twice")?;

    // The old site begins a timeline, too, and gives out tokens.
    let b = cluster.others(a)[0];
    cluster.pgraft(a, &format!("failover switch n{b}"))?;
    mark(cluster, b, "late")?;
    require(cluster.timeline(b)? < cluster.timeline(6)?, "the timelines can collide")?;
    let old_token = token(cluster, b)?;
    require(token(cluster, 6)? > old_token, "the old site has a later fencing token")?;
    cluster.wait_for_sql(a, MARKS, "a b late lost")?;

    cluster.heal_all()?;
    stay_closed(cluster, &EAST.servers)?;
    let _is_shown = typed(cluster, b, "failover status");
    cluster.cut_line()?;
    cluster.kill(&EAST.servers);
    cluster.start_all()?;
    stay_closed(cluster, &EAST.servers)?;
    cluster.heal_all()?;
    cluster.start_clients(&cluster.servers());
    cluster.slow_clients_down();
    typed(cluster, 4, "failover rejoin --site east")?;
    WEST.await_home(cluster)?;
    let _may_be_refused = typed(cluster, 4, "failover rejoin --site east");
    ["lost", "late"].into_iter().try_for_each(|mark| has_saved(cluster, b, mark))?;
    has_saved(cluster, a, "lost")?;
    typed(cluster, 4, &words(EAST))?;
    let primary = EAST.await_home(cluster)?;
    typed(cluster, 1, "failover status")?;
    require(token(cluster, primary)? > old_token, "a fencing token has gone back")?;
    all_have(cluster, &cluster.servers(), "a", "a b")
}

/// Each site loses power in turn, and the other one takes over.
pub(crate) fn power_cuts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !begin(cluster, false)? {
        return Ok(());
    }
    cluster.slow_clients_down();
    let a = cluster.settle()?;
    stays_without_primary(cluster, &[a, cluster.others(a)[0]])?;
    EAST.await_home(cluster)?;
    for (site, name, marks) in [(WEST, "a", "a"), (EAST, "b", "a b")] {
        let (old, on) = (site.other(), site.servers[cluster.rng.random_range(0..3)]);
        cluster.commit(20)?;
        let primary = write_everywhere(cluster, name, marks)?;
        let old_token = token(cluster, primary)?;
        cluster.cut_line()?;
        mark(cluster, primary, &format!("after {name}"))?;
        stays_without_primary(cluster, &old.servers)?;
        await_silence(cluster, on)?;
        take_over_with_power_cut(cluster, site, on)?;
        let new = works_alone(cluster, site)?;
        all_have(cluster, &site.servers, name, marks)?;
        require(token(cluster, new)? > old_token, "a fencing token has gone back")?;

        // One old server learns of the take-over. The others can learn only from this one.
        cluster.heal_all()?;
        cluster.start(primary)?;
        stay_closed(cluster, &[primary])?;
        cluster.cut_line()?;
        cluster.start_all()?;
        stay_closed(cluster, &old.servers)?;
        cluster.heal_all()?;
        let names = old.servers.map(|node| format!("n{node}")).join(" ");
        cluster.event(&format!("rejoin {names}"));
        cluster.pgraft(on, &format!("failover rejoin {names}"))?;
        site.await_home(cluster)?;
        has_saved(cluster, primary, &format!("after {name}"))?;
        all_have(cluster, &cluster.servers(), name, marks)?;
    }
    Ok(())
}

/// The server that founds the new cluster of nodes is lost when the others have heard of it.
pub(crate) fn lost_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !begin(cluster, false)? {
        return Ok(());
    }
    write_everywhere(cluster, "a", "a")?;
    cluster.kill(&EAST.servers);
    await_silence(cluster, 4)?;
    cluster.cut([pairs(&[4], &[5, 6]), pairs(&[5], &[6])].concat(), RAFT)?;
    let command = cluster.begin_pgraft(4, TAKE_OVER)?;
    let (others, founder) = cluster.wait("two servers join", |it| {
        let joins = |node: &u64| it.own(*node).note.contains("joins its cluster");
        Some(WEST.servers.into_iter().partition::<Vec<_>, _>(joins)).filter(|it| it.0.len() == 2)
    })?;
    cluster.kill(&founder);
    drop(command);
    cluster.heal_all()?;
    cluster.status_says(others[0], &format!("waits for n{}", founder[0]))?;
    cluster.until("another take-over succeeds", |it| it.pgraft(others[0], TAKE_OVER).is_ok())?;
    all_have(cluster, &others, "a", "a")?;
    cluster.start_all()?;
    typed(cluster, others[0], "failover rejoin --site east")?;
    WEST.await_home(cluster).map(drop)
}

/// No far server may take over by itself.
fn stays_without_primary(cluster: &mut Cluster<'_>, killed: &[u64]) -> Result<(), String> {
    cluster.kill(killed);
    let has_no_primary = |it: &Cluster<'_>| it.login.primary_of(&it.servers()).is_err();
    cluster.during(cluster.takeover_time(), "no server takes over", has_no_primary)
}

/// A take-over that was cut short must go on by itself, or with the same command.
fn take_over_with_power_cut(cluster: &mut Cluster<'_>, site: Place, on: u64) -> Result<(), String> {
    let after = Duration::from_millis(1 << cluster.rng.random_range(4..=11));
    let command = cluster.begin_pgraft(on, TAKE_OVER)?;
    cluster.until("a server has stored the take-over", |it| {
        site.servers.iter().any(|node| it.members[node].data_dir.join("run/take-over").exists())
    })?;
    thread::sleep(after);
    cluster.kill(&site.servers);
    drop(command);
    site.servers.into_iter().try_for_each(|node| cluster.start(node))?;
    let mut said = String::new();
    let done = cluster.wait("the take-over is complete", |it| {
        let mut is_repeated = || it.pgraft(on, TAKE_OVER).map_err(|why| said = why).is_ok();
        let is_open = it.login.primary_of(&site.servers).is_ok();
        (is_open || is_repeated()).then_some(if is_open { "by itself" } else { "on command" })
    });
    let how = done.map_err(|why| format!("{why}\n{said}"))?;
    cluster.note(format!("a take-over that lost power after {after:?} continued {how}"));
    Ok(())
}

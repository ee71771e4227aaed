//! Scenarios in which the far site takes over, and the old site rejoins later. n1 to n3 are in the
//! east, with the first primary, and n4 to n6 are in the west. The clients are stopped whenever
//! commits are lost on purpose.
//!
//! In a *take-over*, the operator lets the survivors continue without a lost majority or site,
//! which can lose commits. The *line* is the network link between the *home* site, which has the
//! primary, and the *far* site. A *mark* is a row of the table `marks`; the marks show which
//! commits a database has.
//!
//! A server of the old site that learns of the take-over *closes*: it refuses all clients until
//! `failover rejoin` admits it to the new cluster. *Keys* are those of pgraft's key-value store.
//! Raft replicates them and the cluster's settings, whereas marks travel in the WAL.

use std::process::Command;
use std::thread;
use std::time::Duration;

use pgraft_servers::network::Packets;
use pgraft_servers::run;
use rand::RngExt as _;

use super::super::{require, require_any_of, require_refusal};
use super::moves::move_command;
use super::{EAST, Segments, Site, WEST, await_votes, bootstrap_sites, run_and_print};
use crate::cluster::{Cluster, RAFT, links_between};
use crate::timelines::file_names;

/// Without `--lose-commits`, the command only tells what would be lost.
const TAKE_OVER_PREVIEW: &str = "failover take-over";
const TAKE_OVER: &str = "failover take-over --lose-commits";
const MARKS: &str = "SELECT string_agg(mark, ' ' ORDER BY mark) FROM marks";
const TOKEN: &str = "SELECT pgraft_xact_lock('drill')";

/// The text by which a mark is found in the WAL. `commit_mark` writes it twice, because a page
/// header can split one occurrence.
fn text_in_wal(mark: &str) -> String {
    format!("the mark {mark} was here")
}

fn commit_mark(cluster: &mut Cluster<'_>, primary: u64, mark: &str) -> Result<(), String> {
    cluster.record_event(&format!("mark {mark} on n{primary}"));
    let insert = format!("INSERT INTO marks VALUES ('{mark}', '{}')", text_in_wal(mark).repeat(2));
    cluster.sql(primary, &insert).map(drop)
}

/// Takes a cluster-wide lock, and returns its fencing token, which must only ever grow.
fn fencing_token(cluster: &Cluster<'_>, node: u64) -> Result<u64, String> {
    cluster.sql(node, TOKEN).and_then(|it| it.parse().map_err(|_| it))
}

/// Stops the clients, and writes `name` as a new mark, as the value of a key, and as that of a
/// setting. Waits until all servers have the three, and returns the primary. `marks` lists all
/// marks that are expected then, for example "a b" when "b" is written after "a".
fn write_everywhere(cluster: &mut Cluster<'_>, name: &str, marks: &str) -> Result<u64, String> {
    cluster.stop_clients();
    let primary = cluster.wait_until_stable()?;
    cluster.sql(primary, "CREATE TABLE IF NOT EXISTS marks (mark text, trace text)")?;
    cluster.pgraft(primary, &format!("config set drill.mark={name}"))?;
    cluster.pgraft(primary, &format!("kv put drill {name}"))?;
    commit_mark(cluster, primary, name)?;
    wait_for_data(cluster, &cluster.servers(), name, marks).map(|()| primary)
}

/// Waits until the key and the setting have the value `name` on these servers, and they have these
/// marks.
fn wait_for_data(
    cluster: &mut Cluster<'_>,
    on: &[u64],
    name: &str,
    marks: &str,
) -> Result<(), String> {
    let sql = format!("SELECT pgraft_kv_get('drill'), current_setting('drill.mark'), ({MARKS})");
    on.iter()
        .try_for_each(|node| cluster.wait_for_sql(*node, &sql, &format!("{name}|{name}|{marks}")))
}

/// Waits until a take-over on `node` is possible, because no server of its site hears a primary.
/// The preview shows this by asking for `--lose-commits`.
fn await_silence(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    cluster.wait_until("the command tells what is lost", |it| {
        it.pgraft(node, TAKE_OVER_PREVIEW).is_err_and(|said| said.contains("--lose-commits"))
    })
}

/// Waits until a site works alone, and gives it the clients. Returns its primary.
fn wait_until_site_works(cluster: &mut Cluster<'_>, site: Site) -> Result<u64, String> {
    site.expect_voters(cluster);
    let primary = cluster.wait_until_stable_among(&site.servers)?;
    await_votes(cluster, primary, &site.servers)?;
    cluster.start_clients(&site.servers);
    cluster.slow_clients_down();
    cluster.wait_for_commits(10).map(|()| primary)
}

/// Whether a server refuses clients, writes of keys and current reads of keys.
fn is_closed(cluster: &Cluster<'_>, node: u64) -> bool {
    let refuses = |words| cluster.pgraft(node, &format!("--timeout 1000 kv {words}")).is_err();
    cluster.sql(node, "SELECT 1").is_err() && refuses("put drill stale") && refuses("get drill")
}

/// Waits until these servers know of the take-over, and fails if one opens afterwards.
fn require_closed(cluster: &mut Cluster<'_>, nodes: &[u64]) -> Result<(), String> {
    // The note in the status of such a server advises `failover rejoin`.
    let knows =
        |it: &Cluster<'_>| nodes.iter().all(|node| it.status_of(*node).note.contains("rejoin"));
    cluster.wait_until(&format!("{nodes:?} know of the take-over"), knows)?;
    let are_closed = |it: &Cluster<'_>| nodes.iter().all(|node| is_closed(it, *node));
    cluster.wait_until(&format!("{nodes:?} are closed"), are_closed)?;
    cluster.require_for_seconds(
        cluster.failover_wait_seconds(),
        &format!("{nodes:?} stay closed"),
        are_closed,
    )
}

/// Fails unless a server has saved the WAL of this mark.
fn require_saved_wal(cluster: &Cluster<'_>, node: u64, mark: &str) -> Result<(), String> {
    let folder = cluster.members[&node].data_dir.join("run");
    let saved = file_names(&folder).into_iter().filter(|name| name.starts_with("lost-wal-"));
    let saved = Vec::from_iter(saved.map(|name| folder.join(name)));
    require(!saved.is_empty(), &format!("n{node} has saved no WAL"))?;
    let found = run(Command::new("grep").args(["-rq", &text_in_wal(mark)]).args(&saved));
    require(found.is_ok(), &format!("the mark {mark} is not in {saved:?}"))
}

/// The home site runs on behind a cut line. The take-over must be refused while a far server hears
/// the primary, and then choose the server with the most WAL. The old site must close when it
/// learns of it, and save its lost commits when it rejoins.
pub(crate) fn cut_line(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !bootstrap_sites(cluster, Segments::Small)? {
        return Ok(());
    }
    // The marks "a" and "b" will reach the west and survive; "lost" and "late" will not. The
    // variables `a` and `b` are servers: the east's first primary, and its successor there.
    let a = write_everywhere(cluster, "a", "a")?;
    require_any_of(&require_refusal(run_and_print(cluster, 4, TAKE_OVER))?, &["primary"])?;
    // Only n6 still hears the primary, and gets the mark b.
    cluster.cut_links(links_between(&EAST.servers, &[4, 5]), Packets::All)?;
    commit_mark(cluster, a, "b")?;
    cluster.wait_for_sql(6, MARKS, "a b")?;
    // The take-over must be refused because n6 hears the primary. The command is repeated while its
    // refusal does not name n6. A success fails the scenario.
    let outcome =
        cluster.wait_for("n6 prevents a take-over", |it| match it.pgraft(4, TAKE_OVER) {
            Err(why) if !why.contains("n6") => None,
            outcome => Some(outcome),
        })?;
    require_refusal(outcome)?;
    cluster.cut_between_sites()?;
    commit_mark(cluster, a, "lost")?;
    await_silence(cluster, 4)?;
    // The preview must name n6, which has the most WAL, and must not promote it.
    require_any_of(&require_refusal(run_and_print(cluster, 4, TAKE_OVER_PREVIEW))?, &["n6"])?;
    require(
        cluster.login.connect_to_primary(&WEST.servers).is_err(),
        "the far site has a primary",
    )?;
    run_and_print(cluster, 4, TAKE_OVER)?;
    require(wait_until_site_works(cluster, WEST)? == 6, "the furthest server is not the primary")?;
    wait_for_data(cluster, &WEST.servers, "a", "a b")?;
    // Repeating the command must change nothing. The epoch grows with each appointment of a
    // primary.
    let epoch = cluster.overview_on(6).epoch;
    let _may_be_refused = run_and_print(cluster, 5, TAKE_OVER);
    require(
        wait_until_site_works(cluster, WEST)? == 6 && cluster.overview_on(6).epoch == epoch,
        "it ran twice",
    )?;

    // The old site does not know of the take-over yet. A switchover there begins a new timeline,
    // and a lock gets a new fencing token. The take-over must have skipped so many numbers that the
    // west's timeline and tokens are still higher.
    let b = cluster.other_servers(a)[0];
    cluster.pgraft(a, &format!("failover switch n{b}"))?;
    commit_mark(cluster, b, "late")?;
    require(cluster.timeline(b)? < cluster.timeline(6)?, "the timelines can collide")?;
    let old_token = fencing_token(cluster, b)?;
    require(fencing_token(cluster, 6)? > old_token, "the old site has a later fencing token")?;
    cluster.wait_for_sql(a, MARKS, "a b late lost")?;

    // The old site learns of the take-over. It stays closed, also after a restart behind a cut
    // line.
    cluster.heal_all()?;
    require_closed(cluster, &EAST.servers)?;
    let _is_shown = run_and_print(cluster, b, "failover status");
    cluster.cut_between_sites()?;
    cluster.kill(&EAST.servers);
    cluster.start_all()?;
    require_closed(cluster, &EAST.servers)?;
    cluster.heal_all()?;
    cluster.start_clients(&cluster.servers());
    cluster.slow_clients_down();
    // The old site rejoins, and the primary moves back to it.
    run_and_print(cluster, 4, "failover rejoin --site east")?;
    WEST.wait_until_home(cluster)?;
    let _may_be_refused = run_and_print(cluster, 4, "failover rejoin --site east");
    ["lost", "late"].into_iter().try_for_each(|mark| require_saved_wal(cluster, b, mark))?;
    require_saved_wal(cluster, a, "lost")?;
    run_and_print(cluster, 4, &move_command(EAST))?;
    let primary = EAST.wait_until_home(cluster)?;
    run_and_print(cluster, 1, "failover status")?;
    require(fencing_token(cluster, primary)? > old_token, "a fencing token has gone back")?;
    wait_for_data(cluster, &cluster.servers(), "a", "a b")
}

/// Each site loses power in turn, and the other one takes over. Each take-over is itself
/// interrupted by a power cut, and must keep all data that had reached its site.
pub(crate) fn power_cuts(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !bootstrap_sites(cluster, Segments::Small)? {
        return Ok(());
    }
    cluster.slow_clients_down();
    let a = cluster.wait_until_stable()?;
    // First only two servers of the east fail, and return without a take-over.
    kill_and_require_no_primary(cluster, &[a, cluster.other_servers(a)[0]])?;
    EAST.wait_until_home(cluster)?;
    for (site, name, marks) in [(WEST, "a", "a"), (EAST, "b", "a b")] {
        let old = site.other();
        let on = site.servers[cluster.rng.random_range(0..3)];
        cluster.wait_for_commits(20)?;
        let primary = write_everywhere(cluster, name, marks)?;
        let old_token = fencing_token(cluster, primary)?;
        cluster.cut_between_sites()?;
        commit_mark(cluster, primary, &format!("after {name}"))?;
        kill_and_require_no_primary(cluster, &old.servers)?;
        await_silence(cluster, on)?;
        take_over_with_power_cut(cluster, site, on)?;
        let new = wait_until_site_works(cluster, site)?;
        wait_for_data(cluster, &site.servers, name, marks)?;
        require(fencing_token(cluster, new)? > old_token, "a fencing token has gone back")?;

        // One old server learns of the take-over. The others can learn only from this one.
        cluster.heal_all()?;
        cluster.start(primary)?;
        require_closed(cluster, &[primary])?;
        cluster.cut_between_sites()?;
        cluster.start_all()?;
        require_closed(cluster, &old.servers)?;
        cluster.heal_all()?;
        let names = old.servers.map(|node| format!("n{node}")).join(" ");
        cluster.record_event(&format!("rejoin {names}"));
        cluster.pgraft(on, &format!("failover rejoin {names}"))?;
        site.wait_until_home(cluster)?;
        require_saved_wal(cluster, primary, &format!("after {name}"))?;
        wait_for_data(cluster, &cluster.servers(), name, marks)?;
    }
    Ok(())
}

/// A take-over bootstraps a new Raft cluster on one server, the founder. That server is killed
/// while the other two of its site join. A second take-over must succeed without it.
pub(crate) fn lost_founder(cluster: &mut Cluster<'_>) -> Result<(), String> {
    if !bootstrap_sites(cluster, Segments::Small)? {
        return Ok(());
    }
    write_everywhere(cluster, "a", "a")?;
    cluster.kill(&EAST.servers);
    await_silence(cluster, 4)?;
    // Without Raft's packets, the two cannot finish joining.
    cluster.cut_links([links_between(&[4], &[5, 6]), links_between(&[5], &[6])].concat(), RAFT)?;
    let command = cluster.spawn_pgraft(4, TAKE_OVER)?;
    let (others, founder) = cluster.wait_for("two servers join", |it| {
        let joins = |node: &u64| it.status_of(*node).note.contains("joins its cluster");
        let (joining, rest) = WEST.servers.into_iter().partition::<Vec<_>, _>(joins);
        (joining.len() == 2).then_some((joining, rest))
    })?;
    cluster.kill(&founder);
    drop(command);
    cluster.heal_all()?;
    cluster.wait_for_status_text(others[0], &format!("waits for n{}", founder[0]))?;
    cluster
        .wait_until("another take-over succeeds", |it| it.pgraft(others[0], TAKE_OVER).is_ok())?;
    wait_for_data(cluster, &others, "a", "a")?;
    cluster.start_all()?;
    run_and_print(cluster, others[0], "failover rejoin --site east")?;
    WEST.wait_until_home(cluster).map(drop)
}

/// Kills a majority of the home site. No far server may take over by itself.
fn kill_and_require_no_primary(cluster: &mut Cluster<'_>, killed: &[u64]) -> Result<(), String> {
    cluster.kill(killed);
    let has_no_primary = |it: &Cluster<'_>| it.login.connect_to_primary(&it.servers()).is_err();
    cluster.require_for_seconds(
        cluster.failover_wait_seconds(),
        "no server takes over",
        has_no_primary,
    )
}

/// A take-over that was cut short must go on by itself, or with the same command.
fn take_over_with_power_cut(cluster: &mut Cluster<'_>, site: Site, on: u64) -> Result<(), String> {
    // The delay is a power of two from 16 ms to 2 s, to hit both early and late steps.
    let after = Duration::from_millis(1 << cluster.rng.random_range(4..=11));
    let command = cluster.spawn_pgraft(on, TAKE_OVER)?;
    cluster.wait_until("a server has stored the take-over", |it| {
        site.servers.iter().any(|node| it.members[node].data_dir.join("run/take-over").exists())
    })?;
    thread::sleep(after);
    cluster.kill(&site.servers);
    drop(command);
    site.servers.into_iter().try_for_each(|node| cluster.start(node))?;
    let mut said = String::new();
    let done = cluster.wait_for("the take-over is complete", |it| {
        if it.login.connect_to_primary(&site.servers).is_ok() {
            return Some("by itself");
        }
        match it.pgraft(on, TAKE_OVER) {
            Ok(_) => Some("on command"),
            Err(why) => {
                said = why;
                None
            }
        }
    });
    let how = done.map_err(|why| format!("{why}\n{said}"))?;
    cluster.add_to_report(format!("a take-over that lost power after {after:?} continued {how}"));
    Ok(())
}

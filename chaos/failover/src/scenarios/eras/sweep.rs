//! Injects faults into each step of a point-in-time restore, of a major upgrade and of their undo.
//! In one round the step fails; in another it hangs, and the power is then cut. All servers must
//! end up with the same database, and the undo must bring all commits back.
//!
//! A *fault point* is a named I/O step of `pgraft run` at which a development build can inject a
//! fault. A *pass* is one execution of that step, and a fault *strikes* when it is really injected.
//! A *mark* is a letter in the table `marks`; the marks show which commits a database has.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, thread};

use pgraft_run_types::control::{self, Request, Response};
use pgraft_run_types::eras::EraRequest::Progress;
use pgraft_servers::{PATIENCE, poll};
use rand::RngExt as _;

use super::super::backups::BackupTool;
use super::super::{primary_and_standbys, require};
use super::{
    Layout, MARKS, back_up, bootstrap_with_archive, commit_mark, require_gapless_archive,
    require_marks_on_all, sql_on_primary, upgrade, wait_for_cleanup,
};
use crate::cluster::{Cluster, is_read};

/// A lasting failure repeats this often after its first strike. That is enough to make a server
/// give up a new database, which it does after five failures.
const FAILURES: usize = 6;
/// The beginnings of the names of these operations' fault points. The scenario `all-steps` covers
/// the other points.
const WORK: [&str; 7] = [
    "the check for another database",
    "the restore",
    "the upgrade",
    "the work on the stopped database",
    "the move of the former database",
    "the move of a database into pgdata",
    "the removal of a former database",
];

/// The server whose step hangs, and those that then lose power.
type PowerCut = Option<(u64, Vec<u64>)>;

/// Lists the fault points in rounds without a fault, and then runs a round for each point and
/// fault.
pub(crate) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = upgrade::upgrade_command_or_skip(cluster) else { return Ok(()) };
    cluster.members.values_mut().for_each(|it| it.has_fault_points = true);
    let tool = BackupTool::plain(cluster);
    bootstrap_with_archive(cluster, &tool, Layout::PlainFolders)?;
    if !cluster.has_fault_points_or_skip() || !cluster.can_cut_power_or_skip() {
        return Ok(());
    }
    // `pg_upgrade` refuses the prepared transactions that the clients have left.
    for name in sql_on_primary(cluster, "SELECT gid FROM pg_prepared_xacts")?.lines() {
        sql_on_primary(cluster, &format!("COMMIT PREPARED '{name}'"))?;
    }
    // For each point, count its passes by operation (`None` is the restore) and by role (0 is the
    // primary, and 1 a standby).
    let mut points = BTreeMap::<String, BTreeMap<_, usize>>::new();
    for operation in [None, Some(&*upgrade)] {
        let servers =
            cluster.wait_until_stable().map(|primary| primary_and_standbys(cluster, primary))?;
        // A server appends the name of each point that it passes to its file `passed`.
        let lists = [0, 1].map(|role| cluster.points_file(servers[role], "passed"));
        lists.iter().for_each(|file| drop(fs::remove_file(file)));
        round(cluster, operation, None)?;
        for (role, text) in lists.iter().flat_map(fs::read_to_string).enumerate() {
            for point in text.lines().filter(|it| WORK.iter().any(|work| it.starts_with(work))) {
                *points
                    .entry(point.to_owned())
                    .or_default()
                    .entry((operation, role))
                    .or_default() += 1;
            }
        }
    }
    for work in WORK {
        let is_known = points.keys().any(|it| it.starts_with(work));
        require(is_known, &format!("no server lists a step of \"{work}\"; has it a new name?"))?;
    }
    let known = points.len();
    let mut struck = 0;
    // The simulation covers the reads that fail during the check for another database.
    points.retain(|point, _| {
        cluster.testbed.options.selects(point) && !(point.starts_with(WORK[0]) && is_read(point))
    });
    println!("   {} of {known} points", points.len());
    // Each point gets one round with a failure and, unless it only reads, one with a power cut.
    let cases = points.iter().flat_map(|it| [(it, true), (it, false)]);
    for ((point, ways), cuts_power) in
        cases.filter(|((point, _), cuts_power)| !(*cuts_power && is_read(point)))
    {
        // Choose an operation and a role that pass the point, and then one of their passes.
        let way = ways.iter().nth(cluster.rng.random_range(0..ways.len()));
        let (&(operation, role), passes) = way.ok_or("no server passes the point")?;
        let node = cluster
            .wait_until_stable()
            .map(|primary| primary_and_standbys(cluster, primary)[role])?;
        let pass = cluster.rng.random_range(1..=*passes);
        // A hard failure repeats at the following passes, and a hard power cut hits all servers.
        let is_hard = cluster.rng.random();
        let last = if is_hard && !cuts_power { pass + FAILURES } else { pass };
        cluster.inject_fault(node, point, if cuts_power { "hang" } else { "fail" }, pass..=last)?;
        let cut = cuts_power.then(|| (node, if is_hard { cluster.servers() } else { vec![node] }));
        let case =
            format!("{}, pass {pass} of \"{point}\", cut {cut:?}", operation.unwrap_or("restore"));
        let is_done = round(cluster, operation, cut).map_err(|why| format!("{case}: {why}"))?;
        println!("   {case}: {} strikes; carried out: {is_done}", cluster.fault_hits(node));
        struck += cluster.fault_hits(node).min(1);
        cluster.remove_fault(node);
        // `fault_hits` counts the hits in this file, and the next round must begin with none.
        let _absent = fs::remove_file(cluster.points_file(node, "struck"));
    }
    cluster.add_to_report(format!("{} of {known} points, {struck} faults", points.len()));
    require_gapless_archive(cluster)?;
    // A round need not reach the chosen pass again, so not every fault has to hit.
    require(2 * struck > points.len(), "too many points were not reached")
}

/// Upgrades or restores, and undoes it. Returns whether the cluster had the new database.
/// `upgrade` is the upgrade's command, or `None` for a restore.
fn round(
    cluster: &mut Cluster<'_>,
    upgrade: Option<&str>,
    mut cut: PowerCut,
) -> Result<bool, String> {
    sql_on_primary(cluster, "DELETE FROM marks")?;
    // Unlike the function that it wraps, this lets a command fail only after a fault has struck.
    let mut run_to_end = |cluster: &mut Cluster<'_>, words: &str| {
        let has_succeeded = run_to_end(cluster, words, &mut cut)?;
        let has_fault = (1..=3).any(|node| cluster.fault_hits(node) > 0);
        require(has_succeeded || has_fault, &format!("{words} fails without a fault"))?;
        Ok::<_, String>(has_succeeded)
    };
    // The restore's target lies between the marks a and b, so a restored database has only a.
    let has_new_database = |it: &mut Cluster<'_>| {
        Ok::<_, String>(upgrade::is_upgraded(it)? || sql_on_primary(it, MARKS)? == "a")
    };
    cluster.testbed.shell("rm -rf $PGDATA/backups*", &cluster.folder)?;
    let from = back_up(cluster, "last", "-Fp")?;
    let time = commit_mark(cluster, "a")?;
    commit_mark(cluster, "b")?;
    let restore = format!("restore --to {time} {from} --on n{}", cluster.wait_until_stable()?);
    let mut has_succeeded = run_to_end(cluster, upgrade.unwrap_or(&restore))?;
    if upgrade.is_none() {
        // `--to` has only prepared the restored database. This makes it the cluster's.
        has_succeeded = run_to_end(cluster, "restore --accept")?;
        if !has_succeeded {
            run_to_end(cluster, "restore --cancel")?;
        }
    }
    let is_done = has_new_database(cluster)?;
    // A failed command may still have been carried out, but a successful one must have been.
    require(is_done || !has_succeeded, "the command has reported a success in vain")?;
    require_marks_on_all(cluster, if is_done && upgrade.is_none() { "a" } else { "ab" })?;
    let command = upgrade.map_or("restore", |_| "upgrade");
    // Undo, and then delete the other database with `--finish`. Up to `FAILURES + 1` commands can
    // meet the fault, the first undo can be refused, and one undo and one finish must succeed.
    for attempt in 0..=FAILURES + 3 {
        if has_new_database(cluster)? {
            let loss = if attempt > 0 { " --lose-commits" } else { "" };
            run_to_end(cluster, &format!("{command} --undo{loss}"))?;
        } else if run_to_end(cluster, &format!("{command} --finish"))? {
            break;
        }
    }
    require_marks_on_all(cluster, "ab").and_then(|()| wait_for_cleanup(cluster)).map(|()| is_done)
}

/// Runs a command on n3, and waits until all servers work and no restore or upgrade is running.
/// Returns whether the command has succeeded. Cuts the power once, as soon as the injected hang has
/// begun, and then clears `cut`.
fn run_to_end(cluster: &mut Cluster<'_>, words: &str, cut: &mut PowerCut) -> Result<bool, String> {
    let mut command = cluster.spawn_pgraft(3, &format!("failover {words}"))?;
    let ended = poll(5 * PATIENCE, || {
        thread::sleep(Duration::from_millis(200));
        let is_hanging = cut.as_ref().is_some_and(|(node, _)| cluster.fault_hits(*node) > 0);
        if is_hanging {
            let (node, losing_power) = cut.take()?;
            cluster.kill(&losing_power);
            cluster.remove_fault(node);
        }
        // A fault may end a server. `has_just_ended` makes the harness forget such a process, so
        // that `start_all` starts it again.
        (1..=3).for_each(|node| _ = cluster.has_just_ended(node));
        let have_started = cluster.start_all().is_ok();
        let status = command.status()?;
        if !have_started || !(1..=3).all(|node| cluster.status_of(node).works()) {
            return None;
        }
        // The servers can continue an operation after its command has ended.
        let now = control::ask(&cluster.members[&3].data_dir, &Request::Era(Progress), PATIENCE);
        matches!(now, Ok(Response::Data(it)) if it["is_running"] == false)
            .then_some(status.success())
    });
    ended.ok_or_else(|| format!("{words} does not end\n{}", cluster.describe_servers()))
}

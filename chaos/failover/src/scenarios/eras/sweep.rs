//! Lets each step of both operations and of their undoing fail, and cuts the power at it. As in
//! `steps`, a round without a fault lists the points.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, thread};

use pgraft_run_types::control::{self, Request, Response};
use pgraft_run_types::eras::Request::Progress;
use pgraft_servers::{PATIENCE, poll};
use rand::RngExt as _;

use super::super::backups::Tool;
use super::super::{require, roles};
use super::{
    MARKS, all_have, back_up, begin, has_no_shelves, has_whole_archive, mark, on_primary, upgrade,
};
use crate::cluster::{Cluster, is_read};

/// So many failures make a server give up a new database.
const FAILURES: usize = 6;
/// The work of these operations that has steps. The scenario `all-steps` covers the other work.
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
type Cut = Option<(u64, Vec<u64>)>;

pub(crate) fn run(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let Some(upgrade) = upgrade::command(cluster) else { return Ok(()) };
    cluster.members.values_mut().for_each(|it| it.has_points = true);
    let tool = Tool::plain(cluster);
    begin(cluster, &tool, false)?;
    if !cluster.require_points() || !cluster.require_real_power() {
        return Ok(());
    }
    // `pg_upgrade` refuses those that the clients have left.
    for name in on_primary(cluster, "SELECT gid FROM pg_prepared_xacts")?.lines() {
        on_primary(cluster, &format!("COMMIT PREPARED '{name}'"))?;
    }
    let mut points = BTreeMap::<String, BTreeMap<_, usize>>::new();
    for operation in [None, Some(&*upgrade)] {
        let servers = cluster.settle().map(|primary| roles(cluster, primary))?;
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
    let (known, mut struck) = (points.len(), 0);
    // A read that fails in a check is a finding, and the simulation tries those.
    points.retain(|point, _| {
        cluster.site.options.selects(point) && !(point.starts_with(WORK[0]) && is_read(point))
    });
    println!("   {} of {known} points", points.len());
    let cases = points.iter().flat_map(|it| [(it, true), (it, false)]);
    for ((point, ways), cuts) in cases.filter(|((point, _), cuts)| !(*cuts && is_read(point))) {
        let way = ways.iter().nth(cluster.rng.random_range(0..ways.len()));
        let (&(operation, role), passes) = way.ok_or("no server passes the point")?;
        let node = cluster.settle().map(|primary| roles(cluster, primary)[role])?;
        let (pass, is_wide) = (cluster.rng.random_range(1..=*passes), cluster.rng.random());
        let last = if is_wide && !cuts { pass + FAILURES } else { pass };
        cluster.arm(node, point, if cuts { "hang" } else { "fail" }, pass..=last)?;
        let cut = cuts.then(|| (node, if is_wide { cluster.servers() } else { vec![node] }));
        let case =
            format!("{}, pass {pass} of \"{point}\", cut {cut:?}", operation.unwrap_or("restore"));
        let is_done = round(cluster, operation, cut).map_err(|why| format!("{case}: {why}"))?;
        println!("   {case}: {} strikes; carried out: {is_done}", cluster.strikes(node));
        struck += cluster.strikes(node).min(1);
        cluster.disarm(node);
        let _absent = fs::remove_file(cluster.points_file(node, "struck"));
    }
    cluster.note(format!("{} of {known} points, {struck} faults", points.len()));
    has_whole_archive(cluster)?;
    require(2 * struck > points.len(), "too many points were not reached")
}

/// Upgrades or restores, and undoes it. Returns whether the cluster had the new database.
fn round(cluster: &mut Cluster<'_>, upgrade: Option<&str>, mut cut: Cut) -> Result<bool, String> {
    on_primary(cluster, "DELETE FROM marks")?;
    let mut drive = |cluster: &mut Cluster<'_>, words: &str| {
        let has_succeeded = drive(cluster, words, &mut cut)?;
        let has_fault = (1..=3).any(|node| cluster.strikes(node) > 0);
        require(has_succeeded || has_fault, &format!("{words} fails without a fault"))?;
        Ok::<_, String>(has_succeeded)
    };
    let is_new = |it: &mut Cluster<'_>| {
        Ok::<_, String>(upgrade::is_upgraded(it)? || on_primary(it, MARKS)? == "a")
    };
    cluster.site.shell("rm -rf $PGDATA/backups*", &cluster.folder)?;
    let (from, time) = (back_up(cluster, "last", "-Fp")?, mark(cluster, "a")?);
    mark(cluster, "b")?;
    let restore = format!("restore --to {time} {from} --on n{}", cluster.settle()?);
    let mut has_succeeded = drive(cluster, upgrade.unwrap_or(&restore))?;
    if upgrade.is_none() {
        has_succeeded = drive(cluster, "restore --accept")?;
        if !has_succeeded {
            drive(cluster, "restore --cancel")?;
        }
    }
    let is_done = is_new(cluster)?;
    require(is_done || !has_succeeded, "the command has reported a success in vain")?;
    all_have(cluster, if is_done && upgrade.is_none() { "a" } else { "ab" })?;
    let command = upgrade.map_or("restore", |_| "upgrade");
    // Each strike can end one command. The first undo can be refused, and two must succeed.
    for attempt in 0..=FAILURES + 3 {
        if is_new(cluster)? {
            let loss = if attempt > 0 { " --lose-commits" } else { "" };
            drive(cluster, &format!("{command} --undo{loss}"))?;
        } else if drive(cluster, &format!("{command} --finish"))? {
            break;
        }
    }
    all_have(cluster, "ab").and_then(|()| has_no_shelves(cluster)).map(|()| is_done)
}

/// Runs a command, and waits until the cluster rests. Returns whether the command has succeeded.
fn drive(cluster: &mut Cluster<'_>, words: &str, cut: &mut Cut) -> Result<bool, String> {
    let mut command = cluster.begin_pgraft(3, &format!("failover {words}"))?;
    let ended = poll(5 * PATIENCE, || {
        thread::sleep(Duration::from_millis(200));
        if let Some((node, all)) = cut.take_if(|(node, _)| cluster.strikes(*node) > 0) {
            cluster.kill(&all);
            cluster.disarm(node);
        }
        (1..=3).for_each(|node| _ = cluster.has_just_ended(node));
        let status = cluster.start_all().ok().and(command.status())?;
        (1..=3).all(|node| cluster.own(node).works()).then_some(())?;
        let now = control::ask(&cluster.members[&3].data_dir, &Request::Era(Progress), PATIENCE);
        matches!(now, Ok(Response::Data(it)) if it["is_running"] == false)
            .then_some(status.success())
    });
    ended.ok_or_else(|| format!("{words} does not end\n{}", cluster.state()))
}

//! Scenarios that add and remove servers under load, each with one command. The cluster grows from
//! one server to five, and shrinks to one again. The *machine* is the replicated state machine that
//! lists the servers and appoints the primary.

use std::thread;
use std::time::Duration;

use pgraft_servers::{Process, network};
use rand::RngExt as _;

use super::{require, require_any_of, require_refusal};
use crate::cluster::{
    CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP, PG_REWIND, POSTGRES, format_seconds,
};

/// The exit code of a node that was removed.
const REMOVED_EXIT_CODE: i32 = 3;
/// All servers that the scenarios ever have.
const HOSTS: [u64; 6] = [1, 2, 3, 4, 5, 6];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Add(u64),
    RemoveStandby,
    RemovePrimary,
    /// Kills a standby, and removes it.
    RemoveDead,
}

/// From one server to five, of which one is replaced, and back to one.
const STEPS: [Step; 10] = [
    Step::Add(2),
    Step::Add(3),
    Step::Add(4),
    Step::Add(5),
    Step::RemoveDead,
    Step::Add(6),
    Step::RemoveStandby,
    Step::RemovePrimary,
    Step::RemoveStandby,
    Step::RemovePrimary,
];

/// A step that has been prepared, so that only its command is missing.
struct Change {
    /// The server that is added or removed.
    node: u64,
    /// The server on which the command runs.
    asked: u64,
    /// The arguments of `pgraft`.
    words: String,
    /// The program of a server that is removed while it runs.
    leaving: Option<Process>,
}

/// Starts a new server, and returns the command that adds it.
pub(super) fn start_new(cluster: &mut Cluster<'_>, node: u64) -> Result<String, String> {
    cluster.start(node)?;
    Ok(format!("--timeout 30000 member add n{node} {}", network::address(node)))
}

/// Starts the server to add, or chooses the one to remove. For the latter, Raft's plain `member
/// remove` must be refused, and must name the right command.
fn prepare(cluster: &mut Cluster<'_>, step: Step, primary: u64) -> Result<Change, String> {
    let standbys = cluster.other_servers(primary);
    let node = match step {
        Step::Add(node) => node,
        Step::RemovePrimary => primary,
        _ => standbys[cluster.rng.random_range(0..standbys.len())],
    };
    // The command runs on a standby that stays, or on the primary if there is none.
    let asked = standbys.into_iter().find(|it| *it != node).unwrap_or(primary);
    if step == Step::Add(node) {
        cluster.create_member(node)?;
        return Ok(Change { node, asked, words: start_new(cluster, node)?, leaving: None });
    }
    let words = format!("failover remove n{node}");
    let bare = cluster.pgraft(asked, &format!("member remove {}", cluster.status_of(node).id));
    require_any_of(&require_refusal(bare)?, &[&words])?;
    if step == Step::RemoveDead {
        cluster.kill(&[node]);
    }
    // A live server must end by itself after its removal. Its process is taken from the harness
    // first, so `kill_and_forget` only strikes it from the list of servers.
    let leaving = (step != Step::RemoveDead).then(|| cluster.take_process(node));
    cluster.kill_and_forget(node);
    Ok(Change { node, asked, words, leaving })
}

/// Waits until the step is complete, and nothing is left of a removed server. Returns the primary.
fn complete(cluster: &mut Cluster<'_>, change: Change) -> Result<u64, String> {
    if let Some(mut process) = change.leaving {
        let status = cluster.wait_for("the removed server ends", |_| process.status())?;
        require(status.code() == Some(REMOVED_EXIT_CODE), &format!("it has ended with {status}"))?;
    }
    let primary = cluster.heal_and_start_all()?;
    let count = cluster.servers().len();
    cluster.wait_until("the machine has only the present servers", |it| {
        it.machine_state(primary)["members"].as_object().is_some_and(|all| all.len() == count)
    })?;
    // One slot for each standby must remain. A removed server's slot would keep WAL for ever.
    let slots = "SELECT count(*) FROM pg_replication_slots";
    cluster.wait_for_sql(primary, slots, &(count - 1).to_string())?;
    Ok(primary)
}

fn bootstrap_one(cluster: &mut Cluster<'_>) -> Result<u64, String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let primary = cluster.bootstrap()?;
    cluster.start_clients(&HOSTS);
    Ok(primary)
}

/// No step may restart another server, or change a primary that stays. The removal of the last
/// server, or of an unknown one, must be refused.
pub(super) fn without_faults(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = bootstrap_one(cluster)?;
    let mut pauses = Vec::new();
    for step in STEPS {
        let since_us = cluster.journal.now_us();
        let change = prepare(cluster, step, primary)?;
        let node = change.node;
        let old = primary;
        primary = cluster.forbid_starts(
            &[POSTGRES, PG_REWIND, PG_BASEBACKUP],
            &cluster.other_servers(node),
            |cluster| {
                cluster.record_event(&format!("on n{}: {}", change.asked, change.words));
                cluster.pgraft(change.asked, &change.words)?;
                complete(cluster, change)
            },
        )?;
        require(primary == old || node == old, "there was a takeover")?;
        pauses.push(format_seconds(
            cluster.journal.longest_pause_us(since_us, cluster.journal.now_us()),
        ));
    }
    cluster.add_to_report(format!("longest pause of each step: {}", pauses.join(", ")));
    let last = cluster.pgraft(primary, &format!("failover remove n{primary}"));
    require_any_of(&require_refusal(last)?, &["only server"])?;
    require_any_of(&require_refusal(cluster.pgraft(primary, "failover remove n9"))?, &["no server"])
}

/// Kills the primary during each step. The step must complete, if need be with a repeated command,
/// and the other standbys may restart only for a rewind.
pub(super) fn with_kills(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut primary = bootstrap_one(cluster)?;
    let mut repeated = 0;
    for step in STEPS {
        // The primary is killed and must return, so it is never the server that is removed.
        let step = if step == Step::RemovePrimary { Step::RemoveStandby } else { step };
        let before = cluster.servers().len();
        let change = prepare(cluster, step, primary)?;
        let staying = cluster.other_servers(change.node).into_iter().filter(|it| *it != primary);
        let starts: Vec<_> =
            staying.map(|node| (node, cluster.started_programs(node).len())).collect();
        let has_succeeded_at_once = interrupt(cluster, &change, primary, before)?;
        if !has_succeeded_at_once {
            repeated += 1;
        }
        primary = complete(cluster, change)?;
        for (node, before) in starts {
            // A standby can have more WAL than the new primary. So it has either started no program
            // during the step, or `pg_rewind` first.
            let started = cluster.started_programs(node).split_off(before);
            let is_needed = started.first().is_none_or(|first| first == PG_REWIND);
            require(is_needed, &format!("n{node} has started {started:?}"))?;
        }
    }
    cluster.add_to_report(format!("{repeated} of {} commands had to be repeated", STEPS.len()));
    Ok(())
}

/// Kills the primary while the command runs, or while the new server is copied. `before` is the
/// number of servers before the step. Returns whether the first attempt of the command succeeded.
fn interrupt(
    cluster: &mut Cluster<'_>,
    change: &Change,
    primary: u64,
    before: usize,
) -> Result<bool, String> {
    let Change { node, asked, words, .. } = change;
    let mut command = cluster.spawn_pgraft(*asked, words)?;
    // `prepare` has already changed the harness's list, so `after > before` means an addition.
    let after = cluster.servers().len();
    let mut longest_ms = 400;
    if after > before && cluster.rng.random_ratio(2, 3) {
        cluster.wait_until("the copy begins", |it| it.count_starts(&[*node], PG_BASEBACKUP) > 0)?;
        longest_ms = 2_000;
    }
    thread::sleep(Duration::from_millis(cluster.rng.random_range(0..longest_ms)));
    let since_us = cluster.kill(&[primary]);
    // One node of two is no majority, so such a cluster needs its primary again.
    if before.min(after) < 3 {
        cluster.start(primary)?;
    }
    cluster.wait_for_commit_on(since_us, |_| true)?;
    let has_succeeded = cluster.wait_for("the command ends", |_| command.status())?.success();
    if !has_succeeded {
        cluster.record_event(&format!("on n{asked}, again: {words}"));
        // The failed attempt may have added the server, in which case a repetition can be refused.
        let is_listed = |list: String| list.contains(&network::address(*node));
        cluster.wait_until("the command succeeds", |it| {
            it.pgraft(*asked, words).is_ok()
                || (after > before && it.pgraft(*asked, "member list").is_ok_and(is_listed))
        })?;
    }
    Ok(has_succeeded)
}

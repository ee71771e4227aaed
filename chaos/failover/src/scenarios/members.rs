//! Servers come and go under load, each with one command.

use std::thread;
use std::time::Duration;

use pgraft_servers::{Process, network};
use rand::RngExt as _;

use super::{refusal, require, require_words};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, POSTGRES, REWIND, seconds};

/// The exit code of a node that was removed.
const REMOVED: i32 = 3;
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
    node: u64,
    /// The server on which the command runs.
    asked: u64,
    words: String,
    /// The program of a server that is removed while it runs.
    leaving: Option<Process>,
}

/// Starts a new server, and returns the command that adds it.
pub(super) fn start_new(cluster: &mut Cluster<'_>, node: u64) -> Result<String, String> {
    cluster.start(node)?;
    Ok(format!("--timeout 30000 member add n{node} {}", network::address(node)))
}

fn prepare(cluster: &mut Cluster<'_>, step: Step, primary: u64) -> Result<Change, String> {
    let standbys = cluster.others(primary);
    let node = match step {
        Step::Add(node) => node,
        Step::RemovePrimary => primary,
        _ => standbys[cluster.rng.random_range(0..standbys.len())],
    };
    let asked = standbys.into_iter().find(|it| *it != node).unwrap_or(primary);
    if step == Step::Add(node) {
        cluster.create(node)?;
        return Ok(Change { node, asked, words: start_new(cluster, node)?, leaving: None });
    }
    let words = format!("failover remove n{node}");
    let bare = cluster.pgraft(asked, &format!("member remove {}", cluster.own(node).id));
    require_words(&refusal(bare)?, &[&words])?;
    if step == Step::RemoveDead {
        cluster.kill(&[node]);
    }
    let leaving = (step != Step::RemoveDead).then(|| cluster.release(node));
    cluster.discard(node);
    Ok(Change { node, asked, words, leaving })
}

/// Waits until the step is complete, and nothing is left of a removed server. Returns the primary.
fn complete(cluster: &mut Cluster<'_>, change: Change) -> Result<u64, String> {
    if let Some(mut process) = change.leaving {
        let status = cluster.wait("the removed server ends", |_| process.status())?;
        require(status.code() == Some(REMOVED), &format!("it has ended with {status}"))?;
    }
    let primary = cluster.recover()?;
    let count = cluster.servers().len();
    cluster.until("the machine has only the present servers", |it| {
        it.machine(primary)["members"].as_object().is_some_and(|all| all.len() == count)
    })?;
    // A slot would keep WAL for ever.
    let slots = "SELECT count(*) FROM pg_replication_slots";
    cluster.wait_for_sql(primary, slots, &(count - 1).to_string())?;
    Ok(primary)
}

fn begin(cluster: &mut Cluster<'_>) -> Result<u64, String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    let primary = cluster.begin()?;
    cluster.start_clients(&HOSTS);
    Ok(primary)
}

pub(super) fn without_faults(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (mut primary, mut pauses) = (begin(cluster)?, Vec::new());
    for step in STEPS {
        let since_us = cluster.journal.now_us();
        let change = prepare(cluster, step, primary)?;
        let (node, old) = (change.node, primary);
        primary = cluster.without(&[POSTGRES, REWIND, COPY], &cluster.others(node), |cluster| {
            cluster.event(&format!("on n{}: {}", change.asked, change.words));
            cluster.pgraft(change.asked, &change.words)?;
            complete(cluster, change)
        })?;
        require(primary == old || node == old, "there was a takeover")?;
        pauses.push(seconds(cluster.journal.longest_pause_us(since_us, cluster.journal.now_us())));
    }
    cluster.note(format!("longest pause of each step: {}", pauses.join(", ")));
    let last = cluster.pgraft(primary, &format!("failover remove n{primary}"));
    require_words(&refusal(last)?, &["only server"])?;
    require_words(&refusal(cluster.pgraft(primary, "failover remove n9"))?, &["no server"])
}

pub(super) fn with_kills(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let (mut primary, mut repeated) = (begin(cluster)?, 0);
    for step in STEPS {
        let step = if step == Step::RemovePrimary { Step::RemoveStandby } else { step };
        let before = cluster.servers().len();
        let change = prepare(cluster, step, primary)?;
        let staying = cluster.others(change.node).into_iter().filter(|it| *it != primary);
        let starts: Vec<_> = staying.map(|node| (node, cluster.starts(node).len())).collect();
        repeated += u32::from(!interrupt(cluster, &change, primary, before)?);
        primary = complete(cluster, change)?;
        for (node, before) in starts {
            // A standby can have more WAL than the new primary.
            let started = cluster.starts(node).split_off(before);
            let is_needed = started.first().is_none_or(|first| first == REWIND);
            require(is_needed, &format!("n{node} has started {started:?}"))?;
        }
    }
    cluster.note(format!("{repeated} of {} commands had to be repeated", STEPS.len()));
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
    let (mut command, after) = (cluster.begin_pgraft(*asked, words)?, cluster.servers().len());
    let mut longest_ms = 400;
    if after > before && cluster.rng.random_ratio(2, 3) {
        cluster.until("the copy begins", |it| it.count(&[*node], COPY) > 0)?;
        longest_ms = 2_000;
    }
    thread::sleep(Duration::from_millis(cluster.rng.random_range(0..longest_ms)));
    let since_us = cluster.kill(&[primary]);
    // One node of two is no majority, so such a cluster needs its primary again.
    if before.min(after) < 3 {
        cluster.start(primary)?;
    }
    cluster.resumption(since_us, |_| true)?;
    let has_succeeded = cluster.wait("the command ends", |_| command.status())?.success();
    if !has_succeeded {
        cluster.event(&format!("on n{asked}, again: {words}"));
        let is_listed = |list: String| list.contains(&network::address(*node));
        cluster.until("the command succeeds", |it| {
            it.pgraft(*asked, words).is_ok()
                || (after > before && it.pgraft(*asked, "member list").is_ok_and(is_listed))
        })?;
    }
    Ok(has_succeeded)
}

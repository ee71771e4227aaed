//! Helpers for the scenarios with two sites of three servers each. The first primary is in the
//! east.
//!
//! The servers at the primary's site are *voters*: they count for commits, and their Raft nodes
//! vote. Those at the other site are asynchronous standbys, which commands call *copies*.
//!
//! The *line* is the network link between the *home* site, which has the primary, and the *far*
//! site.

pub(super) mod drill;
pub(super) mod far;
pub(super) mod figures;
mod keys;
pub(super) mod moves;
pub(super) mod zones;

use std::time::Duration;

use pgraft_servers::network::{self, Line};
use serde_json::Value;

use super::require;
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster};

/// The size of the WAL segments: 1 MB as in most scenarios, or PostgreSQL's 16 MB.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Segments {
    Small,
    Default,
}

/// A site: a group of servers that are near to each other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Site {
    pub(super) name: &'static str,
    servers: [u64; 3],
}

const EAST: Site = Site { name: "east", servers: [1, 2, 3] };
const WEST: Site = Site { name: "west", servers: [4, 5, 6] };
const ROUND_TRIP: Duration = Duration::from_millis(80);
const SLOW_KBIT_PER_SECOND: u32 = 10_000;
/// Creates the database with segments of the default size. Sending one takes seconds on the slow
/// line.
const DEFAULT_SEGMENTS_FLAG: &str = "--init-command=initdb -U postgres --locale=C --wal-segsize=16";

impl Site {
    /// The site whose servers the scenario expects to be copies.
    pub(super) fn remote(cluster: &Cluster<'_>) -> Site {
        if cluster.members[&1].is_async_standby { EAST } else { WEST }
    }

    fn other(self) -> Site {
        if self == EAST { WEST } else { EAST }
    }

    /// From now on, the scenario expects the voters here, and the copies at the other site.
    fn expect_voters(self, cluster: &mut Cluster<'_>) {
        cluster
            .members
            .iter_mut()
            .for_each(|(node, it)| it.is_async_standby = !self.servers.contains(node));
    }

    /// Waits until all servers work, and the primary, the voters and the votes are here.
    pub(super) fn wait_until_home(self, cluster: &mut Cluster<'_>) -> Result<u64, String> {
        self.expect_voters(cluster);
        let primary = cluster.heal_and_start_all()?;
        await_votes(cluster, primary, &self.servers).map(|()| primary)
    }
}

/// Gives each server its site and zone, and delays the packets between the sites. If this computer
/// cannot do that, skips the scenario and returns false.
pub(super) fn prepare_or_skip(cluster: &mut Cluster<'_>) -> Result<bool, String> {
    for Site { name, servers } in [EAST, WEST] {
        for (zone, node) in (1..).zip(servers) {
            let flags = [format!("--site={name}"), format!("--zone={name}-{zone}")];
            cluster.members.entry(node).and_modify(|it| it.flags.extend(flags));
        }
    }
    EAST.expect_voters(cluster);
    // A scenario can have fewer than six members.
    let far = WEST.servers.into_iter().filter(|it| cluster.members.contains_key(it)).collect();
    let line = Line { far, round_trip: ROUND_TRIP, kbit_per_second: None };
    if let Err(why) = cluster.change_line(&line) {
        cluster.is_skipped = true;
        cluster.add_to_report(format!("no line between the sites: {why}"));
        return Ok(false);
    }
    // Healing the network returns to `cluster.line`.
    cluster.line = line.clone();
    change_and_verify_line(cluster, &line).map(|()| true)
}

/// Like [`prepare_or_skip`], and starts the cluster and its clients.
fn bootstrap_sites(cluster: &mut Cluster<'_>, segments: Segments) -> Result<bool, String> {
    let has_usual_segments = segments == Segments::Default;
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    if !prepare_or_skip(cluster)? {
        return Ok(false);
    }
    let primary = if has_usual_segments {
        // The template database has small segments, so n1 must run `initdb`.
        cluster.member(1).flags.push(DEFAULT_SEGMENTS_FLAG.to_owned());
        cluster.bootstrap_without_template()?
    } else {
        cluster.bootstrap()?
    };
    cluster.sql(primary, "CREATE EXTENSION IF NOT EXISTS pgraft")?;
    EAST.wait_until_home(cluster).map(|_| true)
}

/// Changes the line, and fails unless a transfer takes as long as its latency and bandwidth demand.
fn change_and_verify_line(cluster: &mut Cluster<'_>, line: &Line) -> Result<(), String> {
    cluster.change_line(line)?;
    // One byte shows the latency; a limit of the bandwidth needs a large transfer. n1 and n4 are at
    // different sites, and n1 and n2 at the same one.
    let bytes = if line.kbit_per_second.is_some() { 2_000_000 } else { 1 };
    let took = network::exchange(1, 4, bytes)?;
    let least = line.round_trip + line.sending(bytes);
    let near = network::exchange(1, 2, bytes)?;
    cluster.record_event(&format!(
        "{bytes} bytes take {took:.1?} on the line, and {near:.1?} at home"
    ));
    require(took >= least, &format!("{bytes} bytes have crossed {line:?} in {took:?}"))
}

fn slow_line(cluster: &Cluster<'_>) -> Line {
    Line { kbit_per_second: Some(SLOW_KBIT_PER_SECOND), ..cluster.line.clone() }
}

/// The output of a command with `--json`, or null.
fn pgraft_json(cluster: &Cluster<'_>, node: u64, words: &str) -> Value {
    let output = cluster.pgraft_command(node, &format!("--json {words}")).output();
    output.ok().and_then(|it| serde_json::from_slice(&it.stdout).ok()).unwrap_or_default()
}

/// Waits until the status on a server has a property, and returns that status.
fn await_status(
    cluster: &mut Cluster<'_>,
    node: u64,
    what: &str,
    holds: impl Fn(&Value) -> bool,
) -> Result<Value, String> {
    let mut status = Value::Null;
    let held = cluster.wait_for(&format!("the status on n{node} shows {what}"), |it| {
        status = pgraft_json(it, node, "failover status");
        holds(&status).then_some(())
    });
    held.map_err(|why| format!("{why}\n{status}")).map(|()| status)
}

/// The row of a server in a status.
fn server_row(status: &Value, node: u64) -> &Value {
    let mut rows = status["servers"].as_array().into_iter().flatten();
    rows.find(|it| it["name"] == format!("n{node}")).unwrap_or(&Value::Null)
}

/// The members whose nodes vote.
fn voting_nodes(cluster: &Cluster<'_>, asked: u64) -> Vec<u64> {
    let members = pgraft_json(cluster, asked, "member list");
    let voters = members.as_array().into_iter().flatten().filter(|it| it["role"] == "voter");
    // The name `n4` gives the number 4.
    let mut nodes = Vec::from_iter(voters.flat_map(|it| it["name"].as_str()?[1..].parse().ok()));
    nodes.sort_unstable();
    nodes
}

fn await_votes(cluster: &mut Cluster<'_>, asked: u64, nodes: &[u64]) -> Result<(), String> {
    let held =
        cluster.wait_until(&format!("only {nodes:?} vote"), |it| voting_nodes(it, asked) == nodes);
    held.map_err(|why| format!("{why}\n{:?} vote", voting_nodes(cluster, asked)))
}

/// Runs a command, and prints it with its output.
pub(super) fn run_and_print(
    cluster: &mut Cluster<'_>,
    node: u64,
    words: &str,
) -> Result<String, String> {
    cluster.record_event(&format!("on n{node}: {words}"));
    let result = cluster.pgraft(node, words);
    let (Ok(said) | Err(said)) = &result;
    println!("   n{node}$ pgraft {words}\n   {}", said.trim().replace('\n', "\n   "));
    result
}

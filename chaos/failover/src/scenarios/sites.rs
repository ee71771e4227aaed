//! Two sites with three servers each, and a long line between them. The founder is in the east.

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

/// A site.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) name: &'static str,
    servers: [u64; 3],
}

const EAST: Place = Place { name: "east", servers: [1, 2, 3] };
const WEST: Place = Place { name: "west", servers: [4, 5, 6] };
const ROUND_TRIP: Duration = Duration::from_millis(80);
const SLOW_KBIT_PER_SECOND: u32 = 10_000;
/// The end of a segment of the default size takes seconds on the slow line.
const USUAL_SEGMENTS: &str = "--init-command=initdb -U postgres --locale=C --wal-segsize=16";

impl Place {
    /// The site whose servers the scenario expects to be copies.
    pub(super) fn of_copies(cluster: &Cluster<'_>) -> Place {
        if cluster.members[&1].is_copy { EAST } else { WEST }
    }

    fn other(self) -> Place {
        if self == EAST { WEST } else { EAST }
    }

    /// From now on, the scenario expects the voters here, and the copies at the other site.
    fn expect_voters(self, cluster: &mut Cluster<'_>) {
        cluster.members.iter_mut().for_each(|(node, it)| it.is_copy = !self.servers.contains(node));
    }

    /// Waits until all servers work, and the primary, the voters and the votes are here.
    pub(super) fn await_home(self, cluster: &mut Cluster<'_>) -> Result<u64, String> {
        self.expect_voters(cluster);
        let primary = cluster.recover()?;
        await_votes(cluster, primary, &self.servers).map(|()| primary)
    }
}

/// Names the sites, and lays the line. Returns whether this computer can do that.
pub(super) fn prepare(cluster: &mut Cluster<'_>) -> Result<bool, String> {
    for Place { name, servers } in [EAST, WEST] {
        for (zone, node) in (1..).zip(servers) {
            let flags = [format!("--site={name}"), format!("--zone={name}-{zone}")];
            cluster.members.entry(node).and_modify(|it| it.flags.extend(flags));
        }
    }
    EAST.expect_voters(cluster);
    let far = WEST.servers.into_iter().filter(|it| cluster.members.contains_key(it)).collect();
    let line = Line { far, round_trip: ROUND_TRIP, kbit_per_second: None };
    if let Err(why) = cluster.change_line(&line) {
        cluster.is_skipped = true;
        cluster.note(format!("no line between the sites: {why}"));
        return Ok(false);
    }
    cluster.line = line.clone();
    observe(cluster, &line).map(|()| true)
}

/// Like [`prepare`], and starts the cluster and its clients.
fn begin(cluster: &mut Cluster<'_>, has_usual_segments: bool) -> Result<bool, String> {
    cluster.failover_after = Some(CALM_FAILOVER_AFTER);
    if !prepare(cluster)? {
        return Ok(false);
    }
    cluster.member(1).flags.extend(has_usual_segments.then(|| USUAL_SEGMENTS.to_owned()));
    let primary = if has_usual_segments { cluster.found()? } else { cluster.begin()? };
    cluster.sql(primary, "CREATE EXTENSION IF NOT EXISTS pgraft")?;
    EAST.await_home(cluster).map(|_| true)
}

/// Changes the line, and fails unless it is as long and as slow as it should be.
fn observe(cluster: &mut Cluster<'_>, line: &Line) -> Result<(), String> {
    cluster.change_line(line)?;
    let bytes = if line.kbit_per_second.is_some() { 2_000_000 } else { 1 };
    let (took, least) = (network::exchange(1, 4, bytes)?, line.round_trip + line.sending(bytes));
    let near = network::exchange(1, 2, bytes)?;
    cluster.event(&format!("{bytes} bytes take {took:.1?} on the line, and {near:.1?} at home"));
    require(took >= least, &format!("{bytes} bytes have crossed {line:?} in {took:?}"))
}

fn slow_line(cluster: &Cluster<'_>) -> Line {
    Line { kbit_per_second: Some(SLOW_KBIT_PER_SECOND), ..cluster.line.clone() }
}

fn json(cluster: &Cluster<'_>, node: u64, words: &str) -> Value {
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
    let held = cluster.wait(&format!("the status on n{node} shows {what}"), |it| {
        status = json(it, node, "failover status");
        holds(&status).then_some(())
    });
    held.map_err(|why| format!("{why}\n{status}")).map(|()| status)
}

/// The row of a server in a status.
fn row(status: &Value, node: u64) -> &Value {
    let mut rows = status["servers"].as_array().into_iter().flatten();
    rows.find(|it| it["name"] == format!("n{node}")).unwrap_or(&Value::Null)
}

/// The members whose nodes vote.
fn votes(cluster: &Cluster<'_>, asked: u64) -> Vec<u64> {
    let members = json(cluster, asked, "member list");
    let voters = members.as_array().into_iter().flatten().filter(|it| it["role"] == "voter");
    let mut nodes = Vec::from_iter(voters.flat_map(|it| it["name"].as_str()?[1..].parse().ok()));
    nodes.sort_unstable();
    nodes
}

fn await_votes(cluster: &mut Cluster<'_>, asked: u64, nodes: &[u64]) -> Result<(), String> {
    let held = cluster.until(&format!("only {nodes:?} vote"), |it| votes(it, asked) == nodes);
    held.map_err(|why| format!("{why}\n{:?} vote", votes(cluster, asked)))
}

/// Runs a command, and prints it with its output.
pub(super) fn typed(cluster: &mut Cluster<'_>, node: u64, words: &str) -> Result<String, String> {
    cluster.event(&format!("on n{node}: {words}"));
    let result = cluster.pgraft(node, words);
    let (Ok(said) | Err(said)) = &result;
    println!("   n{node}$ pgraft {words}\n   {}", said.trim().replace('\n', "\n   "));
    result
}

//! Golden tests: each script lists commands for a cluster, followed by the expected effects.
//!
//! The scripts are in `testscripts/<topic>/<subject_condition>`. To update the expected effects,
//! run the tests with `UPDATE_GOLDENFILES=1` and review the changes before the commit.

use std::error::Error;
use std::path::Path;

use pgraft_replica::{ConfChangeKind, Input, MessageKind};

use crate::cluster::{Cluster, id};

/// The commands of a script. Nodes are identified by their numbers.
#[derive(goldenscript::Command)]
enum Command {
    /// Creates a cluster with this many voters. With `leader`, also elects that node without
    /// showing the effects.
    Cluster {
        nodes: u64,
        #[arg(key)]
        leader: Option<u64>,
    },
    /// Starts a node that is not yet a member.
    Join(u64),
    /// Proposes several commands in one input.
    Propose(u64, Vec<String>),
    /// Starts a linearizable read.
    Read(u64),
    /// Proposes a configuration change, for example: change 1 voter=4 learner=5 remove=2
    Change(u64, Vec<(String, u64)>),
    /// Transfers leadership.
    Transfer {
        from: u64,
        #[arg(key)]
        to: Option<u64>,
    },
    /// Advances the clock of one node.
    Tick {
        node: u64,
        #[arg(key)]
        times: Option<u32>,
    },
    /// Delivers the messages in the network, or only those to one node.
    Deliver {
        #[arg(key)]
        to: Option<u64>,
    },
    /// Drops all messages in the network.
    Lose,
    /// Makes all waiting writes of a node durable.
    Persist(u64),
    /// Applies all waiting entries of a node.
    Apply(u64),
    /// Makes state.db of a node durable.
    Checkpoint(u64),
    /// Executes all work and delivers messages until nothing is waiting.
    Settle,
    /// Advances the clocks of all nodes and executes all work.
    Run(u32),
    /// Simulates a power loss: writes that are not durable are lost.
    Crash(u64),
    /// Restarts a node.
    Start(u64),
    /// Reports that the current write of a node has taken this many milliseconds.
    Stall(u64, u64),
    /// Reports that a node was suspended.
    Suspend(u64),
    /// Reports a broken connection to a peer.
    Unreachable(u64, u64),
    /// Tells a node that it was removed from the cluster.
    Removed(u64),
    /// Prints the state of a node.
    Status(u64),
}

struct Runner {
    cluster: Cluster,
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(
        &mut self,
        command: &Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let cluster = &mut self.cluster;
        match command {
            Command::Cluster { nodes, leader } => {
                *cluster = Cluster::new(1, *nodes);
                if let Some(leader) = leader {
                    cluster.elect(*leader);
                    cluster.trace.clear();
                }
            }
            Command::Join(node) => cluster.join(*node),
            Command::Propose(node, commands) => {
                let commands: Vec<&[u8]> = commands.iter().map(|c| c.as_bytes()).collect();
                cluster.propose_together(*node, &commands);
            }
            Command::Read(node) => drop(cluster.read(*node)),
            Command::Change(node, changes) => {
                let changes: Result<Vec<_>, String> = changes.iter().map(parse_change).collect();
                cluster.change(*node, &changes?);
            }
            Command::Transfer { from, to } => drop(cluster.transfer(*from, *to)),
            Command::Tick { node, times } => {
                (0..times.unwrap_or(1)).for_each(|_| cluster.tick(*node));
            }
            Command::Deliver { to } => deliver(cluster, *to),
            Command::Lose => cluster.net.clear(),
            Command::Settle => cluster.settle(),
            Command::Run(ticks) => cluster.run(*ticks),
            Command::Status(node) => return Ok(status(cluster, *node)),
            other => run_on_node(cluster, other),
        }
        Ok(std::mem::take(&mut cluster.trace))
    }
}

/// Executes a command that concerns a single node.
fn run_on_node(cluster: &mut Cluster, command: &Command) {
    match command {
        Command::Persist(node) => cluster.persist(*node, usize::MAX),
        Command::Apply(node) => cluster.apply(*node, usize::MAX),
        Command::Checkpoint(node) => cluster.checkpoint(*node),
        Command::Crash(node) => cluster.crash(*node, 0, true),
        Command::Start(node) => cluster.start(*node),
        Command::Stall(node, for_ms) => {
            cluster.step(*node, Input::DiskStalled { for_ms: *for_ms });
        }
        Command::Suspend(node) => cluster.step(*node, Input::TimeJumped),
        Command::Unreachable(node, peer) => cluster.step(*node, Input::Unreachable(id(*peer))),
        Command::Removed(node) => cluster.step(*node, Input::RemovedByPeers),
        _ => unreachable!("commands for the whole cluster are handled earlier"),
    }
}

fn parse_change(change: &(String, u64)) -> Result<(ConfChangeKind, u64), String> {
    let kind = match change.0.as_str() {
        "voter" => ConfChangeKind::AddVoter,
        "learner" => ConfChangeKind::AddLearner,
        "remove" => ConfChangeKind::Remove,
        other => return Err(format!("no such change: {other}")),
    };
    Ok((kind, change.1))
}

fn deliver(cluster: &mut Cluster, to: Option<u64>) {
    let (now, later): (Vec<_>, Vec<_>) = std::mem::take(&mut cluster.net)
        .into_iter()
        .partition(|message| to.is_none_or(|to| message.to == id(to)));
    cluster.net = later;
    for message in now {
        // A snapshot needs an existing receiver, because `arrive` also reports its delivery to the
        // sender.
        let is_known = cluster.nodes.contains_key(&message.to.get());
        assert!(is_known || message.kind != MessageKind::Snapshot);
        if is_known {
            cluster.arrive(message);
        }
    }
}

fn status(cluster: &Cluster, node: u64) -> String {
    let view = cluster.view(node);
    let ids = |ids: &std::collections::BTreeSet<_>| {
        let names: Vec<String> = ids.iter().map(|id| format!("n{id}")).collect();
        names.join(" ")
    };
    let mut out = format!(
        "n{node} {:?} term {} log {}..{} committed {} applied {} voters {}",
        view.role,
        view.term,
        view.first_index,
        view.last_index,
        view.committed,
        view.applied,
        ids(&view.voters)
    );
    if !view.learners.is_empty() {
        out.push_str(&format!(" learners {}", ids(&view.learners)));
    }
    if view.joint {
        out.push_str(" joint");
    }
    for peer in &view.peers {
        out.push_str(&format!(
            "\n  n{} has {} next {} {:?}",
            peer.id, peer.match_index, peer.next_index, peer.state
        ));
    }
    out.push('\n');
    out
}

fn run_script(path: &Path) {
    let mut runner = Runner { cluster: Cluster::new(1, 3) };
    goldenscript::run(&mut runner, path).expect("the script runs");
}

test_each_file::test_each_path! { in "node/replica/testscripts" as golden => run_script }

//! Checks the diagram in docs/INTERNALS.md: a put on three nodes must leave the trace messages ①
//! to ⑦ on the leader, in the order of the diagram.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "processes/cluster.rs"]
#[expect(dead_code, reason = "written for the tests of processes, which use all of it")]
mod cluster;

use cluster::{Cluster, wait_until};

/// The numbered steps of the diagram and their names, in order.
fn diagram_steps() -> Vec<(char, String)> {
    let page = &pgraft_servers::page::read("docs/INTERNALS.md");
    let steps = page.lines().filter_map(|line| {
        let at = line.find(|c: char| ('①'..='⑦').contains(&c))?;
        let mut rest = line[at..].chars();
        let number = rest.next()?;
        Some((number, rest.as_str().split_whitespace().next()?.to_owned()))
    });
    steps.take(7).collect()
}

#[test]
fn a_put_follows_the_steps_of_the_diagram() {
    let drawn = diagram_steps();
    let names: Vec<&str> = drawn.iter().map(|(_, name)| name.as_str()).collect();
    assert_eq!(names, ["gateway", "replica", "log", "transport", "committed", "apply", "reply"]);

    let cluster = Cluster::start_with(3, &["--log-level", "trace"]);
    let leader = &cluster.nodes[cluster.leader()];
    // The first put also opens a session, so the test checks the second one. Before that, it waits
    // until no other entries are being replicated.
    leader.put("first", "1").unwrap();
    wait_until("all members announced", || {
        cluster.nodes.iter().all(|node| node.log().contains("announced"))
    });
    cluster.converge();
    let before = leader.log().len();
    leader.put("second", "2").unwrap();
    let mut trace: Vec<char> = Vec::new();
    wait_until("the whole trace", || {
        trace = leader.log()[before..]
            .lines()
            .filter(|line| line.contains("way of a write"))
            .filter_map(|line| line.chars().find(|c| ('①'..='⑦').contains(c)))
            .collect();
        trace.contains(&'⑦')
    });
    let at = |step: char| {
        trace.iter().position(|seen| *seen == step).unwrap_or_else(|| panic!("{step}: {trace:?}"))
    };
    for (before, after) in [('①', '②'), ('②', '③'), ('②', '④'), ('③', '⑤'), ('⑤', '⑥'), ('⑥', '⑦')]
    {
        assert!(at(before) < at(after), "{before} is not before {after}: {trace:?}");
    }
}

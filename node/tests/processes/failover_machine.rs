//! Tests how nodes treat the machine of `pgraft run`. The tests send the commands of the servers
//! themselves.

use pgraft_failover::{Command, Epoch, QuorumRule, Statement, Ticket, Timeline};
use pgraft_host::system::FAILOVER;
use pgraft_membership::Command as Members;
use pgraft_node::rpc::Op;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Node, wait_until};
use crate::commands::{assert_fails, output};
use crate::machines::{self, listed};
use crate::snapshots::{restore, save};

fn send(node: &Node, command: &Command) {
    machines::call(&node.socket(), FAILOVER, &json!(command).to_string()).unwrap();
}

/// Installs the machine, and makes server 1 the primary.
fn found(node: &Node, voters: &[u64]) {
    for op in pgraft_node::failover::installation() {
        machines::ask(&node.socket(), op).unwrap();
    }
    let (wanted_voters, failover_after_ms) = (voters.iter().copied().collect(), 2000);
    let (founder, run, system, timeline) = (1, 1, 7, Timeline(1));
    send(
        node,
        &Command::Found { founder, run, system, timeline, wanted_voters, failover_after_ms },
    );
}

fn set_voters(node: &Node, number: u64, voters: &[u64]) {
    let statement = Statement::Quorum(QuorumRule::majority(voters.iter().copied().collect()));
    send(node, &Command::State { from: 1, ticket: Ticket { epoch: Epoch(1), number }, statement });
}

#[test]
fn users_cannot_change_it_and_a_restore_leaves_it_out() {
    let mut cluster = Cluster::start_with(1, &["--quota-backend-bytes", "1"]);
    let node = &cluster.nodes[0];
    let counter = pgraft_test_modules::test_module("counter").component;
    for module in [counter, pgraft_bundle::failover().component] {
        let refused = machines::install(&node.socket(), FAILOVER, module, false).unwrap_err();
        assert!(refused.contains("is reserved"), "{refused}");
    }

    // The alarm stops neither the installation nor the commands.
    assert_fails(node, "kv put a b", 1, "database space exceeded");
    wait_until("the alarm is active", || listed(&node.socket(), "alarm-nospace").is_some());
    found(node, &[1]);
    send(node, &Command::Pause(true));
    assert_eq!(listed(&node.socket(), FAILOVER).unwrap()["limits"]["share_fuel"], u64::MAX);

    let other = node.dir.with_file_name("other.wasm");
    std::fs::write(&other, counter).unwrap();
    for line in [
        format!("machine remove {FAILOVER}"),
        format!("machine limits {FAILOVER} share_fuel=1"),
        format!("machine rollback {FAILOVER}"),
        format!("machine upgrade {FAILOVER} {} --any-version", other.display()),
        format!("machine upgrade {FAILOVER} --any-version --limit command_fuel=1"),
        format!("machine call {FAILOVER} {{\"pause\":false}}"),
    ] {
        assert_fails(node, &line, 1, "`pgraft failover`");
    }
    let state = output(node, &format!("machine query {FAILOVER} \"cluster\""));
    assert_eq!(serde_json::from_str::<Value>(&state).unwrap()["paused"], true);

    let file = node.dir.with_file_name("saved");
    save(node, &file, &[]).unwrap();
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    restore(&cluster, 0, &file).unwrap();
    cluster.boot(0);
    cluster.leader();
    let node = &cluster.nodes[0];
    assert!(listed(&node.socket(), "alarm-nospace").is_some());
    assert_eq!(listed(&node.socket(), FAILOVER), None);
    found(node, &[1]);
}

#[test]
fn a_voter_is_not_removed_but_can_join_anew() {
    let mut cluster = Cluster::start(3);
    found(&cluster.nodes[0], &[1, 2, 3]);
    set_voters(&cluster.nodes[0], 0, &[1, 2, 3]);
    let second = &cluster.nodes[1];
    assert_fails(second, "member remove 1", 1, "primary; use `pgraft failover remove node1`");
    assert_fails(second, "member remove 3", 1, "`pgraft failover remove node3`");

    cluster.nodes[2].kill();
    std::fs::write(cluster.nodes[2].dir.join("rejoin"), "").unwrap();
    cluster.boot(2);
    let first = &cluster.nodes[0];
    wait_until("node3 has joined anew", || first.role_of(4).as_deref() == Some("voter"));

    send(first, &Command::MakeCopy(2));
    assert_fails(first, "member remove 2", 1, "wait until");
    set_voters(first, 1, &[1]);
    wait_until("node2 is removed", || {
        first.change(&Members::Remove { id: 2 }).is_ok()
            || first.role_of(2).is_none_or(|role| role != "voter")
    });
    assert_eq!(cluster.nodes[1].wait_for_end(), Some(3));
}

#[test]
fn a_machine_of_a_user_cannot_remove_a_voter() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[0];
    found(node, &[1, 2, 3]);
    set_voters(node, 0, &[1, 2, 3]);
    // Each command of this machine is the payload of an effect.
    let relay = pgraft_hostile::machine(
        r#"(data (i32.const 0) "command")"#,
        "(drop (call $request (i32.const 0) (i32.const 7) (local.get $in) (local.get $length)))",
    );
    machines::install(&node.socket(), "relay", &relay, true).unwrap();
    let put = pgraft_kv::Command::Put(pgraft_kv::Put::new("later", "yes")).encode();
    for (to, command) in [("membership", Members::Remove { id: 3 }.encode()), ("kv", put)] {
        let length = u32::try_from(to.len()).unwrap().to_le_bytes();
        let payload = [&length, to.as_bytes(), &command].concat();
        machines::ask(&node.socket(), Op::Command { machine: "relay".into(), payload }).unwrap();
    }
    wait_until("the later command arrives", || node.get("later").is_ok_and(|it| it.is_some()));
    assert_eq!(node.role_of(3).as_deref(), Some("voter"));
}

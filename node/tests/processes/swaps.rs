//! Tests what `pgraft machine` does with wrong upgrades and rollbacks, and how it shows rows and
//! timers.

use std::path::PathBuf;
use std::process::Command;

use pgraft_test_modules::{Ledger, test_module};

use crate::cluster::{Cluster, Node, wait_until};
use crate::commands::{as_json, assert_fails, output};

const ROW: &str = r#"{"table":"accounts","key":1,"value":{"paid":100,"owed":5,"state":"open"}}"#;

fn saved(node: &Node, component: &[u8]) -> String {
    let file = node.dir.with_extension("wasm");
    std::fs::write(&file, component).unwrap();
    file.display().to_string()
}

fn upgrade(node: &Node, to: Ledger) -> String {
    format!("machine upgrade ledger {}", saved(node, to.module().component))
}

fn call(node: &Node, hex: &str) {
    output(node, &format!("machine call ledger --hex {hex}"));
}

fn install(node: &Node) {
    let file = saved(node, Ledger::First.module().component);
    output(node, &format!("machine install ledger {file}"));
    call(node, "01640500");
}

#[track_caller]
fn assert_warns(node: &Node, line: &str, warning: &str) {
    assert_fails(node, line, 0, warning);
}

fn rows(node: &Node) -> String {
    output(node, "machine rows ledger")
}

#[test]
fn a_wrong_module_is_refused_or_can_be_undone() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    install(node);
    for (edition, says) in [
        (Ledger::Reordered, r#""accounts" (number 1), the field "paid" of value would be read as"#),
        (Ledger::Forgetful, "Let migrate convert or delete these rows"),
        (Ledger::Damaging, "account 1 has paid nothing"),
        (Ledger::Foreign, r#"the file has "visits""#),
    ] {
        let line = upgrade(node, edition);
        assert_fails(node, &format!("{line} --dry-run"), 1, says);
        assert_fails(node, &line, 1, says);
        assert_eq!(rows(node), ROW);
        assert_warns(node, &format!("{line} --anyway"), "a copy of the old rows is kept");
        assert_ne!(rows(node), ROW);
        output(node, "machine rollback ledger --restore");
        assert_eq!(rows(node), ROW);
    }
    assert_warns(node, &upgrade(node, Ledger::Deleting), "leaves 0 of 1 rows");
    output(node, "machine rollback ledger --restore");
    assert_fails(node, "machine rollback ledger", 1, "rolled back already");
    assert_eq!(rows(node), ROW);
    call(node, "01");
    output(node, &upgrade(node, Ledger::Reordered));
}

#[test]
fn a_rollback_needs_readable_rows_and_only_a_majority() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    install(&cluster.nodes[0]);
    output(&cluster.nodes[0], &upgrade(&cluster.nodes[0], Ledger::Wider));
    cluster.nodes[(leader + 1) % 3].kill();
    let node = &cluster.nodes[(leader + 2) % 3];
    call(node, "02010102");
    assert_fails(node, "machine rollback ledger", 1, r#"lacks the variant "refunded""#);
    call(node, "02");
    assert_fails(node, "machine rollback ledger --limit key_bytes=99999", 1, "too high");
    output(node, "machine rollback ledger --limit events_kept=7");
    let shown = as_json(node, "machine show ledger");
    assert!(shown["version"] == "2.0.0" && shown["limits"]["events_kept"] == 7, "{shown}");
    (2..20).for_each(|account| call(node, &format!("{account:02x}010101")));
    let before = rows(node);
    output(node, &format!("{} --force", upgrade(node, Ledger::Converting)));
    assert_eq!(rows(node), before, "the command has waited for the last step");
}

#[test]
fn a_built_in_machine_keeps_answering() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let other = test_module("counter-v1").component;
    for name in ["membership", "kv"] {
        for module in [Ledger::First.module().component, other] {
            let line = format!("machine upgrade {name} {} --any-version", saved(node, module));
            assert_fails(node, &format!("{line} --anyway"), 1, "the nodes need the built-in");
        }
    }
    assert_fails(node, "machine limits membership memory_bytes=1", 1, "list the members");
    assert_fails(node, "machine upgrade kv", 1, "use --any-version to allow it");
    // This conversion passes its trial.
    let failing = saved(node, test_module("kv-failing-migration").component);
    assert_fails(node, &format!("machine upgrade kv {failing}"), 1, "the conversion has failed");
    node.put("key", "value").unwrap();
}

#[test]
fn rows_come_from_a_node_or_from_a_file() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    install(node);
    let plain = saved(node, test_module("counter-v1").component);
    assert_warns(node, &format!("machine install plain {plain} --config 1"), "has no effect");
    output(node, "machine call plain a");
    let file = node.dir.with_extension("snapshot").display().to_string();
    output(node, &format!("snapshot save {file}"));
    for source in ["machine rows".to_owned(), format!("machine rows --snapshot {file}")] {
        for (what, lines) in [
            ("ledger Accounts", ROW),
            ("ledger 1", ROW),
            ("ledger 2", ""),
            ("plain", r#"{"table":null,"key":{"hex":"61"},"value":{"hex":"01000000"}}"#),
        ] {
            assert_eq!(output(node, &format!("{source} {what}")), lines);
        }
        for (what, says) in [
            ("ledger acounts", "the tables are accounts"),
            ("leger", "no machine \"leger\""),
            ("kv", "not shown"),
            ("auth", "not shown"),
        ] {
            assert_fails(node, &format!("{source} {what}"), 1, says);
        }
    }
    let next = saved(node, test_module("counter").component);
    assert_warns(node, &format!("machine upgrade plain {next}"), "does not describe its tables");
}

#[test]
fn a_failed_timer_is_shown_after_a_restart_and_can_be_started_again() {
    let mut cluster = Cluster::start(1);
    let failure = |node: &Node| as_json(node, "machine show ledger")["timer_failure"].to_string();
    install(&cluster.nodes[0]);
    call(&cluster.nodes[0], "ff010100");
    call(&cluster.nodes[0], "74");
    wait_until("the timer has failed", || failure(&cluster.nodes[0]) != "null");
    assert!(cluster.nodes[0].stop());
    cluster.boot(0);
    let node = &cluster.nodes[cluster.leader()];
    assert!(failure(node).contains("account 255 exists"));
    assert_fails(node, "machine wake ledger", 1, "account 255 exists");
    call(node, "ff");
    output(node, "machine wake ledger");
    assert!(rows(node).contains("\"key\":254") && failure(node) == "null");
}

fn of_the_release(count: usize) -> Cluster {
    let old = PathBuf::from(std::env::var_os("PGRAFT_RELEASE").unwrap()).join("pgraft");
    let mut cluster = Cluster::assemble(count, &["--client-address="]);
    for at in 0..count {
        cluster.nodes[at].program.clone_from(&old);
        cluster.boot(at);
    }
    cluster.leader();
    cluster
}

fn renew(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].kill();
    boot_renewed(cluster, at);
}

fn boot_renewed(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].program = env!("CARGO_BIN_EXE_pgraft").into();
    cluster.boot(at);
    cluster.leader();
}

#[test]
#[ignore = "needs the programs of the last release; scripts/test upgrade runs it"]
fn rolling_upgrade_never_lets_an_old_node_apply_a_new_entry() {
    let mut cluster = of_the_release(3);
    install(&cluster.nodes[2]);
    (0..2).for_each(|at| renew(&mut cluster, at));
    cluster.hand_over_to(0);
    let node = &cluster.nodes[0];
    assert_fails(node, "machine wake ledger", 1, "node 3");
    call(node, "01");
    assert_warns(node, &upgrade(node, Ledger::Reordered), "node 3 has an earlier version");
    let mut old = Command::new(&cluster.nodes[2].program);
    old.args(["machine", "rollback", "ledger"]).env("PGRAFT_SOCKET", node.socket());
    assert!(old.status().unwrap().success());
    cluster.converge();
    cluster.nodes[2].kill();
    output(&cluster.nodes[0], "machine wake ledger");
    cluster.boot(2);
    cluster.nodes[2].wait_for_end();
    assert!(cluster.nodes[2].log().contains("upgrade this node"));
    boot_renewed(&mut cluster, 2);
    cluster.converge();
    assert!(rows(&cluster.nodes[2]).contains("\"key\":254"));
}

#[test]
#[ignore = "needs the programs of the last release; scripts/test upgrade runs it"]
fn rolling_upgrade_revives_a_cluster_with_a_wrong_module_for_its_members() {
    let mut cluster = of_the_release(3);
    let wrong = saved(&cluster.nodes[0], Ledger::First.module().component);
    output(&cluster.nodes[0], &format!("machine upgrade membership {wrong}"));
    (0..3).for_each(|at| renew(&mut cluster, at));
    output(&cluster.nodes[0], "machine rollback membership");
    assert!(output(&cluster.nodes[0], "member list").contains(&cluster.nodes[2].name));
}

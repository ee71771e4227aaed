//! Tests of state machines on real processes: they are installed, called, upgraded and rolled back
//! while nodes stop and start. The nodes need the program `pgraft-compile`. `cargo test` in the
//! root folder builds it; otherwise run `cargo build --package pgraft-compile`.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pgraft_host::Change;
use pgraft_hostile::{Interface, Parts, component};
use pgraft_membership::Command as Member;
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, FailureKind, Op};
use pgraft_node::settings::Settings;
use pgraft_node::staging::Module;
use pgraft_node::status::NoStatusSink;
use serde_json::Value;

use crate::cluster::{Cluster, DEADLINE, wait_until};

/// Time limit of a request. For some requests, every voter compiles a module.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The reply of a node, or the message of its rejection or failure.
pub(crate) type ReplyOrError = Result<Vec<u8>, String>;

pub(crate) fn ask(socket: &Path, op: Op) -> ReplyOrError {
    let mut client = Client::connect(socket, REQUEST_TIMEOUT).map_err(|error| error.to_string())?;
    match client.ask(op).map_err(|error| error.to_string())? {
        Answer::Outcome { outcome, .. } => outcome.map_err(|rejection| rejection.message),
        Answer::Json(text) => Ok(text.into_bytes()),
        Answer::Failed(failure) => Err(failure.to_string()),
        other => Err(format!("{other:?}")),
    }
}

fn change(socket: &Path, change: &Change, force: bool) -> ReplyOrError {
    ask(socket, Op::Change { change: change.encode(), dry_run: false, force })
}

/// An example machine. `counter-v1` (version 0.1.0) counts in 32 bits. `counter` (0.2.0) counts in
/// 64 bits and migrates the rows.
fn module(name: &str) -> &'static [u8] {
    pgraft_test_modules::test_module(name).component
}

fn stage(socket: &Path, component: &[u8]) -> [u8; 32] {
    let helper = PathBuf::from(env!("CARGO_BIN_EXE_pgraft")).with_file_name("pgraft-compile");
    assert!(helper.exists(), "build it: cargo build --package pgraft-compile");
    try_stage(socket, component).unwrap()
}

fn try_stage(socket: &Path, component: &[u8]) -> Result<[u8; 32], String> {
    let module = Module::new(component)?;
    for (_, op) in module.stage() {
        ask(socket, op)?;
    }
    Ok(module.sha256())
}

pub(crate) fn install(socket: &Path, machine: &str, component: &[u8], force: bool) -> ReplyOrError {
    let (machine, sha256) = (machine.to_owned(), try_stage(socket, component)?);
    let (config, limits) = (Vec::new(), Vec::new());
    change(socket, &Change::Install { machine, sha256, config, limits }, force)
}

fn upgrade(socket: &Path, machine: &str, from: &[u8], to: &[u8], force: bool) -> ReplyOrError {
    let expect = Module::new(from).unwrap().sha256();
    let (machine, sha256, limits) = (machine.to_owned(), stage(socket, to), Vec::new());
    let (any_version, keep_copy) = (false, true);
    let upgrade = Change::Upgrade { machine, sha256, expect, any_version, keep_copy, limits };
    change(socket, &upgrade, force)
}

pub(crate) fn call(socket: &Path, machine: &str, name: &str) -> ReplyOrError {
    ask(socket, Op::Command { machine: machine.to_owned(), payload: name.into() })
}

pub(crate) fn query(socket: &Path, machine: &str, name: &str, stale: bool) -> ReplyOrError {
    ask(socket, Op::Query { machine: machine.to_owned(), payload: name.into(), stale })
}

pub(crate) fn listed(socket: &Path, machine: &str) -> Option<Value> {
    let text = ask(socket, Op::Machines { stale: true }).ok()?;
    let machines: Vec<Value> = serde_json::from_slice(&text).ok()?;
    machines.into_iter().find(|one| one["name"] == machine)
}

#[test]
fn a_machine_is_installed_upgraded_and_removed_while_nodes_restart_and_join() {
    let mut cluster = Cluster::start(3);
    let (old, new) = (module("counter-v1"), module("counter"));
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let socket = cluster.nodes[follower].socket();
    install(&socket, "mine", old, false).unwrap();
    for at in 0..3 {
        call(&cluster.nodes[at].socket(), "mine", "apples").unwrap();
    }
    assert_eq!(query(&socket, "mine", "apples", false).unwrap(), 3_u32.to_le_bytes());

    // While a follower is down, an upgrade fails after some time, but succeeds with `force`.
    let away = (leader + 2) % 3;
    cluster.nodes[away].kill();
    let refused = upgrade(&socket, "mine", old, new, false).unwrap_err();
    assert!(refused.contains(&format!("node {} is not ready", away + 1)), "{refused}");
    upgrade(&socket, "mine", old, new, true).unwrap();
    call(&socket, "mine", "apples").unwrap();
    assert_eq!(query(&socket, "mine", "apples", false).unwrap(), 4_u64.to_le_bytes());
    cluster.boot(away);
    cluster.converge();
    let back = cluster.nodes[away].socket();
    assert_eq!(query(&back, "mine", "apples", true).unwrap(), 4_u64.to_le_bytes());

    // The rollback restores the rows of the old module. They must also be there after a restart.
    let (expect, restore) = (Module::new(new).unwrap().sha256(), true);
    let back_to_old = Change::Rollback { machine: "mine".to_owned(), expect, restore };
    change(&socket, &back_to_old, false).unwrap();
    assert!(cluster.nodes[leader].stop());
    cluster.boot(leader);
    cluster.leader();
    cluster.converge();
    for at in 0..3 {
        let socket = cluster.nodes[at].socket();
        assert_eq!(query(&socket, "mine", "apples", true).unwrap(), 3_u32.to_le_bytes());
        assert_eq!(listed(&socket, "mine").unwrap()["version"], "0.1.0");
    }

    // A node that joins later must get the module from the cluster.
    let newcomer = cluster.start_joining_node();
    let address = cluster.nodes[newcomer].address.clone();
    cluster.nodes[follower]
        .change(&Member::Add { id: 4, name: "node4".to_owned(), address })
        .unwrap();
    wait_until("node 4 is a voter", || {
        cluster.nodes[follower].role_of(4).as_deref() == Some("voter")
    });
    let late = cluster.nodes[newcomer].socket();
    wait_until("node 4 has the machine", || {
        query(&late, "mine", "apples", true) == Ok(3_u32.to_le_bytes().to_vec())
    });
    call(&late, "mine", "apples").unwrap();
    let expect = Module::new(old).unwrap().sha256();
    change(&late, &Change::Remove { machine: "mine".to_owned(), expect }, false).unwrap();
    let gone = call(&late, "mine", "apples").unwrap_err();
    assert!(gone.contains("no machine with that name"), "{gone}");
    cluster.nodes[follower].put("kv", "goes on").unwrap();
}

#[test]
fn an_unusable_module_is_refused_with_a_reason_and_the_cluster_continues() {
    let cluster = Cluster::start(3);
    let socket = cluster.nodes[0].socket();
    // The first eight bytes of a component, followed by invalid bytes.
    let nonsense = [&b"\0asm\x0d\0\x01\0"[..], &[0xff; 64]].concat();
    let refused = install(&socket, "mine", &nonsense, false).unwrap_err();
    assert!(refused.contains("cannot be run"), "{refused}");
    let direct = Op::Command { machine: "machines".to_owned(), payload: vec![1, 4] };
    let refused = ask(&socket, direct).unwrap_err();
    assert!(refused.contains("a request of its own"), "{refused}");
    let step = Change::Migrate { machine: "kv".to_owned(), step: 0 };
    let refused = change(&socket, &step, false).unwrap_err();
    assert!(refused.contains("by itself"), "{refused}");
    let refused = install(&socket, "kv", module("counter"), false).unwrap_err();
    assert!(refused.contains("already, which runs module"), "{refused}");
    cluster.nodes[1].put("kv", "goes on").unwrap();
}

/// A machine whose function `check` refuses a command if `condition` is true.
fn with_check(body: &str, condition: &str) -> Vec<u8> {
    let text = Parts { body, ..Parts::default() }.text();
    let head = "(param i64 i64 i64 i64 i32 i32 i64 i64 i32 i32) (result i32)";
    let accepts = format!("{head} (call $fine))");
    let refuses = format!(
        "{head} {condition}
        (if (then
            (i32.store8 (i32.const 1088) (i32.const 1))
            (i32.store (i32.const 1092) (i32.const 100))
            (i32.store (i32.const 1096) (i32.const 1024))
            (i32.store (i32.const 1100) (i32.const 7))
            (return (i32.const 1088))))
        (call $fine))"
    );
    assert_eq!(text.matches(&accepts).count(), 1);
    component(&text.replace(&accepts, &refuses), Interface::default())
}

#[test]
fn a_command_is_not_refused_because_the_last_entry_is_old() {
    // The command is the time before which it is refused.
    let component = with_check("", "(i64.lt_u (local.get 2) (i64.load (local.get 8)))");
    let cluster = Cluster::start(3);
    install(&cluster.nodes[cluster.leader()].socket(), "mine", &component, false).unwrap();
    let now_ms = || std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    for node in &cluster.nodes {
        let mut client = Client::connect(&node.socket(), REQUEST_TIMEOUT).unwrap();
        let mut not_before = |time_ms: u64| {
            let (machine, payload) = ("mine".to_owned(), time_ms.to_le_bytes().to_vec());
            match client.ask(Op::Command { machine, payload }).unwrap() {
                Answer::Outcome { index, outcome } => (index, outcome.is_ok()),
                other => panic!("{other:?}"),
            }
        };
        let soon_ms = now_ms() + 300;
        wait_until("the command is accepted", || not_before(soon_ms).1);
        let flood: Vec<(u64, bool)> = (0..100).map(|_| not_before(u64::MAX)).collect();
        assert!(flood.iter().all(|&(index, accepted)| !accepted && index < flood[0].0 + 20));
    }
}

#[test]
fn a_command_is_not_refused_because_its_node_is_behind() {
    // The command `?k` is refused until `+k` was applied.
    let body = "(call $put (i32.add (local.get $in) (i32.const 1)) (i32.const 1)
        (local.get $in) (i32.const 1))";
    let is_missing = "
        (call $get (i32.add (local.get 8) (i32.const 1)) (i32.const 1) (i32.const 512))
        (i32.and (i32.eq (i32.load8_u (local.get 8)) (i32.const 0x3f))
            (i32.eqz (i32.load8_u (i32.const 512))))";
    let component = with_check(body, is_missing);

    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let (first, second) =
        (cluster.nodes[leader].socket(), cluster.nodes[(leader + 1) % 3].socket());
    install(&first, "mine", &component, false).unwrap();
    for key in 'a'..='z' {
        call(&first, "mine", &format!("+{key}")).unwrap();
        call(&second, "mine", &format!("?{key}")).unwrap();
    }
    assert_eq!(call(&second, "mine", "?0"), Err("hostile".to_owned()));
}

/// The node runs in this process, because the program `pgraft` has no setting for the compiler.
#[test]
fn a_change_ends_at_its_deadline_while_the_module_is_compiled() {
    let mut cluster = Cluster::start(1);
    assert!(cluster.nodes[0].stop());
    let (name, address) = (cluster.nodes[0].name.clone(), cluster.nodes[0].address.clone());
    let (data_dir, socket) = (cluster.nodes[0].dir.clone(), cluster.nodes[0].socket());
    // The built-in modules are compiled already.
    let compiler = data_dir.with_extension("compiler");
    std::fs::write(&compiler, "#!/bin/sh\nexec sleep 30\n").unwrap();
    std::fs::set_permissions(&compiler, std::fs::Permissions::from_mode(0o755)).unwrap();
    let settings = Settings {
        initial_cluster: format!("{name}={address}"),
        name,
        listen_address: address,
        data_dir,
        socket: socket.clone(),
        compiler: Some(compiler),
        ..Settings::defaults()
    };
    let node = pgraft_node::Node::start(settings, Arc::new(NoStatusSink), Box::new(|| {})).unwrap();
    wait_until("the node accepts writes", || cluster.nodes[0].put("key", "value").is_ok());

    let (machine, sha256) = ("mine".to_owned(), try_stage(&socket, module("counter")).unwrap());
    let install = Change::Install { machine, sha256, config: Vec::new(), limits: Vec::new() };
    let op = Op::Change { change: install.encode(), dry_run: false, force: false };
    let answer = Client::connect(&socket, DEADLINE).unwrap().ask(op).unwrap();
    let Answer::Failed(failure) = answer else { panic!("{answer:?}") };
    assert_eq!(failure.kind, FailureKind::NotReady, "{failure}");
    assert!(node.stop(REQUEST_TIMEOUT));
}

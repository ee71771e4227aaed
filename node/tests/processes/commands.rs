//! Tests of the commands of `pgraft` for leases, history, compaction and completions.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use pgraft_kv::{Command as Change, HISTORY_EVENTS_MAX, Op, Put, Txn};
use pgraft_node::client::Client;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, wait_until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_pgraft");

/// The program with the words of `line` as arguments. `''` is an empty argument.
pub(crate) fn command(node: &Node, line: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.env("PGRAFT_SOCKET", node.socket()).env("PGRAFT_TIMEOUT", "60000");
    command.args(line.split(' ').map(|word| word.trim_matches('\'')));
    command
}

pub(crate) fn output(node: &Node, line: &str) -> String {
    let output = command(node, line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

pub(crate) fn as_json(node: &Node, line: &str) -> Value {
    serde_json::from_str(&output(node, &format!("{line} --json"))).unwrap()
}

pub(crate) fn assert_fails(node: &Node, line: &str, code: i32, message: &str) {
    let output = command(node, line).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && printed.contains(message), "{line}: {output:?}");
}

/// Starts `pgraft lease keep-alive`, and waits until it has renewed the lease.
fn keep_alive(node: &Node, id: &str, renewals: usize) -> Child {
    let mut command = command(node, &format!("lease keep-alive {id}"));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    for _ in 0..renewals {
        let line = lines.next().expect("the command goes on").unwrap();
        assert!(line.starts_with(&format!("lease {id} ttl ")), "{line}");
    }
    child
}

/// Waits until the command has failed, and returns its messages.
fn failure_of(mut child: Child) -> String {
    wait_until("keep-alive ends", || child.try_wait().unwrap().is_some());
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn leases_are_granted_shown_and_revoked() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    assert_eq!(output(node, "lease list"), "");
    let id = output(node, "lease grant 600");
    assert_eq!(output(node, "lease list"), id);
    output(node, &format!("kv put a 1 --lease {id}"));
    assert_eq!(
        output(node, &format!("lease keep-alive {id} --once")),
        format!("lease {id} ttl 600")
    );
    let shown = output(node, &format!("lease ttl {id} --keys"));
    assert!(shown.starts_with(&format!("lease {id} ttl 600 remaining ")), "{shown}");
    assert!(shown.ends_with("\na"), "{shown}");
    // The time passes although nobody else writes to the log.
    wait_until("the remaining time falls", || {
        as_json(node, &format!("lease ttl {id}"))["remaining"].as_i64().unwrap() < 599
    });
    assert_eq!(output(node, &format!("lease revoke {id}")), "revoked revision 3");
    assert_eq!(node.get("a").unwrap(), None);
    for line in ["lease revoke", "lease ttl", "lease keep-alive", "kv put a 1 --lease"] {
        assert_fails(node, &format!("{line} {id}"), 1, &format!("lease {id} has ended"));
    }

    let granted = as_json(node, "lease grant 600 --id -255");
    assert_eq!(granted, json!({ "revision": 3, "id": -255, "ttl": 600 }));
    output(node, "kv put b 1 --lease -255");
    assert_eq!(as_json(node, "lease ttl 0xffffffffffffff01 --keys")["keys"], json!(["b"]));
    assert_eq!(as_json(node, "lease list"), json!({ "revision": 4, "ids": [-255] }));
    assert_fails(node, "lease grant 600 --id -255", 1, "the id -255 is in use");
    assert_eq!(as_json(node, "lease revoke -255"), json!({ "revision": 5, "id": -255 }));
    assert_fails(node, "lease grant 0", 2, "0 is not in 1..=9000000000");
    assert_fails(node, "lease ttl 694d7a", 2, "write 0x before an id that etcdctl has printed");
}

#[test]
fn keep_alive_renews_a_lease_until_it_ends_or_the_node_stays_away() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let id = output(node, "lease grant 4");
    // These renewals take longer than the time to live.
    let renewing = keep_alive(node, &id, 5);
    output(node, &format!("lease revoke {id}"));
    let printed = failure_of(renewing);
    assert!(printed.contains(&format!("lease {id} has ended")), "{printed}");

    let id = output(node, "lease grant 4");
    let renewing = keep_alive(node, &id, 1);
    node.kill();
    let printed = failure_of(renewing);
    assert!(printed.contains("could not be renewed for 4 seconds"), "{printed}");
    assert_eq!(printed.matches("trying again").count(), 1, "{printed}");
}

#[test]
fn the_history_is_listed_and_compacted() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    assert_eq!(output(node, "kv history a"), "");
    for line in ["kv put a 1", "kv put ab 2", "kv put a 3", "kv del a", "kv put b 4"] {
        output(node, line);
    }
    assert_eq!(output(node, "kv history a"), "2\tput\ta\t1\n4\tput\ta\t3\n5\tdelete\ta");
    let from_3 = "3\tput\tab\t2\n4\tput\ta\t3\n5\tdelete\ta";
    assert_eq!(output(node, "kv history a --prefix --from 3"), from_3);
    let deleted = json!({ "type": "delete", "kv": { "key": "a", "mod_revision": 5 } });
    let listed = as_json(node, "kv history a --from 5");
    assert_eq!(listed, json!({ "revision": 6, "events": [deleted] }));
    assert_eq!(output(node, "kv history a --from 99"), "");
    assert_fails(node, "kv history ''", 1, "add --prefix");

    assert_eq!(output(node, "kv compact 3"), "compacted revision 3");
    assert_eq!(output(node, "kv history a --prefix --stale"), from_3);
    assert_fails(node, "kv history a --from 2", 1, "use --from 3 or higher");
    for revision in [3, 7] {
        let why = format!("revision {revision}; the history begins at revision 3 and ends at 6");
        assert_fails(node, &format!("kv compact {revision}"), 1, &why);
    }
    assert_eq!(as_json(node, "kv compact 6"), json!({ "revision": 6, "compact_revision": 6 }));

    // These changes need several replies.
    let keys: Vec<String> = (0..HISTORY_EVENTS_MAX + 200).map(|key| format!("k{key}")).collect();
    let mut client = Client::connect(&node.socket(), WAIT_TIMEOUT).unwrap();
    for part in keys.chunks(100) {
        let success = part.iter().map(|key| Op::Put(Put::new(key.as_str(), ""))).collect();
        client.kv_command(&Change::Txn(Txn { success, ..Txn::default() })).unwrap();
    }
    let listed = output(node, "kv history '' --prefix --from 7");
    let listed: Vec<&str> = listed.lines().map(|line| line.split('\t').nth(2).unwrap()).collect();
    assert_eq!(listed, keys);
}

#[test]
fn bash_completes_commands_and_flags() {
    let script = r#"source <("$0" completions bash)
        COMP_WORDS=(pgraft "$@"); COMP_CWORD=$#
        _pgraft pgraft "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}""#;
    for (typed, completed) in [("lease ke", "keep-alive\n"), ("kv history --fr", "--from\n")] {
        let mut bash = Command::new("bash");
        let output = bash.args(["-c", script, PROGRAM]).args(typed.split(' ')).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), completed, "{output:?}");
    }
    for (shell, begin) in [("zsh", "#compdef pgraft"), ("fish", "complete -c pgraft")] {
        let output = Command::new(PROGRAM).args(["completions", shell]).output().unwrap();
        let script = String::from_utf8(output.stdout).unwrap();
        assert!(script.contains(begin) && script.contains("keep-alive"), "{shell}");
    }
}

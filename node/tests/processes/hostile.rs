//! Installs and calls every hostile module in a cluster of three processes. All nodes must refuse
//! it with the same message, or reject its command with the same code. The nodes and the other
//! machines must continue to work.

use std::path::Path;
use std::time::Duration;

use pgraft_hostile::{Expected, all};
use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Op};

use crate::cluster::Cluster;
use crate::machines::{install, listed};

/// Time for a command that uses all its fuel, in a debug build on a busy computer.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The machine's reply, or the code of its rejection.
fn outcome(socket: &Path, op: Op) -> Result<Vec<u8>, u32> {
    let mut client = Client::connect(socket, COMMAND_TIMEOUT).unwrap();
    match client.ask(op).unwrap() {
        Answer::Outcome { outcome, .. } => outcome.map_err(|rejection| rejection.code),
        other => panic!("{other:?}"),
    }
}

/// The reason of a refusal, without the module's hash.
fn refusal_reason(refused: &str) -> &str {
    refused.split_once("cannot be run: ").map_or(refused, |(_, why)| why)
}

#[test]
fn invalid_modules_are_refused_identically_by_every_node() {
    let cluster = Cluster::start(3);
    let sockets = [0, 1, 2].map(|at| cluster.nodes[at].socket());
    for (at, module) in all().into_iter().enumerate() {
        let (Expected::Refused(expected) | Expected::NotLoaded(expected)) = module.expected else {
            continue;
        };
        let refused = [0, 1].map(|more| {
            let socket = &sockets[(at + more) % 3];
            install(socket, "mine", &module.bytes, false).expect_err(module.name)
        });
        println!("{}: {}", module.name, refused[0]);
        // The client itself refuses files that are not a component or are too large.
        let not_sent = ["this is no WebAssembly component", "bytes, at most"];
        let known = |text: &str| refused[0].contains(text);
        assert!(known(expected) || not_sent.iter().any(|text| known(text)), "{}", module.name);
        assert_eq!(refusal_reason(&refused[0]), refusal_reason(&refused[1]), "{}", module.name);
    }
    for (at, socket) in sockets.iter().enumerate() {
        assert!(listed(socket, "mine").is_none(), "node {at} has it");
        cluster.nodes[at].put("kv", "goes on").unwrap();
    }
}

#[test]
fn hostile_commands_are_rejected_identically_and_do_no_harm() {
    let cluster = Cluster::start(3);
    let sockets = [0, 1, 2].map(|at| cluster.nodes[at].socket());
    for (at, module) in all().into_iter().enumerate() {
        let (command, expected) = match module.expected {
            Expected::Rejected { command, code } => (command, Err(code)),
            Expected::Answered { command, reply } => (command, Ok(reply)),
            Expected::Refused(_) | Expected::NotLoaded(_) => continue,
        };
        let (socket, machine) = (&sockets[at % 3], module.name.to_owned());
        println!("{machine}");
        install(socket, &machine, &module.bytes, false).unwrap();
        let op = Op::Command { machine: machine.clone(), payload: command.clone() };
        assert_eq!(outcome(socket, op), expected, "{machine}");
        cluster.nodes[at % 3].put("kv", "goes on").unwrap();
        // The same payload as a query must also give the same result on every node.
        cluster.converge();
        let answers = sockets.each_ref().map(|socket| {
            let (machine, payload) = (machine.clone(), command.clone());
            outcome(socket, Op::Query { machine, payload, stale: true })
        });
        assert!(answers.iter().all(|answer| *answer == answers[0]), "{machine}: {answers:?}");
    }
    cluster.converge();
    let replies = sockets.each_ref().map(|socket| {
        let named = all().into_iter().map(|module| listed(socket, module.name));
        named.map(|one| one.map(|one| one.to_string())).collect::<Vec<_>>()
    });
    assert!(replies.iter().all(|one| *one == replies[0]), "{replies:?}");
    println!("{:?}", replies[0].iter().flatten().next());
    for node in &cluster.nodes {
        node.put("kv", "goes on").unwrap();
    }
}

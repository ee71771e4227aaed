//! Runs the `pgraft` commands of docs/INSTALL.md as they are written there.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Command;
use std::time::Duration;

use pgraft_servers::{Process, free_ports, page, poll};

#[test]
fn the_commands_of_the_page_work_as_written() {
    let folder = tempfile::tempdir().unwrap();
    let bash = || {
        let mut bash = Command::new("bash");
        bash.current_dir(&folder).env("PROGRAM", env!("CARGO_BIN_EXE_pgraft"));
        bash
    };
    let run = |words: &str| page::run(&mut bash(), &format!("\"$PROGRAM\" {words}"));
    let blocks = page::blocks(&page::read("docs/INSTALL.md"));
    let lines = blocks.iter().flat_map(|block| block.text.lines());
    let commands: Vec<&str> = lines.filter_map(|line| line.strip_prefix("pgraft ")).collect();
    assert!(commands.len() > 8, "only {commands:?} were found in the page");
    assert!(commands[0].starts_with("node "), "the first command starts a node");
    // The page's port may be in use on this computer, so it is replaced.
    let serve = commands[0].replace(":7001", &format!(":{}", free_ports(1)[0]));
    let serve = format!("exec \"$PROGRAM\" {serve}");
    let _node = Process::start(bash().args(["-c", &serve]), &folder.path().join("log")).unwrap();
    let ready = || run("--socket data1/pgraft.sock kv put ready yes").ok();
    poll(Duration::from_secs(120), ready).expect("the node starts");
    for words in &commands[1..] {
        assert!(!run(words).unwrap()[0].is_empty(), "{words} printed nothing");
    }
}

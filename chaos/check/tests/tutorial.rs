//! Runs every command of the tutorial in docs/MACHINES.md, and of docs/TYPESCRIPT.md, in one
//! shell. Differences from a user's shell: the programs and libraries that are already built, free
//! ports instead of those on the page, and an empty home folder.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use pgraft_servers::free_ports;
use pgraft_servers::page::{self, Block};

const PAGE: &str = "docs/MACHINES.md";
/// The first heading after the tutorial.
const END: &str = "\n## Run machines in a cluster\n";

fn blocks() -> Vec<Block> {
    let blocks = page::blocks(page::read(PAGE).split_once(END).unwrap().0);
    blocks.into_iter().filter(|block| block.language == "sh").collect()
}

fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// The folder that contains the programs of this build.
fn programs() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_pgraft-check")).parent().unwrap().to_owned()
}

/// All commands of the page as one script.
fn script(blocks: &[Block]) -> String {
    let end = "[ ! -f dev.log ] || cat dev.log >&2; for job in $(jobs -p); do kill -9 $job; done";
    let mut script = format!("trap '{end}' EXIT\n");
    for Block { text, .. } in blocks {
        script.push_str(&format!("set -x\n{text}{{ set +x; }} 2>&-\n"));
    }
    let programs = programs();
    script = script.replace("cargo build", &build(&programs));
    script = script.replace("$PWD/target/debug", &programs.to_string_lossy());
    for (port, free) in (7001..).zip(free_ports(3)) {
        script = script.replace(&format!(":{port}"), &format!(":{free}"));
    }
    script
}

/// The command that builds the programs. `cargo test` has usually built all of them. Building only
/// some packages would compile half of the workspace again with other features.
fn build(programs: &Path) -> String {
    let there = |name: &&str| programs.join(name).is_file();
    let profile = if cfg!(debug_assertions) { "" } else { " --release" };
    match ["pgraft", "pgraft-compile", "pgraft-check"].iter().all(there) {
        true => "echo built before: cargo build".to_owned(),
        false => format!("cargo build --quiet{profile}"),
    }
}

/// The check must stop at the planted mistake, and show only a put and a take.
fn assert_the_mistake_is_shown_with_two_commands(stdout: &str) {
    let lines = stdout.lines().skip_while(|line| !line.contains(" FAILED "));
    let lines: Vec<&str> = lines.take_while(|line| *line != "found").collect();
    let beginnings = [
        "sequences          FAILED   the invariant fails after 2 commands: there is a row for",
        "    1. {\"put\":",
        "    2. {\"take\":",
        "    again: ",
        "report: ",
        "FAILED",
    ];
    assert_eq!(lines.len(), beginnings.len(), "{lines:#?}");
    for (line, beginning) in lines.iter().zip(beginnings) {
        assert!(line.starts_with(beginning), "{lines:#?}");
    }
}

#[test]
fn every_command_of_the_page_works_with_a_shorter_check() {
    let mut blocks = blocks();
    let check = &mut blocks.iter_mut().find(|block| block.is_in("Check")).unwrap().text;
    *check = format!("{} --only sequences --only orders\n", check.trim_end());
    run(&blocks);
}

#[test]
#[ignore = "simulates nine clusters; scripts/test --all runs it"]
fn every_command_of_the_page_works_as_written() {
    run(&blocks());
}

#[test]
#[ignore = "needs npm, and compiles QuickJS several times; scripts/test --all runs it"]
fn every_command_of_the_page_for_typescript_works() {
    let mut blocks = page::blocks(&page::read("docs/TYPESCRIPT.md"));
    blocks.retain(|block| block.language == "sh");
    let (home, mut shell) = (tempfile::tempdir().unwrap(), Command::new("timeout"));
    let path = format!("{}:{}", programs().display(), std::env::var("PATH").unwrap());
    shell.args(["900", "bash"]).current_dir(&home).env("PATH", path);
    let end = "while pgraft status; do sleep 0.2; done\n";
    let [stdout, _] = page::run(&mut shell, &(script(&blocks) + end)).unwrap();
    for says in ["\nPASSED\n", r#""changed" of value would be read"#, r#""amount":3,"seen":"2"#] {
        assert!(stdout.contains(says), "{says}: {stdout}");
    }
}

#[test]
#[ignore = "needs npm and PostgreSQL, and compiles QuickJS often; scripts/test --all runs it"]
fn every_command_of_the_seat_booking_works() {
    let mut blocks = page::blocks(&page::read("docs/BOOKING.md"));
    blocks.retain(|block| block.language == "sh");
    let (home, mut shell) = (tempfile::tempdir().unwrap(), Command::new("bash"));
    fs::set_permissions(&home, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    shell.current_dir(checkout()).env("TMPDIR", home.path());
    shell.env("PGRAFT_BINDIR", pgraft_servers::Installation::of(17).programs());
    let script = script(&blocks).replacen("trap '", "trap 'cluster --destroy; ", 1);
    let [stdout, _] = page::run(&mut shell, &script).unwrap();
    let parts = Vec::from_iter(stdout.split("\nfound\n"));
    assert!(
        parts.len() == 4 && parts[..3].iter().all(|it| it.contains("is sold, but still held")),
        "{stdout}"
    );
    assert!(
        !parts[3].contains("never accepted") && parts[3].contains("7 Ada Lovelace 5938"),
        "{stdout}"
    );
    assert!(parts[3].contains("ada 5938"), "{stdout}");
}

fn run(blocks: &[Block]) {
    // The projects of both tests have the same name and the same build folder.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _alone = RUNNING.lock();
    assert!(blocks.len() >= 8, "only {} blocks were found", blocks.len());
    let home = tempfile::tempdir().unwrap();
    // Reuses the build folder of other tests, because the SDK's macros take a minute to compile.
    let guests = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("guests");
    fs::create_dir(home.path().join(".cargo")).unwrap();
    let config = format!("[build]\nbuild-dir = {guests:?}\n");
    fs::write(home.path().join(".cargo/config.toml"), config).unwrap();
    let mut shell = Command::new("bash");
    shell.current_dir(checkout());
    // The home folder is empty, but cargo and rustup must keep their real folders.
    let real = PathBuf::from(std::env::var_os("HOME").unwrap_or_default());
    for (variable, usual) in [("CARGO_HOME", ".cargo"), ("RUSTUP_HOME", ".rustup")] {
        if std::env::var_os(variable).is_none() {
            shell.env(variable, real.join(usual));
        }
    }
    shell.env("HOME", home.path());
    // `cargo test` sets variables that a user's shell does not have.
    for (name, _) in std::env::vars() {
        let is_own = name == "CARGO_HOME" || name == "CARGO_TARGET_DIR";
        if name.starts_with("CARGO") && !is_own {
            shell.env_remove(name);
        }
    }
    let [stdout, _] = page::run(&mut shell, &script(blocks)).expect("the page runs to its end");
    for (heading, says) in [("Test", "native "), ("Check", "report: ")] {
        assert!(stdout.contains(says), "{heading} printed no {says:?}");
    }
    assert_the_mistake_is_shown_with_two_commands(&stdout);
    for (says, count) in [("found", 1), ("refused", 2)] {
        assert_eq!(stdout.lines().filter(|line| *line == says).count(), count, "{says}");
    }
}

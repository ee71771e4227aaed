//! Runs `pgraft-check check` on a correct module, on modules with planted bugs, and with invalid
//! arguments. The test machine `counter` misbehaves when it receives certain commands.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use tempfile::TempDir;

const OPERATIONS: &str = "machine = \"counter\"\n\
    [[operation]]\ncall = \"command\"\nweight = 30\ntext = \"name{k}\"\ndraw = { k = [1, 5] }\n\
    [[operation]]\ncall = \"query\"\nweight = 10\ntext = \"name{k}\"\ndraw = { k = [1, 5] }\n";

/// A folder with a module and its operations.toml.
struct Fixture {
    folder: TempDir,
}

impl Fixture {
    /// The machine `counter`. `more` is an additional command that it receives.
    fn new(more: &str) -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        let counter = pgraft_test_modules::test_module("counter");
        fs::write(folder.path().join("counter.wasm"), counter.component).unwrap();
        let more = match more {
            "" => String::new(),
            text => format!("[[operation]]\ncall = \"command\"\nweight = 10\ntext = \"{text}\"\n"),
        };
        fs::write(folder.path().join("operations.toml"), format!("{OPERATIONS}{more}")).unwrap();
        Fixture { folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn check(&self, words: &[&str]) -> Output {
        self.check_file("counter.wasm", words)
    }

    fn check_file(&self, name: &str, words: &[&str]) -> Output {
        let (file, out) = (self.path(name), self.path("out"));
        let (file, out) = (file.to_str().unwrap(), out.to_str().unwrap());
        run(&[
            &["check", file, "--seed", "3", "--seeds", "1", "--shrink", "2", "--out", out],
            words,
        ]
        .concat())
    }
}

fn run(words: &[&str]) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_pgraft-check"));
    // An installed program does not get the large stacks of .cargo/config.toml.
    program.env("RUST_MIN_STACK", "65536").args(words).output().unwrap()
}

fn printed(output: &Output) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    text(&output.stdout) + &text(&output.stderr)
}

#[test]
fn a_correct_machine_passes_and_has_a_report() {
    let fixture = Fixture::new("");
    let parts = ["--only", "facts", "--only", "sequences", "--only", "orders", "--only", "crashes"];
    let output = fixture.check(&parts);
    let text = printed(&output);
    assert_eq!(output.status.code(), Some(0), "{text}");
    for part in ["facts ", "sequences ", "orders ", "crashes ", "invariant ", "keys ", "outcomes "]
    {
        let line = text.lines().find(|line| line.starts_with(part));
        assert!(line.is_some_and(|line| line.contains("PASSED")), "{part}: {text}");
    }
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().last(), Some("PASSED"));
    let report = fs::read_to_string(fixture.path("out/report.html")).unwrap();
    assert!(report.contains("PASSED: counter 0.2.0") && report.contains("crashes-3.html"));
    assert!(fixture.path("out/crashes-3.html").is_file());
}

#[test]
fn scenarios_that_do_not_fit_into_the_time_are_named() {
    let text = printed(&Fixture::new("").check(&["--seconds", "0"]));
    assert!(text.contains("\nquiet ") && !text.contains("\ncrashes "), "{text}");
    assert!(text.contains("PASSED, but the migration never ran"), "{text}");
    assert!(text.contains("--seconds left no time for crashes, "), "{text}");
}

/// Runs a check that must fail. Returns the line of `part` and the whole output.
fn found(more: &str, only: &str, part: &str) -> (String, String) {
    let output = Fixture::new(more).check(&["--only", only]);
    let text = printed(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let line = text.lines().find(|line| line.starts_with(part)).unwrap_or_default().to_owned();
    assert!(line.contains("FAILED"), "{part}: {text}");
    (line, text)
}

#[test]
fn canary_a_broken_invariant_is_found_by_the_model_in_the_fewest_entries() {
    let (line, text) = found("!break", "orders", "orders ");
    assert!(line.contains("fails after 1 command: somebody sent !break"), "{line}");
    assert!(text.contains("\n    1. !break -> "), "{text}");
    assert!(text.contains("again: pgraft-check check ") && text.contains("--seed 3"), "{text}");
}

#[test]
fn canary_a_broken_invariant_is_found_in_a_cluster_and_reduced() {
    let (line, text) = found("!break", "crashes", "crashes ");
    assert!(line.contains("fails after 1 command: somebody sent !break"), "{line}");
    assert!(text.contains("\n    1. !break -> "), "{text}");
    assert!(text.contains("--only crashes --seed 3 --seeds 1"), "{text}");
}

#[test]
#[ignore = "simulates a cluster; scripts/test --all runs it"]
fn canary_a_keyed_machine_that_sees_other_keys_is_found() {
    let (_, text) = found("!peek", "quiet", "keys ");
    assert!(text.contains("Smallest failing case, found after "), "{text}");
    assert!(text.contains("calls itself keyed, but at index"), "{text}");
    assert!(text.contains("\"!peek\" of key \"!peek\""), "{text}");
}

#[test]
#[ignore = "simulates a cluster; scripts/test --all runs it"]
fn canary_a_module_that_traps_is_reported() {
    let (line, _) = found("!panic", "quiet", "outcomes ");
    assert!(line.contains("the module trapped: as asked") && line.contains("!panic"), "{line}");
}

#[test]
fn canary_no_part_passes_without_an_accepted_command() {
    let fixture = Fixture::new("");
    fs::write(fixture.path("operations.toml"), OPERATIONS.replacen("name{k}", "!half", 1)).unwrap();
    let from = format!("--from={}", fixture.path("counter.wasm").display());
    let output = fixture.check(&[&from, "--only=sequences", "--only=orders", "--only=quiet"]);
    let text = printed(&output);
    assert!(output.status.code() == Some(1) && !text.contains("PASSED\n"), "{text}");
    for part in ["upgrade", "sequences", "orders", "quiet"] {
        assert!(text.contains(&format!("{part:18} UNKNOWN")), "{part}: {text}");
    }
}

fn refused(output: &Output, names: &[&str]) {
    let text = printed(output);
    assert_eq!(output.status.code(), Some(2), "{text}");
    for name in names {
        assert!(text.contains(name), "{name}: {text}");
    }
}

#[test]
fn invalid_input_is_refused_with_a_reason() {
    let fixture = Fixture::new("");
    refused(&fixture.check_file("none.wasm", &[]), &["none.wasm: there is no such file"]);
    refused(&fixture.check(&["--seeds", "0"]), &["--seeds"]);
    refused(&fixture.check(&["--only", "storms"]), &["--only storms", "crashes", "orders"]);
    let write = |name: &str, bytes: &[u8]| fs::write(fixture.path(name), bytes).unwrap();
    write("text.wasm", b"no machine");
    refused(&fixture.check_file("text.wasm", &[]), &["text.wasm: not WASM"]);
    write("empty.wasm", b"");
    refused(&fixture.check_file("empty.wasm", &[]), &["empty.wasm: not WASM: the file is empty"]);
    write("bare.wasm", &wat::parse_str("(module)").unwrap());
    refused(&fixture.check_file("bare.wasm", &[]), &["bare.wasm: ", "guest"]);
    let foreign = "(component (import \"wasi:clocks/wall-clock@0.2.0\" (instance)))";
    write("foreign.wasm", &wat::parse_str(foreign).unwrap());
    let words = ["foreign.wasm: ", "it imports wasi:clocks/wall-clock@0.2.0"];
    refused(&fixture.check_file("foreign.wasm", &[]), &words);
    write("kv.toml", OPERATIONS.replace("\"counter\"", "\"kv\"").as_bytes());
    let kv = fixture.path("kv.toml");
    let words = ["--operations", kv.to_str().unwrap(), "--only", "quiet"];
    refused(&fixture.check(&words), &["kv is built in"]);
    write("operations.toml", OPERATIONS.replace("draw", "drawn").as_bytes());
    refused(&fixture.check(&[]), &["operations.toml: ", "drawn"]);
    fs::remove_file(fixture.path("operations.toml")).unwrap();
    refused(&fixture.check(&[]), &["counter.wasm: there is no file", "--operations"]);
}

#[test]
fn canary_a_missing_invariant_is_reported() {
    // A put, because a run in which no command is accepted does not pass.
    let fixture = Fixture::new(r"\u0001\u0001\u0001k\u0001v\u0000\u0000\u0000\u0000");
    let kv = pgraft_test_modules::test_module("kv-next");
    fs::write(fixture.path("kv.wasm"), kv.component).unwrap();
    let text = printed(&fixture.check_file("kv.wasm", &["--only", "facts", "--only", "orders"]));
    assert!(text.contains("\nPASSED, but the machine never accepted operation 1 ("), "{text}");
    assert!(text.contains(", and no invariant is defined\n"), "{text}");
    assert!(!text.contains("the invariant held"), "{text}");
}

#[test]
fn a_new_module_must_work_with_the_rows_of_the_old_one() {
    let fixture = Fixture::new("");
    for name in ["counter-v1", "counter", "counter-narrow"] {
        let component = pgraft_test_modules::test_module(name).component;
        fs::write(fixture.path(&format!("{name}.wasm")), component).unwrap();
    }
    for (old, new, expected) in [
        ("counter-v1", "counter", "goes on with the rows of version 0.1.0"),
        ("counter", "counter-v1", "the rows have schema 2; the module reads 1 to 1"),
        ("counter", "counter-narrow", "on the rows of version 0.2.0: "),
    ] {
        let from = fixture.path(&format!("{old}.wasm")).display().to_string();
        // Version 0.2.0 answers with wider numbers.
        let declared = OPERATIONS.replace("call =", "changed_in = '0.2.0'\ncall =");
        let operations = if new == "counter" { &declared } else { OPERATIONS };
        fs::write(fixture.path("operations.toml"), operations).unwrap();
        let arguments = ["--from", &from, "--only", "facts"];
        let output = fixture.check_file(&format!("{new}.wasm"), &arguments);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains(expected), "{old} to {new}: {text}");
        assert_eq!(output.status.success(), new == "counter", "{text}");
    }
}

//! Runs `pgraft-check new`, `build` and `test` for projects in all languages. `tutorial.rs` tests
//! more of Rust. `scripts/setup` installs the compilers.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

fn run(folder: &Path, words: &[&str]) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_pgraft-check"));
    program.args(words).current_dir(folder).output().unwrap()
}

fn printed(output: &Output) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    text(&output.stderr) + &text(&output.stdout)
}

/// Creates a new project and moves it, then builds and tests it without changes.
fn create_build_and_test(language: &str, version: &str) {
    let folder = tempfile::tempdir().unwrap();
    let done = |words: &[&str]| {
        let output = run(folder.path(), words);
        let text = printed(&output);
        assert!(output.status.success(), "{words:?}: {text}");
        text
    };
    fs::create_dir(folder.path().join("first")).unwrap();
    done(&["new", "my-machine", "--lang", language, "--within", "first"]);
    fs::rename(folder.path().join("first/my-machine"), folder.path().join("my-machine")).unwrap();
    assert!(folder.path().join("my-machine/README.md").is_file());
    let built = done(&["build", "my-machine", "--out", "here.wasm"]);
    assert!(built.contains("here.wasm: ") && folder.path().join("here.wasm").is_file(), "{built}");
    let tested = done(&["test", "my-machine", "--seed", "3", "--entries", "60"]);
    for part in ["facts", "determinism", "snapshot", "crash", "outcomes", "tables"] {
        let line = tested.lines().find(|line| line.starts_with(part));
        assert!(line.is_some_and(|line| line.contains(" PASSED ")), "{part}: {tested}");
    }
    assert!(tested.contains(&format!("my-machine {version}")), "{tested}");
    assert_eq!(tested.lines().last(), Some("PASSED"));
}

#[test]
#[ignore = "needs zig and QuickJS: scripts/test --all"]
fn a_new_c_project_builds_and_passes() {
    create_build_and_test("c", "1.0.0");
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("machine.c"), "not C").unwrap();
    let output = run(folder.path(), &["test", "."]);
    assert_eq!(output.status.code(), Some(2));
    assert!(printed(&output).contains("machine.c"));
}

#[test]
#[ignore = "needs zig and QuickJS: scripts/test --all"]
fn a_new_zig_project_builds_and_passes() {
    create_build_and_test("zig", "1.0.0");
}

#[test]
#[ignore = "compiles QuickJS twice; scripts/test --all runs it"]
fn a_new_javascript_project_builds_and_passes() {
    create_build_and_test("js", "1.0.0");
}

#[test]
#[ignore = "compiles the dependencies of the SDK twice; scripts/test --all runs it"]
fn a_new_rust_project_builds_and_passes() {
    create_build_and_test("rust", "0.1.0");
}

#[test]
fn a_new_project_names_the_checkout_only_with_the_option_sdk() {
    let folder = tempfile::tempdir().unwrap();
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let files_with_checkout = |name: &str, options: &[&str]| {
        assert!(run(folder.path(), &[&["new", name], options].concat()).status.success());
        let mut grep = Command::new("grep");
        grep.args(["--recursive", "--files-with-matches", "--fixed-strings"]);
        printed(&grep.arg(checkout).arg(name).current_dir(&folder).output().unwrap())
    };
    for language in ["rust", "c", "zig", "js", "ts"] {
        assert_eq!(files_with_checkout(language, &["--lang", language]), "");
    }
    let sdk = checkout.join("statemachines/sdk");
    let files = files_with_checkout("linked", &["--sdk", sdk.to_str().unwrap()]);
    assert_eq!(files, "linked/Cargo.toml\n");
}

#[test]
fn the_error_for_a_missing_tool_has_a_command_that_needs_no_checkout() {
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path().to_str().unwrap();
    // A Rust without the target. It names its current folder, by which rustup selects a toolchain.
    let rustc = folder.path().join("rustc");
    let script = "#!/bin/sh\n[ \"$*\" = '--print sysroot' ] && exec pwd\nexec rustc \"$@\"\n";
    fs::write(&rustc, script).unwrap();
    fs::set_permissions(&rustc, fs::Permissions::from_mode(0o755)).unwrap();
    let no_tools = [("PGRAFT_TOOLS", here), ("CARGO_HOME", here), ("PATH", here)];
    for (language, variables, parts) in [
        ("rust", &[("RUSTC", rustc.to_str().unwrap())][..], ["rust/lib/", "rustup target add"]),
        ("c", &no_tools, ["zig is missing", "python3 -m pip install"]),
        ("ts", &no_tools, ["esbuild is missing", "npm install"]),
    ] {
        assert!(run(folder.path(), &["new", language, "--lang", language]).status.success());
        let mut program = Command::new(env!("CARGO_BIN_EXE_pgraft-check"));
        program.args(["build", language]).envs(variables.iter().copied()).current_dir(here);
        let text = printed(&program.output().unwrap());
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

#[test]
fn new_build_and_test_refuse_invalid_input_with_a_reason() {
    let folder = tempfile::tempdir().unwrap();
    let refused = |words: &[&str], says: &[&str]| {
        let output = run(folder.path(), words);
        let text = printed(&output);
        assert_eq!(output.status.code(), Some(2), "{words:?}: {text}");
        for says in says {
            assert!(text.contains(says), "{says}: {text}");
        }
    };
    refused(&["new", "My_Lock"], &["\"My_Lock\"", "small letters"]);
    refused(&["new", "kv"], &["\"kv\"", "the cluster uses it itself"]);
    refused(&["new", "lock", "--lang", "cobol"], &["cobol", "rust", "zig"]);
    refused(&["new", "lock", "--sdk", "nowhere"], &["--sdk nowhere", "Cargo.toml"]);
    assert!(!folder.path().join("lock").exists(), "a refusal leaves nothing behind");
    fs::create_dir(folder.path().join("lock")).unwrap();
    refused(&["new", "lock"], &["lock already exists"]);
    refused(&["build", "lock"], &["no machine in", "Cargo.toml", "machine.c"]);
    refused(&["build", "nothing"], &["nothing: there is no such file or folder"]);
    refused(&["test", "nothing"], &["nothing: there is no such file or folder"]);
    refused(&["check", "nothing"], &["nothing: there is no such file or folder"]);
    refused(&["test", "lock", "--entries", "0"], &["--entries 0"]);
}

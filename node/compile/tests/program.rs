//! Tests of `pgraft-compile` as a separate process: its input, output and exit code.
#![expect(clippy::unwrap_used, reason = "a test panics")]

use std::io::Write;
use std::process::{Command, Output, Stdio};

use pgraft_engine::compiler_protocol::{COMPILED, REFUSED, URGENT_VARIABLE};

fn run(component: &[u8]) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_pgraft-compile"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    // The program may refuse the component before it has read all of it.
    let _refused_early = input.write_all(component);
    drop(input);
    child.wait_with_output().unwrap()
}

fn refused(component: &[u8]) -> String {
    let output = run(component);
    assert_eq!(output.status.code(), Some(i32::from(REFUSED)), "{output:?}");
    assert_eq!(output.stdout[0], REFUSED);
    String::from_utf8(output.stdout[1..].to_vec()).unwrap()
}

#[test]
fn the_program_and_the_library_compile_to_the_same_code() {
    let component = wat::parse_str(
        r#"(component
          (core module $m (func (export "f")))
          (core instance $i (instantiate $m))
          (func $f (canon lift (core func $i "f")))
          (instance $guest (export "f" (func $f)))
          (export "pgraft:machine/guest@0.1.0" (instance $guest)))"#,
    )
    .unwrap();
    let output = run(&component);
    assert_eq!(output.status.code(), Some(i32::from(COMPILED)), "{output:?}");
    assert_eq!(output.stdout[0], COMPILED);
    let code = pgraft_engine::precompile(&component).unwrap();
    assert!(output.stdout[1..] == code, "compiling is not a function of the component");
}

#[test]
fn an_invalid_module_is_refused_with_a_message() {
    assert!(refused(b"").contains("not WASM"));
    assert!(refused(b"\x7fELF....").contains("not WASM: it begins with [7f, 45, 4c, 46]"));
    assert!(refused(b"\0asm\x01\0\0\0").contains("a core module, not a component"));
    assert!(refused(b"\0asm\x0d\0\x01\0").contains("does not export pgraft:machine/guest@0.1.0"));
    let huge = vec![0; (16 << 20) + 1];
    assert!(refused(&huge).contains("16777217 bytes; the limit is 16777216"));
}

#[cfg(target_os = "linux")]
#[test]
fn a_lower_limit_of_memory_stays() {
    let program = env!("CARGO_BIN_EXE_pgraft-compile");
    let mut child = Command::new("sh")
        .args(["-c", "ulimit -v 1048576 && exec \"$0\"", program])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // The input is larger than the buffer of the pipe. So the program has begun to read when
    // `write_all` returns. It sets its limits before it reads.
    child.stdin.as_mut().unwrap().write_all(&vec![0; 1 << 20]).unwrap();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", child.id())).unwrap();
    let memory = limits.lines().find(|line| line.starts_with("Max address space")).unwrap();
    assert_eq!(memory.matches(" 1073741824 ").count(), 2, "soft and hard limit: {memory}");
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(i32::from(REFUSED)), "{output:?}");
}

#[test]
fn an_unknown_argument_prints_the_usage() {
    let output = Command::new(env!("CARGO_BIN_EXE_pgraft-compile")).arg("--help").output().unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("standard input"));
}

#[cfg(target_os = "linux")]
#[test]
fn the_priority_is_lowered_unless_the_node_waits() {
    use rustix::process::{Pid, getpriority_process};
    let own = getpriority_process(None).unwrap();
    for (variable, expected) in [(None, 19.min(own + 10)), (Some((URGENT_VARIABLE, "1")), own)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgraft-compile"));
        command.envs(variable).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = command.spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(&vec![0; 1 << 20]).unwrap();
        let found = getpriority_process(Some(Pid::from_child(&child))).unwrap();
        child.wait().unwrap();
        assert_eq!(found, expected);
    }
}

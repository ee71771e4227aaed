//! The program `pgraft-model`.

use std::process::Command;

#[test]
fn the_reader_of_the_output_may_end_early() {
    for arguments in [&["list"][..], &["check", "failover-canary-open"]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgraft-model"));
        let output = command.args(arguments).stdout(writer).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
    }
}

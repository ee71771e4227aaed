//! The program `pgraft-model`.

use std::process::Command;

use pgraft_model::bounds::Bounds;
use pgraft_model::report::Expected;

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

#[test]
fn canary_no_model_passes_after_a_single_action() {
    for model in pgraft_model::models().iter().filter(|it| it.expected == Expected::Holds) {
        let report = (model.check)(&Bounds::to_depth(model.default_bounds.size, 1));
        assert!(report.verdict(model.expected).is_err(), "{report}");
    }
}

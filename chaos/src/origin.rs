//! Where this program comes from: it runs either in cargo's build folder, or as an installed
//! program that must not use a checkout.

use std::env;
use std::path::{Path, PathBuf};

use pgraft_version::{NUMBER, UNKNOWN};
pub(crate) use pgraft_version::{commit, is_installed};

const PROGRAM: &str = "pgraft-chaos";

/// The default folder for the files of failed runs.
pub fn failures_folder() -> PathBuf {
    PathBuf::from(if is_installed() { "pgraft-chaos-failures" } else { "target/chaos" })
}

/// The word with which the user has started `pgraft-chaos`.
pub(crate) fn program() -> String {
    let called = env::args_os().next().filter(|called| Path::new(called).ends_with(PROGRAM));
    called.map_or(PROGRAM.to_owned(), |called| called.to_string_lossy().into_owned())
}

/// Names the build of this program, because a seed repeats a run only with the same build.
pub(crate) fn build(commit: &str) -> String {
    match commit {
        UNKNOWN => format!("version {NUMBER}"),
        commit => format!("commit {commit}"),
    }
}

//! Where this program comes from: it runs either in cargo's build folder, or as an installed
//! program that must not use a checkout.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

const PROGRAM: &str = "pgraft-chaos";
/// The commit of a program that has no checkout.
const UNKNOWN: &str = "unknown";

/// Whether this program runs outside of cargo's build folder, which contains `.fingerprint`.
pub fn is_installed() -> bool {
    let own = env::current_exe().unwrap_or_default();
    // Test programs are one folder deeper.
    !own.ancestors().skip(1).take(2).any(|folder| folder.join(".fingerprint").is_dir())
}

/// The default folder for the files of failed runs.
pub fn failures_folder() -> PathBuf {
    PathBuf::from(if is_installed() { "pgraft-chaos-failures" } else { "target/chaos" })
}

/// The word with which the user has started `pgraft-chaos`.
pub(crate) fn program() -> String {
    let called = env::args_os().next().filter(|called| Path::new(called).ends_with(PROGRAM));
    called.map_or(PROGRAM.to_owned(), |called| called.to_string_lossy().into_owned())
}

/// The first twelve digits of the commit of the source tree, followed by `+` if tracked files have
/// changed since. `unknown` if the program is installed, or was not built in a git checkout.
pub(crate) fn commit() -> String {
    if is_installed() {
        return UNKNOWN.to_owned();
    }
    let git = |arguments: &[&str]| {
        let here = env!("CARGO_MANIFEST_DIR");
        let output = Command::new("git").args(arguments).current_dir(here).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let changed = git(&["status", "--porcelain", "--untracked-files=no"]);
    match (git(&["rev-parse", "--short=12", "HEAD"]), changed) {
        (Some(commit), Some(changed)) if changed.is_empty() => commit,
        (Some(commit), _) => commit + "+",
        (None, _) => UNKNOWN.to_owned(),
    }
}

/// Names the build of this program, because a seed repeats a run only with the same build.
pub(crate) fn build(commit: &str) -> String {
    match commit {
        UNKNOWN => format!("version {}", env!("CARGO_PKG_VERSION")),
        commit => format!("commit {commit}"),
    }
}

//! Checks that no released file has changed. releases/README.md says what to do instead.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SUMS: &str = "releases/SHA256SUMS";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn released_files_never_change() {
    let mut check = Command::new("sha256sum");
    let output = check.args(["--check", "--strict", "--quiet", SUMS]).current_dir(root()).output();
    let output = output.unwrap();
    let changed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{changed}make a new version: see releases/README.md");
}

#[test]
fn every_released_file_has_a_checksum() {
    let sums = fs::read_to_string(root().join(SUMS)).unwrap();
    let files = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let releases = files(root().join("releases")).filter(|path| path.is_dir());
    for file in releases.chain([root().join("statemachines/released")]).flat_map(files) {
        let name = file.strip_prefix(root()).unwrap().display();
        assert!(sums.contains(&format!("  {name}\n")), "{SUMS} lacks {name}");
    }
}

//! Passes the commit to the compiler if the feature `compiled-in` is on.

use std::process::Command;

fn main() {
    if std::env::var_os("CARGO_FEATURE_COMPILED_IN").is_none() {
        return println!("cargo::rerun-if-changed=build.rs");
    }
    // Cargo repeats this script in each build, because there is no such file.
    println!("cargo::rerun-if-changed=always");
    if let Ok(output) = Command::new("../../scripts/parts/commit").output() {
        let commit = String::from_utf8_lossy(&output.stdout);
        println!("cargo::rustc-env=PGRAFT_COMPILED_COMMIT={}", commit.trim());
    }
}

//! The number of this release, and the commit from which a program was built.
//!
//! If the commit were a constant, each new commit would make cargo compile all programs again. So
//! `scripts/parts/commit` writes it into a finished program. Only `cargo install`, which runs no
//! script afterwards, compiles it in. A program in cargo's build folder asks its checkout.
//!
//! A commit has twelve digits, followed by `+` if tracked files had changed.
#![warn(missing_docs)]

use std::env;
use std::process::Command;

/// The version in the workspace's Cargo.toml.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");
/// Stands for the commit of a program that does not know it.
pub const UNKNOWN: &str = "unknown";

/// `scripts/parts/commit` overwrites the 13 bytes before the semicolon.
static STAMP: [u8; 28] = *b"pgraft-commit=unknown      ;";

/// The commit that this program contains. Starts no process.
pub fn recorded_commit() -> Option<&'static str> {
    // The compiler must not use the value that it knows.
    let stamp = std::hint::black_box(&STAMP);
    let stamped = std::str::from_utf8(&stamp[14..27]).ok().map(str::trim_end);
    let places = [stamped, option_env!("PGRAFT_COMPILED_COMMIT")];
    places.into_iter().flatten().find(|it| !it.is_empty() && *it != UNKNOWN)
}

/// Whether this program runs outside of cargo's build folder, which contains `.fingerprint`. It
/// must not use a checkout then.
pub fn is_installed() -> bool {
    let own = env::current_exe().unwrap_or_default();
    // Test programs are one folder deeper.
    !own.ancestors().skip(1).take(2).any(|folder| folder.join(".fingerprint").is_dir())
}

/// The commit that this program contains, or that of its checkout, or [`UNKNOWN`].
pub fn commit() -> String {
    const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/parts/commit");
    match recorded_commit() {
        Some(commit) => commit.to_owned(),
        None if is_installed() => UNKNOWN.to_owned(),
        None => match Command::new(SCRIPT).output() {
            Ok(it) if it.status.success() => String::from_utf8_lossy(&it.stdout).trim().to_owned(),
            _ => UNKNOWN.to_owned(),
        },
    }
}

/// What `--version` prints after the name of the program. clap wants this text at each start, so
/// the commit is looked up only if that flag is among the arguments.
pub fn text() -> &'static str {
    if env::args_os().any(|it| it == "--version") {
        format!("{NUMBER} (commit {})", commit()).leak()
    } else {
        NUMBER
    }
}

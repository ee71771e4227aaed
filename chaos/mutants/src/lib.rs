//! Planted bugs: a test that the verifiers (`pgraft-chaos` and `pgraft-model`) find errors. Each
//! bug is a file in `bugs/`. It says what a user would lose, how to patch the sources, and which
//! command must find the bug.
//!
//! The shipped sources contain no bugs of this kind. The program `pgraft-mutants` copies the source
//! tree, adds all bugs at once, and builds once. Each bug is enabled by an environment variable.
//! Each command then runs twice: without the bug it must pass, and with the bug it must fail with
//! the expected output.
//!
//! ```text
//!   bugs/*.toml ── bug ──▶ planting ── source tree with all bugs ──▶ pgraft-chaos, pgraft-model
//!                                                                              │
//!                        results.json ◀── record ◀── found or not ── trial ◀──┘
//! ```

#![warn(missing_docs)]

pub mod bug;
pub mod planting;
pub mod postgres;
pub mod record;
pub mod trial;

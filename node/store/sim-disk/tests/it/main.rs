//! Tests of each disk fault through SQLite and the store. `pitfalls.rs` tests mistakes that would
//! make a simulation miss all data loss.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod damage;
mod failures;
mod images;
mod log;
mod pitfalls;
mod queries;

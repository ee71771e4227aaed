//! Tests the pages over HTTP. The node is replaced by prepared JSON.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod documents;
mod failover;
mod page;
mod sample_node;

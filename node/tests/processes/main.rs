//! Tests of the README's guarantees with real `pgraft node` processes, sockets and disks: nodes are
//! killed with SIGKILL, a majority is paused, members are added and removed.
//!
//! Every test prints its random seed. Set `PGRAFT_SEED` to the same number to repeat its choices.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod accidents;
mod cluster;
mod commands;
mod encryption;
mod failover_commands;
mod failover_machine;
mod folders;
mod founding;
mod hostile;
mod library;
mod machines;
mod membership;
mod minority;
mod operations;
mod queries;
mod random_input;
mod recording;
mod refusals;
mod releases;
mod settings;
mod snapshots;
mod survival;
mod swaps;

//! Tests of the checkers and of the reader, in one program.

mod brute_force;
mod canaries;
mod database;
mod files;
mod models;
mod registers;
mod workloads;

use std::hash::{BuildHasher as _, RandomState};

use rand::SeedableRng as _;
use rand::rngs::ChaCha8Rng;

/// Random numbers from `PGRAFT_SEED`, or from a new seed.
fn rng() -> ChaCha8Rng {
    let seed = std::env::var("PGRAFT_SEED").ok().and_then(|it| it.parse().ok());
    let seed = seed.unwrap_or_else(|| RandomState::new().hash_one(0));
    println!("PGRAFT_SEED={seed}");
    ChaCha8Rng::seed_from_u64(seed)
}

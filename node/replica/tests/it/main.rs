//! Tests of the public interface of the replica, with whole clusters in one process on a simulated
//! disk and network.

mod canaries;
mod cluster;
mod disk;
mod faults;
mod history;
mod membership;
mod pitfalls;
mod replay;
mod schedules;
mod scripts;
mod wire;

/// The random numbers of a run.
fn random_numbers(seed: u64) -> pgraft_random::Rng {
    pgraft_random::Rng::new(seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ 0x9e37_79b9_7f4a_7c15)
}

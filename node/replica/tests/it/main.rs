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
mod rng;
mod schedules;
mod scripts;
mod wire;

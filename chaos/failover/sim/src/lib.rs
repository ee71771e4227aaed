//! Simulates the failover of PostgreSQL in the network simulator turmoil. Each server's host runs
//! the real keeper, which makes the server's decisions and orders *jobs*, such as a promotion. One
//! more host runs the real failover state machine. The I/O is modelled, including the gate
//! (replication proxy) and its pulses (heartbeats). A seed determines a run.
//!
//! A run begins with empty disks. Then faults overlap each other while clients commit and an
//! operator changes roles and switches over. At last all faults end, and the cluster must recover.
//! If a rolling restart has begun during the faults, it is then repeated, and must succeed.
//! Other runs end with a release, with `abandon`, or with a lasting fault of one server.
//! Some runs have two sites of three servers each, with faults of the line and planned moves.
//! In others, an `operator` sends all commands that can lose commits, and servers are lost for
//! good. Unlike the models `failover-*`, the simulation has real durations, clocks that run at
//! different speeds, and the whole life of each server.
//!
//! On a *busy day*, replay, disks and links take time, and pulses and WAL use connections. One
//! [`Disturbance`] after another hits a healthy cluster, and `promise` checks what each one costs.
//!
//! These hosts have only one Raft log. So each run with an operator is followed by one of
//! `founding`, in which several clusters can begin, and by one of `slots`.
//!
//! Simplifications, and the errors that they can hide:
//!
//! - The jobs and the gate are models. Only the tests on real servers run the shipped ones.
//! - One host stands for the Raft log of all nodes, including the witness of two servers. It can
//!   be unavailable, late or cut off from a server at any time.
//! - Most messages are datagrams, which can overtake each other. Like data on a connection, they
//!   reach only the process that ran when they were sent.
//! - Every record is flushed, and a restored server always notices that it is blank.
//! - After a take-over, the replaced site has no log, although its primary can go on.
//! - Only the runs with an operator have an archive. No rewind waits for it, and the work of an
//!   abandoned server is left out.
//! - On a busy day, clocks are exact, servers are near, and the log needs no time for an election.
//!   Pulses do not queue up behind WAL. A position counts records, so no limit in bytes is reached.
//! - A delayed standby never replays, and the target of a restore is always a position.

#![warn(missing_docs)]

mod driver;
mod faults;
mod founding;
mod host;
mod injection;
mod limits;
mod log;
mod network;
mod operator;
mod outcome;
mod planted_bug;
mod restart;
mod simulation;
mod sites;
mod slots;
mod world;

pub use founding::run_founding;
pub use injection::{Injection, Request};
pub use outcome::{Event, Outcome, Property};
pub use planted_bug::PlantedBug;
pub use simulation::{run, run_aimed, run_disturbed};
pub use slots::run_slots;
pub use world::disturbance::Disturbance;
pub use world::{FIRST_BUSY_SEED, FIRST_SEED_WITH_SITES};

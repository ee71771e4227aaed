//! Runs whole clusters under simulated or real faults, and judges the results.
//!
//! ```text
//!   scenario (TOML), seed
//!            │ plan::draw
//!            ▼
//!   plan: the faults of a run              workload: what clients request
//!            │                                        │
//!            ▼                                        ▼
//!   sim or real: the nodes ◀── requests, answers ── clients
//!            │ steps, log lines                       │ requests, answers
//!            └──────────────▶ journal ◀───────────────┘
//!                                │ history
//!                                ▼
//!                             judging ──▶ verdicts
//! ```
//!
//! [`sim`] runs all nodes and clients in one thread, with a simulated network, disks and clocks, so
//! that a seed repeats a run exactly. [`real`] starts each node as a process in its own network
//! namespace. [`suite`] does all steps of this diagram for one case, and reduces a failing plan to
//! the fewest faults.

mod clients;
mod journal;
pub mod judging;
pub mod modules;
pub mod origin;
pub mod plan;
pub mod progress;
pub mod real;
pub mod scenario;
pub mod seed;
pub mod sim;
pub mod suite;
pub mod workload;

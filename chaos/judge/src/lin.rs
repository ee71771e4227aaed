//! Linearizability: whether one sequential object could have given the replies that concurrent
//! clients received.
//!
//! [`certify`] checks the order that the log claims. This is fast, and it is sound because the
//! claim is checked. [`judge_partition`] searches for any order that explains the replies.
//!
//! ```text
//!               certificate    the order of the log explains all replies: linearizable
//! calls ──┬──▶ (O(n log n))
//!         │
//!         └──▶  search         some order does: linearizable; no order does: not linearizable;
//!               (wgl)          limit reached: undecided
//! ```

mod certificate;
mod entry;
mod search;
pub mod spec;
mod table;
mod wgl;

pub use certificate::{Break, Certificate, certify};
pub use entry::{Entry, Place, Stuck};
pub use search::{Budget, Outcome, judge_partition, judge_partitions};
pub use spec::{MachineRequest, MachineSpecification, Purpose, Specification, Stamp};

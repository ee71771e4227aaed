//! Model checking of the failover of PostgreSQL. Each server runs the real *supervisor*, which
//! implements the protocol without I/O, and the real failover state machine appoints the primary.
//! PostgreSQL's WAL is a list of records. A *pulse* is the primary's heartbeat, and a *blank*
//! server is one that may have lost commits.
//!
//! Commands reach the log late, in any order or never. A server can be restarted between any two
//! steps, also in a rewind, and be restored from an older copy or lose its disk. Pulses, WAL and
//! the state of the machine reach a server at any time or never, which includes every partition and
//! every suspended process. Progress is checked from each state, by running it without faults.
//!
//! Simplifications, and the errors that they can hide:
//!
//! - The log is one copy of the machine. The other models show that Raft provides this.
//! - All clocks run at the same speed, and time passes in steps of `failover_after_ms`. A lease
//!   that is only a little too long, or a clock that is slow, is not found.
//! - A pulse is answered at once, and a standby's confirmation arrives with the record. A later
//!   answer gives a shorter lease, and a later confirmation acknowledges no other commit.
//! - Every record is flushed, and a restored server always notices that it is blank.
//! - `force` is left out, because it may lose commits.
//! - A rewind or a copy is one step, which succeeds or ruins the data directory.

mod driver;
mod eras;
mod models;
mod planted_bug;
mod properties;
mod server;
mod sites;
mod world;

pub use models::models;

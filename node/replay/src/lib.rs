//! Records the inputs and outputs of a replica, and checks that a new replica with the same inputs
//! returns the same outputs.
//!
//! ```text
//!  a running node:  Replica -- inputs, effects --> Recorder --> file
//!
//!  replay:          file --> Records -- inputs ---> new Replica --> effects
//!                               |                                      |
//!                               +---- recorded effects --- equal? -----+
//! ```
//!
//! A [`Recorder`] encodes the steps of a node. [`replay`] executes the recorded inputs again and
//! compares each step. If there is a difference, then either the program has changed, or something
//! other than the inputs influenced the replica: a clock, random numbers, the order of a hash map,
//! or memory that survived a restart. The file format is described in docs/FORMATS.md.
//!
//! A replay does not show that the outputs are correct: a replica with the same error in both runs
//! passes. The node writes recordings in `node/core/src/environment/recording.rs`.
//!
//! The codec is not derived with serde. Recordings of version 1 must replay, and their layout is
//! not that of a derived format: outputs contain digests instead of long data, kinds have fixed
//! numbers, and an absent node is 0. A derived codec would need the present one beside it.
#![warn(missing_docs)]

mod decode;
mod difference;
mod encode;
mod fields;
mod inputs;
mod oracle;
mod outputs;
mod record;
mod recorder;

pub use difference::Difference;
pub use oracle::{ReplayError, ReplayErrorKind, Report, replay};
pub use record::{MAGIC, Record, RecordContent, RecordError, Records, Start, Step, VERSION};
pub use recorder::Recorder;

//! Jepsen's histories. A file has one map for each invocation, completion and action of the
//! nemesis, in the order of time.

pub(crate) mod operations;
mod steps;
mod syntax;
pub(crate) mod value;
mod writer;

pub use steps::{read, read_as};
pub use syntax::FILE_BYTES_MAX;
pub use writer::{Event, write, write_event};

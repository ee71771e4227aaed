//! Jepsen's histories. A file has one map for each invocation, completion and action of the
//! nemesis, in the order of time.

mod list_append;
pub(crate) mod operations;
mod syntax;
pub(crate) mod value;
mod writer;

pub use list_append::read;
pub use syntax::FILE_BYTES_MAX;
pub use writer::write;

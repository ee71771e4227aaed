//! A module's description of its tables. With it, rows can be shown as JSON, and a node can tell
//! whether another module would read them in the same way. docs/FORMATS.md has the syntax.
//!
//! Nothing here does I/O or takes part in applying the log, so a later version may judge
//! differently.
#![warn(missing_docs)]

mod columns;
mod comparison;
mod difference;
mod format;
mod json;
mod lines;
mod tables;

pub use columns::{Column, ColumnType};
pub use comparison::Comparison;
pub use lines::Lines;
pub use tables::{Layout, Table};

//! Starts real PostgreSQL servers for tests, and kills and suspends them. Both the tests of the
//! extension and `pgraft-chaos real` use this crate.
//!
//! [`Installation`] is an installed PostgreSQL with the extension, and [`Server`] is one server,
//! which can run in a network namespace. [`Process`] is a running program with its children.
//! [`network`] creates the namespaces and cuts the links between them.
//!
//! Servers end with the thread that started them, so they never outlive a test.

mod installation;
pub mod network;
mod poll;
mod process;
mod server;

pub use installation::{Installation, default_major, pg_config, root};
pub use poll::{poll, until};
pub use process::{Process, run};
pub use server::{Server, Setting};

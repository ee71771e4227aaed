//! Starts real PostgreSQL servers with the extension for tests, as root or as an ordinary user.
//!
//! [`Installation`] is an installed PostgreSQL major version, [`Server`] is one server, and
//! [`Cluster`] is several servers that form a cluster. While a test kills processes, [`Writer`]
//! records which writes were acknowledged.
//! [`Module`] is a state machine module to install. [`Psql`] shows results as a user sees them.
//! [`Node`] is a node in a process of its own. [`Fenced`] imitates `pgraft run`.
//!
//! Servers end with the thread that started them, so they never outlive a test.
//!
//! Before the tests, run `scripts/install --pg-config PATH` for each major version. scripts/setup
//! has written the paths to target/pgrx/config.toml.

mod cluster;
mod fenced;
mod module;
mod psql;
mod writer;

pub use cluster::Cluster;
pub use fenced::Fenced;
pub use module::{Module, bytea};
pub use pgraft_servers::{Identity, Installation, Node, Server, Setting, Sql, SqlFailure};
pub use pgraft_servers::{free_ports, poll, until};
pub use psql::Psql;
pub use writer::Writer;

//! The harness of all tests with real processes: it starts servers, causes faults, and runs SQL.
//!
//! [`Installation`] is an installed PostgreSQL with the extension, and [`Server`] is one server.
//! [`Node`] is `pgraft node` or `pgraft run`, and [`Identity`] makes any of them a member of a
//! cluster. [`Process`] is a running program with its children, and a [`Launcher`] starts and ends
//! one many times. [`leaders`] waits for a leader and watches the elections. [`network`] creates
//! namespaces and cuts or delays the links between them, and [`disks`] can be filled or lose power.
//! [`Sql`] is a session. [`writer`] finds lost writes, and [`page`] runs the code blocks of the
//! manual. [`wire`] sends single messages of the protocol. [`stalls`] tells a hang from a busy
//! computer.
//!
//! Servers end with the thread that started them, so they never outlive a test.

mod connection;
pub mod disks;
mod identity;
mod installation;
mod launcher;
pub mod leaders;
pub mod network;
mod node;
pub mod page;
mod poll;
mod ports;
mod process;
mod procfs;
mod server;
mod sql;
pub mod stalls;
pub mod wire;
pub mod writer;

pub use connection::{Connection, Output, SqlFailure};
pub use identity::Identity;
pub use installation::{
    Installation, copy_compiled_code, default_major, pg_config, root, tools, unused_folder,
};
pub use launcher::Launcher;
pub use node::Node;
pub use poll::{PATIENCE, poll, until, wait_until};
pub use ports::free_ports;
pub use process::{Process, at, report_skip, run};
pub use server::{Server, Setting};
pub use sql::Sql;

//! A client for the Unix socket of a pgraft node, and the protocol of that socket.
//!
//! ```no_run
//! # fn main() -> Result<(), pgraft_client::ClientError> {
//! let time_limit = std::time::Duration::from_secs(5);
//! let mut client = pgraft_client::Client::connect("data1/pgraft.sock".as_ref(), time_limit)?;
//! client.put("greeting", "hello")?;
//! assert_eq!(client.get("greeting")?.unwrap().value, b"hello");
//! # Ok(())
//! # }
//! ```
//!
//! * [`client`]: a blocking connection with typed calls
//! * [`exchange`]: sends a request and reads its answer, on any blocking or asynchronous stream
//! * [`pages`]: reads any number of keys in parts
//! * [`rpc`]: requests, responses, and the rules for versions
//! * [`report`] and [`status`]: the status of a node
//! * [`socket`]: the place of the socket, and how a client finds it
//! * [`system`]: the machines that the cluster uses itself
//!
//! The node, the extension and the program `pgraft` all use this crate.
#![warn(missing_docs)]

pub mod client;
mod error;
pub mod exchange;
mod fields;
pub mod pages;
pub mod report;
pub mod rpc;
pub mod socket;
pub mod status;

pub use client::Client;
pub use error::ClientError;
pub use pgraft_client_types::{HostCode, KeptEvent, Outcome, Rejection, system};
pub use {pgraft_kv as kv, pgraft_membership as membership};

//! The types that the host of state machines and its clients have in common. Programs get them from
//! the crate `pgraft-client`. They are in a crate of their own, because the host must not depend on
//! the commands of any machine.
#![warn(missing_docs)]

mod rejection;
pub mod system;

pub use rejection::{HostCode, Outcome, Rejection};

/// A stored event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptEvent {
    /// Number among the events of the machine, from 0.
    pub number: u64,
    /// Index of the entry that published it.
    pub index: u64,
    /// Topic. Clients subscribe to a prefix of it.
    pub topic: Vec<u8>,
    /// Payload, in the machine's own encoding.
    pub payload: Vec<u8>,
}

//! Sends messages, requests and snapshots between nodes, over TCP or another implementation of
//! [`Net`].
//!
//! ```text
//!  this node                                           another node
//!
//!  Transport::send -------> Outbox --> peer.rs ======> inbound.rs --> NetworkEvent::Received
//!  Transport::rpc --------> Calls ---> rpc.rs =======> inbound.rs --> NetworkEvent::Rpc
//!  Transport::send_snapshot ---------> snapshot.rs ==> inbound.rs --> NetworkEvent::SnapshotBegin
//! ```
//!
//! Each `==>` is a connection of its own: one per peer for Raft messages, one for requests, and one
//! for each snapshot. Requests and snapshots are answered on the same connection. The driver uses
//! the handle [`Transport`], and receives everything from the network as a [`NetworkEvent`].
//!
//! Each part is a task on the tokio runtime of the caller; the transport starts no threads and uses
//! no disk. Its only clock is that of tokio, and its random numbers come from the seed in
//! [`Local`]. Only TLS uses the clock and the random numbers of the operating system.
//!
//! Not here: the check whether a message is valid in the current state (`pgraft-replica`).
#![warn(missing_docs)]

pub mod attempts;
mod connection;
mod connection_error;
mod directory;
mod encryption;
mod encryption_setting;
mod event;
mod inbound;
mod join;
pub mod limits;
mod net;
mod peer;
pub mod reused_id;
mod rpc;
mod shared;
mod snapshot;
mod stranger;
mod transport;
mod wire;

pub use directory::{Local, Peer};
pub use encryption_setting::{Encryption, EncryptionSetting};
pub use event::{NetworkEvent, SnapshotPart};
pub use join::{JoinError, join};
pub use limits::Timing;
pub use net::any_net::{AnyListener, AnyNet, Stream};
pub use net::race::Reached;
pub use net::{Net, Tcp};
pub use rpc::RpcError;
pub use snapshot::{ChunkSource, SnapshotError};
pub use stranger::{Introduction, Stranger};
pub use transport::{PeerStatus, Transport};
pub use wire::handshake::ConnectionRefusal;
pub use wire::{codec, frame, handshake};

//! The protocol between two nodes: frames, the handshake, and the encoding of Raft messages.
//! docs/FORMATS.md has an overview, and the bytes of a message.

pub mod codec;
pub(crate) mod fields;
pub mod frame;
pub mod handshake;
